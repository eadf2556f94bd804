//! Limits how often a pod sends an unchanged value to the API server.

use std::time::Duration;

use tokio::time::Instant;

/// How long to wait before sending an unchanged value to the API server again, after the last attempt succeeded.
const REFRESH_PERIOD: Duration = Duration::from_mins(1);
/// How long to wait before sending an unchanged value to the API server again, after the last attempt failed.
const RETRY_PERIOD: Duration = Duration::from_secs(10);

/// Decides when to send a value to the API server again. Holds the value that was last sent, and the time at which the
/// next attempt is due.
pub(super) struct Schedule<T>(Option<(T, Instant)>);

impl<T> Default for Schedule<T> {
    fn default() -> Self {
        Self(None)
    }
}

impl<T: PartialEq> Schedule<T> {
    /// Whether `value` should be sent. A value that has changed is due at once.
    pub(super) fn is_due(&self, value: &T) -> bool {
        self.0.as_ref().is_none_or(|(last, due)| last != value || *due <= Instant::now())
    }

    pub(super) fn record(&mut self, value: T, is_success: bool) {
        self.0 =
            Some((value, Instant::now() + if is_success { REFRESH_PERIOD } else { RETRY_PERIOD }));
    }
}
