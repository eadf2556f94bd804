//! The members as callers see them.

use alloc::{collections::BTreeMap, vec::Vec};

use netdb_gossip_core::{
    gossip::Member,
    identity::{Generation, Name, NodeId},
};

use super::{MemberInfo, MemberState, Node, NodeInfo, peers::NO_ADDRESS};
use crate::presence::Presence;

impl Node {
    /// Whether a node is attached to a network, as far as this one knows.
    pub fn is_attached(&self, network: &Name, node: NodeId) -> bool {
        self.takes_part(network, node)
    }

    /// The state of every known node, this one included, by id.
    pub fn states(&self) -> impl Iterator<Item = (NodeId, MemberState)> {
        let absent = self.long_absent().into_iter().map(|node| (node, MemberState::Failed));
        let mut all: Vec<_> = self.recent_states().chain(absent).collect();
        all.sort_by_key(|(node, _)| *node);
        all.into_iter()
    }

    /// The same without members that have been down for longer than `purge_failed_after`.
    pub(super) fn recent_states(&self) -> impl Iterator<Item = (NodeId, MemberState)> {
        self.presences.iter().map(|(node, presence)| match presence.state() {
            MemberState::Failed if self.is_given_up(*node) => (*node, MemberState::Left),
            state => (*node, state),
        })
    }

    /// The last known name of a node.
    pub(super) fn name_of(&self, node: NodeId) -> Option<Name> {
        let own = self.presences.record(node).map(|record| record.name.clone());
        let recorded = || self.absences.records.get(&node)?.name.clone();
        own.or_else(recorded).or_else(|| Some(self.admission(node)?.name))
    }

    /// Every known node, this one included.
    pub fn members(&self) -> Vec<MemberInfo> {
        let name = |p: &Presence| p.record.as_ref().map(|(_, r)| r.name.clone());
        let mut names: BTreeMap<Name, u32> = BTreeMap::new();
        let mut addrs: BTreeMap<core::net::SocketAddr, u32> = BTreeMap::new();
        for (_, presence) in self.presences.iter().filter(|(_, p)| p.is_up()) {
            if let Some(name) = name(presence) {
                *names.entry(name).or_insert(0) += 1;
            }
            *addrs.entry(presence.member.addr).or_insert(0) += 1;
        }
        let conflicts = |p: &Presence| {
            name(p).and_then(|name| names.get(&name)).is_some_and(|n| *n > 1)
                || addrs.get(&p.member.addr).is_some_and(|n| *n > 1)
        };
        let info = |(id, state)| {
            let up = self.presences.get(id).filter(|p| p.is_up());
            let never_ran = Member { id, generation: Generation(0), revision: 0, addr: NO_ADDRESS };
            MemberInfo {
                member: self.last_known(id).unwrap_or(never_ran),
                // A node that only seems up has no name until it is heard.
                name: up.map_or_else(|| self.name_of(id), name),
                state,
                rtt: self.gossip.rtt(id),
                conflict: up.is_some_and(conflicts),
            }
        };
        self.states().map(info).collect()
    }

    /// Summary of the cluster and this node.
    pub fn info(&self) -> NodeInfo {
        NodeInfo {
            cluster: self.cluster,
            member: *self.gossip.me(),
            name: self.name.clone(),
            local_health: self.gossip.local_health(),
            clock_offset: self.gossip.cluster_offset(),
            isolated: self.is_isolated(),
        }
    }
}
