//! The ledger's store of range rows, indexed by position, holder and state. This module contains no policy.

use alloc::{
    collections::{BTreeMap, BTreeSet},
    vec::Vec,
};
use core::ops::Range;

use netdb_gossip_core::identity::NodeId;

use super::row::{Row, State};

/// Rows by their first number.
#[derive(Clone, Debug, Default)]
pub(super) struct Ranges {
    rows: BTreeMap<u128, Row>,
    /// The starts of each holder's ranges. A node looks up its own ranges very frequently.
    held: BTreeMap<NodeId, BTreeSet<u128>>,
    /// The starts of the ranges that are being transferred.
    in_transfer: BTreeSet<u128>,
    /// How many numbers have a row.
    covered_count: u128,
}

impl Ranges {
    pub(super) fn get(&self, start: u128) -> Option<&Row> {
        self.rows.get(&start)
    }

    pub(super) fn set(&mut self, start: u128, row: Option<Row>) {
        let before = self.rows.range(..start).next_back().map(|(before, _)| *before);
        self.covered_count -= self.span_len(before) + self.span_len(Some(start));
        self.put(start, row);
        self.covered_count += self.span_len(before) + self.span_len(Some(start));
    }

    fn span_len(&self, start: Option<u128>) -> u128 {
        start.and_then(|start| self.span(start)).map_or(0, |span| span.end - span.start)
    }

    fn put(&mut self, start: u128, row: Option<Row>) {
        if let Some(before) = self.rows.remove(&start) {
            if let Some(held) = self.held.get_mut(&before.holder) {
                held.remove(&start);
                if held.is_empty() {
                    self.held.remove(&before.holder);
                }
            }
            self.in_transfer.remove(&start);
        }
        let Some(row) = row else { return };
        self.held.entry(row.holder).or_default().insert(start);
        if row.state != State::Held {
            self.in_transfer.insert(start);
        }
        self.rows.insert(start, row);
    }

    pub(super) fn len(&self) -> usize {
        self.rows.len()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (u128, &Row)> {
        self.rows.iter().map(|(start, row)| (*start, row))
    }

    /// The numbers in the range that begins at `start`. The range ends at the `end` stored in its row, or where the
    /// next row starts, whichever comes first.
    pub(super) fn span(&self, start: u128) -> Option<Range<u128>> {
        let row = self.rows.get(&start)?;
        Some(start..self.next(start).map_or(row.end, |next| row.end.min(next)))
    }

    pub(super) fn spans<'a>(
        &self,
        rows: impl Iterator<Item = (u128, &'a Row)>,
    ) -> impl Iterator<Item = Range<u128>> {
        rows.filter_map(|(start, _)| self.span(start))
    }

    pub(super) fn get_with_span(&self, start: u128) -> Option<(&Row, Range<u128>)> {
        self.get(start).zip(self.span(start))
    }

    /// The version of a row, or 0 if the row does not exist.
    pub(super) fn version(&self, start: u128) -> u64 {
        self.get(start).map_or(0, |row| row.version)
    }

    /// The range that a number is in.
    pub(super) fn containing(&self, n: u128) -> Option<(u128, &Row)> {
        let (start, row) = self.rows.range(..=n).next_back()?;
        (n < row.end).then_some((*start, row))
    }

    /// The end of the range that contains a number.
    pub(super) fn end_of(&self, n: u128) -> Option<u128> {
        let (start, _) = self.containing(n)?;
        self.span(start).map(|span| span.end)
    }

    pub(super) fn held_by(&self, node: NodeId) -> impl Iterator<Item = (u128, &Row)> {
        let starts = self.held.get(&node).into_iter().flatten();
        starts.filter_map(|start| Some((*start, self.rows.get(start)?)))
    }

    pub(super) fn holders(&self) -> impl Iterator<Item = NodeId> {
        self.held.keys().copied()
    }

    /// The start of the first range after a number.
    pub(super) fn next(&self, n: u128) -> Option<u128> {
        self.rows.range(n.checked_add(1)?..).next().map(|(start, _)| *start)
    }

    /// Whether every number of a space has a row.
    pub(super) fn covers_all(&self, size: u128) -> bool {
        self.covered_count == size
    }

    /// The ranges that are changing holder, either by a transfer or by a takeover from a failed node.
    pub(super) fn in_transfer(&self) -> impl Iterator<Item = (u128, &Row)> {
        self.in_transfer.iter().filter_map(|start| Some((*start, self.rows.get(start)?)))
    }

    /// Whether any range is changing holder, either by a transfer or by a takeover from a failed node.
    pub(super) fn has_transfers(&self) -> bool {
        !self.in_transfer.is_empty()
    }

    /// The starts of the rows inside `within`, excluding a row at `within.start`.
    pub(super) fn starts_within(&self, within: Range<u128>) -> Vec<u128> {
        let interior =
            within.start.saturating_add(1)..within.end.max(within.start.saturating_add(1));
        self.rows.range(interior).map(|(start, _)| *start).collect()
    }

    /// The holder of the preceding row, if that row extends past `start`.
    pub(super) fn covered_by(&self, start: u128) -> Option<NodeId> {
        let (_, before) = self.rows.range(..start).next_back()?;
        (before.end > start).then_some(before.holder)
    }

    /// The end of the preceding row, if that row extends past `start`.
    pub(super) fn covered_until(&self, start: u128) -> Option<u128> {
        let (_, before) = self.rows.range(..start).next_back()?;
        (before.end > start).then_some(before.end)
    }

    /// The parts of the space that no row covers.
    pub(super) fn holes(&self, size: u128) -> Vec<Range<u128>> {
        let mut at = 0;
        let mut holes = Vec::new();
        for start in self.rows.keys() {
            let Some(span) = self.span(*start) else { continue };
            if at < span.start {
                holes.push(at..span.start);
            }
            at = span.end.max(at);
        }
        if at < size {
            holes.push(at..size);
        }
        holes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn range_indexes_by_owner_and_transfer_state_stay_consistent_with_the_range_rows() {
        let nodes = [1, 2].map(|n| NodeId([n; 16]));
        let row = |holder, state| Row { end: 9, version: 1, holder, state, free_bits: 0 };
        let mut ranges = Ranges::default();
        let steps = [
            (1, Some(row(nodes[0], State::Held))),
            (5, Some(row(nodes[1], State::Promised(nodes[0])))),
            (5, Some(row(nodes[0], State::Held))),
            (1, Some(row(nodes[1], State::Promised(nodes[0])))),
            (1, None),
            (5, None),
        ];
        for (start, row) in steps {
            ranges.set(start, row);
            for node in nodes {
                let found: Vec<_> = ranges.held_by(node).collect();
                assert_eq!(
                    found,
                    ranges.iter().filter(|(_, r)| r.holder == node).collect::<Vec<_>>()
                );
            }
            let found: Vec<_> = ranges.in_transfer().collect();
            let in_transfer = ranges.iter().filter(|(_, r)| r.state != State::Held);
            assert_eq!(found, in_transfer.collect::<Vec<_>>());
            let holes: u128 = ranges.holes(9).iter().map(|hole| hole.end - hole.start).sum();
            assert_eq!(ranges.covered_count, 9 - holes);
        }
        assert!(ranges.held.is_empty());
    }
}
