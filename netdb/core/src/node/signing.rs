//! Signing this node's writes, from version 6 of the protocol on.
//!
//! A write takes effect here at once, and is signed when it leaves: together with the others that share its message. Must never
//! hand out an own row without [`Node::sign_waiting`] before.

use alloc::{
    boxed::Box,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    vec::Vec,
};
use core::time::Duration;

use netdb_gossip_core::{
    authority::is_signed,
    identity::{Name, NodeId, PublicIdentity},
    packet::SIGNED_SINCE,
    time::{Now, Time, Wall},
};
use serde::{Deserialize, Serialize};

use super::{Node, Phase};
use crate::{
    entry::{
        Entry, Lifetime, RowKey, Writer,
        manifest::{self, Lists, MAX_NEWS, Manifest, Statement},
    },
    hash::Hash,
    inventory::Tree,
    records,
    wire::{BatchBuilder, KEYS_COST, MANIFEST_COST},
};

/// The table of tombstones that are written only for their signature.
const SIGNING: &str = "_signing";

/// Stands in for Ed25519, for simulators: real signatures take most of the time of a thousand nodes. It works out the
/// signature that the owner of these keys makes for a message.
pub type StandInSignature = fn(&PublicIdentity, &[u8]) -> [u8; 64];

/// Since when a cluster signs its rows. It is kept on disk and handed to joiners, since any member can change a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Since {
    /// It has no unsigned rows.
    Founding,
    /// It has unsigned rows from before this cluster time.
    Upgrade(Wall),
}

/// A node's state for signing and checking rows.
#[derive(Debug, Default)]
pub(super) struct Signing {
    pub(super) since: Option<Since>,
    stand_in: Option<StandInSignature>,
    /// Networks with own writes that are not signed yet.
    waiting: BTreeSet<Arc<Name>>,
    /// Absent nodes of which unsigned rows were believed.
    pub(super) unproven: BTreeSet<NodeId>,
    /// Members that have sent a forged row, and when they did last.
    pub(super) forgers: BTreeMap<NodeId, Time>,
}

impl Signing {
    pub(super) fn new(since: Option<Since>) -> Self {
        Self { since, ..Self::default() }
    }

    pub(super) fn is_on(&self) -> bool {
        self.since.is_some()
    }

    pub(super) fn is_upgraded(&self) -> bool {
        matches!(self.since, Some(Since::Upgrade(_)))
    }

    pub(super) fn is_valid(&self, keys: &PublicIdentity, message: &[u8], signature: &[u8]) -> bool {
        match self.stand_in {
            Some(stand_in) => stand_in(keys, message) == signature,
            None => is_signed(&keys.sign, message, signature),
        }
    }
}

/// This node's writes in one network.
#[derive(Debug, Default)]
pub(super) struct OwnWrites {
    unsigned: Vec<Arc<Entry>>,
    /// Its live `Owner` rows, the unsigned ones included.
    inventory: Tree,
}

impl Node {
    /// Replaces how rows are signed, for simulators (see [`StandInSignature`]).
    pub fn set_signature(&mut self, stand_in: StandInSignature) {
        self.signing.stand_in = Some(stand_in);
    }

    /// Notes a write of this node, and the one that it replaces.
    pub(super) fn sign_later(&mut self, name: &Arc<Name>, entry: &Arc<Entry>, old: Option<&Entry>) {
        let network = self.networks.get_mut(name).filter(|_| self.signing.is_on());
        let Some(own) = network.map(|network| &mut network.own) else { return };
        if own.unsigned.is_empty() {
            self.signing.waiting.insert(Arc::clone(name));
        }
        own.unsigned.push(Arc::clone(entry));
        if entry.row.lifetime == Lifetime::Owner {
            if let Some(old) = old.filter(|old| old.dot.writer == entry.dot.writer) {
                own.inventory.set(old.dot.sequence, None);
            }
            let (sequence, hash) = entry.leaf();
            own.inventory.set(sequence, Some(hash).filter(|_| !entry.is_tombstone()));
        }
    }

    /// Signs all writes of this node that are not signed yet, with one manifest for each packet.
    pub(super) fn sign_waiting(&mut self) {
        for name in core::mem::take(&mut self.signing.waiting) {
            self.sign_waiting_in(&name, self.packet_room(&name));
        }
    }

    /// Signs this node's unsigned writes in one network, with one manifest for each `room` bytes.
    pub(super) fn sign_waiting_in(&mut self, name: &Name, room: usize) {
        let Some(network) = self.networks.get_mut(name) else { return };
        let is_owned = |entry: &Arc<Entry>| entry.row.lifetime == Lifetime::Owner;
        let (owned, shared): (Vec<_>, Vec<_>) = network.own.unsigned.drain(..).partition(is_owned);
        let inventory = owned.last().map(|last| network.own.inventory.root(last.dot.sequence));
        let name = Arc::clone(&network.name);
        self.sign_all(&name, &owned, inventory, room);
        self.sign_all(&name, &shared, None, room);
    }

    /// Signs writes of one writer, `room` bytes at a time. The inventory is that after the last one.
    fn sign_all(
        &mut self,
        name: &Arc<Name>,
        mut writes: &[Arc<Entry>],
        inventory: Option<Hash>,
        room: usize,
    ) {
        while !writes.is_empty() {
            let (packet, rest) = writes.split_at(fitting(writes, room));
            let Some(last) = packet.last().map(|last| last.dot) else { return };
            let inventory = inventory.filter(|_| rest.is_empty());
            self.sign(name, (last.writer, last.sequence), packet, inventory);
            writes = rest;
        }
    }

    fn sign(
        &mut self,
        name: &Arc<Name>,
        end: (Writer, u64),
        entries: &[Arc<Entry>],
        inventory: Option<Hash>,
    ) {
        let (manifest, (writer, _)) = (self.manifest_for(name, end, entries, inventory), end);
        let Some(network) = self.networks.get_mut(name) else { return };
        network.replica.digest_mut().note_manifest(&manifest);
        if writer.lifetime == Lifetime::Cluster {
            self.unsaved.insert((Arc::clone(name), writer));
            if network.replica.holds_any_of(&manifest) {
                self.disk.put_manifest(name, &manifest);
            }
        }
    }

    /// Makes the manifest of some writes, and gives it to them.
    pub(super) fn manifest_for(
        &self,
        name: &Name,
        (writer, through): (Writer, u64),
        entries: &[Arc<Entry>],
        inventory: Option<Hash>,
    ) -> Arc<Manifest> {
        let leaves: Box<[_]> = entries.iter().map(|entry| entry.leaf()).collect();
        let statement = Statement { writer, through, news: manifest::news(&leaves), inventory };
        let (message, keys) = (statement.to_bytes(self.cluster, name), self.keys);
        let signed = match self.signing.stand_in {
            Some(stand_in) => stand_in(&keys, &message),
            None => self.identity.sign(&message),
        };
        let signature = signed.as_chunks().0.try_into().unwrap_or_default();
        let manifest =
            Arc::new(Manifest { statement, signature, keys, lists: Lists::News, leaves });
        for entry in entries {
            entry.set_manifest(&manifest);
        }
        manifest
    }

    /// Signs what this node stored without a signature: as the founder, or just before it was killed.
    pub(super) fn sign_stored(&mut self, now: Now) {
        for name in self.networks.keys().cloned().collect::<Vec<_>>() {
            let Some(replica) = self.networks.get(&name).map(|n| &n.replica) else { continue };
            let own = replica.digest().writers_of(self.id).filter(|(writer, _)| {
                writer.lifetime == Lifetime::Cluster && !self.takes_unsigned(now, &name, writer)
            });
            let own = own.map(|(writer, progress)| {
                let held = replica.dots(writer, 0, u64::MAX);
                let unsigned: Vec<_> = held.filter(|entry| !entry.is_signed()).cloned().collect();
                let last = unsigned.last().map_or(0, |last| last.dot.sequence);
                // Its last writes may be replaced already.
                let is_proven = last.max(progress.signed_through()) >= progress.contiguous();
                (unsigned, (!is_proven).then_some((*writer, progress.contiguous())))
            });
            for (unsigned, end) in own.collect::<Vec<_>>() {
                self.sign_all(&name, &unsigned, None, self.packet_room(&name));
                if let Some(end) = end {
                    self.sign(&name, end, &[], None);
                }
            }
        }
    }

    /// Begins to sign when a running cluster reaches that version. This node's rows and tombstones are written again, so that
    /// others have a signature for each. Watchers see no event, since no value changes.
    pub(super) fn begin_signing(&mut self, now: Now) {
        if self.signing.is_on() || self.protocol_version().min(self.versions.speaks) < SIGNED_SINCE
        {
            return;
        }
        let since = Since::Upgrade(self.cluster_time(now));
        self.signing.since = Some(since);
        self.disk.put_signing(since);
        let generation = self.gossip.me().generation;
        for name in self.networks.keys().cloned().collect::<Vec<_>>() {
            let Some(network) = self.networks.get_mut(&name) else { continue };
            network.begin_signing(true);
            if matches!(self.phase, Phase::Leaving { .. }) {
                continue;
            }
            let owner = network.writer(self.id, generation, Lifetime::Owner);
            let held = network.replica.dots(&owner, 0, u64::MAX);
            let (tombstones, live): (Vec<_>, Vec<_>) =
                held.cloned().partition(|e| e.is_tombstone());
            // Others believe a writer's progress only up to a manifest.
            let needs_one = network.written(Lifetime::Owner) > 0 && live.is_empty();
            self.write_again(now, &name, tombstones);
            self.write_again(now, &name, self.own_rows(&name, generation));
            if let Some(table) = Name::new(SIGNING).ok().filter(|_| needs_one) {
                let row = RowKey::of(&table, Lifetime::Owner, records::SELF_KEY, self.id);
                let _ = self.write_row(now, &name, row, None, None);
            }
        }
        self.publish_signing(now);
    }

    /// Whether unsigned `Owner` rows may still be around.
    pub(super) fn is_lately_upgraded(&self, now: Now) -> bool {
        let until = |at: Wall| at + self.config.purge_failed_after * 2;
        matches!(self.signing.since, Some(Since::Upgrade(at)) if self.cluster_time(now) < until(at))
    }

    /// Signs a `Cluster` write, whose manifest others keep on disk: they know after a restart too that this node signs. A
    /// tombstone is enough for that, and leaves no row.
    pub(super) fn publish_signing(&mut self, now: Now) {
        if self.is_lately_upgraded(now) {
            let id = self.id;
            self.write_record(now, SIGNING, &id.0, None);
        }
    }
}

/// How many of these writes share a manifest: those that fit `room` bytes, and at least one.
fn fitting(writes: &[Arc<Entry>], room: usize) -> usize {
    let is_first = writes.first().is_some_and(|first| first.dot.sequence == 1);
    let reserved = MANIFEST_COST + if is_first { KEYS_COST } else { 0 };
    let mut packet = BatchBuilder::new(room.saturating_sub(reserved));
    // An admission has to fit an introduction by itself.
    let fits = |entry: &&Arc<Entry>| {
        &*entry.row.table != records::ADMITTED && packet.add(entry, Duration::ZERO)
    };
    if writes.len() == 1 { 1 } else { writes.iter().take(MAX_NEWS).take_while(fits).count().max(1) }
}
