//! Encodes records as row values. Scenarios write values as text, so records are encoded in hexadecimal.

use std::fmt::Write as _;

use netnode_plan::records::{self, Record};

/// Encodes a record as text.
pub fn written<T: Record>(record: &T) -> String {
    hex(&records::encode(record))
}

/// Encodes bytes as text.
pub(crate) fn hex(bytes: &[u8]) -> String {
    let mut text = String::new();
    for byte in bytes {
        // Writing to a String can't fail.
        let _ = write!(text, "{byte:0>2x}");
    }
    text
}

/// Decodes a record; returns `None` if the text is invalid.
pub fn read<T: Record>(text: &[u8]) -> Option<T> {
    records::decode(&bytes_of(text)?).ok()
}

/// The bytes that a text of hexadecimal digits stands for.
pub(crate) fn bytes_of(text: &[u8]) -> Option<Vec<u8>> {
    let byte = |pair: &[u8]| u8::from_str_radix(std::str::from_utf8(pair).ok()?, 16).ok();
    text.chunks(2).map(byte).collect()
}

#[cfg(test)]
mod tests {
    use netdb_gossip_core::identity::Name;
    use netnode_plan::records::{NetworkId, ServiceMode, ServiceRecord};

    use super::*;

    #[test]
    fn decoding_rejects_text_that_is_not_a_hex_encoded_record() {
        let record = ServiceRecord {
            created_us: 1,
            ..ServiceRecord::new(Name::new("web").unwrap(), NetworkId([7; 16]), ServiceMode::DnsRr)
        };
        let text = written(&record);
        assert_eq!(read(text.as_bytes()), Some(record));
        assert_eq!(read::<ServiceRecord>(&text.as_bytes()[1..]), None);
        assert_eq!(read::<ServiceRecord>(b"here"), None);
    }
}
