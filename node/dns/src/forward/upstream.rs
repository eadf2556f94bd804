//! The upstream resolvers, and the order in which a query tries them.
//!
//! Upstreams are not interchangeable: the first may know names for which the others return NXDOMAIN. So each query
//! starts with the first upstream, as resolv.conf(5) specifies, regardless of how earlier queries ended. The exception
//! is an upstream that does not respond at all, which is tried last for a few seconds, since its timeout would
//! otherwise delay every lookup.

use std::{
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

use tokio::{
    sync::Semaphore,
    time::{Instant, timeout_at},
};

use super::{exchange, lock};
use crate::limits::MAX_UPSTREAMS;

/// How long an unresponsive upstream is tried last. After that, one question tries it again.
const UNRESPONSIVE_BACKOFF: Duration = Duration::from_secs(5);
/// How long an upstream's failure is remembered, so that diagnostics can report the upstream as dead.
const FAILURE_RETENTION: Duration = Duration::from_mins(10);

#[derive(Debug)]
pub(super) struct Upstream {
    pub(super) address: SocketAddr,
    /// The upstream is tried last until this time.
    backoff_until: Mutex<Option<Instant>>,
    /// The time of the latest response.
    last_response_at: Mutex<Option<Instant>>,
    /// The time of the latest query, if it got no response.
    last_failure_at: Mutex<Option<Instant>>,
    /// The smoothed response time.
    smoothed_latency: Mutex<Duration>,
    /// Allows one liveness probe at a time. A probe per query would double the load on a slow upstream.
    probe_permit: Semaphore,
}

/// Upstreams at these addresses, up to the limit.
pub(super) fn from_addresses(addresses: Vec<SocketAddr>) -> Arc<[Upstream]> {
    let new = |address| Upstream {
        address,
        backoff_until: Mutex::default(),
        last_response_at: Mutex::default(),
        last_failure_at: Mutex::default(),
        smoothed_latency: Mutex::default(),
        probe_permit: Semaphore::new(1),
    };
    addresses.into_iter().take(MAX_UPSTREAMS).map(new).collect()
}

/// The upstreams in the order in which a new question tries them.
pub(super) fn in_query_order(upstreams: &[Upstream], now: Instant) -> Vec<&Upstream> {
    let (mut order, silent): (Vec<_>, Vec<_>) =
        upstreams.iter().partition(|upstream| upstream.is_eligible(now));
    order.extend(silent);
    order
}

impl Upstream {
    /// Whether to try this upstream in its configured position instead of last. When an unresponsive upstream's backoff
    /// has expired, this returns true for one query, which tests whether it has recovered.
    fn is_eligible(&self, now: Instant) -> bool {
        let mut backoff_until = lock(&self.backoff_until);
        let is_eligible = backoff_until.is_none_or(|end| end <= now);
        if is_eligible && backoff_until.is_some() {
            *backoff_until = Some(now + UNRESPONSIVE_BACKOFF);
        }
        is_eligible
    }

    /// Whether the upstream sends any response between `since` and `until`. Sends a probe if it has not responded yet.
    pub(super) async fn responds(&self, since: Instant, until: Instant) -> bool {
        let has_responded = || lock(&self.last_response_at).is_some_and(|at| at >= since);
        if let Ok(_turn) = timeout_at(until, self.probe_permit.acquire()).await
            && !has_responded()
            && exchange::responds(self.address, until).await
        {
            self.record_response();
        }
        has_responded()
    }

    pub(super) fn record_response(&self) {
        *lock(&self.last_response_at) = Some(Instant::now());
    }

    /// Updates the smoothed response time, as in RFC 6298, section 2.3.
    pub(super) fn record_latency(&self, took: Duration) {
        let mut smoothed_latency = lock(&self.smoothed_latency);
        *smoothed_latency = (*smoothed_latency * 7 + took) / 8;
    }

    /// Whether a query that has waited this long is probably lost, as opposed to still queued at the upstream.
    pub(super) fn is_overdue(&self, waited: Duration) -> bool {
        waited >= *lock(&self.smoothed_latency) * 2
    }

    pub(super) fn set_failed(&self, has_failed: bool) {
        *lock(&self.last_failure_at) = has_failed.then(Instant::now);
    }

    /// Whether the most recent query to this upstream failed a short time ago, and a new probe gets no response either.
    pub(super) async fn is_dead(&self, timeout: Duration) -> bool {
        if lock(&self.last_failure_at).is_none_or(|at| at.elapsed() > FAILURE_RETENTION) {
            return false;
        }
        let answers = matches!(
            timeout_at(Instant::now() + timeout, exchange::ping(self.address)).await,
            Ok(Ok(()))
        );
        if answers {
            self.set_failed(false);
        }
        !answers
    }

    /// Starts or clears the backoff for an unresponsive upstream.
    pub(super) fn set_unresponsive(&self, silent: bool) {
        *lock(&self.backoff_until) = silent.then(|| Instant::now() + UNRESPONSIVE_BACKOFF);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn unresponsive_upstream_is_tried_last_and_probed_after_a_backoff() {
        let upstreams = from_addresses((1..=3).map(|port| ([127, 0, 0, 1], port).into()).collect());
        let order = || -> Vec<u16> {
            in_query_order(&upstreams, Instant::now()).iter().map(|is| is.address.port()).collect()
        };
        assert_eq!(order(), [1, 2, 3]);
        upstreams[0].set_unresponsive(true);
        assert_eq!(order(), [2, 3, 1]);
        tokio::time::advance(UNRESPONSIVE_BACKOFF).await;
        assert_eq!((order(), order()), (vec![1, 2, 3], vec![2, 3, 1]));
        upstreams[0].set_unresponsive(false);
        assert_eq!(order(), [1, 2, 3]);
    }

    #[test]
    fn upstreams_beyond_the_limit_are_ignored() {
        let upstreams =
            from_addresses((0..=u16::try_from(MAX_UPSTREAMS).unwrap()).map(at).collect());
        assert_eq!(upstreams.len(), MAX_UPSTREAMS);
        assert_eq!(upstreams[0].address, at(0));
    }

    fn at(port: u16) -> SocketAddr {
        ([127, 0, 0, 1], port).into()
    }
}
