//! Fixed and previous addresses stay available to the containers that had them.
//!
//! A released fixed address rests without a time limit. So its range stays on this node, and the container can start again
//! while other nodes are off. Another node still gets the address by naming it, or when no other address is left.

use core::time::Duration;

use netdb_gossip_core::time::Time;

use super::{Ring, Wish};

/// The most fixed addresses that a ring keeps. The oldest becomes an ordinary address first.
const MAX_FIXED: usize = 256;
/// Longer than any process runs.
const INDEFINITELY: Duration = Duration::from_hours(100 * 365 * 24);

impl Ring {
    /// Marks a number as requested by a user of this node, now or before the node started.
    pub fn keep_fixed(&mut self, now: Time, n: u128) {
        let is_given = self.numbers.is_given(n);
        if !is_given && self.holder_of(n) != Some(self.me) {
            return;
        }
        self.fixed.retain(|other| *other != n);
        self.fixed.push_back(n);
        if !is_given {
            self.numbers.rest(n, now + INDEFINITELY);
        }
        if let Some(oldest) = self.fixed.front().copied().filter(|_| self.fixed.len() > MAX_FIXED) {
            self.forget_fixed(oldest);
        }
    }

    /// The wish of a container that had this address before: the same one if this node can allocate it now.
    pub fn wish_for_previous(&self, n: u128) -> Wish {
        let is_free = self.may_give_unasked(n)
            && self.taken_by(n).is_none()
            && !self.space.reserved().contains(&n);
        if is_free { Wish::Exact(n) } else { Wish::Any }
    }

    /// How long a number rests after its release.
    pub(super) fn rest_of(&self, n: u128) -> Duration {
        if self.fixed.contains(&n) { INDEFINITELY } else { self.config.rest }
    }

    pub(super) fn forget_fixed(&mut self, n: u128) {
        if let Some(place) = self.fixed.iter().position(|fixed| *fixed == n) {
            self.fixed.remove(place);
            self.numbers.end_rest(n);
        }
    }
}
