//! The two clocks of a host: a monotonic one that may drift, and a wall clock that may also be wrong
//! and jump.

use std::time::Duration;

use netdb_gossip_core::time::{Now, Time, Wall};

/// The true wall-clock time at which the world begins: 2026-01-01 00:00:00 UTC.
pub const EPOCH: Wall = Wall(1_767_225_600_000_000);

const MILLION: u64 = 1_000_000;

fn scale(number: u64, by: u64, of: u64, up: bool) -> u64 {
    let product = u128::from(number) * u128::from(by);
    let of = u128::from(of);
    let scaled = if up { product.div_ceil(of) } else { product / of };
    u64::try_from(scaled).unwrap_or(u64::MAX)
}

/// A host's clocks.
#[derive(Clone, Copy, Debug, Default)]
pub struct Clock {
    /// The error of the wall clock, in microseconds.
    pub offset: i64,
    /// The drift of both clocks, in microseconds per second.
    drift_ppm: i64,
    /// The simulation's true time and the monotonic clock's reading, both taken when the drift was last changed.
    since: (u64, u64),
}

impl Clock {
    /// Returns what the host's monotonic and wall clocks show at the simulation's true time `at`.
    pub fn read(&self, at: Time) -> Now {
        let mono = self.mono(at);
        Now { mono: Time(mono), wall: Wall(EPOCH.0.saturating_add(mono)).offset_by(self.offset) }
    }

    fn mono(&self, at: Time) -> u64 {
        let passed = at.0.saturating_sub(self.since.0);
        if self.drift_ppm == 0 {
            return self.since.1.saturating_add(passed);
        }
        self.since.1.saturating_add(scale(passed, self.rate(), MILLION, false))
    }

    /// The first true time at which the monotonic clock shows `reading` or more.
    pub fn when(&self, reading: Time) -> Time {
        let ahead = reading.0.saturating_sub(self.since.1);
        Time(self.since.0.saturating_add(scale(ahead, MILLION, self.rate(), true)))
    }

    /// The number of microseconds that the clocks advance per second of true time.
    fn rate(&self) -> u64 {
        MILLION.saturating_add_signed(self.drift_ppm).max(1)
    }

    /// Changes the drift of both clocks at `at`; their readings don't jump.
    pub fn drift(&mut self, at: Time, ppm: i32) {
        self.since = (at.0, self.mono(at));
        self.drift_ppm = i64::from(ppm);
    }

    /// Sets the wall clock forward or back.
    pub fn jump(&mut self, by: Duration, back: bool) {
        let by = i64::try_from(by.as_micros()).unwrap_or(i64::MAX);
        self.offset = self.offset.saturating_add(if back { -by } else { by });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deadlines_on_a_drifting_clock_convert_exactly_to_simulation_time() {
        for ppm in [-50_000, -200, 0, 1, 200, 50_000] {
            let mut clock = Clock::default();
            clock.drift(Time(1_234_567), ppm);
            for reading in [1_234_567, 1_234_568, 2_000_001, 99_999_999, 3_600_000_000] {
                let at = clock.when(Time(reading));
                assert!(clock.read(at).mono.0 >= reading);
                assert!(at.0 == 1_234_567 || clock.read(Time(at.0 - 1)).mono.0 < reading);
            }
        }
    }

    #[test]
    fn a_clock_jump_changes_the_wall_clock_but_not_the_monotonic_clock() {
        let mut clock = Clock::default();
        clock.jump(Duration::from_secs(10), true);
        let now = clock.read(Time(5));
        assert_eq!(now.mono, Time(5));
        assert_eq!(now.wall, Wall(EPOCH.0 + 5 - 10_000_000));
    }

    #[test]
    fn changing_the_drift_keeps_the_clock_continuous() {
        let mut clock = Clock::default();
        clock.drift(Time(0), 100_000);
        assert_eq!(clock.read(Time(1_000_000)).mono, Time(1_100_000));
        clock.drift(Time(1_000_000), -100_000);
        assert_eq!(clock.read(Time(1_000_000)).mono, Time(1_100_000));
        assert_eq!(clock.read(Time(2_000_000)).mono, Time(2_000_000));
    }
}
