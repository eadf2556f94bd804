//! Migrates a running cluster into WireGuard and back, so that every pair of hosts always has a path for its tunnels.
//!
//! Each pair moves into WireGuard separately, once a test has shown that container traffic passes there. A host keeps its
//! outside address until all of its pairs have moved.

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
    /// The host advertises its cluster address as a secondary address. Its encrypted pairs use that address.
    Both,
    /// The host advertises only its cluster address.
    On,
}

/// How far a pair of hosts has moved into WireGuard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PairState {
    /// The pair uses clear text, and no test inside WireGuard has been completed.
    Untested,
    /// The pair uses clear text, because a firewall drops its container traffic inside WireGuard.
    Blocked,
    /// The test has passed, but the pair can't move alone. A VXLAN device has one IP version, so hosts that advertise
    /// IPv6 addresses move all of their pairs together.
    Passed {
        /// Whether all pairs of the other host with live hosts have passed too.
        is_other_ready: bool,
    },
    /// The pair never uses clear text again, until WireGuard is turned off.
    Encrypted,
}

/// The migration state of another member.
#[derive(Clone, Copy, Debug)]
pub struct Other {
    /// The stage that the host announces.
    pub stage: Stage,
    /// Whether the host is up.
    pub is_live: bool,
    /// Whether gossip reaches the host at its cluster address.
    pub answers_inside: bool,
    /// The state of this host's pair with that host.
    pub pair: PairState,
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

    /// Whether this host must wait for `other` before moving to its next stage. `is_ipv6` is whether this host's tunnels
    /// use IPv6 outside WireGuard.
    pub fn waits_for(self, is_on: bool, is_ipv6: bool, other: Other) -> bool {
        match (self, is_on) {
            (Self::Both, true) if other.is_live => {
                let has_passed =
                    is_ipv6 && other.pair == PairState::Passed { is_other_ready: true };
                !(other.answers_inside && (has_passed || other.pair == PairState::Encrypted))
            }
            // The absent host may need its old path when it returns. With IPv6, waiting would keep all pairs in clear text.
            (Self::Both, true) => !is_ipv6 && other.pair != PairState::Encrypted,
            (Self::Both | Self::Ready, false) => other.is_live && other.stage > self,
            (Self::Ready, true) | (Self::Off | Self::On, _) => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const ENCRYPTED: Other = Other {
        stage: Stage::Both,
        is_live: true,
        answers_inside: true,
        pair: PairState::Encrypted,
    };

    fn step(hosts: &mut [Stage], host: usize, is_on: bool) {
        let own = hosts[host];
        let waits = |stage: &Stage| {
            let pair =
                if *stage < Stage::Both { PairState::Untested } else { PairState::Encrypted };
            own.waits_for(is_on, false, Other { stage: *stage, pair, ..ENCRYPTED })
        };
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
    fn the_outside_address_is_kept_until_every_pair_is_encrypted_and_gossips_inside() {
        let waits = |other| Stage::Both.waits_for(true, false, other);
        assert!(!waits(ENCRYPTED) && waits(Other { answers_inside: false, ..ENCRYPTED }));
        assert!(waits(Other { pair: PairState::Blocked, ..ENCRYPTED }));
        let absent = Other { is_live: false, answers_inside: false, ..ENCRYPTED };
        assert!(!waits(absent) && waits(Other { pair: PairState::Untested, ..absent }));
    }

    #[test]
    fn hosts_with_ipv6_tunnels_move_once_all_live_pairs_have_passed() {
        let waits = |other| Stage::Both.waits_for(true, true, other);
        let passed =
            |is_other_ready| Other { pair: PairState::Passed { is_other_ready }, ..ENCRYPTED };
        assert!(waits(passed(false)) && !waits(passed(true)));
        assert!(!waits(Other { is_live: false, pair: PairState::Untested, ..ENCRYPTED }));
    }
}
