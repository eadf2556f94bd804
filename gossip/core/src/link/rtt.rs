//! Round-trip time and retransmission timeout of one peer, after RFC 6298.
//!
//! Every retransmission has a packet number of its own, so every ack is a valid sample (no need for
//! Karn's rule).

use core::time::Duration;

use crate::config::Config;

/// The timeout is doubled at most this many times.
pub(crate) const MAX_BACKOFF: u32 = 6;
/// Maximum retransmission timeout.
const MAX_RTO: Duration = Duration::from_secs(60);
/// Backoff extends a timeout no further than this. A short stall raises both the backoff and the RTT estimate, and
/// their product would block a working link for a minute.
const MAX_BACKED_OFF_RTO: Duration = Duration::from_secs(4);

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Rtt {
    /// Smoothed round trip and its mean deviation.
    estimate: Option<(Duration, Duration)>,
    shortest: Option<Duration>,
}

impl Rtt {
    pub(crate) fn sample(&mut self, rtt: Duration) {
        let rtt = rtt.min(MAX_RTO);
        self.shortest = Some(self.shortest.map_or(rtt, |shortest| shortest.min(rtt)));
        self.estimate = Some(match self.estimate {
            None => (rtt, rtt / 2),
            Some((smoothed, deviation)) => {
                let error = smoothed.abs_diff(rtt);
                (smoothed * 7 / 8 + rtt / 8, deviation * 3 / 4 + error / 4)
            }
        });
    }

    pub(crate) fn smoothed(&self) -> Option<Duration> {
        self.estimate.map(|(smoothed, _)| smoothed)
    }

    pub(crate) fn shortest(&self) -> Option<Duration> {
        self.shortest
    }

    /// The retransmission timeout after `backoff` consecutive timeouts. For a peer without RTT samples, the timeout is
    /// based on `others`, the RTT estimate across all peers. The more the peers' RTTs differ, the longer that timeout
    /// is.
    ///
    /// Backoff starts at the second timeout, because a single loss doesn't indicate congestion.
    pub(crate) fn timeout(&self, backoff: u32, others: &Self, config: &Config) -> Duration {
        let rto = match self.estimate.or(others.estimate) {
            None => config.initial_rto,
            // `min_rto` plays the part of the clock granularity in RFC 6298 (2.3).
            Some((smoothed, deviation)) => (smoothed + deviation * 4).max(config.min_rto),
        };
        let backed_off = rto * (1 << backoff.saturating_sub(1).min(MAX_BACKOFF));
        backed_off.min(MAX_BACKED_OFF_RTO).max(rto).min(MAX_RTO)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_retransmission_timeout_tracks_rtt_samples_and_backs_off_exponentially() {
        let ms = Duration::from_millis;
        let config = Config { min_rto: ms(5), initial_rto: ms(30), ..Config::lan() };
        let (mut rtt, unknown) = (Rtt::default(), Rtt::default());
        assert_eq!(rtt.timeout(0, &unknown, &config), ms(30));
        assert_eq!(rtt.timeout(1, &unknown, &config), ms(30));
        assert_eq!(rtt.timeout(3, &unknown, &config), ms(120));
        rtt.sample(ms(8));
        assert_eq!(rtt.smoothed(), Some(ms(8)));
        assert_eq!(rtt.timeout(0, &unknown, &config), ms(24));
        assert_eq!(unknown.timeout(0, &rtt, &config), ms(24), "like the others");
        (0..100).for_each(|_| rtt.sample(ms(1)));
        assert_eq!(rtt.timeout(0, &unknown, &config), ms(5));
        assert_eq!(rtt.timeout(99, &unknown, &config), ms(5 * 64));
        (0..20).for_each(|_| rtt.sample(Duration::MAX));
        assert_eq!(rtt.timeout(6, &unknown, &config), MAX_RTO);
        assert_eq!(rtt.shortest(), Some(ms(1)));
    }

    #[test]
    fn a_stall_of_a_second_does_not_delay_a_retransmission_by_a_minute() {
        let mut rtt = Rtt::default();
        for ms in [1, 1_000, 900] {
            rtt.sample(Duration::from_millis(ms));
        }
        let timeout = rtt.timeout(MAX_BACKOFF, &Rtt::default(), &Config::lan());
        assert!(timeout < Duration::from_secs(5), "{timeout:?}");
    }
}
