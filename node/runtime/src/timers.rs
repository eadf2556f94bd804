//! The timers for retries, and for periodic work in a task that also handles events.

use std::{sync::LazyLock, time::Duration};

use tokio::time::{Instant, Interval, MissedTickBehavior, interval, interval_at, sleep};

/// Ticks at once and then every `period`. Slow work delays the next tick instead of causing a burst.
pub fn ticks(period: Duration) -> Interval {
    let mut ticks = interval(period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks
}

/// Like [`ticks`], but aligned to the same whole seconds as [`next_poll`], so that polling tasks wake up together.
/// Because of the alignment, the second tick can be up to a second early.
pub fn polls(period: Duration) -> Interval {
    let mut ticks = interval_at(whole_second(Instant::now()), period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    ticks
}

/// The time at which a task that polls every `period` runs again, give or take half a second.
///
/// Waking up costs an idle daemon more CPU time than its work, so all such tasks wake up on the same whole seconds.
pub fn next_poll(period: Duration) -> Instant {
    let due = Instant::now() + period;
    if period < Duration::from_secs(1) {
        due
    } else {
        whole_second(due + Duration::from_millis(500))
    }
}

/// Rounds a time down to a whole number of seconds since the first call.
fn whole_second(time: Instant) -> Instant {
    static EPOCH: LazyLock<Instant> = LazyLock::new(Instant::now);
    time - Duration::from_nanos(time.saturating_duration_since(*EPOCH).subsec_nanos().into())
}

/// Paces the attempts of `while retry.next().await { .. }`.
pub struct Retry {
    /// The delay before the next attempt, or `None` before the first attempt.
    delay: Option<Duration>,
    min_delay: Duration,
    max_delay: Duration,
    deadline: Option<Instant>,
}

impl Retry {
    /// Retries indefinitely with a constant delay.
    pub fn every(delay: Duration) -> Self {
        Self::with_backoff(delay, delay)
    }

    /// Retries indefinitely, and doubles the delay each time.
    pub fn with_backoff(min_delay: Duration, max_delay: Duration) -> Self {
        Self { delay: None, min_delay, max_delay, deadline: None }
    }

    /// Gives up when an attempt ends after `timeout`.
    #[must_use]
    pub fn within(self, timeout: Duration) -> Self {
        Self { deadline: Some(Instant::now() + timeout), ..self }
    }

    /// Returns to the shortest delay.
    pub fn reset_backoff(&mut self) {
        self.delay = Some(self.min_delay);
    }

    /// Waits for the next attempt, or returns false after the timeout. The first attempt is immediate.
    pub async fn next(&mut self) -> bool {
        if let Some(delay) = self.delay {
            if self.deadline.is_some_and(|deadline| Instant::now() >= deadline) {
                return false;
            }
            sleep(delay).await;
        }
        self.delay = Some(self.delay.map_or(self.min_delay, |last| self.max_delay.min(last * 2)));
        true
    }

    /// Repeats `attempt` for as long as `is_transient` accepts its error, or until the timeout.
    pub async fn run<T, E, F: Future<Output = Result<T, E>>>(
        mut self,
        attempt: impl Fn() -> F,
        mut is_transient: impl FnMut(&E) -> bool,
    ) -> Result<T, E> {
        self.reset_backoff();
        loop {
            let result = attempt().await;
            if !result.as_ref().is_err_and(&mut is_transient) || !self.next().await {
                return result;
            }
        }
    }
}

/// Repeats `attempt` until it succeeds. `attempt` reports its own errors.
pub async fn until_ok<T, E, F: Future<Output = Result<T, E>>>(
    delay: Duration,
    attempt: impl Fn() -> F,
) -> T {
    loop {
        if let Ok(value) = attempt().await {
            return value;
        }
        sleep(delay).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_transient_errors_are_retried_until_the_timeout() {
        let second = Duration::from_secs(1);
        for (is_transient, last_attempt_s) in [(false, 0), (true, 3)] {
            let (start, retry) = (Instant::now(), Retry::every(second).within(second * 3));
            let attempt = || async { Err::<(), _>(start.elapsed().as_secs()) };
            assert_eq!(retry.run(attempt, |_| is_transient).await, Err(last_attempt_s));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn poll_timers_started_at_different_times_fire_on_the_same_whole_seconds() {
        let second = Duration::from_secs(1);
        sleep(second * 60).await;
        let mut ticks = polls(second);
        let first = ticks.tick().await;
        for _ in 0..10 {
            sleep(Duration::from_millis(370)).await;
            let due = next_poll(second * 2);
            assert_eq!((due - first).subsec_nanos(), 0);
            assert!((due - Instant::now()).abs_diff(second * 2) <= second / 2);
        }
        assert_eq!(next_poll(second / 10) - Instant::now(), second / 10);
    }

    #[tokio::test(start_paused = true)]
    async fn retry_delay_is_capped_and_retries_stop_at_the_first_attempt_past_the_timeout() {
        let (start, seconds) = (Instant::now(), Duration::from_secs);
        let mut retry = Retry::with_backoff(seconds(1), seconds(4)).within(seconds(10));
        let mut attempts = Vec::new();
        while retry.next().await {
            attempts.push(start.elapsed().as_secs());
        }
        assert_eq!(attempts, [0, 1, 3, 7, 11]);
    }
}
