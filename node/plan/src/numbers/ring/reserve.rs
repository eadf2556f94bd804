//! A node's reserve: free numbers that it holds before anybody asks it for one.
//!
//! Must never take the last free number of a holder: a node that needs one may come for it.

use core::time::Duration;

use netdb_gossip_core::time::Time;

use super::{Ring, State};

/// A space for which nobody had numbers to spare is not looked at again for so long.
const AGAIN: Duration = Duration::from_secs(10);

impl Ring {
    /// Whether it is time to look for more numbers, although nobody waits for one.
    fn is_short(&mut self, now: Time) -> bool {
        let may_look = self.synced
            && !self.leaving
            && self.search.is_none()
            && self.acquire_at <= now
            && self.ranges.len() > 0;
        if may_look && !self.stocked {
            self.stocked = self.reserve() >= self.small();
        }
        may_look && !self.stocked
    }

    /// Looks for numbers that others can spare, if this node is short of them.
    pub fn acquire(&mut self, now: Time) -> bool {
        let is_short = self.is_short(now);
        if is_short {
            self.acquire_at = now + AGAIN;
            // A node without any is glad of one; else a few more are not worth a range.
            let least = if self.reserve() == 0 { 1 } else { self.small() };
            self.begin_search(now, least, true);
            self.continue_search(now);
        }
        is_short
    }

    /// Free numbers that this node holds, or is about to.
    pub(super) fn reserve(&self) -> u128 {
        let mine = self.ranges.held_by(self.me);
        let mine = mine.filter(|(_, row)| !matches!(row.state, State::Promised(_)));
        let coming = self.ranges.moving().filter(|(_, row)| row.state == State::Promised(self.me));
        let spans = mine.chain(coming).filter_map(|(start, _)| self.ranges.span(start));
        spans.map(|span| self.numbers.busy().free(self.in_window(&span))).sum()
    }
}
