//! The order of allocation that makes duplicates unlikely while some node is out of date.
//!
//! A node that was given up may still run, and go on allocating from its former ranges. Its heirs therefore use those ranges
//! last, and from the other end:
//!
//! | space | a node that is cut off | its heirs, when nothing else is left |
//! | --- | --- | --- |
//! | addresses | upwards, as always | the highest free address |
//! | VNIs and subnets | downwards, from the top quarter | the lowest free number |
//!
//! The two kinds differ because heirs of earlier releases take the lowest VNI, while running containers occupy the low end of
//! an address range.

use alloc::vec::Vec;
use core::ops::Range;

use netdb_core::rendezvous;
use netdb_gossip_core::time::Time;

use super::Ring;

/// A node that starts without its peers skips at least this part of its longest range of addresses.
const SKIPPED_PART: u128 = 8;

impl Ring {
    /// Replaces the ranges that were taken over from nodes that may return. They may overlap, and have any holder.
    pub fn set_taken_over(&mut self, mut ranges: Vec<Range<u128>>) {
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

    /// The number for a request that names none, from this node's own ranges.
    pub(super) fn next_free(&mut self) -> Option<u128> {
        let all = |ring: &Self| -> Vec<_> {
            ring.allocatable().map(|(_, span)| ring.in_window(&span)).collect()
        };
        if self.space.recycles() {
            return self.longest_free().or_else(|| self.highest_free(&all(self)));
        }
        let preferred = self.preferred();
        let is_cut_off = !self.synced || self.roster.lease_ends.is_some();
        let found = if is_cut_off {
            let below_cursor = preferred.iter().map(|span| span.start..span.end.min(self.cursor));
            let below_cursor: Vec<_> = below_cursor.filter(|span| !span.is_empty()).collect();
            self.highest_free(&below_cursor).or_else(|| self.highest_free(&preferred))
        } else {
            self.lowest_free(&preferred)
        };
        found.or_else(|| self.lowest_free(&all(self)))
    }

    fn lowest_free(&self, spans: &[Range<u128>]) -> Option<u128> {
        spans.iter().find_map(|span| self.numbers.busy().first_gap(span))
    }

    fn highest_free(&self, spans: &[Range<u128>]) -> Option<u128> {
        let last_gap = |span: &Range<u128>| self.numbers.busy().gaps(span.clone()).last();
        spans.iter().rev().find_map(last_gap).map(|gap| gap.end - 1)
    }

    /// The parts of this node's ranges that were not taken over, in ascending order.
    pub(super) fn preferred(&self) -> Vec<Range<u128>> {
        let mut parts = Vec::new();
        for (_, span) in self.allocatable() {
            let Range { mut start, end } = self.in_window(&span);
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

    pub(super) fn is_taken_over(&self, n: u128) -> bool {
        let place = self.taken_over.partition_point(|taken| taken.end <= n);
        self.taken_over.get(place).is_some_and(|taken| taken.contains(&n))
    }

    /// Moves the cursor to the numbers that are safest if the disk is a restored backup. Since the backup, this node has
    /// allocated from the low end of its range, and has granted the upper half to nodes that begin at its low end. It may
    /// also have started alone before, so the exact place is random: the timer that leads here never fires at the same
    /// microsecond.
    pub(super) fn skip_likely_used(&mut self, now: Time) {
        let longest = self.preferred().into_iter().max_by_key(|span| span.end - span.start);
        let Some(span) = longest else { return };
        let part = (span.end - span.start) / SKIPPED_PART;
        let random =
            u128::from(rendezvous::bid(&now.0.to_be_bytes(), &self.me)) % (2 * part).max(1);
        self.cursor =
            if self.space.recycles() { span.start + part + random } else { span.end - random };
    }
}
