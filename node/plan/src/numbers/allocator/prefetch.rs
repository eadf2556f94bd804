//! Schedules prefetches. Every node keeps a reserve of free numbers in every space, so that it can allocate
//! while isolated.

use core::time::Duration;

use netdb_core::rendezvous;
use netdb_gossip_core::time::Time;

use super::Allocator;

/// The base interval between checks for a space whose reserve is low.
pub(super) const RESERVE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The delay between one node's requests for spare ranges, per node in the cluster. It limits the whole cluster to
/// about 100 such searches per second, however many nodes join simultaneously.
const SEARCH_SPACING_PER_NODE: Duration = Duration::from_millis(10);
/// Prefetching stops at this total number of ranges, because every node stores a row for each range.
const MAX_RANGES_FOR_PREFETCH: usize = 131_072;

impl<Q, T> Allocator<Q, T> {
    /// Brings the next prefetch forward after an allocation space has been created. The creator initially holds the
    /// whole space, so this node should obtain a range while the creator is still running.
    pub(super) fn prefetch_soon(&mut self, now: Time) {
        self.next_prefetch =
            self.next_prefetch.min(now.max(self.last_search + self.search_spacing()));
    }

    fn search_spacing(&self) -> Duration {
        SEARCH_SPACING_PER_NODE
            .saturating_mul(u32::try_from(self.peers.others() + 1).unwrap_or(u32::MAX))
    }

    /// If a check is due, finds the first allocation space in which this node is low on free numbers, and asks peers
    /// for more.
    pub(super) fn prefetch_if_due(&mut self, now: Time) {
        if now < self.next_prefetch {
            return;
        }
        let pace = self.search_spacing();
        let mut wait = pace.max(RESERVE_CHECK_INTERVAL);
        if self.is_trusted() && self.rows.len() < MAX_RANGES_FOR_PREFETCH {
            let mut shared = self.spaces.iter_mut().filter(|(_, open)| !open.is_local);
            let short = shared.find_map(|(id, open)| open.ring.acquire(now).then_some(*id));
            if let Some(id) = short {
                (wait, self.last_search) = (pace, now);
                self.drain(now, id);
            }
        }
        // Add jitter, so that nodes that started together don't send their requests together.
        let part = rendezvous::bid(&now.0.to_be_bytes(), &self.me) % 256;
        self.next_prefetch = now + wait / 2 + wait / 256 * u32::try_from(part).unwrap_or(0);
    }
}
