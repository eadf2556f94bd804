//! The median clock offset over all members, updated incrementally.
//!
//! A time reply comes about once a second, and every write is stamped with cluster time. Scanning a
//! thousand peers for each reply would be most of an idle node's work.

use alloc::{collections::VecDeque, vec::Vec};

use super::clock::{ClockOffset, MAX_AGE};
use crate::time::Time;

/// Maximum number of replaced clock offset measurements that may remain in the `by_age` queue, in addition to the
/// current measurements.
const MAX_STALE_SAMPLES: usize = 64;

/// The current clock offsets of all members, sorted. Peer IDs are not stored, because equal measurements are
/// interchangeable.
#[derive(Debug, Default)]
pub(crate) struct Offsets {
    by_value: Vec<(i64, Time)>,
    /// The measurements by age, oldest first. May include replaced measurements.
    by_age: VecDeque<(Time, i64)>,
}

impl Offsets {
    /// Removes a peer's `old` clock offset, if any, and inserts its `new` offset, if any.
    pub(crate) fn replace(&mut self, old: Option<ClockOffset>, new: Option<ClockOffset>) {
        let from = old.and_then(|old| self.by_value.binary_search(&sort_key(old)).ok());
        let Some(new) = new else {
            if let Some(from) = from {
                self.by_value.remove(from);
            }
            return;
        };
        let to = self.by_value.partition_point(|known| *known < sort_key(new));
        match from {
            None => self.by_value.insert(to, sort_key(new)),
            // Shift only the elements between the old offset's position and the new offset's position.
            Some(from) if from < to => {
                if let Some(part) = self.by_value.get_mut(from..to) {
                    part.rotate_left(1);
                    part.last_mut().into_iter().for_each(|last| *last = sort_key(new));
                }
            }
            Some(from) => {
                if let Some(part) = self.by_value.get_mut(to..=from) {
                    part.rotate_right(1);
                    part.first_mut().into_iter().for_each(|first| *first = sort_key(new));
                }
            }
        }
        self.index_by_age(new);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.by_value.is_empty()
    }

    fn index_by_age(&mut self, ahead: ClockOffset) {
        self.by_age.push_back((ahead.at, ahead.micros));
        if self.by_age.len() > 2 * self.by_value.len() + MAX_STALE_SAMPLES {
            self.by_age = self.by_value.iter().map(|(micros, at)| (*at, *micros)).collect();
            self.by_age.make_contiguous().sort_unstable();
        }
    }

    /// Returns the median of the peers' clock offsets, with an offset of zero for this node itself. `skew` is the
    /// current difference between the local wall clock and the monotonic clock.
    pub(crate) fn median(&mut self, now: Time, skew: i64) -> i64 {
        while let Some(&(at, micros)) = self.by_age.front()
            && now.since(at) > MAX_AGE
        {
            self.by_age.pop_front();
            self.replace(Some(ClockOffset { micros, at }), None);
        }
        let offset = |(ahead, _): &(i64, Time)| ahead.saturating_sub(skew);
        let below = self.by_value.partition_point(|known| offset(known) < 0);
        let at = |index: usize| {
            let known = match index.checked_sub(below) {
                None => self.by_value.get(index),
                Some(0) => None,
                Some(_) => self.by_value.get(index - 1),
            };
            known.map_or(0, |known| i128::from(offset(known)))
        };
        let middle = self.by_value.len().div_ceil(2);
        let odd = self.by_value.len().is_multiple_of(2);
        let sum = if odd { 2 * at(middle) } else { at(middle - 1) + at(middle) };
        i64::try_from(sum / 2).unwrap_or_default()
    }
}

fn sort_key(ahead: ClockOffset) -> (i64, Time) {
    (ahead.micros, ahead.at)
}

#[cfg(test)]
mod tests {
    use alloc::collections::BTreeMap;
    use core::time::Duration;

    use proptest::prelude::*;

    use super::*;

    fn of(values: &[i64]) -> Offsets {
        let mut offsets = Offsets::default();
        for micros in values {
            offsets.replace(None, Some(ClockOffset { micros: *micros, at: Time(0) }));
        }
        offsets
    }

    #[test]
    fn the_median_clock_offset_counts_the_local_node_as_offset_zero() {
        let median = |values: &[i64]| of(values).median(Time(0), 0);
        assert_eq!(median(&[]), 0);
        assert_eq!(median(&[10]), 5);
        assert_eq!(median(&[10, 12]), 10);
        assert_eq!(median(&[i64::MAX, 12, -5, 10]), 10);
        assert_eq!(median(&[i64::MIN, i64::MIN]), i64::MIN);
    }

    #[test]
    fn expired_and_removed_clock_offsets_are_excluded_from_the_median() {
        let mut offsets = of(&[10, 20]);
        assert_eq!(offsets.median(Time(0), 5), 5);
        let [first, second] = [10, 20].map(|micros| Some(ClockOffset { micros, at: Time(0) }));
        offsets.replace(first, Some(ClockOffset { micros: 11, at: Time(7) }));
        offsets.replace(second, None);
        assert_eq!(offsets.median(Time(7), 1), 5);
        assert_eq!(offsets.median(Time(8) + MAX_AGE, 1), 0);
    }

    /// The median by sorting all values.
    fn sorted(values: impl Iterator<Item = i64>) -> i64 {
        let mut all: Vec<i64> = values.chain([0]).collect();
        all.sort_unstable();
        let at = |index: usize| i128::from(all[index]);
        let middle = all.len() / 2;
        let sum = if all.len() % 2 == 1 { 2 * at(middle) } else { at(middle - 1) + at(middle) };
        i64::try_from(sum / 2).unwrap()
    }

    #[test]
    fn replaced_clock_offset_samples_do_not_accumulate_without_limit() {
        let (mut offsets, mut last) = (of(&[3]), None);
        for at in 0..10_000 {
            let new = Some(ClockOffset { micros: 5, at: Time(at) });
            offsets.replace(last, new);
            last = new;
            assert!(offsets.by_age.len() <= 2 * offsets.by_value.len() + MAX_STALE_SAMPLES);
        }
        assert_eq!(offsets.median(Time(9_999), 0), 3);
        assert_eq!(offsets.median(Time(1) + MAX_AGE, 0), 2, "the first is too old");
        assert_eq!(offsets.median(Time(9_999) + MAX_AGE, 0), 2, "the last is not");
        assert_eq!(offsets.median(Time(10_000) + MAX_AGE, 0), 0);
    }

    proptest! {
        #[test]
        fn the_incremental_median_clock_offset_equals_the_median_found_by_sorting(
            steps in prop::collection::vec((0..6u8, prop::option::of(-9..9i64), -9..9i64, 0..600u64), 1..60),
        ) {
            let (mut offsets, mut now) = (Offsets::default(), Time(0));
            let mut model: BTreeMap<u8, ClockOffset> = BTreeMap::new();
            for (who, micros, skew, pause) in steps {
                now += Duration::from_secs(pause);
                let old = model.remove(&who);
                let new = micros.map(|micros| ClockOffset { micros, at: now });
                model.extend(new.map(|new| (who, new)));
                offsets.replace(old, new);
                let young = model.values().filter(|ahead| now.since(ahead.at) <= MAX_AGE);
                let expected = sorted(young.map(|ahead| ahead.micros - skew));
                prop_assert_eq!(offsets.median(now, skew), expected);
            }
        }
    }
}
