//! Allocation without a quorum: a space of numbers is divided into ranges, and each range has one holder.
//!
//! A [`Ring`] is one node's allocator for one space: the addresses of a subnet, the subnets of a pool, or VNIs.
//! A range is a row of a `Cluster` table, and only its holder allocates from it. These rules prevent duplicate
//! allocations despite message loss, partitions and crashes:
//!
//! 1. *A range has one writer.* Only the holder updates the row. The holder has the current row, so its write gets
//!    a higher stamp. It grants only free numbers, and stops allocating them immediately.
//! 2. *A transfer is a promise followed by a confirmation.* The holder writes a promise, and confirms it to the
//!    recipient once it is durable. The recipient then writes itself as the holder, and allocates once that write
//!    is durable. Rows are replicated before they are durable, so without the confirmation a crash could make the
//!    holder lose a promise that the recipient relies on.
//! 3. *A row extends to its `end` or to the next row*, so a promise is a single atomic write. The stored `end`
//!    keeps a range from appearing longer while the next row has not arrived. A change to two rows writes the
//!    second only when the first is durable, so a crash in between loses no numbers.
//! 4. *A node that may be out of date changes no range.* Its disk may be an old copy, or its ranges may have been
//!    taken over. Before [`Ring::handle_synced`] it does not rewrite, merge, grant or inherit a range; [`Peers`]
//!    decides when it is in sync. It does allocate from the ranges on its disk, after [`Ring::start_allocating`].
//!    This is the only source of duplicates, and `order` makes them unlikely.
//! 5. *Ranges that are taken over are quarantined.* A successor accepts a range only after the row has been
//!    stable, and all nodes not declared down have been alive, for a while. Numbers of endpoints stay reserved.
//! 6. *A minority exchanges no ranges with nodes that went missing before it did.* A successor therefore need not
//!    wait for a node that failed at a different time than the lost node: neither has a range from the other.
//!    Exactly half of the cluster is not a minority: every majority includes one of its nodes, and so sees its rows.
//!
//! [`Ring`] routes each input to these components:
//!
//! | component | responsibility |
//! | --- | --- |
//! | `Ledger` | ranges and numbers, and every write to a row (rules 1, 3 and 4) |
//! | `Members` | the state of the other nodes (rule 6) |
//! | `Outbox` | queued outputs, and unanswered requests to other nodes |
//! | `Requests` | pending local allocation requests |
//! | `AllocationOrder` | the choice of the next free number |
//! | `Search` | finding free numbers on other nodes |
//! | `Grants`, `Incoming` | the holder's and the recipient's side of a transfer (rule 2) |
//! | `Takeover` | inheriting the ranges of lost nodes (rule 5) |

mod grant;
mod incoming;
mod io;
mod ledger;
mod members;
mod message;
mod numbers;
mod order;
mod outbox;
mod peers;
mod queries;
mod ranges;
mod released;
mod requests;
mod row;
mod runs;
mod search;
mod space;
mod takeover;
#[cfg(test)]
mod tests;
mod tidy;
mod writes;

use alloc::{collections::BTreeSet, vec::Vec};
use core::{mem, ops::Range, time::Duration};

use netdb_gossip_core::identity::NodeId;
pub use netdb_gossip_core::time::Time;

pub use self::{
    grant::MAX_ROWS,
    io::{Figures, Output, Refusal, Report, Requested, Share, TakeoverError, Usage},
    message::{Ask, Reply},
    peers::Peers,
    requests::MAX_WAITING,
    row::{MAX_DOWN, MAX_SPACE_ID, Row, State, key, parse_key},
    space::{Config, DEFAULT_REST, MAX_RESERVED, Space, SpaceError},
    takeover::{Heir, Inherited},
};
use self::{
    grant::{Grants, ShareRequest},
    incoming::{Confirmation, Incoming},
    ledger::Ledger,
    members::Members,
    order::AllocationOrder,
    outbox::{Outbox, Purpose},
    requests::Requests,
    search::Search,
    takeover::Takeover,
    writes::FollowUp,
};

/// Interval between timeouts while work is in progress, and the default retry delay.
const TICK_INTERVAL: Duration = Duration::from_millis(200);
/// Interval between maintenance runs, which are the only timeouts of an idle ring.
const TIDY_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of borrowed numbers, which this node uses from other nodes' ranges, whose transfer it requests in one
/// round.
const MAX_TRANSFERS_PER_ROUND: usize = 8;

/// One node's allocator for one space. The module documentation describes the protocol.
///
/// # Contract
///
/// The caller supplies table changes, write results, requests, responses and the time. After every call that takes
/// `&mut self`, it drains [`poll_output`](Self::poll_output), acts on the outputs in order, and schedules
/// [`handle_timeout`](Self::handle_timeout) for [`poll_timeout`](Self::poll_timeout). No message from a peer can
/// make a call fail.
#[derive(Debug)]
pub struct Ring {
    ledger: Ledger,
    members: Members,
    outbox: Outbox,
    requests: Requests,
    order: AllocationOrder,
    search: Search,
    grants: Grants,
    incoming: Incoming,
    takeover: Takeover,
    last_tick: Time,
    last_tidy: Time,
}

impl Ring {
    /// Creates a ring from the rows on this node's disk. It allocates nothing before
    /// [`handle_synced`](Self::handle_synced) or [`start_allocating`](Self::start_allocating).
    pub fn new(
        me: NodeId,
        space: Space,
        config: Config,
        now: Time,
        rows: impl IntoIterator<Item = (u128, Row)>,
    ) -> Self {
        Self {
            ledger: Ledger::new(me, space, config.rest, rows),
            members: Members::new(me),
            outbox: Outbox::default(),
            requests: Requests::new(config.request_timeout),
            order: AllocationOrder::default(),
            search: Search::new(now, config.request_timeout),
            grants: Grants::default(),
            incoming: Incoming::default(),
            takeover: Takeover::new(config.settle),
            last_tick: now,
            last_tidy: now,
        }
    }

    /// Bootstraps a space that has no rows, with this node as the holder of all numbers.
    pub fn found(&mut self) {
        if self.ledger.ranges().len() == 0 {
            self.ledger.write_held(0..self.ledger.space().size(), 1, &mut self.outbox);
        }
    }

    /// Requests a number and returns the request's ID. The result is an output, within [`Config::request_timeout`].
    pub fn take(&mut self, now: Time, wanted: Requested) -> u64 {
        let request = self.outbox.next_id();
        self.ledger.expire_number_quarantine(now);
        match self.requests.enqueue(now, request, wanted, &self.ledger) {
            Ok(()) => self.advance_and_search(now),
            Err(why) => self.outbox.push(Output::Refused { request, why }),
        }
        request
    }

    /// Releases a number into quarantine. Returns `false` if this node had not allocated it.
    pub fn release(&mut self, now: Time, number: u128) -> bool {
        self.ledger.release(now, number)
    }

    /// Marks a number as allocated on this node, because it was allocated before a restart or its endpoint has moved
    /// here from another node.
    pub fn keep(&mut self, number: u128) {
        if number < self.ledger.space().size() {
            self.ledger.allocate(number);
            if !self.is_borrowed(number) {
                self.order.advance_past(number);
            }
        }
    }

    /// Records that this node released an address before it restarted, so that unused addresses are allocated first.
    /// Supply the oldest release first.
    pub fn restore_released(&mut self, number: u128) {
        if self.holder_of(number) == Some(self.ledger.me()) {
            self.ledger.record_release(number);
            self.order.advance_past(number);
        }
    }

    /// Pins a number that a user of this node requested explicitly, such as a static IP address, so that it stays on
    /// this node after its release.
    pub fn keep_fixed(&mut self, now: Time, n: u128) {
        self.ledger.keep_fixed(now, n);
    }

    /// Starts a search for spare numbers on other nodes if the local reserve is low. Returns whether it did.
    pub fn acquire(&mut self, now: Time) -> bool {
        let seed = self.outbox.last_id();
        let started = self.search.prefetch(now, seed, &mut self.ledger, &self.members);
        if started {
            self.continue_search(now);
        }
        started
    }

    /// Asks the holders of [borrowed](Self::borrowed) numbers to transfer them.
    pub fn ask_for_borrowed(&mut self) {
        let holders = self.borrowed().filter_map(|n| Some((n, self.holder_of(n)?)));
        let due = holders.filter(|(_, holder)| self.members.accepts_ranges(*holder));
        for (n, holder) in due.take(MAX_TRANSFERS_PER_ROUND).collect::<Vec<_>>() {
            self.outbox.send_request(holder, &Ask::Exact(n), Purpose::Borrowed);
        }
    }

    /// Stops allocating and hands over all ranges, including the numbers of local endpoints, which leave too.
    ///
    /// Keep the node running until no [`holdings`](Self::holdings) are left, or the remainder needs a takeover.
    pub fn leave(&mut self, now: Time) {
        self.ledger.leave(now);
        self.search.cancel();
        self.requests.refuse_all(&Refusal::Leaving, &mut self.outbox);
        self.tick(now);
    }

    /// Assigns successors to all ranges of the permanently failed nodes `down`. Returns the number of ranges.
    ///
    /// Ranges of nodes that left are included, because their recipient may have failed before its row was replicated.
    ///
    /// A number that a node in `down` allocated without replicating it may be allocated again. Concurrent calls on
    /// different nodes are safe. A node that returns finds that it holds no ranges.
    ///
    /// # Errors
    /// See [`TakeoverError`].
    pub fn reclaim(&mut self, down: &[NodeId], heir: Heir) -> Result<usize, TakeoverError> {
        let lost = self.lost_with(down)?;
        let Self { ledger, members, outbox, .. } = self;
        for (_, span) in &lost {
            takeover::reassign(span.start, down, heir, ledger, members, outbox);
        }
        Ok(lost.len())
    }

    /// Replaces the list of ranges that were taken over from failed nodes that may still be using them, so that they
    /// are allocated from last. The ranges may overlap, and need not belong to this node.
    pub fn set_taken_over(&mut self, ranges: Vec<Range<u128>>) {
        self.order.set_taken_over(ranges);
    }

    /// Handles a change to the table by any node. `row` is the current value.
    pub fn handle_row(&mut self, now: Time, start: u128, row: Option<Row>) {
        if !self.ledger.predates_pending_write(start, row.as_ref()) {
            self.apply_row(now, start, row);
        }
        self.advance(now);
    }

    /// Handles a write that became durable. `shown` is the row's current value in the table.
    pub fn handle_written(&mut self, now: Time, id: u64, shown: Option<Row>) {
        let Some(write) = self.ledger.finish_write(id) else { return };
        if !write.is_latest {
            return self.cancel_follow_up(write.follow_up.as_ref());
        }
        self.apply_row(now, write.start, shown);
        if let Some(step) = &write.follow_up
            && !self.ledger.follow_up(write.start, step, &mut self.outbox)
        {
            self.cancel_follow_up(Some(step));
        }
        self.grants.reply_to_waiting(write.start, &mut self.ledger, &mut self.outbox);
        self.search.handle_range_arrival();
        self.advance_and_search(now);
        self.grants.resume(now, &mut self.ledger, &self.members, &mut self.outbox);
    }

    /// Handles a write that the table refused. `shown` is the row's current value in the table.
    pub fn handle_refused(&mut self, now: Time, id: u64, shown: Option<Row>) {
        let Some(write) = self.ledger.finish_write(id) else { return };
        self.cancel_follow_up(write.follow_up.as_ref());
        if write.is_latest {
            // If the refused write would have created a new row, retry it. Otherwise, when a range is split for a
            // transfer, the numbers after the transferred part would be left without a row.
            if let Some(row) = write.row.filter(|_| shown.is_none()) {
                self.ledger.retry_later(write.start, row);
            }
            self.apply_row(now, write.start, shown);
            self.grants.defer_waiting(write.start, &mut self.outbox);
        }
        self.grants.resume(now, &mut self.ledger, &self.members, &mut self.outbox);
    }

    /// Records the node whose endpoint uses a number, or `None` if no endpoint uses it any more.
    pub fn handle_user(&mut self, now: Time, number: u128, user: Option<NodeId>) {
        self.ledger.set_user(now, number, user);
    }

    /// Handles a request from another node. The response is an output with the same `handle`, emitted immediately
    /// or when the resulting promise is durable.
    pub fn handle_ask(&mut self, now: Time, from: NodeId, bytes: &[u8], handle: u64) {
        let Self { ledger, members, outbox, grants, .. } = self;
        ledger.expire_number_quarantine(now);
        let (from, ask) = match Ask::decode(bytes) {
            Ok(Ask::For { asker, question }) => (asker, Ask::decode(&question)),
            ask => (from, ask),
        };
        let Ok(ask) = ask else { return outbox.reply(handle, Reply::NotMine) };
        match ask {
            Ask::Through { to, question } => outbox.relay(from, to, question, handle, members),
            // A request is relayed at most once.
            Ask::For { .. } => outbox.reply(handle, Reply::NotMine),
            Ask::Take { start, version, rests } => {
                let confirmation = Confirmation { from, version, needs_quarantine: rests };
                outbox.reply(handle, self.incoming.handle_offer(start, confirmation, ledger));
            }
            _ if !ledger.mode.is_active() || !members.may_exchange_with(from) => {
                outbox.reply(handle, Reply::later(TICK_INTERVAL));
            }
            Ask::Share { least, most } => {
                let request =
                    ShareRequest { from, wanted: least..=most.max(1), handle, received: now };
                grants.share(now, request, ledger, members, outbox);
            }
            Ask::Exact(n) => {
                let promise = grant::promise_number(from, n, ledger, outbox);
                grants.respond(handle, promise, ledger, outbox);
            }
        }
        self.advance(now);
    }

    /// Handles the response to an [`Output::Ask`]. `None` means that the request failed or timed out.
    pub fn handle_answer(&mut self, now: Time, id: u64, answer: Option<&[u8]>) {
        let Self { ledger, members, outbox, .. } = self;
        let Some((from, purpose, reply)) = outbox.handle_response(id, answer, members) else {
            return;
        };
        if let Some(Reply::Confirmed { start, version }) = reply
            && !matches!(purpose, Purpose::Offer(..))
        {
            let confirmation = Confirmation { from, version, needs_quarantine: false };
            self.incoming.insert(start, confirmation, ledger);
        }
        self.search.handle_reply(now, from, purpose, reply);
        match purpose {
            Purpose::Exact(request) => {
                self.requests.handle_reply(now, request, from, reply, members, outbox);
            }
            Purpose::Offer(start, version) if reply == Some(Reply::NotMine) => {
                members.mark_departing(from);
                ledger.revoke_promise(start, version, from, outbox);
            }
            _ => {}
        }
        self.advance_and_search(now);
    }

    /// Updates the membership, and with it whether this node is in sync.
    pub fn handle_peers(&mut self, now: Time, peers: &Peers) {
        self.handle_members(now, peers.others.iter().map(|(node, alive)| (*node, *alive)));
        self.members.update_states(peers);
        let mode = &mut self.ledger.mode;
        mode.agrees_with_peers = peers.agrees;
        mode.is_new &= !peers.is_trusted();
        if peers.is_trusted() || mode.is_new {
            self.handle_synced(now);
        } else {
            self.handle_behind();
        }
    }

    /// Replaces the list of admitted nodes, each with whether it is alive.
    pub fn handle_members(&mut self, now: Time, members: impl IntoIterator<Item = (NodeId, bool)>) {
        self.members.replace(now, members);
        // The target size of the reserve depends on the number of members.
        self.ledger.invalidate_reserve_cache();
    }

    /// Replaces the set of nodes that are about to leave the cluster.
    pub fn handle_departing(&mut self, nodes: &BTreeSet<NodeId>) {
        self.members.set_departing(nodes);
    }

    /// Allows this node to change its ranges. Call this once every row has been supplied, and the table is in sync with
    /// a peer or the cluster has no other node.
    pub fn handle_synced(&mut self, now: Time) {
        self.ledger.mode.allocates = true;
        if !mem::replace(&mut self.ledger.mode.synced, true) {
            self.advance_and_search(now);
        }
    }

    /// Stops waiting for other nodes: this node allocates from the ranges on its disk from now on.
    pub fn start_allocating(&mut self, now: Time) {
        if !mem::replace(&mut self.ledger.mode.allocates, true) {
            self.order.skip_likely_used(now, &self.ledger);
            self.advance_and_search(now);
        }
    }

    /// Records that this node has just created the allocation space. The space's rows therefore can't be out of date,
    /// even if this node is not in sync with the cluster.
    pub fn handle_created(&mut self, now: Time) {
        self.ledger.mode.is_new = !self.is_synced();
        self.handle_synced(now);
    }

    /// Records that this node's copy of the range table may be out of date. The node changes no range until it is in
    /// sync again.
    pub fn handle_behind(&mut self) {
        if mem::take(&mut self.ledger.mode.synced) {
            // Discard the confirmations of incoming range transfers, because another node may have taken over those
            // ranges since they were confirmed.
            self.incoming = Incoming::default();
        }
    }

    /// Runs the expiries, retries and maintenance that are due.
    pub fn handle_timeout(&mut self, now: Time) {
        self.last_tick = now;
        self.advance(now);
        self.tick(now);
        if now >= self.last_tidy + TIDY_INTERVAL {
            self.last_tidy = now;
            let Self { ledger, members, outbox, .. } = self;
            if ledger.mode.is_active() {
                tidy::run(now, ledger, members, outbox);
                self.takeover.claim_stranded(now, ledger, members, outbox);
            }
        }
    }

    /// The deadline for the next call to [`handle_timeout`](Self::handle_timeout).
    pub fn poll_timeout(&self) -> Time {
        let busy = !self.requests.is_empty()
            || self.search.is_running()
            || self.ledger.needs_tick()
            || self.grants.has_postponed();
        let next_tidy = self.last_tidy + TIDY_INTERVAL;
        if busy { next_tidy.min(self.last_tick + TICK_INTERVAL) } else { next_tidy }
    }

    /// Returns the next output, or `None` when all outputs are drained.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outbox.pop()
    }

    fn apply_row(&mut self, now: Time, start: u128, row: Option<Row>) {
        let me = self.ledger.me();
        let Some(row) = self.ledger.apply_row(start, row) else { return };
        if row.holder == me {
            self.takeover.handle_own_row(now, start, row);
        }
        self.search.handle_row(row);
    }

    /// If the cancelled `step` would have started a range transfer, replies to the peers that were waiting for that
    /// transfer.
    fn cancel_follow_up(&mut self, step: Option<&FollowUp>) {
        if let Some(FollowUp::Promise { piece, .. }) = step {
            self.grants.reply_to_waiting(piece.start, &mut self.ledger, &mut self.outbox);
        }
    }

    /// Accepts promised ranges and serves pending allocations after a change. This must send no requests to peers, or
    /// one changed row would make all nodes send requests simultaneously.
    fn advance(&mut self, now: Time) {
        let Self { ledger, members, outbox, .. } = self;
        ledger.expire_quarantine(now);
        self.incoming.accept(now, ledger, members, outbox);
        let next_free = |ledger: &Ledger| self.order.next_free(ledger, members.is_minority());
        let is_exhausted = self.requests.serve(next_free, ledger, outbox);
        if is_exhausted {
            self.search.start(now, outbox.last_id(), ledger);
        }
    }

    fn advance_and_search(&mut self, now: Time) {
        self.advance(now);
        self.continue_search(now);
    }

    /// Sends the requests that are due, both for specific numbers and for free ranges.
    fn continue_search(&mut self, now: Time) {
        let Self { ledger, members, outbox, requests, .. } = self;
        if ledger.mode.allocates {
            requests.request_from_holders(now, ledger, members, outbox);
            self.search.advance(now, requests, ledger, members, outbox);
        }
    }

    /// Expires or retries the work in progress.
    fn tick(&mut self, now: Time) {
        let Self { ledger, members, outbox, .. } = self;
        self.requests.expire(now, || self.search.refusal(ledger, members), ledger, outbox);
        self.grants.decline_overdue(now, outbox);
        if ledger.mode.synced {
            ledger.repair(now, outbox);
            self.takeover.accept_inherited(now, ledger, members, outbox);
            if ledger.mode.leaving {
                grant::hand_over(ledger, members, outbox);
            }
            grant::send_offers(ledger, members, outbox);
        }
        self.search.tick(now);
        self.continue_search(now);
    }
}
