//! Attaching to and detaching from networks, and their members and sync state.

use alloc::{sync::Arc, vec::Vec};

use netdb_gossip_core::{
    identity::{Generation, Name, NodeId},
    time::Now,
};
use rand::Rng;

use super::{
    AttachError, MAX_NETWORKS, NetworkInfo, Node, NodeEvent,
    disk::Attachment,
    io::CLUSTER_NETWORK,
    network::{Network, Sync},
    timers::Timer,
};
use crate::{
    entry::{Lifetime, Writer},
    records::{self, AttachmentRecord},
    replica::Change,
    view::DeleteReason,
};

/// The reserved name under which one record stands for all attachments that have ended.
const DETACHED: &str = "_detached";

impl Node {
    /// Attaches to a network: fetches its tables from the attached nodes, and keeps them in sync.
    ///
    /// # Errors
    /// See [`AttachError`]; nothing changed then.
    pub fn attach(&mut self, now: Now, name: &Name) -> Result<(), AttachError> {
        self.may_attach(name)?;
        if self.networks.contains_key(name) {
            return Err(AttachError::Attached(name.clone()));
        }
        if self.networks.len() >= MAX_NETWORKS {
            return Err(AttachError::TooMany(MAX_NETWORKS));
        }
        let number = self.last_detached() + 1;
        let record = Attachment { number, attached: true };
        self.own_attachments.insert(name.clone(), record);
        self.disk.put_attachment(name, record);
        let name = Arc::new(name.clone());
        self.open_network(now, &name);
        self.publish_attachment(now, &name);
        self.timers.set(now.mono, Timer::Compare(name));
        Ok(())
    }

    /// Detaches from a network: its rows leave this node's views, and this node's rows leave all
    /// others.
    ///
    /// # Errors
    /// See [`AttachError`]; nothing changed then.
    pub fn detach(&mut self, now: Now, name: &Name) -> Result<(), AttachError> {
        self.may_attach(name)?;
        if !self.networks.contains_key(name) {
            return Err(AttachError::NotAttached(name.clone()));
        }
        self.sign_waiting();
        self.write_record(now, records::ATTACHMENTS, name.as_str().as_bytes(), None);
        let Some(network) = self.networks.get(name) else { return Ok(()) };
        let name = Arc::clone(&network.name);
        let rows: Vec<_> =
            network.replica.rows_from(core::ops::Bound::Unbounded).cloned().collect();
        for entry in rows {
            if entry.row.lifetime == Lifetime::Cluster {
                self.disk.remove_row(&name, &entry.row);
                entry.manifest().into_iter().for_each(|own| self.disk.remove_manifest(&name, own));
            }
            let change = Change { old: Some(entry), new: None };
            self.show_change(&name, &change, DeleteReason::Detached);
        }
        if let Some(network) = self.networks.remove(&name) {
            for (writer, _) in network.replica.digest().writers() {
                self.disk.remove_writer(&name, writer);
            }
            for (writer, _) in network.replica.digest().retired() {
                self.disk.remove_writer(&name, writer);
            }
        }
        self.forget_attachment(&name);
        Ok(())
    }

    /// The highest number of all attachments that have ended.
    fn last_detached(&self) -> u32 {
        let record = Name::new(DETACHED).ok().and_then(|name| self.own_attachments.get(&name));
        record.map_or(0, |record| record.number)
    }

    /// Forgets an attachment that has ended. Later ones, to whichever network, get higher numbers.
    pub(super) fn forget_attachment(&mut self, name: &Name) {
        let Some(detached) = Name::new(DETACHED).ok().filter(|own| own != name) else { return };
        let Some(Attachment { number, .. }) = self.own_attachments.remove(name) else { return };
        self.disk.remove_attachment(name);
        if number > self.last_detached() {
            let record = Attachment { number, attached: false };
            self.disk.put_attachment(&detached, record);
            self.own_attachments.insert(detached, record);
        }
    }

    fn may_attach(&self, name: &Name) -> Result<(), AttachError> {
        if self.is_starting() {
            Err(AttachError::Starting)
        } else if name.as_str().starts_with('_') {
            Err(AttachError::Reserved(name.clone()))
        } else {
            Ok(())
        }
    }

    /// Creates the state of a network under its current attachment number.
    pub(super) fn open_network(&mut self, now: Now, name: &Arc<Name>) -> &mut Network {
        let number = self.own_attachments.get(&**name).map_or(1, |a| a.number);
        let copy = self.rng.next_u64();
        let mut network = Network::new(Arc::clone(name), number, copy, &self.config, now.mono);
        if self.signing.is_on() {
            network.begin_signing(self.signing.is_upgraded());
        }
        self.networks.entry(Arc::clone(name)).or_insert(network)
    }

    /// The networks that this node is attached to.
    pub fn networks(&self) -> Vec<NetworkInfo> {
        self.networks.values().map(|network| self.describe(network)).collect()
    }

    /// One attached network.
    pub fn network(&self, name: &Name) -> Option<NetworkInfo> {
        self.networks.get(name).map(|network| self.describe(network))
    }

    fn describe(&self, network: &Network) -> NetworkInfo {
        let count = || {
            let attached = self.attached_among(&network.name, self.presences.up());
            attached.filter(|peer| *peer != self.id).count()
        };
        let peers = network.peers.get(self.presences.changes()).map(|peers| peers.len());
        NetworkInfo {
            name: (*network.name).clone(),
            synced: self.is_in_sync(network),
            alone: matches!(network.sync, Sync::Among(_)),
            entries: network.replica.live(),
            bytes: network.replica.bytes(),
            tombstones: network.replica.tombstones(),
            aside: network.replica.aside().count(),
            hash: network.replica.hash(),
            peers: peers.unwrap_or_else(count),
        }
    }

    /// The contiguous sequence received of each writer that is exchanged.
    pub fn received(&self, name: &Name) -> Vec<(Writer, u64)> {
        let Some(network) = self.networks.get(name) else { return Vec::new() };
        let writers = network.replica.digest().writers();
        writers.map(|(writer, progress)| (*writer, progress.contiguous())).collect()
    }

    /// All networks of the cluster, with the number of attached nodes.
    pub fn known_networks(&self) -> Vec<(Name, usize)> {
        let attached = self.attachments.iter().filter(|(_, nodes)| !nodes.is_empty());
        attached.map(|(name, nodes)| (name.clone(), nodes.len())).collect()
    }

    /// The live nodes attached to a network, this one included.
    pub fn peers(&self, name: &Name) -> Vec<NodeId> {
        let (up, is_known) = (self.presences.up(), self.presences.get(self.id).is_some());
        let mut peers: Vec<NodeId> = self.attached_among(name, up).collect();
        let takes_part = self.takes_part(name, self.id);
        if let (true, Err(place)) = (is_known && takes_part, peers.binary_search(&self.id)) {
            peers.insert(place, self.id);
        }
        peers
    }

    /// The nodes among `nodes` (sorted) that are attached to a network, sorted.
    fn attached_among<'a>(
        &'a self,
        name: &Name,
        nodes: &'a [NodeId],
    ) -> impl Iterator<Item = NodeId> {
        let (all, attached) = if name.as_str() == CLUSTER_NETWORK {
            (Some(nodes), None)
        } else {
            (None, self.attachments.get(name))
        };
        let here = |node: &&NodeId| nodes.binary_search(node).is_ok();
        let attached = attached.into_iter().flat_map(|nodes| nodes.keys()).filter(here);
        all.into_iter().flatten().chain(attached).copied()
    }

    /// Whether this node's copy holds all rows that its peers hold. Without peers it does, until one
    /// appears.
    pub fn is_synced(&self, name: &Name) -> bool {
        self.networks.get(name).is_some_and(|network| self.is_in_sync(network))
    }

    pub(super) fn is_in_sync(&self, network: &Network) -> bool {
        match &network.sync {
            Sync::Behind => false,
            Sync::Among(known) => {
                let mut here = self.attached_among(&network.name, self.presences.up());
                here.all(|peer| peer == self.id || known.binary_search(&peer).is_ok())
            }
            Sync::Whole => true,
        }
    }

    /// Whether peers may treat this node's copy as complete.
    pub(super) fn is_whole(&self, name: &Name) -> bool {
        self.networks.get(name).is_some_and(|network| network.sync == Sync::Whole)
    }

    /// Handles new peers: a copy that was in sync only with the peers present back then is behind until
    /// it agrees again.
    pub(super) fn check_new_peers(&mut self, name: &Name) {
        let Some(network) = self.networks.get(name) else { return };
        if matches!(network.sync, Sync::Among(_)) && !self.is_in_sync(network) {
            self.mark_behind(name);
        }
    }

    pub(super) fn mark_behind(&mut self, name: &Name) {
        if let Some(network) = self.networks.get_mut(name) {
            (network.sync, network.doubts) = (Sync::Behind, 0);
        }
    }

    pub(super) fn set_sync(&mut self, name: &Name, sync: Sync) {
        if let Some(network) = self.networks.get_mut(name).filter(|n| n.sync != sync) {
            network.sync = sync;
            if *name == *self.cluster_name {
                self.outbox.release_early();
                self.caught_up();
            }
            self.emit(NodeEvent::Synced(name.clone()));
        }
    }

    /// The live peers of an attached network by id, this node excluded.
    pub(super) fn targets(&mut self, name: &Name) -> Arc<[NodeId]> {
        let changes = self.presences.changes();
        if let Some(known) = self.networks.get(name).and_then(|n| n.peers.get(changes)) {
            return known;
        }
        let peers: Arc<[NodeId]> =
            self.peers(name).into_iter().filter(|node| *node != self.id).collect();
        if let Some(network) = self.networks.get_mut(name) {
            network.peers.set(changes, &peers);
        }
        peers
    }

    /// The unsuspected ones among them.
    pub(super) fn alive_targets(&mut self, name: &Name) -> Arc<[NodeId]> {
        let changes = self.presences.changes();
        if let Some(known) = self.networks.get(name).and_then(|n| n.alive.get(changes)) {
            return known;
        }
        let alive = self.attached_among(name, self.presences.alive());
        let alive: Arc<[NodeId]> = alive.filter(|node| *node != self.id).collect();
        if let Some(network) = self.networks.get_mut(name) {
            network.alive.set(changes, &alive);
        }
        alive
    }

    /// Clears the cached targets after a change of attachments.
    pub(super) fn forget_targets(&mut self, name: &Name) {
        if let Some(network) = self.networks.get_mut(name) {
            network.peers.forget();
            network.alive.forget();
        }
    }

    /// Whether a node is attached to a network, as far as known here; all are attached to the cluster
    /// network.
    pub(super) fn takes_part(&self, name: &Name, node: NodeId) -> bool {
        name.as_str() == CLUSTER_NETWORK || self.attachment_of(name, node).is_some()
    }

    pub(super) fn attachment_of(
        &self,
        name: &Name,
        node: NodeId,
    ) -> Option<(Generation, AttachmentRecord)> {
        self.attachments.get(name)?.get(&node).copied()
    }

    /// Handles that a peer is not attached any more, contrary to what this node knew.
    pub(super) fn handle_not_attached(&mut self, now: Now, from: NodeId, name: &Name) {
        let waiting = self
            .networks
            .get_mut(name)
            .filter(|network| network.pull.as_ref().is_some_and(|pull| pull.from == from));
        if let Some(network) = waiting {
            network.pull = None;
            self.plan_compare(name, |schedule, _| schedule.at = now.mono);
        }
    }
}
