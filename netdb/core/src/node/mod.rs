//! One node: membership, tables and keys as a single state machine.
//!
//! Inputs are time, packets, stream messages, finished commits and commands. After every call that
//! takes `&mut self` the owner drains [`Node::poll_output`] until it returns `None`, and then asks
//! [`Node::poll_timeout`] when to call [`Node::handle_timeout`] at the latest. Nothing that a peer
//! sends makes a call fail: bad input is counted and dropped.
//!
//! # Structure
//!
//! The state is divided among components with private fields. A component borrows what it needs and never
//! calls the `Node`: it returns a decision, and the `Node` carries it out.
//!
//! | Component | Responsibility |
//! | --- | --- |
//! | `Membership` | admissions, liveness, evictions, and whether this side is the majority |
//! | `Store` | the replica of each network, signatures, quotas and watches |
//! | `Outbox` | batching, pushing and forwarding writes |
//! | `Repair` | comparing replicas with peers, pulling missing rows, and audits |
//! | `Keys`, `Versions` | key rotation and exchange, and protocol upgrades |
//! | `Requests` | requests between nodes, with their limits and timeouts |
//! | `Lease` | how long this node may rely on its state without contact with the majority |
//! | `Incarnation`, `Conflicts` | detecting copied or restored state, and conflicting names or addresses |
//! | `Env` | resources that all components borrow: identity, settings, gossip, random numbers, timers, disk and outputs |
//!
//! The sequences that span components are methods of `Node`, in `lifecycle`, `admission`, `members`,
//! `evictions`, `rows`, `replication` and `rollout`. Most of them write or merge a row of the cluster
//! network, which can affect any component before the call returns.

mod admission;
mod conflicts;
mod context;
mod debug;
mod disk;
mod env;
mod evictions;
mod incarnation;
pub mod io;
mod keys;
mod lease;
mod lifecycle;
mod members;
mod membership;
mod outbox;
mod predecessor;
mod preload;
mod repair;
mod replication;
mod requests;
mod rollout;
mod roster;
mod rows;
mod store;
#[cfg(test)]
mod tests;
mod timers;
mod versions;

use alloc::vec::Vec;
use core::net::SocketAddr;

use netdb_gossip_core::{
    gossip::{self, Gossip},
    identity::{Name, NodeId},
    time::{Now, Time, Wall},
};

pub use self::{
    admission::{Adopted, JoinRejected, TOKEN_LASTS},
    debug::{Child, Due, Insides, MAX_SHOWN, NetworkInsides, PullInsides, WriterInsides},
    evictions::{EvictError, EvictionsInfo},
    io::*,
    keys::STRAGGLER_WAIT,
    membership::stored_peers,
    predecessor::NoPredecessor,
    requests::{
        MAX_REQUEST, MAX_REQUESTS, MAX_REQUESTS_TO, MAX_SERVED_FROM, REQUEST_TIMEOUT, RequestError,
        RequestFailure,
    },
    roster::{Roster, RosterEntry},
    store::StandInSignature,
    versions::{UPGRADE_SETTLE, VersionsInfo},
};
use self::{
    conflicts::Conflicts,
    context::{Channel, cx},
    env::{Env, Phase},
    incarnation::Incarnation,
    keys::Keys,
    lease::Lease,
    membership::Membership,
    outbox::Outbox,
    repair::Repair,
    requests::Requests,
    store::{RateLimit, Store},
    timers::Timer,
    versions::Versions,
};
use crate::{
    view::Event,
    wire::{self, Message},
};

/// Writes that have not been sent yet: the type of [`Insides::outgoing`].
pub type Outgoing = debug::Outgoing;

/// The sans-IO state machine of a cluster member. The module documentation describes how to drive it.
pub struct Node {
    env: Env,
    members: Membership,
    store: Store,
    outbox: Outbox,
    repair: Repair,
    keys: Keys,
    versions: Versions,
    requests: Requests,
    lease: Lease,
    incarnation: Incarnation,
    conflicts: Conflicts,
    query_rate_limit: RateLimit,
    /// This node's addresses other than the one that the gossip layer advertises.
    further: Vec<SocketAddr>,
    /// See [`Node::is_newcomer`].
    is_newcomer: bool,
}

impl Node {
    /// Handles a datagram, which is decrypted in place.
    pub fn handle_packet(&mut self, now: Now, from: SocketAddr, packet: &mut [u8]) {
        if matches!(self.env.phase, Phase::Starting { .. }) || self.is_held() {
            return;
        }
        self.env.gossip.handle_packet(now, from, packet);
        self.drain_gossip(now);
        self.depart(now);
    }

    /// Handles a message from an admitted node on an authenticated stream.
    pub fn handle_stream(&mut self, now: Now, from: NodeId, message: &[u8]) {
        if self.env.is_starting() || self.env.gossip.is_silent() {
            return;
        }
        if self.members.is_dismissed(&self.store, from) && self.members.grace_end(from).is_none() {
            self.env.outputs.push_back(Output::Disconnect { peer: from });
            return;
        }
        self.receive_message(now, from, message, Channel::Stream);
        self.drain_gossip(now);
    }

    /// Handles a stream to a peer that broke or could not be opened; messages may have been lost.
    pub fn handle_stream_failed(&mut self, now: Now, to: NodeId) {
        self.repair.abandon_pulls(&mut self.env, now, to);
        self.requests.fail_stream_requests(&mut self.env, to);
        self.keys.end_exchange(to);
    }

    /// Handles the completion of a commit.
    pub fn handle_committed(&mut self, now: Now, id: u64) {
        match self.env.phase {
            Phase::Starting { commit } if id >= commit => self.continue_startup(now),
            Phase::Reborn { commit, generation } if id >= commit => {
                self.switch_generation(now, generation);
            }
            _ => {}
        }
    }

    /// Handles all timers that are due.
    pub fn handle_timeout(&mut self, now: Now) {
        match self.env.phase {
            Phase::Looking { next } if next <= now.mono => return self.continue_startup_probe(now),
            Phase::Starting { .. } | Phase::Looking { .. } => return,
            _ => {}
        }
        self.env.gossip.handle_timeout(now);
        self.drain_gossip(now);
        while let Some(timer) = self.env.timers.pop_due(now.mono) {
            self.handle_timer(now, timer);
        }
        self.depart(now);
    }

    /// When [`handle_timeout`](Self::handle_timeout) must be called at the latest.
    pub fn poll_timeout(&self) -> Option<Time> {
        match self.env.phase {
            Phase::Starting { .. } => None,
            Phase::Looking { next } => Some(next),
            _ => {
                [self.env.gossip.poll_timeout(), self.env.timers.next()].into_iter().flatten().min()
            }
        }
    }

    /// The next action or event; `None` when there is none left.
    pub fn poll_output(&mut self, now: Now) -> Option<Output> {
        self.outbox.flush_when_due(cx!(self), now);
        self.store.save_writers(&mut self.env);
        if let Some((id, ops)) = self.env.disk.take() {
            return Some(Output::Commit { id, ops });
        }
        if let Some(output) = self.env.outputs.pop_front() {
            return Some(output);
        }
        if matches!(self.env.phase, Phase::Starting { .. }) {
            return None;
        }
        loop {
            match self.env.gossip.poll_output(now)? {
                gossip::Output::Packet { to, bytes } => return Some(Output::Packet { to, bytes }),
                other => self.handle_gossip(now, other),
            }
            if let Some(output) = self.env.outputs.pop_front() {
                return Some(output);
            }
        }
    }

    /// The next event of a watch.
    pub fn poll_watch(&mut self, id: WatchId) -> Option<Event> {
        self.store.poll_watch(id)
    }

    /// Ends a watch.
    pub fn unwatch(&mut self, id: WatchId) {
        self.store.unwatch(id);
    }

    /// Counters since the node started.
    pub fn stats(&self) -> &NodeStats {
        &self.env.stats
    }

    /// The underlying gossip layer: failure detection, links and the keyring.
    pub fn gossip(&self) -> &Gossip {
        &self.env.gossip
    }

    /// Whether the node is probing for another node that runs with its keys. Probing is brief, and needs only
    /// packets and timeouts.
    pub fn is_looking(&self) -> bool {
        matches!(self.env.phase, Phase::Looking { .. })
    }

    /// Cluster time, the source of timestamps: the local clock plus the median offset of the live peers.
    pub fn cluster_time(&self, now: Now) -> Wall {
        self.env.cluster_time(now)
    }

    /// Sends a request to a node, or to this one. The result comes as [`Output::Response`] with the
    /// returned number.
    ///
    /// # Errors
    /// See [`RequestError`].
    pub fn request(
        &mut self,
        now: Now,
        to: NodeId,
        topic: &Name,
        body: Vec<u8>,
    ) -> Result<u64, RequestError> {
        self.requests.send_request(cx!(self), now, to, topic, body, Channel::Frame)
    }

    /// Like [`Node::request`], but the request and the response both travel on streams, whose session keys
    /// are discarded afterwards.
    ///
    /// # Errors
    /// See [`RequestError`].
    pub fn request_privately(
        &mut self,
        now: Now,
        to: NodeId,
        topic: &Name,
        body: Vec<u8>,
    ) -> Result<u64, RequestError> {
        self.requests.send_request(cx!(self), now, to, topic, body, Channel::Stream)
    }

    /// Answers a request that came as [`Output::Request`]; `None` means that its topic is not served.
    /// Ignored after the request timed out.
    pub fn respond(&mut self, now: Now, to: NodeId, id: u64, body: Option<Vec<u8>>) {
        self.requests.respond(cx!(self), now, to, id, body);
    }

    fn handle_timer(&mut self, now: Now, timer: Timer) {
        if self.env.is_leaving() {
            return;
        }
        match timer {
            Timer::Compare(network) => self.handle_compare_timer(now, &network),
            Timer::Gap(network) => self.repair.pull_gaps(cx!(self), now, &network),
            Timer::Pull(network) => self.repair.expire_pull(&mut self.env, now, &network),
            Timer::Replace(network) => self.expire_replacements(now, &network),
            Timer::Purge(network) => {
                self.store.purge_tombstones(&mut self.env, &self.members, now, &network);
            }
            Timer::Release(network) => self.release_quarantined(now, &network),
            Timer::Audit(network) => self.handle_audit_timer(now, &network),
            Timer::Hold => self.expire_restart_holds(now),
            Timer::Keys => self.maintain_keys(now),
            Timer::Boot => self.end_boot_wait(now),
            Timer::Peers => self.members.save_peers(&mut self.env),
            Timer::Requests => self.requests.expire_requests(&mut self.env, now),
            Timer::Housekeeping => self.run_housekeeping(now),
            Timer::Versions => self.upgrade_if_ready(now),
            Timer::Duplicate => {
                self.incarnation.probe_duplicates(&mut self.env, &mut self.store, now);
            }
            Timer::Dismissed => self.members.disconnect_dismissed(&mut self.env, now),
            Timer::Generation => {
                self.incarnation.retry_generation_change(&mut self.env, &mut self.store, now);
            }
            Timer::Claims => self.conflicts.confirm_conflicts(&mut self.env, &self.members, now),
            Timer::Admissions => self.restore_admissions(now),
            Timer::Evictions => self.announce_evictions(now),
            Timer::Flush | Timer::Depart => {}
        }
    }

    /// Handles the gossip layer's queued events and frames. The handler of a frame must not call this function
    /// recursively, because later frames of the same packet would then be handled before that frame is finished.
    fn drain_gossip(&mut self, now: Now) {
        // Take only events here, and leave outgoing packets unbuilt until `poll_output`, so that several replies can
        // share a packet.
        while let Some(received) = self.env.gossip.poll_told() {
            self.handle_gossip(now, received);
        }
    }

    fn handle_gossip(&mut self, now: Now, output: gossip::Output) {
        match output {
            gossip::Output::Packet { to, bytes } => {
                self.env.outputs.push_back(Output::Packet { to, bytes });
            }
            gossip::Output::Event(event) => self.handle_member_event(now, event),
            gossip::Output::Received { from, frame } => {
                self.receive_message(now, from, &frame, Channel::Frame);
            }
            gossip::Output::Late { to, frame, .. } => self.route_around(now, to, &frame),
            gossip::Output::Lost { to, frame, was_late, .. } => {
                if !was_late {
                    self.route_around(now, to, &frame);
                }
                self.requests.fail_lost_request(&mut self.env, to, &frame);
            }
            gossip::Output::UnknownKey { from } => {
                self.keys.handle_unknown_key(cx!(self), now, from);
            }
            gossip::Output::NewerVersion(version) => self.follow_version(now, version),
            gossip::Output::OutdatedVersion { from, version } => {
                self.handle_outdated(now, from, version);
            }
            gossip::Output::Duplicate(other) => self.handle_duplicate(now, other),
            gossip::Output::Rerouted { to, is_lost } => {
                self.members.handle_reroute(&mut self.env, to, is_lost);
            }
            gossip::Output::KeysWanted { of, addr } => self.supply_public_keys(now, of, addr),
            gossip::Output::Introduced { from, addr, asks, body } => {
                self.handle_introduction(now, (from, addr), asks, &body);
            }
        }
    }

    fn receive_message(&mut self, now: Now, from: NodeId, bytes: &[u8], channel: Channel) {
        match wire::decode(bytes) {
            Ok(message) => {
                self.env.stats.received.count(bytes);
                self.handle_message(now, from, message, channel);
            }
            Err(_) => self.env.stats.malformed += 1,
        }
    }

    fn handle_message(&mut self, now: Now, from: NodeId, message: Message, channel: Channel) {
        let absent = message.network().is_some_and(|name| !self.store.contains(name));
        match message {
            // Handle pushed writes even if this node has detached from their network. A peer that hasn't learnt of the
            // detach yet still relies on this node to forward the writes.
            Message::Push(push) => self.handle_push(now, from, push, channel),
            Message::Pull(pull) if absent => {
                cx!(self).send(now, from, &Message::NotAttached(pull.network));
            }
            _ if absent => {}
            Message::Compare(items) => self.repair.handle_compare(cx!(self), now, from, items),
            Message::Same(networks) => self.handle_same(now, from, &networks),
            Message::NotAttached(network) => {
                self.repair.handle_not_attached(&mut self.env, now, from, &network);
            }
            Message::Received { network, cutoff, parts } => {
                self.handle_received(now, from, &network, cutoff, parts);
            }
            Message::Held { network, parts } => {
                self.repair.handle_held(cx!(self), now, from, &network, parts);
            }
            Message::Contents { network, parts } => {
                self.repair.handle_contents(cx!(self), now, from, &network, (parts, true));
            }
            Message::Pull(pull) => self.repair.handle_pull(cx!(self), now, from, pull),
            Message::Chunk(chunk) => self.handle_chunk(now, from, chunk),
            Message::Gone { network, gone, forgotten: false } => {
                self.handle_gone(now, from, &network, &gone);
            }
            Message::Gone { network, gone, forgotten: true } => {
                self.handle_forgotten(now, &network, &gone);
            }
            // Answer a request for the cluster keys only on a stream, which works even if the two nodes share no
            // cluster key.
            Message::KeysWanted if channel == Channel::Stream => keys::send_keys(cx!(self), from),
            Message::Keys { keyring, admitted } if channel == Channel::Stream => {
                self.handle_keys(now, from, keyring, admitted);
            }
            Message::Question(id, question) if channel == Channel::Stream => {
                self.handle_question(now, from, id, &question);
            }
            Message::Answer(id, answer) if channel == Channel::Stream => {
                self.env.outputs.push_back(Output::Answer { from, id, answer });
            }
            Message::Evictions(received, secret) if channel == Channel::Stream => {
                self.handle_evictions(now, from, received, secret);
            }
            Message::Request(id, topic, body) => {
                self.requests.handle_request(cx!(self), now, (from, id), topic, body, channel);
            }
            Message::Response(id, body) => {
                self.requests.handle_response(&mut self.env, from, id, body, channel);
            }
            Message::KeysWanted
            | Message::Keys { .. }
            | Message::Question(..)
            | Message::Answer(..)
            | Message::Evictions(..) => self.env.stats.malformed += 1,
        }
    }
}

impl core::fmt::Debug for Node {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        write!(f, "Node({} {:?} {:?})", self.env.name, self.env.id, self.env.phase)
    }
}
