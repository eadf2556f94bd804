//! Requests between two nodes: answered within a round trip, or ended with a reason.

use alloc::vec;

use super::*;
use crate::wire::{self, Message};

fn topic() -> Name {
    name("ring")
}

impl Net {
    fn ask(&mut self, from: usize, to: usize, body: Vec<u8>) -> Result<u64, RequestError> {
        let to = self.id(to);
        self.call(from, |node, now| node.request(now, to, &topic(), body))
    }

    /// The requests that a node has not answered yet.
    fn asked(&mut self, index: usize) -> Vec<(NodeId, u64, Vec<u8>)> {
        let told = core::mem::take(&mut self.hosts[index].told);
        told.into_iter()
            .filter_map(|output| match output {
                Output::Request { from, id, body, .. } => Some((from, id, body)),
                _ => None,
            })
            .collect()
    }

    fn ended(&mut self, index: usize) -> Vec<(u64, Result<Vec<u8>, RequestFailure>)> {
        let told = core::mem::take(&mut self.hosts[index].told);
        told.into_iter()
            .filter_map(|output| match output {
                Output::Response { id, answer, .. } => Some((id, answer)),
                _ => None,
            })
            .collect()
    }

    fn answer_all(&mut self, index: usize) -> usize {
        let asked = self.asked(index);
        let count = asked.len();
        for (from, id, body) in asked {
            self.call(index, |node, now| node.respond(now, from, id, Some(body)));
        }
        count
    }
}

#[test]
fn a_request_takes_one_round_trip() {
    let mut net = Net::new(3);
    for body in [vec![7; 10], vec![8; MAX_REQUEST], Vec::new()] {
        let id = net.ask(1, 2, body.clone()).unwrap();
        let streams = if body.len() > 1000 { 3 } else { 1 };
        net.until(DELAY * 9, |net| !net.hosts[2].told.is_empty());
        assert_eq!(net.answer_all(2), 1);
        let took = net.until(DELAY * 9, |net| !net.hosts[1].told.is_empty());
        assert_eq!(took, DELAY * streams);
        assert_eq!(net.ended(1), [(id, Ok(body))]);
    }
    // A request to the node itself works the same way.
    let id = net.ask(1, 1, vec![1]).unwrap();
    assert_eq!(net.answer_all(1), 1);
    assert_eq!(net.ended(1), [(id, Ok(vec![1]))]);
}

#[test]
fn private_requests_travel_on_streams_only() {
    let mut net = Net::new(2);
    let (one, other) = (net.id(0), net.id(1));
    let id = net.call(0, |node, now| node.request_privately(now, other, &topic(), vec![7]));
    let took = net.until(DELAY * 9, |net| !net.hosts[1].told.is_empty());
    assert_eq!(took, DELAY * 3);
    assert!(matches!(net.hosts[1].told[..], [Output::Request { private: true, .. }]));
    // A private request ignores a response in a packet, because any holder of the cluster key could have forged it.
    let forged = wire::encode(&Message::Response(id.unwrap(), Some(vec![0])));
    net.call(0, |node, now| node.receive_message(now, other, &forged, Channel::Frame));
    assert_eq!(net.ended(0), []);
    assert_eq!(net.answer_all(1), 1);
    let took = net.until(DELAY * 9, |net| !net.hosts[0].told.is_empty());
    assert_eq!(took, DELAY * 3);
    assert_eq!(net.ended(0), [(id.unwrap(), Ok(vec![7]))]);
    let asked_by_frame = wire::encode(&Message::Request(1, topic(), vec![7]));
    net.call(1, |node, now| node.receive_message(now, one, &asked_by_frame, Channel::Frame));
    assert!(matches!(net.hosts[1].told[..], [Output::Request { private: false, .. }]));
}

#[test]
fn a_failed_stream_ends_only_the_requests_that_travel_on_it() {
    let mut net = Net::new(2);
    let other = net.id(1);
    let small = net.ask(0, 1, vec![1]).unwrap();
    let large = net.ask(0, 1, vec![1; MAX_REQUEST]).unwrap();
    let private = net.call(0, |node, now| node.request_privately(now, other, &topic(), vec![1]));
    net.call(0, |node, now| node.handle_stream_failed(now, other));
    net.run(DELAY * 9);
    assert_eq!(
        net.ended(0),
        [large, private.unwrap()].map(|id| (id, Err(RequestFailure::Unreachable)))
    );
    net.answer_all(1);
    net.run(DELAY * 9);
    assert_eq!(net.ended(0), [(small, Ok(vec![1]))]);
}

#[test]
fn unanswered_requests_fail_with_a_specific_error() {
    let mut net = Net::new(3);
    // The receiving node has no handler for the topic, so it refuses the request.
    let id = net.ask(0, 1, vec![1]).unwrap();
    net.run(DELAY * 2);
    let (from, served, _) = net.asked(1).pop().unwrap();
    net.call(1, |node, now| node.respond(now, from, served, None));
    net.run(DELAY * 2);
    assert_eq!(net.ended(0), [(id, Err(RequestFailure::Refused))]);
    // Without an answer, the request times out, and a later answer is dropped.
    let id = net.ask(0, 1, vec![1]).unwrap();
    net.run(REQUEST_TIMEOUT);
    assert_eq!(net.ended(0), [(id, Err(RequestFailure::TimedOut))]);
    assert_eq!(net.answer_all(1), 1);
    net.run(DELAY * 2);
    assert_eq!(net.ended(0), []);
    // The node can't be reached, and is soon known to be down.
    for (from, to) in [(0, 1), (1, 0), (2, 1), (1, 2)] {
        net.cut.insert((from, to));
    }
    let id = net.ask(0, 1, vec![1]).unwrap();
    net.run(REQUEST_TIMEOUT);
    let [(ended, Err(why))] = net.ended(0)[..] else { panic!("not ended") };
    assert!(ended == id && why != RequestFailure::Refused, "{why:?}");
    net.run(Duration::from_secs(20));
    let there = net.id(1);
    assert_eq!(net.ask(0, 1, vec![1]), Err(RequestError::Unreachable(there)));
    let large = vec![0; MAX_REQUEST + 1];
    assert_eq!(net.ask(0, 2, large), Err(RequestError::TooLarge(MAX_REQUEST + 1)));
}

#[test]
fn pending_requests_are_limited_on_sender_and_receiver() {
    let mut net = Net::new(2);
    for _ in 0..MAX_REQUESTS_TO {
        net.ask(0, 1, vec![1]).unwrap();
    }
    assert_eq!(net.ask(0, 1, vec![1]), Err(RequestError::Busy));
    net.run(DELAY * 5);
    assert_eq!(net.asked(1).len(), MAX_REQUESTS_TO);
    // A peer that ignores the sender-side limit and forges messages still can't exceed the receiver's limit.
    let from = net.id(0);
    let mut say = |message: &Message| {
        let bytes = wire::encode(message);
        net.call(1, |node, now| node.handle_stream(now, from, &bytes));
    };
    say(&Message::Request(1, topic(), vec![1]));
    for id in 1000..1100 {
        say(&Message::Request(id, topic(), vec![1]));
    }
    say(&Message::Request(2000, topic(), vec![1; MAX_REQUEST + 1]));
    say(&Message::Response(1, Some(vec![1])));
    assert_eq!(net.asked(1), []);
    assert_eq!(net.node(1).stats().requests_dropped, 102);
    let stranger = NodeId([9; 16]);
    let request = wire::encode(&Message::Request(1, topic(), vec![1]));
    net.call(1, |node, now| node.handle_stream(now, stranger, &request));
    assert_eq!(net.asked(1), []);
    // Once the pending requests have timed out, new requests are accepted again.
    net.run(REQUEST_TIMEOUT);
    assert_eq!(net.ended(0).len(), MAX_REQUESTS_TO);
    net.ask(0, 1, vec![1]).unwrap();
    net.run(DELAY * 2);
    assert_eq!(net.answer_all(1), 1);
}
