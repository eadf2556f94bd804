//! A queue of timers ordered by (time, kind, sequence), so that runs are deterministic.
//!
//! There is at most one timer of each kind: setting it again moves it. So the number of kinds bounds
//! the queue, whatever peers do. An obsolete timer may be left to fire: its owner ignores it.

use alloc::collections::{BTreeMap, BTreeSet};

use crate::time::Time;

/// A queue of timers of kind `K`. Timers with the same deadline fire in the order of `K`.
#[derive(Debug)]
pub(crate) struct TimerQueue<K> {
    queue: BTreeSet<(Time, K, u64)>,
    set: BTreeMap<K, (Time, u64)>,
    sequence: u64,
}

impl<K: Ord + Copy> TimerQueue<K> {
    pub(crate) fn new() -> Self {
        Self { queue: BTreeSet::new(), set: BTreeMap::new(), sequence: 0 }
    }

    /// Schedules the timer `kind`, replacing its previous deadline.
    pub(crate) fn set(&mut self, at: Time, kind: K) {
        self.sequence += 1;
        if let Some((before, sequence)) = self.set.insert(kind, (at, self.sequence)) {
            self.queue.remove(&(before, kind, sequence));
        }
        self.queue.insert((at, kind, self.sequence));
    }

    /// Sets the timer unless it is due earlier already.
    pub(crate) fn set_if_earlier(&mut self, at: Time, kind: K) {
        if self.set.get(&kind).is_none_or(|(due, _)| *due > at) {
            self.set(at, kind);
        }
    }

    /// Removes a timer. This is only an optimisation, because stale timers are ignored.
    pub(crate) fn cancel(&mut self, kind: K) {
        if let Some((due, sequence)) = self.set.remove(&kind) {
            self.queue.remove(&(due, kind, sequence));
        }
    }

    pub(crate) fn clear(&mut self) {
        self.queue.clear();
        self.set.clear();
    }

    pub(crate) fn next_deadline(&self) -> Option<Time> {
        self.queue.first().map(|(at, ..)| *at)
    }

    /// Removes the earliest expired timer, and returns its deadline and kind.
    pub(crate) fn pop_due(&mut self, now: Time) -> Option<(Time, K)> {
        if self.next_deadline()? > now {
            return None;
        }
        let (at, kind, _) = self.queue.pop_first()?;
        self.set.remove(&kind);
        Some((at, kind))
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec::Vec;

    use super::*;

    #[test]
    fn timers_fire_in_order_of_deadline_then_kind_and_setting_a_kind_again_replaces_it() {
        let mut timers = TimerQueue::new();
        for (at, kind) in [(2, 'a'), (1, 'c'), (1, 'b'), (9, 'd'), (1, 'd'), (1, 'e'), (3, 'e')] {
            timers.set(Time(at), kind);
        }
        timers.set_if_earlier(Time(7), 'a');
        assert_eq!(timers.pop_due(Time(0)), None);
        let due: Vec<_> = core::iter::from_fn(|| timers.pop_due(Time(1))).collect();
        assert_eq!(due, [(Time(1), 'b'), (Time(1), 'c'), (Time(1), 'd')]);
        assert_eq!(timers.next_deadline(), Some(Time(2)));
        timers.set_if_earlier(Time(1), 'e');
        assert_eq!(timers.pop_due(Time(1)), Some((Time(1), 'e')));
        timers.set(Time(1), 'f');
        timers.cancel('f');
        assert_eq!(timers.pop_due(Time(9)), Some((Time(2), 'a')));
        assert_eq!(timers.next_deadline(), None);
    }
}
