//! The other members as stored on disk, and calling those that the gossip has forgotten.
//!
//! Must never drop a member for being down: a restart would take the few that are here for the whole cluster.

use alloc::vec::Vec;
use core::net::{IpAddr, Ipv4Addr, SocketAddr};

use netdb_gossip_core::{
    copy_on_write::Shared,
    gossip::{Member, MemberState as Seen},
    identity::NodeId,
    time::Now,
};

use super::{MemberState, Node};

/// Stands for the address of a member that never ran.
pub(super) const NO_ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);

impl Node {
    pub(super) fn save_peers(&mut self) {
        if !self.presences.has_moved() {
            return;
        }
        self.presences.note_moved();
        let stay = self.states().filter(|(n, state)| *n != self.id && *state != MemberState::Left);
        let peers: Vec<Member> = stay.filter_map(|(node, _)| self.last_known(node)).collect();
        if peers != **self.saved_peers {
            self.put_peers(peers);
        }
    }

    pub(super) fn drop_peers_that_left(&mut self) {
        let stay = self.saved_peers.iter().filter(|peer| !self.has_left(peer.id));
        let stay: Vec<Member> = stay.copied().collect();
        if stay.len() < self.saved_peers.len() {
            self.put_peers(stay);
        }
    }

    fn put_peers(&mut self, mut peers: Vec<Member>) {
        peers.shrink_to_fit();
        self.disk.put_peers(&self.saved_peers, &peers);
        self.saved_peers = Shared::new(peers);
    }

    /// A member as stored on disk.
    pub(super) fn saved_peer(&self, node: NodeId) -> Option<&Member> {
        let place = self.saved_peers.binary_search_by_key(&node, |member| member.id).ok()?;
        self.saved_peers.get(place)
    }

    /// The last known address and generation of a member; `None` if it never ran.
    pub(super) fn last_known(&self, node: NodeId) -> Option<Member> {
        let recorded = || self.absences.records.get(&node)?.member.filter(|m| m.id == node);
        let present = self.presences.get(node).map(|presence| presence.member);
        present.or_else(|| self.saved_peer(node).copied()).or_else(recorded)
    }

    /// The other member that had an address last.
    pub(super) fn last_at(&self, addr: SocketAddr) -> Option<NodeId> {
        let present = self.presences.iter().map(|(_, presence)| &presence.member);
        let recorded = self.absences.records.values().filter_map(|record| record.member.as_ref());
        let all = present.chain(self.saved_peers.iter()).chain(recorded);
        let there = all.filter(|member| member.addr == addr && member.id != self.id);
        there.max_by_key(|member| member.generation).map(|member| member.id)
    }

    /// Hands the stored peers to the gossip. Recorded absences count as down: there may be far more of them than live
    /// nodes, and each would have to be found dead first.
    pub(super) fn contact_saved_peers(&mut self, now: Now) {
        let seen = |peer: &Member| {
            let is_absent = self.absences.records.contains_key(&peer.id);
            (*peer, if is_absent { Seen::Down } else { Seen::Alive })
        };
        let peers: Vec<_> = self.saved_peers.iter().map(seen).collect();
        self.gossip.contact(now, &peers);
        self.drain_gossip(now);
    }

    /// Calls one of the members that are down for longer than the gossip tries, so that a partition heals however long it
    /// lasted. The majority makes one call in each round together, the others one each.
    pub(super) fn call_long_absent(&mut self, now: Now) {
        let records = &self.absences.records;
        if self.presences.up().len() > self.saved_peers.len() && records.is_empty() {
            return;
        }
        // Also nodes that were given up: an administrator may have given up this side there.
        let known = self.saved_peers.iter().map(|peer| peer.id).chain(records.keys().copied());
        let is_forgotten = |node: &NodeId| *node != self.id && self.gossip.member(*node).is_none();
        let absent: Vec<NodeId> = known.filter(is_forgotten).collect();
        let Some(peer) = self.pick_to_call(&absent).and_then(|n| self.last_known(n)) else {
            return;
        };
        let live: Vec<NodeId> = self.live().collect();
        if self.pick(&live) == Some(self.id) || self.tally().outcome().is_le() {
            // Both sides have rotated their keys since.
            self.ask_keys(now, peer.id);
            self.gossip.announce_at(peer.id, peer.addr);
            self.drain_gossip(now);
        }
    }

    /// A random one of `peers`, mostly one whose absence is not recorded.
    pub(super) fn pick_to_call(&mut self, peers: &[NodeId]) -> Option<NodeId> {
        let voters = peers.iter().filter(|node| !self.absences.records.contains_key(node));
        let voters: Vec<NodeId> = voters.copied().collect();
        let prefers = (1..peers.len()).contains(&voters.len()) && self.random_byte() >= 64;
        self.pick(if prefers { &voters } else { peers })
    }
}
