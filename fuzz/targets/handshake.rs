//! Fuzzes the unauthenticated start of a connection: the hello, Noise messages and identity proofs of either side, as
//! well as join requests and their responses (welcomes). No tampered handshake may succeed.
#![no_main]
#![allow(clippy::expect_used)]

use std::{cell::RefCell, time::Duration};

use libfuzzer_sys::fuzz_target;
use netdb_core::node::{Node, Setup};
use netdb_fuzz::{
    cluster::{NETWORK, at, name},
    insider::{
        HELLO, Handshake, REPLY, Role, START, TestTransport, go_on, hang_up, hello, identity,
        message, token,
    },
    lone::{Lone, past},
    script::{self, Script},
    seeds,
};
use netdb_gossip_core::{
    codec,
    identity::{ClusterId, NodeId},
    time::Wall,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    runtime::Runtime,
};

/// The first byte of an input selects the test.
const MEMBER: u8 = 0;
const JOINER: u8 = 1;
const ANSWERER: u8 = 2;
const REQUEST: u8 = 3;
const WELCOME: u8 = 4;
const KINDS: u8 = 5;

/// How long a join may take with a hostile peer.
const JOIN_TIMEOUT: Duration = Duration::from_secs(5);

thread_local! {
    static TRANSPORT: RefCell<TestTransport> = RefCell::new(TestTransport::new());
    static RUNTIME: Runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
}

fuzz_target!(init: seeds::plant(seeds), |input: &[u8]| {
    let Some((kind, input)) = input.split_first() else { return };
    match kind % KINDS {
        MEMBER => connect(false, &Changes::read(input)),
        JOINER => connect(true, &Changes::read(input)),
        ANSWERER => answer(&Changes::read(input).for_a_server()),
        REQUEST => request(input),
        WELCOME => welcome(input),
        _ => {}
    }
});

/// How the fuzzer tampers with its side of a handshake.
#[derive(Default)]
struct Changes<'a> {
    /// Bytes to XOR into the plaintext that the fuzzer sends first: the hello as a client, or the reply to the hello as
    /// a server.
    head: &'a [u8],
    /// A payload for the first message, which should have none.
    first: &'a [u8],
    /// Bytes to XOR into the fuzzer's identity proof (its public key and signature).
    proof: &'a [u8],
    /// Bytes to append to the fuzzer's identity proof (its public key and signature).
    more: &'a [u8],
    /// Records to send after the handshake.
    records: Vec<&'a [u8]>,
    /// Raw bytes to send in place of the Noise handshake, directly after the plaintext hello or its reply.
    raw: Option<&'a [u8]>,
}

impl<'a> Changes<'a> {
    fn read(input: &'a [u8]) -> Self {
        let mut changes = Self::default();
        for (operation, about) in Script::new(input) {
            match operation % 6 {
                0 => changes.head = about,
                1 => changes.first = about,
                2 => changes.proof = about,
                3 => changes.more = about,
                4 => changes.records.push(about),
                _ => changes.raw = Some(about),
            }
        }
        changes
    }

    /// Keeps the changes that a server can make. Its reply is shorter than a hello, and it sends no first message.
    fn for_a_server(self) -> Self {
        Self { head: self.head.get(..REPLY).unwrap_or(self.head), first: &[], ..self }
    }

    /// Whether the fuzzer leaves the handshake unmodified, in which case the handshake must succeed.
    fn are_none(&self) -> bool {
        let honest = |mask: &[u8], length| mask.iter().take(length).all(|by| *by == 0);
        honest(self.head, HELLO)
            && honest(self.proof, 96)
            && self.first.is_empty()
            && self.more.is_empty()
            && self.raw.is_none()
    }

    fn proof(&self, original: &[u8]) -> Vec<u8> {
        [changed(original, self.proof).as_slice(), self.more].concat()
    }
}

fn changed(original: &[u8], mask: &[u8]) -> Vec<u8> {
    let mask = mask.iter().copied().chain(std::iter::repeat(0));
    original.iter().zip(mask).map(|(original, mask)| original ^ mask).collect()
}

/// Connects to a real transport as a client, and checks that the handshake succeeds only if `changes` leaves it
/// unmodified.
fn connect(joins: bool, changes: &Changes) {
    let meet = async |stream| {
        let mut stream = stream;
        let got_in = enter(&mut stream, joins, changes).await.is_some();
        hang_up(stream).await;
        got_in
    };
    let (got_in, heard) = TRANSPORT.with_borrow_mut(|transport| transport.meet(meet));
    assert!(changes.are_none() || !got_in, "a changed handshake succeeded");
    assert!(changes.are_none() || heard.is_empty(), "a message arrived after a changed handshake");
    assert!(got_in || !changes.are_none(), "an unchanged handshake was refused");
}

/// Runs the client side of the handshake with the fuzzer's `changes`. Returns `None` unless the transport admits the
/// client.
async fn enter(stream: &mut TcpStream, joins: bool, changes: &Changes<'_>) -> Option<()> {
    let hello = changed(&hello(joins.then(|| token().id())), changes.head);
    let mut handshake = Handshake::new(identity(1), Role::Initiator, &hello, joins);
    if let Some(raw) = changes.raw {
        stream.write_all(&[hello.as_slice(), raw].concat()).await.ok()?;
        return None;
    }
    let first = handshake.write(changes.first)?;
    stream.write_all(&[hello.as_slice(), &first].concat()).await.ok()?;
    let mut reply = [0; REPLY];
    stream.read_exact(&mut reply).await.ok()?;
    if reply != go_on(joins) {
        return None;
    }
    handshake.read(&message(stream).await?)?;
    let proof = changes.proof(&handshake.proof());
    stream.write_all(&handshake.write(&proof)?).await.ok()?;
    let mut session = handshake.finish()?;
    session.open(stream).await?;
    for record in &changes.records {
        stream.write_all(&session.seal(record)).await.ok()?;
    }
    Some(())
}

/// Tests the joining side of the handshake: a real joining node connects, and the fuzzer acts as the server.
fn answer(changes: &Changes) {
    let joined = RUNTIME.with(|runtime| {
        runtime.block_on(async {
            let listener = TcpListener::bind(("127.0.0.1", 0)).await.expect("a port");
            let addr = listener.local_addr().expect("an address");
            let (token, joiner) = (token(), identity(2));
            let join = netdb_gossip::join(addr, &token, &joiner, b"please".to_vec(), JOIN_TIMEOUT);
            let serve = async {
                let mut stream = listener.accept().await.expect("it connects").0;
                serve(&mut stream, changes).await;
                hang_up(stream).await;
            };
            tokio::join!(join, serve).0
        })
    });
    match joined {
        Ok(_) => assert!(changes.are_none(), "a changed response was accepted"),
        // The message is printed on a terminal, so it must not have control characters.
        Err(error) => assert!(!error.to_string().contains(char::is_control), "{error:?}"),
    }
}

async fn serve(stream: &mut TcpStream, changes: &Changes<'_>) -> Option<()> {
    let mut hello = [0; HELLO];
    stream.read_exact(&mut hello).await.ok()?;
    let mut handshake = Handshake::new(identity(3), Role::Responder, &hello, true);
    handshake.read(&message(stream).await?)?;
    let reply = changed(&go_on(true), changes.head);
    if let Some(raw) = changes.raw {
        stream.write_all(&[reply.as_slice(), raw].concat()).await.ok()?;
        return None;
    }
    let proof = changes.proof(&handshake.proof());
    let answer = [reply, handshake.write(&proof)?].concat();
    stream.write_all(&answer).await.ok()?;
    handshake.read(&message(stream).await?)?;
    let mut session = handshake.finish()?;
    for record in &changes.records {
        stream.write_all(&session.seal(record)).await.ok()?;
    }
    Some(())
}

/// Passes the fuzzed bytes to a node as a join request from a client that has a valid join token.
fn request(request: &[u8]) {
    let mut lone = Lone::start();
    let joiner = identity(4).public();
    let admitted = lone.call(|node, now| node.admit(now, &joiner, request));
    if let Ok(welcome) = admitted {
        assert!(lone.node().is_admitted(&joiner));
        Node::adopt(&welcome, Wall(0)).expect("a real welcome is taken");
    }
    lone.end();
}

/// Passes `welcome` to a joining node as the response to its join request. If the joiner accepts the response, it must
/// be able to start from it, unless the response was meant for another node.
fn welcome(welcome: &[u8]) {
    let (host, now) = (&past().peer, at(past().end));
    let Ok(adopted) = Node::adopt(welcome, now.wall) else { return };
    let disk: Vec<_> = adopted.ops.into_iter().filter_map(|op| Some((op.key, op.value?))).collect();
    let owner = disk.iter().find(|(key, _)| key == b"c").map(|(_, value)| value.as_slice());
    let (cluster, node): (ClusterId, NodeId) =
        codec::decode(owner.unwrap_or_default()).expect("whose it is");
    assert_eq!(cluster, adopted.cluster);
    let setup = Setup { disk, ..host.setup(&netdb_core::config::Config::lan(), 3) };
    let started = Node::start(setup, now);
    assert_eq!(started.is_ok(), node == host.identity.node_id(), "{:?}", started.err());
    if let Ok(mut node) = started {
        while let Some(output) = node.poll_output(now) {
            if let netdb_core::node::Output::Commit { id, .. } = output {
                node.handle_committed(now, id);
            }
        }
        // Attaching to the network is allowed to fail here, but must not panic.
        let _ = node.attach(now, &name(NETWORK));
    }
}

fn seeds() -> Vec<Vec<u8>> {
    let of = |kind: u8, steps: &[(u8, &[u8])]| {
        [&[kind], script::write(steps.iter().copied()).as_slice()].concat()
    };
    let ask = [&[START, 0, 0, 0, 6], b"please".as_slice()].concat();
    let ready = [2, 0, 0, 0, 0, 0, 0, 0, 0];
    let admitted = [START, 0, 0, 0, 3, 0, 7, 7];
    let refused = [START, 0, 0, 0, 2, 1, 5];
    let told = [&[START, 0, 0, 0, 4, 2], b"no!".as_slice()].concat();
    let mut seeds = Vec::new();
    for kind in [MEMBER, JOINER, ANSWERER] {
        seeds.push(of(kind, &[]));
        seeds.push(of(kind, &[(0, &[0, 0, 0, 0, 1])]));
        seeds.push(of(kind, &[(1, b"early"), (4, &ask)]));
        seeds.push(of(kind, &[(2, &[0, 0, 1])]));
        seeds.push(of(kind, &[(3, b"more")]));
        seeds.push(of(kind, &[(5, &[0, 32, 9, 9, 9])]));
        seeds.push(of(kind, &[(4, &ask)]));
        for answer in [admitted.as_slice(), &refused, &told] {
            seeds.push(of(kind, &[(4, &ready), (4, answer)]));
        }
    }
    let past_the_reply = [[0; REPLY].as_slice(), &[1]].concat();
    for ineffective in [(0, past_the_reply.as_slice()), (1, b"early")] {
        seeds.push(of(ANSWERER, &[ineffective, (4, &ready), (4, &admitted)]));
    }
    let host = &past().peer;
    let request = Node::join_request(&host.name, host.addr, at(past().end).wall);
    let mut lone = Lone::start();
    lone.wait(Duration::from_secs(1));
    let public = host.identity.public();
    let welcome = lone.call(|node, now| node.admit(now, &public, &request)).expect("there is room");
    seeds.push([&[REQUEST], request.as_slice()].concat());
    seeds.push([&[WELCOME], welcome.as_slice()].concat());
    seeds
}
