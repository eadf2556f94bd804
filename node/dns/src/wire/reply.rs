//! The hand-written answers: addresses, negative answers, and errors.
//!
//! Each one is a header, the question as received, records with a pointer to its name, and our EDNS
//! record if the client has one. They are written into a reused buffer, so nothing is allocated.

use std::net::IpAddr;

use super::{CLASS_IN, HEADER, ede, flags, kind, plain::Head, rcode};
use crate::{limits::UDP_SIZE, names::Family};

/// A pointer to the question's name (RFC 1035, section 4.1.4).
#[expect(clippy::cast_possible_truncation, reason = "it is 12")]
const NAME_POINTER: [u8; 2] = (0xc000 | HEADER as u16).to_be_bytes();
/// Size of our OPT record without options, and of an extended error in it.
const OPT_RECORD_LEN: usize = 11;
const EXTENDED_ERROR_LEN: u16 = 6;

/// Writes the addresses of the requested family: as many as fit, with TC if some are missing.
pub fn addresses(
    head: &Head<'_>,
    family: Family,
    addresses: &[IpAddr],
    ttl: u32,
    limit: usize,
    out: &mut Vec<u8>,
) {
    let (record_type, length) = match family {
        Family::V4 => (kind::A, 4),
        Family::V6 => (kind::AAAA, 16),
    };
    let before = HEADER + head.question.len() + head.edns.map_or(0, |_| OPT_RECORD_LEN);
    let room = limit.saturating_sub(before) / (NAME_POINTER.len() + 10 + length);
    let is_asked_for = |address: &&IpAddr| address.is_ipv4() == (family == Family::V4);
    let count = addresses.iter().filter(is_asked_for).count();
    let kept = u16::try_from(count.min(room)).unwrap_or(u16::MAX);
    let cut = if usize::from(kept) < count { flags::TC } else { 0 };
    write_head(head, flags::AA | cut | rcode::NO_ERROR, kept, 0, out);
    for address in addresses.iter().filter(is_asked_for).take(usize::from(kept)) {
        out.extend_from_slice(&NAME_POINTER);
        out.extend_from_slice(&record_type.to_be_bytes());
        out.extend_from_slice(&CLASS_IN.to_be_bytes());
        out.extend_from_slice(&ttl.to_be_bytes());
        match address {
            IpAddr::V4(address) => {
                out.extend_from_slice(&[0, 4]);
                out.extend_from_slice(&address.octets());
            }
            IpAddr::V6(address) => {
                out.extend_from_slice(&[0, 16]);
                out.extend_from_slice(&address.octets());
            }
        }
    }
    write_opt_record(head, None, out);
}

/// Writes a negative answer with this TTL in seconds (RFC 2308, section 3): the name does not exist, or
/// has no matching records.
///
/// Its SOA record names the parent of the name, or a single label itself. An SOA of the root would make
/// some caches deny all names with the same last label (`root-nx-trust` of `pdns_recursor`).
pub fn negative(head: &Head<'_>, code: u16, ttl: u32, error: Option<u16>, out: &mut Vec<u8>) {
    write_head(head, flags::AA | code, 0, 1, out);
    out.extend_from_slice(&zone_pointer(head.question));
    out.extend_from_slice(&kind::SOA.to_be_bytes());
    out.extend_from_slice(&CLASS_IN.to_be_bytes());
    out.extend_from_slice(&ttl.to_be_bytes());
    // The SOA data has a length of 22 bytes: two names, both the root, and five numbers, of which the last is the
    // negative TTL.
    out.extend_from_slice(&[0, 22, 0, 0]);
    out.extend_from_slice(&1_u32.to_be_bytes());
    for _ in 0..4 {
        out.extend_from_slice(&ttl.to_be_bytes());
    }
    write_opt_record(head, error, out);
}

/// A DNS compression pointer to the parent domain of the question's name, or to the name itself if it has only one
/// label.
fn zone_pointer(question: &[u8]) -> [u8; 2] {
    let [pointer, name] = NAME_POINTER;
    let label = question.first().copied().unwrap_or_default();
    let parent = usize::from(label) + 1;
    let is_zone = label > 0 && question.get(parent).is_some_and(|next| *next > 0);
    // Skip the first label to point at the parent name. A label has at most 63 bytes, so the offset still fits in one
    // byte.
    [pointer, if is_zone { name.saturating_add(label).saturating_add(1) } else { name }]
}

/// Writes an error, with the reason for clients with EDNS (RFC 8914).
pub fn failure(head: &Head<'_>, code: u16, error: Option<u16>, out: &mut Vec<u8>) {
    write_head(head, code, 0, 0, out);
    write_opt_record(head, error, out);
}

/// Writes an error to a query of which only the header is readable.
pub fn bare(id: u16, query: u16, code: u16, out: &mut Vec<u8>) {
    let flags = flags::QR | flags::RA | query & (flags::OPCODE | flags::RD | flags::CD) | code;
    out.clear();
    out.extend_from_slice(&id.to_be_bytes());
    out.extend_from_slice(&flags.to_be_bytes());
    out.extend_from_slice(&[0; HEADER - 4]);
}

fn write_head(head: &Head<'_>, bits: u16, answers: u16, authorities: u16, out: &mut Vec<u8>) {
    let flags = flags::QR | flags::RA | head.flags & (flags::RD | flags::CD) | bits;
    let additionals = u16::from(head.edns.is_some());
    out.clear();
    for word in [head.id, flags, 1, answers, authorities, additionals] {
        out.extend_from_slice(&word.to_be_bytes());
    }
    out.extend_from_slice(head.question);
}

fn write_opt_record(head: &Head<'_>, error: Option<u16>, out: &mut Vec<u8>) {
    let Some(edns) = head.edns else { return };
    let dnssec_ok = if edns.dnssec_ok { 0x80 } else { 0 };
    out.push(0);
    out.extend_from_slice(&kind::OPT.to_be_bytes());
    out.extend_from_slice(&UDP_SIZE.to_be_bytes());
    out.extend_from_slice(&[0, 0, dnssec_ok, 0]);
    match error {
        None => out.extend_from_slice(&[0, 0]),
        Some(error) => {
            out.extend_from_slice(&EXTENDED_ERROR_LEN.to_be_bytes());
            out.extend_from_slice(&ede::OPTION.to_be_bytes());
            out.extend_from_slice(&[0, 2]);
            out.extend_from_slice(&error.to_be_bytes());
        }
    }
}
