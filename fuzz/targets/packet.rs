//! Fuzzes the datagrams that a node receives: raw bytes from outsiders, and correctly encrypted packets from members.
//! Each datagram must be accepted or counted as dropped, and the node's memory must stay bounded.
#![no_main]
#![allow(clippy::expect_used, clippy::indexing_slicing)]

use std::{net::SocketAddr, time::Duration};

use libfuzzer_sys::fuzz_target;
use netdb_fuzz::{
    cluster::{CLUSTER, at, entropy},
    script::{self, Script},
    seeds,
};
use netdb_gossip_core::{
    config::Config,
    gossip::{Gossip, Member, MemberState, Output, Setup},
    identity::{Generation, PublicIdentity},
    keyring::Keyring,
    packet::{Agreed, ClusterTag, Draft, Frames, MAX_MTU, SharedKey, open_between},
    time::Time,
};

/// A raw datagram.
const RAW: u8 = 0;
/// Operation code: sends a correctly encrypted packet with the next packet number. The step's data gives the frames
/// (kind, length, body).
const SEALED: u8 = 1;
/// Operation code: like `SEALED`, but the fuzz input chooses the sender, the sender's generation and the packet number.
const FORGED: u8 = 2;
/// Operation code: like `SEALED`, but the packet is sealed with the cluster key and names no receiver, as an
/// introduction is.
const INTRODUCED: u8 = 3;
/// Waits for a multiple of 16 ms.
const WAIT: u8 = 4;
/// Operation code: makes the node under test send a frame to a peer.
const SEND: u8 = 5;

/// The maximum number of members that the node keeps.
const MEMBER_LIMIT: usize = 8;

fuzz_target!(init: seeds::plant(seeds), |input: &[u8]| {
    let mut trial = Trial::new();
    for (operation, about) in Script::new(input) {
        match operation % 6 {
            RAW => trial.give(about.to_vec()),
            SEALED | FORGED | INTRODUCED => {
                let packet = trial.seal(operation % 6, about);
                trial.give(packet);
            }
            WAIT => trial.wait(Duration::from_millis(16) * about.first().copied().unwrap_or(9).into()),
            _ => trial.send(about),
        }
    }
    trial.end();
});

/// The number of admitted nodes, whose public keys every node knows.
const ADMITTED: u8 = 16;

fn keys(number: u8) -> PublicIdentity {
    PublicIdentity { sign: [number + 1; 32], exchange: [number + 1; 32] }
}

/// The secret that all pairs of nodes share, because real key agreement would dominate the run time.
fn secret() -> Agreed {
    Agreed::new([5; 32])
}

/// Returns the next output of `gossip`, after supplying the public keys that it requests.
fn next_output(gossip: &mut Gossip, now: Time) -> Option<Output> {
    loop {
        match gossip.poll_output(at(now))? {
            Output::KeysWanted { of, .. } => {
                if let Some(keys) = (0..ADMITTED).map(keys).find(|keys| keys.node_id() == of) {
                    gossip.meet(at(now), &keys);
                }
            }
            output => return Some(output),
        }
    }
}

fn member(number: u8) -> Member {
    Member {
        id: keys(number).node_id(),
        generation: Generation(1_700_000_000),
        revision: 0,
        addr: SocketAddr::from(([10, 0, 0, number], 7946)),
    }
}

fn keyring() -> Keyring {
    Keyring::generate(&mut entropy(9))
}

/// Node 0, which knows nodes 1 and 2.
fn first_node(now: Time) -> Gossip {
    let setup = Setup {
        config: Config { max_members: MEMBER_LIMIT, ..Config::lan() },
        cluster: CLUSTER,
        member: member(0),
        keyring: keyring(),
        seed: 1,
        entropy: Box::new(entropy(2)),
    };
    let mut gossip = Gossip::new(setup, at(now));
    gossip.set_agreement(Box::new(|_| Some(secret())));
    let known = [1, 2].map(|number| (member(number), MemberState::Alive));
    gossip.contact(at(now), &known);
    gossip
}

struct Trial {
    gossip: Gossip,
    keyring: Keyring,
    now: Time,
    given: u64,
    number: u64,
}

impl Trial {
    fn new() -> Self {
        let now = Time(1_000_000);
        let mut trial =
            Self { gossip: first_node(now), keyring: keyring(), now, given: 0, number: 0 };
        trial.drain();
        trial
    }

    fn give(&mut self, mut packet: Vec<u8>) {
        self.given += 1;
        self.gossip.handle_packet(at(self.now), member(1).addr, &mut packet);
        self.drain();
    }

    /// Builds and encrypts a packet. The frames are read from the fuzzed bytes in `about`, as many as fit in the
    /// packet.
    fn seal(&mut self, how: u8, mut about: &[u8]) -> Vec<u8> {
        self.number += 1;
        let (mut from, mut number) = (member(1), self.number);
        if how == FORGED {
            from = member(script::byte(&mut about) % ADMITTED);
            // Offset the sender's generation, usually by a small amount and sometimes to the maximum.
            let apart = i64::from(script::byte(&mut about).cast_signed());
            let apart = if apart == i64::from(i8::MAX) { i64::MAX } else { apart };
            from.generation = Generation(from.generation.0.saturating_add_signed(apart));
            let given = script::bytes(&mut about, 8);
            number = given.iter().fold(0, |number, byte| number << 8 | u64::from(*byte));
        }
        let mut draft = Draft::new(MAX_MTU, from.id, from.generation, number);
        while let Some((&[kind, high, low], rest)) = about.split_first_chunk() {
            about = rest;
            let body = script::bytes(&mut about, u16::from_be_bytes([high, low]).into());
            if !draft.push(kind, body) {
                break;
            }
        }
        let (key, tag, to) = (self.keyring.primary(), ClusterTag::of(CLUSTER), member(0).id);
        if how == INTRODUCED {
            return draft.seal(key, tag, None, &mut entropy(self.given));
        }
        let key = SharedKey::derive(key, &secret(), from.id, to);
        draft.seal_between(&key, tag, to, &mut entropy(self.given))
    }

    fn send(&mut self, about: &[u8]) {
        let to = member(about.first().copied().unwrap_or(1) % ADMITTED).id;
        // The node may refuse to send to an unknown member.
        let _ = self.gossip.send(at(self.now), to, about.into(), 7, true);
        self.drain();
    }

    fn wait(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            let due = self.gossip.poll_timeout().unwrap_or(end);
            self.now = self.now.max(due.min(end));
            self.gossip.handle_timeout(at(self.now));
            self.drain();
        }
    }

    fn drain(&mut self) {
        while let Some(output) = next_output(&mut self.gossip, self.now) {
            if let Output::Packet { bytes, .. } = output {
                assert!(bytes.len() <= MAX_MTU);
            }
        }
        assert!(self.gossip.members().count() <= MEMBER_LIMIT);
    }

    fn end(mut self) {
        self.wait(Duration::from_secs(5));
        let stats = self.gossip.stats();
        assert_eq!(
            stats.packets_received + stats.drops.total(),
            self.given,
            "each is accounted for"
        );
        assert!(self.gossip.local_health() <= 8);
    }
}

/// Frames of real packets, and a packet that arrives twice.
fn seeds() -> Vec<Vec<u8>> {
    let mut seeds: Vec<Vec<u8>> = real_bodies()
        .into_iter()
        .flat_map(|body| {
            let forged = [&[3, 1, 0, 0, 0, 0, 0, 0, 1, 0], body.as_slice()].concat();
            [
                script::write([(SEALED, body.as_slice()), (WAIT, &[50])]),
                script::write([(FORGED, forged.as_slice()), (WAIT, &[50])]),
                script::write([(SEND, [1].as_slice()), (INTRODUCED, &body), (WAIT, &[50])]),
            ]
        })
        .collect();
    let whole = Trial::new().seal(SEALED, &[5, 0, 1, 7]);
    // An introduction that asks for one in return.
    seeds.push(script::write([(INTRODUCED, [9, 0, 2, 1, 7].as_slice())]));
    seeds.push(script::write([(RAW, whole.as_slice()), (RAW, whole.as_slice())]));
    seeds
}

/// The frames that node 1 sends to node 0 while the two meet, probe and exchange messages.
fn real_bodies() -> Vec<Vec<u8>> {
    let mut now = Time(1_000_000);
    let setup = Setup {
        config: Config::lan(),
        cluster: CLUSTER,
        member: member(1),
        keyring: keyring(),
        seed: 3,
        entropy: Box::new(entropy(4)),
    };
    let mut pair = [first_node(now), Gossip::new(setup, at(now))];
    pair[1].set_agreement(Box::new(|_| Some(secret())));
    pair[1].contact(at(now), &[(member(0), MemberState::Alive)]);
    let mut bodies = Vec::new();
    for round in 0..200 {
        if round % 20 == 0 {
            let sent =
                pair[1].send(at(now), member(0).id, [9; 20].as_slice().into(), 1, round > 50);
            sent.expect("they know each other");
        }
        for from in [0, 1] {
            pair[from].handle_timeout(at(now));
            while let Some(output) = next_output(&mut pair[from], now) {
                let Output::Packet { to, mut bytes } = output else { continue };
                if to != member(u8::from(from == 0)).addr {
                    continue;
                }
                if from == 1 && bodies.len() < 24 {
                    bodies.extend(frames(&mut bytes.clone()));
                }
                let addr = member(u8::from(from == 1)).addr;
                pair[1 - from].handle_packet(at(now), addr, &mut bytes);
            }
        }
        now += Duration::from_millis(20);
    }
    assert!(!bodies.is_empty(), "the two nodes exchange packets");
    bodies
}

fn frames(packet: &mut [u8]) -> Option<Vec<u8>> {
    let key = SharedKey::derive(keyring().primary(), &secret(), member(0).id, member(1).id);
    let opened = open_between(packet, ClusterTag::of(CLUSTER), member(0).id, &key).ok()?;
    Some(written(opened.frames))
}

fn written(frames: Frames<'_>) -> Vec<u8> {
    let frame = |frame: netdb_gossip_core::packet::Frame<'_>| {
        let length = u16::try_from(frame.body.len()).unwrap_or(u16::MAX);
        [&[frame.kind], length.to_be_bytes().as_slice(), frame.body].concat()
    };
    frames.flat_map(frame).collect()
}
