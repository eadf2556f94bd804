//! Tests that parse valid and forged responses from upstream resolvers, without sockets.

use hickory_proto::{
    op::{Edns, OpCode},
    rr::{
        DNSClass, Name, RecordType,
        rdata::{A, CNAME, NULL, SOA},
    },
};

use super::*;
use crate::wire::{Via, plain, text::Text};

/// Builds a dummy answer of `bytes` bytes with the given TTL.
pub(in crate::forward) fn answer(bytes: usize, ttl: u32) -> Answer {
    Answer { wire: vec![0; bytes], ttl, max_ttl: MAX_TTL }
}

fn name(text: &str) -> Name {
    Name::from_ascii(text).unwrap()
}

fn query() -> Query {
    Query::query(name("a.example."), RecordType::A)
}

fn record(ttl: u32, data: RData) -> Record {
    Record::from_rdata(name("a.example."), ttl, data)
}

fn address(ttl: u32) -> Record {
    record(ttl, RData::A(A::new(192, 0, 2, 1)))
}

fn soa(ttl: u32, minimum: u32) -> Record {
    record(ttl, RData::SOA(SOA::new(Name::root(), Name::root(), 1, 2, 3, 4, minimum)))
}

fn response(code: ResponseCode, answers: Vec<Record>, authorities: Vec<Record>) -> Message {
    let mut message = Message::response(9, OpCode::Query);
    message.metadata.response_code = code;
    message.metadata.authoritative = true;
    message.add_query(query());
    message.answers = answers;
    message.authorities = authorities;
    message
}

fn parsed(message: &Message) -> Parsed {
    parse(&query(), 9, &message.to_vec().unwrap())
}

fn ttl(message: &Message) -> u32 {
    match parsed(message) {
        Parsed::Answer(answer) => answer.ttl,
        other => panic!("{other:?}"),
    }
}

#[test]
fn answer_ttl_is_the_lowest_record_ttl() {
    let ok = ResponseCode::NoError;
    assert_eq!(ttl(&response(ok, vec![address(60), address(30)], vec![])), 30);
    assert_eq!(ttl(&response(ok, vec![address(60)], vec![soa(20, 10)])), 20);
    assert_eq!(ttl(&response(ok, vec![address(MAX_TTL + 1)], vec![])), MAX_TTL);
    assert_eq!(ttl(&response(ok, vec![address(u32::MAX)], vec![])), 0);
    assert_eq!(ttl(&response(ok, vec![address(1 << 31)], vec![])), 0);
}

#[test]
fn negative_answer_ttl_comes_from_the_soa_record() {
    let no = ResponseCode::NXDomain;
    assert_eq!(ttl(&response(no, vec![], vec![soa(60, 30)])), 30);
    assert_eq!(ttl(&response(no, vec![], vec![soa(20, 30)])), 20);
    assert_eq!(ttl(&response(no, vec![], vec![soa(9_999, 9_999)])), MAX_NEGATIVE_TTL);
    assert_eq!(ttl(&response(no, vec![], vec![])), 0);
    let ok = ResponseCode::NoError;
    assert_eq!(ttl(&response(ok, vec![], vec![soa(60, 30)])), 30);
    let alias = record(10, RData::CNAME(CNAME(name("b.example."))));
    assert_eq!(ttl(&response(ok, vec![alias.clone()], vec![soa(60, 30)])), 10);
    assert_eq!(ttl(&response(ok, vec![alias], vec![])), 0);
}

#[test]
fn mismatched_or_malformed_responses_are_ignored() {
    let good = response(ResponseCode::NoError, vec![address(60)], vec![]);
    let bytes = good.to_vec().unwrap();
    assert!(matches!(parse(&query(), 9, &bytes), Parsed::Answer(_)));
    assert_eq!(parse(&query(), 8, &bytes), Parsed::Stray);
    let mut others = vec![good.clone(), good.clone(), good.clone(), good.clone(), good];
    others[0].queries[0].name = name("b.example.");
    others[1].queries[0].query_type = RecordType::AAAA;
    others[2].queries[0].query_class = DNSClass::CH;
    others[3].queries.clear();
    others[4].metadata.message_type = MessageType::Query;
    for other in &others {
        assert_eq!(parsed(other), Parsed::Stray);
    }
    for length in 0..bytes.len() {
        assert_eq!(parse(&query(), 9, &bytes[..length]), Parsed::Stray);
    }
    // Make the answer's name a compression pointer to itself, which would loop for ever in a naive parser.
    let mut endless = bytes;
    let place = 12 + 11 + 4;
    assert_eq!(endless[place], 0xc0);
    endless[place + 1] = u8::try_from(place).unwrap();
    assert_eq!(parse(&query(), 9, &endless), Parsed::Stray);
}

#[test]
fn question_matching_is_case_insensitive() {
    let mut other = response(ResponseCode::NoError, vec![address(60)], vec![]);
    other.queries[0].name = name("A.eXample.");
    assert!(matches!(parsed(&other), Parsed::Answer(_)));
}

#[test]
fn response_with_too_many_records_is_ignored() {
    let of = |count| response(ResponseCode::NoError, vec![address(60); count], vec![]);
    assert!(matches!(parsed(&of(MAX_RECORDS)), Parsed::Answer(_)));
    assert_eq!(parsed(&of(MAX_RECORDS + 1)), Parsed::Stray);
}

#[test]
fn error_and_truncated_responses_are_classified_separately() {
    let of = |code| parsed(&response(code, vec![], vec![]));
    for code in [ResponseCode::ServFail, ResponseCode::Refused, ResponseCode::NotAuth] {
        assert_eq!(of(code), Parsed::Refused { form: false });
    }
    assert_eq!(of(ResponseCode::FormErr), Parsed::Refused { form: true });
    let mut extended = response(ResponseCode::BADVERS, vec![], vec![]);
    extended.set_edns(Edns::new());
    assert_eq!(parsed(&extended), Parsed::Refused { form: false });
    let mut cut = response(ResponseCode::NoError, vec![address(60)], vec![]);
    cut.metadata.truncation = true;
    assert_eq!(parsed(&cut), Parsed::Truncated);
    // Some servers truncate without correcting the record counts.
    let bytes = cut.to_vec().unwrap();
    assert_eq!(parse(&query(), 9, &bytes[..bytes.len() - 5]), Parsed::Truncated);
    assert_eq!(parse(&query(), 8, &bytes[..bytes.len() - 5]), Parsed::Stray);
}

#[test]
fn error_response_is_accepted_without_a_question_section() {
    let of = |code: u8| parse(&query(), 9, &[0, 9, 0x80, code, 0, 0, 0, 0, 0, 0, 0, 0]);
    assert_eq!([of(1), of(4)], [Parsed::Refused { form: true }, Parsed::Refused { form: true }]);
    assert_eq!([of(2), of(5)], [Parsed::Refused { form: false }, Parsed::Refused { form: false }]);
    assert_eq!([of(0), of(3)], [Parsed::Stray, Parsed::Stray]);
}

#[test]
fn answers_of_a_fallback_upstream_are_cached_briefly() {
    let message = response(ResponseCode::NoError, vec![address(60)], vec![]);
    let Parsed::Answer(answer) = parsed(&message) else { panic!("an answer") };
    let now = Instant::now();
    let found = QuestionResult::new(answer.into_fallback(), now);
    assert_eq!(found.ends(), Some(now + FAILURE_LIFE));
    let mut out = Vec::new();
    found.write_response(&asked(false), now, &mut out);
    assert_eq!(Message::from_vec(&out).unwrap().answers[0].ttl, 1);
}

/// Builds a client's query. If `cares` is set, the query has the AD flag and an EDNS record.
fn asked(cares: bool) -> ForwardedQuery {
    let mut message = Message::new(5, MessageType::Query, OpCode::Query);
    message.metadata.authentic_data = cares;
    message.add_query(Query::query(name("A.Example."), RecordType::A));
    if cares {
        message.set_edns(Edns::new());
    }
    let bytes = message.to_vec().unwrap();
    ForwardedQuery::new(&plain::read(&bytes, &mut Text::default()).unwrap().head, Via::Udp)
}

#[test]
fn cached_response_has_the_remaining_ttl_and_the_clients_id_and_flags() {
    let mut message = response(ResponseCode::NoError, vec![address(60)], vec![]);
    message.metadata.authentic_data = true;
    message.set_edns(Edns::new());
    let Parsed::Answer(answer) = parsed(&message) else { panic!("an answer") };
    let now = Instant::now();
    let found = QuestionResult::new(answer, now);
    assert_eq!(found.ends(), Some(now + Duration::from_mins(1)));
    for (cares, age_ms, left) in [(true, 0, 60), (false, 1_999, 59), (true, 59_999, 1)] {
        let mut out = Vec::new();
        found.write_response(&asked(cares), now + Duration::from_millis(age_ms), &mut out);
        let reply = Message::from_vec(&out).unwrap();
        assert_eq!((reply.metadata.id, reply.answers[0].ttl), (5, left));
        assert_eq!(reply.queries[0].name.to_ascii(), "A.Example.");
        assert!(reply.metadata.recursion_available && !reply.metadata.authoritative);
        assert_eq!(reply.metadata.authentic_data, cares);
        assert_eq!(reply.edns.map(|edns| edns.max_payload()), cares.then_some(UDP_SIZE));
    }
}

#[test]
fn failure_returns_servfail_with_an_extended_error_and_expires_soon() {
    let now = Instant::now();
    let found = QuestionResult::failure(rcode::SERV_FAIL, ede::NETWORK_ERROR, now);
    assert_eq!(found.ends(), Some(now + FAILURE_LIFE));
    let mut out = Vec::new();
    found.write_response(&asked(true), now, &mut out);
    let reply = Message::from_vec(&out).unwrap();
    assert_eq!(reply.metadata.response_code, ResponseCode::ServFail);
    assert_eq!(out[out.len() - 2..], [0, 23]);
}

#[test]
fn unknown_record_types_pass_unchanged() {
    let odd =
        RData::Unknown { code: RecordType::Unknown(65_280), rdata: NULL::with(vec![1, 2, 3]) };
    let message = response(ResponseCode::NoError, vec![address(9), record(9, odd.clone())], vec![]);
    let Parsed::Answer(answer) = parsed(&message) else { panic!("an answer") };
    let mut out = Vec::new();
    let now = Instant::now();
    QuestionResult::new(answer, now).write_response(&asked(false), now, &mut out);
    assert_eq!(Message::from_vec(&out).unwrap().answers[1].data, odd);
}
