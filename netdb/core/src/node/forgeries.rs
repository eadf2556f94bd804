//! Checking the signatures of rows from peers, and which rows count without one.
//!
//! A node passes on only what it has checked. So whoever sends a false signature has made it, and is named.

use alloc::{sync::Arc, vec::Vec};
use core::time::Duration;

use netdb_gossip_core::{
    identity::{Name, NodeId},
    time::Now,
};

use super::{Node, signing::Since};
use crate::{
    entry::{Dot, Lifetime, Writer, manifest::Manifest},
    presence::Presence,
    view::DeleteReason,
    wire::{Batch, Unchecked, Unpacked},
};

/// How long a member is named after its last forgery.
const NAMED_FOR: Duration = Duration::from_hours(24);

/// The part of a batch that may be believed.
#[derive(Debug)]
pub(super) struct Checked {
    pub(super) network: Arc<Name>,
    pub(super) rows: Vec<Unpacked>,
    pub(super) manifests: Vec<Arc<Manifest>>,
    /// Writers of rows that were left out.
    pub(super) skipped: Vec<Writer>,
}

enum Verdict {
    Valid(Arc<Manifest>),
    /// The writer's keys are not known yet. Its rows come again by comparing, with the keys.
    Unknown,
    Forged,
}

impl Node {
    /// Unpacks and checks a batch; `None` if it is malformed or has a forgery. Also for a network that this node has just
    /// left, since others rely on it to forward the writes. `from` is `None` if the sender is not proven.
    pub(super) fn unpack(
        &mut self,
        now: Now,
        from: Option<NodeId>,
        network: &Name,
        batch: Batch,
    ) -> Option<Checked> {
        let (network, unpacked) = match self.networks.get_mut(network) {
            Some(network) => {
                let unpacked = batch.unpack_signed(|table| network.replica.intern(table));
                (Arc::clone(&network.name), unpacked)
            }
            None => (Arc::new(network.clone()), batch.unpack_signed(|table| Arc::from(table))),
        };
        self.stats.malformed += u64::from(unpacked.is_err());
        let (mut rows, unchecked) = unpacked.ok()?;
        let (mut manifests, mut skipped) = (Vec::new(), Vec::new());
        for manifest in unchecked {
            let writer = manifest.statement.writer;
            match self.check_manifest(&network, manifest, &rows) {
                Verdict::Valid(manifest) => manifests.push(manifest),
                Verdict::Unknown => skipped.push(writer),
                Verdict::Forged => return self.blame(now, from),
            }
        }
        skipped.sort_unstable();
        let mut unsigned = Vec::new();
        rows.retain(|Unpacked { entry, .. }| {
            let writer = entry.dot.writer;
            if entry.manifest().is_some() || skipped.binary_search(&writer).is_ok() {
                return entry.manifest().is_some();
            }
            let counts = self.takes_unsigned(now, &network, &writer);
            // An unsigned row is no forgery: honest peers send some after an upgrade, or if they were taken back to an older release.
            unsigned.extend((!counts).then_some(writer));
            counts
        });
        skipped.extend(unsigned);
        let own = self.keys;
        for manifest in manifests.iter().filter(|manifest| manifest.keys == own) {
            let dot = Dot { writer: manifest.statement.writer, sequence: manifest.through() };
            self.notice_own(now, &network, &dot);
        }
        Some(Checked { network, rows, manifests, skipped })
    }

    fn check_manifest(&self, name: &Name, manifest: Unchecked, rows: &[Unpacked]) -> Verdict {
        let Unchecked { statement, signature, .. } = manifest;
        let (writer, replica) = (statement.writer, self.networks.get(name).map(|n| &n.replica));
        let latest = replica.and_then(|replica| replica.digest().manifest(&writer));
        let first = rows.get(manifest.writes.clone()).and_then(<[_]>::first);
        let held = first.and_then(|first| replica?.dot(&first.entry.dot)?.manifest());
        let is_same =
            |known: &&Arc<Manifest>| (known.statement, known.signature) == (statement, signature);
        if let Some(known) = latest.into_iter().chain(held).find(is_same) {
            return Verdict::Valid(manifest.accept(known.keys, rows));
        }
        let keys = match (latest, manifest.keys) {
            (Some(latest), _) => latest.keys,
            (None, Some(keys)) if keys.node_id() == writer.node => keys,
            (None, Some(_)) => return Verdict::Forged,
            (None, None) => match self.admission(writer.node) {
                Some(admission) => admission.identity,
                None => return Verdict::Unknown,
            },
        };
        let message = statement.to_bytes(self.cluster, name);
        if self.signing.is_valid(&keys, &message, signature.as_flattened()) {
            Verdict::Valid(manifest.accept(keys, rows))
        } else {
            Verdict::Forged
        }
    }

    fn blame<T>(&mut self, now: Now, from: Option<NodeId>) -> Option<T> {
        self.stats.malformed += 1;
        if let Some(from) = from.filter(|from| self.signing.is_on() && self.admits(*from)) {
            self.signing.forgers.insert(from, now.mono);
        }
        None
    }

    /// Members that have sent this node a forged row within the last day.
    pub fn forgers(&self, now: Now) -> Vec<NodeId> {
        let lately = self.signing.forgers.iter().filter(|(_, at)| now.mono < **at + NAMED_FOR);
        lately.map(|(node, _)| *node).filter(|node| self.admits(*node)).collect()
    }

    /// Whether rows and progress of a writer count without a signature. After an upgrade, `Cluster` rows from before it do for
    /// ever. `Owner` rows do while their owner is absent, and so hides them, until all such rows are purged.
    pub(super) fn takes_unsigned(&self, now: Now, name: &Name, writer: &Writer) -> bool {
        let has_signed = |name: &Name| {
            let digest = self.networks.get(name).map(|network| network.replica.digest());
            digest.is_some_and(|digest| digest.has_signed(writer.node))
        };
        match self.signing.since {
            _ if writer.is_signing() => false,
            None => true,
            Some(Since::Founding) => false,
            Some(Since::Upgrade(_)) if writer.lifetime == Lifetime::Cluster => true,
            Some(Since::Upgrade(_)) => {
                self.is_lately_upgraded(now)
                    && !self.presences.get(writer.node).is_some_and(Presence::is_up)
                    && !has_signed(name)
                    && !has_signed(&self.cluster_name)
            }
        }
    }

    /// Notes that something unsigned was believed of a writer.
    pub(super) fn note_unsigned(&mut self, writer: &Writer) {
        if self.signing.is_on() && writer.lifetime == Lifetime::Owner {
            self.signing.unproven.insert(writer.node);
        }
    }

    /// Forgets what was believed of a node without its signature, now that it is back. It writes its rows again.
    pub(super) fn forget_unproven(&mut self, now: Now, node: NodeId) {
        if self.signing.unproven.remove(&node) {
            self.purge_presence(now, node);
        }
    }

    /// Whether a writer's rows may be held: from version 6 on, only members own rows. One that has left still says so by one.
    pub(super) fn may_write(&self, writer: &Writer) -> bool {
        !self.signing.is_on() || writer.lifetime == Lifetime::Cluster || self.may_own(writer.node)
    }

    fn may_own(&self, node: NodeId) -> bool {
        self.admits(node)
            || node == self.id
            || (!self.evictions.is_out(node) && self.has_left(node))
    }

    /// Drops the rows of failed nodes that are no members, which joiners would refuse for ever.
    pub(super) fn drop_strangers(&mut self, now: Now) {
        let failed =
            self.presences.failed().filter(|node| self.signing.is_on() && !self.may_own(*node));
        for node in failed.collect::<Vec<_>>() {
            self.drop_everywhere(now, node, DeleteReason::OwnerLeft);
        }
        let roll = &self.roll;
        self.signing.forgers.retain(|node, _| roll.contains_key(node));
    }
}
