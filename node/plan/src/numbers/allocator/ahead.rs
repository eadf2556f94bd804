//! Numbers ahead of need: every node holds free numbers of every space before anybody asks it for one, so that it can
//! go on alone.

use core::time::Duration;

use netdb_core::rendezvous;
use netdb_gossip_core::time::Time;

use super::Allocator;

/// How often a node looks whether a space of its is short of numbers, at least.
pub(super) const LOOK: Duration = Duration::from_secs(1);
/// All nodes together begin about a hundred searches in a second, however many join at once.
const PACE_PER_NODE: Duration = Duration::from_millis(10);
/// With so many ranges in all spaces together none is split ahead of need: every node keeps a row for each.
const MAX_RANGES_AHEAD: usize = 131_072;

impl<Q, T> Allocator<Q, T> {
    /// Has the first ring that is short of numbers look for some, if it is time to.
    pub(super) fn look_ahead(&mut self, now: Time) {
        if now < self.look_at {
            return;
        }
        let nodes = u32::try_from(self.peers.others() + 1).unwrap_or(u32::MAX);
        let pace = PACE_PER_NODE.saturating_mul(nodes);
        let mut wait = pace.max(LOOK);
        if self.is_trusted() && self.rows.len() < MAX_RANGES_AHEAD {
            let mut shared = self.spaces.iter_mut().filter(|(_, open)| !open.alone);
            let short = shared.find_map(|(id, open)| open.ring.acquire(now).then_some(*id));
            if let Some(id) = short {
                wait = pace;
                self.drain(now, id);
            }
        }
        // Nodes that started together don't ask together.
        let part = rendezvous::bid(&now.0.to_be_bytes(), &self.me) % 256;
        self.look_at = now + wait / 2 + wait / 256 * u32::try_from(part).unwrap_or(0);
    }
}
