//! Models the peers of the kernel's WireGuard device, and computes the changes that reach the desired
//! configuration.

use alloc::{
    collections::{BTreeMap, BTreeSet},
    vec::Vec,
};
use core::net::{Ipv4Addr, SocketAddr};

/// A WireGuard public key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Key(pub [u8; 32]);

/// The kernel's state for one peer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Peer {
    /// The source of the last authenticated packet, unless an endpoint was set since.
    pub endpoint: Option<SocketAddr>,
    /// Seconds between persistent keepalives; 0 for none.
    pub keepalive: u16,
    /// The peer's allowed IPs. An address belongs to at most one peer.
    pub allowed: BTreeSet<Ipv4Addr>,
    /// Bytes received from the peer.
    pub received: u64,
    /// Bytes sent to the peer.
    pub sent: u64,
}

/// The peers of the kernel's WireGuard device, by public key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Device(pub BTreeMap<Key, Peer>);

/// A change to the peers of the WireGuard device.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DeviceChange {
    /// Removes a peer with its session and its allowed IPs.
    Remove(Key),
    /// Changes a peer, or adds it.
    Set(PeerChange),
}

/// The settings to apply to one WireGuard peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerChange {
    /// The public key that identifies the peer.
    pub key: Key,
    /// The new endpoint, or `None` to keep the current endpoint.
    pub endpoint: Option<SocketAddr>,
    /// Seconds between persistent keepalives; 0 for none.
    pub keepalive: u16,
    /// Allowed IPs to add. The kernel removes them from other peers.
    pub allowed: Vec<Ipv4Addr>,
    /// Whether the peer's existing allowed IPs are removed first.
    pub replaces_allowed: bool,
}

/// The desired configuration of a peer.
#[derive(Debug, Default)]
pub(super) struct DesiredPeer {
    pub(super) keepalive: u16,
    pub(super) allowed: Vec<Ipv4Addr>,
    pub(super) reset: Option<Reset>,
}

/// A change to a peer's endpoint or session. The kernel waits 5 s between handshakes with a peer and retries
/// for 90 s, and only removing the peer resets these timers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reset {
    /// Recreate the peer with this endpoint.
    Dial(SocketAddr),
    /// Recreate the peer without an endpoint, so that nothing is sent until the other host dials.
    Listen,
    /// Set this endpoint and keep the session.
    Move(SocketAddr),
}

impl Device {
    /// Applies a change to the model in the same way as the kernel would.
    pub fn apply(&mut self, change: &DeviceChange) {
        let change = match change {
            DeviceChange::Remove(key) => return drop(self.0.remove(key)),
            DeviceChange::Set(change) => change,
        };
        if !change.allowed.is_empty() {
            let taken: BTreeSet<&Ipv4Addr> = change.allowed.iter().collect();
            self.0.values_mut().for_each(|peer| peer.allowed.retain(|at| !taken.contains(at)));
        }
        let peer = self.0.entry(change.key).or_default();
        if change.replaces_allowed {
            peer.allowed.clear();
        }
        peer.allowed.extend(&change.allowed);
        peer.endpoint = change.endpoint.or(peer.endpoint);
        peer.keepalive = change.keepalive;
    }

    /// Computes the changes that produce the `wanted` peers. An address moves between peers atomically, and
    /// other addresses are not touched.
    pub(super) fn changes(&self, wanted: &BTreeMap<Key, DesiredPeer>) -> Vec<DeviceChange> {
        let gone = self.0.keys().filter(|key| !wanted.contains_key(key));
        let mut changes: Vec<DeviceChange> = gone.map(|key| DeviceChange::Remove(*key)).collect();
        let is_wanted = |at: &Ipv4Addr| wanted.values().any(|peer| peer.allowed.contains(at));
        for (key, DesiredPeer { keepalive, allowed, reset }) in wanted {
            let mut seen = self.0.get(key);
            let is_removed = |seen: &mut &Peer| match reset {
                // Remove and recreate the peer even if it has no endpoint yet. Its keepalive may have started a
                // handshake, whose retry timer would delay the handshake with the new endpoint.
                Some(Reset::Dial(_)) => true,
                Some(Reset::Listen) => seen.endpoint.is_some(),
                Some(Reset::Move(_)) | None => false,
            };
            if seen.take_if(is_removed).is_some() {
                changes.push(DeviceChange::Remove(*key));
            }
            let has = |at: &Ipv4Addr| seen.is_some_and(|seen| seen.allowed.contains(at));
            let kept = allowed.iter().filter(|at| has(at)).count();
            let replaces_allowed = seen.is_some_and(|seen| {
                seen.allowed.len() > kept && !seen.allowed.iter().all(is_wanted)
            });
            let added = allowed.iter().filter(|at| replaces_allowed || !has(at));
            let endpoint = match reset {
                Some(Reset::Dial(at) | Reset::Move(at)) => Some(*at),
                Some(Reset::Listen) | None => None,
            };
            let (keepalive, allowed) = (*keepalive, added.copied().collect::<Vec<_>>());
            let is_same = seen.is_some_and(|seen| seen.keepalive == keepalive);
            if !is_same || endpoint.is_some() || replaces_allowed || !allowed.is_empty() {
                let key = *key;
                let change = PeerChange { key, endpoint, keepalive, allowed, replaces_allowed };
                changes.push(DeviceChange::Set(change));
            }
        }
        changes
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Builds peers from a list that maps each address to its peer, where 0 means no peer.
    fn wanted(places: &[u8]) -> BTreeMap<Key, DesiredPeer> {
        let mut all: BTreeMap<Key, DesiredPeer> = BTreeMap::new();
        for (address, peer) in (0..).zip(places).filter(|(_, peer)| **peer > 0) {
            all.entry(Key([*peer; 32])).or_default().allowed.push(Ipv4Addr::from_bits(address));
        }
        all
    }

    fn reach(device: &mut Device, wanted: &BTreeMap<Key, DesiredPeer>) -> Vec<DeviceChange> {
        let changes = device.changes(wanted);
        for change in &changes {
            device.apply(change);
        }
        changes
    }

    proptest! {
        #[test]
        fn wireguard_peers_reach_the_desired_configuration_in_one_round_of_changes(
            states in prop::collection::vec(prop::collection::vec(0..4_u8, 6), 1..6),
        ) {
            let mut device = Device::default();
            for wanted in states.iter().map(|places| wanted(places)) {
                reach(&mut device, &wanted);
                prop_assert_eq!(device.changes(&wanted), []);
                let count = device.0.values().map(|peer| peer.allowed.len()).sum::<usize>();
                prop_assert_eq!(count, wanted.values().map(|peer| peer.allowed.len()).sum::<usize>());
            }
        }
    }

    #[test]
    fn moving_an_allowed_ip_between_wireguard_peers_leaves_all_other_allowed_ips_untouched() {
        let mut device = Device::default();
        reach(&mut device, &wanted(&[1, 1, 1, 2]));
        let [DeviceChange::Set(only)] = &reach(&mut device, &wanted(&[1, 1, 2, 2]))[..] else {
            unreachable!("one change is expected")
        };
        assert_eq!((only.key, only.allowed.len(), only.replaces_allowed), (Key([2; 32]), 1, false));
    }
}
