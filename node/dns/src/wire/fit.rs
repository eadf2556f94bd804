//! Truncates responses to the size that a client accepts.

use hickory_proto::{
    op::Message,
    serialize::binary::{BinEncodable, BinEncoder},
};

/// Writes a message of at most `limit` bytes. If it is too long, the additional records are left out
/// first; then it is marked as truncated (TC) and keeps half of its answers, a quarter, and so on.
///
/// False if not even the question fits, or if it can't be encoded; `out` is empty then.
pub fn write(mut message: Message, limit: usize, out: &mut Vec<u8>) -> bool {
    if encode(&message, limit, out) {
        return true;
    }
    message.additionals.clear();
    if encode(&message, limit, out) {
        return true;
    }
    message.metadata.truncation = true;
    message.authorities.clear();
    loop {
        let half = message.answers.len() / 2;
        let last = message.answers.is_empty();
        message.answers.truncate(half);
        if encode(&message, limit, out) || last {
            return !out.is_empty();
        }
    }
}

fn encode(message: &Message, limit: usize, out: &mut Vec<u8>) -> bool {
    out.clear();
    let written = message.emit(&mut BinEncoder::new(out)).is_ok();
    let fits = written && out.len() <= limit && !is_cut_by_hickory(message, out);
    if !fits {
        out.clear();
    }
    fits
}

/// Whether hickory truncated the message because it exceeded the protocol's limit; it sets TC itself
/// then.
fn is_cut_by_hickory(message: &Message, out: &[u8]) -> bool {
    const TC_HIGH: u8 = 0b10;
    !message.metadata.truncation && out.get(2).is_some_and(|high| high & TC_HIGH != 0)
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use hickory_proto::{
        op::{Edns, OpCode, Query},
        rr::{Name, RData, Record, RecordType, rdata::A},
    };

    use super::*;

    fn message(answers: usize) -> Message {
        let name = Name::from_ascii("web.").unwrap();
        let mut message = Message::response(7, OpCode::Query);
        message.add_query(Query::query(name.clone(), RecordType::A));
        let record = || Record::from_rdata(name.clone(), 5, RData::A(A(Ipv4Addr::LOCALHOST)));
        message.answers = (0..answers).map(|_| record()).collect();
        message.additionals.push(record());
        message.set_edns(Edns::new());
        message
    }

    #[test]
    fn truncation_drops_additional_records_then_halves_the_answers() {
        let mut out = Vec::new();
        // The full message size: a 12-byte header, a 9-byte question, 11 bytes for EDNS and 16 bytes for each of five
        // records.
        let whole = 12 + 9 + 11 + 16 * 5;
        for (limit, answers, additionals, cut) in [
            (whole, 4, 1, false),
            (whole - 1, 4, 0, false),
            (whole - 16, 4, 0, false),
            (whole - 17, 2, 0, true),
            (whole - 49, 1, 0, true),
            (12 + 9 + 11, 0, 0, true),
        ] {
            assert!(write(message(4), limit, &mut out), "{limit}");
            assert!(out.len() <= limit);
            let read = Message::from_vec(&out).unwrap();
            assert_eq!(read.answers.len(), answers, "{limit}");
            assert_eq!(read.additionals.len(), additionals, "{limit}");
            assert_eq!(read.metadata.truncation, cut, "{limit}");
            assert!(read.edns.is_some());
        }
        assert!(!write(message(4), 12 + 9 + 10, &mut out));
        assert!(out.is_empty());
    }

    #[test]
    fn response_beyond_the_maximum_message_size_is_truncated() {
        let mut out = Vec::new();
        assert!(write(message(5_000), usize::from(u16::MAX), &mut out));
        let read = Message::from_vec(&out).unwrap();
        assert!(read.metadata.truncation && read.answers.len() == 2_500);
    }
}
