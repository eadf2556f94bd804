//! Schedules reconnect attempts (announcements) to members that are marked as down, so that a healed partition is
//! noticed. Attempts back off over time, and are repeated immediately when any down member returns.
//!
//! A partition heals with the first announcement from any node of one side to any node of the other side. Each node can
//! therefore announce rarely, as long as the nodes of its side together announce often. Times are jittered, because a
//! partition takes many members down at the same moment and their attempts would otherwise coincide.

use alloc::{collections::BTreeMap, vec::Vec};
use core::time::Duration;

use rand::{Rng, RngExt};

use crate::{
    identity::NodeId,
    time::{Time, micros},
};

/// Maximum number of down members contacted per [`BURST_INTERVAL`].
pub(crate) const MAX_BURST: usize = 3;
/// Approximate number of nodes in the whole cluster that try to reconnect to a down member within the first retry
/// interval.
const INITIAL_RECONNECTING_NODES: usize = 8;
/// Minimum interval between bursts of reconnect attempts.
pub(crate) const BURST_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug)]
struct Schedule {
    next: Time,
    interval: Duration,
}

#[derive(Debug)]
pub(crate) struct Reconnects {
    schedules: BTreeMap<NodeId, Schedule>,
    min_interval: Duration,
    max_interval: Duration,
    not_before: Time,
}

impl Reconnects {
    pub(crate) fn new(min_interval: Duration, max_interval: Duration) -> Self {
        Self { schedules: BTreeMap::new(), min_interval, max_interval, not_before: Time::default() }
    }

    /// Schedules reconnect attempts to the down member `id`, starting no earlier than `after`. The more `live` nodes
    /// there are, the more their first attempts are spread out, so that they don't flood a node that restarts.
    pub(crate) fn start(&mut self, id: NodeId, after: Time, live: usize, rng: &mut impl Rng) {
        let share = u32::try_from(live / INITIAL_RECONNECTING_NODES).unwrap_or(u32::MAX);
        let interval = self.min_interval.saturating_mul(share.max(1)).min(self.max_interval);
        let spread = rng.random_range(0..=micros(interval.saturating_sub(self.min_interval)));
        self.schedules
            .insert(id, Schedule { next: after + Duration::from_micros(spread), interval });
    }

    pub(crate) fn stop(&mut self, id: NodeId) {
        self.schedules.remove(&id);
    }

    /// Makes all attempts due now: one member came back, so others probably did as well.
    pub(crate) fn retry_now(&mut self, now: Time) {
        for attempt in self.schedules.values_mut() {
            attempt.next = attempt.next.min(now);
            attempt.interval = self.min_interval;
        }
    }

    pub(crate) fn next_deadline(&self) -> Option<Time> {
        self.schedules
            .values()
            .map(|attempt| attempt.next)
            .min()
            .map(|next| next.max(self.not_before))
    }

    /// The maximum interval between reconnect attempts to one member. It grows with the number of pairs of live and
    /// down nodes, so that all `live` nodes together still make one attempt every two `min_interval`s.
    fn backoff_limit(&self, live: usize) -> Duration {
        let pairs =
            u32::try_from(live.max(1).saturating_mul(self.schedules.len())).unwrap_or(u32::MAX);
        self.min_interval.saturating_mul(pairs.saturating_mul(2)).min(self.max_interval)
    }

    /// Returns the down members to contact now, most overdue first, and reschedules them. `live` is the
    /// number of live nodes.
    pub(crate) fn take_due(&mut self, now: Time, live: usize, rng: &mut impl Rng) -> Vec<NodeId> {
        if now < self.not_before {
            return Vec::new();
        }
        let mut chosen: Vec<(Time, NodeId)> = self
            .schedules
            .iter()
            .filter(|(_, attempt)| attempt.next <= now)
            .map(|(id, attempt)| (attempt.next, *id))
            .collect();
        chosen.sort_unstable();
        chosen.truncate(MAX_BURST);
        let max_interval = self.backoff_limit(live);
        for (_, id) in &chosen {
            if let Some(attempt) = self.schedules.get_mut(id) {
                let spread = rng.random_range(0..=micros(attempt.interval));
                attempt.next = now + attempt.interval / 2 + Duration::from_micros(spread);
                attempt.interval = (attempt.interval * 3 / 2).min(max_interval);
            }
        }
        if !chosen.is_empty() {
            self.not_before = now + BURST_INTERVAL;
        }
        chosen.into_iter().map(|(_, id)| id).collect()
    }
}

#[cfg(test)]
mod tests {
    use chacha20::ChaCha8Rng;
    use rand::SeedableRng;

    use super::*;

    #[test]
    fn reconnect_attempts_are_sent_in_limited_bursts_with_a_backoff_that_can_be_reset() {
        let second = Duration::from_secs(1);
        let rng = &mut ChaCha8Rng::seed_from_u64(1);
        let mut reconnects = Reconnects::new(second, 4 * second);
        assert_eq!(reconnects.next_deadline(), None);
        for n in 0..4 {
            reconnects.start(NodeId([n; 16]), Time(u64::from(n)), 1, rng);
        }
        let mut now = Time(10);
        assert_eq!(reconnects.take_due(now, 1, rng).len(), MAX_BURST);
        assert!(reconnects.take_due(now, 1, rng).is_empty());
        now = reconnects.next_deadline().unwrap();
        assert_eq!(now, Time(10) + BURST_INTERVAL);
        assert_eq!(reconnects.take_due(now, 1, rng), [NodeId([3; 16])]);
        for _ in 0..100 {
            now = reconnects.next_deadline().unwrap();
            assert!(!reconnects.take_due(now, 1, rng).is_empty());
        }
        assert!(reconnects.schedules.values().all(|attempt| attempt.interval == 4 * second));
        reconnects.retry_now(now);
        reconnects.stop(NodeId([3; 16]));
        now += BURST_INTERVAL;
        assert_eq!(reconnects.take_due(now, 1, rng).len(), 3);
        assert!(reconnects.next_deadline().unwrap() <= now + 3 * second / 2);
    }

    #[test]
    fn in_a_large_cluster_only_a_few_nodes_retry_a_down_member_in_the_first_second() {
        let second = Duration::from_secs(1);
        let soon = (0..1000).filter(|seed| {
            let rng = &mut ChaCha8Rng::seed_from_u64(*seed);
            let mut reconnects = Reconnects::new(second, 1000 * second);
            reconnects.start(NodeId([1; 16]), Time(0), 1000, rng);
            reconnects.next_deadline().is_some_and(|next| next < Time(0) + second)
        });
        let soon = soon.count();
        assert!((2..20).contains(&soon), "{soon}");
    }

    #[test]
    fn the_reconnect_backoff_limit_grows_with_the_cluster_size() {
        let second = Duration::from_secs(1);
        let mut reconnects = Reconnects::new(second, 30 * second);
        reconnects.start(NodeId([1; 16]), Time(0), 1, &mut ChaCha8Rng::seed_from_u64(1));
        assert_eq!(reconnects.backoff_limit(1), 2 * second);
        assert_eq!(reconnects.backoff_limit(3), 6 * second);
        assert_eq!(reconnects.backoff_limit(usize::MAX / 2), 30 * second);
    }
}
