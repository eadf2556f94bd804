//! Tracks this node's writes to range rows until they are durable. A change to two rows writes the second only when the
//! first is durable (rule 3 in `mod.rs`), so the pending second steps are tracked too.

use alloc::collections::BTreeMap;
use core::ops::Range;

use netdb_gossip_core::identity::NodeId;

use super::Row;

/// The step to take once a write is durable. Until then, nothing is allocated from the affected ranges.
#[derive(Clone, Debug)]
pub(super) enum FollowUp {
    /// Start transferring the numbers `piece` to node `to`, now that the numbers after `piece` have their own row.
    Promise { start: u128, piece: Range<u128>, to: NodeId },
    /// Shorten the range at `start`, now that its last part has its own row and is being transferred.
    Shrink { start: u128 },
    /// Finish merging two adjacent ranges by deleting the row at `right`, now that the row at `left` covers both.
    Delete { left: u128, right: u128 },
}

/// A write that the table has committed or refused.
#[derive(Debug)]
pub(super) struct FinishedWrite {
    pub(super) start: u128,
    pub(super) row: Option<Row>,
    pub(super) follow_up: Option<FollowUp>,
    /// No later write to the same row has superseded this write.
    pub(super) is_latest: bool,
}

/// The local writes that are not yet durable.
#[derive(Debug, Default)]
pub(super) struct PendingWrites {
    by_id: BTreeMap<u64, (u128, Option<Row>)>,
    /// The ID of the latest pending write to each row.
    latest: BTreeMap<u128, u64>,
    follow_ups: BTreeMap<u64, FollowUp>,
}

impl PendingWrites {
    pub(super) fn insert(&mut self, id: u64, start: u128, row: Option<Row>) {
        self.by_id.insert(id, (start, row));
        self.latest.insert(start, id);
    }

    pub(super) fn schedule_after(&mut self, id: u64, step: FollowUp) {
        self.follow_ups.insert(id, step);
    }

    pub(super) fn finish(&mut self, id: u64) -> Option<FinishedWrite> {
        let (start, row) = self.by_id.remove(&id)?;
        let is_latest = self.latest.get(&start) == Some(&id);
        if is_latest {
            self.latest.remove(&start);
        }
        Some(FinishedWrite { start, row, follow_up: self.follow_ups.remove(&id), is_latest })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.latest.is_empty()
    }

    pub(super) fn is_pending(&self, start: u128) -> bool {
        self.latest.contains_key(&start)
    }

    /// Whether a scheduled step affects the range that starts at `row`.
    pub(super) fn has_follow_up(&self, row: u128) -> bool {
        self.follow_ups.values().any(|step| match *step {
            FollowUp::Promise { start, .. } | FollowUp::Shrink { start } => start == row,
            FollowUp::Delete { left, right } => left == row || right == row,
        })
    }

    /// The range transfers that are waiting for an earlier write to become durable, each with its recipient.
    pub(super) fn planned_promises(&self) -> impl Iterator<Item = (Range<u128>, NodeId)> {
        self.follow_ups.values().filter_map(|step| match step {
            FollowUp::Promise { piece, to, .. } => Some((piece.clone(), *to)),
            _ => None,
        })
    }

    pub(super) fn plans_promise(&self, start: u128) -> bool {
        self.planned_promises().any(|(piece, _)| piece.start == start)
    }
}
