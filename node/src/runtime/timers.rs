//! The timers for retries, and for periodic work in a task that also handles events.

use std::time::Duration;

use tokio::time::{Instant, Interval, MissedTickBehavior, interval, sleep};

/// Ticks at once and then every `period`. Slow work delays the next tick instead of causing a burst.
pub(crate) fn ticks(period: Duration) -> Interval {
    let mut ticks = interval(period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks
}

/// Paces the attempts of `while retry.next().await { .. }`.
pub(crate) struct Retry {
    /// The delay before the next attempt, or `None` before the first attempt.
    delay: Option<Duration>,
    min_delay: Duration,
    max_delay: Duration,
    deadline: Option<Instant>,
}

impl Retry {
    /// Retries indefinitely with a constant delay.
    pub(crate) fn every(delay: Duration) -> Self {
        Self::with_backoff(delay, delay)
    }

    /// Retries indefinitely, and doubles the delay each time.
    pub(crate) fn with_backoff(min_delay: Duration, max_delay: Duration) -> Self {
        Self { delay: None, min_delay, max_delay, deadline: None }
    }

    /// Gives up when an attempt ends after `timeout`.
    pub(crate) fn within(self, timeout: Duration) -> Self {
        Self { deadline: Some(Instant::now() + timeout), ..self }
    }

    pub(crate) fn reset_backoff(&mut self) {
        self.delay = Some(self.min_delay);
    }

    /// Waits for the next attempt, or returns false after the timeout. The first attempt is immediate.
    pub(crate) async fn next(&mut self) -> bool {
        if let Some(delay) = self.delay {
            if self.deadline.is_some_and(|deadline| Instant::now() >= deadline) {
                return false;
            }
            sleep(delay).await;
        }
        self.delay = Some(self.delay.map_or(self.min_delay, |last| self.max_delay.min(last * 2)));
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn backoff_is_capped_and_the_last_attempt_follows_the_timeout() {
        let (start, seconds) = (Instant::now(), Duration::from_secs);
        let mut retry = Retry::with_backoff(seconds(1), seconds(4)).within(seconds(10));
        let mut attempts = Vec::new();
        while retry.next().await {
            attempts.push(start.elapsed().as_secs());
        }
        assert_eq!(attempts, [0, 1, 3, 7, 11]);
    }
}
