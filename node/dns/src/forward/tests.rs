//! Forwarding over real loopback sockets, to upstreams that are honest, lying, silent, slow or
//! truncating.

mod sandboxes;
mod upstream;

use std::{
    net::{SocketAddr, UdpSocket},
    sync::Arc,
    time::Duration,
};

use futures_util::future::join_all;
use hickory_proto::{
    op::{Edns, Message, MessageType, OpCode, Query, ResponseCode},
    rr::{Name, RData, Record, RecordType, rdata::SOA},
};
use tokio::time::timeout;

use self::upstream::Upstream;
use super::{Forwarder, Settings};
use crate::{
    Client,
    limits::{Limits, MAX_STRAYS, MAX_TRIES, RESERVED},
    names::fake::Fake,
    wire::Via,
};

/// A timeout that no passing test reaches.
const LIMIT: Duration = Duration::from_secs(20);

fn forwarder(upstreams: &[&Upstream]) -> Forwarder {
    with_timeout(upstreams, Duration::from_secs(5))
}

/// Builds a forwarder with the given timeout, for tests whose upstreams deliberately don't respond.
fn with_timeout(upstreams: &[&Upstream], query_timeout: Duration) -> Forwarder {
    let upstreams = upstreams.iter().map(|upstream| upstream.address).collect();
    Forwarder::with_limits(
        Settings { upstreams, query_timeout, deadline: query_timeout * 4 },
        Limits::SMALL,
    )
}

const SHORT: Duration = Duration::from_millis(200);

fn client(forwarder: &Forwarder) -> Client {
    Client::new(Fake::forwarding(), forwarder.clone())
}

fn question(name: &str) -> Message {
    let mut message = Message::new(77, MessageType::Query, OpCode::Query);
    message.metadata.recursion_desired = true;
    message.add_query(Query::query(Name::from_ascii(name).unwrap(), RecordType::A));
    message
}

async fn send_query(client: &Client, question: &Message, via: Via) -> (Message, usize) {
    let bytes = question.to_vec().unwrap();
    let answer = timeout(LIMIT, client.answer(&bytes, via)).await.unwrap().unwrap();
    (Message::from_vec(&answer).unwrap(), answer.len())
}

async fn ask(client: &Client, name: &str) -> Message {
    send_query(client, &question(name), Via::Udp).await.0
}

fn addresses(message: &Message) -> Vec<String> {
    message.answers.iter().map(|record| record.data.to_string()).collect()
}

fn code(message: &Message) -> ResponseCode {
    message.metadata.response_code
}

#[tokio::test]
async fn forwarded_answer_is_cached_until_the_upstreams_change() {
    let upstream = Upstream::honest().await;
    let forwarder = forwarder(&[&upstream]);
    let client = client(&forwarder);
    for name in ["a.Example.", "A.example.", "a.example."] {
        let reply = ask(&client, name).await;
        assert_eq!(reply.metadata.id, 77);
        assert_eq!(reply.queries[0].name.to_ascii(), name);
        assert_eq!(addresses(&reply), ["192.0.2.1"]);
        assert!(reply.metadata.recursion_available && !reply.metadata.authoritative);
    }
    assert_eq!(upstream.count(), 1);
    let stats = forwarder.stats();
    assert_eq!((stats.forwarded, stats.answered_from_cache), (1, 2));
    forwarder.set_upstreams(vec![upstream.address]);
    ask(&client, "a.example.").await;
    assert_eq!(upstream.count(), 1, "the same upstreams leave the cache alone");
    let other = Upstream::honest().await;
    forwarder.set_upstreams(vec![other.address]);
    ask(&client, "a.example.").await;
    assert_eq!(other.count(), 1);
}

#[tokio::test]
async fn ttls_of_cached_answers_count_down_until_the_answers_expire() {
    let upstream = Upstream::honest().await;
    let client = client(&forwarder(&[&upstream]));
    let ttl = |reply: Message| reply.answers[0].ttl;
    let first = ttl(ask(&client, "a.example.").await);
    let half = first / 2;
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(half.into())).await;
    let second = ttl(ask(&client, "a.example.").await);
    assert!(second > 0 && second <= first - half, "{second} of {first}");
    assert_eq!(upstream.count(), 1);
    tokio::time::advance(Duration::from_secs(second.into())).await;
    tokio::time::resume();
    assert_eq!(ttl(ask(&client, "a.example.").await), first);
    assert_eq!(upstream.count(), 2);
}

#[tokio::test]
async fn upstream_query_keeps_the_do_bit_but_uses_our_edns_size() {
    let upstream = Upstream::start(|received| {
        let edns = received.message.edns.as_ref().unwrap();
        let size = edns.max_payload();
        assert!(edns.options().as_ref().is_empty());
        // The mock upstream asserts the EDNS size, and returns two addresses instead of one if the DO bit is set, so
        // that the test can observe that bit.
        let count = if edns.flags().dnssec_ok { 2 } else { 1 };
        assert_eq!(size, 1_232);
        vec![received.addresses(count).to_vec().unwrap()]
    })
    .await;
    let client = client(&forwarder(&[&upstream]));
    let mut asked = question("a.example.");
    assert_eq!(send_query(&client, &asked, Via::Udp).await.0.answers.len(), 1);
    let mut edns = Edns::new();
    edns.set_max_payload(4_096).set_dnssec_ok(true);
    asked.set_edns(edns);
    let (reply, _) = send_query(&client, &asked, Via::Udp).await;
    assert_eq!(reply.answers.len(), 2);
    assert_eq!(reply.edns.unwrap().max_payload(), 1_232);
}

#[tokio::test]
async fn source_ports_and_query_ids_are_randomized() {
    let upstream = Upstream::honest().await;
    let client = client(&forwarder(&[&upstream]));
    for n in 0..32 {
        ask(&client, &format!("n{n}.example.")).await;
    }
    let (ids, ports) = upstream.variety();
    assert!(ids > 24 && ports > 24, "{ids} {ports}");
}

#[tokio::test]
async fn invalid_responses_are_skipped_until_a_valid_response_arrives() {
    let upstream = Upstream::start(|received| {
        let honest = received.addresses(1);
        let mut id = honest.clone();
        id.metadata.id ^= 1;
        let mut question = honest.clone();
        question.queries[0].name = Name::from_ascii("other.example.").unwrap();
        let mut endless = honest.to_vec().unwrap();
        let place = endless.len() - 16;
        assert_eq!(endless[place], 0xc0);
        endless[place + 1] = u8::try_from(place).unwrap();
        let [id, question, honest] = [id, question, honest].map(|lie| lie.to_vec().unwrap());
        let query = received.message.to_vec().unwrap();
        vec![vec![0xff; 40], Vec::new(), id, question, endless, query, honest]
    })
    .await;
    let forwarder = forwarder(&[&upstream]);
    let reply = ask(&client(&forwarder), "a.example.").await;
    assert_eq!(addresses(&reply), ["192.0.2.1"]);
    assert_eq!(forwarder.stats().upstream_strays, 6);
}

#[tokio::test]
async fn too_many_invalid_responses_fail_over_to_the_next_upstream() {
    let liar = Upstream::start(|_| vec![vec![0xff; 40]; MAX_STRAYS]).await;
    let honest = Upstream::honest().await;
    let forwarder = forwarder(&[&liar, &honest]);
    let reply = ask(&client(&forwarder), "a.example.").await;
    assert_eq!(addresses(&reply), ["192.0.2.1"]);
    assert_eq!((liar.count(), honest.count()), (1, 1));
}

#[tokio::test]
async fn responses_from_another_source_address_are_ignored() {
    let forger = Upstream::start(|received| {
        let elsewhere = UdpSocket::bind("127.0.0.1:0").unwrap();
        elsewhere.send_to(&received.addresses(9).to_vec().unwrap(), received.from).unwrap();
        Vec::new()
    })
    .await;
    let honest = Upstream::honest().await;
    let forwarder = with_timeout(&[&forger, &honest], SHORT);
    let reply = ask(&client(&forwarder), "a.example.").await;
    assert_eq!(addresses(&reply), ["192.0.2.1"]);
    let stats = forwarder.stats();
    assert_eq!((stats.upstream_silent, stats.upstream_strays), (1, 0));
}

#[tokio::test]
async fn unresponsive_upstream_delays_only_the_first_query() {
    let (silent, honest) = (Upstream::silent().await, Upstream::honest().await);
    let forwarder = with_timeout(&[&silent, &honest], SHORT);
    let client = client(&forwarder);
    for name in ["a.example.", "b.example.", "c.example."] {
        assert_eq!(addresses(&ask(&client, name).await), ["192.0.2.1"]);
    }
    assert_eq!((silent.count(), honest.count()), (1, 3));
    assert_eq!(forwarder.stats().upstream_silent, 1);
}

#[tokio::test]
async fn queries_still_start_with_the_first_upstream_after_it_failed_for_another_name() {
    let office = Upstream::saying(ResponseCode::ServFail, |name| name.contains("lame")).await;
    let (public, forwarder) = (Upstream::denying().await, forwarder(&[&office]));
    forwarder.set_upstreams(vec![office.address, public.address]);
    let client = client(&forwarder);
    assert_eq!(code(&ask(&client, "lame.example.").await), ResponseCode::NXDomain);
    for name in ["wiki.corp.", "mail.corp."] {
        assert_eq!(addresses(&ask(&client, name).await), ["192.0.2.1"], "{name}");
    }
    assert_eq!(public.count(), 1);
}

#[tokio::test]
async fn first_upstream_keeps_its_priority_after_timing_out_for_only_one_name() {
    let (office, public) = (slow_for_some().await, Upstream::denying().await);
    let client = client(&with_timeout(&[&office, &public], SHORT));
    assert_eq!(code(&ask(&client, "slow.example.").await), ResponseCode::NXDomain);
    assert_eq!(addresses(&ask(&client, "wiki.corp.").await), ["192.0.2.1"]);
}

#[tokio::test]
async fn single_label_name_refused_by_all_upstreams_is_nxdomain() {
    for code_of_stub in [ResponseCode::Refused, ResponseCode::ServFail] {
        let stub = Upstream::saying(code_of_stub, |_| true).await;
        let client = client(&forwarder(&[&stub]));
        assert_eq!(code(&ask(&client, "printer.").await), ResponseCode::NXDomain);
        assert_eq!(code(&ask(&client, "printer.example.").await), ResponseCode::ServFail);
    }
    let silent = Upstream::silent().await;
    let client = client(&with_timeout(&[&silent], SHORT));
    assert_eq!(code(&ask(&client, "printer.").await), ResponseCode::ServFail);
}

#[tokio::test]
async fn upstream_timeout_returns_servfail_with_an_extended_error() {
    let silent = Upstream::silent().await;
    let forwarder = with_timeout(&[&silent], SHORT);
    let mut asked = question("a.example.");
    asked.set_edns(Edns::new());
    let client = client(&forwarder);
    let bytes = asked.to_vec().unwrap();
    let answer = timeout(LIMIT, client.answer(&bytes, Via::Udp)).await.unwrap().unwrap();
    assert_eq!(code(&Message::from_vec(&answer).unwrap()), ResponseCode::ServFail);
    assert_eq!(answer[answer.len() - 2..], [0, 22]);
    let tries = silent.count();
    assert!((2..=MAX_TRIES).contains(&tries), "{tries}");
    ask(&client, "a.example.").await;
    assert_eq!(silent.count(), tries, "a failure is kept for a moment");
}

#[tokio::test]
async fn lost_query_is_retried() {
    let slow = Upstream::start(|received| {
        if received.number == 0 {
            Vec::new()
        } else {
            vec![received.addresses(2).to_vec().unwrap()]
        }
    })
    .await;
    let forwarder = with_timeout(&[&slow], SHORT);
    assert_eq!(ask(&client(&forwarder), "a.example.").await.answers.len(), 2);
    assert_eq!(slow.count(), 2);
}

#[tokio::test]
async fn closed_upstream_port_fails_over_immediately() {
    let closed = UdpSocket::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let honest = Upstream::honest().await;
    let forwarder = forwarder(&[&honest]);
    forwarder.set_upstreams(vec![closed, honest.address]);
    assert_eq!(addresses(&ask(&client(&forwarder), "a.example.").await), ["192.0.2.1"]);
    assert_eq!(forwarder.stats().upstream_unreachable, 1);
    forwarder.set_upstreams(Vec::new());
    assert_eq!(code(&ask(&client(&forwarder), "a.example.").await), ResponseCode::ServFail);
}

#[tokio::test]
async fn truncated_response_is_retried_over_tcp() {
    let upstream = Upstream::start(|received| {
        let mut answer = received.addresses(100);
        if received.via == Via::Udp {
            answer.answers.truncate(3);
            answer.metadata.truncation = true;
        }
        vec![answer.to_vec().unwrap()]
    })
    .await;
    let forwarder = forwarder(&[&upstream]);
    let client = client(&forwarder);
    let asked = question("a.example.");
    let (whole, _) = send_query(&client, &asked, Via::Tcp).await;
    assert!(whole.answers.len() == 100 && !whole.metadata.truncation);
    assert_eq!(upstream.count(), 2);
    assert_eq!(forwarder.stats().upstream_truncated, 1);
    let (cut, length) = send_query(&client, &asked, Via::Udp).await;
    assert!(cut.metadata.truncation && length <= 512 && cut.answers.len() == 25);
    assert_eq!(upstream.count(), 2);
}

#[tokio::test]
async fn truncation_over_tcp_fails_over_to_the_next_upstream() {
    let cutting = Upstream::start(|received| {
        let mut answer = received.empty();
        answer.metadata.truncation = true;
        vec![answer.to_vec().unwrap()]
    })
    .await;
    let honest = Upstream::honest().await;
    let forwarder = forwarder(&[&cutting, &honest]);
    assert_eq!(addresses(&ask(&client(&forwarder), "a.example.").await), ["192.0.2.1"]);
}

#[tokio::test]
async fn nxdomain_is_cached_only_with_an_soa_record() {
    let upstream = Upstream::start(|received| {
        let mut answer = received.empty();
        answer.metadata.response_code = ResponseCode::NXDomain;
        if received.name() == "with.example." {
            let soa = SOA::new(Name::root(), Name::root(), 1, 1, 1, 1, 30);
            answer.authorities.push(Record::from_rdata(Name::root(), 60, RData::SOA(soa)));
        }
        vec![answer.to_vec().unwrap()]
    })
    .await;
    let client = client(&forwarder(&[&upstream]));
    for (name, asked) in [("with.example.", 1), ("without.example.", 3)] {
        for _ in 0..2 {
            assert_eq!(code(&ask(&client, name).await), ResponseCode::NXDomain);
        }
        assert_eq!(upstream.count(), asked, "{name}");
    }
}

#[tokio::test]
async fn servfail_moves_on_to_the_next_upstream_and_is_returned_only_if_all_upstreams_fail() {
    let failing = || {
        Upstream::start(|received| {
            let mut answer = received.empty();
            answer.metadata.response_code = ResponseCode::ServFail;
            vec![answer.to_vec().unwrap()]
        })
    };
    let (one, two, honest) = (failing().await, failing().await, Upstream::honest().await);
    let forwarder = forwarder(&[&one, &honest]);
    let client = client(&forwarder);
    assert_eq!(addresses(&ask(&client, "a.example.").await), ["192.0.2.1"]);
    forwarder.set_upstreams(vec![one.address, two.address]);
    for _ in 0..2 {
        assert_eq!(code(&ask(&client, "b.example.").await), ResponseCode::ServFail);
    }
    assert_eq!((one.count(), two.count()), (2, 1), "each once, and the failure is kept");
    assert_eq!(forwarder.stats().failed, 1);
}

#[tokio::test]
async fn query_is_retried_without_edns_after_formerr() {
    let old = Upstream::start(|received| {
        if received.message.edns.is_none() {
            return vec![received.addresses(1).to_vec().unwrap()];
        }
        let mut answer = received.empty();
        answer.metadata.response_code = ResponseCode::FormErr;
        vec![answer.to_vec().unwrap()]
    })
    .await;
    let reply = ask(&client(&forwarder(&[&old])), "a.example.").await;
    assert_eq!(addresses(&reply), ["192.0.2.1"]);
    assert_eq!(old.count(), 2);
}

#[tokio::test]
async fn formerr_without_a_question_section_retries_the_same_upstream() {
    let old = Upstream::start(|received| {
        let mut bytes = received.addresses(1).to_vec().unwrap();
        if received.message.edns.is_some() {
            bytes = [&bytes[..2], &[0x80, 1], &[0; 8]].concat();
        }
        vec![bytes]
    })
    .await;
    // The second upstream must not be queried, because it would return NXDOMAIN for a name that only the first upstream
    // knows.
    let public = Upstream::denying().await;
    let client = client(&forwarder(&[&old, &public]));
    assert_eq!(addresses(&ask(&client, "wiki.corp.").await), ["192.0.2.1"]);
    assert_eq!((old.count(), public.count()), (2, 0));
}

#[tokio::test]
async fn identical_concurrent_queries_are_coalesced() {
    let (ready, is_ready) = tokio::sync::watch::channel(false);
    let upstream = Upstream::start(move |received| {
        // The upstream responds only after all clients have asked.
        if *is_ready.borrow() { vec![received.addresses(1).to_vec().unwrap()] } else { Vec::new() }
    })
    .await;
    let forwarder = with_timeout(&[&upstream], SHORT);
    let clients: Vec<Client> = (0..10).map(|_| client(&forwarder)).collect();
    let asking = clients.iter().flat_map(|client| (0..5).map(|_| ask(client, "a.example.")));
    let all_joined = async {
        while forwarder.stats().joined < 49 {
            tokio::task::yield_now().await;
        }
        ready.send_replace(true);
    };
    let (reply, ()) = tokio::join!(join_all(asking), all_joined);
    assert!(reply.iter().all(|reply| addresses(reply) == ["192.0.2.1"]));
    assert_eq!(reply.len(), 50);
    assert_eq!((forwarder.stats().forwarded, forwarder.stats().joined), (50, 49));
    assert!(upstream.count() <= MAX_TRIES, "tries of one question");
}

/// Answers all names except those that begin with "slow".
async fn slow_for_some() -> Upstream {
    Upstream::start(|received| {
        let slow = received.name().starts_with("slow");
        if slow { Vec::new() } else { vec![received.addresses(1).to_vec().unwrap()] }
    })
    .await
}

#[tokio::test]
async fn query_flood_from_one_client_does_not_affect_other_clients() {
    let upstream = slow_for_some().await;
    let forwarder = forwarder(&[&upstream]);
    let (flooding, other) = (client(&forwarder), client(&forwarder));
    let Limits { waiting, asking, .. } = Limits::SMALL;
    let many = 4 * waiting;
    let names: Vec<String> = (0..many).map(|n| format!("slow{n}.example.")).collect();
    let flood = join_all(names.iter().map(|name| ask(&flooding, name)));
    let others = async {
        while forwarder.stats().refused_by_share < (many - waiting) as u64 {
            tokio::task::yield_now().await;
        }
        for n in 0..20 {
            assert_eq!(addresses(&ask(&other, &format!("n{n}.example.")).await), ["192.0.2.1"]);
        }
    };
    tokio::select! {
        _ = flood => panic!("the flood waits for an upstream that is silent"),
        () = others => {}
    }
    let stats = forwarder.stats();
    assert_eq!(stats.refused_by_share, (many - waiting) as u64);
    assert_eq!(stats.forwarded, (asking + 20) as u64);
}

#[tokio::test]
async fn each_client_keeps_reserved_slots_when_the_host_limit_is_reached() {
    let upstream = slow_for_some().await;
    let forwarder = forwarder(&[&upstream]);
    let Limits { asking: each, in_flight, .. } = Limits::SMALL;
    let floods = in_flight / each + 1;
    let asking: Vec<_> = (0..floods * each).map(|n| (n, format!("slow{n}.example."))).collect();
    let clients: Vec<Client> = (0..floods).map(|_| client(&forwarder)).collect();
    let flood = join_all(asking.iter().map(|(n, name)| ask(&clients[n / each], name)));
    let late = client(&forwarder);
    let others = async {
        // Once the host-wide slots are used up, only the slots reserved for each client let queries through.
        while super::lock(&forwarder.0.in_flight).len() < in_flight + RESERVED {
            tokio::task::yield_now().await;
        }
        for n in 0..20 {
            assert_eq!(addresses(&ask(&late, &format!("n{n}.example.")).await), ["192.0.2.1"]);
        }
    };
    tokio::select! {
        _ = flood => panic!("the flood waits for an upstream that is silent"),
        () = others => {}
    }
    assert!(super::lock(&forwarder.0.in_flight).len() <= in_flight + floods * RESERVED);
}

#[tokio::test]
async fn queries_beyond_the_sandbox_and_host_limits_are_queued() {
    let upstream = Upstream::honest().await;
    let forwarder = forwarder(&[&upstream]);
    let clients = [(); 3].map(|()| client(&forwarder));
    let names: Vec<_> = (0..3 * Limits::SMALL.waiting).map(|n| format!("n{n}.example.")).collect();
    let asking = clients.iter().cycle().zip(&names).map(|(client, name)| ask(client, name));
    assert!(join_all(asking).await.iter().all(|reply| addresses(reply) == ["192.0.2.1"]));
}

#[tokio::test]
async fn coalesced_query_survives_cancellation_of_the_first_client() {
    let (ready, is_ready) = tokio::sync::watch::channel(false);
    let upstream = Upstream::start(move |received| {
        if *is_ready.borrow() { vec![received.addresses(1).to_vec().unwrap()] } else { Vec::new() }
    })
    .await;
    let forwarder = with_timeout(&[&upstream], SHORT);
    let (first, second) = (client(&forwarder), client(&forwarder));
    let beginning = tokio::spawn(async move { ask(&first, "a.example.").await });
    while forwarder.stats().upstream_tries == 0 {
        tokio::task::yield_now().await;
    }
    let joining = ask(&second, "a.example.");
    let gone = async {
        while forwarder.stats().joined == 0 {
            tokio::task::yield_now().await;
        }
        beginning.abort();
        ready.send_replace(true);
    };
    let (reply, ()) = tokio::join!(joining, gone);
    assert_eq!(addresses(&reply), ["192.0.2.1"]);
}

#[tokio::test]
async fn forwarding_loop_ends_with_servfail() {
    let udp = UdpSocket::bind("127.0.0.1:0").unwrap();
    let ours: SocketAddr = udp.local_addr().unwrap();
    let tcp = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let (query_timeout, deadline) = (SHORT, SHORT * 4);
    let forwarder = Forwarder::new(Settings { upstreams: vec![ours], query_timeout, deadline });
    let server = client(&forwarder);
    let task = tokio::spawn(async move { server.serve(udp, tcp).await });
    let client = client(&forwarder);
    let reply = ask(&client, "a.example.").await;
    assert_eq!(code(&reply), ResponseCode::ServFail);
    let stats = forwarder.stats();
    // Each attempt looped back to this server and was coalesced with the query in flight, so it caused no further
    // upstream query.
    assert!(stats.upstream_tries <= MAX_TRIES as u64, "{stats:?}");
    assert_eq!(stats.failed, 1);
    task.abort();
}

#[tokio::test]
async fn in_flight_queries_are_removed_when_their_tokio_runtime_shuts_down() {
    let upstream = Upstream::silent().await;
    let forwarder = forwarder(&[&upstream]);
    let asker = client(&forwarder);
    let other = std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let bytes = question("a.example.").to_vec().unwrap();
        runtime.block_on(async {
            let _ = timeout(Duration::from_millis(50), asker.answer(&bytes, Via::Udp)).await;
        });
    });
    tokio::task::spawn_blocking(move || other.join().unwrap()).await.unwrap();
    assert!(super::lock(&forwarder.0.in_flight).is_empty());
    let _: Arc<_> = forwarder.0;
}

#[tokio::test]
async fn query_is_not_resent_to_an_upstream_that_is_known_to_respond_slowly() {
    let upstream = Upstream::silent().await;
    let forwarder = with_timeout(&[&upstream], SHORT);
    super::lock(&forwarder.0.upstreams)[0].record_latency(LIMIT);
    ask(&client(&forwarder), "a.example.").await;
    assert_eq!(upstream.count(), 1);
}
