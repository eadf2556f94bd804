//! Reads the monotonic and wall clocks for the core, and converts the core's deadlines to tokio instants.
//!
//! The core never reads a clock. It receives the time from this module with each input.

#[cfg(feature = "testing")]
mod simulated;

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use netdb_gossip_core::time::{Now, Time, Wall, micros};
use tokio::time::Instant;

#[cfg(feature = "testing")]
pub(crate) use self::simulated::Freeze;

/// Monotonic time since this clock was created.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clock {
    start: Instant,
    #[cfg(feature = "testing")]
    simulated: Option<simulated::Simulated>,
}

impl Clock {
    pub(crate) fn start() -> Self {
        Self {
            start: Instant::now(),
            #[cfg(feature = "testing")]
            simulated: None,
        }
    }

    pub(crate) fn now(&self) -> Now {
        let mono = Time(micros(self.start.elapsed()));
        #[cfg(feature = "testing")]
        if let Some(simulated) = self.simulated {
            return simulated.now(mono);
        }
        Now { mono, wall: wall() }
    }

    /// Converts a time of the core to a tokio instant.
    pub(crate) fn instant(&self, time: Time) -> Instant {
        // If the deadline overflows `Instant`, use a deadline one day ahead instead, which is far enough not to matter.
        let far = Duration::from_hours(24);
        #[cfg(feature = "testing")]
        if self.simulated.is_some_and(|simulated| simulated.frozen_at().is_some()) {
            return Instant::now() + far;
        }
        self.start
            .checked_add(Duration::from_micros(time.0))
            .unwrap_or_else(|| Instant::now() + far)
    }
}

/// The wall clock; a time before 1970 counts as 1970.
pub(crate) fn wall() -> Wall {
    Wall(micros(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()))
}
