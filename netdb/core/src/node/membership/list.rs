//! Listing the members with their states and names.

use alloc::{collections::BTreeMap, vec::Vec};

use netdb_gossip_core::{
    gossip::Member,
    identity::{Generation, Name, NodeId},
};

use super::{Membership, peers::NO_ADDRESS};
use crate::{
    node::{MemberInfo, MemberState, env::Env},
    presence::Presence,
};

impl Membership {
    /// See [`Node::states`](crate::node::Node::states).
    pub(crate) fn states(&self) -> impl Iterator<Item = (NodeId, MemberState)> {
        let absent = self.long_absent().into_iter().map(|node| (node, MemberState::Failed));
        let mut all: Vec<_> = self.recent_states().chain(absent).collect();
        all.sort_by_key(|(node, _)| *node);
        all.into_iter()
    }

    /// Like [`Self::states`], without members that have been down for longer than `purge_failed_after`.
    fn recent_states(&self) -> impl Iterator<Item = (NodeId, MemberState)> {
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

    /// See [`Node::members`](crate::node::Node::members).
    pub(crate) fn list(&self, env: &Env) -> Vec<MemberInfo> {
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
                // A member that is assumed to be up, as after start-up, is listed without a name until the record that
                // it publishes about itself has arrived.
                name: up.map_or_else(|| self.name_of(id), name),
                state,
                rtt: env.gossip.rtt(id),
                conflict: up.is_some_and(conflicts),
            }
        };
        self.states().map(info).collect()
    }
}
