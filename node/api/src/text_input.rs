//! Reads text as editors and Windows shells save it: UTF-8 with an optional byte order mark (BOM), or UTF-16
//! with a BOM. Input without a BOM must never be changed, because it may be binary.

use std::io::{self, BufRead, BufReader, Read};

use encoding_rs_io::DecodeReaderBytesBuilder;

/// The byte order mark.
pub const BOM: &str = "\u{feff}";

/// Decodes a whole file.
pub fn decode(bytes: &[u8]) -> io::Result<String> {
    let mut text = Vec::new();
    reader(bytes).read_to_end(&mut text)?;
    check_first_line(text.split_inclusive(|byte| *byte == b'\n').next().unwrap_or_default())?;
    into_string(text)
}

/// Strips a BOM from the start of the input, and converts UTF-16 to UTF-8. Invalid UTF-16 becomes U+FFFD.
pub fn reader<R: Read>(input: R) -> impl BufRead {
    BufReader::new(DecodeReaderBytesBuilder::new().strip_bom(true).utf8_passthru(true).build(input))
}

/// Rejects the output of [`reader`] if a zero byte separates all characters of its first line. UTF-32 and UTF-16 without a
/// BOM look like that, and would pass for binary keys and values.
pub fn check_first_line(line: &[u8]) -> io::Result<()> {
    let line = line.strip_prefix(b"\0\0\xfe\xff").unwrap_or(line);
    let is_padded = line.windows(2).all(|pair| pair.contains(&0));
    if is_padded && line.iter().filter(|byte| byte.is_ascii_graphic()).count() > 1 {
        let message =
            "the text is UTF-32, or UTF-16 without a byte order mark; save it with UTF-8 encoding";
        return Err(io::Error::new(io::ErrorKind::InvalidData, message));
    }
    Ok(())
}

/// Converts the output of [`reader`] to a string.
pub fn into_string(bytes: Vec<u8>) -> io::Result<String> {
    let message = "the text is not valid UTF-8; save it with UTF-8 encoding";
    String::from_utf8(bytes).map_err(|_| io::Error::new(io::ErrorKind::InvalidData, message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn utf8_and_utf16_decode_to_the_same_text() {
        // In UTF-16, U+4E0A contains the byte of a line feed.
        for text in ["上\t🦀\r\n\n上ü", ""] {
            let marked = format!("{BOM}{text}");
            let little = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
            let big = marked.encode_utf16().flat_map(u16::to_be_bytes).collect();
            let encodings: [Vec<u8>; 4] = [text.into(), marked.into(), little, big];
            for bytes in encodings {
                assert_eq!(decode(&bytes).unwrap(), text, "{bytes:?}");
            }
        }
    }

    #[test]
    fn bytes_that_are_not_utf8_are_read_unchanged() {
        let row = b"\xfc\0\t\xff\xfe\n";
        for input in [row.to_vec(), [BOM.as_bytes(), row].concat()] {
            let mut read = Vec::new();
            reader(input.as_slice()).read_to_end(&mut read).unwrap();
            assert_eq!(read, row);
        }
    }

    #[test]
    fn utf32_and_unmarked_utf16_are_rejected() {
        let (units, marked) = ("k\tv\n".encode_utf16(), "\u{feff}k\tv\n".chars().map(u32::from));
        let encodings: [Vec<u8>; 4] = [
            units.clone().flat_map(u16::to_le_bytes).collect(),
            units.flat_map(u16::to_be_bytes).collect(),
            marked.clone().flat_map(u32::to_le_bytes).collect(),
            marked.flat_map(u32::to_be_bytes).collect(),
        ];
        for bytes in encodings {
            assert!(
                decode(&bytes).unwrap_err().to_string().contains("UTF-32, or UTF-16"),
                "{bytes:?}"
            );
        }
        check_first_line(b"\0\0\0\x01\tvalue\n").unwrap();
    }

    #[test]
    fn text_in_a_legacy_encoding_is_rejected() {
        let error = decode(b"gr\xfcn").unwrap_err().to_string();
        assert_eq!(error, "the text is not valid UTF-8; save it with UTF-8 encoding");
    }
}
