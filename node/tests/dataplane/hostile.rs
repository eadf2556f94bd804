//! A container that floods its resolver or sends malformed queries must not affect other containers, or crash the
//! daemon.

use std::{
    io::{Read, Write},
    net::{TcpStream, UdpSocket},
    path::{Path, PathBuf},
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    thread,
    time::Duration,
};

use netdb_tests::beside::beside;

use crate::{
    daemon::{Daemon, until},
    lab::{Lab, inside},
    names::{short, site},
    upstreams::{asking, is_sound, serve},
};

const RESOLVER: &str = "127.0.0.11:53";
/// The maximum number of queries in a flood.
const MAX_FLOOD: u32 = 20_000;
/// The number of flood queries between two short pauses, and the number of queries that a well-behaved container sends
/// during the flood.
const BURST: u32 = 50;
const HONEST_QUERIES: usize = 20;
/// Longer than any immediate answer takes.
const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// Flags of a query with recursion desired, and of a response (RFC 1035, 4.1.1).
const QUERY: [u8; 2] = [1, 0];
const RESPONSE: [u8; 2] = [0x81, 0x80];

/// A message with this id, these flags, these section counts, and this content.
fn message(id: u16, flags: [u8; 2], counts: [u16; 4], rest: &[u8]) -> Vec<u8> {
    let counts = counts.map(u16::to_be_bytes).concat();
    [&id.to_be_bytes()[..], &flags, &counts, rest].concat()
}

/// A question for an A record of a name.
fn question(name: &str) -> Vec<u8> {
    let mut wire = Vec::new();
    for label in name.split('.') {
        wire.push(u8::try_from(label.len()).unwrap());
        wire.extend(label.as_bytes());
    }
    [&wire[..], &[0, 0, 1, 0, 1]].concat()
}

pub(crate) fn query(id: u16, name: &str) -> Vec<u8> {
    message(id, QUERY, [1, 0, 0, 0], &question(name))
}

/// A UDP socket in a sandbox that sends to its resolver, and waits for it a while.
pub(crate) fn socket(sandbox: &Path) -> UdpSocket {
    inside(sandbox, || {
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        socket.connect(RESOLVER).unwrap();
        socket.set_read_timeout(Some(READ_TIMEOUT)).unwrap();
        socket
    })
}

pub(crate) fn connection(sandbox: &Path) -> TcpStream {
    let stream = inside(sandbox, || TcpStream::connect(RESOLVER).unwrap());
    stream.set_read_timeout(Some(READ_TIMEOUT)).unwrap();
    stream
}

/// Sends `bytes` followed by a valid query, and returns all responses that arrive before the response to the valid
/// query.
fn answered(socket: &UdpSocket, number: u16, bytes: &[u8], own: &str) -> Vec<Vec<u8>> {
    // Sending an oversized message may fail.
    let _ = socket.send(bytes);
    socket.send(&query(number, own)).unwrap();
    let (mut all, mut buffer) = (Vec::new(), [0; 4_096]);
    loop {
        let length = socket.recv(&mut buffer).unwrap();
        let answer = buffer[..length].to_vec();
        if answer[..2] == number.to_be_bytes() {
            assert_eq!(&answer[3..4], &[0x80], "the honest one is answered: {answer:?}");
            return all;
        }
        all.push(answer);
    }
}

/// Malformed messages with this id, and the response code of each, if it gets a response (RFC 1035, 4.1.1).
fn hostile(id: u16) -> Vec<(&'static str, Vec<u8>, Option<u8>)> {
    let one = |rest: &[u8]| message(id, QUERY, [1, 0, 0, 0], rest);
    let a_in = [0, 1, 0, 1];
    let long: Vec<u8> = (0..5).flat_map(|_| [&[63][..], &[b'a'; 63]].concat()).collect();
    let many: Vec<u8> = (0..130).flat_map(|_| [1, b'a']).collect();
    let good = question("example.org");
    let mut opcode = query(id, "example.org");
    opcode[2] |= 5 << 3;
    vec![
        ("nothing", vec![], None),
        ("half a header", query(id, "example.org")[..7].to_vec(), None),
        ("a response", message(id, RESPONSE, [1, 0, 0, 0], &good), None),
        ("an update", opcode, Some(4)),
        ("no question", message(id, QUERY, [0; 4], &[]), Some(1)),
        ("two questions", message(id, QUERY, [2, 0, 0, 0], &[&good[..], &good].concat()), Some(1)),
        ("counts that lie", message(id, QUERY, [1, u16::MAX, u16::MAX, u16::MAX], &good), Some(1)),
        ("a name that is cut", one(b"\x3fabc"), Some(1)),
        ("a pointer to itself", one(&[&[0xc0, 12][..], &a_in].concat()), Some(1)),
        (
            "pointers in a circle",
            one(&[&[1, b'a', 0xc0, 16, 0xc0, 14][..], &a_in].concat()),
            Some(1),
        ),
        ("a pointer ahead", one(&[&[0xc0, 200][..], &a_in].concat()), Some(1)),
        ("a reserved label", one(&[&[0x80, 1, 0][..], &a_in].concat()), Some(1)),
        ("labels beyond 255 bytes", one(&[&long[..], &[0], &a_in].concat()), Some(1)),
        ("many labels beyond 255 bytes", one(&[&many[..], &[0], &a_in].concat()), Some(1)),
        ("a datagram too large", [&query(id, "example.org")[..], &[0; 2_000]].concat(), None),
    ]
}

fn started(test: &str) -> Option<(Lab, Vec<Daemon>, [PathBuf; 2])> {
    let (lab, mut daemons) = site(test, 1)?;
    serve(&lab.hosts[0].namespace, "192.0.2.1");
    let boxes = ["bad", "good"].map(|name| {
        let sandbox = lab.namespace(name);
        daemons[0].attach("web", name, &sandbox);
        sandbox
    });
    asking(&mut daemons[0], "192.0.2.1", &boxes[0], "bad");
    until("both are answered", || short(&boxes[1], "good A").len() == 1);
    Some((lab, daemons, boxes))
}

#[test]
fn dns_flood_from_one_container_does_not_delay_other_containers() {
    let test = "dns_flood_from_one_container_does_not_delay_other_containers";
    let Some((_lab, daemons, [bad, good])) = started(test) else { return };
    let pid = daemons[0].pid();
    let flood = |over: &AtomicBool| {
        let socket = socket(&bad);
        let mut sent = 0;
        while sent < MAX_FLOOD && !over.load(Relaxed) {
            for number in sent..sent + BURST {
                // Flood mostly with unique names that the upstream resolver never answers. Every fourth query is for a
                // container name.
                let name = if number % 4 == 0 {
                    "bad".to_owned()
                } else {
                    format!("silent.{number}.example")
                };
                let id = u16::try_from(number % 65_536).unwrap();
                // Sending fails when the socket is full, which is what the flood is for.
                let _ = socket.send(&query(id, &name));
            }
            sent += BURST;
            thread::sleep(Duration::from_millis(5));
        }
        sent
    };
    let (sent, ()) = beside(flood, || {
        // Once the flood is being throttled, each query of the well-behaved container must be answered on its first
        // attempt, however slow this machine is.
        until("the flood has begun", || daemons[0].events("refused_by_share") > 0);
        for number in 0..HONEST_QUERIES {
            assert_eq!(short(&good, "+time=10 bad A").len(), 1, "{number}");
            assert_eq!(
                short(&good, &format!("+time=10 honest-{number}.example A")),
                ["198.51.100.1"]
            );
        }
    });
    assert!(sent > BURST, "{sent}");
    // The flooding container gets answers again once its pending queries drop below its quota.
    until("its own trouble is over", || short(&bad, "later.example A") == ["198.51.100.1"]);
    is_sound(&daemons[0], pid, &bad, "bad");
    is_sound(&daemons[0], pid, &good, "good");
}

#[test]
fn malformed_queries_are_refused_or_dropped() {
    let test = "malformed_queries_are_refused_or_dropped";
    let Some((_lab, daemons, [bad, good])) = started(test) else { return };
    let pid = daemons[0].pid();
    let socket = socket(&bad);
    for (honest, (what, bytes, code)) in (1..).zip(hostile(0xbeef)) {
        let all = answered(&socket, honest, &bytes, "bad");
        let codes: Vec<u8> = all.iter().map(|answer| answer[3] & 0b1111).collect();
        assert_eq!(codes, Vec::from_iter(code), "{what}: {all:?}");
        for answer in &all {
            assert_eq!(answer[..2], [0xbe, 0xef], "{what}");
            assert!(answer[2] & 0x80 != 0 && answer.len() <= 512, "{what}: {answer:?}");
        }
    }
    is_sound(&daemons[0], pid, &bad, "bad");
    is_sound(&daemons[0], pid, &good, "good");
}

#[test]
fn malformed_tcp_queries_affect_only_their_own_connection() {
    let test = "malformed_tcp_queries_affect_only_their_own_connection";
    let Some((_lab, daemons, [bad, good])) = started(test) else { return };
    let pid = daemons[0].pid();
    for (what, bytes, code) in hostile(0xbeef) {
        let mut stream = connection(&bad);
        let length = u16::try_from(bytes.len()).unwrap().to_be_bytes();
        stream.write_all(&[&length, &bytes[..]].concat()).unwrap();
        let mut honest = query(7, "bad");
        let length = u16::try_from(honest.len()).unwrap().to_be_bytes();
        honest.splice(..0, length);
        // Ignore write errors, because the server may already have closed the connection after the malformed message.
        let _ = stream.write_all(&honest);
        let _ = stream.shutdown(std::net::Shutdown::Write);
        let mut all = Vec::new();
        let _ = stream.read_to_end(&mut all);
        if code.is_some() {
            assert_eq!(Some(all[5] & 0b1111), code, "{what}: {all:?}");
        }
    }
    // A message whose length field exceeds that of any query.
    let mut stream = connection(&bad);
    stream.write_all(&[0xff; 3]).unwrap();
    assert_eq!(stream.read(&mut [0; 16]).unwrap_or(0), 0);
    // Many connections that each send half a query.
    let idle: Vec<TcpStream> = (0..40)
        .map(|_| {
            let mut stream = connection(&bad);
            stream.write_all(&[0, 40, 1]).unwrap();
            stream
        })
        .collect();
    assert_eq!(short(&bad, "+tcp bad A").len(), 1);
    is_sound(&daemons[0], pid, &bad, "bad");
    assert_eq!(short(&good, "+tcp bad A").len(), 1);
    drop(idle);
    is_sound(&daemons[0], pid, &good, "good");
}
