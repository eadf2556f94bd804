//! An owned copy of a client's query for the forwarder, and its key for caching and coalescing.

use std::sync::Arc;

use hickory_proto::{
    op::Query,
    serialize::binary::{BinDecodable, BinDecoder},
};

use crate::wire::{Edns, Via, flags, plain::Head};

/// The question in lower case, plus the flags that affect the response.
pub(super) type Key = Arc<[u8]>;

/// A client's query about a name that is not in the tables.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ForwardedQuery {
    id: u16,
    flags: u16,
    question: Vec<u8>,
    edns: Option<Edns>,
    /// Maximum size of the response, in bytes.
    pub(super) limit: usize,
}

impl ForwardedQuery {
    pub(crate) fn new(head: &Head<'_>, via: Via) -> Self {
        let Head { id, flags, question, edns } = *head;
        Self { id, flags, question: question.to_vec(), edns, limit: via.limit(edns) }
    }

    /// The fields that the response echoes.
    pub(crate) fn head(&self) -> Head<'_> {
        Head { id: self.id, flags: self.flags, question: &self.question, edns: self.edns }
    }

    /// Whether the client wants signatures, or at least the result of checking them.
    pub(super) fn wants_authentic_data(&self) -> bool {
        self.dnssec_ok() || self.flags & flags::AD != 0
    }

    pub(super) fn dnssec_ok(&self) -> bool {
        self.edns.is_some_and(|edns| edns.dnssec_ok)
    }

    pub(super) fn checking_disabled(&self) -> bool {
        self.flags & flags::CD != 0
    }

    pub(super) fn key(&self) -> Key {
        let mut key = self.question.clone();
        // Lower-case only the name, not the last four bytes (type and class). The name's length bytes are at most 63,
        // below any ASCII letter, so they stay unchanged.
        let name = key.len().saturating_sub(4);
        if let Some(name) = key.get_mut(..name) {
            name.make_ascii_lowercase();
        }
        key.push(u8::from(self.dnssec_ok()) | u8::from(self.checking_disabled()) << 1);
        key.into()
    }

    /// The question in hickory's form, with the client's letter case.
    pub(crate) fn query(&self) -> Option<Query> {
        Query::read(&mut BinDecoder::new(&self.question)).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::{plain, text::Text};

    fn asked(name: &[u8], kind: u8, low: u8, edns: &[u8]) -> ForwardedQuery {
        let extra = u8::from(!edns.is_empty());
        let header = [0, 7, 1, low, 0, 1, 0, 0, 0, 0, 0, extra];
        let message = [&header, name, &[0, kind, 0, 1], edns].concat();
        ForwardedQuery::new(&plain::read(&message, &mut Text::default()).unwrap().head, Via::Udp)
    }

    #[test]
    fn cache_key_ignores_case_but_not_type_or_dnssec_flags() {
        let one = asked(b"\x03WeB\0", 1, 0, &[]);
        assert_eq!(one.key(), asked(b"\x03web\0", 1, 0x20, &[]).key());
        assert_ne!(one.key(), asked(b"\x03web\0", 28, 0, &[]).key());
        assert_ne!(one.key(), asked(b"\x03web\0", 1, 0x10, &[]).key());
        let signed = [0, 0, 41, 4, 0xd0, 0, 0, 0x80, 0, 0, 0];
        assert_ne!(one.key(), asked(b"\x03web\0", 1, 0, &signed).key());
        assert_eq!(one.query().unwrap().name.to_ascii(), "WeB.");
    }

    #[test]
    fn cache_key_does_not_lowercase_the_record_type() {
        // The record type HTTPS is 65, which is also the ASCII code of "A" and must not be lower-cased.
        let one = asked(b"\x03web\0", 1, 0, &[]);
        let of = |kind: u8| {
            let mut other = one.clone();
            other.question[6] = kind;
            other.key()
        };
        assert_ne!(of(65), of(97));
    }
}
