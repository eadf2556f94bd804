//! Answers queries from the tables, or decides that they must be forwarded.
//!
//! This code must never block, or allocate for a plain query. The result depends only on the query and the
//! tables.

pub mod full;
#[cfg(test)]
mod tests;

use std::net::IpAddr;

use crate::{
    forward::ForwardedQuery,
    names::{Names, Verdict},
    wire::{
        Via, ede,
        plain::{self, Head, Plain},
        rcode, reply,
        text::Text,
    },
};

/// Buffers reused for each query.
#[derive(Default)]
pub struct Scratch {
    text: Text,
    addresses: Vec<IpAddr>,
    names: Vec<String>,
}

/// The result of handling a query.
#[derive(Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The answer has been written.
    Answered,
    /// Not a query, or without a readable header: no answer is expected.
    Dropped,
    /// The name is not a cluster name, and this sandbox may not query the host's resolvers. A negative response has
    /// been written to the output buffer.
    Denied(ForwardedQuery),
    /// The query has to be forwarded.
    Forward(ForwardedQuery),
}

/// Answers a query into `out`, or says how to proceed with it.
pub fn answer(
    names: &dyn Names,
    query: &[u8],
    via: Via,
    scratch: &mut Scratch,
    out: &mut Vec<u8>,
) -> Outcome {
    match plain::read(query, &mut scratch.text) {
        // Names under `.arpa` may be reverse lookups of our own addresses.
        Some(plain) if !scratch.text.as_str().as_bytes().ends_with(b".arpa") => {
            answer_plain(names, &plain, via, scratch, out)
        }
        _ => full::answer(names, query, via, scratch, out),
    }
}

fn answer_plain(
    names: &dyn Names,
    plain: &Plain<'_>,
    via: Via,
    scratch: &mut Scratch,
    out: &mut Vec<u8>,
) -> Outcome {
    let Plain { head, family } = plain;
    let Scratch { text, addresses, .. } = scratch;
    addresses.clear();
    match names.addresses(text.as_str(), *family, addresses) {
        Verdict::Found if !addresses.is_empty() => {
            let limit = via.limit(head.edns);
            reply::addresses(head, *family, addresses, names.ttl(), limit, out);
            Outcome::Answered
        }
        verdict => answer_without_records(names, verdict, head, via, out),
    }
}

/// Answers a query without a matching record.
fn answer_without_records(
    names: &dyn Names,
    verdict: Verdict,
    head: &Head<'_>,
    via: Via,
    out: &mut Vec<u8>,
) -> Outcome {
    match verdict {
        Verdict::Found | Verdict::NoData => {
            reply::negative(head, rcode::NO_ERROR, names.ttl(), None, out);
        }
        Verdict::NoName => reply::negative(head, rcode::NX_DOMAIN, names.ttl(), None, out),
        Verdict::Unsure => reply::failure(head, rcode::SERV_FAIL, Some(ede::NOT_READY), out),
        Verdict::NotOurs if names.may_forward() => {
            return Outcome::Forward(ForwardedQuery::new(head, via));
        }
        // The sandbox is only on internal networks and may not forward queries, so report external names as
        // nonexistent.
        Verdict::NotOurs => {
            deny(head, names.ttl(), out);
            return Outcome::Denied(ForwardedQuery::new(head, via));
        }
    }
    Outcome::Answered
}

/// Writes the response to a query that must not be forwarded.
///
/// After SERVFAIL or REFUSED, musl waits for its full timeout and skips the rest of its search list, even if a
/// valid name follows there. With NXDOMAIN every resolver continues immediately.
pub(crate) fn deny(head: &Head<'_>, ttl: u32, out: &mut Vec<u8>) {
    // Answer a query for the root name with NOERROR, because NXDOMAIN for the root would imply that no name exists at
    // all (RFC 8020).
    let is_root = head.question.first() == Some(&0);
    let code = if is_root { rcode::NO_ERROR } else { rcode::NX_DOMAIN };
    reply::negative(head, code, ttl, Some(ede::PROHIBITED), out);
}
