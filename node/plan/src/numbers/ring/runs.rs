//! A run-length encoded set for finding free numbers. Costs are proportional to the number of gaps, not of
//! members.

use alloc::collections::BTreeMap;
use core::ops::Range;

/// Maps the start of each run to its exclusive end.
#[derive(Clone, Debug, Default)]
pub(super) struct Runs(BTreeMap<u128, u128>);

impl Runs {
    /// Adds a number. `u128::MAX` is ignored, because it has no exclusive end and belongs to no space.
    pub(super) fn insert(&mut self, n: u128) {
        if n == u128::MAX || self.end_of(n).is_some() {
            return;
        }
        let end = self.0.remove(&(n + 1)).unwrap_or(n + 1);
        match self.0.range_mut(..n).next_back() {
            Some((_, before)) if *before == n => *before = end,
            _ => {
                self.0.insert(n, end);
            }
        }
    }

    pub(super) fn remove(&mut self, n: u128) {
        let Some((start, end)) = self.run_containing(n) else { return };
        if start == n {
            self.0.remove(&start);
        } else {
            self.0.insert(start, n);
        }
        if n + 1 < end {
            self.0.insert(n + 1, end);
        }
    }

    fn run_containing(&self, n: u128) -> Option<(u128, u128)> {
        let (start, end) = self.0.range(..=n).next_back()?;
        (n < *end).then_some((*start, *end))
    }

    /// The end of the run that a number is in.
    pub(super) fn end_of(&self, n: u128) -> Option<u128> {
        self.run_containing(n).map(|(_, end)| end)
    }

    /// The lowest number of `within` that is not in the set.
    pub(super) fn first_gap(&self, within: &Range<u128>) -> Option<u128> {
        let n = self.end_of(within.start).unwrap_or(within.start);
        (n < within.end).then_some(n)
    }

    /// The subranges of `within` that are not in the set.
    pub(super) fn gaps(&self, within: Range<u128>) -> impl Iterator<Item = Range<u128>> {
        let mut at = within.start;
        core::iter::from_fn(move || {
            let from = self.first_gap(&(at..within.end))?;
            let next = self.0.range(from..).next().map_or(within.end, |(start, _)| *start);
            at = next.min(within.end);
            Some(from..at)
        })
    }

    /// Counts the numbers of `within` that are not in the set.
    pub(super) fn free(&self, within: Range<u128>) -> u128 {
        self.gaps(within).map(|gap| gap.end - gap.start).sum()
    }
}

#[cfg(test)]
mod tests {
    use alloc::{collections::BTreeSet, vec::Vec};

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn run_length_encoded_set_behaves_like_a_btree_set(
            steps in prop::collection::vec((any::<bool>(), 0u128..24), 0..80),
        ) {
            let (mut runs, mut model) = (Runs::default(), BTreeSet::new());
            for (add, n) in steps {
                if add {
                    runs.insert(n);
                    model.insert(n);
                } else {
                    runs.remove(n);
                    model.remove(&n);
                }
                let free: Vec<u128> = runs.gaps(2..20).flatten().collect();
                let expected: Vec<u128> = (2..20).filter(|n| !model.contains(n)).collect();
                prop_assert_eq!(runs.first_gap(&(2..20)), expected.first().copied());
                prop_assert_eq!(runs.free(2..20), u128::try_from(expected.len()).unwrap());
                prop_assert_eq!(free, expected);
            }
        }
    }

    #[test]
    fn run_length_encoded_set_does_not_overflow_at_u128_max() {
        let mut runs = Runs::default();
        runs.insert(u128::MAX);
        runs.insert(u128::MAX - 1);
        assert_eq!(runs.first_gap(&(u128::MAX - 2..u128::MAX)), Some(u128::MAX - 2));
        assert_eq!(runs.free(0..u128::MAX), u128::MAX - 1);
    }
}
