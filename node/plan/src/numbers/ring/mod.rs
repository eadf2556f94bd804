//! Allocation without a majority: a ring of ranges, each with one holder.
//!
//! One [`Ring`] is one node's part in one space: the addresses of a subnet, the subnets of a pool, VNIs. A
//! range is a row of a `Cluster` table, and only its holder gives from it. These rules keep a number from
//! being given twice, whatever is lost, cut off or killed:
//!
//! 1. *One decides.* Only the holder of a range raises its row. It has the standing row before it, and so stamps above
//!    it. What it gives away is free, and it gives none of it from then on.
//! 2. *A promise, then a confirmation.* A range moves in two writes. The holder promises it, and confirms that to the
//!    taker only when the promise is on the holder's disk. The taker then writes that it holds the range, and gives once
//!    that is on its own disk. Rows travel before they are durable: without the confirmation, a holder that is killed at
//!    the wrong moment would not know of the promise that the taker relies on.
//! 3. *A row reaches to its end or to the next row*, so a promise is one row, and atomic. The end written in it is what
//!    its holder knew, so that a row that has not arrived yet does not make it longer. A change of two rows is written one
//!    after the other, each on disk before the next, so that nothing is lost in between.
//! 4. *A node that may be out of date changes no range.* Its disk may be an old copy, or others may have taken over its
//!    ranges. Before [`Ring::handle_synced`] it does not rewrite, merge, grant or inherit a range; [`Peers`] says when that
//!    is. It does allocate from the ranges on its disk, after [`Ring::start_allocating`]. That is the only way in which a
//!    number is allocated twice, and `order` makes it unlikely.
//! 5. *Ranges that are taken over rest.* An heir waits until all nodes that are not called down have been here for a
//!    while and the tables are at rest, then accepts. Numbers that endpoints still name stay reserved.
//! 6. *A minority does not trade with nodes that went missing before it.* So an heir need not wait for a node that failed
//!    at another time than the lost one: neither has a range of the other.

mod asks;
mod fixed;
mod give;
mod grant;
mod io;
mod message;
mod moves;
mod numbers;
mod order;
mod peers;
mod ranges;
mod recycle;
mod reserve;
mod row;
mod runs;
mod search;
mod space;
mod takeover;
#[cfg(test)]
mod tests;
mod tidy;

use alloc::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    vec::Vec,
};
use core::{ops::Range, time::Duration};

use netdb_core::node::Roster;
use netdb_gossip_core::identity::NodeId;
pub use netdb_gossip_core::time::Time;

use self::{
    asks::Asked,
    give::Request,
    grant::FollowUp,
    moves::Confirmation,
    numbers::Numbers,
    ranges::Ranges,
    search::{Exhausted, RangeSearch},
};
pub use self::{
    give::MAX_WAITING,
    grant::MAX_ROWS,
    io::{Figures, Output, Refusal, Report, Share, TakeoverError, Usage, Wish},
    message::{Ask, Reply},
    peers::Peers,
    row::{MAX_DOWN, MAX_SPACE_ID, Row, State, key, parse_key},
    space::{Config, DEFAULT_REST, MAX_RESERVED, Space, SpaceError},
    takeover::{Heir, Inherited},
};
use crate::collect::CollectSmall;

/// Time between timeouts while something is under way.
const TICK: Duration = Duration::from_millis(200);
/// Time between timeouts of a quiet ring.
const TIDY: Duration = Duration::from_secs(10);

/// One node's part in one space. See the module's documentation for the rules.
///
/// # Contract
///
/// The owner hands in changes of the table, results of writes, questions, answers and time. After every call that takes
/// `&mut self` it drains [`poll_output`](Self::poll_output), acts on each output in that order, and then asks
/// [`poll_timeout`](Self::poll_timeout) when to call [`handle_timeout`](Self::handle_timeout) at the latest. Nothing
/// that a peer sends makes a call fail.
#[derive(Debug)]
#[allow(clippy::struct_excessive_bools, reason = "independent facts, not one state")]
pub struct Ring {
    me: NodeId,
    space: Space,
    config: Config,
    ranges: Ranges,
    numbers: Numbers,
    /// This node may change its ranges.
    synced: bool,
    /// This node allocates from its ranges, whether or not it may change them.
    allocates: bool,
    /// This node created the space while it was not in sync, so no other node can know more about it.
    is_new: bool,
    /// Ranges that were taken over from nodes that may still use them: sorted and disjoint.
    taken_over: Vec<Range<u128>>,
    /// Numbers that users of this node requested, the oldest first.
    fixed: VecDeque<u128>,
    leaving: bool,
    /// All other admitted nodes; of those that are alive, since when.
    members: BTreeMap<NodeId, Option<Time>>,
    /// Nodes that left the cluster.
    left: BTreeSet<NodeId>,
    /// Nodes that are restarting or suspected. They don't count as alive, but requests wait for them.
    returning: BTreeSet<NodeId>,
    /// Nodes that are about to leave the cluster: they take no ranges any more.
    departing: BTreeSet<NodeId>,
    roster: Arc<Roster>,
    /// How many members are not here.
    absent: usize,
    /// The tables agree with those of all nodes that are here, however few these are.
    agrees: bool,
    /// Where the search for a number that was never used goes on.
    cursor: u128,
    /// Own writes that are not durable yet, by row.
    unsettled: BTreeMap<u128, u64>,
    /// Rows of those writes, by write.
    writes: BTreeMap<u64, (u128, Option<Row>)>,
    /// Rows that the table refused, to be written again.
    unwritten: BTreeMap<u128, Row>,
    /// Steps that follow a write once it is durable.
    follow_ups: BTreeMap<u64, FollowUp>,
    /// Confirmations of promises to this node, by the first number of the range.
    confirmations: BTreeMap<u128, Confirmation>,
    /// Questions that wait for a promise to be durable.
    awaited: BTreeMap<u128, Vec<u64>>,
    /// Ranges of this node whose rows it does not remember: they are newer than its disk was.
    doubtful: BTreeSet<u128>,
    /// Ranges in which numbers were in use at another node, and when these have rested.
    resting_ranges: BTreeMap<u128, Time>,
    /// Ranges that this node is the heir of: the version of the row, and since when it is known.
    heir_since: BTreeMap<u128, (u64, Time)>,
    /// The same of ranges that nodes which left did not hand over.
    stranded_since: BTreeMap<u128, (u64, Time)>,
    /// Small ranges without a number in use, and since when.
    idle_since: BTreeMap<u128, Time>,
    asks: BTreeMap<u64, Asked>,
    requests: BTreeMap<u64, Request>,
    search: Option<RangeSearch>,
    /// Holders that said that they have no free numbers.
    exhausted: BTreeMap<NodeId, Exhausted>,
    /// When this node may search ahead of need again.
    acquire_at: Time,
    /// It had enough numbers when they were counted last, and none went since.
    stocked: bool,
    outputs: VecDeque<Output>,
    next_id: u64,
    ticked: Time,
    tidied: Time,
}

impl Ring {
    /// A ring with the rows that are on this node's disk. It allocates nothing before
    /// [`handle_synced`](Self::handle_synced) or [`start_allocating`](Self::start_allocating).
    pub fn new(
        me: NodeId,
        space: Space,
        config: Config,
        now: Time,
        rows: impl IntoIterator<Item = (u128, Row)>,
    ) -> Self {
        let numbers = Numbers::new(space.reserved(), space.window());
        let mut ring = Self {
            me,
            space,
            config,
            ranges: Ranges::default(),
            numbers,
            synced: false,
            allocates: false,
            is_new: false,
            taken_over: Vec::new(),
            fixed: VecDeque::new(),
            leaving: false,
            members: BTreeMap::new(),
            left: BTreeSet::new(),
            returning: BTreeSet::new(),
            departing: BTreeSet::new(),
            roster: Arc::default(),
            absent: 0,
            agrees: false,
            cursor: 0,
            unsettled: BTreeMap::new(),
            writes: BTreeMap::new(),
            unwritten: BTreeMap::new(),
            follow_ups: BTreeMap::new(),
            confirmations: BTreeMap::new(),
            awaited: BTreeMap::new(),
            doubtful: BTreeSet::new(),
            resting_ranges: BTreeMap::new(),
            heir_since: BTreeMap::new(),
            stranded_since: BTreeMap::new(),
            idle_since: BTreeMap::new(),
            asks: BTreeMap::new(),
            requests: BTreeMap::new(),
            search: None,
            exhausted: BTreeMap::new(),
            acquire_at: now,
            stocked: false,
            outputs: VecDeque::new(),
            next_id: 0,
            ticked: now,
            tidied: now,
        };
        for (start, row) in rows {
            if ring.makes_sense(start, &row) {
                ring.ranges.set(start, Some(row));
            }
        }
        // A range that another node claims as well may have been doubtful before the restart.
        let claimed = |start: &u128| ring.ranges.covered_by(*start).is_some_and(|by| by != me);
        ring.doubtful =
            ring.ranges.held_by(me).map(|(start, _)| start).filter(claimed).collect_small();
        ring
    }

    /// Founds the space: all of it belongs to this node.
    pub fn found(&mut self) {
        if self.ranges.len() == 0 {
            let row = self.held(0..self.space.size(), 1);
            self.write(0, Some(row));
        }
    }

    /// A row changed in the table, written by any node; `row` is what the table shows now.
    pub fn handle_row(&mut self, now: Time, start: u128, row: Option<Row>) {
        // The table may not show this node's own write yet. Once that is durable, the row is looked at again.
        let known = self.ranges.get(start).map_or(0, |known| known.version);
        let older = row.as_ref().is_none_or(|row| row.version < known);
        if !(self.unsettled.contains_key(&start) && older) {
            self.apply_row(now, start, row);
        }
        self.advance(now);
    }

    fn apply_row(&mut self, now: Time, start: u128, row: Option<Row>) {
        let row = row.filter(|row| self.makes_sense(start, row));
        if self.ranges.get(start) == row.as_ref() {
            return;
        }
        self.idle_since.remove(&start);
        self.doubtful.remove(&start);
        if let Some(Row { holder, state, version, .. }) = &row
            && *holder == self.me
        {
            if matches!(state, State::Inherited { .. }) {
                self.heir_since.insert(start, (*version, now));
            } else {
                self.doubtful.insert(start);
            }
        }
        if let Some(row) = row.as_ref().filter(|row| row.free_bits > 0) {
            self.forget_exhausted(row.holder);
        }
        self.stocked = false;
        self.ranges.set(start, row);
    }

    fn makes_sense(&self, start: u128, row: &Row) -> bool {
        start < row.end && row.end <= self.space.size()
    }

    /// A write is durable; `shown` is what the table shows of its row by now.
    pub fn handle_written(&mut self, now: Time, id: u64, shown: Option<Row>) {
        let Some((start, _)) = self.writes.remove(&id) else { return };
        let then = self.follow_ups.remove(&id);
        if self.unsettled.get(&start) != Some(&id) {
            return self.drop_follow_up(then);
        }
        self.unsettled.remove(&start);
        self.apply_row(now, start, shown);
        if let Some(then) = then {
            self.follow_up(start, then);
        }
        self.confirm_waiting(start);
        self.promise_arrived();
        self.advance(now);
        self.continue_search(now);
    }

    /// The table refused a write; `shown` is what it shows of the row.
    pub fn handle_refused(&mut self, now: Time, id: u64, shown: Option<Row>) {
        let Some((start, wanted)) = self.writes.remove(&id) else { return };
        let then = self.follow_ups.remove(&id);
        self.drop_follow_up(then);
        if self.unsettled.get(&start) == Some(&id) {
            self.unsettled.remove(&start);
            // The rest of a range behind a promised piece must not stay without a row.
            if let Some(row) = wanted.filter(|_| shown.is_none()) {
                self.unwritten.insert(start, row);
            }
            self.apply_row(now, start, shown);
            for handle in self.awaited.remove(&start).unwrap_or_default() {
                self.reply(handle, grant::later(TICK));
            }
        }
    }

    /// The table is in sync with a peer's, or no other node is left; and every row was handed in.
    pub fn handle_synced(&mut self, now: Time) {
        self.allocates = true;
        if !core::mem::replace(&mut self.synced, true) {
            self.advance(now);
            self.continue_search(now);
        }
    }

    /// Stops waiting for other nodes: this node allocates from the ranges on its disk from now on.
    pub fn start_allocating(&mut self, now: Time) {
        if !core::mem::replace(&mut self.allocates, true) {
            self.skip_likely_used(now);
            self.advance(now);
            self.continue_search(now);
        }
    }

    /// Declares that this node has just created the space. Its rows can't be out of date, even if other tables are.
    pub fn handle_created(&mut self, now: Time) {
        self.is_new = !self.synced;
        self.handle_synced(now);
    }

    /// Whether the rows that this node knows may be relied on.
    pub fn is_synced(&self) -> bool {
        self.synced
    }

    /// Others may know more than this node: it changes no range until it is in sync again.
    pub fn handle_behind(&mut self) {
        if core::mem::take(&mut self.synced) {
            // The holders may have been taken over since they confirmed.
            self.confirmations.clear();
        }
    }

    /// All other nodes that are admitted to the cluster, and whether each is alive.
    pub fn handle_members(&mut self, now: Time, members: impl IntoIterator<Item = (NodeId, bool)>) {
        let before = core::mem::take(&mut self.members);
        let others = members.into_iter().filter(|(node, _)| *node != self.me);
        self.members = others
            .map(|(node, alive)| {
                let since = before.get(&node).copied().flatten();
                (node, alive.then(|| since.unwrap_or(now)))
            })
            .collect();
        self.absent = self.members.values().filter(|since| since.is_none()).count();
        // A fair share is another one now.
        self.stocked = false;
    }

    /// An endpoint names a number, and `user` is its node; or no endpoint does any more.
    pub fn handle_user(&mut self, now: Time, number: u128, user: Option<NodeId>) {
        if number >= self.space.size() {
            return;
        }
        self.stocked = false;
        let before = self.numbers.set_user(number, user);
        if before.is_some() && user.is_none() {
            self.numbers.rest(number, now + self.config.rest);
            self.note_released(number);
        }
    }

    /// Does what is due.
    pub fn handle_timeout(&mut self, now: Time) {
        self.ticked = now;
        self.advance(now);
        self.tick(now);
        if now >= self.tidied + TIDY {
            self.tidied = now;
            self.tidy(now);
        }
    }

    /// When [`handle_timeout`](Self::handle_timeout) must be called at the latest.
    pub fn poll_timeout(&self) -> Time {
        let busy = !self.requests.is_empty()
            || self.search.is_some()
            || self.leaving
            || !self.doubtful.is_empty()
            || !self.unwritten.is_empty()
            || self.ranges.held_by(self.me).any(|(_, row)| row.state != State::Held);
        if busy { (self.ticked + TICK).min(self.tidied + TIDY) } else { self.tidied + TIDY }
    }

    /// The next output; `None` when there is none left.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// All rows as this node knows them.
    pub fn rows(&self) -> impl Iterator<Item = (u128, &Row)> {
        self.ranges.iter()
    }

    /// Called after every change: takes promised ranges and serves waiting requests. No other node is asked here, or
    /// all nodes would ask at once when a row changes.
    fn advance(&mut self, now: Time) {
        self.numbers.wake(now);
        self.resting_ranges.retain(|_, until| *until > now);
        self.take_promised(now);
        self.serve(now);
    }

    /// Writes a row. This node counts it as written at once, and gives nothing from it before it is durable.
    fn write(&mut self, start: u128, row: Option<Row>) -> u64 {
        let id = self.number();
        self.writes.insert(id, (start, row.clone()));
        self.unsettled.insert(start, id);
        self.doubtful.remove(&start);
        self.unwritten.remove(&start);
        self.idle_since.remove(&start);
        self.stocked = false;
        self.ranges.set(start, row.clone());
        self.outputs.push_back(Output::Write { id, start, row });
        id
    }

    fn number(&mut self) -> u64 {
        self.next_id += 1;
        self.next_id
    }

    fn reply(&mut self, handle: u64, reply: Reply) {
        self.outputs.push_back(Output::Reply { handle, bytes: reply.encode() });
    }

    /// The row of a range that this node gives from.
    fn held(&self, span: Range<u128>, version: u64) -> Row {
        let free_bits = self.free_bits(&span);
        Row { end: span.end, version, holder: self.me, state: State::Held, free_bits }
    }

    fn in_window(&self, span: &Range<u128>) -> Range<u128> {
        let window = self.space.window();
        span.start.max(window.start)..span.end.min(window.end)
    }

    fn free_bits(&self, span: &Range<u128>) -> u8 {
        let free = self.numbers.busy().free(self.in_window(span));
        u8::try_from(u128::BITS - free.leading_zeros()).unwrap_or(u8::MAX)
    }

    /// Whether this node may change a range of its own now.
    fn is_usable(&self, start: u128, row: &Row) -> bool {
        self.synced && self.is_allocatable(start, row)
    }

    /// The same, whether or not numbers in it still rest.
    fn is_settled(&self, start: u128, row: &Row) -> bool {
        self.synced && self.is_held(start, row)
    }

    /// Whether this node may allocate from a range now.
    fn is_allocatable(&self, start: u128, row: &Row) -> bool {
        self.allocates && self.is_held(start, row) && !self.resting_ranges.contains_key(&start)
    }

    /// Whether this node's disk says that it holds a range, and no change to the range is in progress.
    fn is_held(&self, start: u128, row: &Row) -> bool {
        row.holder == self.me
            && row.state == State::Held
            && !self.unsettled.contains_key(&start)
            && (!self.doubtful.contains(&start) || self.is_undisputed(start))
            && !self.follow_ups.values().any(|then| then.concerns(start))
    }

    /// Whether a doubtful range may be allocated from. A power cut can lose a write that a peer has, and only a node that is
    /// in sync can write the row again. Until then it is enough that no range of another node reaches into this one.
    fn is_undisputed(&self, start: u128) -> bool {
        let before = self.ranges.iter().take_while(|(other, _)| *other < start);
        let mut covering = before.filter(|(_, row)| row.end > start);
        !self.synced
            && self.agrees
            && covering.all(|(_, row)| row.holder == self.me && row.state == State::Held)
    }

    /// The ranges that this node may change now.
    fn usable(&self) -> impl Iterator<Item = (u128, Range<u128>)> {
        self.allocatable().filter(|_| self.synced)
    }

    /// The ranges that this node may allocate from now.
    fn allocatable(&self) -> impl Iterator<Item = (u128, Range<u128>)> {
        self.ranges
            .held_by(self.me)
            .filter(|(start, row)| self.is_allocatable(*start, row))
            .filter_map(|(start, _)| Some((start, self.ranges.span(start)?)))
    }

    fn is_alive(&self, node: NodeId) -> bool {
        self.members.get(&node).is_some_and(Option::is_some)
    }

    /// Whether a node takes ranges that it is promised.
    fn takes_ranges(&self, node: NodeId) -> bool {
        self.is_alive(node) && !self.departing.contains(&node) && self.may_trade_with(node)
    }

    /// Rule 6.
    fn may_trade_with(&self, node: NodeId) -> bool {
        self.roster.has_majority || self.recorded_at(node).is_none()
    }
}
