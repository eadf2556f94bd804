//! This node's view of the ranges and numbers of a space.
//!
//! The other components decide which changes to make. The ledger writes the rows in a crash-safe order, and
//! determines which ranges may be allocated from or changed in the meantime. A range is identified by its first
//! number, `start`.

use alloc::{
    collections::{BTreeMap, BTreeSet},
    vec::Vec,
};
use core::{mem, ops::Range, time::Duration};

use netdb_gossip_core::{identity::NodeId, time::Time};

use super::{
    Figures, Output, Row, Space, State,
    numbers::Numbers,
    outbox::Outbox,
    ranges::Ranges,
    writes::{FinishedWrite, FollowUp, PendingWrites},
};

/// Whether this node is in sync enough to allocate from its ranges and to change them (rule 4 in `mod.rs`).
#[derive(Clone, Copy, Debug, Default)]
#[allow(clippy::struct_excessive_bools, reason = "independent facts, not one state")]
pub(super) struct Mode {
    /// This node may change its ranges.
    pub(super) synced: bool,
    /// This node allocates from its ranges, whether or not it may change them.
    pub(super) allocates: bool,
    /// This node's tables match those of all live nodes, even if the live nodes are a minority of the cluster.
    pub(super) agrees_with_peers: bool,
    /// This node created the space while out of sync. Its rows are still current, as no peer can have newer rows.
    pub(super) is_new: bool,
    pub(super) leaving: bool,
}

impl Mode {
    /// Whether this node may grant, prefetch and tidy ranges.
    pub(super) fn is_active(self) -> bool {
        self.synced && !self.leaving
    }
}

/// The rows of a space, including pending local writes, and the status of each number.
#[derive(Debug)]
pub(super) struct Ledger {
    pub(super) mode: Mode,
    me: NodeId,
    space: Space,
    quarantine_period: Duration,
    ranges: Ranges,
    numbers: Numbers,
    writes: PendingWrites,
    /// Rows that the table refused, to be written again.
    refused: BTreeMap<u128, Row>,
    /// Ranges that the table assigns to this node, but whose rows this node has no record of writing, because its disk
    /// lost those writes.
    unverified: BTreeSet<u128>,
    /// Ranges whose numbers were recently in use on another node, and when their quarantine ends.
    quarantined: BTreeMap<u128, Time>,
    /// The time at which each small, unused range was first seen idle.
    idle_since: BTreeMap<u128, Time>,
    /// Caches that this node has enough free numbers to need no prefetch. Cleared when that count may have dropped.
    reserve_is_sufficient: bool,
}

/// Construction and queries.
impl Ledger {
    pub(super) fn new(
        me: NodeId,
        space: Space,
        quarantine_period: Duration,
        rows: impl IntoIterator<Item = (u128, Row)>,
    ) -> Self {
        let mut ranges = Ranges::default();
        for (start, row) in rows {
            if space.contains_range(start..row.end) {
                ranges.set(start, Some(row));
            }
        }
        // If another node's row overlaps one of this node's ranges, mark that range as unverified. It may have been
        // unverified before the restart, and that state is not stored.
        let is_disputed = |start: &u128| ranges.covered_by(*start).is_some_and(|by| by != me);
        let unverified = ranges.held_by(me).map(|(start, _)| start).filter(is_disputed).collect();
        Self {
            mode: Mode::default(),
            me,
            numbers: Numbers::new(space.reserved(), space.window()),
            space,
            quarantine_period,
            ranges,
            writes: PendingWrites::default(),
            refused: BTreeMap::new(),
            unverified,
            quarantined: BTreeMap::new(),
            idle_since: BTreeMap::new(),
            reserve_is_sufficient: false,
        }
    }

    pub(super) fn me(&self) -> NodeId {
        self.me
    }

    pub(super) fn space(&self) -> &Space {
        &self.space
    }

    pub(super) fn ranges(&self) -> &Ranges {
        &self.ranges
    }

    pub(super) fn numbers(&self) -> &Numbers {
        &self.numbers
    }

    pub(super) fn writes(&self) -> &PendingWrites {
        &self.writes
    }

    pub(super) fn own_rows(&self) -> impl Iterator<Item = (u128, &Row)> {
        self.ranges.held_by(self.me)
    }

    /// The rows of the ranges that are promised to this node.
    pub(super) fn incoming_rows(&self) -> impl Iterator<Item = (u128, &Row)> {
        self.ranges.in_transfer().filter(|(_, row)| row.state == State::Promised(self.me))
    }

    pub(super) fn holder_of(&self, n: u128) -> Option<NodeId> {
        self.ranges.containing(n).map(|(_, row)| row.holder)
    }

    pub(super) fn user_of(&self, n: u128) -> Option<NodeId> {
        if self.numbers.is_allocated(n) { Some(self.me) } else { self.numbers.user(n) }
    }

    pub(super) fn quarantined_until(&self, start: u128) -> Option<Time> {
        self.quarantined.get(&start).copied()
    }

    /// Whether this node durably holds a range, and no change to the range is in progress.
    pub(super) fn is_held(&self, start: u128, row: &Row) -> bool {
        row.holder == self.me
            && row.state == State::Held
            && !self.writes.is_pending(start)
            && (!self.unverified.contains(&start) || self.is_undisputed(start))
            && !self.writes.has_follow_up(start)
    }

    /// Whether this node may allocate from an own range whose row reached a peer, but was lost from this node's disk in
    /// a power cut. This node can rewrite the row only once it is in sync. Until then, it may allocate from the range
    /// if no other node's range overlaps it.
    fn is_undisputed(&self, start: u128) -> bool {
        let before = self.ranges.iter().take_while(|(other, _)| *other < start);
        let mut covering = before.filter(|(_, row)| row.end > start);
        !self.mode.synced
            && self.mode.agrees_with_peers
            && covering.all(|(_, row)| row.holder == self.me && row.state == State::Held)
    }

    fn is_allocatable(&self, start: u128, row: &Row) -> bool {
        self.mode.allocates && self.is_held(start, row) && !self.quarantined.contains_key(&start)
    }

    /// Whether this node may split, merge, grant or rewrite a range now.
    pub(super) fn is_writable(&self, start: u128) -> bool {
        self.mode.synced
            && self.ranges.get(start).is_some_and(|row| self.is_allocatable(start, row))
    }

    /// The ranges that this node may allocate from now.
    pub(super) fn allocatable_ranges(&self) -> impl Iterator<Item = Range<u128>> {
        self.ranges.spans(self.own_rows().filter(|(start, row)| self.is_allocatable(*start, row)))
    }

    /// The ranges that this node may change now.
    pub(super) fn writable_ranges(&self) -> impl Iterator<Item = Range<u128>> {
        self.allocatable_ranges().filter(|_| self.mode.synced)
    }

    /// Whether a number is in an allocatable range. The number itself may be in use.
    pub(super) fn can_allocate(&self, n: u128) -> bool {
        self.ranges.containing(n).is_some_and(|(start, row)| self.is_allocatable(start, row))
    }

    pub(super) fn can_allocate_dynamically(&self, n: u128) -> bool {
        self.space.window().contains(&n) && self.can_allocate(n)
    }

    /// Whether any range is temporarily blocked because it is unverified or quarantined.
    pub(super) fn has_blocked_ranges(&self) -> bool {
        !self.unverified.is_empty() || !self.quarantined.is_empty()
    }

    /// Whether numbers may become free soon, once a transfer, write or quarantine ends or a missing row arrives.
    pub(super) fn is_unsettled(&self) -> bool {
        self.ranges.has_transfers()
            || !self.writes.is_empty()
            || self.has_blocked_ranges()
            || !self.ranges.covers_all(self.space.size())
            || self.numbers.any_quarantined(&self.space.window())
    }

    /// Whether a handover, repair or transfer needs frequent timeouts to make progress.
    pub(super) fn needs_tick(&self) -> bool {
        self.mode.leaving
            || !self.unverified.is_empty()
            || !self.refused.is_empty()
            || self.own_rows().any(|(_, row)| row.state != State::Held)
    }

    fn free_in(&self, span: &Range<u128>) -> u128 {
        self.numbers.busy().free(self.space.clip_to_window(span))
    }

    /// The current value for [`Row::free_bits`].
    pub(super) fn free_bits(&self, span: &Range<u128>) -> u8 {
        u8::try_from(self.free_in(span).bit_width()).unwrap_or(u8::MAX)
    }

    /// Counts the numbers that this node could allocate dynamically now.
    pub(super) fn free(&self) -> u128 {
        self.allocatable_ranges().map(|span| self.free_in(&span)).sum()
    }

    /// Counts the free numbers that this node holds or is about to receive.
    pub(super) fn reserve_size(&self) -> u128 {
        let kept = self.own_rows().filter(|(_, row)| !matches!(row.state, State::Promised(_)));
        self.ranges.spans(kept.chain(self.incoming_rows())).map(|span| self.free_in(&span)).sum()
    }

    /// Counts the numbers in a node's ranges that are eligible for dynamic allocation, whether they are free or in use.
    pub(super) fn count_held_by(&self, node: NodeId) -> u128 {
        let spans = self.ranges.spans(self.ranges.held_by(node));
        spans
            .map(|span| self.space.clip_to_window(&span))
            .map(|span| span.end.saturating_sub(span.start))
            .sum()
    }

    pub(super) fn figures(&self) -> Figures {
        let others = self.ranges.holders().filter(|node| *node != self.me);
        Figures {
            size: self.space.dynamic(),
            used: self.numbers.used(),
            here: self.count_held_by(self.me),
            elsewhere: others.map(|node| self.count_held_by(node)).sum(),
        }
    }

    /// Finds a number in the ranges of node `holder` that no known endpoint uses. If that node reports that it has no
    /// free numbers, it must be keeping this number in quarantine.
    pub(super) fn find_unused_held_by(&self, holder: NodeId) -> Option<u128> {
        let held = self.ranges.held_by(holder).filter(|(_, row)| row.state == State::Held);
        let spans: Vec<_> =
            self.ranges.spans(held).map(|span| self.space.clip_to_window(&span)).collect();
        let quarantined =
            self.numbers.quarantined().find(|n| spans.iter().any(|span| span.contains(n)));
        quarantined.or_else(|| spans.iter().find_map(|span| self.numbers.busy().first_gap(span)))
    }
}

/// Changes to numbers and timers.
impl Ledger {
    pub(super) fn allocate(&mut self, n: u128) {
        self.invalidate_reserve_cache();
        self.numbers.allocate(n);
    }

    /// Releases and quarantines a number. Returns `false` if this node had not allocated it.
    pub(super) fn release(&mut self, now: Time, n: u128) -> bool {
        let period = self.numbers.quarantine_period(n, self.quarantine_period);
        let was_allocated = self.numbers.release(n, now + period);
        if was_allocated {
            self.record_release(n);
        }
        was_allocated
    }

    /// Enters leaving mode and releases all local allocations.
    pub(super) fn leave(&mut self, now: Time) {
        self.mode.leaving = true;
        for n in self.numbers.allocated_in(0..self.space.size()).collect::<Vec<_>>() {
            self.release(now, n);
        }
    }

    pub(super) fn set_user(&mut self, now: Time, n: u128, user: Option<NodeId>) {
        if n >= self.space.size() {
            return;
        }
        self.invalidate_reserve_cache();
        let previous = self.numbers.set_user(n, user);
        if previous.is_some() && user.is_none() {
            self.numbers.quarantine(n, now + self.quarantine_period);
            self.record_release(n);
        }
    }

    /// Queues a released address for least-recently-used reuse, if it is in one of this node's ranges.
    pub(super) fn record_release(&mut self, n: u128) {
        if self.space.recycles() && self.holder_of(n) == Some(self.me) {
            self.numbers.record_release(n);
        }
    }

    pub(super) fn keep_fixed(&mut self, now: Time, n: u128) {
        if self.numbers.is_allocated(n) || self.holder_of(n) == Some(self.me) {
            self.numbers.keep_fixed(now, n);
        }
    }

    pub(super) fn forget_fixed(&mut self, n: u128) {
        self.numbers.forget_fixed(n);
    }

    pub(super) fn expire_number_quarantine(&mut self, now: Time) {
        self.numbers.expire_quarantine(now);
    }

    /// Ends the expired quarantines of both numbers and ranges.
    pub(super) fn expire_quarantine(&mut self, now: Time) {
        self.expire_number_quarantine(now);
        self.quarantined.retain(|_, until| *until > now);
    }

    /// Whether this node has `target` free numbers. A `true` is cached until [`Self::invalidate_reserve_cache`].
    pub(super) fn has_reserve(&mut self, target: impl FnOnce(&Space) -> u128) -> bool {
        if !self.reserve_is_sufficient {
            self.reserve_is_sufficient = self.reserve_size() >= target(&self.space);
        }
        self.reserve_is_sufficient
    }

    pub(super) fn invalidate_reserve_cache(&mut self) {
        self.reserve_is_sufficient = false;
    }

    /// Updates the idle timers, and returns the ranges of at most `max_len` numbers that have been unused for a
    /// full quarantine period.
    pub(super) fn poll_idle(&mut self, now: Time, max_len: u128) -> Vec<Range<u128>> {
        let small = self.writable_ranges().filter(|span| span.end - span.start <= max_len);
        let mut idle: Vec<_> =
            small.filter(|span| !self.numbers.any_used_or_quarantined(span)).collect();
        self.idle_since.retain(|start, _| idle.iter().any(|span| span.start == *start));
        idle.retain(|span| {
            *self.idle_since.entry(span.start).or_insert(now) + self.quarantine_period <= now
        });
        idle
    }
}

/// Changes to rows.
impl Ledger {
    /// Whether a row from the table is older than a pending local write. Such a row can be ignored, because it is
    /// read again when the write is durable.
    pub(super) fn predates_pending_write(&self, start: u128, row: Option<&Row>) -> bool {
        self.writes.is_pending(start)
            && row.is_none_or(|row| row.version < self.ranges.version(start))
    }

    /// Applies a row from the table, and returns it if it is valid and new. An invalid row counts as a deletion.
    pub(super) fn apply_row(&mut self, start: u128, row: Option<Row>) -> Option<&Row> {
        let row = row.filter(|row| self.space.contains_range(start..row.end));
        if self.ranges.get(start) == row.as_ref() {
            return None;
        }
        self.set_row(start, row);
        let row = self.ranges.get(start)?;
        if row.holder == self.me && !matches!(row.state, State::Inherited { .. }) {
            self.unverified.insert(start);
        }
        Some(row)
    }

    fn set_row(&mut self, start: u128, row: Option<Row>) {
        self.idle_since.remove(&start);
        self.unverified.remove(&start);
        self.invalidate_reserve_cache();
        self.ranges.set(start, row);
    }

    /// Writes or deletes a row, and returns the write's ID. The change is visible locally immediately, but nothing
    /// is allocated from the range until the write is durable.
    pub(super) fn write(&mut self, start: u128, row: Option<Row>, outbox: &mut Outbox) -> u64 {
        let id = outbox.next_id();
        self.writes.insert(id, start, row.clone());
        self.refused.remove(&start);
        self.set_row(start, row.clone());
        outbox.push(Output::Write { id, start, row });
        id
    }

    pub(super) fn write_held(
        &mut self,
        span: Range<u128>,
        version: u64,
        outbox: &mut Outbox,
    ) -> u64 {
        self.write(span.start, Some(self.held_row(span, version)), outbox)
    }

    /// Builds the row for a range that this node holds.
    pub(super) fn held_row(&self, span: Range<u128>, version: u64) -> Row {
        let free_bits = self.free_bits(&span);
        Row { end: span.end, version, holder: self.me, state: State::Held, free_bits }
    }

    pub(super) fn finish_write(&mut self, id: u64) -> Option<FinishedWrite> {
        self.writes.finish(id)
    }

    /// Queues a refused row for the next [`Self::repair`].
    pub(super) fn retry_later(&mut self, start: u128, row: Row) {
        self.refused.insert(start, row);
    }

    /// Writes the next version of an existing range, with this node as its holder.
    pub(super) fn mark_held(&mut self, start: u128, outbox: &mut Outbox) {
        if let Some((row, span)) = self.ranges.get_with_span(start) {
            self.write_held(span, row.version + 1, outbox);
        }
    }

    pub(super) fn quarantine_range(&mut self, now: Time, start: u128) {
        self.quarantined.insert(start, now + self.quarantine_period);
    }

    /// Rewrites an own range with its current end and free-space hint.
    pub(super) fn rewrite(&mut self, start: u128, outbox: &mut Outbox) {
        if self.is_writable(start) && !self.fill_claimed_holes(start, outbox) {
            self.mark_held(start, outbox);
        }
    }

    /// Merges two adjacent own ranges by extending the left row, and later deleting the right row.
    pub(super) fn merge(&mut self, left: u128, right: Range<u128>, outbox: &mut Outbox) {
        let version = self.ranges.version(left).max(self.ranges.version(right.start)) + 1;
        let id = self.write_held(left..right.end, version, outbox);
        self.writes.schedule_after(id, FollowUp::Delete { left, right: right.start });
    }

    /// Starts transferring `piece`, a part of one of this node's ranges, to node `to`. The numbers after `piece` get
    /// their own row first, so that every number has a holder even if this node fails between the two writes.
    pub(super) fn promise(
        &mut self,
        start: u128,
        piece: Range<u128>,
        to: NodeId,
        outbox: &mut Outbox,
    ) {
        let Some((row, span)) = self.ranges.get_with_span(start) else { return };
        let version = row.version + 1;
        if piece.end < span.end {
            let id = self.write_held(piece.end..span.end, version, outbox);
            self.writes.schedule_after(id, FollowUp::Promise { start, piece, to });
        } else {
            let row = Row { state: State::Promised(to), ..self.held_row(piece.clone(), version) };
            let id = self.write(piece.start, Some(row), outbox);
            self.writes.schedule_after(id, FollowUp::Shrink { start });
        }
    }

    /// Takes back a range that its recipient has declined.
    pub(super) fn revoke_promise(
        &mut self,
        start: u128,
        version: u64,
        to: NodeId,
        outbox: &mut Outbox,
    ) {
        let is_current =
            self.ranges.get(start).is_some_and(|row| row.is_promise(self.me, to, version));
        if is_current && !self.writes.is_pending(start) {
            self.mark_held(start, outbox);
        }
    }

    /// Checks whether a range's transfer may be confirmed, which is irrevocable, and otherwise marks it unverified.
    /// This node must have written the transfer or loaded it from disk, and not have allocated from the range since.
    ///
    /// The recipient takes everything up to the row's `end`. If that overlaps a later range, this node created the
    /// later range after a crash lost the transfer from its disk, and may have allocated from it.
    pub(super) fn verify_promise(&mut self, start: u128) -> bool {
        let Some((row, span)) = self.ranges.get_with_span(start) else { return false };
        if row.end != span.end || self.numbers.allocated_in(span).next().is_some() {
            self.unverified.insert(start);
        }
        !self.unverified.contains(&start)
    }

    /// Performs the second step of a change to two rows, once the write to the first row, at `written`, is durable.
    /// Returns `false` if the step was a range transfer that is no longer possible.
    pub(super) fn follow_up(
        &mut self,
        written: u128,
        step: &FollowUp,
        outbox: &mut Outbox,
    ) -> bool {
        let is_writable_up_to =
            |start, end| self.is_writable(start) && self.ranges.span(start) == Some(start..end);
        match *step {
            FollowUp::Promise { start, ref piece, to } => {
                if !is_writable_up_to(start, piece.end) {
                    return false;
                }
                self.promise(start, piece.clone(), to, outbox);
            }
            // Store the shortened range's new end, so that the following rows are not mistaken for parts of it.
            FollowUp::Shrink { start } if start != written => self.rewrite(start, outbox),
            FollowUp::Shrink { .. } => {}
            FollowUp::Delete { left, right } => {
                if is_writable_up_to(left, right)
                    && self.ranges.get(left).is_some_and(|row| is_writable_up_to(right, row.end))
                {
                    self.write(right, None, outbox);
                }
            }
        }
        true
    }

    /// Retries refused writes and rewrites unverified rows. The node must be in sync.
    pub(super) fn repair(&mut self, now: Time, outbox: &mut Outbox) {
        for (start, row) in mem::take(&mut self.refused) {
            self.write(start, Some(row), outbox);
        }
        for start in mem::take(&mut self.unverified) {
            if !self.recover_row(now, start, outbox) {
                self.unverified.insert(start);
            }
        }
    }

    /// Rewrites a row that this node replicated but lost from its disk in a crash. Returns `false` if that must wait.
    ///
    /// A transfer in such a row was never confirmed, so it is repeated, or revoked if one of its numbers has been
    /// allocated since. If another node's row overlaps the range, that node must resolve the overlap first.
    fn recover_row(&mut self, now: Time, start: u128, outbox: &mut Outbox) -> bool {
        if self.fill_claimed_holes(start, outbox) {
            return false;
        }
        let Some((row, span)) = self.ranges.get_with_span(start) else { return true };
        if self.ranges.covered_by(start).is_some_and(|other| other != self.me) {
            return false;
        }
        let version = row.version + 1;
        // The preceding row may extend over this range and beyond it, but its range ends where this row starts. The
        // numbers beyond this range would then have no holder, so give them their own row first.
        if let Some(hole) = self.hole_after(&span) {
            if !self.writes.is_pending(hole.start) {
                self.write_held(hole, version, outbox);
            }
            return false;
        }
        let has_allocations = self.numbers.allocated_in(span.clone()).next().is_some();
        let state = if has_allocations { State::Held } else { row.state.clone() };
        self.quarantine_range(now, start);
        self.write(start, Some(Row { state, ..self.held_row(span, version) }), outbox);
        true
    }

    /// If an own row's stored `end` lies beyond the next row's start, creates rows for any uncovered numbers up to that
    /// `end`. They must be durable before `end` is lowered, so this returns `true` while such a write is pending.
    fn fill_claimed_holes(&mut self, start: u128, outbox: &mut Outbox) -> bool {
        let Some((row, span)) = self.ranges.get_with_span(start) else { return false };
        let mut at = span.end;
        while at < row.end {
            if self.writes.is_pending(at) {
                return true;
            }
            let Some(end) = self.ranges.end_of(at) else {
                let end = self.ranges.next(at).map_or(row.end, |next| next.min(row.end));
                self.write_held(at..end, row.version + 1, outbox);
                return true;
            };
            at = end;
        }
        false
    }

    /// The numbers directly after `span` that have no durable row, but lie below the `end` of the row before `span`.
    fn hole_after(&self, span: &Range<u128>) -> Option<Range<u128>> {
        let end = span.end;
        let cover = self.ranges.covered_until(span.start).filter(|cover| *cover > end)?;
        match self.ranges.get(end) {
            Some(_) if self.writes.is_pending(end) => Some(end..cover),
            Some(_) => None,
            None => {
                Some(end..self.ranges.starts_within(end..cover).first().copied().unwrap_or(cover))
            }
        }
    }
}
