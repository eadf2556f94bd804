//! The sending side of an allocation range transfer (rule 2 in `mod.rs`). The holder chooses free numbers, on request
//! or before it leaves the cluster, and writes a row that promises them to the recipient. Once that row is durable, it
//! confirms the promise to the recipient.

use alloc::{collections::BTreeMap, vec::Vec};
use core::{
    mem,
    ops::{Range, RangeInclusive},
    time::Duration,
};

use netdb_core::rendezvous;
use netdb_gossip_core::{identity::NodeId, time::Time};

use super::{
    Ask, Reply, State, TICK_INTERVAL,
    ledger::Ledger,
    members::Members,
    outbox::{Outbox, Purpose},
};

/// Ranges are no longer split once a space has this many. Whole ranges can still be transferred.
pub const MAX_ROWS: usize = 65_536;
/// Maximum number of peer requests whose replies wait for the row of one range transfer to reach the disk.
const MAX_WAITING_PER_PROMISE: usize = 16;
/// Maximum number of requests that wait for a range to become writable. Further peers are told to retry.
const MAX_POSTPONED: usize = 16;
/// Maximum number of range transfers that are confirmed to their recipients in one timer tick.
const MAX_OFFERS: usize = 64;
/// When a leaving node hands over a range, it splits off a run of free numbers only if the run is at least
/// `small_range_len` divided by this value. A shorter run is not worth its own table row.
const HANDOVER_SPLIT_DIVISOR: u128 = 8;

/// The start of the promised range, or the reply that declines the request.
type GrantResult = Result<u128, Reply>;

/// Delays the replies to peers that were granted a range until the row that records the transfer is on disk.
#[derive(Debug, Default)]
pub(super) struct Grants {
    /// The reply handles of the waiting peer requests, by the first number of the range that is being transferred.
    waiting: BTreeMap<u128, Vec<u64>>,
    /// The requests that wait for pending writes.
    postponed: Vec<ShareRequest>,
}

/// A peer's request for free numbers.
#[derive(Debug)]
pub(super) struct ShareRequest {
    pub(super) from: NodeId,
    pub(super) wanted: RangeInclusive<u128>,
    pub(super) handle: u64,
    pub(super) received: Time,
}

impl Grants {
    /// Grants free numbers to a peer. A range can't be split while it is being written, and all peers ask at once for a
    /// new space. Their requests therefore wait for the pending writes, instead of being retried after a tick.
    pub(super) fn share(
        &mut self,
        now: Time,
        request: ShareRequest,
        ledger: &mut Ledger,
        members: &Members,
        outbox: &mut Outbox,
    ) {
        if !ledger.mode.is_active() || !members.may_exchange_with(request.from) {
            return outbox.reply(request.handle, Reply::later(TICK_INTERVAL));
        }
        let promise =
            promise_share(now, request.from, request.wanted.clone(), ledger, members, outbox);
        if promise.is_err() && !ledger.writes().is_empty() && self.postponed.len() < MAX_POSTPONED {
            return self.postponed.push(request);
        }
        self.respond(request.handle, promise, ledger, outbox);
    }

    /// Handles the postponed requests again. Call this after each write has ended.
    pub(super) fn resume(
        &mut self,
        now: Time,
        ledger: &mut Ledger,
        members: &Members,
        outbox: &mut Outbox,
    ) {
        for request in mem::take(&mut self.postponed) {
            self.share(now, request, ledger, members, outbox);
        }
    }

    pub(super) fn has_postponed(&self) -> bool {
        !self.postponed.is_empty()
    }

    /// Declines the requests that have been postponed for a whole tick, so that a slow disk doesn't keep peers waiting.
    pub(super) fn decline_overdue(&mut self, now: Time, outbox: &mut Outbox) {
        for request in self.postponed.extract_if(.., |it| it.received + TICK_INTERVAL <= now) {
            outbox.reply(request.handle, Reply::later(TICK_INTERVAL));
        }
    }

    /// Replies to a peer's request for a range. If the request was granted but the transfer is not yet on disk, queues
    /// the reply instead.
    pub(super) fn respond(
        &mut self,
        handle: u64,
        promise: GrantResult,
        ledger: &mut Ledger,
        outbox: &mut Outbox,
    ) {
        let start = match promise {
            Ok(start) => start,
            Err(reply) => return outbox.reply(handle, reply),
        };
        if !ledger.writes().plans_promise(start) && !ledger.writes().is_pending(start) {
            return outbox.reply(handle, confirmation(start, ledger));
        }
        let waiting = self.waiting.entry(start).or_default();
        if waiting.len() < MAX_WAITING_PER_PROMISE {
            waiting.push(handle);
        } else {
            outbox.reply(handle, Reply::later(TICK_INTERVAL));
        }
    }

    /// Replies to the peers that are waiting for the transfer of the range at `start`. Does nothing if the row that
    /// records the transfer has yet to be written.
    pub(super) fn reply_to_waiting(
        &mut self,
        start: u128,
        ledger: &mut Ledger,
        outbox: &mut Outbox,
    ) {
        if ledger.writes().plans_promise(start) {
            return;
        }
        for handle in self.waiting.remove(&start).unwrap_or_default() {
            outbox.reply(handle, confirmation(start, ledger));
        }
    }

    /// Tells the peers that are waiting for the range at `start` to retry, because the row that records its transfer
    /// could not be written.
    pub(super) fn defer_waiting(&mut self, start: u128, outbox: &mut Outbox) {
        for handle in self.waiting.remove(&start).unwrap_or_default() {
            outbox.reply(handle, Reply::later(TICK_INTERVAL));
        }
    }
}

fn confirmation(start: u128, ledger: &mut Ledger) -> Reply {
    let own = ledger.ranges().get(start).filter(|row| row.holder == ledger.me());
    match own.filter(|row| matches!(row.state, State::Promised(_))).map(|row| row.version) {
        Some(version) if ledger.verify_promise(start) => Reply::Confirmed { start, version },
        _ => Reply::later(TICK_INTERVAL),
    }
}

/// Begins to transfer a run of free numbers, with a length within `wanted`, to node `to`.
pub(super) fn promise_share(
    now: Time,
    to: NodeId,
    wanted: RangeInclusive<u128>,
    ledger: &mut Ledger,
    members: &Members,
    outbox: &mut Outbox,
) -> GrantResult {
    let (min_len, max_len) = wanted.into_inner();
    // If a range is already promised to the requester, return that range instead of granting another. The requester has
    // missed the reply, or has not yet accepted the range.
    let overlaps_window = |span: &Range<u128>| !ledger.space().clip_to_window(span).is_empty();
    if let Some(span) = promised_to(to, ledger).find(overlaps_window) {
        return Ok(span.start);
    }
    // Cap the size of the granted range here, and not only on the requester. A requester that has just joined may not
    // know about the unreachable members, and may ask for too much.
    let max_len = share_limit(to, ledger, members).map_or(max_len, |limit| limit.min(max_len));
    let spare = choose_range_to_grant(max_len, ledger)
        .filter(|(_, piece)| piece.end - piece.start >= min_len);
    let Some((start, piece)) = spare else {
        // Suggest a retry delay only for a request that needs a single number. A request with a larger minimum is a
        // prefetch, which does not wait.
        let delay = time_until_free(now, ledger).filter(|_| min_len <= 1);
        return Err(delay.map_or(Reply::Nothing, Reply::later));
    };
    ledger.promise(start, piece.clone(), to, outbox);
    Ok(piece.start)
}

/// Begins to transfer the single number `n` to node `to`.
pub(super) fn promise_number(
    to: NodeId,
    n: u128,
    ledger: &mut Ledger,
    outbox: &mut Outbox,
) -> GrantResult {
    if let Some(span) = promised_to(to, ledger).find(|span| span.contains(&n)) {
        return Ok(span.start);
    }
    let own = ledger.ranges().containing(n).filter(|(_, row)| row.holder == ledger.me());
    let (start, _) = own.ok_or(Reply::NotMine)?;
    // The requester may already use the number, for an endpoint that moved there.
    if let Some(user) = ledger.user_of(n).filter(|user| *user != to) {
        return Err(Reply::Taken(user));
    }
    if !ledger.is_writable(start)
        || ledger.space().reserved().contains(&n)
        || ledger.ranges().len() >= MAX_ROWS
    {
        return Err(Reply::later(TICK_INTERVAL));
    }
    ledger.forget_fixed(n);
    ledger.promise(start, n..n + 1, to, outbox);
    Ok(n)
}

/// The largest range to grant to node `to` while some members are unreachable, or `None` if all are reachable.
///
/// The limit is a fair share of the numbers that live nodes hold, because the ranges of unreachable nodes may be
/// unavailable for days. It is raised to a quarter of the numbers that `to` already holds, if that is more.
pub(super) fn share_limit(to: NodeId, ledger: &Ledger, members: &Members) -> Option<u128> {
    members.any_absent().then(|| {
        let live = ledger.ranges().holders().filter(|node| members.is_me_or_alive(*node));
        let share = members.fair_share(live.map(|node| ledger.count_held_by(node)).sum());
        share.max(members.small_range_len(ledger.space())).max(ledger.count_held_by(to) / 4)
    })
}

fn promised_to(to: NodeId, ledger: &Ledger) -> impl Iterator<Item = Range<u128>> {
    let planned = ledger.writes().planned_promises().filter(move |(_, node)| *node == to);
    let written = ledger.own_rows().filter(move |(_, row)| row.state == State::Promised(to));
    planned.map(|(piece, _)| piece).chain(ledger.ranges().spans(written))
}

/// Chooses the numbers to grant to a peer: the upper half of this node's longest run of free numbers, limited to
/// `max_len`. Returns the start of the range that contains them, and the numbers. None of them is in use, so the
/// recipient never has to be notified of a release.
fn choose_range_to_grant(max_len: u128, ledger: &Ledger) -> Option<(u128, Range<u128>)> {
    let whole = ledger.ranges().len() >= MAX_ROWS;
    let gaps = ledger.writable_ranges().flat_map(|span| {
        let gaps = ledger.numbers().busy().gaps(ledger.space().clip_to_window(&span));
        gaps.map(move |gap| (span.clone(), gap))
    });
    // At the row limit, only whole ranges are granted.
    let gaps = gaps.filter(|(span, gap)| !whole || span == gap);
    let (span, gap) = gaps.max_by_key(|(_, gap)| gap.end - gap.start)?;
    let len = if whole { u128::MAX } else { (gap.end - gap.start).div_ceil(2).min(max_len) };
    Some((span.start, gap.end.saturating_sub(len).max(gap.start)..gap.end))
}

/// The time until this node may have a free number, because a quarantine ends or a write completes.
fn time_until_free(now: Time, ledger: &Ledger) -> Option<Duration> {
    let numbers = ledger.numbers();
    let held = ledger.own_rows().filter(|(_, row)| row.state == State::Held);
    let due = held.filter_map(|(start, _)| {
        let span = ledger.space().clip_to_window(&ledger.ranges().span(start)?);
        let expiry = numbers.next_quarantine_end(&span);
        if ledger.is_writable(start)
            || (expiry.is_none() && numbers.busy().first_gap(&span).is_none())
        {
            return expiry;
        }
        ledger.quarantined_until(start).or(Some(now + TICK_INTERVAL))
    });
    let incoming = ledger.incoming_rows().next().map(|_| now + TICK_INTERVAL);
    due.chain(incoming).min().map(|at| at.since(now))
}

/// Sends a confirmation to the recipient of each range transfer that is on disk but not yet accepted. The recipient may
/// have missed the original reply, or may never have asked for the range.
pub(super) fn send_offers(ledger: &mut Ledger, members: &Members, outbox: &mut Outbox) {
    let due: Vec<(u128, NodeId, u64)> = ledger
        .own_rows()
        .filter(|(start, _)| !ledger.writes().is_pending(*start))
        .filter_map(|(start, row)| match row.state {
            State::Promised(to) if members.is_alive(to) => Some((start, to, row.version)),
            _ => None,
        })
        .filter(|(start, ..)| !outbox.is_offering(*start))
        .take(MAX_OFFERS)
        .collect();
    for (start, to, version) in due {
        let Some(span) = ledger.ranges().span(start).filter(|_| ledger.verify_promise(start))
        else {
            continue;
        };
        let rests = ledger.quarantined_until(start).is_some()
            || ledger.numbers().any_used_or_quarantined(&span);
        outbox.send_request(
            to,
            &Ask::Take { start, version, rests },
            Purpose::Offer(start, version),
        );
    }
}

/// Before this node leaves the cluster, starts transferring each of its ranges to a remaining node, chosen by
/// rendezvous hashing. This node must be in sync with its peers.
pub(super) fn hand_over(ledger: &mut Ledger, members: &Members, outbox: &mut Outbox) {
    let recipients: Vec<NodeId> = members.recipients().collect();
    // Hand over quarantined ranges too, without waiting, because the recipient restarts their quarantine.
    let held = ledger.own_rows().filter(|(start, row)| ledger.is_held(*start, row));
    for span in ledger.ranges().spans(held).collect::<Vec<_>>() {
        let start = span.start;
        let piece = free_run_to_hand_over(&span, ledger, members).unwrap_or(span);
        let block = ledger.space().block_key(piece.start);
        if let Some(to) = rendezvous::winner(&block, recipients.iter().copied()) {
            ledger.promise(start, piece, to, outbox);
        }
    }
}

/// Finds the longest run of free numbers in a range that also has used or quarantined numbers. The recipient must
/// quarantine such a range, so the free run is handed over separately and can be allocated from immediately.
fn free_run_to_hand_over(
    span: &Range<u128>,
    ledger: &Ledger,
    members: &Members,
) -> Option<Range<u128>> {
    // Nothing is split off a range that is quarantined as a whole, because this node does not know which of its numbers
    // were in use.
    if ledger.quarantined_until(span.start).is_some()
        || ledger.ranges().len() >= MAX_ROWS
        || !ledger.numbers().any_used_or_quarantined(span)
    {
        return None;
    }
    let min_len = (members.small_range_len(ledger.space()) / HANDOVER_SPLIT_DIVISOR).max(1);
    let gaps = ledger.numbers().busy().gaps(ledger.space().clip_to_window(span));
    gaps.max_by_key(|gap| gap.end - gap.start).filter(|gap| gap.end - gap.start >= min_len)
}
