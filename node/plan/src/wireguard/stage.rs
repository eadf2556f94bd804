//! Migrates a running cluster into WireGuard and back. A host advances only when all live hosts have
//! completed the previous stage, so every pair always has a path for its tunnels.

use serde::{Deserialize, Serialize};

/// A host's progress in migrating to WireGuard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Stage {
    /// The host has no WireGuard link.
    #[default]
    Off,
    /// The host has the link and establishes paths, but doesn't use them.
    Ready,
    /// The host advertises its cluster address as a secondary address. Tunnels use that address where it is
    /// reachable.
    Both,
    /// The host advertises only its cluster address.
    On,
}

/// The migration state of another live host.
#[derive(Clone, Copy, Debug)]
pub struct Other {
    /// The stage that the host announces.
    pub stage: Stage,
    /// Whether gossip reaches the host at its cluster address.
    pub answers_inside: bool,
}

impl Stage {
    /// The stage that follows this one while WireGuard is being enabled (`is_on`) or disabled. Returns `None` if the
    /// migration is complete.
    pub fn towards(self, is_on: bool) -> Option<Self> {
        match (self, is_on) {
            (Self::Off, true) | (Self::Both, false) => Some(Self::Ready),
            (Self::Ready, true) | (Self::On, false) => Some(Self::Both),
            (Self::Both, true) => Some(Self::On),
            (Self::Ready, false) => Some(Self::Off),
            (Self::On, true) | (Self::Off, false) => None,
        }
    }

    /// Whether this host must wait for `other` to catch up before moving to its next stage.
    pub fn waits_for(self, is_on: bool, other: Other) -> bool {
        match (self, is_on) {
            (Self::Ready, true) => other.stage < self,
            (Self::Both, true) => other.stage < self || !other.answers_inside,
            (Self::Both | Self::Ready, false) => other.stage > self,
            (Self::Off | Self::On, _) => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn step(hosts: &mut [Stage], host: usize, is_on: bool) {
        let own = hosts[host];
        let waits =
            |stage: &Stage| own.waits_for(is_on, Other { stage: *stage, answers_inside: true });
        if !hosts.iter().any(waits) {
            hosts[host] = own.towards(is_on).unwrap_or(own);
        }
    }

    proptest! {
        #[test]
        fn all_hosts_stay_reachable_by_underlay_or_wireguard_while_wireguard_is_switched_on_or_off(
            steps in prop::collection::vec((0..4_usize, prop::bool::weighted(0.1)), 0..200),
        ) {
            let (mut hosts, mut is_on) = ([Stage::Off; 4], true);
            for (host, turns) in steps {
                is_on ^= turns;
                step(&mut hosts, host, is_on);
                let has_outer_only = hosts.iter().any(|stage| *stage < Stage::Both);
                prop_assert!(!has_outer_only || !hosts.contains(&Stage::On), "{hosts:?}");
            }
            (0..16).for_each(|turn| step(&mut hosts, turn % 4, is_on));
            prop_assert_eq!(hosts, [if is_on { Stage::On } else { Stage::Off }; 4]);
        }
    }

    #[test]
    fn underlay_address_is_kept_until_peers_respond_over_wireguard() {
        assert!(Stage::Both.waits_for(true, Other { stage: Stage::Both, answers_inside: false }));
    }
}
