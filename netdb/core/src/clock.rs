//! The hybrid logical clock that stamps writes (Kulkarni et al., 2014), in whole microseconds.
//!
//! Readings never repeat and never go back, except when a clock that stood far ahead is corrected.
//! Remote readings pull the clock forward, but never further than [`MAX_AHEAD`] beyond cluster time, so
//! that a wrong clock affects only the rows that it wrote. Stamps of a row never go down: a copy that
//! still held the higher one would discard the lower one, and report it as deleted.

use core::time::Duration;

use netdb_gossip_core::time::{Wall, micros};

use crate::entry::{Entry, Lifetime};

/// A stamp further ahead of cluster time than this comes from a wrong clock, and is not adopted.
pub const MAX_AHEAD: Duration = Duration::from_mins(1);

/// No clock is wrong by 10,000 years: a stamp beyond that is forged, and its write is set aside. The
/// limit moves with time, so there is always a higher stamp than an accepted one.
pub(crate) const HORIZON: Duration = Duration::from_hours(10_000 * 365 * 24);

/// The last reading given or adopted.
#[derive(Clone, Copy, Debug, Default)]
pub struct Clock {
    last: u64,
}

impl Clock {
    /// A clock that continues above `last`, the reading kept on disk.
    pub fn resume(last: u64) -> Self {
        Self { last }
    }

    /// The last reading, to be kept on disk.
    pub fn last(&self) -> u64 {
        self.last
    }

    /// A new reading: above `floor` (the stamp that it replaces), not below cluster time, and above
    /// every earlier one, except those given while the clock stood far ahead.
    pub fn tick(&mut self, cluster_time: Wall, floor: u64) -> u64 {
        let last = if Self::is_ahead(cluster_time, self.last) { 0 } else { self.last };
        self.last = last.max(floor).saturating_add(1).max(cluster_time.0);
        self.last
    }

    /// Whether a stamp is more than [`MAX_AHEAD`] ahead of this time.
    pub fn is_ahead(cluster_time: Wall, at: u64) -> bool {
        at > cluster_time.0.saturating_add(micros(MAX_AHEAD))
    }

    /// Whether a write may still be on its way. A stamp from a wrong clock doesn't say so.
    pub(crate) fn is_recent(settled_before: u64, at: u64) -> bool {
        at > settled_before && !Self::is_ahead(Wall(settled_before), at)
    }

    /// The age that counts for a tombstone: none before the time of its stamp. Until then, a write that
    /// creates the row again needs it to get a stamp above that of the deleted row.
    pub(crate) fn tombstone_age(cluster_time: Wall, entry: &Entry, age: Duration) -> Duration {
        if Self::waits(cluster_time, entry) { Duration::ZERO } else { age }
    }

    /// Whether a tombstone has not begun to age.
    pub(crate) fn waits(cluster_time: Wall, entry: &Entry) -> bool {
        entry.row.lifetime == Lifetime::Cluster && Self::is_ahead(cluster_time, entry.at)
    }

    /// Adopts a remote reading, unless it [`is_ahead`](Self::is_ahead).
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
    fn readings_only_grow() {
        let mut clock = Clock::resume(500);
        assert_eq!(clock.tick(Wall(100), 0), 501);
        assert_eq!(clock.tick(Wall(1_000), 0), 1_000);
        assert_eq!(clock.tick(Wall(900), 2_000), 2_001, "above the stamp that it replaces");
        let hour = 3_600_000_000;
        assert_eq!(clock.tick(Wall(hour), 0), hour);
        assert_eq!(clock.tick(Wall(7_000), 0), 7_000, "a clock set right is believed");
    }

    #[test]
    fn a_stamp_from_the_far_future_is_not_adopted() {
        let mut clock = Clock::default();
        clock.observe(Wall(0), u64::MAX);
        clock.observe(Wall(0), micros(MAX_AHEAD) + 1);
        assert_eq!(clock.last(), 0);
        clock.observe(Wall(0), micros(MAX_AHEAD));
        assert_eq!(clock.last(), micros(MAX_AHEAD));
    }
}
