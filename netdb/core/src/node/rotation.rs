//! Key rotation: install, use, remove, each step after every live node has confirmed the one before, or had its time.
//!
//! The state is in tables of the cluster network, so any node can continue a rotation. The node that
//! ranks first for the key (by rendezvous hashing over the live nodes) takes the next step; if it does
//! not, the next in rank does.
//!
//! Every member can write these tables. So a node only follows keys that it has held, never goes back a step, and
//! waits for nothing without a limit.

use alloc::vec::Vec;
use core::time::Duration;

use netdb_gossip_core::{
    identity::NodeId,
    keyring::{Key, KeyId},
    time::{Now, Time, micros},
};

use super::{
    KeyInfo, KeysInfo, Node, NodeEvent, RotateError, RotationStep, keys::STEP_PATIENCE,
    timers::Timer,
};
use crate::records::{self, KeyStage};

/// How long a step of a key rotation waits for live nodes that don't confirm the one before.
pub const STRAGGLER_WAIT: Duration = Duration::from_mins(1);
/// How often the keyring is checked without a particular reason.
const IDLE_CHECK: Duration = Duration::from_secs(30);
/// How long keyring and announced keys may disagree before this node makes a new key.
const ABANDONED_AFTER: Duration = Duration::from_mins(2);
/// How long after a leave the key changes, so that several leaves make one rotation.
const LEAVES_SETTLE: Duration = Duration::from_secs(10);

/// This node's view of the rotation.
#[derive(Debug, Default)]
pub(super) struct Rotation {
    step: Option<Step>,
    /// Since when keyring and announced keys [disagree](Node::keys_disagree).
    disagree_since: Option<Time>,
    /// Since when the key is one that a former member may hold.
    exposed_since: Option<Time>,
    /// A key that is dated in the future, and the cluster time at which this node noticed that.
    misdated: Option<(KeyId, u64)>,
}

/// The newest announced key that this node has held, at the furthest stage that it has seen.
#[derive(Clone, Copy, Debug)]
struct Step {
    id: KeyId,
    epoch: u64,
    stage: KeyStage,
    /// When the key was made, by cluster time.
    made_at: u64,
    /// The depth of the evictions that its maker knew.
    depth: u64,
    /// When this node learnt of the stage.
    since: Time,
    /// When it learnt of the first key since the last finished rotation.
    begun: Time,
}

impl Step {
    fn rank(&self) -> (u64, KeyId) {
        (self.epoch, self.id)
    }

    fn is_finished(&self) -> bool {
        self.stage == KeyStage::RemoveOlder
    }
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
        self.apply_rotation(now);
        if self.awaits_key(now) || self.rotation.step.is_some_and(|step| !step.is_finished()) {
            return Err(RotateError::UnderWay);
        }
        self.make_key(now)
    }

    /// Applies the rotation's state, takes the next step if it is this node's turn, and begins a
    /// rotation that is due.
    pub(super) fn keys_due(&mut self, now: Now) {
        if self.is_leaving() {
            return;
        }
        self.apply_rotation(now);
        self.answer_leaves(now);
        self.advance_rotation(now);
        self.limit_introductions();
        self.correct_token_term(now);
        self.try_new_address(now);
        self.ask_if_isolated(now);
        self.contact_outdated(now);
        self.timers.set(now.mono + IDLE_CHECK, Timer::Keys);
    }

    fn apply_rotation(&mut self, now: Now) {
        let before = self.gossip.keyring().clone();
        self.install_sealed();
        self.follow_step(now);
        if let Some(step) = self.rotation.step {
            self.apply_step(step);
        }
        let since = self.rotation.disagree_since.unwrap_or(now.mono);
        self.rotation.disagree_since = self.keys_disagree().then_some(since);
        if self.lacks_newest() {
            self.ask_anyone(now, since);
        }
        self.keyring_changed(now, &before);
    }

    fn follow_step(&mut self, now: Now) {
        let (keyring, since) = (self.gossip.keyring(), now.mono);
        let held = self.key_records().into_iter().filter_map(|(id, record)| {
            let (epoch, stage) = (keyring.get(id)?.epoch(), record.stage);
            Some(Step { id, epoch, stage, made_at: record.made_at, depth: 0, since, begun: since })
        });
        let Some(mut next) = held.max_by_key(Step::rank) else { return };
        next.depth = self.depth_of_key(next.id);
        if let Some(step) = &mut self.rotation.step {
            if next.id == step.id {
                // The sealed copy may come later than the key.
                step.depth = next.depth;
                // No later date puts off the next rotation.
                step.made_at = step.made_at.min(next.made_at);
                next.made_at = step.made_at;
            }
            if (next.rank(), next.stage) <= (step.rank(), step.stage) {
                return;
            }
            if !step.is_finished() {
                next.begun = step.begun;
            }
            if next.id != step.id {
                (self.rotation.disagree_since, self.rotation.exposed_since) = (None, None);
            }
        }
        self.rotation.step = Some(next);
        self.emit(NodeEvent::Keys);
    }

    fn apply_step(&mut self, step: Step) {
        let keyring = self.gossip.keyring_mut();
        if step.stage >= KeyStage::Use {
            // Refused if a higher key is in use already; the step is obsolete then.
            let _ = keyring.use_key(step.id);
        }
        if step.is_finished() && keyring.primary().rank() >= step.rank() {
            let older: Vec<KeyId> =
                keyring.iter().filter(|key| key.rank() < step.rank()).map(Key::id).collect();
            for key in older {
                let _ = keyring.remove(key);
            }
        }
    }

    /// Whether the newest announced key is one that this node has never held.
    fn lacks_newest(&self) -> bool {
        let followed = self.rotation.step.map(|step| step.rank());
        self.newest_key().is_some_and(|(id, record)| {
            Some((record.epoch, id)) > followed && self.gossip.keyring().get(id).is_none()
        })
    }

    /// Whether a key is announced that this node lacks, or it uses one that is not announced. Among honest nodes the
    /// missing key or row is on its way.
    fn keys_disagree(&self) -> bool {
        let keyring = self.gossip.keyring();
        let is_held =
            |step: Step| keyring.get(step.id).is_some() && keyring.primary().rank() <= step.rank();
        self.lacks_newest() || !self.rotation.step.is_some_and(is_held)
    }

    /// Whether this node waits for a newer key than the one that it follows, or for the row of such a key.
    fn awaits_key(&self, now: Now) -> bool {
        let is_recent = |since| now.mono < since + ABANDONED_AFTER;
        let primary = self.gossip.keyring().primary().rank();
        self.rotation.disagree_since.is_some_and(is_recent)
            && (self.lacks_newest() || self.rotation.step.is_some_and(|step| step.rank() < primary))
    }

    fn advance_rotation(&mut self, now: Now) {
        if self.awaits_key(now) {
            return;
        }
        let Some(step) = self.rotation.step else { return self.replace_abandoned(now) };
        if self.proves() && step.depth < self.evictions.depth() {
            // Its maker did not know of an eviction, so somebody who is out may have it.
            let at = step.since.max(self.evictions.since()) + STEP_PATIENCE;
            if self.is_turn(now, at, &step.id.0) {
                let _ = self.make_key(now);
            }
            return;
        }
        let (stage, after) = match step.stage {
            KeyStage::Install => (KeyStage::Use, Duration::ZERO),
            KeyStage::Use => (KeyStage::RemoveOlder, self.config.key_retire_after),
            KeyStage::RemoveOlder => return self.begin_if_due(now, step),
        };
        let is_confirmed = self.unconfirmed_by(step.id, step.stage).is_empty();
        let wait = if is_confirmed { Duration::ZERO } else { STRAGGLER_WAIT };
        // Keys that replace each other before they are in use share the time of one rotation.
        let latest = step.begun + STRAGGLER_WAIT * 3 + self.config.key_retire_after;
        if self.is_turn(now, (step.since + after + wait).min(latest.max(step.since)), &step.id.0) {
            self.write_stage(now, step.id, step.epoch, stage, step.depth);
            if stage == KeyStage::RemoveOlder {
                self.clear_sealed(now, step.id);
            }
            self.timers.set(now.mono, Timer::Keys);
        }
    }

    /// Whether it is this node's turn for a decision that is due `at`. If not, the timer is set for it.
    fn is_turn(&mut self, now: Now, at: Time, about: &[u8]) -> bool {
        let at = if now.mono < at { at } else { at + self.turn_delay(about) };
        if now.mono < at {
            self.timers.set(at, Timer::Keys);
        }
        now.mono >= at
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

    /// After a finished rotation: begins the next one, if there is a reason.
    fn begin_if_due(&mut self, now: Now, step: Step) {
        if self.rotation.disagree_since.is_some() {
            return self.replace_abandoned(now);
        }
        self.restore_stage(now, step);
        let since = self.rotation.exposed_since.unwrap_or(now.mono);
        self.rotation.exposed_since = (step.epoch <= self.exposed_epoch()).then_some(since);
        let is_due = self.rotation.exposed_since.is_some()
            && self.is_turn(now, since + LEAVES_SETTLE, &step.id.0);
        if is_due || self.is_old(now, step) {
            let _ = self.make_key(now);
        }
    }

    /// Writes the last stage again if a late or hostile write has replaced it: nodes that missed it keep the old key.
    fn restore_stage(&mut self, now: Now, step: Step) {
        let mut rows = self.key_records().into_iter();
        if !rows.any(|(id, record)| id == step.id && record.stage == step.stage)
            && self.highest_epoch() == step.epoch
            && self.turn_delay(&step.id.0).is_zero()
        {
            self.write_stage(now, step.id, step.epoch, step.stage, step.depth);
        }
    }

    /// Makes a key above all others if keyring and announced keys have disagreed for long.
    fn replace_abandoned(&mut self, now: Now) {
        let Some(since) = self.rotation.disagree_since else { return };
        let is_informed = (self.has_live_peers() || self.admitted.len() <= 1)
            && self.is_synced(&self.cluster_name);
        let primary = self.gossip.keyring().primary().id();
        if is_informed && self.is_turn(now, since + ABANDONED_AFTER, &primary.0) {
            let _ = self.make_key(now);
        }
    }

    /// Whether the key's time is over, and it is this node's turn to replace it.
    fn is_old(&mut self, now: Now, Step { id, made_at, .. }: Step) -> bool {
        let Some(every) = self.config.key_rotation else { return false };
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
            return false;
        }
        let left = left(due.saturating_add(micros(self.turn_delay(&id.0))));
        if left > 0 {
            self.timers.set(now.mono + Duration::from_micros(left), Timer::Keys);
        }
        left == 0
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

    /// Live nodes that have had [their time](STRAGGLER_WAIT) to take the newest key, and have not. The rotation goes on
    /// without them; they fetch the key when they meet a packet that it seals.
    pub fn stragglers(&self, now: Now) -> Vec<NodeId> {
        let Some(step) = self.rotation.step.filter(|_| !self.keys_disagree()) else {
            return Vec::new();
        };
        let is_over = |since| now.mono >= since + STRAGGLER_WAIT;
        let mut late = Vec::new();
        if is_over(step.since) {
            late = self.unconfirmed_by(step.id, step.stage.min(KeyStage::Use));
        } else if is_over(step.begun) && step.stage > KeyStage::Install {
            let before = if step.is_finished() { KeyStage::Use } else { KeyStage::Install };
            late = self.unconfirmed_by(step.id, before);
        }
        late.retain(|node| self.presences.record(*node).is_some());
        late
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
