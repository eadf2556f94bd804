//! A conformance suite that checks the transport contract, for both the real and the simulated transport.
//!
//! A harness implements [`Net`] (waiting in real or in virtual time) and calls [`check`]. This module must
//! never depend on how a transport works, only on what its owner can observe.

use std::collections::VecDeque;

use crate::limits::MAX_STREAM_MESSAGE;

/// A test network whose nodes are numbered from 0 and belong to one cluster.
pub trait Net {
    /// Sends a packet.
    fn send_packet(&mut self, from: usize, to: usize, bytes: &[u8]);
    /// Sends a stream message; false if it was refused immediately.
    fn send_stream(&mut self, from: usize, to: usize, message: Vec<u8>) -> bool;
    /// Kills a node without a graceful shutdown.
    fn stop(&mut self, node: usize);
    /// Restarts a node with the same identity at the same address.
    fn start(&mut self, node: usize);
    /// Waits for an event at any of `nodes`, and returns the node's index and the event. Returns `None` after
    /// the maximum permitted delay.
    fn hear(&mut self, nodes: &[usize]) -> Option<(usize, Heard)>;
}

/// An event at a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Heard {
    /// A packet.
    Packet(Vec<u8>),
    /// A stream message from a node.
    Stream(usize, Vec<u8>),
    /// The transport reported that stream messages to the node with this index may have been lost.
    Failed(usize),
}

/// A broken guarantee.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{promise}: {found}")]
pub struct Violation {
    /// The guarantee.
    pub promise: &'static str,
    /// The observed behaviour.
    pub found: String,
}

/// Attempts to deliver a packet, since any packet may be lost.
const PACKET_TRIES: usize = 50;

type Verdict = Result<(), Violation>;

/// Checks every transport guarantee. `make` creates a fresh test network with the given number of nodes.
pub fn check<N: Net>(mut make: impl FnMut(usize) -> N) -> Verdict {
    packets_arrive_as_sent(&mut make(2))?;
    messages_arrive_whole_and_in_order(&mut make(2))?;
    answers_come_back(&mut make(3))?;
    the_size_limit_holds(&mut make(2))?;
    a_full_queue_refuses(&mut make(2))?;
    a_dead_peer_is_reported_once(&mut make(2))?;
    a_restarted_peer_is_reached_again(&mut make(2))
}

fn violation<T>(promise: &'static str, found: impl std::fmt::Debug) -> Result<T, Violation> {
    let found = format!("{found:?}").chars().take(200).collect();
    Err(Violation { promise, found })
}

fn numbered_message(n: usize, len: usize) -> Vec<u8> {
    let mut message = n.to_be_bytes().to_vec();
    message.resize(len.max(message.len()), u8::try_from(n % 251).unwrap_or_default());
    message
}

fn packets_arrive_as_sent(net: &mut impl Net) -> Verdict {
    const GUARANTEE: &str = "packets arrive as they were sent";
    let mut before = Vec::new();
    for bytes in [vec![1], numbered_message(7, 1400)] {
        let mut tries = 0..PACKET_TRIES;
        let heard = tries.find_map(|_| {
            net.send_packet(0, 1, &bytes);
            // Skip late duplicates of the previous packet.
            let repeated = Some((1, Heard::Packet(before.clone())));
            net.hear(&[1]).filter(|heard| Some(heard) != repeated.as_ref())
        });
        if heard != Some((1, Heard::Packet(bytes.clone()))) {
            return violation(GUARANTEE, heard);
        }
        before = bytes;
    }
    Ok(())
}

fn messages_arrive_whole_and_in_order(net: &mut impl Net) -> Verdict {
    const GUARANTEE: &str = "messages arrive whole, once and in order";
    const MESSAGE_COUNT: usize = 200;
    let mut sent = VecDeque::new();
    let mut count = 0;
    while count < MESSAGE_COUNT || !sent.is_empty() {
        let message = numbered_message(count, count * 97 % 40_000);
        if count < MESSAGE_COUNT && net.send_stream(0, 1, message.clone()) {
            sent.push_back(message);
            count += 1;
            continue;
        }
        match (net.hear(&[1]), sent.pop_front()) {
            (Some((1, Heard::Stream(0, got))), Some(expected)) if got == expected => {}
            (other, _) => return violation(GUARANTEE, other),
        }
    }
    Ok(())
}

fn answers_come_back(net: &mut impl Net) -> Verdict {
    const GUARANTEE: &str = "any node answers any other";
    for (from, to) in [(0, 1), (1, 0), (2, 0), (0, 2), (1, 2), (0, 1)] {
        let message = numbered_message(from * 10 + to, 100);
        if !net.send_stream(from, to, message.clone()) {
            return violation(GUARANTEE, "refused");
        }
        let heard = net.hear(&[to]);
        if heard != Some((to, Heard::Stream(from, message))) {
            return violation(GUARANTEE, heard);
        }
    }
    Ok(())
}

fn the_size_limit_holds(net: &mut impl Net) -> Verdict {
    const GUARANTEE: &str = "a message of the largest size arrives, a larger one is refused";
    if net.send_stream(0, 1, vec![7; MAX_STREAM_MESSAGE + 1]) {
        return violation(GUARANTEE, "taken over the limit");
    }
    for len in [0, MAX_STREAM_MESSAGE] {
        if !net.send_stream(0, 1, vec![7; len]) {
            return violation(GUARANTEE, "refused at the limit");
        }
        match net.hear(&[1]) {
            Some((1, Heard::Stream(0, got))) if got == vec![7; len] => {}
            other => return violation(GUARANTEE, other),
        }
    }
    Ok(())
}

fn a_full_queue_refuses(net: &mut impl Net) -> Verdict {
    const GUARANTEE: &str = "a queue that nobody empties refuses, and what it took arrives";
    const MAX_SENDS: usize = 2000;
    let large = |n| numbered_message(n, MAX_STREAM_MESSAGE / 2);
    let Some(taken) = (0..MAX_SENDS).find(|n| !net.send_stream(0, 1, large(*n))) else {
        return violation(GUARANTEE, "never refused");
    };
    for n in 0..taken {
        match net.hear(&[1]) {
            Some((1, Heard::Stream(0, got))) if got == large(n) => {}
            other => return violation(GUARANTEE, other),
        }
    }
    Ok(())
}

fn a_dead_peer_is_reported_once(net: &mut impl Net) -> Verdict {
    const GUARANTEE: &str = "what could not be delivered is reported, once";
    net.stop(1);
    if !net.send_stream(0, 1, vec![1]) {
        return violation(GUARANTEE, "refused");
    }
    let failed = net.hear(&[0]);
    if failed != Some((0, Heard::Failed(1))) {
        return violation(GUARANTEE, failed);
    }
    // Check that the stream failure isn't reported twice. Restart the peer and have it send a message: a second failure
    // report would arrive before that message.
    net.start(1);
    net.send_stream(1, 0, vec![2]);
    match net.hear(&[0, 1]) {
        Some((0, Heard::Stream(1, message))) if message == [2] => Ok(()),
        other => violation(GUARANTEE, other),
    }
}

fn a_restarted_peer_is_reached_again(net: &mut impl Net) -> Verdict {
    const GUARANTEE: &str = "a peer that was restarted is reached again";
    for round in 0..3 {
        let message = numbered_message(round, 1000);
        // Retry, because a message is lost if it is sent before the sender notices that its stream to the peer's
        // previous process is dead.
        let arrived = (0..5).any(|_| {
            net.send_stream(0, 1, message.clone())
                && net.hear(&[0, 1]) == Some((1, Heard::Stream(0, message.clone())))
        });
        if !arrived {
            return violation(GUARANTEE, round);
        }
        net.stop(1);
        net.start(1);
    }
    Ok(())
}
