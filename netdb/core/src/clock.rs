//! The hybrid logical clock that stamps writes (Kulkarni et al., 2014), in whole microseconds.
//!
//! Readings never repeat and never go back, except when a clock that was far ahead is corrected. Remote readings pull
//! the clock forward, but never further than [`MAX_AHEAD`] beyond cluster time, so that a wrong clock affects only the
//! rows that it wrote. The timestamp of a row never decreases, because a replica that still held the higher timestamp
//! would discard the new write and report it as deleted.

use core::time::Duration;

use netdb_gossip_core::time::{Wall, micros};

use crate::entry::{Entry, Lifetime};

/// A stamp further ahead of cluster time than this comes from a wrong clock, and is not adopted.
pub const MAX_AHEAD: Duration = Duration::from_secs(60);

/// Timestamps more than 10,000 years in the future are treated as forged, and their writes are quarantined. The limit
/// advances with time, so a later write can always have a higher timestamp than an accepted write.
pub(crate) const STAMP_HORIZON: Duration = Duration::from_hours(10_000 * 365 * 24);

/// A hybrid logical clock. Its state is the last timestamp that it issued or observed.
#[derive(Clone, Copy, Debug, Default)]
pub struct Clock {
    last: u64,
}

impl Clock {
    /// Creates a clock whose timestamps continue after `last`, the value stored on disk.
    pub fn resume(last: u64) -> Self {
        Self { last }
    }

    /// The last timestamp issued or observed. It is stored on disk for [`Clock::resume`].
    pub fn last(&self) -> u64 {
        self.last
    }

    /// Issues the timestamp for a new write. The result is above `floor`, the timestamp of the write being replaced,
    /// and not below cluster time. It also exceeds all earlier timestamps, except those issued while the clock was
    /// wrongly far ahead.
    pub fn tick(&mut self, cluster_time: Wall, floor: u64) -> u64 {
        let last = if Self::is_ahead(cluster_time, self.last) { 0 } else { self.last };
        self.last = last.max(floor).saturating_add(1).max(cluster_time.0);
        self.last
    }

    /// Whether the timestamp `at` is more than [`MAX_AHEAD`] ahead of `cluster_time`.
    pub fn is_ahead(cluster_time: Wall, at: u64) -> bool {
        at > cluster_time.0.saturating_add(micros(MAX_AHEAD))
    }

    /// Whether a write with timestamp `at` is newer than `settled_before`, and so may still be in transit to some
    /// nodes. Timestamps far in the future don't count as recent.
    pub(crate) fn is_recent(settled_before: u64, at: u64) -> bool {
        at > settled_before && !Self::is_ahead(Wall(settled_before), at)
    }

    /// The age that counts towards a tombstone's expiry, which is zero while the tombstone's timestamp is in the
    /// future. Such a tombstone must be kept, so that a write that recreates the row gets a higher timestamp than the
    /// deletion.
    pub(crate) fn tombstone_age(cluster_time: Wall, entry: &Entry, age: Duration) -> Duration {
        if Self::is_expiry_postponed(cluster_time, entry) { Duration::ZERO } else { age }
    }

    /// Whether a tombstone's expiry is postponed because its stamp is in the future.
    pub(crate) fn is_expiry_postponed(cluster_time: Wall, entry: &Entry) -> bool {
        entry.row.lifetime == Lifetime::Cluster && Self::is_ahead(cluster_time, entry.at)
    }

    /// Advances the clock to a peer's timestamp, unless that is [too far in the future](Self::is_ahead).
    pub fn observe(&mut self, cluster_time: Wall, at: u64) {
        if !Self::is_ahead(cluster_time, at) {
            self.last = self.last.max(at);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_always_increase_unless_the_wall_clock_is_set_back_by_a_large_amount() {
        let mut clock = Clock::resume(500);
        assert_eq!(clock.tick(Wall(100), 0), 501);
        assert_eq!(clock.tick(Wall(1_000), 0), 1_000);
        assert_eq!(clock.tick(Wall(900), 2_000), 2_001, "above the stamp that it replaces");
        let hour = 3_600_000_000;
        assert_eq!(clock.tick(Wall(hour), 0), hour);
        assert_eq!(clock.tick(Wall(7_000), 0), 7_000, "a clock set right is believed");
    }

    #[test]
    fn a_peers_timestamp_far_in_the_future_does_not_advance_the_local_clock() {
        let mut clock = Clock::default();
        clock.observe(Wall(0), u64::MAX);
        clock.observe(Wall(0), micros(MAX_AHEAD) + 1);
        assert_eq!(clock.last(), 0);
        clock.observe(Wall(0), micros(MAX_AHEAD));
        assert_eq!(clock.last(), micros(MAX_AHEAD));
    }
}
