//! The addresses that a host has released most recently, and the decision whether a Docker container gets one back.
//!
//! Programs on other hosts may still use a released address, so it must not pass to another service while unused
//! addresses remain. The host stores this list, and passes it to its allocator after each start.

use alloc::{collections::VecDeque, vec::Vec};
use core::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::records::NetworkId;

/// Maximum number of releases to remember. Beyond it, the oldest is dropped. The list is saved on every attach, so it
/// must stay small.
pub const MAX_RELEASES: usize = 256;
/// How soon after a release a request counts as the same container's restart.
pub const REUSE_WINDOW_S: u64 = 10;
/// How long a release prevents the reuse of other addresses. It is longer than [`REUSE_WINDOW_S`], because
/// `compose down` stops dependent containers in turn, and each may take ten seconds or more.
pub const AMBIGUITY_WINDOW_S: u64 = 60;

/// The releases of one host, the oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Releases(VecDeque<Release>);

/// The addresses of one detached endpoint.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Release {
    /// The endpoint's network.
    pub network: NetworkId,
    /// One address for each subnet.
    pub addresses: Vec<IpAddr>,
    /// The time of the release by the host's clock, in seconds since the Unix epoch.
    pub at_s: u64,
    /// Whether the container may be restarting. It is false if it ended while netnode was down, as in a power cut. It is
    /// not stored, so that no release from before a boot qualifies.
    #[serde(skip)]
    pub may_restart: bool,
}

impl Releases {
    /// Records a release, which replaces earlier releases of its addresses.
    pub fn add(&mut self, new: Release) {
        self.0.retain(|old| {
            old.network != new.network || !old.addresses.iter().any(|at| new.addresses.contains(at))
        });
        self.0.push_back(new);
        self.0.drain(..self.0.len().saturating_sub(MAX_RELEASES));
    }

    /// All released addresses, the oldest first. Some may be in use again.
    pub fn addresses(&self) -> impl Iterator<Item = (NetworkId, IpAddr)> {
        self.0.iter().flat_map(Release::on_network)
    }

    /// Chooses the addresses for a container that Docker has not identified. The result is empty unless exactly one
    /// container has just stopped, which is then probably the one that is starting.
    ///
    /// `is_taken` must be true for the addresses that are in use, or reserved for a particular container.
    pub fn reusable(
        &self,
        network: NetworkId,
        now_s: u64,
        is_taken: impl Fn(IpAddr) -> bool,
    ) -> &[IpAddr] {
        let mut recent = self
            .within(now_s, AMBIGUITY_WINDOW_S)
            .filter(|it| it.network == network && !it.addresses.iter().any(|at| is_taken(*at)));
        match (recent.next(), recent.next()) {
            (Some(only), None)
                if only.may_restart && now_s.abs_diff(only.at_s) < REUSE_WINDOW_S =>
            {
                &only.addresses
            }
            _ => &[],
        }
    }

    /// The releases of the last `period_s` seconds. The difference is absolute, so that setting the clock back can't
    /// keep a release recent indefinitely.
    pub fn within(&self, now_s: u64, period_s: u64) -> impl Iterator<Item = &Release> {
        self.0.iter().filter(move |it| now_s.abs_diff(it.at_s) < period_s)
    }
}

impl Release {
    /// The addresses, each with its network.
    pub fn on_network(&self) -> impl Iterator<Item = (NetworkId, IpAddr)> {
        self.addresses.iter().map(|address| (self.network, *address))
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use netdb_gossip_core::codec;

    use super::*;

    const NETWORK: NetworkId = NetworkId([1; 16]);

    fn address(n: u16) -> IpAddr {
        let [high, low] = n.to_be_bytes();
        [10, 0, high, low].into()
    }

    fn release(n: u16, at_s: u64) -> Release {
        Release { network: NETWORK, addresses: vec![address(n)], at_s, may_restart: true }
    }

    fn list(all: impl IntoIterator<Item = Release>) -> Releases {
        let mut releases = Releases::default();
        all.into_iter().for_each(|it| releases.add(it));
        releases
    }

    fn reusable(releases: &Releases, now_s: u64) -> Vec<IpAddr> {
        releases.reusable(NETWORK, now_s, |_| false).to_vec()
    }

    #[test]
    fn a_single_release_is_reused_only_for_seconds() {
        let elsewhere = Release { network: NetworkId([2; 16]), ..release(2, 100) };
        let releases = list([release(3, 1), release(2, 99), release(2, 100), elsewhere]);
        assert_eq!(reusable(&releases, 100 + REUSE_WINDOW_S - 1), [address(2)]);
        assert!(reusable(&releases, 100 + REUSE_WINDOW_S).is_empty());
    }

    #[test]
    fn no_address_is_reused_after_two_containers_have_stopped_in_turn() {
        let releases = list([release(2, 100), release(3, 130)]);
        assert!(reusable(&releases, 131).is_empty());
        // The first container has started again, or has a fixed address.
        assert_eq!(releases.reusable(NETWORK, 131, |at| at == address(2)), [address(3)]);
    }

    #[test]
    fn no_address_is_reused_after_a_reboot_or_a_power_cut() {
        let stored = codec::encode(&list([release(2, 100)]));
        let (loaded, _): (Releases, _) = codec::decode_prefix(&stored).unwrap();
        assert_eq!(loaded.addresses().collect::<Vec<_>>(), [(NETWORK, address(2))]);
        assert!(reusable(&loaded, 101).is_empty());
        assert!(
            reusable(&list([Release { may_restart: false, ..release(2, 100) }]), 101).is_empty()
        );
    }

    #[test]
    fn a_full_list_of_releases_drops_the_oldest() {
        let releases = list((0..).take(MAX_RELEASES + 1).map(|n| release(n, 0)));
        assert_eq!(releases.addresses().count(), MAX_RELEASES);
        assert_eq!(releases.addresses().next(), Some((NETWORK, address(1))));
    }
}
