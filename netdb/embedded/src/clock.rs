//! Reads the monotonic and wall clocks for the core, and converts the core's deadlines to tokio instants.
//!
//! The core never reads a clock. It receives the time from this module with each input.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use netdb_gossip_core::time::{Now, Time, Wall, micros};
use tokio::time::Instant;

/// Monotonic time since this clock was created.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clock {
    start: Instant,
    /// The wall time at `start`, if the wall clock is simulated.
    #[cfg(feature = "testing")]
    epoch: Option<Wall>,
}

impl Clock {
    pub(crate) fn start() -> Self {
        Self {
            start: Instant::now(),
            #[cfg(feature = "testing")]
            epoch: None,
        }
    }

    /// Starts a clock whose wall time begins at `epoch` and follows tokio's time.
    #[cfg(feature = "testing")]
    pub(crate) fn simulated(epoch: Wall) -> Self {
        Self { start: Instant::now(), epoch: Some(epoch) }
    }

    pub(crate) fn now(&self) -> Now {
        let mono = Time(micros(self.start.elapsed()));
        #[cfg(feature = "testing")]
        if let Some(epoch) = self.epoch {
            return Now { mono, wall: Wall(epoch.0 + mono.0) };
        }
        Now { mono, wall: wall() }
    }

    /// Converts a time of the core to a tokio instant.
    pub(crate) fn instant(&self, time: Time) -> Instant {
        // If the deadline overflows `Instant`, use a deadline one day ahead instead, which is far enough not to matter.
        let far = Duration::from_secs(24 * 3600);
        self.start
            .checked_add(Duration::from_micros(time.0))
            .unwrap_or_else(|| Instant::now() + far)
    }
}

/// The wall clock; a time before 1970 counts as 1970.
pub(crate) fn wall() -> Wall {
    Wall(micros(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()))
}
