//! Key rotation: install, use, remove, each step after every live node has confirmed the one before.
//!
//! The state is in tables of the cluster network, so any node can continue a rotation. The node that
//! ranks first for the key (by rendezvous hashing over the live nodes) takes the next step; if it does
//! not, the next in rank does.

use alloc::{sync::Arc, vec::Vec};
use core::{net::SocketAddr, time::Duration};

use netdb_gossip_core::{
    codec,
    identity::NodeId,
    keyring::{Key, KeyId, Keyring},
    sealed::{open_sealed, seal_to},
    time::{Now, Time, micros},
};

use super::{
    KeyInfo, KeysInfo, MemberState, Node, NodeEvent, RotateError, RotationStep, timers::Timer,
};
use crate::{
    entry::{Entry, KeyBytes, Lifetime, RowKey},
    records::{self, AdmittedRecord, KeyRecord, KeyStage, NodeStatus},
    rendezvous,
    wire::{Batch, Message},
};

/// The purpose that sealed keys are bound to.
const SEAL_CONTEXT: &[u8] = b"netdb rotation";
/// How much longer each node down the ranking waits before it takes a step itself.
const STEP_PATIENCE: Duration = Duration::from_secs(3);
/// The least time between two requests for a keyring.
const ASK_EVERY: Duration = Duration::from_millis(500);
/// How often all live nodes together contact a failed node that lacks the current key.
const CONTACT_EVERY: Duration = Duration::from_secs(2);
/// The longest pause between such attempts of one node.
const CONTACT_EVERY_MAX: Duration = Duration::from_mins(5);
/// How often the keyring is checked without a particular reason.
const IDLE_CHECK: Duration = Duration::from_secs(30);
/// How long a new key may be held by no live node before another rotation may begin.
const ABANDONED_AFTER: Duration = Duration::from_mins(2);
/// The most rotations that a node can have missed: records with higher epochs are ignored.
///
/// Each rotation lasts `key_retire_after` at least, a minute by default: these are two years without a
/// pause. To reach the last epoch in such steps takes 2^43 forged keys, one after the other.
const MAX_EPOCHS_MISSED: u64 = 1 << 20;
/// How far a key's epoch may be above all that a node knows. More than for a record, because the next
/// key follows the highest record that its maker believed.
const MAX_KEY_AHEAD: u64 = 2 * MAX_EPOCHS_MISSED;
/// The most keyrings exchanged because of packets under unknown keys, within [`UNPROVEN_PERIOD`], that
/// taught neither side anything.
///
/// Anybody can send such a packet in a member's name, and an exchange takes up to a megabyte. Honest
/// packets lead there when one side has missed a rotation, and then the exchange is worth it.
pub(super) const MAX_UNPROVEN: u32 = 8;
/// The time after which such exchanges are forgotten.
const UNPROVEN_PERIOD: Duration = Duration::from_mins(5);
/// The most bytes of admission rows sent with a keyring.
pub(super) const ADMITTED_BUDGET: usize = 512 * 1024;

/// Forgets keys of a stored keyring that an earlier release believed although their epoch is forged.
pub(super) fn believed(mut keyring: Keyring) -> Keyring {
    keyring.forget_above(keyring.primary().epoch().saturating_add(MAX_KEY_AHEAD));
    keyring
}

/// This node's view of the rotation.
#[derive(Debug, Default)]
pub(super) struct Rotation {
    /// The newest key and its stage, and when this node learnt of them.
    stage: Option<(KeyId, KeyStage, Time)>,
    /// A key that is dated in the future, and the cluster time at which this node noticed that.
    misdated: Option<(KeyId, u64)>,
    asked_at: Option<Time>,
    /// When this node last contacted failed nodes that lack the current key.
    contacted_at: Option<Time>,
    /// Exchanges because of packets under unknown keys that were of no use so far, and since when.
    unproven: (u32, Time),
}

impl Node {
    /// Begins a rotation to a new key.
    ///
    /// # Errors
    /// See [`RotateError`].
    pub fn rotate(&mut self, now: Now) -> Result<(), RotateError> {
        if self.is_starting() {
            return Err(RotateError::Starting);
        }
        let newest = self.newest_key().map(|(_, record)| record);
        let under_way = newest.is_some_and(|record| record.stage != KeyStage::RemoveOlder);
        if under_way && !self.is_abandoned(now) {
            return Err(RotateError::UnderWay);
        }
        self.make_key(now)
    }

    /// Makes the next key, and hands it to every member.
    pub(super) fn make_key(&mut self, now: Now) -> Result<(), RotateError> {
        // Above every announced and every held epoch, since only the newest key is rotated to.
        let told = self.newest_key().map_or(0, |(_, record)| record.epoch);
        let highest = told.max(self.gossip.keyring().highest_epoch());
        let epoch = highest.checked_add(1).ok_or(RotateError::NoEpochLeft)?;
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

    /// Writes the stage of a key, made when its maker knew evictions of this `depth`.
    fn write_stage(&mut self, now: Now, id: KeyId, epoch: u64, stage: KeyStage, depth: u64) {
        let known = self.key_records().into_iter().find(|(known, _)| *known == id);
        let made_at = known.map_or(self.cluster_time(now).0, |(_, record)| record.made_at);
        let record = KeyRecord { epoch, stage, made_at };
        let value = self.encode_proven(&record, &depth);
        self.write_record(now, records::KEYS, &id.0, Some(value));
    }

    /// The depth of the evictions that the maker of a key knew. Any member can write the row of the key,
    /// so what is sealed with the key itself comes first.
    fn depth_of_key(&self, id: KeyId) -> u64 {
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

    fn key_records(&self) -> Vec<(KeyId, KeyRecord)> {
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

    /// Whether the newest key was announced a while ago and no live node holds it: its maker ended
    /// before handing it out.
    fn is_abandoned(&self, now: Now) -> bool {
        let Some((id, KeyStage::Install, since)) = self.rotation.stage else { return false };
        let holds = |node: &NodeId| {
            self.presences.record(*node).is_some_and(|record| record.keys.contains(&id))
        };
        now.mono >= since + ABANDONED_AFTER && !self.live().any(|node| holds(&node))
    }

    /// How long this node waits for the nodes that rank before it for a key, or for another decision.
    pub(super) fn turn_delay(&self, about: &[u8]) -> Duration {
        let own = rendezvous::bid(about, &self.id);
        let before = self.live().filter(|node| rendezvous::bid(about, node) > own).count();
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
    fn has_live_peers(&self) -> bool {
        self.live().nth(1).is_some()
    }

    /// Applies the rotation's state, takes the next step if it is this node's turn, and begins a
    /// rotation that is due.
    pub(super) fn keys_due(&mut self, now: Now) {
        if self.is_leaving() {
            return;
        }
        self.apply_rotation(now);
        self.advance_rotation(now);
        self.correct_token_term(now);
        self.ask_if_isolated(now);
        self.contact_outdated(now);
        self.timers.set(now.mono + IDLE_CHECK, Timer::Keys);
    }

    fn apply_rotation(&mut self, now: Now) {
        let before = self.gossip.keyring().clone();
        let believable = before.highest_epoch().saturating_add(MAX_KEY_AHEAD);
        let records = self.key_records();
        for (id, _) in &records {
            // A key that was made after an eviction has to wait for that news: this node would hand it on.
            if self.gossip.keyring().get(*id).is_none()
                && let Some((key, depth)) = self.unseal(*id)
                && depth <= self.evictions.depth()
                && key.epoch() <= believable
            {
                let _ = self.gossip.keyring_mut().install(key);
            }
        }
        if let Some((id, record)) = self.newest_key() {
            self.apply_stage(now, id, record.stage);
            if self.gossip.keyring().get(id).is_none() {
                self.ask_anyone(now);
            }
        }
        self.keyring_changed(now, &before);
    }

    fn apply_stage(&mut self, now: Now, id: KeyId, stage: KeyStage) {
        if self.rotation.stage.is_none_or(|(key, known, _)| (key, known) != (id, stage)) {
            self.rotation.stage = Some((id, stage, now.mono));
            self.emit(NodeEvent::Keys);
        }
        let keyring = self.gossip.keyring_mut();
        if stage >= KeyStage::Use && keyring.get(id).is_some() {
            // Refused if a higher key is in use already; the step is obsolete then.
            let _ = keyring.use_key(id);
        }
        if stage == KeyStage::RemoveOlder && keyring.primary().id() == id {
            let rank = keyring.primary().rank();
            let older: Vec<KeyId> =
                keyring.iter().filter(|key| key.rank() < rank).map(Key::id).collect();
            for key in older {
                let _ = keyring.remove(key);
            }
        }
    }

    /// Stores and publishes the keyring if it changed.
    fn keyring_changed(&mut self, now: Now, before: &Keyring) {
        if self.gossip.keyring() != before {
            if self.gossip.keyring().iter().any(|key| before.get(key.id()).is_none()) {
                // This node did lack a key, which explains the packets that it could not read.
                self.rotation.unproven.0 = 0;
            }
            self.disk.put_keyring(self.gossip.keyring());
            if !self.is_leaving() {
                self.publish_self(now, NodeStatus::Active);
            }
            self.emit(NodeEvent::Keys);
        }
    }

    /// A key that was sealed to this node, and the depth of the evictions that its maker knew.
    fn unseal(&self, id: KeyId) -> Option<(Key, u64)> {
        let row = records::sealed_key_row(id, self.id);
        let cluster = self.networks.get(&*self.cluster_name)?;
        let row = RowKey::shared(records::SEALED_KEYS, &row);
        let sealed = cluster.replica.get(&row)?.value.clone()?;
        let secret = open_sealed(&self.identity, SEAL_CONTEXT, &sealed).ok()?;
        let (key, depth): (Key, _) = codec::decode_prefix(&secret).ok()?;
        let depth = if depth.is_empty() { 0 } else { codec::decode(depth).ok()? };
        (key.id() == id).then_some((key, depth))
    }

    fn advance_rotation(&mut self, now: Now) {
        let Some((id, record)) = self.newest_key() else { return };
        let Some((_, _, since)) = self.rotation.stage else { return };
        let depth = self.depth_of_key(id);
        if self.proves() && depth < self.evictions.depth() {
            // Its maker did not know of an eviction, so somebody who is out may have it.
            let at = since.max(self.evictions.since()) + STEP_PATIENCE + self.turn_delay(&id.0);
            if now.mono >= at {
                let _ = self.make_key(now);
            } else {
                self.timers.set(at, Timer::Keys);
            }
            return;
        }
        let (stage, after) = match record.stage {
            KeyStage::Install => (KeyStage::Use, Duration::ZERO),
            KeyStage::Use => (KeyStage::RemoveOlder, self.config.key_retire_after),
            KeyStage::RemoveOlder => {
                self.begin_if_due(now, id, record.made_at);
                return;
            }
        };
        let at = since + after + self.turn_delay(&id.0);
        if now.mono < at {
            self.timers.set(at, Timer::Keys);
        } else if self.is_abandoned(now) {
            let _ = self.rotate(now);
        } else if self.unconfirmed_by(id, record.stage).is_empty() {
            self.write_stage(now, id, record.epoch, stage, depth);
            if stage == KeyStage::RemoveOlder {
                self.clear_sealed(now, id);
            }
            self.timers.set(now.mono, Timer::Keys);
        }
    }

    /// Deletes the rows of all keys but `id`.
    fn clear_sealed(&mut self, now: Now, id: KeyId) {
        for entry in self.record_rows(records::SEALED_KEYS) {
            if !entry.row.key.starts_with(&id.0) {
                self.write_record(now, records::SEALED_KEYS, &entry.row.key, None);
            }
        }
        for (key, _) in self.key_records().into_iter().filter(|(key, _)| *key != id) {
            self.write_record(now, records::KEYS, &key.0, None);
        }
    }

    fn begin_if_due(&mut self, now: Now, id: KeyId, made_at: u64) {
        let Some(every) = self.config.key_rotation else { return };
        let time = self.cluster_time(now).0;
        let left = |due: u64| due.saturating_sub(time);
        let noticed = self.rotation.misdated.take().filter(|(key, at)| *key == id && *at <= time);
        let due = if self.is_yet_to_come(now, made_at) {
            // A clock was set back, so the key's age is unknown.
            self.rotation.misdated.insert(noticed.unwrap_or((id, time))).1
        } else {
            made_at.saturating_add(micros(every))
        };
        // Later than the next idle check: leave it to that, since the clock may be corrected meanwhile.
        if left(due) > micros(IDLE_CHECK) {
            return;
        }
        let left = left(due.saturating_add(micros(self.turn_delay(&id.0))));
        if left == 0 {
            let _ = self.rotate(now);
        } else {
            self.timers.set(now.mono + Duration::from_micros(left), Timer::Keys);
        }
    }

    /// Live nodes that have not confirmed a step.
    fn unconfirmed_by(&self, id: KeyId, stage: KeyStage) -> Vec<NodeId> {
        let confirmed = |node: &NodeId| {
            if *node == self.id {
                return match stage {
                    KeyStage::Install => self.gossip.keyring().get(id).is_some(),
                    KeyStage::Use => self.gossip.keyring().primary().id() == id,
                    KeyStage::RemoveOlder => self.gossip.keyring().iter().count() == 1,
                };
            }
            self.presences.record(*node).is_some_and(|record| match stage {
                KeyStage::Install => record.keys.contains(&id),
                KeyStage::Use => record.primary == id,
                KeyStage::RemoveOlder => record.keys == [id],
            })
        };
        self.live().filter(|node| !confirmed(node)).collect()
    }

    /// Handles a packet under an unknown key: either side may have missed a rotation. They exchange
    /// keyrings over a stream, where each proves its identity.
    pub(super) fn unknown_key(&mut self, now: Now, from: SocketAddr) {
        let Some(node) = self.last_at(from) else { return };
        let (count, since) = self.rotation.unproven;
        if count == 0 || now.mono >= since + UNPROVEN_PERIOD {
            self.rotation.unproven = (0, now.mono);
        } else if count >= MAX_UNPROVEN {
            self.stats.unproven_ignored += 1;
            return;
        }
        if self.ask_keys(now, node) {
            self.rotation.unproven.0 += 1;
        }
    }

    /// Exchanges keyrings with a node, unless that was just done with any.
    pub(super) fn ask_keys(&mut self, now: Now, node: NodeId) -> bool {
        if self.rotation.asked_at.is_some_and(|at| now.mono < at + ASK_EVERY) {
            return false;
        }
        self.rotation.asked_at = Some(now.mono);
        self.send_keys(node);
        self.send_on_stream(node, crate::wire::encode(&Message::KeysWanted))
    }

    fn ask_anyone(&mut self, now: Now) {
        let peers: Vec<NodeId> = self.live().filter(|node| *node != self.id).collect();
        if let Some(peer) = self.pick(&peers) {
            self.ask_keys(now, peer);
        }
        self.timers.set(now.mono + ASK_EVERY * 2, Timer::Keys);
    }

    /// Asks stored peers for their keyring if none is alive: they may have rotated it meanwhile.
    fn ask_if_isolated(&mut self, now: Now) {
        if self.has_live_peers() {
            return;
        }
        let peers: Vec<NodeId> =
            self.saved_peers.iter().map(|m| m.id).filter(|node| *node != self.id).collect();
        if let Some(peer) = self.pick_to_call(&peers) {
            self.ask_keys(now, peer);
            self.timers.set(now.mono + ASK_EVERY * 4, Timer::Keys);
        }
    }

    /// Sends the keyring to failed nodes that lack the current key: they can't read this node's
    /// announcements, and may be back without a live node to ask. All live nodes together do this about
    /// every two seconds.
    fn contact_outdated(&mut self, now: Now) {
        let primary = self.gossip.keyring().primary().id();
        let lacks = |node: &NodeId| {
            self.presences.record(*node).is_none_or(|record| !record.keys.contains(&primary))
        };
        let admitted = |node: &NodeId| self.admitted.contains(node);
        let outdated: Vec<NodeId> =
            self.presences.failed().filter(admitted).filter(lacks).collect();
        if outdated.is_empty() {
            return;
        }
        let live = u32::try_from(self.live().count()).unwrap_or(u32::MAX);
        let every = CONTACT_EVERY.saturating_mul(live).min(CONTACT_EVERY_MAX);
        let at = self.rotation.contacted_at.map_or(now.mono + every, |called| called + every);
        if now.mono < at {
            self.rotation.contacted_at.get_or_insert(now.mono);
            self.timers.set(at, Timer::Keys);
            return;
        }
        self.rotation.contacted_at = Some(now.mono);
        if let Some(node) = self.pick(&outdated) {
            self.ask_keys(now, node);
        }
        self.timers.set(now.mono + every, Timer::Keys);
    }

    /// Sends the keyring to an admitted node, together with the admission rows.
    pub(super) fn send_keys(&mut self, to: NodeId) {
        if !self.admitted.contains(&to) {
            return;
        }
        // Evictions travel ahead of the keys that were made for them: the receiver may hand these on.
        self.tell_evictions(to);
        let admitted = self.admitted_batch();
        let keyring = self.gossip.keyring().clone();
        self.send_on_stream(to, crate::wire::encode(&Message::Keys { keyring, admitted }));
    }

    /// The admission rows, as many as fit.
    pub(super) fn admitted_batch(&self) -> Batch {
        let mut batch = self.batch_with_version(ADMITTED_BUDGET);
        for entry in self.record_rows(records::ADMITTED) {
            if !batch.add(&entry, Duration::ZERO) {
                break;
            }
        }
        batch.finish()
    }

    pub(super) fn handle_keys(
        &mut self,
        now: Now,
        from: NodeId,
        mut keyring: Keyring,
        admitted: Batch,
    ) {
        let cluster = Arc::clone(&self.cluster_name);
        if !self.is_too_young_for(from)
            && let Some((name, rows)) = self.unpack(&cluster, admitted)
        {
            self.handle_rows(now, from, &name, rows);
        }
        let before = self.gossip.keyring().clone();
        let believable = before.highest_epoch().saturating_add(MAX_KEY_AHEAD);
        if keyring.primary().epoch() > believable {
            self.stats.malformed += 1;
            return;
        }
        keyring.forget_above(believable);
        let held = self.gossip.keyring();
        let mut new = keyring.iter().map(Key::id).filter(|id| held.get(*id).is_none());
        if new.any(|id| self.unseal(id).is_some_and(|(_, depth)| depth > self.evictions.depth())) {
            // The evictions that it was made for got lost on the way. They come again, and so does it.
            return;
        }
        self.gossip.keyring_mut().merge(&keyring);
        self.keyring_changed(now, &before);
        self.timers.set(now.mono, Timer::Keys);
        if keyring != before {
            // One side had missed something: the exchange was not in vain.
            self.rotation.unproven.0 = self.rotation.unproven.0.saturating_sub(1);
        }
        if *self.gossip.keyring() != before {
            // Writes sealed with a key that this node lacked were lost to it, as in a partition.
            self.compare_returned(now, from);
        }
        if !self.has_live_peers() {
            // The reason for being cut off is gone: contact all stored peers at once.
            self.contact_saved_peers(now);
        } else if self.gossip.member(from).is_none()
            && let Some(peer) = self.last_known(from)
        {
            self.gossip.announce_at(from, peer.addr);
        }
    }

    /// The keys that this node holds, and the progress of the rotation.
    pub fn keys(&self) -> KeysInfo {
        let live: Vec<NodeId> = self.live().collect();
        let keyring = self.gossip.keyring();
        let held_by = |id: KeyId| {
            let others = live.iter().filter(|node| **node != self.id);
            let records = others.filter_map(|node| self.presences.record(*node));
            1 + records.filter(|record| record.keys.contains(&id)).count()
        };
        let primary = keyring.primary().id();
        let info = |key: &Key| KeyInfo {
            id: key.id(),
            epoch: key.epoch(),
            primary: key.id() == primary,
            held_by: held_by(key.id()),
        };
        let rotation = self.newest_key().map_or(RotationStep::Idle, |(key, record)| {
            let waiting_for = self.unconfirmed_by(key, record.stage);
            match record.stage {
                KeyStage::Install => RotationStep::Installing { key, waiting_for },
                KeyStage::Use => RotationStep::Using { key, waiting_for },
                KeyStage::RemoveOlder if waiting_for.is_empty() => RotationStep::Idle,
                KeyStage::RemoveOlder => RotationStep::Removing { key, waiting_for },
            }
        });
        KeysInfo { keys: keyring.iter().map(info).collect(), rotation, live: live.len() }
    }
}
