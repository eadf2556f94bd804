//! Moves a working path to a preferred endpoint, for example in a private network.
//!
//! A peer has only one endpoint, so the only test is to set it and send a ping. Without a pong, the endpoint
//! is restored at the next tick. Any packet from the other host restores it sooner, so a failed attempt loses
//! few packets.

use core::{net::SocketAddr, time::Duration};

use netdb_gossip_core::time::Time;

use super::pair::Pair;

/// The initial delay before trying a preferred endpoint again. It is short, because an attempt can fail by chance: any
/// packet that arrives before the pong makes WireGuard switch back to the old endpoint.
const INITIAL_BACKOFF: Duration = Duration::from_secs(2);
/// The upper limit for the delay, which doubles after every second attempt.
const MAX_BACKOFF: Duration = Duration::from_mins(15);

/// The state of the attempts to move the direct path to one host to a preferred endpoint, such as a private address.
#[derive(Debug, Default)]
pub(super) struct Upgrade {
    attempts: u16,
    next_attempt_at: Time,
    /// The endpoint that is being tried, and the one that worked before.
    trial: Option<(SocketAddr, SocketAddr)>,
}

impl Upgrade {
    /// Returns the endpoint to set at this tick, if it should change from `present`.
    pub(super) fn step(
        &mut self,
        now: Time,
        pair: &Pair<'_>,
        present: SocketAddr,
    ) -> Option<SocketAddr> {
        if let Some((tried, before)) = self.trial.take() {
            return (present == tried).then_some(before);
        }
        if now < self.next_attempt_at || pair.preferred_endpoints().any(|at| at == present) {
            return None;
        }
        let index = usize::from(self.attempts).checked_rem(pair.preferred_endpoints().count())?;
        let tried = pair.preferred_endpoints().nth(index)?;
        self.next_attempt_at =
            now + (INITIAL_BACKOFF * (1 << (self.attempts / 2).min(16))).min(MAX_BACKOFF);
        (self.attempts, self.trial) = (self.attempts.wrapping_add(1), Some((tried, present)));
        Some(tried)
    }

    /// Handles a pong, which confirms the endpoint under trial.
    pub(super) fn handle_pong(&mut self) {
        self.trial = None;
    }
}
