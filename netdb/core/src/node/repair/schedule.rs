//! Decides when this node next compares a network's rows with a peer, and which peers it may choose.

use alloc::{borrow::Cow, collections::VecDeque, vec::Vec};
use core::time::Duration;

use netdb_gossip_core::{identity::NodeId, time::Time};

use crate::{config::Config, node::store::PROPAGATION_TIME};

/// The peers that this node has recently compared its rows with. Other peers are preferred for the next comparison.
/// With random choice alone, a node with few peers could take a long time to choose the only peer that has a write
/// whose pushes were all lost.
#[derive(Debug, Default)]
pub(super) struct RecentPeers(VecDeque<NodeId>);

/// The schedule of a network's comparisons.
#[derive(Clone, Copy, Debug)]
pub(super) struct Schedule {
    pub(super) at: Time,
    pub(super) interval: Duration,
    /// The comparison interval doesn't back off before this time, because the network's rows have changed recently.
    busy_until: Time,
}

impl RecentPeers {
    /// The maximum number of recently compared peers to remember. If a network has more than twice this number of
    /// peers, the history is ignored and a peer is picked at random.
    const MAX: usize = 8;

    /// Notes a comparison with `peer`.
    pub(super) fn record(&mut self, peer: NodeId) {
        self.0.retain(|known| *known != peer);
        if self.0.len() == Self::MAX {
            self.0.pop_front();
        }
        self.0.push_back(peer);
    }

    /// Returns the peers that have not been compared with recently. The result is empty only if `peers` is empty.
    pub(super) fn eligible<'a>(&self, peers: &'a [NodeId]) -> Cow<'a, [NodeId]> {
        if peers.len() > 2 * Self::MAX {
            return Cow::Borrowed(peers);
        }
        let known = self.0.iter().rev().filter(|peer| peers.contains(peer));
        let had: Vec<&NodeId> = known.take(peers.len().saturating_sub(1)).collect();
        peers.iter().filter(|peer| !had.contains(peer)).copied().collect()
    }
}

impl Schedule {
    /// A schedule whose first comparison is due immediately.
    pub(super) fn new(now: Time, config: &Config) -> Self {
        Self { at: now, interval: config.compare_interval, busy_until: now }
    }

    /// After a write, schedules a comparison with a peer for when the write has had time to propagate. Comparisons
    /// ignore very recent writes, so an earlier comparison could not detect that this write was lost.
    pub(super) fn record_write(&mut self, now: Time, config: &Config) {
        let settled = now + PROPAGATION_TIME + config.compare_interval / 8;
        self.busy_until = self.busy_until.max(settled);
        self.interval = config.compare_interval;
        self.at = self.at.min(settled);
    }

    /// Schedules two comparisons after a node returned from a partition. The first runs soon, because other nodes may
    /// return too. The second runs later, because comparisons ignore the most recent writes.
    pub(super) fn record_peer_return(&mut self, now: Time, config: &Config) {
        self.busy_until = self.busy_until.max(now + PROPAGATION_TIME + config.compare_interval / 8);
        self.interval = config.compare_interval;
        self.at = self.at.min(now + config.compare_interval / 4);
    }

    /// Schedules a comparison soon, and another once writes have had time to arrive.
    pub(super) fn expedite(&mut self, now: Time, config: &Config) {
        self.busy_until = now + PROPAGATION_TIME + config.compare_interval * 2;
        self.interval = config.compare_interval;
        self.at = self.at.min(now + config.compare_interval);
    }

    /// Schedules the next comparison soon after a comparison has found a difference, because other peers may differ
    /// too.
    pub(super) fn record_difference(&mut self, now: Time, config: &Config) {
        self.expedite(now, config);
        self.at = self.at.min(now + config.compare_interval / 2);
    }

    /// Schedules the next comparison when the current comparison begins. `spread` is a random jitter. While the network
    /// is not in sync, the interval is shorter, so that a failed comparison is retried sooner.
    pub(super) fn advance(&mut self, now: Time, synced: bool, spread: u8) {
        let interval = if synced { self.interval } else { self.interval / 4 };
        let jitter = interval / 8 * u32::from(spread) / 255;
        self.at = now + interval - jitter;
    }

    /// Doubles the comparison interval after a comparison that found no difference.
    pub(super) fn back_off(&mut self, now: Time, config: &Config) {
        if now >= self.busy_until {
            self.interval = (self.interval * 2).min(config.compare_interval_max);
            self.at = self.at.max(now + self.interval - self.interval / 8);
        }
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec::Vec;
    use core::time::Duration;

    use netdb_gossip_core::{identity::NodeId, time::Time};

    use super::{PROPAGATION_TIME, RecentPeers, Schedule};
    use crate::config::Config;

    fn nodes(count: u8) -> Vec<NodeId> {
        (0..count).map(|n| NodeId([n; 16])).collect()
    }

    #[test]
    fn in_a_small_cluster_every_peer_is_compared_with_once_before_any_is_chosen_again() {
        let peers = nodes(5);
        let mut recent_peers = RecentPeers::default();
        recent_peers.record(NodeId([9; 16]));
        for _ in 0..3 {
            let mut had = Vec::new();
            for _ in &peers {
                let due = recent_peers.eligible(&peers).into_owned();
                assert!(due.iter().all(|peer| !had.contains(peer)), "{due:?} after {had:?}");
                let next = due[due.len() / 2];
                recent_peers.record(next);
                had.push(next);
            }
        }
    }

    #[test]
    fn a_returning_peer_triggers_one_comparison_soon_and_another_after_writes_propagate() {
        let config = Config::lan();
        let mut schedule = Schedule {
            at: Time::default() + config.compare_interval_max,
            interval: config.compare_interval_max,
            busy_until: Time::default(),
        };
        schedule.record_peer_return(Time::default(), &config);
        let first = schedule.at;
        assert!(first < Time::default() + PROPAGATION_TIME);
        schedule.advance(first, true, 0);
        schedule.back_off(first + Duration::from_millis(2), &config);
        assert!(schedule.at > Time::default() + PROPAGATION_TIME);
        assert!(schedule.at <= first + config.compare_interval);
    }

    #[test]
    fn some_peer_is_eligible_even_if_all_were_compared_recently() {
        let mut recent_peers = RecentPeers::default();
        let (one, many) = (nodes(1), nodes(99));
        for peer in &many {
            recent_peers.record(*peer);
        }
        recent_peers.record(one[0]);
        assert_eq!(*recent_peers.eligible(&one), one);
        assert_eq!(*recent_peers.eligible(&many), many);
        assert!(recent_peers.eligible(&[]).is_empty());
    }
}
