//! Expiry of tombstones. Nodes exchange ages instead of times, so their clocks need not agree.

use alloc::collections::{BTreeMap, BTreeSet};
use core::time::Duration;

use netdb_gossip_core::time::Time;

use crate::entry::{Dot, Entry};

#[derive(Clone, Debug)]
pub(super) struct TombstoneExpiry {
    life: Duration,
    limit: usize,
    due: BTreeSet<(Time, Dot)>,
    by_dot: BTreeMap<Dot, Time>,
    /// The tombstones, indexed by the hash of their row key. Hash collisions are too unlikely to matter.
    by_place: BTreeMap<u64, Dot>,
}

impl TombstoneExpiry {
    pub(super) fn new(life: Duration, limit: usize) -> Self {
        let (due, by_dot, by_place) = (BTreeSet::new(), BTreeMap::new(), BTreeMap::new());
        Self { life, limit, due, by_dot, by_place }
    }

    /// Adds a tombstone that was written `age` ago. False if it has expired already.
    pub(super) fn add(&mut self, now: Time, entry: &Entry, age: Duration) -> bool {
        let Some(left) = self.life.checked_sub(age).filter(|left| !left.is_zero()) else {
            return false;
        };
        let due = now + left;
        self.due.insert((due, entry.dot));
        self.by_dot.insert(entry.dot, due);
        self.by_place.insert(entry.place(), entry.dot);
        true
    }

    /// Restarts a tombstone's expiry timer. Returns `false` if the tombstone limit is reached.
    pub(super) fn renew(&mut self, now: Time, entry: &Entry) -> bool {
        self.remove(entry);
        self.due.len() < self.limit && now + self.life > now && self.add(now, entry, Duration::ZERO)
    }

    pub(super) fn remove(&mut self, entry: &Entry) {
        if let Some(due) = self.by_dot.remove(&entry.dot) {
            self.due.remove(&(due, entry.dot));
            self.by_place.remove(&entry.place());
        }
    }

    /// The next tombstone to purge, because it has expired or because there are too many.
    pub(super) fn next(&self, now: Time) -> Option<Dot> {
        let &(due, dot) = self.due.first()?;
        (due <= now || self.due.len() > self.limit).then_some(dot)
    }

    /// The tombstone of the row with this key hash.
    pub(super) fn at_place(&self, place: u64) -> Option<&Dot> {
        self.by_place.get(&place)
    }

    /// When the next purge is due: immediately if there are too many.
    pub(super) fn next_due(&self) -> Option<Time> {
        let first = self.due.first().map(|(due, _)| *due);
        if self.due.len() > self.limit { Some(Time(0)) } else { first }
    }

    pub(super) fn reconfigure(&mut self, life: Duration, limit: usize) {
        (self.life, self.limit) = (life, limit);
    }

    pub(super) fn age(&self, now: Time, dot: &Dot) -> Duration {
        let Some(due) = self.by_dot.get(dot) else { return Duration::ZERO };
        self.life.saturating_sub(due.since(now))
    }
}
