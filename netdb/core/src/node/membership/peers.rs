//! The addresses of other members: storing them on disk, and choosing which unreachable member to contact.
//!
//! A member is never dropped for being down, or a restarted node would mistake the reachable nodes for the
//! whole cluster.

use alloc::{collections::BTreeSet, vec::Vec};
use core::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    time::Duration,
};

use netdb_gossip_core::{
    copy_on_write::Shared,
    gossip::{Member, MemberState as Seen},
    identity::NodeId,
    time::Now,
};

use super::Membership;
use crate::node::{MemberState, NodeEvent, Output, disk, env::Env, store::Store, timers::Timer};

/// The maximum number of peer addresses that are returned for looking up this host's route to the cluster. Any one of
/// the addresses is enough for that.
const MAX_ADDRESSES: usize = 16;
/// The maximum number of peers listed in the response to a join request. The joining node learns of the other peers by
/// gossip.
const MAX_WELCOME_PEERS: usize = 2048;
/// The delay before a changed list of peers is saved, so that changes are batched.
const SAVE_PEERS_DELAY: Duration = Duration::from_secs(1);
/// With fewer peers than this on disk, a new peer is saved immediately.
const SMALL_CLUSTER_PEERS: usize = 16;
/// The placeholder address of a member that was admitted but has never been seen running.
pub(crate) const NO_ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);

impl Membership {
    /// Handles a live member's change of address.
    pub(crate) fn member_moved(&self, env: &mut Env, now: Now, node: NodeId) {
        // Save the address, so that it is used after a restart.
        env.timers.set(now.mono + SAVE_PEERS_DELAY, Timer::Peers);
        env.outputs.push_back(Output::Disconnect { peer: node });
        env.emit(NodeEvent::Member { node, state: self.presences.state(node) });
    }

    /// Handles the gossip layer's switch to another address of a node.
    pub(crate) fn handle_reroute(&self, env: &mut Env, node: NodeId, is_lost: bool) {
        if is_lost {
            // Streams to the former address would take minutes to time out.
            env.outputs.push_back(Output::Disconnect { peer: node });
        }
        env.emit(NodeEvent::Member { node, state: self.presences.state(node) });
    }

    /// See [`Node::peer_addresses`](crate::node::Node::peer_addresses).
    pub(crate) fn peer_addresses(&self) -> Vec<SocketAddr> {
        let up = self.presences.up().iter().filter(|node| **node != self.id);
        let up = up.filter_map(|node| Some(self.presences.get(*node)?.member.addr));
        up.chain(self.saved_peers.iter().map(|member| member.addr)).take(MAX_ADDRESSES).collect()
    }

    /// See [`Node::is_isolated`](crate::node::Node::is_isolated).
    pub(crate) fn is_isolated(&self, env: &Env, store: &Store) -> bool {
        let mut others = self.presences.iter().filter(|(node, _)| **node != self.id);
        let mut members = self.saved_peers.iter().map(|peer| peer.id);
        members.any(|peer| !self.has_left(env, store, peer) && !self.is_given_up(peer))
            && !others.any(|(_, presence)| presence.is_up())
    }

    /// The peers to list in the response to a join request: this node, the live members, and then all other voting
    /// members. Voting members that are down are included, because their rows may be gone before the new node starts.
    /// The new node would then undercount the cluster, and could mistake a minority for the majority.
    pub(crate) fn welcome_peers(&self, env: &Env, joiner: NodeId) -> Vec<Member> {
        let alive = env.gossip.members().filter(|(_, state)| *state == Seen::Alive);
        let voters = self.states().filter(|(node, state)| {
            *state != MemberState::Left && !self.absences.records.contains_key(node)
        });
        let mut seen = BTreeSet::from([joiner]);
        core::iter::once(*env.gossip.me())
            .chain(alive.map(|(member, _)| *member))
            .chain(voters.filter_map(|(node, _)| self.last_known(node)))
            .filter(|member| seen.insert(member.id))
            .take(MAX_WELCOME_PEERS)
            .collect()
    }

    /// The members that are down and have run before, including those that were declared dead.
    pub(crate) fn failed_members(&self) -> Vec<NodeId> {
        let saved = self.saved_peers.iter().map(|peer| peer.id);
        let all = saved.chain(self.absences.records.keys().copied());
        all.filter(|node| self.admits(*node) && self.is_failed(*node)).collect()
    }

    /// Schedules saving the peers after the state of `node` has changed.
    pub(crate) fn save_peers_soon(&self, env: &mut Env, now: Now, node: NodeId) {
        // After a crash, only peers that are saved on disk count towards the cluster size. In a small cluster, one
        // missing peer changes the majority, so save immediately.
        let is_urgent =
            self.saved_peers.len() < SMALL_CLUSTER_PEERS && self.saved_peer(node).is_none();
        let settle = if is_urgent { Duration::ZERO } else { SAVE_PEERS_DELAY };
        env.timers.set(now.mono + settle, Timer::Peers);
    }

    pub(crate) fn save_peers(&mut self, env: &mut Env) {
        if !self.presences.has_unsaved_peers() {
            return;
        }
        self.presences.mark_peers_saved();
        let stay = self.states().filter(|(n, state)| *n != self.id && *state != MemberState::Left);
        let peers: Vec<Member> = stay.filter_map(|(node, _)| self.last_known(node)).collect();
        if peers != **self.saved_peers {
            self.put_peers(env, peers);
        }
    }

    pub(crate) fn drop_peers_that_left(&mut self, env: &mut Env, store: &Store) {
        let stay = self.saved_peers.iter().filter(|peer| !self.has_left(env, store, peer.id));
        let stay: Vec<Member> = stay.copied().collect();
        if stay.len() < self.saved_peers.len() {
            self.put_peers(env, stay);
        }
    }

    fn put_peers(&mut self, env: &mut Env, mut peers: Vec<Member>) {
        peers.shrink_to_fit();
        env.disk.put_peers(&self.saved_peers, &peers);
        self.saved_peers = Shared::new(peers);
    }

    /// An address at which to try the failed `node` instead of its last known address. This is an unknown address that
    /// recently sent an undecryptable packet, and to which `node` may have moved.
    pub(crate) fn trial_address_of(&self, env: &Env, node: NodeId) -> Option<SocketAddr> {
        env.trial_address.filter(|_| self.is_failed(node)).map(|(addr, _)| addr)
    }

    /// A member as stored on disk.
    fn saved_peer(&self, node: NodeId) -> Option<&Member> {
        let place = self.saved_peers.binary_search_by_key(&node, |member| member.id).ok()?;
        self.saved_peers.get(place)
    }

    /// The last known address and generation of a member; `None` if it never ran.
    pub(crate) fn last_known(&self, node: NodeId) -> Option<Member> {
        let recorded = || self.absences.records.get(&node)?.member.filter(|m| m.id == node);
        let present = self.presences.get(node).map(|presence| presence.member);
        present.or_else(|| self.saved_peer(node).copied()).or_else(recorded)
    }

    /// The other member that most recently used `addr`.
    pub(crate) fn last_member_at(&self, addr: SocketAddr) -> Option<NodeId> {
        let present = self.presences.iter().map(|(_, presence)| &presence.member);
        let recorded = self.absences.records.values().filter_map(|record| record.member.as_ref());
        let all = present.chain(self.saved_peers.iter()).chain(recorded);
        let there = all.filter(|member| member.addr == addr && member.id != self.id);
        there.max_by_key(|member| member.generation).map(|member| member.id)
    }

    /// Picks a member that has been down for so long that the gossip layer has forgotten it. Returns `None` unless this
    /// node should try to contact such a member in this round.
    pub(crate) fn pick_long_absent(&self, env: &mut Env) -> Option<Member> {
        let records = &self.absences.records;
        if self.presences.up().len() > self.saved_peers.len() && records.is_empty() {
            return None;
        }
        // Include nodes that were declared dead, because their partition may have declared this node dead too.
        let known = self.saved_peers.iter().map(|peer| peer.id).chain(records.keys().copied());
        let is_forgotten = |node: &NodeId| *node != self.id && env.gossip.member(*node).is_none();
        let absent: Vec<NodeId> = known.filter(is_forgotten).collect();
        let peer = self.pick_to_contact(env, &absent).and_then(|n| self.last_known(n))?;
        let live: Vec<NodeId> = self.live().collect();
        (env.pick(&live) == Some(self.id) || self.tally().outcome().is_le()).then_some(peer)
    }

    /// Picks one of `peers` at random, preferring those whose absence is not recorded.
    pub(crate) fn pick_to_contact(&self, env: &mut Env, peers: &[NodeId]) -> Option<NodeId> {
        let voters = peers.iter().filter(|node| !self.absences.records.contains_key(node));
        let voters: Vec<NodeId> = voters.copied().collect();
        let prefers = (1..peers.len()).contains(&voters.len()) && env.random_byte() >= 64;
        env.pick(if prefers { &voters } else { peers })
    }
}

/// Addresses of the members stored on a disk, at most 16. Records that don't decode are skipped;
/// starting the node reports them.
pub fn stored_peers(disk: &[(Vec<u8>, Vec<u8>)]) -> Vec<SocketAddr> {
    disk.iter()
        .filter_map(disk::decode_peer)
        .map(|member| member.addr)
        .take(MAX_ADDRESSES)
        .collect()
}
