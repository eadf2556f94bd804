//! Local health (Lifeguard, <https://arxiv.org/abs/1707.00788>, section IV.A): an estimate of how likely it
//! is that this node, and not its peer, is at fault. Only the score is kept here; callers scale their
//! timeouts by it.

use core::time::Duration;

/// The highest score, at which timeouts are nine times as long.
pub(crate) const MAX_SCORE: u8 = 8;

/// The local health score, from 0 (healthy) to [`MAX_SCORE`].
#[derive(Debug, Default)]
pub(crate) struct LocalHealth {
    score: u8,
}

impl LocalHealth {
    pub(crate) fn score(&self) -> u8 {
        self.score
    }

    /// Raises the score after a missed ack, a refuted suspicion of this node, or a very late timer.
    pub(crate) fn worsen(&mut self) {
        self.score = (self.score + 1).min(MAX_SCORE);
    }

    /// Lowers the score after a successful probe.
    pub(crate) fn improve(&mut self) {
        self.score = self.score.saturating_sub(1);
    }

    pub(crate) fn scale_timeout(&self, interval: Duration) -> Duration {
        interval * (u32::from(self.score) + 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_health_score_stays_within_its_bounds() {
        let mut health = LocalHealth::default();
        health.improve();
        assert_eq!(health.score(), 0);
        (0..20).for_each(|_| health.worsen());
        assert_eq!(health.score(), MAX_SCORE);
        assert_eq!(health.scale_timeout(Duration::from_millis(10)), Duration::from_millis(90));
        health.improve();
        assert_eq!(health.score(), 7);
    }
}
