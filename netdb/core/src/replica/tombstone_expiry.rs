//! Expiry of tombstones. Nodes exchange ages instead of times, so their clocks need not agree.
//!
//! A tombstone is *held* beyond its lifetime while a member may have missed it, because that member may store an
//! earlier write of the row that no other node has seen. Holding restarts the lifetime, so that every peer, of any
//! release, accepts the tombstone and passes it on.

use alloc::collections::{BTreeMap, BTreeSet};
use core::time::Duration;

use netdb_gossip_core::time::{Time, Wall};

use crate::{
    clock::Clock,
    entry::{Dot, Entry, Lifetime},
    records::is_system_table,
};

/// The maximum number of held tombstones in one network. Further tombstones expire at the end of their lifetime.
pub(crate) const MAX_HELD: usize = 20_000;
/// The time after a deletion at which its tombstone is no longer held. In a cluster of two, no majority can declare the
/// absent member dead.
pub(crate) const MAX_HOLD_TIME: Duration = Duration::from_hours(90 * 24);

/// The arrival times from which tombstones may not have reached other nodes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Undelivered {
    pub(crate) to_members: Option<Time>,
    /// The same for nodes that may never appear: expired members, and nodes that are not members yet. Tombstones are
    /// held for them only up to half of the limits, so that room remains for the members.
    pub(crate) to_others: Option<Time>,
}

#[derive(Clone, Debug)]
pub(super) struct TombstoneExpiry {
    life: Duration,
    limit: usize,
    due: BTreeSet<(Time, Dot)>,
    by_dot: BTreeMap<Dot, Timer>,
    /// The tombstones, indexed by the hash of their row key. Hash collisions are too unlikely to matter.
    by_place: BTreeMap<u64, Dot>,
    /// The number of held tombstones.
    held: usize,
    /// The number of tombstones that [may be held](may_be_held).
    holdable: usize,
    /// The latest arrival of a tombstone that should have been held, but was purged because of a limit.
    dropped: Option<Time>,
}

#[derive(Clone, Copy, Debug)]
struct Timer {
    /// When this node wrote, received or loaded the tombstone.
    arrived: Time,
    due: Time,
    is_held: bool,
}

/// Whether the tombstone of this row is held for members that may have missed it. netdb's own tables have their own
/// rules for returning members.
pub(crate) fn may_be_held(entry: &Entry) -> bool {
    entry.row.lifetime == Lifetime::Cluster && !is_system_table(&entry.row.table)
}

impl TombstoneExpiry {
    pub(super) fn new(life: Duration, limit: usize) -> Self {
        let (due, by_dot, by_place) = (BTreeSet::new(), BTreeMap::new(), BTreeMap::new());
        Self { life, limit, due, by_dot, by_place, held: 0, holdable: 0, dropped: None }
    }

    /// Adds a tombstone that was written `age` ago. False if it has expired already.
    pub(super) fn add(&mut self, now: Time, entry: &Entry, age: Duration) -> bool {
        let Some(left) = self.life.checked_sub(age).filter(|left| !left.is_zero()) else {
            return false;
        };
        self.insert(entry, Timer { arrived: now, due: now + left, is_held: false });
        true
    }

    /// Restarts the lifetime of a tombstone that is due but still needed, unless a limit is reached. Otherwise removes
    /// the tombstone, and returns `false`.
    pub(super) fn renew(
        &mut self,
        (now, cluster_time): (Time, Wall),
        entry: &Entry,
        undelivered: Undelivered,
    ) -> bool {
        let Some(Timer { arrived, .. }) = self.remove(entry) else { return false };
        let is_needed =
            |to: Option<Time>| may_be_held(entry) && to.is_some_and(|since| arrived >= since);
        let is_undelivered = is_needed(undelivered.to_members);
        let max_held = if is_undelivered { MAX_HELD } else { MAX_HELD.min(self.limit) / 2 };
        let is_held = (is_undelivered || is_needed(undelivered.to_others))
            && self.held < max_held
            && cluster_time < Wall(entry.at) + MAX_HOLD_TIME;
        let due = now + self.life;
        let has_room = self.due.len() < self.limit && due > now;
        if has_room && (is_held || Clock::is_expiry_postponed(cluster_time, entry)) {
            self.insert(entry, Timer { arrived, due, is_held });
            return true;
        }
        if is_undelivered {
            self.dropped = self.dropped.max(Some(arrived));
        }
        false
    }

    fn insert(&mut self, entry: &Entry, timer: Timer) {
        self.due.insert((timer.due, entry.dot));
        self.by_dot.insert(entry.dot, timer);
        self.by_place.insert(entry.place(), entry.dot);
        self.held += usize::from(timer.is_held);
        self.holdable += usize::from(may_be_held(entry));
    }

    fn remove(&mut self, entry: &Entry) -> Option<Timer> {
        let timer = self.by_dot.remove(&entry.dot)?;
        self.due.remove(&(timer.due, entry.dot));
        self.by_place.remove(&entry.place());
        self.held -= usize::from(timer.is_held);
        self.holdable = self.holdable.saturating_sub(usize::from(may_be_held(entry)));
        Some(timer)
    }

    /// Forgets a tombstone that was replaced or purged.
    pub(super) fn forget(&mut self, entry: &Entry) {
        self.remove(entry);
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

    pub(super) fn has_holdable(&self) -> bool {
        self.holdable > 0
    }

    /// Whether a limit has purged an undelivered tombstone that arrived at or after `away_since`.
    pub(super) fn has_dropped_since(&self, away_since: Time) -> bool {
        self.dropped.is_some_and(|arrived| arrived >= away_since)
    }

    pub(super) fn reconfigure(&mut self, life: Duration, limit: usize) {
        (self.life, self.limit) = (life, limit);
    }

    pub(super) fn age(&self, now: Time, dot: &Dot) -> Duration {
        let Some(timer) = self.by_dot.get(dot) else { return Duration::ZERO };
        self.life.saturating_sub(timer.due.since(now))
    }
}
