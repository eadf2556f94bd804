//! Reads text as editors and Windows shells save it: UTF-8 with an optional byte order mark (BOM), or UTF-16
//! with a BOM. Input without a BOM must never be changed, because it may be binary.

use std::{
    io::{self, BufRead, Read},
    iter, mem,
};

/// The byte order mark.
pub const BOM: &str = "\u{feff}";

/// Converts two bytes to a UTF-16 code unit.
type ByteOrder = fn([u8; 2]) -> u16;

/// Decodes a whole file.
pub fn decode(bytes: &[u8]) -> io::Result<String> {
    let (mut reader, mut text) = (LineReader::new(bytes), Vec::with_capacity(bytes.len()));
    while !reader.input.is_empty() {
        text.extend(reader.read_line(u64::MAX)?);
    }
    into_string(text)
}

/// Reads lines without their BOM, and converts UTF-16 to UTF-8.
pub struct LineReader<R> {
    input: R,
    is_at_start: bool,
    utf16: Option<ByteOrder>,
}

impl<R: BufRead> LineReader<R> {
    /// Wraps an input that is at the start of a file.
    pub fn new(input: R) -> Self {
        Self { input, is_at_start: true, utf16: None }
    }

    /// Reads a line with its terminator, or nothing at the end of the input. A result of `limit` or more bytes
    /// may be truncated, and the caller must stop reading.
    pub fn read_line(&mut self, limit: u64) -> io::Result<Vec<u8>> {
        let mut start = self.read_raw(limit)?;
        if mem::take(&mut self.is_at_start) {
            self.strip_bom(&mut start)?;
        }
        self.finish_line(start, limit)
    }

    /// Reads a line of text from concatenated files, whose encodings may differ, as in `cat FILE; echo TEXT`.
    pub fn read_concatenated_line(&mut self, limit: u64) -> io::Result<String> {
        let mut start = self.read_raw(limit)?;
        // In UTF-16, line terminators and ASCII characters contain a zero byte. If the remaining input has no zero
        // byte, the UTF-16 file has ended and text in another encoding follows, so stop decoding UTF-16.
        if self.utf16.is_some() && !start.contains(&0) && !self.input.fill_buf()?.contains(&0) {
            self.utf16 = None;
        }
        self.strip_bom(&mut start)?;
        let line = self.finish_line(start, limit.saturating_add(1))?;
        if line.len() as u64 > limit {
            return Err(io::Error::other(format!("the line is longer than {limit} bytes")));
        }
        into_string(line)
    }

    /// Reads raw bytes up to and including the next 0x0A. In UTF-16 that byte may be half of any character, so the
    /// result isn't always a whole line.
    fn read_raw(&mut self, limit: u64) -> io::Result<Vec<u8>> {
        let (mut bytes, limit) = (Vec::new(), limit.saturating_add(BOM.len() as u64 + 1));
        self.input.by_ref().take(limit).read_until(b'\n', &mut bytes)?;
        Ok(bytes)
    }

    fn strip_bom(&mut self, line: &mut Vec<u8>) -> io::Result<()> {
        let (length, utf16): (usize, Option<ByteOrder>) = match line.as_slice() {
            [0xef, 0xbb, 0xbf, ..] => (3, None),
            [0xff, 0xfe, 0, 0, ..] | [0, 0, 0xfe, 0xff, ..] => return Err(unsupported("UTF-32")),
            // A binary key in a TSV file may start with the same bytes as a UTF-16 BOM. A line with a tab and no zero
            // bytes is not UTF-16, so leave it unchanged.
            [0xff | 0xfe, ..]
                if line.contains(&b'\t')
                    && !line.contains(&0)
                    && !self.input.fill_buf()?.contains(&0) =>
            {
                return Ok(());
            }
            [0xff, 0xfe, ..] => (2, Some(u16::from_le_bytes)),
            [0xfe, 0xff, ..] => (2, Some(u16::from_be_bytes)),
            _ if self.utf16.is_none() && is_ascii_in_utf16(line) => {
                return Err(unsupported("UTF-16 without a byte order mark"));
            }
            _ => return Ok(()),
        };
        line.drain(..length);
        self.utf16 = utf16;
        Ok(())
    }

    /// If the input is UTF-16, reads the rest of the line and converts the line.
    fn finish_line(&mut self, start: Vec<u8>, limit: u64) -> io::Result<Vec<u8>> {
        let Some(byte_order) = self.utf16 else { return Ok(start) };
        let invalid = || unsupported("not valid UTF-16");
        let mut bytes = start.as_slice().chain(&mut self.input).bytes();
        let mut failure = None;
        let units = iter::from_fn(|| {
            let pair =
                bytes.next()?.and_then(|first| Ok([first, bytes.next().ok_or_else(invalid)??]));
            pair.map(byte_order).map_err(|error| failure = Some(error)).ok()
        });
        let mut line = String::new();
        for character in char::decode_utf16(units) {
            line.push(character.map_err(|_| invalid())?);
            if line.ends_with('\n') || line.len() as u64 >= limit {
                break;
            }
        }
        failure.map_or(Ok(line.into_bytes()), Err)
    }
}

fn is_ascii_in_utf16(line: &[u8]) -> bool {
    let (pairs, _) = line.strip_prefix(&[0]).unwrap_or(line).as_chunks::<2>();
    pairs.len() >= 3 && pairs.iter().all(|pair| matches!(pair, [b'\t' | b'\r' | b' '..=b'~', 0]))
}

fn into_string(bytes: Vec<u8>) -> io::Result<String> {
    String::from_utf8(bytes).map_err(|_| unsupported("not valid UTF-8"))
}

fn unsupported(encoding: &str) -> io::Error {
    let message = format!("the text is {encoding}; save it with UTF-8 encoding");
    io::Error::new(io::ErrorKind::InvalidData, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encodings(text: &str) -> [Vec<u8>; 4] {
        let marked = format!("{BOM}{text}");
        let little = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let big = marked.encode_utf16().flat_map(u16::to_be_bytes).collect();
        [text.into(), marked.into(), little, big]
    }

    #[test]
    fn utf8_and_utf16_input_decode_to_the_same_lines() {
        // In UTF-16, the first character (U+4E0A) contains the byte 0x0A, which must not be mistaken for a line feed.
        let lines = ["上\t🦀\r\n", "\n", "上ü", ""];
        for bytes in encodings(&lines.concat()) {
            assert_eq!(decode(&bytes).unwrap(), lines.concat());
            let mut reader = LineReader::new(io::BufReader::with_capacity(1, bytes.as_slice()));
            for line in lines {
                assert_eq!(reader.read_line(99).unwrap(), line.as_bytes());
            }
        }
    }

    #[test]
    fn concatenated_files_may_differ_in_encoding() {
        for first in encodings("key\r\n\n") {
            for second in encodings("pässword\n") {
                let mut reader = LineReader::new(first.as_slice().chain(second.as_slice()));
                for line in ["key\r\n", "\n", "pässword\n", ""] {
                    assert_eq!(reader.read_concatenated_line(99).unwrap(), line);
                }
            }
        }
    }

    #[test]
    fn line_length_limit_counts_bytes_after_decoding_to_utf8() {
        for bytes in encodings("123456789\n") {
            let read = |limit| LineReader::new(bytes.as_slice()).read_concatenated_line(limit);
            assert_eq!(read(10).unwrap(), "123456789\n");
            assert!((0..10).all(|limit| read(limit).is_err()));
        }
    }

    #[test]
    fn binary_input_without_a_bom_is_read_unchanged() {
        for row in [&b"\xff\xfe\tv\n"[..], b"\x01\0\t\0\x02\0\n"] {
            assert_eq!(LineReader::new(row).read_line(99).unwrap(), row);
        }
    }

    #[test]
    fn decoding_errors_name_the_invalid_or_unsupported_text_encoding() {
        for (bytes, message) in [
            (&b"\xfc"[..], "not valid UTF-8"),
            (b"\xff\xfea\0b", "not valid UTF-16"),
            (b"\xff\xfe\0\xd8a\0", "not valid UTF-16"),
            (b"\xff\xfe\0\0a\0\0\0", "UTF-32"),
            (b"k\0\t\0v\0\n\0", "without a byte order mark"),
            (b"\0k\0\t\0v\0\n", "without a byte order mark"),
        ] {
            assert!(decode(bytes).unwrap_err().to_string().contains(message), "{bytes:?}");
        }
    }
}
