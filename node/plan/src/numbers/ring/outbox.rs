//! A ring's output queue, and its unanswered requests to other nodes.
//!
//! A request that gets no response is retried once through a third node before the failure is reported.

use alloc::{
    collections::{BTreeMap, VecDeque},
    vec::Vec,
};

use netdb_core::rendezvous;
use netdb_gossip_core::identity::NodeId;

use super::{Ask, Output, Reply, members::Members};

/// Maximum number of requests relayed concurrently for other nodes.
const MAX_RELAYED_REQUESTS: usize = 64;

/// The reason for a request, which determines where its response is routed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    /// The request asks a peer for a range of at least this many contiguous free numbers.
    Share(u128),
    /// The allocation request with this ID needs a specific number.
    Exact(u64),
    /// The request asks a peer for a number that is still in quarantine there, because no node has a free number.
    Quarantined,
    /// The request asks a peer to transfer a number that is in the peer's range, but that this node already uses.
    Borrowed,
    /// The request asks a peer to accept a range that this node is transferring to it. Holds the range's first number
    /// and its row's version.
    Offer(u128, u64),
    /// The request is relayed for another node. The response is forwarded to that node through this reply handle.
    Relay(u64),
}

#[derive(Clone, Debug)]
struct SentRequest {
    to: NodeId,
    purpose: Purpose,
    bytes: Vec<u8>,
    relayed: bool,
}

#[derive(Debug, Default)]
pub(super) struct Outbox {
    outputs: VecDeque<Output>,
    in_flight: BTreeMap<u64, SentRequest>,
    last_id: u64,
}

impl Outbox {
    /// Returns a new ID. Writes, allocation requests and requests to peers share one sequence.
    pub(super) fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    pub(super) fn last_id(&self) -> u64 {
        self.last_id
    }

    pub(super) fn push(&mut self, output: Output) {
        self.outputs.push_back(output);
    }

    pub(super) fn pop(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    pub(super) fn reply(&mut self, handle: u64, reply: Reply) {
        self.push(Output::Reply { handle, bytes: reply.encode() });
    }

    pub(super) fn send_request(&mut self, to: NodeId, ask: &Ask, purpose: Purpose) {
        let (id, bytes) = (self.next_id(), ask.encode());
        self.in_flight
            .insert(id, SentRequest { to, purpose, bytes: bytes.clone(), relayed: false });
        self.push(Output::Ask { id, to, bytes });
    }

    /// Whether an offer of the range at `start` is awaiting a response.
    pub(super) fn is_offering(&self, start: u128) -> bool {
        self.in_flight
            .values()
            .any(|sent| matches!(sent.purpose, Purpose::Offer(at, _) if at == start))
    }

    /// Forwards a request for a node that can't reach its destination.
    pub(super) fn relay(
        &mut self,
        asker: NodeId,
        to: NodeId,
        question: Vec<u8>,
        handle: u64,
        members: &Members,
    ) {
        let relayed =
            self.in_flight.values().filter(|sent| matches!(sent.purpose, Purpose::Relay(_)));
        if !members.is_alive(to) || relayed.count() >= MAX_RELAYED_REQUESTS {
            return self.reply(handle, Reply::NotMine);
        }
        let id = self.next_id();
        self.push(Output::Ask { id, to, bytes: Ask::For { asker, question }.encode() });
        let purpose = Purpose::Relay(handle);
        self.in_flight.insert(id, SentRequest { to, purpose, bytes: Vec::new(), relayed: true });
    }

    /// Completes a request, and returns its destination, purpose and reply. Returns `None` if the request is
    /// unknown, was relayed for another node, or is being retried.
    pub(super) fn handle_response(
        &mut self,
        id: u64,
        response: Option<&[u8]>,
        members: &Members,
    ) -> Option<(NodeId, Purpose, Option<Reply>)> {
        let sent = self.in_flight.remove(&id)?;
        let (from, purpose) = (sent.to, sent.purpose);
        // A malformed response counts as no response.
        let reply = response.and_then(|bytes| Reply::decode(bytes).ok());
        if let Purpose::Relay(handle) = purpose {
            self.reply(handle, reply.unwrap_or(Reply::NotMine));
            return None;
        }
        let reply = reply.filter(|reply| !(sent.relayed && *reply == Reply::NotMine));
        if reply.is_none() && self.retry_through_relay(sent, members) {
            return None;
        }
        Some((from, purpose, reply))
    }

    /// Resends a request through a third node, which may reach a live node that this node can't. Returns `false`
    /// if the request was already relayed, the destination is down, or there is no third node.
    fn retry_through_relay(&mut self, sent: SentRequest, members: &Members) -> bool {
        let id = self.next_id();
        let others = members.alive().filter(|node| *node != sent.to);
        let via = rendezvous::winner(&id.to_be_bytes(), others);
        let Some(via) = via.filter(|_| !sent.relayed && members.is_alive(sent.to)) else {
            return false;
        };
        let through = Ask::Through { to: sent.to, question: sent.bytes.clone() };
        self.push(Output::Ask { id, to: via, bytes: through.encode() });
        self.in_flight.insert(id, SentRequest { relayed: true, ..sent });
        true
    }
}
