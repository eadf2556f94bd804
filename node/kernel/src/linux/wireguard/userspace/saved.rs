//! The peers that a new tunnel process inherits: the latest state that was read, with the changes applied since.

use std::{
    collections::BTreeMap,
    net::IpAddr,
    time::{Duration, SystemTime},
};

use netnode_plan::wireguard::{Device, DeviceChange, Key, Peer};
use netnode_tunnel_control::{self as control, State};

use crate::SeenWireGuard;

#[derive(Default)]
pub(super) struct SavedPeers {
    device: Device,
    details: BTreeMap<Key, Details>,
}

/// The state of a peer that [`Device`] doesn't model.
#[derive(Clone, Copy, Default)]
struct Details {
    source: Option<IpAddr>,
    handshake_s: Option<u64>,
}

impl SavedPeers {
    pub(super) fn save(&mut self, state: &State) {
        let details = |peer: &control::Peer| {
            (Key(peer.key), Details { source: peer.source, handshake_s: peer.handshake_s })
        };
        *self =
            Self { device: to_device(state), details: state.peers.iter().map(details).collect() };
    }

    pub(super) fn apply(&mut self, change: &DeviceChange) {
        self.device.apply(change);
        match change {
            DeviceChange::Remove(key) => drop(self.details.remove(key)),
            DeviceChange::Set(change) if change.endpoint.is_some() => {
                self.details.entry(change.key).or_default().source = None;
            }
            DeviceChange::Set(_) => {}
        }
    }

    pub(super) fn to_states(&self) -> Vec<control::Peer> {
        let to_state = |(key, peer): (&Key, &Peer)| {
            let Details { source, handshake_s } =
                self.details.get(key).copied().unwrap_or_default();
            let Peer { endpoint, keepalive, received, sent, .. } = *peer;
            let (key, allowed) = (key.0, peer.allowed.iter().copied().collect());
            control::Peer { key, endpoint, source, keepalive, allowed, received, sent, handshake_s }
        };
        self.device.0.iter().map(to_state).collect()
    }
}

pub(super) fn to_seen(state: &State) -> SeenWireGuard {
    let handshakes = state.peers.iter().filter_map(|peer| {
        let time = SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(peer.handshake_s?))?;
        Some((Key(peer.key), time))
    });
    SeenWireGuard {
        public: Some(Key(state.public)),
        port: state.port,
        device: to_device(state),
        handshakes: handshakes.collect(),
        is_userspace: true,
    }
}

fn to_device(state: &State) -> Device {
    let to_peer = |peer: &control::Peer| {
        let control::Peer { endpoint, keepalive, received, sent, .. } = *peer;
        let allowed = peer.allowed.iter().copied().collect();
        (Key(peer.key), Peer { endpoint, keepalive, allowed, received, sent })
    };
    Device(state.peers.iter().map(to_peer).collect())
}
