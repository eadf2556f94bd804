//! The holder's side of a range transfer (rule 2): choosing the numbers to promise, on request or before leaving,
//! and confirming each promise once it is durable.

use alloc::{collections::BTreeMap, vec::Vec};
use core::{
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

/// The number of ranges in a space at which splitting stops. Whole ranges can still be transferred.
pub const MAX_ROWS: usize = 65_536;
/// Maximum number of requests that wait for one promise to become durable.
const MAX_WAITING_PER_PROMISE: usize = 16;
/// Maximum number of offers sent in one tick.
const MAX_OFFERS: usize = 64;
/// A handover splits off a free run only if its length is at least `small_range_len` divided by this value. A
/// shorter run is not worth its own row.
const HANDOVER_SPLIT_DIVISOR: u128 = 8;

/// The start of the promised range, or the reply that declines the request.
type GrantResult = Result<u128, Reply>;

/// Holds back the replies to granted requests until their promises are durable.
#[derive(Debug, Default)]
pub(super) struct Grants {
    /// Request handles, by the first number of the promised range.
    waiting: BTreeMap<u128, Vec<u64>>,
}

impl Grants {
    /// Replies to a request now, or queues it if its promise is not yet durable.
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

    /// Replies to the requests that wait for a promise, unless the promise has yet to be written.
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

    /// Asks the waiting nodes to retry, because the promise could not be written.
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
    // A node that asks again has missed the reply, or has not yet accepted the promised range.
    let overlaps_window = |span: &Range<u128>| !ledger.space().clip_to_window(span).is_empty();
    if let Some(span) = promised_to(to, ledger).find(overlaps_window) {
        return Ok(span.start);
    }
    // The holder limits the size too, because a requester that has just joined may not know about the absent members,
    // and may ask for too much.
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

/// The maximum size of a grant while members are absent. It is a fair share of only the live nodes' ranges, because the
/// absent nodes' ranges may be unavailable for days. A recipient that already holds many numbers may instead get a
/// quarter of that count.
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

/// Chooses the upper half of the longest free run, up to `max_len`, and returns it with the start of its range.
/// The piece contains no used numbers, so the recipient never has to be notified of a release.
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

/// Confirms durable promises to their recipients, which may have missed the reply or never have asked.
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

/// Promises each own range to a remaining node, chosen by rendezvous hashing. This node must be in sync.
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

/// The longest free run in a range that needs a quarantine. The run is handed over separately, so that its
/// recipient can allocate from it immediately.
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
