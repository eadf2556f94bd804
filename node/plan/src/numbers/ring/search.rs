//! Searches other nodes for free numbers, either for pending requests or to prefetch a reserve.
//!
//! Endpoint and service rows show which numbers are in use, so only holders of numbers without a known user are
//! asked, and a full space causes no traffic. A prefetch must never take a holder's last free number, because
//! another node may need it.

use alloc::{
    collections::{BTreeMap, BTreeSet},
    vec::Vec,
};
use core::{ops::Range, time::Duration};

use netdb_core::rendezvous;
use netdb_gossip_core::{identity::NodeId, time::Time};

use super::{
    Ask, Refusal, Reply, Row, State, TICK_INTERVAL, grant,
    ledger::Ledger,
    members::Members,
    outbox::{Outbox, Purpose},
    requests::Requests,
};

/// Maximum number of peers that are asked for free numbers concurrently. A search starts by asking one peer, and adds
/// another each time a peer has nothing to give or is slow to reply.
const MAX_CONCURRENCY: usize = 8;
/// How long to remember that a peer had no free numbers to give. The entry is dropped earlier if the peer's rows show
/// free numbers.
const EXHAUSTED_TTL: Duration = Duration::from_secs(30);
/// How long to wait for a promised range before asking its holder again.
const PROMISE_TIMEOUT: Duration = Duration::from_secs(1);
/// The number of holders that a prefetch asks.
const PREFETCH_ATTEMPTS: u32 = 3;
/// Minimum interval between prefetches.
const PREFETCH_INTERVAL: Duration = Duration::from_secs(10);

/// The state of this node's search for free numbers on other nodes: the running round of requests, if any, and cached
/// results of earlier rounds.
#[derive(Debug)]
pub(super) struct Search {
    timeout: Duration,
    round: Option<Round>,
    exhausted: BTreeMap<NodeId, Exhausted>,
    next_prefetch: Time,
}

/// One pass over the holders, which ends when numbers are found, all holders were asked, or the deadline passes.
#[derive(Clone, Debug, Default)]
struct Round {
    deadline: Time,
    /// Minimum length of a useful run of free numbers.
    min_len: u128,
    /// The number at which the scan starts. It differs by node, so that not all nodes ask the same holder.
    scan_start: u128,
    concurrency: usize,
    asked: BTreeMap<NodeId, Outcome>,
    /// Holders that did not respond to their last request, even if they are being asked again.
    silent: BTreeSet<NodeId>,
    /// Holders that were recently asked for a quarantined number.
    asked_for_quarantined: BTreeSet<NodeId>,
    /// When to ask again the nodes that granted a range whose row has not arrived yet.
    retry_at: Time,
    /// If this round only prefetches spare numbers, how many more nodes it may ask. `None` if an allocation request is
    /// waiting for the round.
    prefetch_budget: Option<u32>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    Pending,
    Silent,
    /// The holder promised a range, which has not arrived yet.
    Promised,
}

/// A holder's cached reply that it has no run of `min_len` free numbers.
#[derive(Clone, Copy, Debug)]
struct Exhausted {
    min_len: u128,
    until: Time,
    /// Whether the peer expects to have free numbers again at the time `until`.
    is_temporary: bool,
}

impl Search {
    pub(super) fn new(now: Time, timeout: Duration) -> Self {
        Self { timeout, round: None, exhausted: BTreeMap::new(), next_prefetch: now }
    }

    pub(super) fn is_running(&self) -> bool {
        self.round.is_some()
    }

    pub(super) fn cancel(&mut self) {
        self.round = None;
    }

    /// Starts asking peers for free numbers on behalf of the pending allocation requests. If a prefetch is already
    /// running, it is converted to serve those requests.
    pub(super) fn start(&mut self, now: Time, seed: u64, ledger: &Ledger) {
        let round = self.round.get_or_insert_with(|| Round::new(now, self.timeout, seed, ledger));
        (round.min_len, round.prefetch_budget) = (1, None);
    }

    /// If this node is low on free numbers, starts asking peers for numbers that they can spare. Returns whether a
    /// search was started.
    pub(super) fn prefetch(
        &mut self,
        now: Time,
        seed: u64,
        ledger: &mut Ledger,
        members: &Members,
    ) -> bool {
        let is_due = ledger.mode.is_active()
            && !self.is_running()
            && self.next_prefetch <= now
            && ledger.ranges().len() > 0
            && !ledger.has_reserve(|space| members.small_range_len(space));
        if is_due {
            self.next_prefetch = now + PREFETCH_INTERVAL;
            // Accept a short run of numbers only if this node has no free numbers left, because each range adds a row
            // to the replicated table.
            let min_len = if ledger.reserve_size() == 0 {
                1
            } else {
                members.small_range_len(ledger.space())
            };
            let round = Round::new(now, self.timeout, seed, ledger);
            self.round = Some(Round { min_len, prefetch_budget: Some(PREFETCH_ATTEMPTS), ..round });
        }
        is_due
    }

    /// Forgets that a peer had no free numbers to give, if its changed row shows that it has some.
    pub(super) fn handle_row(&mut self, row: &Row) {
        if row.free_bits > 0 {
            self.exhausted.remove(&row.holder);
        }
    }

    /// Handles the result of any request to a peer, since every reply shows that the peer is responsive.
    pub(super) fn handle_reply(
        &mut self,
        now: Time,
        from: NodeId,
        purpose: Purpose,
        reply: Option<Reply>,
    ) {
        if let Some(round) = self.round.as_mut().filter(|_| reply.is_some()) {
            round.silent.remove(&from);
        }
        match (purpose, reply, &mut self.round) {
            (Purpose::Share(min_len), ..) => self.handle_share_reply(now, from, min_len, reply),
            (Purpose::Quarantined, None | Some(Reply::Confirmed { .. }), _) => {
                self.handle_share_reply(now, from, 1, reply);
            }
            // The peer refused one quarantined number. Allow it to be asked again in this search, because it may still
            // grant other numbers.
            (Purpose::Quarantined, _, Some(round)) => drop(round.asked.remove(&from)),
            _ => {}
        }
    }

    fn handle_share_reply(&mut self, now: Time, from: NodeId, min_len: u128, reply: Option<Reply>) {
        let is_temporary = matches!(reply, Some(Reply::Later(_)));
        let (outcome, ttl) = match reply {
            None => (Some(Outcome::Silent), None),
            Some(Reply::Confirmed { .. }) => (Some(Outcome::Promised), None),
            Some(Reply::Later(ms)) => (None, Some(Duration::from_millis(ms.into()))),
            Some(_) => (None, Some(EXHAUSTED_TTL)),
        };
        if let Some(ttl) = ttl {
            let until = now + ttl.clamp(TICK_INTERVAL, EXHAUSTED_TTL);
            self.exhausted.insert(from, Exhausted { min_len, until, is_temporary });
        }
        let Some(round) = &mut self.round else { return };
        if let Some(budget) = round.prefetch_budget.as_mut().filter(|_| !is_temporary) {
            *budget = budget.saturating_sub(1);
        }
        if outcome == Some(Outcome::Silent) {
            round.silent.insert(from);
        }
        if let Some(outcome) = outcome {
            round.asked.insert(from, outcome);
        } else {
            round.asked.remove(&from);
            round.raise_concurrency();
        }
    }

    /// Handles the arrival of a transferred range. Nodes that already granted a range in this round become
    /// eligible for another request.
    pub(super) fn handle_range_arrival(&mut self) {
        if let Some(round) = &mut self.round {
            round.asked.retain(|_, outcome| *outcome != Outcome::Promised);
            round.asked_for_quarantined.clear();
        }
    }

    /// Lets the search ask again the peers that did not respond, or whose granted range has not arrived in time. Also
    /// allows one more concurrent request while replies are outstanding.
    pub(super) fn tick(&mut self, now: Time) {
        self.exhausted.retain(|_, cached| cached.until > now);
        self.round = self.round.take().filter(|round| round.deadline > now);
        let Some(round) = &mut self.round else { return };
        round.asked_for_quarantined.clear();
        if round.count(Outcome::Pending) > 0 {
            round.raise_concurrency();
        } else if round.prefetch_budget.is_none() {
            // A holder that is still starting refuses requests. Retry such holders only on a tick, so that all other
            // holders are asked first.
            round.asked.retain(|_, outcome| *outcome != Outcome::Silent);
        }
        if round.retry_at <= now {
            round.retry_at = now + PROMISE_TIMEOUT;
            round.asked.retain(|_, outcome| *outcome != Outcome::Promised);
        }
    }

    /// Sends the next requests for free numbers to the peers that hold ranges. When no peer is left to ask, falls back
    /// to quarantined numbers, and finally refuses the allocation requests that are waiting.
    pub(super) fn advance(
        &mut self,
        now: Time,
        requests: &mut Requests,
        ledger: &mut Ledger,
        members: &Members,
        outbox: &mut Outbox,
    ) {
        let Some(mut round) = self.round.take() else { return };
        if requests.dynamic().next().is_none() && round.is_satisfied(ledger, members) {
            return;
        }
        let mut open = round.count(Outcome::Pending) + round.count(Outcome::Promised);
        while open < round.concurrency
            && let Some(holder) = self.next_holder(now, &round, ledger, members)
        {
            round.asked.insert(holder, Outcome::Pending);
            open += 1;
            let most = grant::share_limit(ledger.me(), ledger, members)
                .unwrap_or_else(|| members.fair_share(ledger.space().dynamic()));
            let ask = Ask::Share { least: round.min_len, most };
            outbox.send_request(holder, &ask, Purpose::Share(round.min_len));
        }
        if round.prefetch_budget.is_some() {
            // A holder that expects free numbers before the deadline is asked again.
            let recovers =
                |cached: &Exhausted| cached.is_temporary && cached.until < round.deadline;
            self.round = (open > 0 || self.exhausted.values().any(recovers)).then_some(round);
            return;
        }
        if open == 0
            && ledger.space().recycles()
            && !self.should_wait_for_range(now, &round, ledger, members)
        {
            if requests.serve_from_quarantine(ledger, outbox) {
                return;
            }
            if let Some((holder, n)) = self.find_quarantined(&round, ledger, members) {
                round.asked.insert(holder, Outcome::Pending);
                round.asked_for_quarantined.insert(holder);
                open += 1;
                outbox.send_request(holder, &Ask::Exact(n), Purpose::Quarantined);
            }
        }
        self.round = Some(round);
        let is_awaited = |holder| {
            members.may_respond_soon(holder) && ledger.find_unused_held_by(holder).is_some()
        };
        if open == 0
            && !self.is_unsettled(ledger)
            && !self.unresponsive_holders(ledger, members).any(is_awaited)
        {
            requests.refuse_dynamic(&self.refusal(ledger, members), outbox);
            self.round = None;
        }
    }

    /// The reason why no number is available for a dynamic request.
    pub(super) fn refusal(&self, ledger: &Ledger, members: &Members) -> Refusal {
        let figures = ledger.figures();
        let silent: Vec<NodeId> = self.unresponsive_holders(ledger, members).collect();
        let is_barred =
            |holder| members.is_barred(holder) && ledger.find_unused_held_by(holder).is_some();
        if !silent.is_empty() {
            Refusal::Silent { silent, figures }
        } else if ledger.ranges().holders().any(is_barred) {
            Refusal::Minority(figures)
        } else if self.is_unsettled(ledger) || figures.used < figures.size {
            // A number without a known user may have a holder that is leaving, or a user whose row is still in transit.
            Refusal::Unsettled(figures)
        } else {
            Refusal::Full(figures)
        }
    }

    /// Whether the search for free numbers should wait a little before it gives up. It waits only if it started
    /// recently, and either a peer expects to have free numbers very soon or a range is being transferred between live
    /// nodes.
    fn should_wait_for_range(
        &self,
        now: Time,
        round: &Round,
        ledger: &Ledger,
        members: &Members,
    ) -> bool {
        let is_recent = now + self.timeout < round.deadline + PROMISE_TIMEOUT;
        let is_up = |node| members.is_me_or_alive(node);
        let arrives =
            |row: &Row| matches!(row.state, State::Promised(to) if is_up(to) && is_up(row.holder));
        let recovers =
            |cached: &Exhausted| cached.is_temporary && cached.until <= now + TICK_INTERVAL;
        is_recent
            && (self.exhausted.values().any(recovers)
                || ledger.ranges().in_transfer().any(|(_, row)| arrives(row)))
    }

    /// Finds a number that is in quarantine on a peer, skipping the peers that this search has already asked for a
    /// quarantined number.
    fn find_quarantined(
        &self,
        round: &Round,
        ledger: &Ledger,
        members: &Members,
    ) -> Option<(NodeId, u128)> {
        let is_new = |node: &NodeId| {
            !round.asked.contains_key(node) && !round.asked_for_quarantined.contains(node)
        };
        let holders = ledger.ranges().holders();
        holders.filter(|node| members.accepts_ranges(*node) && is_new(node)).find_map(|holder| {
            let n = ledger.find_unused_held_by(holder)?;
            // A peer may have quarantined numbers if it said so in a reply, or if this node saw one of its numbers
            // being released.
            let reported = self.exhausted.get(&holder).is_some_and(|cached| cached.is_temporary);
            (reported || ledger.numbers().any_quarantined(&(n..n + 1))).then_some((holder, n))
        })
    }

    /// Chooses the next peer to ask for free numbers. Peers that can grant a whole fair share come first, which limits
    /// fragmentation. Peers whose rows hint that they have no free numbers come last.
    ///
    /// The hint is needed because a node that is new to a network does not know its endpoints, and so can't tell which
    /// numbers are in use.
    fn next_holder(
        &self,
        now: Time,
        round: &Round,
        ledger: &Ledger,
        members: &Members,
    ) -> Option<NodeId> {
        let is_prefetch = round.prefetch_budget.is_some();
        let is_exhausted = |node: &NodeId| {
            let cached = self.exhausted.get(node);
            cached.is_some_and(|cached| cached.min_len <= round.min_len && cached.until > now)
        };
        let find = |min_len: u128, use_hint: bool| {
            let window = ledger.space().window();
            let parts = [round.scan_start..window.end, window.start..round.scan_start];
            parts.into_iter().find_map(|part| {
                // A holder grants only half of a free run, rounded up, so look for a run of about twice the needed
                // length.
                let run_len = min_len.saturating_mul(2) - u128::from(!is_prefetch);
                first_holder_in(part, run_len, ledger, |row| {
                    (!use_hint || may_have_free(row, if is_prefetch { run_len } else { 1 }))
                        && row.holder != ledger.me()
                        && row.state == State::Held
                        && !round.asked.contains_key(&row.holder)
                        && !is_exhausted(&row.holder)
                        && members.accepts_ranges(row.holder)
                })
            })
        };
        let fair = members.fair_share(ledger.space().dynamic()).max(round.min_len);
        [(fair, true), (round.min_len, true), (round.min_len, false)]
            .into_iter()
            .filter(|(_, use_hint)| *use_hint || !is_prefetch)
            .find_map(|(min_len, use_hint)| find(min_len, use_hint))
    }

    /// The other holders that are not alive, or did not respond in this round.
    fn unresponsive_holders(
        &self,
        ledger: &Ledger,
        members: &Members,
    ) -> impl Iterator<Item = NodeId> {
        ledger.ranges().holders().filter(|node| {
            let unanswered = self.round.as_ref().is_some_and(|round| round.silent.contains(node));
            *node != ledger.me() && (!members.is_alive(*node) || unanswered)
        })
    }

    /// Whether numbers may become free soon.
    fn is_unsettled(&self, ledger: &Ledger) -> bool {
        self.round.as_ref().is_some_and(|round| round.asked.len() > round.count(Outcome::Silent))
            || self.exhausted.values().any(|cached| cached.is_temporary)
            || ledger.is_unsettled()
    }
}

impl Round {
    fn new(now: Time, timeout: Duration, seed: u64, ledger: &Ledger) -> Self {
        let window = ledger.space().window();
        let hash = rendezvous::bid(&seed.to_be_bytes(), &ledger.me());
        Self {
            deadline: now + timeout,
            min_len: 1,
            scan_start: window.start + u128::from(hash) % (window.end - window.start),
            concurrency: 1,
            retry_at: now + PROMISE_TIMEOUT,
            ..Self::default()
        }
    }

    fn is_satisfied(&self, ledger: &Ledger, members: &Members) -> bool {
        match self.prefetch_budget {
            Some(0) => true,
            Some(_) => ledger.reserve_size() >= members.small_range_len(ledger.space()),
            None => ledger.free() > 0,
        }
    }

    fn count(&self, outcome: Outcome) -> usize {
        self.asked.values().filter(|known| **known == outcome).count()
    }

    fn raise_concurrency(&mut self) {
        self.concurrency = (self.concurrency + 1).min(MAX_CONCURRENCY);
    }
}

/// Whether a range may have `count` free numbers, according to the hint in its row.
fn may_have_free(row: &Row, count: u128) -> bool {
    u32::from(row.free_bits) >= count.bit_width()
}

/// The holder of the first eligible range in `part` that may have a run of `run_len` free numbers.
fn first_holder_in(
    part: Range<u128>,
    run_len: u128,
    ledger: &Ledger,
    is_eligible: impl Fn(&Row) -> bool,
) -> Option<NodeId> {
    let (ranges, busy) = (ledger.ranges(), ledger.numbers().busy());
    let mut at = part.start;
    while let Some(n) = busy.first_gap(&(at..part.end)) {
        let Some(((_, row), end)) = ranges.containing(n).zip(ranges.end_of(n)) else {
            at = ranges.next(n)?;
            continue;
        };
        at = end;
        let mut gaps = busy.gaps(n..end.min(part.end));
        if is_eligible(row) && gaps.any(|gap| gap.end - gap.start >= run_len) {
            return Some(row.holder);
        }
    }
    None
}
