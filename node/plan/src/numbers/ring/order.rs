//! Chooses the next number to allocate from this node's ranges.
//!
//! VNIs and subnets are allocated lowest first. Addresses are allocated least recently used first, because caches may
//! still refer to the previous user: unused addresses come first, and then released addresses in order of release.
//!
//! The order also makes duplicates unlikely while a node is out of date. An expired node may still be running and
//! allocating from its former ranges. Its successors therefore use those ranges last, and from the other end:
//!
//! | space | a node that is cut off | its successors, when nothing else is left |
//! | --- | --- | --- |
//! | addresses | upwards, as always | the highest free address |
//! | VNIs and subnets | downwards, from the top quarter | the lowest free number |
//!
//! The two kinds differ because successors running earlier releases take the lowest VNI, while running containers
//! occupy the low end of an address range.

use alloc::vec::Vec;
use core::ops::Range;

use netdb_core::rendezvous;
use netdb_gossip_core::time::Time;

use super::{ledger::Ledger, runs::Runs};

/// A node that starts without its peers skips at least `1 / SKIP_DIVISOR` of its longest address range, because its
/// disk may be an old backup and the first addresses may be in use.
const SKIP_DIVISOR: u128 = 8;

#[derive(Debug, Default)]
pub(super) struct AllocationOrder {
    /// The position at which the scan for a never-used number resumes.
    cursor: u128,
    /// Ranges that were taken over from nodes that may still use them, sorted and disjoint.
    taken_over: Vec<Range<u128>>,
}

impl AllocationOrder {
    pub(super) fn set_taken_over(&mut self, mut ranges: Vec<Range<u128>>) {
        ranges.retain(|range| !range.is_empty());
        ranges.sort_unstable_by_key(|range| range.start);
        ranges.dedup_by(|next, kept| {
            let overlaps = next.start <= kept.end;
            if overlaps {
                kept.end = kept.end.max(next.end);
            }
            overlaps
        });
        self.taken_over = ranges;
    }

    pub(super) fn advance_past(&mut self, n: u128) {
        self.cursor = self.cursor.max(n + 1);
    }

    /// Moves the allocation cursor past the numbers that are most likely to be in use if this node's disk was restored
    /// from a backup.
    ///
    /// Since the backup, this node may have allocated from the low end of its range. It may also have granted the upper
    /// half to other nodes, which allocate from the low end of that half. The position is randomised with `now`, so
    /// that repeated starts without peers don't choose the same numbers.
    pub(super) fn skip_likely_used(&mut self, now: Time, ledger: &Ledger) {
        let longest =
            self.preferred_ranges(ledger).into_iter().max_by_key(|span| span.end - span.start);
        let Some(span) = longest else { return };
        let part = (span.end - span.start) / SKIP_DIVISOR;
        let random =
            u128::from(rendezvous::bid(&now.0.to_be_bytes(), &ledger.me())) % (2 * part).max(1);
        self.cursor =
            if ledger.space().recycles() { span.start + part + random } else { span.end - random };
    }

    /// Chooses the number for a dynamic request.
    pub(super) fn next_free(&mut self, ledger: &Ledger, is_minority: bool) -> Option<u128> {
        let busy = ledger.numbers().busy();
        let all = || -> Vec<_> {
            ledger.allocatable_ranges().map(|span| ledger.space().clip_to_window(&span)).collect()
        };
        if ledger.space().recycles() {
            return self.least_recently_used(ledger).or_else(|| highest_free(busy, &all()));
        }
        let preferred = self.preferred_ranges(ledger);
        let found = if !ledger.mode.synced || is_minority {
            let below_cursor = preferred.iter().map(|span| span.start..span.end.min(self.cursor));
            let below_cursor: Vec<_> = below_cursor.filter(|span| !span.is_empty()).collect();
            highest_free(busy, &below_cursor).or_else(|| highest_free(busy, &preferred))
        } else {
            lowest_free(busy, &preferred)
        };
        found.or_else(|| lowest_free(busy, &all()))
    }

    /// The number that has been free longest, excluding numbers that are quarantined or were taken over.
    fn least_recently_used(&mut self, ledger: &Ledger) -> Option<u128> {
        let (spans, numbers) = (self.preferred_ranges(ledger), ledger.numbers());
        let unused_from = |first: u128| {
            let recent = numbers.recent();
            spans.iter().find_map(|span| recent.first_gap(&(span.start.max(first)..span.end)))
        };
        if let Some(n) = unused_from(self.cursor).or_else(|| unused_from(0)) {
            self.cursor = n + 1;
            return Some(n);
        }
        let is_free = |n: &u128| numbers.busy().end_of(*n).is_none() && !self.is_taken_over(*n);
        numbers.released().filter(is_free).find(|n| ledger.can_allocate_dynamically(*n))
    }

    /// The parts of this node's ranges to allocate from first, in ascending order. They exclude the parts that were
    /// taken over from failed nodes, which may still be using them.
    fn preferred_ranges(&self, ledger: &Ledger) -> Vec<Range<u128>> {
        let mut parts = Vec::new();
        for span in ledger.allocatable_ranges() {
            let Range { mut start, end } = ledger.space().clip_to_window(&span);
            let first = self.taken_over.partition_point(|taken| taken.end <= start);
            for taken in self.taken_over.iter().skip(first).take_while(|taken| taken.start < end) {
                parts.push(start..taken.start);
                start = taken.end;
            }
            parts.push(start..end);
        }
        parts.retain(|part| !part.is_empty());
        parts
    }

    fn is_taken_over(&self, n: u128) -> bool {
        let index = self.taken_over.partition_point(|taken| taken.end <= n);
        self.taken_over.get(index).is_some_and(|taken| taken.contains(&n))
    }
}

fn lowest_free(busy: &Runs, spans: &[Range<u128>]) -> Option<u128> {
    spans.iter().find_map(|span| busy.first_gap(span))
}

fn highest_free(busy: &Runs, spans: &[Range<u128>]) -> Option<u128> {
    spans.iter().rev().find_map(|span| busy.gaps(span.clone()).last()).map(|gap| gap.end - 1)
}
