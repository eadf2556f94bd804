//! An optional model of sites with routers, connected by WireGuard. A packet between two nodes arrives only
//! if the WireGuard peer settings and the routers allow it.
//!
//! Delivery is decided instantly, including any handshake; the fabric adds the delay.

mod kernel;
mod router;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, SocketAddr},
};

use netdb_gossip_core::time::Time;
use netnode_plan::wireguard::{Addresses, Key};

pub use kernel::Kernel;
use kernel::Session;
pub use router::{Edge, Router};

use super::fabric::HEADERS;
use crate::seed::Draws;

/// The sizes of WireGuard messages: handshake initiation, handshake response, and empty data.
const INITIATION_BYTES: u64 = 148;
const RESPONSE_BYTES: u64 = 92;
const EMPTY_DATA_BYTES: u64 = 32;
/// The maximum number of hosts that a packet passes.
const MAX_HOPS: usize = 4;

/// A simulated internet of sites, with their routers and WireGuard hosts.
pub struct Internet {
    /// The edge router of each site.
    pub routers: Vec<Router>,
    /// The kernel of each host.
    pub kernels: Vec<Kernel>,
    /// The (source, destination) pairs of sites between which packets are dropped.
    pub blocked: BTreeSet<(usize, usize)>,
    /// Packets between sites that are lost, per million.
    pub loss: u32,
    /// The index of each site, by its public address. `hosts` holds the index of each host, by its site and its address
    /// within that site.
    sites: BTreeMap<IpAddr, usize>,
    hosts: BTreeMap<(usize, IpAddr), usize>,
    sessions: u64,
    draws: Draws,
}

impl Internet {
    /// Connects these hosts and sites.
    pub fn new(routers: Vec<Router>, kernels: Vec<Kernel>, draws: Draws) -> Self {
        let (blocked, sites, hosts) = Default::default();
        let mut internet =
            Self { routers, kernels, blocked, loss: 0, sites, hosts, sessions: 0, draws };
        internet.readdress();
        internet
    }

    /// Rebuilds the address indexes after routers or hosts have changed address.
    pub fn readdress(&mut self) {
        self.sites =
            self.routers.iter().enumerate().map(|(site, router)| (router.address, site)).collect();
        let hosts = self.kernels.iter().enumerate();
        self.hosts = hosts.map(|(host, kernel)| ((kernel.site, kernel.local), host)).collect();
    }

    /// Sends a UDP packet of `length` bytes to another host's cluster address; returns whether it arrives.
    pub fn carry(&mut self, now: Time, from: usize, to: usize, length: usize) -> bool {
        let Some(address) = self.kernels.get(to).map(|kernel| kernel.addresses.cluster()) else {
            return false;
        };
        self.send(now, from, address, length) == Some(to)
    }

    /// Sends a UDP packet to any tunnel address; returns the host that receives it.
    pub fn send(&mut self, now: Time, from: usize, to: Ipv4Addr, length: usize) -> Option<usize> {
        let sender = self.kernels.get_mut(from).filter(|kernel| kernel.is_on)?;
        *sender.sent.entry(to).or_default() += 1;
        let is_direct = Addresses::with(to)?.link() == to;
        let source = if is_direct { sender.addresses.link() } else { sender.addresses.cluster() };
        let length = EMPTY_DATA_BYTES + (length + HEADERS).next_multiple_of(16) as u64;
        let mut at = from;
        for _ in 0..MAX_HOPS {
            let key = self.kernels.get(at)?.route(to)?;
            at = self.transmit(now, at, key, length, Some(source))?;
            if Addresses::with(to) == Some(self.kernels.get(at)?.addresses) {
                return Some(at);
            }
        }
        None
    }

    /// Simulates sending a datagram from an unused port of host `from`. Returns whether the destination's router
    /// replies with "port unreachable".
    pub fn is_refused(&mut self, from: usize, to: SocketAddr) -> bool {
        let (Some(kernel), Some(&far)) = (self.kernels.get(from), self.sites.get(&to.ip())) else {
            return false;
        };
        let ways = [(kernel.site, far), (far, kernel.site)];
        self.routers.get(far).is_some_and(|router| router.edge.replies_to_unsolicited())
            && !ways.iter().any(|way| self.blocked.contains(way) || self.draws.chance(self.loss))
    }

    /// Runs the timers of a host's kernel.
    pub fn tick(&mut self, now: Time, host: usize) {
        let Some(kernel) = self.kernels.get_mut(host) else { return };
        let (mut handshakes, mut keepalives) = (Vec::new(), Vec::new());
        for ((key, timers), peer) in kernel.timers.iter_mut().zip(kernel.device.0.values()) {
            handshakes.extend(timers.is_handshake_due(now).then_some(*key));
            if timers.is_keepalive_due(now, peer.keepalive) {
                (timers.last_active, timers.reply_due_since) = (now, None);
                keepalives.push(*key);
            }
        }
        for key in handshakes {
            self.handshake(now, host, key);
        }
        for key in keepalives {
            self.transmit(now, host, key, EMPTY_DATA_BYTES, None);
        }
    }

    /// Sends a data packet from `source` to the peer `key`, or a keepalive if `source` is `None`. Returns the
    /// host that accepts the packet.
    fn transmit(
        &mut self,
        now: Time,
        host: usize,
        key: Key,
        length: u64,
        source: Option<Ipv4Addr>,
    ) -> Option<usize> {
        let kernel = self.kernels.get_mut(host)?;
        kernel.device.0.get(&key)?.endpoint?;
        let (own, timers) = (kernel.key, kernel.timers.get_mut(&key)?);
        if timers.needs_handshake(now) {
            timers.wanted_since = timers.wanted_since.or(Some(now));
            self.handshake(now, host, key);
        }
        let timers = self.kernels.get_mut(host)?.timers.get_mut(&key)?;
        let session = timers.session(now)?;
        (timers.last_active, timers.reply_due_since) = (now, None);
        timers.unanswered_since = timers.unanswered_since.or(source.map(|_| now));
        let (to, from) = self.route_packet(now, host, key, length)?;
        let other = self.kernels.get_mut(to)?;
        other.timers.get(&own)?.session(now).filter(|theirs| theirs.number == session.number)?;
        let is_allowed = source.is_none_or(|source| other.route(source) == Some(own));
        let timers = other.receive(now, own, from, if is_allowed { length } else { 0 })?;
        timers.reply_due_since = timers.reply_due_since.or(source.map(|_| now));
        is_allowed.then_some(to)
    }

    fn handshake(&mut self, now: Time, host: usize, key: Key) -> Option<()> {
        let kernel = self.kernels.get_mut(host)?;
        let (own, timers) =
            (kernel.key, kernel.timers.get_mut(&key).filter(|timers| timers.may_handshake(now))?);
        timers.handshake = Some(now);
        let (to, from) = self.route_packet(now, host, key, INITIATION_BYTES)?;
        let other = self.kernels.get_mut(to).filter(|other| other.key == key)?;
        other.receive(now, own, from, INITIATION_BYTES)?.handshake = Some(now);
        let (_, from) =
            self.route_packet(now, to, own, RESPONSE_BYTES).filter(|(back, _)| *back == host)?;
        self.sessions += 1;
        let session =
            |is_initiator| Some(Session { number: self.sessions, created_at: now, is_initiator });
        let timers = self.kernels.get_mut(host)?.receive(now, key, from, RESPONSE_BYTES)?;
        (timers.session, timers.wanted_since) = (session(true), None);
        let timers = self.kernels.get_mut(to)?.timers.get_mut(&own)?;
        (timers.session, timers.wanted_since) = (session(false), None);
        Some(())
    }

    /// Sends a packet to a peer's endpoint; returns the host that gets it, and the source that it sees.
    fn route_packet(
        &mut self,
        now: Time,
        host: usize,
        key: Key,
        length: u64,
    ) -> Option<(usize, SocketAddr)> {
        let kernel = self.kernels.get_mut(host)?;
        let peer = kernel.device.0.get_mut(&key)?;
        let (mut to, mut from, mut site) =
            (peer.endpoint?, SocketAddr::new(kernel.local, kernel.port), kernel.site);
        peer.sent += length;
        kernel.bytes.0 += length + HEADERS as u64;
        if to.ip() == Ipv4Addr::BROADCAST {
            let is_peer = |other: &&Kernel| (other.site, other.key) == (site, key);
            to.set_ip(self.kernels.iter().find(is_peer)?.local);
        }
        if !self.hosts.contains_key(&(site, to.ip())) {
            from = self.routers.get_mut(site)?.translate_outbound(now, from, to);
            // No router supports hairpinning.
            let far = self.sites.get(&to.ip()).copied().filter(|far| *far != site)?;
            if self.blocked.contains(&(site, far)) || self.draws.chance(self.loss) {
                return None;
            }
            let router = self.routers.get_mut(far)?;
            to = if router.edge.is_dialable() {
                let mut of_site = self.hosts.range((far, IpAddr::from([0; 4]))..);
                SocketAddr::new(of_site.next()?.0.1, to.port())
            } else {
                router.translate_inbound(now, from, to.port())?
            };
            site = far;
        }
        let receiver = *self.hosts.get(&(site, to.ip()))?;
        let kernel = self
            .kernels
            .get_mut(receiver)
            .filter(|kernel| kernel.is_on && kernel.port == to.port())?;
        kernel.bytes.1 += length + HEADERS as u64;
        Some((receiver, from))
    }
}
