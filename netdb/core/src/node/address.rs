//! This node's address and those of its peers, and the consequences of a change.

use alloc::vec::Vec;
use core::net::SocketAddr;

use netdb_gossip_core::{gossip::MemberState as Seen, identity::NodeId, time::Now};

use super::{Node, NodeEvent, Output, disk, members::PEERS_SETTLE, timers::Timer};
use crate::{
    entry::{Lifetime, RowKey},
    records::{self, ADDRESSES, AddressesRecord, NodeStatus, SELF_KEY},
    replica::Change,
};

/// The most addresses that [`Node::peer_addresses`] returns: any of them serves to find a route.
const MAX_ADDRESSES: usize = 16;

/// Addresses of the members stored on a disk, at most 16. Records that don't decode are skipped;
/// starting the node reports them.
pub fn stored_peers(disk: &[(Vec<u8>, Vec<u8>)]) -> Vec<SocketAddr> {
    disk.iter().filter_map(disk::peer_in).map(|member| member.addr).take(MAX_ADDRESSES).collect()
}

impl Node {
    /// Changes the address at which this node is reached. All others are told, even those that seem
    /// down.
    pub fn change_address(&mut self, now: Now, addr: SocketAddr) {
        if self.is_starting() || self.is_leaving() || addr == self.gossip.me().addr {
            return;
        }
        self.gossip.change_address(now, addr);
        self.save_own_addr();
        self.drain_gossip(now);
        let me = *self.gossip.me();
        self.presences.seen(now.mono, me, Seen::Alive);
        self.mark_changed(self.id);
        self.publish_self(now, NodeStatus::Active);
        // Streams opened from the old address are dead, and would take minutes to notice it.
        let others = self.presences.iter().map(|(node, _)| *node).filter(|node| *node != me.id);
        let cuts: Vec<Output> = others.map(|peer| Output::Disconnect { peer }).collect();
        self.outputs.extend(cuts);
        self.emit(NodeEvent::Member { node: me.id, state: self.presences.state(me.id) });
    }

    /// Handles that a live member has a new address.
    pub(super) fn member_moved(&mut self, now: Now, node: NodeId) {
        // Saved, so that a restart of this node contacts it there.
        self.timers.set(now.mono + PEERS_SETTLE, Timer::Peers);
        self.outputs.push_back(Output::Disconnect { peer: node });
        self.emit(NodeEvent::Member { node, state: self.presences.state(node) });
    }

    /// Replaces this node's addresses beside the one that all nodes can reach, such as those in a private network. Other
    /// nodes prefer the first that answers.
    pub fn set_further_addresses(&mut self, now: Now, further: Vec<SocketAddr>) {
        self.further = further;
        if !self.is_starting() && !self.is_leaving() {
            self.publish_further(now);
        }
    }

    /// Publishes these addresses. A node without any publishes nothing, as older releases.
    pub(super) fn publish_further(&mut self, now: Now) {
        let own = RowKey::within(ADDRESSES.into(), Lifetime::Owner, SELF_KEY, self.id);
        let cluster = self.networks.get(&*self.cluster_name);
        let standing = cluster.and_then(|cluster| cluster.replica.get(&own)).is_some();
        let record = AddressesRecord { further: self.further.clone() };
        let value = (!record.further.is_empty()).then(|| records::encode(&record));
        if standing || value.is_some() {
            self.write_record(now, ADDRESSES, SELF_KEY, value);
        }
    }

    /// Handles changed further addresses of another node.
    pub(super) fn further_changed(&mut self, change: &Change) {
        let Some(node) = change.entry().map(|entry| entry.dot.writer.node) else { return };
        let value = change.new.as_ref().and_then(|new| new.value.as_ref());
        let record: Option<AddressesRecord> = value.and_then(|value| records::decode(value).ok());
        let mut further = record.map(|record| record.further).unwrap_or_default();
        further.retain(|to| self.gossip.may_contact(*to));
        if node != self.id {
            self.gossip.set_further(node, further);
        }
    }

    /// Handles that packets to a node take another address.
    pub(super) fn rerouted(&mut self, node: NodeId, is_lost: bool) {
        if is_lost {
            // Streams to the former address would take minutes to notice it.
            self.outputs.push_back(Output::Disconnect { peer: node });
        }
        self.emit(NodeEvent::Member { node, state: self.presences.state(node) });
    }

    /// Addresses of other members, responsive ones first, for finding the route that packets to them
    /// take.
    pub fn peer_addresses(&self) -> Vec<SocketAddr> {
        let up = self.presences.up().iter().filter(|node| **node != self.id);
        let up = up.filter_map(|node| Some(self.presences.get(*node)?.member.addr));
        up.chain(self.saved_peers.iter().map(|member| member.addr)).take(MAX_ADDRESSES).collect()
    }

    /// Whether this node is cut off: it knows other members, and none of them answers.
    pub fn is_isolated(&self) -> bool {
        let mut others = self.presences.iter().filter(|(node, _)| **node != self.id);
        let mut members = self.saved_peers.iter().map(|peer| peer.id);
        members.any(|peer| !self.has_left(peer) && !self.is_given_up(peer))
            && !others.any(|(_, presence)| presence.is_up())
    }
}
