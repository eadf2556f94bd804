//! A model of one host's kernel WireGuard: peers, sessions, counters and timers (WireGuard paper, section 6).

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    time::Duration,
};

use netdb_gossip_core::time::Time;
use netnode_plan::wireguard::{Addresses, Device, DeviceChange, Key, Peer, PeerChange};

/// The protocol timers, named as in the WireGuard paper.
const REKEY_TIMEOUT: Duration = Duration::from_secs(5);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(10);
const REKEY_ATTEMPT_TIME: Duration = Duration::from_secs(90);
const REKEY_AFTER_TIME: Duration = Duration::from_mins(2);
const REJECT_AFTER_TIME: Duration = Duration::from_mins(3);

/// A WireGuard session established by a handshake.
#[derive(Clone, Copy, Debug)]
pub(super) struct Session {
    pub(super) number: u64,
    pub(super) created_at: Time,
    pub(super) is_initiator: bool,
}

/// Per-peer state that the kernel does not expose.
#[derive(Debug, Default)]
pub(super) struct Timers {
    pub(super) session: Option<Session>,
    /// When a handshake was last initiated or answered. `wanted_since` is the time since which a handshake has been
    /// needed.
    pub(super) handshake: Option<Time>,
    pub(super) wanted_since: Option<Time>,
    /// When an authenticated packet was last sent or received.
    pub(super) last_active: Time,
    /// The time since which sent data has been unanswered. `reply_due_since` is the time since which this host has owed
    /// a reply.
    pub(super) unanswered_since: Option<Time>,
    pub(super) reply_due_since: Option<Time>,
}

impl Timers {
    pub(super) fn session(&self, now: Time) -> Option<Session> {
        self.session.filter(|session| now.since(session.created_at) < REJECT_AFTER_TIME)
    }

    /// Whether sending a packet at `now` must first start a WireGuard handshake.
    pub(super) fn needs_handshake(&self, now: Time) -> bool {
        self.session(now).is_none_or(|session| {
            session.is_initiator && now.since(session.created_at) >= REKEY_AFTER_TIME
        })
    }

    pub(super) fn may_handshake(&self, now: Time) -> bool {
        self.handshake.is_none_or(|last| now.since(last) >= REKEY_TIMEOUT)
    }

    /// Whether one of WireGuard's timers requires a new handshake at `now`.
    pub(super) fn is_handshake_due(&mut self, now: Time) -> bool {
        if self
            .unanswered_since
            .take_if(|since| now.since(*since) >= KEEPALIVE_TIMEOUT + REKEY_TIMEOUT)
            .is_some()
        {
            self.wanted_since = Some(now);
        }
        self.wanted_since.take_if(|since| now.since(*since) > REKEY_ATTEMPT_TIME);
        self.wanted_since.is_some()
    }

    /// Whether one of WireGuard's timers requires a keepalive at `now`. `persistent` is the persistent keepalive
    /// interval in seconds.
    pub(super) fn is_keepalive_due(&self, now: Time, persistent: u16) -> bool {
        let is_idle = persistent > 0 && now.since(self.last_active).as_secs() >= persistent.into();
        is_idle || self.reply_due_since.is_some_and(|since| now.since(since) >= KEEPALIVE_TIMEOUT)
    }
}

/// The kernel of a host with a WireGuard link.
#[derive(Debug)]
pub struct Kernel {
    /// The site that the host is at.
    pub site: usize,
    /// The host's address within its site.
    pub local: IpAddr,
    /// The WireGuard listen port.
    pub port: u16,
    /// Whether the host has power.
    pub is_on: bool,
    /// The number of packets sent to each tunnel address.
    pub sent: BTreeMap<Ipv4Addr, u64>,
    /// The bytes sent and received on the underlay.
    pub bytes: (u64, u64),
    pub(super) key: Key,
    pub(super) addresses: Addresses,
    pub(super) device: Device,
    pub(super) timers: BTreeMap<Key, Timers>,
    /// The peer of each allowed IP.
    routes: BTreeMap<Ipv4Addr, Key>,
}

impl Kernel {
    /// Creates a kernel without peers.
    pub fn new((site, local): (usize, IpAddr), port: u16, key: Key, addresses: Addresses) -> Self {
        let (device, timers, routes) = Default::default();
        let (is_on, sent, bytes) = (true, BTreeMap::new(), (0, 0));
        Self { site, local, port, is_on, sent, bytes, key, addresses, device, timers, routes }
    }

    /// The WireGuard device with its peers.
    pub fn device(&self) -> &Device {
        &self.device
    }

    /// Adds, updates or removes a WireGuard peer.
    pub fn apply(&mut self, now: Time, change: &DeviceChange) {
        let (DeviceChange::Remove(key) | DeviceChange::Set(PeerChange { key, .. })) = change;
        let had_keepalive = self.device.0.get(key).is_some_and(|peer| peer.keepalive > 0);
        self.device.apply(change);
        let has_nowhere_to_send = |peer: &Peer| peer.keepalive > 0 && peer.endpoint.is_none();
        let sends_nowhere =
            !had_keepalive && self.device.0.get(key).is_some_and(has_nowhere_to_send);
        match change {
            DeviceChange::Remove(key) => {
                self.timers.remove(key);
                self.routes.retain(|_, of| of != key);
            }
            DeviceChange::Set(change) => {
                let timers = self.timers.entry(change.key).or_default();
                // Linux sends a keepalive as soon as a keepalive interval is configured. That starts a handshake, even
                // if the peer has no endpoint address to send it to.
                if sends_nowhere {
                    (timers.handshake, timers.wanted_since) = (Some(now), Some(now));
                }
                if change.replaces_allowed {
                    self.routes.retain(|_, of| *of != change.key);
                }
                self.routes.extend(change.allowed.iter().map(|at| (*at, change.key)));
            }
        }
    }

    /// Switches the host off: the link is gone.
    pub fn power_off(&mut self) {
        (self.is_on, self.device, self.timers, self.routes, self.sent) = Default::default();
    }

    pub(super) fn route(&self, address: Ipv4Addr) -> Option<Key> {
        self.routes.get(&address).copied()
    }

    /// Handles an authentic packet of a peer.
    pub(super) fn receive(
        &mut self,
        now: Time,
        key: Key,
        from: SocketAddr,
        counted: u64,
    ) -> Option<&mut Timers> {
        let peer = self.device.0.get_mut(&key)?;
        (peer.endpoint, peer.received) = (Some(from), peer.received + counted);
        let timers = self.timers.get_mut(&key)?;
        (timers.last_active, timers.unanswered_since) = (now, None);
        Some(timers)
    }
}
