//! Validates upstream responses, and adapts them to each client.
//!
//! Upstreams are untrusted. This module must never accept a response to a different question, follow a
//! compression loop, or cache a record beyond its TTL.

#[cfg(test)]
pub(super) mod tests;

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use hickory_proto::{
    op::{Edns, Message, MessageType, OpCode, Query, ResponseCode},
    rr::{RData, Record, RecordType},
    serialize::binary::{BinDecodable, BinDecoder},
};

use super::query::ForwardedQuery;
use crate::{
    limits::{FAILURE_LIFE, MAX_NEGATIVE_TTL, MAX_RECORDS, MAX_TTL, UDP_SIZE},
    wire::{HEADER, ede, fit, flags, rcode, reply},
};

/// The result of parsing an upstream's message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Parsed {
    /// A valid answer.
    Answer(Answer),
    /// A truncated answer: the whole one is available over TCP.
    Truncated,
    /// The upstream refused, or could not answer.
    Refused {
        /// Whether the error suggests that the upstream lacks EDNS support (RFC 6891, section 7).
        form: bool,
    },
    /// Not an answer to the question: forged, late, or damaged.
    Stray,
}

/// An upstream response without its hop-by-hop parts, such as the ID and the EDNS record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Answer {
    /// The encoded message.
    wire: Vec<u8>,
    /// The cache lifetime in seconds. With 0, the response goes only to clients that are already waiting.
    ttl: u32,
    /// The upper bound on record TTLs, in seconds.
    max_ttl: u32,
}

impl Answer {
    /// Marks a response as coming from a fallback upstream. It is cached only as briefly as a failure, because the
    /// primary upstream may answer differently once it recovers.
    pub(super) fn into_fallback(mut self) -> Self {
        self.max_ttl = u32::try_from(FAILURE_LIFE.as_secs()).unwrap_or(self.max_ttl);
        self.ttl = self.ttl.min(self.max_ttl);
        self
    }
}

/// The result of an upstream query, shared by all clients that ask the same question.
#[derive(Debug)]
pub struct QuestionResult {
    answer: Result<Answer, Failure>,
    received_at: Instant,
    lifetime: Duration,
}

/// The response when no upstream answered.
#[derive(Clone, Copy, Debug)]
struct Failure {
    code: u16,
    /// The extended error (RFC 8914).
    error: u16,
}

/// Parses a message received in answer to `query` with this id.
pub fn parse(query: &Query, id: u16, message: &[u8]) -> Parsed {
    if !has_plausible_header(id, message) {
        return Parsed::Stray;
    }
    let (flags, asked) = (header_word(message, 2), header_word(message, 4));
    let code = flags & flags::RCODE;
    if asked == 0 {
        // A server that can't parse a query can't echo its question section, so accept an error without one, as the C
        // library does.
        let refused = Parsed::Refused { form: matches!(code, rcode::FORM_ERR | rcode::NOT_IMP) };
        let is_error = !matches!(code, rcode::NO_ERROR | rcode::NX_DOMAIN);
        return if is_error { refused } else { Parsed::Stray };
    }
    let question = message.get(HEADER..).unwrap_or_default();
    // Hickory compares names case-insensitively.
    if Query::read(&mut BinDecoder::new(question)).ok().as_ref() != Some(query) {
        return Parsed::Stray;
    }
    // The rest of a truncated message is ignored (RFC 2181, section 9), since some servers cut it
    // within a record.
    if flags & flags::TC != 0 {
        return Parsed::Truncated;
    }
    let Ok(mut read) = Message::from_vec(message) else { return Parsed::Stray };
    match read.metadata.response_code {
        ResponseCode::NoError | ResponseCode::NXDomain => {}
        ResponseCode::FormErr | ResponseCode::NotImp => return Parsed::Refused { form: true },
        _ => return Parsed::Refused { form: false },
    }
    let ttl = clamp_ttls(&mut read, query.query_type);
    read.edns = None;
    read.signature = None;
    read.metadata.id = 0;
    read.metadata.authoritative = false;
    let mut wire = Vec::new();
    if !fit::write(read, usize::from(u16::MAX), &mut wire) {
        return Parsed::Stray;
    }
    Parsed::Answer(Answer { wire, ttl, max_ttl: MAX_TTL })
}

/// A 16-bit word of the header.
fn header_word(message: &[u8], at: usize) -> u16 {
    let bytes = message.get(at..).and_then(|rest| rest.first_chunk());
    bytes.map_or(0, |bytes| u16::from_be_bytes(*bytes))
}

/// Cheap checks first, so that a forged message can't make us parse a thousand records.
fn has_plausible_header(id: u16, message: &[u8]) -> bool {
    let records = [6, 8, 10].map(|at| usize::from(header_word(message, at)));
    message.len() >= HEADER
        && header_word(message, 0) == id
        && header_word(message, 2) & (flags::QR | flags::OPCODE) == flags::QR
        && header_word(message, 4) <= 1
        && records.iter().sum::<usize>() <= MAX_RECORDS
}

/// Limits every TTL, and returns how many seconds the whole answer may be cached.
fn clamp_ttls(message: &mut Message, asked: RecordType) -> u32 {
    let is_asked = |record: &Record| {
        let kind = record.record_type();
        kind == asked || asked == RecordType::ANY
    };
    let positive = message.metadata.response_code == ResponseCode::NoError
        && message.answers.iter().any(is_asked);
    // RFC 2308, section 5: a negative answer is cached for as long as its SOA says; without one, not at
    // all.
    let denied = message.authorities.iter().find_map(|record| match &record.data {
        RData::SOA(soa) => Some(soa.minimum.min(record.ttl)),
        _ => None,
    });
    let max_ttl = if positive { MAX_TTL } else { denied.unwrap_or(0).min(MAX_NEGATIVE_TTL) };
    let sections = [&mut message.answers, &mut message.authorities, &mut message.additionals];
    let mut min_ttl = max_ttl;
    for record in sections.into_iter().flatten() {
        // RFC 2181, section 8: a TTL with the highest bit set means 0.
        let ttl = if record.ttl > i32::MAX.unsigned_abs() { 0 } else { record.ttl };
        record.ttl = ttl.min(max_ttl);
        min_ttl = min_ttl.min(record.ttl);
    }
    min_ttl
}

impl QuestionResult {
    /// Wraps a response that was received at `now`.
    pub fn new(answer: Answer, now: Instant) -> Arc<Self> {
        let lifetime = Duration::from_secs(answer.ttl.into());
        Arc::new(Self { answer: Ok(answer), received_at: now, lifetime })
    }

    /// The result when no upstream answered, with an extended error (RFC 8914).
    pub(super) fn failure(code: u16, error: u16, now: Instant) -> Arc<Self> {
        Arc::new(Self {
            answer: Err(Failure { code, error }),
            received_at: now,
            lifetime: FAILURE_LIFE,
        })
    }

    /// The expiry time, or `None` if the result must not be cached.
    pub fn ends(&self) -> Option<Instant> {
        (!self.lifetime.is_zero()).then(|| self.received_at + self.lifetime)
    }

    /// The size of the encoded response, in bytes.
    pub(super) fn size_bytes(&self) -> usize {
        self.answer.as_ref().map_or(0, |answer| answer.wire.len())
    }

    /// Writes the response to a client's query.
    pub fn write_response(&self, asked: &ForwardedQuery, now: Instant, out: &mut Vec<u8>) {
        let Answer { wire, max_ttl, .. } = match &self.answer {
            Ok(answer) => answer,
            Err(Failure { code, error }) => {
                return reply::failure(&asked.head(), *code, Some(*error), out);
            }
        };
        let age = now.saturating_duration_since(self.received_at).as_secs();
        let written =
            asked.query().zip(Message::from_vec(wire).ok()).is_some_and(|(query, cached)| {
                let age = u32::try_from(age).unwrap_or(u32::MAX);
                let message = adapt_to_client(cached, query, asked, (*max_ttl, age));
                fit::write(message, asked.limit, out)
            });
        if !written {
            reply::failure(&asked.head(), rcode::SERV_FAIL, Some(ede::OTHER), out);
        }
    }
}

/// The cached answer with the client's id, letter case and flags, and our EDNS record.
fn adapt_to_client(
    mut cached: Message,
    query: Query,
    asked: &ForwardedQuery,
    (max_ttl, age): (u32, u32),
) -> Message {
    let head = asked.head();
    let metadata = &mut cached.metadata;
    metadata.id = head.id;
    metadata.message_type = MessageType::Response;
    metadata.op_code = OpCode::Query;
    metadata.recursion_available = true;
    metadata.recursion_desired = head.flags & flags::RD != 0;
    metadata.checking_disabled = head.flags & flags::CD != 0;
    metadata.authentic_data &= asked.wants_authentic_data();
    cached.queries = vec![query];
    let sections = [&mut cached.answers, &mut cached.authorities, &mut cached.additionals];
    for record in sections.into_iter().flatten() {
        record.ttl = record.ttl.min(max_ttl).saturating_sub(age);
    }
    if head.edns.is_some() {
        let mut ours = Edns::new();
        ours.set_max_payload(UDP_SIZE).set_dnssec_ok(asked.dnssec_ok());
        cached.set_edns(ours);
    }
    cached
}
