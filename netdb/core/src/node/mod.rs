//! One node: membership, tables and keys as a single state machine.
//!
//! Inputs are time, packets, stream messages, finished commits and commands. After every call that
//! takes `&mut self` the owner drains [`Node::poll_output`] until it returns `None`, and then asks
//! [`Node::poll_timeout`] when to call [`Node::handle_timeout`] at the latest. Nothing that a peer
//! sends makes a call fail: bad input is counted and dropped.

mod absence;
mod address;
mod admission;
mod audits;
mod compare;
mod conflicts;
mod deadlines;
mod debug;
mod disk;
mod duplicate;
mod evictions;
mod farewell;
mod forgeries;
mod generation;
mod gone;
mod held;
mod inspect;
mod introductions;
pub mod io;
mod keyrings;
mod keys;
mod lease;
mod leaves;
mod member_list;
mod members;
mod network;
mod networks;
mod peers;
mod predecessor;
mod preload;
mod pull;
mod push;
mod relayed_pushes;
mod requests;
mod retired;
mod roll;
mod room;
mod roster;
mod rotation;
mod rows;
mod signing;
mod start;
#[cfg(test)]
mod tests;
mod timers;
mod versions;
mod watches;

use alloc::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    vec::Vec,
};
use core::net::SocketAddr;

use netdb_gossip_core::{
    copy_on_write::Shared,
    gossip::{self, Gossip, Member},
    identity::{ClusterId, Generation, Identity, Name, NodeId, PublicIdentity},
    time::{Now, Time, Wall},
};
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;

pub use self::{
    address::stored_peers,
    admission::{Adopted, JoinRejected, TOKEN_LASTS},
    debug::{Child, Due, Insides, MAX_SHOWN, NetworkInsides, PullInsides, WriterInsides},
    evictions::{EvictError, EvictionsInfo},
    io::*,
    predecessor::NoPredecessor,
    requests::{
        MAX_REQUEST, MAX_REQUESTS, MAX_REQUESTS_TO, MAX_SERVED_FROM, REQUEST_TIMEOUT, RequestError,
        RequestFailure,
    },
    roster::{Roster, RosterEntry},
    rotation::STRAGGLER_WAIT,
    signing::StandInSignature,
    versions::{UPGRADE_SETTLE, VersionsInfo},
};
use self::{
    disk::Disk,
    network::Network,
    push::Outbox,
    relayed_pushes::RelayedPushes,
    rotation::Rotation,
    timers::{Timer, Timers},
};
use crate::{
    clock::Clock,
    config::Config,
    entry::Writer,
    presence::Presences,
    records::AttachmentRecord,
    view::Event,
    watch::Watchers,
    wire::{self, Message},
};

/// The nodes attached to a network, each with the generation that published it.
type Attached = BTreeMap<NodeId, (Generation, AttachmentRecord)>;

/// One node. The module's documentation describes the contract.
pub struct Node {
    config: Config,
    identity: Identity,
    keys: PublicIdentity,
    id: NodeId,
    name: Name,
    cluster: ClusterId,
    gossip: Gossip,
    rng: ChaCha8Rng,
    clock: Clock,
    phase: Phase,
    presences: Shared<Presences>,
    networks: BTreeMap<Arc<Name>, Network>,
    /// Admitted nodes.
    admitted: Shared<BTreeSet<NodeId>>,
    /// The last valid admission of each node, as written in the cluster network.
    roll: Shared<roll::Roll>,
    /// Nodes whose admission was deleted or overwritten by somebody else, and since when.
    erased: BTreeMap<NodeId, Time>,
    evictions: evictions::EvictionState,
    absences: alloc::boxed::Box<absence::Absences>,
    lease: lease::Lease,
    /// Retired writers that are forgotten once no absent node can hold rows of theirs.
    marked: Option<retired::Marked>,
    /// Nodes whose admission has just ended, and when their streams end.
    dismissed: BTreeMap<NodeId, Time>,
    /// Attached nodes by network, according to the cluster network.
    attachments: Shared<BTreeMap<Name, Attached>>,
    /// This node's own attachments, and one record for all past ones.
    own_attachments: BTreeMap<Name, disk::Attachment>,
    /// Members stored on disk, contacted at the start; by id.
    saved_peers: Shared<Vec<Member>>,
    cluster_name: Arc<Name>,
    watchers: Watchers,
    outbox: Outbox,
    relayed_pushes: RelayedPushes,
    outputs: VecDeque<Output>,
    disk: Disk,
    /// `Cluster` writers whose progress is not on disk yet, by network.
    unsaved: BTreeSet<(Arc<Name>, Writer)>,
    timers: Timers,
    rotation: Rotation,
    exchanges: keyrings::Exchanges,
    versions: versions::Versions,
    signing: signing::Signing,
    /// Until then, a stored peer may still answer.
    boot_until: Time,
    reborn_at: Option<Time>,
    next_pull: u64,
    question_limit: inspect::RateLimit,
    /// Addresses of this node beside the one that the membership tells.
    further: Vec<SocketAddr>,
    /// The address at which this node last took part.
    last_addr: Option<SocketAddr>,
    duplicates: duplicate::Duplicates,
    claims: Vec<conflicts::Claim>,
    requests: requests::Requests,
    stats: NodeStats,
}

/// The phase of a node between its start and its end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// The new generation is not on disk yet: nothing is sent.
    Starting { commit: u64 },
    /// Asking whether another node runs with the same keys, next at this time: nothing else is sent.
    Looking { next: Time },
    /// Taking part.
    Running,
    /// A new generation is being committed, because peers have writes in this node's name that it never
    /// made.
    Reborn { commit: u64, generation: Generation },
    /// Saying farewell. If the node also leaves the membership, it does so at this time at the latest.
    Leaving { departs: Option<Time> },
}

impl Node {
    /// Handles a datagram, which is decrypted in place.
    pub fn handle_packet(&mut self, now: Now, from: SocketAddr, packet: &mut [u8]) {
        if matches!(self.phase, Phase::Starting { .. }) {
            return;
        }
        self.gossip.handle_packet(now, from, packet);
        self.drain_gossip(now);
        self.depart(now);
    }

    /// Handles a message from an admitted node on an authenticated stream.
    pub fn handle_stream(&mut self, now: Now, from: NodeId, message: &[u8]) {
        if self.is_starting() || self.gossip.is_silent() {
            return;
        }
        if self.is_dismissed(from) && !self.dismissed.contains_key(&from) {
            self.outputs.push_back(Output::Disconnect { peer: from });
            return;
        }
        self.receive_message(now, from, message, Channel::Stream);
    }

    /// Handles that a stream to a peer broke, or could not be opened; messages may be lost.
    pub fn handle_stream_failed(&mut self, now: Now, to: NodeId) {
        self.abandon_pulls(now, to);
        self.fail_requests(to);
    }

    /// Handles that a commit is durable.
    pub fn handle_committed(&mut self, now: Now, id: u64) {
        match self.phase {
            Phase::Starting { commit } if id >= commit => self.look_or_begin(now),
            Phase::Reborn { commit, generation } if id >= commit => self.resume_as(now, generation),
            _ => {}
        }
    }

    /// Handles all timers that are due.
    pub fn handle_timeout(&mut self, now: Now) {
        match self.phase {
            Phase::Looking { next } if next <= now.mono => return self.look_due(now),
            Phase::Starting { .. } | Phase::Looking { .. } => return,
            _ => {}
        }
        self.gossip.handle_timeout(now);
        self.drain_gossip(now);
        while let Some(timer) = self.timers.pop_due(now.mono) {
            self.handle_timer(now, timer);
        }
        self.depart(now);
    }

    /// When [`handle_timeout`](Self::handle_timeout) must be called at the latest.
    pub fn poll_timeout(&self) -> Option<Time> {
        match self.phase {
            Phase::Starting { .. } => None,
            Phase::Looking { next } => Some(next),
            _ => [self.gossip.poll_timeout(), self.timers.next()].into_iter().flatten().min(),
        }
    }

    /// The next action or event; `None` when there is none left.
    pub fn poll_output(&mut self, now: Now) -> Option<Output> {
        self.flush_when_due(now);
        self.save_writers();
        if let Some((id, ops)) = self.disk.take() {
            return Some(Output::Commit { id, ops });
        }
        if let Some(output) = self.outputs.pop_front() {
            return Some(output);
        }
        if matches!(self.phase, Phase::Starting { .. }) {
            return None;
        }
        loop {
            match self.gossip.poll_output(now)? {
                gossip::Output::Packet { to, bytes } => return Some(Output::Packet { to, bytes }),
                other => self.handle_gossip(now, other),
            }
            if let Some(output) = self.outputs.pop_front() {
                return Some(output);
            }
        }
    }

    /// The next event of a watch.
    pub fn poll_watch(&mut self, id: WatchId) -> Option<Event> {
        self.watchers.poll(id)
    }

    /// Ends a watch.
    pub fn unwatch(&mut self, id: WatchId) {
        self.watchers.remove(id);
    }

    /// Counters since the node started.
    pub fn stats(&self) -> &NodeStats {
        &self.stats
    }

    /// The membership, links and keyring below.
    pub fn gossip(&self) -> &Gossip {
        &self.gossip
    }

    /// Whether the node does not take part yet: its generation is not durable, or a duplicate may be
    /// running.
    fn is_starting(&self) -> bool {
        matches!(self.phase, Phase::Starting { .. } | Phase::Looking { .. })
    }

    /// Whether the node is asking if another one runs with its keys. That takes a moment, and needs
    /// only packets and time.
    pub fn is_looking(&self) -> bool {
        matches!(self.phase, Phase::Looking { .. })
    }

    fn is_leaving(&self) -> bool {
        matches!(self.phase, Phase::Leaving { .. })
    }

    /// Cluster time, from which stamps are read: the own clock plus the median offset of the live
    /// peers.
    pub fn cluster_time(&self, now: Now) -> Wall {
        now.wall.offset_by(self.gossip.cluster_offset())
    }

    fn random_byte(&mut self) -> u8 {
        self.rng.next_u32().to_le_bytes()[0]
    }

    /// A random one of `peers`.
    pub(super) fn pick(&mut self, peers: &[NodeId]) -> Option<NodeId> {
        let count = u32::try_from(peers.len()).ok().filter(|count| *count > 0)?;
        let index = usize::try_from(self.rng.next_u32() % count).ok()?;
        peers.get(index).copied()
    }

    fn emit(&mut self, event: NodeEvent) {
        self.outputs.push_back(Output::Event(event));
    }

    fn handle_timer(&mut self, now: Now, timer: Timer) {
        if self.is_leaving() {
            return;
        }
        match timer {
            Timer::Compare(network) => self.compare_due(now, &network),
            Timer::Gap(network) => self.gap_due(now, &network),
            Timer::Pull(network) => self.pull_due(now, &network),
            Timer::Replace(network) => self.replace_due(now, &network),
            Timer::Purge(network) => self.purge_due(now, &network),
            Timer::Release(network) => self.release_due(now, &network),
            Timer::Audit(network) => self.audits_due(now, &network),
            Timer::Hold => self.holds_due(now),
            Timer::Keys => self.keys_due(now),
            Timer::Boot => self.boot_due(now),
            Timer::Peers => self.save_peers(),
            Timer::Requests => self.requests_due(now),
            Timer::Housekeeping => self.housekeeping_due(now),
            Timer::Versions => self.versions_due(now),
            Timer::Duplicate => self.duplicates_due(now),
            Timer::Dismissed => self.dismissed_due(now),
            Timer::Generation => self.generation_due(now),
            Timer::Claims => self.claims_due(now),
            Timer::Roll => self.roll_due(now),
            Timer::Evictions => self.evictions_due(now),
            Timer::Flush | Timer::Depart => {}
        }
    }

    fn drain_gossip(&mut self, now: Now) {
        // Packets stay in the gossip until the owner drains it, so that frames can share them.
        while let Some(told) = self.gossip.poll_told() {
            self.handle_gossip(now, told);
        }
    }

    fn handle_gossip(&mut self, now: Now, output: gossip::Output) {
        match output {
            gossip::Output::Packet { to, bytes } => {
                self.outputs.push_back(Output::Packet { to, bytes });
            }
            gossip::Output::Event(event) => self.member_event(now, event),
            gossip::Output::Received { from, frame } => {
                self.receive_message(now, from, &frame, Channel::Frame);
            }
            gossip::Output::Late { to, frame, .. } => self.route_around(now, to, &frame),
            gossip::Output::Lost { to, frame, was_late, .. } => {
                if !was_late {
                    self.route_around(now, to, &frame);
                }
                self.request_lost(to, &frame);
            }
            gossip::Output::UnknownKey { from } => self.unknown_key(now, from),
            gossip::Output::NewerVersion(version) => self.follow_version(now, version),
            gossip::Output::OutdatedVersion { from } => self.meet_outdated(now, from),
            gossip::Output::Duplicate(other) => self.meet_duplicate(now, other),
            gossip::Output::Rerouted { to, is_lost } => self.rerouted(to, is_lost),
            gossip::Output::KeysWanted { of, addr } => self.keys_wanted(now, of, addr),
            gossip::Output::Introduced { from, addr, asks, body } => {
                self.introduced(now, (from, addr), asks, &body);
            }
        }
    }

    fn receive_message(&mut self, now: Now, from: NodeId, bytes: &[u8], channel: Channel) {
        match wire::decode(bytes) {
            Ok(message) => {
                self.stats.received.count(bytes);
                self.handle_message(now, from, message, channel);
            }
            Err(_) => self.stats.malformed += 1,
        }
    }

    fn handle_message(&mut self, now: Now, from: NodeId, message: Message, channel: Channel) {
        let absent = message.network().is_some_and(|name| !self.networks.contains_key(name));
        match message {
            // A peer that does not know yet that this node left the network relies on it to forward the
            // push.
            Message::Push(push) => self.handle_push(now, from, push, channel),
            Message::Pull(pull) if absent => {
                self.send(now, from, &Message::NotAttached(pull.network));
            }
            _ if absent => {}
            Message::Compare(items) => self.handle_compare(now, from, items),
            Message::Same(networks) => self.handle_same(now, from, &networks),
            Message::NotAttached(network) => self.handle_not_attached(now, from, &network),
            Message::Received { network, cutoff, parts } => {
                self.handle_received(now, from, &network, cutoff, parts);
            }
            Message::Held { network, parts } => self.handle_held(now, from, &network, parts),
            Message::Contents { network, parts } => {
                self.handle_contents(now, from, &network, (parts, true));
            }
            Message::Pull(pull) => self.handle_pull(now, from, pull),
            Message::Chunk(chunk) => self.handle_chunk(now, from, chunk),
            Message::Gone { network, gone, forgotten: false } => {
                self.handle_gone(now, from, &network, &gone);
            }
            Message::Gone { network, gone, forgotten: true } => {
                self.handle_forgotten(now, &network, &gone);
            }
            // Keys only travel from node to node, never under the key that all members share.
            Message::KeysWanted if channel == Channel::Stream => self.send_keys(from),
            Message::Keys { keyring, admitted } if channel == Channel::Stream => {
                self.handle_keys(now, from, keyring, admitted);
            }
            Message::Question(id, question) if channel == Channel::Stream => {
                self.handle_question(now, from, id, &question);
            }
            Message::Answer(id, answer) if channel == Channel::Stream => {
                self.outputs.push_back(Output::Answer { from, id, answer });
            }
            Message::Evictions(told, secret) if channel == Channel::Stream => {
                self.handle_evictions(now, from, told, secret);
            }
            Message::Request(id, topic, body) => {
                self.handle_request(now, from, id, topic, body, channel);
            }
            Message::Response(id, body) => self.handle_response(from, id, body, channel),
            Message::KeysWanted
            | Message::Keys { .. }
            | Message::Question(..)
            | Message::Answer(..)
            | Message::Evictions(..) => self.stats.malformed += 1,
        }
    }

    /// Sends a message in an acknowledged frame if it fits, else on a stream. A peer that can't be
    /// reached, or whose queue is full, misses it; the next comparison repairs that. False if the
    /// message was certainly not sent.
    fn send(&mut self, now: Now, to: NodeId, message: &Message) -> bool {
        self.send_bytes(now, to, wire::encode(message), true)
    }

    /// The same for an encoded message, `acked` or not.
    fn send_bytes(&mut self, now: Now, to: NodeId, bytes: Vec<u8>, acked: bool) -> bool {
        if bytes.len() > self.gossip.max_frame() {
            return self.send_on_stream(to, bytes);
        }
        self.stats.sent.count(&bytes);
        let sent = self.gossip.send(now, to, bytes.into(), 0, acked).is_ok();
        self.stats.unsent += u64::from(!sent);
        sent
    }

    fn send_on_stream(&mut self, to: NodeId, message: Vec<u8>) -> bool {
        let addr = self.new_address_of(to).or_else(|| self.gossip.route(to));
        let addr = addr.or_else(|| Some(self.last_known(to)?.addr));
        // A member that never ran before is answered on the stream that it has opened.
        let is_member = self.admits(to) || self.absences.records.contains_key(&to);
        let addr = addr.or(is_member.then_some(peers::NO_ADDRESS));
        let addr = addr.filter(|addr| *addr == peers::NO_ADDRESS || self.gossip.may_contact(*addr));
        let addr = addr.filter(|_| !self.gossip.is_silent() && !self.is_dismissed(to));
        match addr {
            Some(addr) if message.len() <= MAX_STREAM_MESSAGE => {
                self.stats.sent.count(&message);
                self.outputs.push_back(Output::Stream { to, addr, message });
                true
            }
            _ => {
                self.stats.unsent += 1;
                false
            }
        }
    }
}

/// The channel on which a message arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Channel {
    /// A packet, sealed with the key that all members share.
    Frame,
    /// A stream, which proves the sender.
    Stream,
}

/// The generator behind the node's decisions.
fn decisions(seed: u64) -> ChaCha8Rng {
    ChaCha8Rng::seed_from_u64(seed)
}

impl core::fmt::Debug for Node {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        write!(f, "Node({} {:?} {:?})", self.name, self.id, self.phase)
    }
}
