//! Upstream resolvers that are slow, silent, forge or truncate their answers, queried through the daemon by `dig`.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{Read, Write},
    net::{TcpListener, UdpSocket},
    path::{Path, PathBuf},
    thread,
    time::Duration,
};

use nix::sys::socket::{setsockopt, sockopt};

use crate::{
    daemon::{Daemon, until},
    hostile::{connection, query, socket},
    lab::{Lab, inside},
    names::{dig, short, site, status},
    resolvers::Dnsmasq,
};

/// The addresses in honest and forged answers, respectively.
const REAL_ADDRESS: [u8; 4] = [198, 51, 100, 1];
const FORGED_ADDRESS: [u8; 4] = [203, 0, 113, 66];
/// How long the fake resolver delays a slow answer. The tests still pass if a loaded machine makes the delay so long
/// that the daemon repeats its query.
const SLOW_DELAY: Duration = Duration::from_millis(600);
/// The length of a DNS header, which is also the offset of the question's name. `NAME_POINTER` is a compression pointer
/// to that name (RFC 1035, 4.1.4).
const HEADER: usize = 12;
const NAME_POINTER: [u8; 2] = [0xc0, 12];
/// Flags of a response without and with the truncation bit (RFC 1035, 4.1.1).
const ANSWER: [u8; 2] = [0x81, 0x80];
const TRUNCATED: [u8; 2] = [0x83, 0x80];

/// Returns the fake upstream resolver's delay and responses. The first label of the queried name selects the behaviour.
fn replies(query: &[u8], over_tcp: bool) -> (Duration, Vec<Vec<u8>>) {
    let label = label(query);
    let truth = answer(query, ANSWER, &[REAL_ADDRESS]);
    let lies = [wrong_id(query), wrong_question(query), garbage(query), looping(query)];
    let now = Duration::ZERO;
    match label.as_str() {
        "silent" => (now, vec![]),
        "far" => (SLOW_DELAY / 3, vec![truth]),
        "slow" => (SLOW_DELAY, vec![truth]),
        "wrongid" => (now, vec![wrong_id(query)]),
        "wrongquestion" => (now, vec![wrong_question(query)]),
        "garbage" => (now, vec![garbage(query)]),
        "looping" => (now, vec![looping(query)]),
        "lied" => (now, [lies.as_slice(), &[truth]].concat()),
        "cut" | "many" | "toomany" if !over_tcp => (now, vec![answer(query, TRUNCATED, &[])]),
        "cutcut" => (now, vec![answer(query, TRUNCATED, &[])]),
        "many" => (now, vec![answer(query, ANSWER, &distinct(100))]),
        "toomany" => (now, vec![answer(query, ANSWER, &distinct(1_100))]),
        _ => (now, vec![truth]),
    }
}

fn label(query: &[u8]) -> String {
    let length = usize::from(query[HEADER]);
    String::from_utf8_lossy(&query[HEADER + 1..=HEADER + length]).to_ascii_lowercase()
}

/// The question section of a query.
fn question(query: &[u8]) -> &[u8] {
    let end = query[HEADER..].iter().position(|byte| *byte == 0).unwrap();
    &query[HEADER..HEADER + end + 5]
}

fn answer(query: &[u8], flags: [u8; 2], addresses: &[[u8; 4]]) -> Vec<u8> {
    let count = u16::try_from(addresses.len()).unwrap().to_be_bytes();
    let mut message = [&query[..2], &flags, &[0, 1], &count, &[0; 4], question(query)].concat();
    for address in addresses {
        message.extend(NAME_POINTER);
        // The record's type (A), class (IN), TTL (60 s) and data length (four bytes).
        message.extend([0, 1, 0, 1, 0, 0, 0, 60, 0, 4]);
        message.extend(address);
    }
    message
}

fn distinct(count: u16) -> Vec<[u8; 4]> {
    (0..count).map(|n| [198, 18, n.to_be_bytes()[0], n.to_be_bytes()[1]]).collect()
}

fn wrong_id(query: &[u8]) -> Vec<u8> {
    let mut message = answer(query, ANSWER, &[FORGED_ADDRESS]);
    message[0] ^= 0xff;
    message
}

fn wrong_question(query: &[u8]) -> Vec<u8> {
    let mut message = answer(query, ANSWER, &[FORGED_ADDRESS]);
    message[HEADER + 1] ^= 0x03;
    message
}

/// A response with the query's ID and a malformed body.
fn garbage(query: &[u8]) -> Vec<u8> {
    [&query[..2], &ANSWER, &[0xff; 60]].concat()
}

/// A response in which the record's name is a compression pointer to itself.
fn looping(query: &[u8]) -> Vec<u8> {
    let mut message = answer(query, ANSWER, &[FORGED_ADDRESS]);
    let at = u8::try_from(HEADER + question(query).len()).unwrap();
    message[usize::from(at) + 1] = at;
    message
}

/// Starts the fake upstream resolver on a host at this address. It runs until the test ends.
pub(crate) fn serve(host: &Path, at: &str) {
    serve_at(host, &format!("{at}:53"));
}

/// Like `serve`, with an explicit port.
pub(crate) fn serve_at(host: &Path, at: &str) {
    let (udp, tcp) =
        inside(host, || (UdpSocket::bind(at).unwrap(), TcpListener::bind(at).unwrap()));
    // Enlarge the receive buffer, so that it holds a busy container's bursts of queries.
    setsockopt(&udp, sockopt::RcvBufForce, &(8 << 20)).unwrap();
    thread::spawn(move || {
        let mut query = [0; 2_048];
        let mut withheld = BTreeMap::new();
        loop {
            let (length, mut from) = udp.recv_from(&mut query).unwrap();
            let (delay, mut messages) = replies(&query[..length], false);
            // A query for `late` is only answered when the daemon has timed out and repeats the question.
            if label(&query) == "late" {
                let question = question(&query).to_ascii_lowercase();
                let Some(earlier) = withheld.insert(question, (from, messages)) else { continue };
                (from, messages) = earlier;
            }
            let udp = udp.try_clone().unwrap();
            let send = move || {
                thread::sleep(delay);
                for message in messages {
                    // The client may be gone.
                    let _ = udp.send_to(&message, from);
                }
            };
            if delay.is_zero() { send() } else { drop(thread::spawn(send)) }
        }
    });
    thread::spawn(move || {
        for stream in tcp.incoming() {
            let mut stream = stream.unwrap();
            let mut length = [0; 2];
            if stream.read_exact(&mut length).is_err() {
                continue;
            }
            let mut query = vec![0; usize::from(u16::from_be_bytes(length))];
            if stream.read_exact(&mut query).is_err() {
                continue;
            }
            for message in replies(&query, true).1 {
                let length = u16::try_from(message.len()).unwrap().to_be_bytes();
                // The client may be gone.
                let _ = stream.write_all(&[&length, &message[..]].concat());
            }
        }
    });
}

/// Restarts the daemon with these upstream resolvers, and waits until it answers in an existing sandbox.
pub(crate) fn asking(daemon: &mut Daemon, resolvers: &'static str, sandbox: &Path, own: &str) {
    daemon.kill();
    daemon.set("NETNODE_DNS_RESOLVERS", resolvers);
    daemon.start();
    until("it answers again", || !short(sandbox, &format!("{own} A")).is_empty());
}

/// Checks that the daemon has not restarted, and that both the container name `own` and an external name still resolve.
pub(crate) fn is_sound(daemon: &Daemon, pid: u32, sandbox: &Path, own: &str) {
    assert_eq!(daemon.pid(), pid);
    assert_eq!(short(sandbox, &format!("{own} A")).len(), 1);
    assert_eq!(short(sandbox, &format!("after-{own}.example A")), ["198.51.100.1"]);
}

/// The outcome of concurrent queries for these names; `dig` waits for longer than the daemon tries.
fn ends(sandbox: &Path, labels: &[&str]) -> Vec<(String, BTreeSet<String>)> {
    thread::scope(|scope| {
        let ask = |label: &&str| {
            let words = format!("+time=8 +ignore {label}.example A");
            scope.spawn(move || {
                let lines = dig(sandbox, &words).join("\n");
                let code = lines.split("status: ").nth(1).and_then(|rest| rest.split(',').next());
                // If `dig` printed no response code, use its whole output instead, so that a failing assertion shows
                // the reason.
                let code = code.unwrap_or(&lines).to_owned();
                let found = lines.lines().filter(|line| line.contains("\tIN\tA\t"));
                let found = found.filter_map(|line| line.split('\t').next_back());
                (code, found.map(str::to_owned).collect())
            })
        };
        let asked: Vec<_> = labels.iter().map(ask).collect();
        asked.into_iter().map(|asked| asked.join().unwrap()).collect()
    })
}

fn started(test: &str) -> Option<(Lab, Vec<Daemon>, PathBuf)> {
    let (lab, mut daemons) = site(test, 2)?;
    serve(&lab.hosts[0].namespace, "192.0.2.1");
    let sandbox = lab.namespace("client");
    daemons[0].attach("web", "client", &sandbox);
    asking(&mut daemons[0], "192.0.2.1", &sandbox, "client");
    Some((lab, daemons, sandbox))
}

#[test]
fn forged_upstream_answers_never_reach_a_container() {
    let test = "forged_upstream_answers_never_reach_a_container";
    let Some((_lab, daemons, sandbox)) = started(test) else { return };
    let pid = daemons[0].pid();
    // These labels never get a valid response, so the daemon retries until its timeout and then returns SERVFAIL.
    let liars = ["silent", "wrongid", "wrongquestion", "garbage", "looping"];
    for (label, end) in liars.iter().zip(ends(&sandbox, &liars)) {
        assert_eq!(end, ("SERVFAIL".to_owned(), BTreeSet::new()), "{label}");
    }
    // An honest answer is accepted after forged ones, and after a delay.
    let honest = ["lied", "slow", "late", "plain"];
    for (label, end) in honest.iter().zip(ends(&sandbox, &honest)) {
        let truth = BTreeSet::from(["198.51.100.1".to_owned()]);
        assert_eq!(end, ("NOERROR".to_owned(), truth), "{label}");
    }
    is_sound(&daemons[0], pid, &sandbox, "client");
}

#[test]
fn truncated_upstream_answers_are_repeated_over_tcp() {
    let test = "truncated_upstream_answers_are_repeated_over_tcp";
    let Some((_lab, daemons, sandbox)) = started(test) else { return };
    let pid = daemons[0].pid();
    assert_eq!(short(&sandbox, "cut.example A"), ["198.51.100.1"]);
    // A hundred addresses don't fit a datagram: `dig` gets a truncated response, and asks again over TCP.
    assert!(dig(&sandbox, "+ignore many.example A").iter().any(|l| l.contains("flags: qr tc")));
    assert_eq!(short(&sandbox, "many.example A").len(), 100);
    assert_eq!(short(&sandbox, "+tcp many.example A").len(), 100);
    // An answer that is truncated over TCP as well, or has too many records, is a failure.
    for label in ["cutcut", "toomany"] {
        assert_eq!(status(&sandbox, &format!("+time=8 {label}.example A")), "SERVFAIL", "{label}");
    }
    is_sound(&daemons[0], pid, &sandbox, "client");
}

#[test]
fn query_fails_over_from_an_unresponsive_or_invalid_upstream() {
    let test = "query_fails_over_from_an_unresponsive_or_invalid_upstream";
    let Some((lab, mut daemons, sandbox)) = started(test) else { return };
    // Start a second, well-behaved upstream resolver that answers for all names.
    let host = &lab.hosts[1].namespace;
    let _honest = Dnsmasq::at(host, "192.0.2.2", &["--address=/example/198.51.100.8"]);
    asking(&mut daemons[0], "192.0.2.1,192.0.2.2", &sandbox, "client");
    for label in ["silent", "late", "garbage", "wrongquestion"] {
        let found = short(&sandbox, &format!("+time=8 {label}.example A"));
        assert_eq!(found, ["198.51.100.8"], "{label}");
        // Check that the daemon really tried the faulty resolver first.
        assert_eq!(daemons[0].events("upstream_silent"), 1, "{label}");
        // The daemon prefers the resolver that answered last, so restart it to make it try the faulty resolver first
        // again.
        asking(&mut daemons[0], "192.0.2.1,192.0.2.2", &sandbox, "client");
    }
}

#[test]
fn a_container_that_sends_a_burst_of_dns_queries_gets_an_answer_to_each() {
    const QUERIES: u16 = 600;
    let test = "a_container_that_sends_a_burst_of_dns_queries_gets_an_answer_to_each";
    let Some((_lab, _daemons, sandbox)) = started(test) else { return };
    let has_address = |answer: &[u8]| answer[6..8] == [0, 1];
    let socket = socket(&sandbox);
    setsockopt(&socket, sockopt::RcvBufForce, &(4 << 20)).unwrap();
    for id in 0..QUERIES {
        socket.send(&query(id, &format!("far.{id}.example"))).unwrap();
    }
    let mut answer = [0; 512];
    for nth in 0..QUERIES {
        socket.recv(&mut answer).unwrap();
        assert!(has_address(&answer), "{nth}: {:?}", &answer[..HEADER]);
    }
    let mut streams: Vec<_> = (0..50).map(|_| connection(&sandbox)).collect();
    let asked = query(7, "client");
    for stream in &mut streams {
        stream.write_all(&[&[0, u8::try_from(asked.len()).unwrap()], &asked[..]].concat()).unwrap();
        stream.read_exact(&mut answer[..2 + HEADER]).unwrap();
        assert!(has_address(&answer[2..]));
    }
}
