//! Reassigns the ranges of a node that has expired, has left, or was declared down by an administrator (rule 5).
//!
//! Two nodes must never allocate from one range. All nodes therefore choose the same successor, and the successor
//! waits until the membership and the row have been stable for longer than a partition can go undetected.

use alloc::{collections::BTreeMap, vec::Vec};
use core::{ops::Range, time::Duration};

use netdb_gossip_core::{identity::NodeId, time::Time};

use super::{
    MAX_DOWN, Row, State, TakeoverError, ledger::Ledger, members::Members, outbox::Outbox,
};

/// Selects the successor for reclaimed ranges.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Heir {
    /// A live node for each range. Every node makes the same choice.
    Anyone,
    /// This node, which is a reinstallation of the lost node.
    Me,
}

/// A range that its successor has not yet accepted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Inherited {
    /// The previous holder.
    pub from: NodeId,
    /// The successor, which will hold the range.
    pub heir: NodeId,
    /// The range, as offsets into the space.
    pub numbers: Range<u128>,
}

/// For each range, the version of its row and the time at which that version was first seen.
type FirstSeen = BTreeMap<u128, (u64, Time)>;

/// Tracks the waiting periods that must pass before this node takes over the ranges of a lost node: one before it
/// claims an abandoned range, and one before it starts using a range that was assigned to it.
#[derive(Debug)]
pub(super) struct Takeover {
    settle_time: Duration,
    /// Ranges whose rows name this node as the successor.
    inherited: FirstSeen,
    /// Ranges of former members that this node is due to claim.
    stranded: FirstSeen,
}

impl Takeover {
    pub(super) fn new(settle_time: Duration) -> Self {
        Self { settle_time, inherited: FirstSeen::new(), stranded: FirstSeen::new() }
    }

    /// Restarts the waiting period if a changed row names this node as the successor.
    pub(super) fn handle_own_row(&mut self, now: Time, start: u128, row: &Row) {
        if matches!(row.state, State::Inherited { .. }) {
            self.inherited.insert(start, (row.version, now));
        }
    }

    /// Automatically claims ranges of nodes that expired or left without a handover. Each node claims only the
    /// ranges for which it is the successor, after the waiting period.
    pub(super) fn claim_stranded(
        &mut self,
        now: Time,
        ledger: &mut Ledger,
        members: &Members,
        outbox: &mut Outbox,
    ) {
        let ranges = ledger.ranges();
        let former = ranges.holders().filter(|node| members.is_former_member(*node));
        let mut stranded = BTreeMap::new();
        for (start, row) in former.flat_map(|node| ranges.held_by(node)).chain(ranges.in_transfer())
        {
            stranded.insert(start, row.version);
        }
        stranded.retain(|start, _| successor(*start, ledger, members) == Some(ledger.me()));
        self.stranded.retain(|start, (version, _)| stranded.get(start) == Some(version));
        for (start, version) in stranded {
            let (_, since) = *self.stranded.entry(start).or_insert((version, now));
            let lost = ledger.ranges().get(start).and_then(|row| lost_node(row, &[], members));
            if lost.is_some_and(|lost| self.has_settled(now, since, &[lost], members)) {
                reassign(start, &[], Heir::Me, ledger, members, outbox);
            }
        }
    }

    /// Accepts the inherited ranges whose waiting period has ended, and quarantines them.
    pub(super) fn accept_inherited(
        &mut self,
        now: Time,
        ledger: &mut Ledger,
        members: &Members,
        outbox: &mut Outbox,
    ) {
        let mut ready = Vec::new();
        for (start, row) in ledger.own_rows() {
            let State::Inherited { from, down } = &row.state else { continue };
            let seen = self.inherited.get(&start).filter(|(version, _)| *version == row.version);
            let Some(&(_, since)) = seen else {
                // This node has not timed this version of the row yet, because it was loaded from disk or written
                // locally. Start the waiting period for the takeover now.
                self.inherited.insert(start, (row.version, now));
                continue;
            };
            let lost = if down.is_empty() { core::slice::from_ref(from) } else { down };
            if !ledger.writes().is_pending(start) && self.has_settled(now, since, lost, members) {
                ready.push(start);
            }
        }
        for start in ready {
            self.inherited.remove(&start);
            ledger.quarantine_range(now, start);
            ledger.mark_held(start, outbox);
        }
    }

    /// Whether it is safe to take over a range from the `lost` nodes. The waiting period that began at `since` must be
    /// over, and every node that may have received newer rows from them must have been alive for a full period.
    fn has_settled(&self, now: Time, since: Time, lost: &[NodeId], members: &Members) -> bool {
        since + self.settle_time <= now
            && members.are_stable_for(now, self.settle_time)
            && members.takeover_blockers(lost).next().is_none()
    }
}

/// Checks that it is safe to take over the ranges of the permanently failed nodes `down`. Returns those ranges, each
/// with the node that it would be taken from.
pub(super) fn reclaimable_ranges(
    down: &[NodeId],
    ledger: &Ledger,
    members: &Members,
) -> Result<Vec<(NodeId, Range<u128>)>, TakeoverError> {
    let (mode, ranges) = (ledger.mode, ledger.ranges());
    // The only surviving node may take over ranges without being in sync, because it has no peer to synchronise with.
    if mode.leaving || !(mode.synced || mode.agrees_with_peers || members.is_sole_survivor(down)) {
        return Err(TakeoverError::NotSynced);
    }
    if let Some(alive) = down.iter().find(|node| members.is_me_or_alive(**node)) {
        return Err(TakeoverError::Alive(*alive));
    }
    let absent: Vec<NodeId> = members.takeover_blockers(down).collect();
    if !absent.is_empty() {
        return Err(TakeoverError::Absent(absent));
    }
    let lost = |(start, row)| Some((lost_node(row, down, members)?, ranges.span(start)?));
    Ok(ranges.iter().filter_map(lost).collect())
}

/// Writes the row that names a successor for a lost range.
pub(super) fn reassign(
    start: u128,
    down: &[NodeId],
    heir: Heir,
    ledger: &mut Ledger,
    members: &Members,
    outbox: &mut Outbox,
) {
    let Some((row, span)) = ledger.ranges().get_with_span(start) else { return };
    let Some(from) = lost_node(row, down, members) else { return };
    let holder = match heir {
        // If only the recipient of a promised range is down, the range stays with its current holder.
        _ if !members.is_gone(row.holder, down) => row.holder,
        Heir::Me => ledger.me(),
        Heir::Anyone => {
            members.successor(&ledger.space().block_key(start), from).unwrap_or(ledger.me())
        }
    };
    let state = State::Inherited { from, down: down.iter().copied().take(MAX_DOWN).collect() };
    let (version, free_bits) = (row.version + 1, row.free_bits);
    ledger.write(start, Some(Row { end: span.end, version, holder, state, free_bits }), outbox);
}

/// Chooses the node that should take over the range at `start`, if its holder, or the node that it was being
/// transferred to, is no longer a member of the cluster.
fn successor(start: u128, ledger: &Ledger, members: &Members) -> Option<NodeId> {
    let row = ledger.ranges().get(start)?;
    let stays = |node| !members.is_gone(node, &[]);
    match row.state {
        // If the holder left the cluster during a transfer, the transfer's recipient takes the range over, because only
        // the recipient knows whether it has already accepted the range.
        State::Promised(to) if members.is_former_member(row.holder) && stays(to) => Some(to),
        State::Promised(to) if members.is_former_member(to) && stays(row.holder) => {
            Some(row.holder)
        }
        State::Promised(to) if !members.is_former_member(to) => None,
        _ if members.is_former_member(row.holder) => {
            members.successor(&ledger.space().block_key(start), row.holder)
        }
        _ => None,
    }
}

/// The lost node from which this range must be taken over, if any. That is the recipient of a pending transfer if the
/// recipient is in `down` or has left the cluster, or else the holder if the same is true of the holder.
fn lost_node(row: &Row, down: &[NodeId], members: &Members) -> Option<NodeId> {
    match row.state {
        State::Promised(to) if members.is_gone(to, down) => Some(to),
        _ => members.is_gone(row.holder, down).then_some(row.holder),
    }
}
