//! Decides how a DNS response changes the set of addresses that a domain rule allows.
//!
//! The kernel's set is the only state, so a restart loses nothing and a query restores a flushed set.

use alloc::{
    collections::{BTreeMap, BTreeSet},
    vec::Vec,
};
use core::time::Duration;

/// Maximum number of addresses per set. The addresses that are closest to expiry are evicted first.
pub const MAX_RESOLVED: usize = 1_024;
/// Minimum time for which an address stays allowed after its TTL, because many clients ignore TTLs.
const GRACE_PERIOD: Duration = Duration::from_hours(1);
/// Extra time added to each address's timeout, so that repeated DNS queries renew an address at most this often.
const RENEWAL_INTERVAL: Duration = Duration::from_mins(10);

/// An atomic change to a set of resolved addresses.
#[derive(Debug, PartialEq, Eq)]
pub struct Admission<A> {
    /// The addresses to remove before `add` is applied. An address that is being renewed is removed and added again,
    /// because older kernels can't update an element's timeout.
    pub remove: Vec<A>,
    /// The addresses to add.
    pub add: Vec<A>,
    /// The lifetime of the added addresses.
    pub timeout: Duration,
}

impl<A: Clone + Ord> Admission<A> {
    /// Plans the change for a response. `present` maps the set's addresses to their remaining lifetimes.
    pub fn plan(present: &BTreeMap<A, Duration>, resolved: &BTreeSet<A>, ttl: Duration) -> Self {
        let needed = ttl + GRACE_PERIOD;
        let is_due = |address: &&A| present.get(address).is_none_or(|left| *left < needed);
        let add: Vec<A> = resolved.iter().take(MAX_RESOLVED).filter(is_due).cloned().collect();
        let mut remove: Vec<A> =
            add.iter().filter(|it| present.contains_key(it)).cloned().collect();
        let excess = (present.len() + add.len() - remove.len()).saturating_sub(MAX_RESOLVED);
        if excess > 0 {
            let mut others: Vec<_> =
                present.iter().filter(|(it, _)| !resolved.contains(it)).collect();
            others.sort_by_key(|(_, left)| **left);
            remove.extend(others.into_iter().take(excess).map(|(address, _)| address.clone()));
        }
        Self { remove, add, timeout: needed + RENEWAL_INTERVAL }
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use super::*;

    #[test]
    fn a_full_domain_allowlist_admits_a_dns_answer_by_evicting_the_address_nearest_expiry() {
        let present = (0..).take(MAX_RESOLVED).map(|n| (n, Duration::from_mins(n))).collect();
        let change = Admission::plan(&present, &[0, 64, 65, 5_000].into(), Duration::from_mins(5));
        let timeout = Duration::from_mins(75);
        assert_eq!(change, Admission { remove: vec![0, 64, 1], add: vec![0, 64, 5_000], timeout });
    }
}
