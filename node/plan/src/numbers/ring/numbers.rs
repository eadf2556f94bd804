//! The ledger's index of busy numbers: reserved, allocated locally, used by an endpoint on any node, or
//! quarantined.

use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use core::{ops::Range, time::Duration};

use netdb_gossip_core::{identity::NodeId, time::Time};

use super::{released::Released, runs::Runs};

/// Maximum number of static addresses that stay pinned to this node in one subnet. Beyond it, the oldest is unpinned.
const MAX_FIXED_ADDRESSES: usize = 256;
/// A quarantine period that never expires in practice.
const INDEFINITELY: Duration = Duration::from_hours(100 * 365 * 24);

/// The reasons why one number is not free.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Status {
    allocated: bool,
    user: Option<NodeId>,
    quarantined_until: Option<Time>,
}

impl Status {
    fn is_used(&self) -> bool {
        self.allocated || self.user.is_some()
    }
}

/// All numbers that are not free.
#[derive(Clone, Debug, Default)]
pub(super) struct Numbers {
    reserved: BTreeSet<u128>,
    /// The numbers available for dynamic allocation. `used` counts only these.
    window: Range<u128>,
    used: u128,
    status: BTreeMap<u128, Status>,
    quarantined: BTreeSet<(Time, u128)>,
    busy: Runs,
    released: Released,
    /// The union of `busy` and `released`.
    recent: Runs,
    /// Numbers that users of this node requested explicitly, oldest first.
    fixed: VecDeque<u128>,
}

impl Numbers {
    pub(super) fn new(reserved: &BTreeSet<u128>, window: Range<u128>) -> Self {
        let mut numbers = Self { reserved: reserved.clone(), window, ..Self::default() };
        for n in reserved {
            numbers.busy.insert(*n);
        }
        numbers.recent = numbers.busy.clone();
        numbers
    }

    fn update_status(&mut self, n: u128, change: impl FnOnce(&mut Status)) {
        let mut status = self.status.get(&n).copied().unwrap_or_default();
        let before = status;
        change(&mut status);
        if self.window.contains(&n) {
            self.used = self.used - u128::from(before.is_used()) + u128::from(status.is_used());
        }
        if let Some(until) = before.quarantined_until {
            self.quarantined.remove(&(until, n));
        }
        if let Some(until) = status.quarantined_until {
            self.quarantined.insert((until, n));
        }
        if status == Status::default() {
            self.status.remove(&n);
            if !self.reserved.contains(&n) {
                self.busy.remove(n);
            }
        } else {
            self.status.insert(n, status);
            self.busy.insert(n);
        }
        if status.is_used() {
            self.released.remove(n);
        }
        self.index_recent(n);
    }

    fn index_recent(&mut self, n: u128) {
        if self.busy.end_of(n).is_some() || self.released.contains(n) {
            self.recent.insert(n);
        } else {
            self.recent.remove(n);
        }
    }

    /// Appends a number to the queue of released numbers, which are reused oldest first. Does nothing if the number is
    /// still in use.
    pub(super) fn record_release(&mut self, n: u128) {
        if !self.is_used(n) {
            let dropped = self.released.push(n);
            dropped.into_iter().chain([n]).for_each(|n| self.index_recent(n));
        }
    }

    fn is_used(&self, n: u128) -> bool {
        self.status.get(&n).is_some_and(Status::is_used)
    }

    /// Released numbers, the oldest first.
    pub(super) fn released(&self) -> impl Iterator<Item = u128> {
        self.released.iter()
    }

    /// Numbers that are busy only because of their quarantine, in order of expiry.
    pub(super) fn quarantined(&self) -> impl Iterator<Item = u128> {
        let quarantined = self.quarantined.iter().map(|(_, n)| *n);
        quarantined.filter(|n| !self.is_used(*n) && !self.reserved.contains(n))
    }

    pub(super) fn recent(&self) -> &Runs {
        &self.recent
    }

    /// Marks a number as allocated by this node, which ends its quarantine.
    pub(super) fn allocate(&mut self, n: u128) {
        self.update_status(n, |status| (status.allocated, status.quarantined_until) = (true, None));
    }

    /// Releases a number and quarantines it until `until`. Returns `false` if it was not allocated.
    pub(super) fn release(&mut self, n: u128, until: Time) -> bool {
        let allocated = self.is_allocated(n);
        if allocated {
            self.update_status(n, |status| {
                (status.allocated, status.quarantined_until) = (false, Some(until));
            });
        }
        allocated
    }

    pub(super) fn quarantine(&mut self, n: u128, until: Time) {
        self.update_status(n, |status| {
            status.quarantined_until =
                Some(status.quarantined_until.map_or(until, |known| known.max(until)));
        });
    }

    fn end_quarantine(&mut self, n: u128) {
        self.update_status(n, |status| status.quarantined_until = None);
    }

    /// Pins a static address to this node, so that it stays available to the container that had it.
    ///
    /// When a pinned address is released, it is quarantined indefinitely. Its range therefore stays on this node, and
    /// the container can restart while other nodes are off. Another node can still obtain the address by requesting it
    /// explicitly, or when no other address is left.
    pub(super) fn keep_fixed(&mut self, now: Time, n: u128) {
        self.fixed.retain(|other| *other != n);
        self.fixed.push_back(n);
        if !self.is_allocated(n) {
            self.quarantine(n, now + INDEFINITELY);
        }
        if let Some(oldest) =
            self.fixed.front().copied().filter(|_| self.fixed.len() > MAX_FIXED_ADDRESSES)
        {
            self.forget_fixed(oldest);
        }
    }

    pub(super) fn forget_fixed(&mut self, n: u128) {
        if let Some(index) = self.fixed.iter().position(|fixed| *fixed == n) {
            self.fixed.remove(index);
            self.end_quarantine(n);
        }
    }

    /// How long a number is quarantined after its release.
    pub(super) fn quarantine_period(&self, n: u128, default: Duration) -> Duration {
        if self.fixed.contains(&n) { INDEFINITELY } else { default }
    }

    /// Sets the node whose endpoint uses the number, and returns the previous user.
    pub(super) fn set_user(&mut self, n: u128, user: Option<NodeId>) -> Option<NodeId> {
        let before = self.user(n);
        self.update_status(n, |status| status.user = user);
        before
    }

    pub(super) fn expire_quarantine(&mut self, now: Time) {
        while let Some((_, n)) =
            self.quarantined.first().copied().filter(|(until, _)| *until <= now)
        {
            self.end_quarantine(n);
        }
    }

    pub(super) fn is_allocated(&self, n: u128) -> bool {
        self.status.get(&n).is_some_and(|status| status.allocated)
    }

    pub(super) fn user(&self, n: u128) -> Option<NodeId> {
        self.status.get(&n).and_then(|status| status.user)
    }

    /// The numbers in a range that this node has allocated.
    pub(super) fn allocated_in(&self, within: Range<u128>) -> impl Iterator<Item = u128> {
        self.status.range(within).filter(|(_, status)| status.allocated).map(|(n, _)| *n)
    }

    /// How many numbers of a range are in use, by any node.
    pub(super) fn count_used_in(&self, within: Range<u128>) -> usize {
        self.status.range(within).filter(|(_, status)| status.is_used()).count()
    }

    /// How many numbers are in use, counting only the range that is available for dynamic allocation.
    pub(super) fn used(&self) -> u128 {
        self.used
    }

    /// Yields the using node for each used number in a range. Local allocations are attributed to `me`.
    pub(super) fn users_in(&self, within: Range<u128>, me: NodeId) -> impl Iterator<Item = NodeId> {
        let user = move |status: &Status| if status.allocated { Some(me) } else { status.user };
        self.status.range(within).filter_map(move |(_, status)| user(status))
    }

    pub(super) fn any_used_or_quarantined(&self, within: &Range<u128>) -> bool {
        self.count_used_in(within.clone()) > 0 || self.any_quarantined(within)
    }

    /// Whether a range contains an unused number that is quarantined.
    pub(super) fn any_quarantined(&self, within: &Range<u128>) -> bool {
        self.next_quarantine_end(within).is_some()
    }

    /// The earliest end of quarantine among the unused numbers of a range.
    pub(super) fn next_quarantine_end(&self, within: &Range<u128>) -> Option<Time> {
        let is_candidate = |n: &u128| within.contains(n) && !self.is_used(*n);
        self.quarantined.iter().find(|(_, n)| is_candidate(n)).map(|(until, _)| *until)
    }

    pub(super) fn busy(&self) -> &Runs {
        &self.busy
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn released_address_is_quarantined_only_once_no_endpoint_uses_it() {
        let mut numbers = Numbers::new(&BTreeSet::new(), 0..8);
        numbers.allocate(3);
        numbers.set_user(3, Some(NodeId([1; 16])));
        // Release the local allocation while an endpoint's row still uses the number.
        numbers.release(3, Time(9));
        assert!(!numbers.any_quarantined(&(0..8)));
        assert_eq!((numbers.count_used_in(0..8), numbers.used()), (1, 1));
        numbers.set_user(3, None);
        assert!(numbers.any_quarantined(&(0..8)) && !numbers.any_quarantined(&(4..8)));
        numbers.expire_quarantine(Time(9));
        assert!(!numbers.any_quarantined(&(0..8)));
        numbers.allocate(8);
        assert_eq!((numbers.count_used_in(0..9), numbers.used()), (1, 0));
    }
}
