//! Replacing the join token and the cluster key after a member has left.
//!
//! One node acknowledges each leave: it replaces the token, and records which keys the former member may
//! hold. The [rotation](super::rotation) replaces those keys, so that the former member's state directory and
//! its backups grant no access.

use alloc::{collections::BTreeMap, vec::Vec};
use core::time::Duration;

use netdb_gossip_core::{
    identity::NodeId,
    keyring::Key,
    time::{Now, Time, micros},
};

use super::{
    Keys,
    sealed::{eviction_depth, highest_epoch},
};
use crate::{
    node::{
        context::Context, env::Env, lifecycle::FAREWELL_TIMEOUT, membership::Membership,
        store::Store, timers::Timer, versions::Versions,
    },
    records::{self, LeaveRecord},
    replica::Change,
};

/// A member's leave that is older than this arrived through anti-entropy repair. The same repair may still deliver the
/// record that the join token was already replaced.
const RECENT_LEAVE_AGE: Duration = Duration::from_secs(10);
/// How long to wait for a repair to deliver the acknowledgement of an old leave.
const REPAIR_WAIT: Duration = Duration::from_secs(30);
/// Hashed with each node's id to rank the nodes.
const RANKING_KEY: &[u8] = b"leaves";

/// Tracks the departed members for which the join token has been replaced.
#[derive(Clone, Debug, Default)]
pub(super) struct Leaves {
    /// The rows of [`records::LEAVES`].
    answers: BTreeMap<NodeId, LeaveRecord>,
    /// When the pending leaves are due to be acknowledged.
    due: Option<Time>,
}

impl Keys {
    /// Accepts introductions from unknown nodes only under cluster keys that no former member holds.
    pub(crate) fn limit_introductions(&self, cx: &mut Context<'_>) {
        let (exposed, depth) =
            (self.exposed_epoch(cx.env, cx.store), cx.members.evictions().depth());
        let is_safe = |key: &&Key| {
            key.epoch() > exposed && eviction_depth(cx.env, cx.members, cx.store, key.id()) >= depth
        };
        let keys =
            cx.env.gossip.keyring().iter().filter(|_| !self.is_token_exposed(cx.env, cx.members));
        let keys = keys.filter(is_safe).map(Key::id).collect();
        cx.env.gossip.hear_newcomers_under(keys);
    }

    /// See [`Node::is_token_exposed`](crate::node::Node::is_token_exposed).
    pub(crate) fn is_token_exposed(&self, env: &Env, members: &Membership) -> bool {
        self.pending_leaves(env, members).next().is_some()
    }

    /// Handles a changed row of the table of leaves.
    pub(crate) fn leave_changed(&mut self, env: &mut Env, now: Now, change: &Change) {
        let key = change.entry().and_then(|entry| (*entry.row.key).try_into().ok());
        let Some(node) = key.map(NodeId) else { return };
        // A row written by the leaver itself doesn't count.
        let row = change.new.as_ref().filter(|new| new.dot.writer.node != node);
        match row.and_then(|row| records::decode(row.value.as_ref()?).ok()) {
            Some(record) => self.leaves.answers.insert(node, record),
            None => self.leaves.answers.remove(&node),
        };
        env.timers.set(now.mono, Timer::Keys);
    }

    /// The highest epoch of a key that a node which left may hold; 0 if there is none.
    pub(super) fn exposed_epoch(&self, env: &Env, store: &Store) -> u64 {
        let answers = &self.leaves.answers;
        if answers.is_empty() {
            return 0;
        }
        // Ignore epochs above all known keys. A forged epoch would otherwise force one rotation after
        // another.
        let highest = highest_epoch(env, store);
        answers.values().map(|answer| answer.epoch).filter(|e| *e <= highest).max().unwrap_or(0)
    }

    /// Returns the departed members whose leave still requires a new join token, each with the time of its leave.
    /// Returns `None` unless it is this node's turn to replace the token.
    pub(crate) fn leaves_to_acknowledge(
        &mut self,
        cx: &mut Context<'_>,
        versions: &Versions,
        now: Now,
    ) -> Option<Vec<(NodeId, u64)>> {
        let leaves: Vec<_> = self.pending_leaves(cx.env, cx.members).collect();
        if leaves.is_empty() {
            self.leaves.due = None;
            return None;
        }
        let time = cx.env.cluster_time(now).0;
        let is_recent = leaves.iter().any(|(_, at)| time.abs_diff(*at) < micros(RECENT_LEAVE_AGE));
        let last_served = leaves.iter().filter_map(|(node, _)| cx.members.grace_end(*node)).max();
        let due = now.mono + if is_recent { FAREWELL_TIMEOUT } else { REPAIR_WAIT };
        let due = self.leaves.due.map_or(due, |known| known.min(due));
        self.leaves.due = Some(due);
        // Rank only nodes whose release is at least as new as this one, because older releases don't acknowledge
        // leaves.
        let spoken = versions.supported_versions(cx.env, cx.members, cx.store, now);
        let answers = |node: &NodeId| spoken.get(node) >= spoken.get(&cx.env.id);
        let delay = cx.members.turn_delay_among(RANKING_KEY, cx.members.live().filter(answers));
        let at = last_served.map_or(due, |last| due.max(last)) + delay;
        if now.mono < at {
            cx.env.timers.set(at, Timer::Keys);
            return None;
        }
        if !cx.store.is_cluster_synced(cx.members) {
            cx.env.timers.set(now.mono + FAREWELL_TIMEOUT, Timer::Keys);
            return None;
        }
        Some(leaves)
    }

    pub(crate) fn has_leave_record(&self, node: NodeId) -> bool {
        self.leaves.answers.contains_key(&node)
    }

    /// The nodes whose leave is not acknowledged yet, with the timestamp of each leave.
    fn pending_leaves(
        &self,
        env: &Env,
        members: &Membership,
    ) -> impl Iterator<Item = (NodeId, u64)> {
        let all = members.left().iter().map(|(node, at)| (*node, *at));
        all.filter(|(node, at)| {
            let answer = self.leaves.answers.get(node);
            *node != env.id && answer.is_none_or(|answer| answer.left_at != *at)
        })
    }

    /// Adopts the leave records of `other`. For simulations.
    pub(crate) fn share_leaves(&mut self, other: &Self) {
        self.leaves.clone_from(&other.leaves);
    }
}
