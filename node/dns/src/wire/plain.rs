//! Plain queries: one question for A or AAAA, with EDNS without options, or no EDNS.
//!
//! Nearly all queries are plain, so they have a hand-written parser. Must never interpret a message
//! differently from hickory: anything unusual is declined and left to hickory.

use super::{CLASS_IN, Edns, HEADER, flags, kind, text::Text};
use crate::{limits::PLAIN_SIZE, names::Family};

/// The fields of a query that the response echoes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Head<'a> {
    /// The client's id for the query.
    pub id: u16,
    /// The second word of the header.
    pub flags: u16,
    /// The question as received: name, type and class.
    pub question: &'a [u8],
    /// The EDNS part.
    pub edns: Option<Edns>,
}

/// An A or AAAA query that qualifies for the fast path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Plain<'a> {
    /// The fields that the response echoes.
    pub head: Head<'a>,
    /// The requested address family.
    pub family: Family,
}

/// Parses a plain query and writes its name to `name`; `None` for any other message.
pub fn read<'a>(message: &'a [u8], name: &mut Text) -> Option<Plain<'a>> {
    let (&[id_high, id_low, high, low, 0, 1, 0, 0, 0, 0, 0, extra], rest) =
        message.split_first_chunk::<HEADER>()?
    else {
        return None;
    };
    let flags = u16::from_be_bytes([high, low]);
    if flags & !(flags::RD | flags::AD | flags::CD) != 0 {
        return None;
    }
    let (question, rest) = rest.split_at_checked(name.read(rest)? + 4)?;
    let &[.., type_high, type_low, class_high, class_low] = question else { return None };
    let family = match u16::from_be_bytes([type_high, type_low]) {
        kind::A => Family::V4,
        kind::AAAA => Family::V6,
        _ => return None,
    };
    if u16::from_be_bytes([class_high, class_low]) != CLASS_IN {
        return None;
    }
    let edns = match (extra, rest) {
        (0, []) => None,
        (1, rest) => Some(read_edns(rest)?),
        _ => return None,
    };
    let id = u16::from_be_bytes([id_high, id_low]);
    Some(Plain { head: Head { id, flags, question, edns }, family })
}

/// Parses an OPT record of version 0 without options, with nothing after it (RFC 6891, section 6.1.2).
fn read_edns(record: &[u8]) -> Option<Edns> {
    // The record consists of the root name, type, UDP size, extended response code, version, flags and data length.
    const OPT_LOW: u8 = kind::OPT.to_be_bytes()[1];
    let &[0, 0, OPT_LOW, size_high, size_low, 0, 0, flags, _, 0, 0] = record else { return None };
    let size = u16::from_be_bytes([size_high, size_low]).max(PLAIN_SIZE);
    Some(Edns { size, dnssec_ok: flags & 0x80 != 0 })
}
