//! The cluster's keys: making one, sealing it to each member, and installing those that are sealed to this node.
//!
//! The [rotation](super::rotation) takes a key through its steps.

use alloc::{sync::Arc, vec::Vec};
use core::time::Duration;

use netdb_gossip_core::{
    codec,
    identity::NodeId,
    keyring::{Key, KeyId, Keyring, KeyringError},
    sealed::{open_sealed, seal_to},
    time::Now,
};

use super::{MemberState, Node, NodeEvent, RotateError, timers::Timer};
use crate::{
    entry::{Entry, KeyBytes, Lifetime, RowKey},
    records::{self, AdmittedRecord, KeyRecord, KeyStage, NodeStatus},
    rendezvous,
};

/// The purpose that sealed keys are bound to.
const SEAL_CONTEXT: &[u8] = b"netdb rotation";
/// How much longer each node down the ranking waits before it takes a step itself.
pub(super) const STEP_PATIENCE: Duration = Duration::from_secs(3);
/// The most rotations that a node can have missed: records with higher epochs are ignored.
///
/// Each rotation lasts `key_retire_after` at least, a minute by default: these are two years without a
/// pause. To reach the last epoch in such steps takes 2^43 forged keys, one after the other.
const MAX_EPOCHS_MISSED: u64 = 1 << 20;
/// How far a key's epoch may be above all that a node knows. More than for a record, because the next
/// key follows the highest record that its maker believed.
pub(super) const MAX_KEY_AHEAD: u64 = 2 * MAX_EPOCHS_MISSED;

/// Forgets keys of a stored keyring that an earlier release believed although their epoch is forged.
pub(super) fn believed(mut keyring: Keyring) -> Keyring {
    keyring.forget_above(keyring.primary().epoch().saturating_add(MAX_KEY_AHEAD));
    keyring
}

impl Node {
    /// Makes the next key, and hands it to every member.
    pub(super) fn make_key(&mut self, now: Now) -> Result<(), RotateError> {
        // Only the newest key is rotated to.
        let epoch = self.highest_epoch().checked_add(1).ok_or(RotateError::NoEpochLeft)?;
        // The new key is sealed to admitted nodes only, so this node has to be one to open it.
        if !self.admitted.contains(&self.id) {
            return Err(RotateError::NotAdmitted);
        }
        let key = Key::generate(epoch, self.gossip.entropy());
        let depth = self.evictions.depth();
        let secret =
            if self.proves() { codec::encode(&(&key, depth)) } else { codec::encode(&key) };
        let record = |node: NodeId| Some((node, self.admission(node)?));
        // Absent nodes fetch the keyring when they return.
        let is_absent = |node| self.absences.records.contains_key(&node) && !self.is_here(node);
        let present = self.counted().filter(|node| !is_absent(*node));
        let admitted: Vec<(NodeId, AdmittedRecord)> = present.filter_map(record).collect();
        for (node, record) in admitted {
            let sealed = seal_to(&record.identity, SEAL_CONTEXT, &secret, self.gossip.entropy());
            if let Ok(sealed) = sealed {
                let row = records::sealed_key_row(key.id(), node);
                self.write_record(now, records::SEALED_KEYS, &row, Some(sealed));
            }
        }
        self.write_stage(now, key.id(), epoch, KeyStage::Install, depth);
        self.timers.set(now.mono, Timer::Keys);
        Ok(())
    }

    /// The highest epoch that is announced or held.
    pub(super) fn highest_epoch(&self) -> u64 {
        let told = self.newest_key().map_or(0, |(_, record)| record.epoch);
        told.max(self.gossip.keyring().highest_epoch())
    }

    /// Writes the stage of a key, made when its maker knew evictions of this `depth`.
    pub(super) fn write_stage(
        &mut self,
        now: Now,
        id: KeyId,
        epoch: u64,
        stage: KeyStage,
        depth: u64,
    ) {
        let known = self.key_records().into_iter().find(|(known, _)| *known == id);
        let made_at = known.map_or(self.cluster_time(now).0, |(_, record)| record.made_at);
        let record = KeyRecord { epoch, stage, made_at };
        let value = self.encode_proven(&record, &depth);
        self.write_record(now, records::KEYS, &id.0, Some(value));
    }

    /// The depth of the evictions that the maker of a key knew. Any member can write the row of the key,
    /// so what is sealed with the key itself comes first.
    pub(super) fn depth_of_key(&self, id: KeyId) -> u64 {
        if !self.evictions.is_empty()
            && let Some((_, depth)) = self.unseal(id)
        {
            return depth;
        }
        let row = RowKey::shared(records::KEYS, &id.0);
        let entry = self.networks.get(&*self.cluster_name).and_then(|n| n.replica.get(&row));
        let value = entry.and_then(|entry| entry.value.as_deref());
        let decoded = value.map(records::decode_with::<KeyRecord, u64>);
        decoded.and_then(Result::ok).and_then(|(_, depth)| depth).unwrap_or(0)
    }

    /// Live rows of one of the node's own tables.
    pub(super) fn record_rows(&self, table: &str) -> Vec<Arc<Entry>> {
        let Some(cluster) = self.networks.get(&*self.cluster_name) else { return Vec::new() };
        let start = RowKey {
            table: table.into(),
            lifetime: Lifetime::Owner,
            key: KeyBytes::default(),
            owner: NodeId::default(),
        };
        let rows = cluster.replica.rows_from(core::ops::Bound::Included(&start));
        rows.take_while(|e| &*e.row.table == table).filter(|e| !e.is_tombstone()).cloned().collect()
    }

    pub(super) fn key_records(&self) -> Vec<(KeyId, KeyRecord)> {
        let record = |entry: &Arc<Entry>| {
            let id = KeyId((*entry.row.key).try_into().ok()?);
            Some((id, records::decode(entry.value.as_ref()?).ok()?))
        };
        self.record_rows(records::KEYS).iter().filter_map(record).collect()
    }

    /// The newest announced key. Epochs grow by one, so one far above all known keys is forged.
    pub(super) fn newest_key(&self) -> Option<(KeyId, KeyRecord)> {
        let believable = self.gossip.keyring().highest_epoch().saturating_add(MAX_EPOCHS_MISSED);
        let records = self.key_records().into_iter().filter(|(_, r)| r.epoch <= believable);
        records.max_by_key(|(id, record)| (record.epoch, *id))
    }

    /// How long this node waits for the nodes that rank before it for a key, or for another decision.
    pub(super) fn turn_delay(&self, about: &[u8]) -> Duration {
        self.turn_delay_among(about, self.live())
    }

    /// The same where only these nodes decide.
    pub(super) fn turn_delay_among(
        &self,
        about: &[u8],
        nodes: impl Iterator<Item = NodeId>,
    ) -> Duration {
        let own = rendezvous::bid(about, &self.id);
        let before = nodes.filter(|node| rendezvous::bid(about, node) > own).count();
        STEP_PATIENCE * u32::try_from(before).unwrap_or(u32::MAX)
    }

    /// Live admitted nodes, and this one. Nobody waits for others: they get no keys.
    pub(super) fn live(&self) -> impl Iterator<Item = NodeId> {
        let live = self.presences.iter().filter(|(node, p)| {
            **node == self.id
                || (matches!(p.state(), MemberState::Alive | MemberState::Suspect)
                    && self.admitted.contains(node))
        });
        live.map(|(node, _)| *node)
    }

    /// Whether any other node is alive.
    pub(super) fn has_live_peers(&self) -> bool {
        self.live().nth(1).is_some()
    }

    /// Stores and publishes the keyring if it changed.
    pub(super) fn keyring_changed(&mut self, now: Now, before: &Keyring) {
        if self.gossip.keyring() != before {
            if self.gossip.keyring().iter().any(|key| before.get(key.id()).is_none()) {
                // This node did lack a key, which explains the packets that it could not read.
                self.exchanges.unproven.0 = 0;
            }
            self.disk.put_keyring(self.gossip.keyring());
            if !self.is_leaving() {
                self.publish_self(now, NodeStatus::Active);
            }
            self.emit(NodeEvent::Keys);
        }
    }

    /// A key that was sealed to this node, and the depth of the evictions that its maker knew.
    pub(super) fn unseal(&self, id: KeyId) -> Option<(Key, u64)> {
        let row = records::sealed_key_row(id, self.id);
        let cluster = self.networks.get(&*self.cluster_name)?;
        let row = RowKey::shared(records::SEALED_KEYS, &row);
        let sealed = cluster.replica.get(&row)?.value.clone()?;
        let secret = open_sealed(&self.identity, SEAL_CONTEXT, &sealed).ok()?;
        let (key, depth): (Key, _) = codec::decode_prefix(&secret).ok()?;
        let depth = if depth.is_empty() { 0 } else { codec::decode(depth).ok()? };
        (key.id() == id).then_some((key, depth))
    }

    /// Installs the announced keys that are sealed to this node.
    pub(super) fn install_sealed(&mut self) {
        let believable = self.gossip.keyring().highest_epoch().saturating_add(MAX_KEY_AHEAD);
        for (id, _) in self.key_records() {
            // A key that was made after an eviction has to wait for that news: this node would hand it on.
            if self.gossip.keyring().get(id).is_none()
                && let Some((key, depth)) = self.unseal(id)
                && depth <= self.evictions.depth()
                && key.epoch() <= believable
            {
                install(self.gossip.keyring_mut(), key);
            }
        }
    }
}

/// In a full keyring, the oldest key makes room: unfinished rotations must not keep out the next one.
fn install(keyring: &mut Keyring, key: Key) {
    if keyring.install(key.clone()) == Err(KeyringError::Full)
        && let Some(oldest) = keyring.iter().skip(1).last().map(Key::id)
    {
        let _ = keyring.remove(oldest);
        let _ = keyring.install(key);
    }
}
