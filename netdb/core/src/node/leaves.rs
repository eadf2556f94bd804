//! After a member has left: the join token changes, and so does the cluster's key.
//!
//! One node answers each leave. It replaces the token, and records which keys the leaver may hold; the
//! [rotation](super::rotation) replaces those. So the state directory of a former member, or a backup of it, opens nothing.

use alloc::{collections::BTreeMap, vec::Vec};
use core::time::Duration;

use netdb_gossip_core::{
    identity::{Name, NodeId},
    time::{Now, Time, micros},
};

use super::{MemberState, Node, farewell::FAREWELL_TIMEOUT, timers::Timer};
use crate::{
    presence::Presence,
    records::{self, LeaveRecord},
    replica::Change,
    view::DeleteReason,
};

/// A leave older than this is learnt by a repair, which may bring its answer as well.
const NEWS: Duration = Duration::from_secs(10);
/// How long this node waits for the answer to such a leave.
const REPAIR_WAIT: Duration = Duration::from_secs(30);
/// Hashed with each node's id to rank the nodes.
const TURN: &[u8] = b"leaves";

/// The answers to leaves.
#[derive(Clone, Debug, Default)]
pub(super) struct Leaves {
    /// The rows of [`records::LEAVES`].
    answers: BTreeMap<NodeId, LeaveRecord>,
    /// When the leaves without an answer are due for one.
    due: Option<Time>,
}

impl Node {
    /// Whether a member has left, and the join token that it knows is not replaced yet. That takes about a second.
    pub fn is_token_exposed(&self) -> bool {
        self.unanswered_leaves().next().is_some()
    }

    /// The nodes that left and are not forgotten yet, with the names that they were let in by.
    pub fn former_members(&self) -> Vec<(NodeId, Name)> {
        let all = self.names_at_admission().into_iter();
        all.filter(|(node, _)| self.absences.left.contains_key(node)).collect()
    }

    /// Handles a changed row of the table of leaves.
    pub(super) fn leave_changed(&mut self, now: Now, change: &Change) {
        let key = change.entry().and_then(|entry| (*entry.row.key).try_into().ok());
        let Some(node) = key.map(NodeId) else { return };
        // A row written by the leaver itself doesn't count.
        let row = change.new.as_ref().filter(|new| new.dot.writer.node != node);
        match row.and_then(|row| records::decode(row.value.as_ref()?).ok()) {
            Some(record) => self.absences.leaves.answers.insert(node, record),
            None => self.absences.leaves.answers.remove(&node),
        };
        self.timers.set(now.mono, Timer::Keys);
    }

    /// The highest epoch of a key that a node which left may hold; 0 if there is none.
    pub(super) fn exposed_epoch(&self) -> u64 {
        let answers = &self.absences.leaves.answers;
        if answers.is_empty() {
            return 0;
        }
        // A forged epoch must not keep the key changing until it is reached.
        let highest = self.highest_epoch();
        answers.values().map(|answer| answer.epoch).filter(|e| *e <= highest).max().unwrap_or(0)
    }

    /// Answers new leaves, once nothing is sent to the leavers any more and it is this node's turn.
    pub(super) fn answer_leaves(&mut self, now: Now) {
        let leaves: Vec<_> = self.unanswered_leaves().collect();
        if leaves.is_empty() {
            self.absences.leaves.due = None;
            return;
        }
        let time = self.cluster_time(now).0;
        let is_news = leaves.iter().any(|(_, at)| time.abs_diff(*at) < micros(NEWS));
        let last_served = leaves.iter().filter_map(|(node, _)| self.dismissed.get(node)).max();
        let due = now.mono + if is_news { FAREWELL_TIMEOUT } else { REPAIR_WAIT };
        let due = self.absences.leaves.due.map_or(due, |known| known.min(due));
        self.absences.leaves.due = Some(due);
        // Older releases answer no leaves.
        let spoken = self.spoken(now);
        let answers = |node: &NodeId| spoken.get(node) >= spoken.get(&self.id);
        let delay = self.turn_delay_among(TURN, self.live().filter(answers));
        let at = last_served.map_or(due, |last| due.max(*last)) + delay;
        if now.mono < at {
            return self.timers.set(at, Timer::Keys);
        }
        if !self.is_synced(&self.cluster_name) {
            return self.timers.set(now.mono + FAREWELL_TIMEOUT, Timer::Keys);
        }
        self.replace_token_secret(now);
        let epoch = self.highest_epoch();
        for (node, left_at) in leaves {
            let record = records::encode(&LeaveRecord { left_at, epoch });
            self.write_record(now, records::LEAVES, &node.0, Some(record));
        }
    }

    /// Drops what is still here of nodes whose admissions say that they left: this node has missed their last records, or
    /// rows of theirs came later than those.
    pub(super) fn clear_after_leaves(&mut self, now: Now) {
        for node in self.absences.left.keys().copied().collect::<Vec<_>>() {
            let owns_rows = || {
                self.networks
                    .values()
                    .any(|network| network.replica.owned_by(node).next().is_some())
            };
            match self.presences.get(node).map(Presence::state) {
                Some(MemberState::Failed) => self.purge_presence(now, node),
                None | Some(MemberState::Left) if owns_rows() => {
                    self.drop_everywhere(now, node, DeleteReason::OwnerLeft);
                }
                _ => {}
            }
        }
    }

    /// Deletes the answer to the leave of a node whose admission is forgotten.
    pub(super) fn forget_leave(&mut self, now: Now, node: NodeId) {
        if self.absences.leaves.answers.contains_key(&node) {
            self.write_record(now, records::LEAVES, &node.0, None);
        }
    }

    /// The nodes that left without an answer so far, with the stamps of their farewells.
    fn unanswered_leaves(&self) -> impl Iterator<Item = (NodeId, u64)> {
        let all = self.absences.left.iter().map(|(node, at)| (*node, *at));
        all.filter(|(node, at)| {
            let answer = self.absences.leaves.answers.get(node);
            *node != self.id && answer.is_none_or(|answer| answer.left_at != *at)
        })
    }
}
