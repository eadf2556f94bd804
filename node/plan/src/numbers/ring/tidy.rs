//! Periodic maintenance, which keeps the number of rows proportional to usage and their free-space hints accurate.

use alloc::vec::Vec;
use core::ops::Range;

use netdb_gossip_core::{identity::NodeId, time::Time};

use super::{State, ledger::Ledger, members::Members, outbox::Outbox};

/// Maximum number of ranges that each maintenance step changes in one run.
const MAX_CHANGES: usize = 16;

pub(super) fn run(now: Time, ledger: &mut Ledger, members: &Members, outbox: &mut Outbox) {
    merge_adjacent(ledger, outbox);
    donate_idle(now, ledger, members, outbox);
    refresh_hints(ledger, outbox);
}

fn merge_adjacent(ledger: &mut Ledger, outbox: &mut Outbox) {
    for _ in 0..MAX_CHANGES {
        let own: Vec<_> = ledger.writable_ranges().collect();
        let pair = own.iter().zip(own.iter().skip(1)).find(|(left, right)| left.end == right.start);
        let Some((left, right)) = pair else { return };
        ledger.merge(left.start, right.clone(), outbox);
    }
}

/// Transfers this node's small, unused ranges to the node that holds an adjacent range and can merge them, as long as
/// this node keeps enough free numbers.
fn donate_idle(now: Time, ledger: &mut Ledger, members: &Members, outbox: &mut Outbox) {
    let small = members.small_range_len(ledger.space());
    let idle = ledger.poll_idle(now, small);
    if idle.is_empty() {
        return;
    }
    let (mut donated, mut reserve) = (0, ledger.reserve_size());
    for span in idle {
        let remaining = reserve.saturating_sub(span.end - span.start);
        if donated < MAX_CHANGES
            && remaining >= small
            && let Some(to) = adjacent_holder(&span, ledger, members)
        {
            (donated, reserve) = (donated + 1, remaining);
            ledger.promise(span.start, span, to, outbox);
        }
    }
}

/// A live node that holds an adjacent range.
fn adjacent_holder(span: &Range<u128>, ledger: &Ledger, members: &Members) -> Option<NodeId> {
    let before = span.start.checked_sub(1).and_then(|n| ledger.ranges().containing(n));
    [before, ledger.ranges().containing(span.end)]
        .into_iter()
        .flatten()
        .find(|(_, row)| row.state == State::Held && members.accepts_ranges(row.holder))
        .map(|(_, row)| row.holder)
}

/// Rewrites this node's rows whose hint of the free count is off by a factor of four or more, or whose stored `end`
/// lies beyond the start of the next row.
fn refresh_hints(ledger: &mut Ledger, outbox: &mut Outbox) {
    let stale = ledger.writable_ranges().filter(|span| {
        let Some(row) = ledger.ranges().get(span.start) else { return false };
        let (hint, actual) = (row.free_bits, ledger.free_bits(span));
        hint.abs_diff(actual) >= 2 || (hint == 0) != (actual == 0) || row.end != span.end
    });
    for span in stale.take(MAX_CHANGES).collect::<Vec<_>>() {
        ledger.rewrite(span.start, outbox);
    }
}
