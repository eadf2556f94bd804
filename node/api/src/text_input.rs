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
    into_string(text)
}

/// Strips a BOM from the start of the input, and converts UTF-16 to UTF-8. Invalid UTF-16 becomes U+FFFD.
pub fn reader<R: Read>(input: R) -> impl BufRead {
    BufReader::new(DecodeReaderBytesBuilder::new().strip_bom(true).utf8_passthru(true).build(input))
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
    fn text_in_a_legacy_encoding_is_rejected() {
        let error = decode(b"gr\xfcn").unwrap_err().to_string();
        assert_eq!(error, "the text is not valid UTF-8; save it with UTF-8 encoding");
    }
}
