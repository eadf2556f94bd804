//! Future events, ordered by time, then by the order of scheduling.
//!
//! Events are never removed before their time: a receiver ignores the events that it no longer wants.

use std::{cmp::Reverse, collections::BinaryHeap};

use netdb_gossip_core::time::Time;

/// A heap entry: the time of an event and its index in `events`. The event itself is stored separately, because the
/// heap moves its entries around.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Entry {
    at: Time,
    sequence: u64,
    slot: usize,
}

/// A queue of events.
pub(crate) struct Queue<T> {
    /// Reversed, because the heap returns the greatest entry first.
    heap: BinaryHeap<Reverse<Entry>>,
    events: Vec<Option<T>>,
    free: Vec<usize>,
    sequence: u64,
}

impl<T> Default for Queue<T> {
    fn default() -> Self {
        Self { heap: BinaryHeap::new(), events: Vec::new(), free: Vec::new(), sequence: 0 }
    }
}

impl<T> Queue<T> {
    /// Schedules an event. Events at the same time come in the order of scheduling.
    pub(crate) fn push(&mut self, at: Time, what: T) {
        self.sequence += 1;
        let slot = self.free.pop().unwrap_or(self.events.len());
        match self.events.get_mut(slot) {
            Some(free) => *free = Some(what),
            None => self.events.push(Some(what)),
        }
        self.heap.push(Reverse(Entry { at, sequence: self.sequence, slot }));
    }

    /// The time of the next event.
    pub(crate) fn next_at(&self) -> Option<Time> {
        self.heap.peek().map(|Reverse(entry)| entry.at)
    }

    /// Takes the next event if it is due at `limit` or before.
    pub(crate) fn pop_until(&mut self, limit: Time) -> Option<(Time, T)> {
        if self.next_at()? > limit {
            return None;
        }
        let Reverse(Entry { at, slot, .. }) = self.heap.pop()?;
        let what = self.events.get_mut(slot)?.take()?;
        self.free.push(slot);
        Some((at, what))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_are_ordered_by_time_then_insertion() {
        let mut queue = Queue::default();
        for (at, what) in [(5, 'c'), (1, 'a'), (5, 'd'), (3, 'b'), (5, 'e')] {
            queue.push(Time(at), what);
        }
        let all: String =
            std::iter::from_fn(|| queue.pop_until(Time(9)).map(|(_, what)| what)).collect();
        assert_eq!(all, "abcde");
    }

    #[test]
    fn the_event_queue_reuses_the_storage_of_popped_events() {
        let mut queue = Queue::default();
        for round in 0..9 {
            queue.push(Time(round), round);
            queue.push(Time(round), round + 100);
            assert_eq!(queue.pop_until(Time(9)), Some((Time(round), round)));
            assert_eq!(queue.pop_until(Time(9)), Some((Time(round), round + 100)));
        }
        assert_eq!(queue.events.len(), 2);
    }

    #[test]
    fn an_event_is_not_popped_before_it_is_due() {
        let mut queue = Queue::default();
        queue.push(Time(5), ());
        assert_eq!(queue.pop_until(Time(4)), None);
        assert_eq!(queue.pop_until(Time(5)), Some((Time(5), ())));
        assert_eq!(queue.next_at(), None);
    }
}
