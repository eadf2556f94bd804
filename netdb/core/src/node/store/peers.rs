//! The live peers of each network, and whether the local replica is in sync with them.

use alloc::{sync::Arc, vec::Vec};

use netdb_gossip_core::{
    identity::{Name, NodeId},
    time::Time,
};

use super::{
    Store,
    network::{Network, SyncState},
};
use crate::node::{NetworkInfo, membership::Membership};

impl Store {
    pub(crate) fn is_cluster_synced(&self, members: &Membership) -> bool {
        self.is_synced(members, &self.cluster_name)
    }

    /// Records that the local replica has matched `peer`, which is not in sync itself.
    pub(crate) fn record_agreement(&mut self, members: &Membership, name: &Name, peer: NodeId) {
        self.check_new_peers(members, name);
        if let Some(network) = self.networks.get_mut(name).filter(|it| it.sync == SyncState::Behind)
        {
            network.agreements.record(peer);
        }
    }

    /// Begins or continues the [survey](super::agreements) of a network, and returns the peers that it still waits for.
    /// Returns `None` if no survey is due.
    pub(crate) fn survey(
        &mut self,
        members: &Membership,
        now: Time,
        name: &Name,
    ) -> Option<Vec<NodeId>> {
        // The cluster network tells which nodes are attached to the other networks.
        let knows_peers = *name == *self.cluster_name || self.is_cluster_synced(members);
        if !knows_peers || !self.networks.get(name)?.agreements.is_settled() {
            return None;
        }
        let peers = self.targets(members, name);
        let agreements = &mut self.networks.get_mut(name)?.agreements;
        let elapsed = now.since(agreements.survey(now));
        Some(peers.iter().copied().filter(|it| agreements.awaits(members, *it, elapsed)).collect())
    }

    /// The sync state of a replica whose survey has ended. The nodes that are down may hold newer rows, so the replica
    /// counts as fully in sync only if a majority of the cluster is reachable.
    pub(crate) fn sync_after_survey(&mut self, members: &Membership, name: &Name) -> SyncState {
        if members.is_majority_reachable() {
            return SyncState::Whole;
        }
        let here = self.targets(members, name);
        SyncState::Among(here.iter().copied().filter(|peer| members.has_record(*peer)).collect())
    }

    pub(crate) fn describe(&self, members: &Membership, network: &Network) -> NetworkInfo {
        let count = || {
            let attached = members.attached_among(&network.name, members.presences().up());
            attached.filter(|peer| *peer != self.id).count()
        };
        let peers = network.peers.get(members.presences().changes()).map(|peers| peers.len());
        NetworkInfo {
            name: (*network.name).clone(),
            synced: self.is_in_sync(members, network),
            alone: matches!(network.sync, SyncState::Among(_)),
            entries: network.replica.live(),
            bytes: network.replica.bytes(),
            tombstones: network.replica.tombstones(),
            aside: network.replica.aside().count(),
            hash: network.replica.hash(),
            peers: peers.unwrap_or_else(count),
        }
    }

    /// See [`Node::is_synced`](crate::node::Node::is_synced).
    pub(crate) fn is_synced(&self, members: &Membership, name: &Name) -> bool {
        self.networks.get(name).is_some_and(|network| self.is_in_sync(members, network))
    }

    pub(crate) fn is_in_sync(&self, members: &Membership, network: &Network) -> bool {
        match &network.sync {
            SyncState::Behind => false,
            SyncState::Among(known) => {
                let mut here = members.attached_among(&network.name, members.presences().up());
                here.all(|peer| peer == self.id || known.binary_search(&peer).is_ok())
            }
            SyncState::Whole => true,
        }
    }

    /// Whether peers may treat this node's copy as complete.
    pub(crate) fn is_fully_synced(&self, name: &Name) -> bool {
        self.networks.get(name).is_some_and(|network| network.sync == SyncState::Whole)
    }

    /// Marks a replica as out of sync if it had synced only with a fixed set of peers and a new peer has
    /// appeared.
    pub(crate) fn check_new_peers(&mut self, members: &Membership, name: &Name) {
        let Some(network) = self.networks.get(name) else { return };
        if matches!(network.sync, SyncState::Among(_)) && !self.is_in_sync(members, network) {
            self.mark_behind(name);
        }
    }

    pub(crate) fn mark_behind(&mut self, name: &Name) {
        if let Some(network) = self.networks.get_mut(name) {
            network.update_sync(SyncState::Behind);
        }
    }

    /// The live peers of an attached network, sorted by ID. This node is excluded.
    pub(crate) fn targets(&mut self, members: &Membership, name: &Name) -> Arc<[NodeId]> {
        let list = || members.peers(name).into_iter().filter(|node| *node != self.id).collect();
        let Some(network) = self.networks.get_mut(name) else { return list() };
        network.peers.get_or_update(members.presences().changes(), list)
    }

    /// Like [`Self::targets`], without suspected peers.
    pub(crate) fn alive_targets(&mut self, members: &Membership, name: &Name) -> Arc<[NodeId]> {
        let alive = || members.attached_among(name, members.presences().alive());
        let list = || alive().filter(|node| *node != self.id).collect();
        let Some(network) = self.networks.get_mut(name) else { return list() };
        network.alive.get_or_update(members.presences().changes(), list)
    }

    /// Clears a network's cached list of peers after a node has attached or detached.
    pub(crate) fn forget_targets(&mut self, name: &Name) {
        if let Some(network) = self.networks.get_mut(name) {
            network.peers.forget();
            network.alive.forget();
        }
    }
}
