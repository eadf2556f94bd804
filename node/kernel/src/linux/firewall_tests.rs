//! Tests the host's firewalls with injected packets, and caches the outcomes. See
//! [`netnode_plan::host::firewall::probes`].
//!
//! All functions block. A test takes tens of milliseconds, and the firewall may log the packets that it
//! drops.

use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    sync::{Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use netnode_plan::{
    host::firewall::{
        next_generation,
        probes::{Outcome, PacketKind, Peer, TestPacket, Transport},
    },
    records::Family,
};

use super::{filter, hops, identity::Namespace, namespace::inside, nets, socket::Socket};

/// The addresses that represent the internet in test packets. They belong to AS112, the internet's sink for stray
/// traffic (RFC 7534). The ranges reserved for documentation would not work, because firewalls often drop them. No test
/// packet leaves the host.
const INTERNET: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(192, 175, 48, 1)),
    IpAddr::V6(Ipv6Addr::new(0x2001, 4, 0x112, 0, 0, 0, 0, 1)),
];
/// Maximum number of cached outcomes.
const MAX_CACHED: usize = 4096;

/// Caches the outcomes of test packets until the ruleset changes. The lock also ensures that only one test runs at a
/// time.
static CACHE: Mutex<OutcomeCache> =
    Mutex::new(OutcomeCache { generation: 0, outcomes: BTreeMap::new() });

/// Tests one container's own firewall, and caches the outcomes until that firewall changes.
#[derive(Debug, Default)]
pub struct ContainerFirewall(OutcomeCache);

#[derive(Debug, Default)]
struct OutcomeCache {
    generation: u32,
    outcomes: BTreeMap<TestPacket, (Instant, Outcome)>,
}

/// How old a cached test outcome may be. A change to nftables always invalidates the cache. The age limit covers the
/// other changes, which can't be detected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Freshness {
    /// Ignores the cache, for a diagnosis that the user requested.
    Now,
    /// Accepts outcomes up to five seconds old, for status displays that poll.
    Recent,
    /// Accepts outcomes up to an hour old, or 30 seconds with `iptables-legacy`, for background checks.
    Background,
}

impl Freshness {
    fn max_age(self, has_legacy_tables: bool) -> Duration {
        Duration::from_secs(match self {
            Self::Now => 0,
            Self::Recent => 5,
            Self::Background if has_legacy_tables => 30,
            Self::Background => 3600,
        })
    }
}

/// Returns the firewalls' verdict on each test packet. On a host without third-party firewalls, nothing is
/// sent and every outcome is [`Outcome::Unknown`].
///
/// # Errors
/// The kernel lacks a feature, or this process lacks the privileges.
pub fn test_firewalls(packets: &[TestPacket], freshness: Freshness) -> io::Result<Vec<Outcome>> {
    if packets.is_empty() {
        return Ok(Vec::new());
    }
    lock_cache().test(packets, freshness, OutcomeCache::trace)
}

/// Traces one packet without using the cache. Drops by our own table are reported too.
///
/// # Errors
/// As [`test_firewalls`].
pub fn trace_packet(packet: TestPacket) -> io::Result<Outcome> {
    Ok(lock_cache().trace(&[packet])?.pop().unwrap_or(Outcome::Unknown))
}

/// Traces packets through a container's own firewall. If it has none, nothing is sent and the result is empty.
///
/// # Errors
/// As [`test_firewalls`], or the namespace can't be entered.
pub fn trace_inside(namespace: &Namespace, packets: &[TestPacket]) -> io::Result<Vec<Outcome>> {
    let _only_test = lock_cache();
    inside(&namespace.file, || {
        let has_firewall = !filter::legacy_tables().tables.is_empty()
            || filter::has_foreign_chains(&mut Socket::netfilter()?)?;
        if has_firewall { filter::trace(packets) } else { Ok(Vec::new()) }
    })?
}

impl ContainerFirewall {
    /// Like [`test_firewalls`] with [`Freshness::Background`], in the container's namespace.
    ///
    /// # Errors
    /// As [`trace_inside`].
    pub fn test(
        &mut self,
        namespace: &Namespace,
        packets: &[TestPacket],
    ) -> io::Result<Vec<Outcome>> {
        let _only_test = lock_cache();
        inside(&namespace.file, || self.0.test(packets, Freshness::Background, OutcomeCache::send))?
    }
}

impl OutcomeCache {
    /// Returns the outcomes in the calling thread's namespace, and calls `trace` for those that aren't cached.
    fn test(
        &mut self,
        packets: &[TestPacket],
        freshness: Freshness,
        trace: fn(&mut Self, &[TestPacket]) -> io::Result<Vec<Outcome>>,
    ) -> io::Result<Vec<Outcome>> {
        let mut socket = Socket::netfilter()?;
        let has_legacy_tables = !filter::legacy_tables().tables.is_empty();
        let (generation, max_age) =
            (filter::generation(&mut socket)?, freshness.max_age(has_legacy_tables));
        if generation != self.generation || self.outcomes.len() > MAX_CACHED {
            *self = Self { generation, outcomes: BTreeMap::new() };
        }
        let is_cached =
            |packet| self.outcomes.get(packet).is_some_and(|(at, _)| at.elapsed() < max_age);
        let missing: Vec<TestPacket> =
            packets.iter().filter(|it| !is_cached(it)).cloned().collect();
        if !missing.is_empty() {
            let mut outcomes = vec![Outcome::Unknown; missing.len()];
            if has_legacy_tables || filter::has_foreign_chains(&mut socket)? {
                outcomes = trace(self, &missing)?;
            }
            let now = Instant::now();
            self.outcomes.extend(missing.into_iter().zip(outcomes.into_iter().map(|it| (now, it))));
        }
        let outcome =
            |packet| self.outcomes.get(packet).map_or(Outcome::Unknown, |(_, it)| it.clone());
        Ok(packets.iter().map(outcome).collect())
    }

    fn trace(&mut self, packets: &[TestPacket]) -> io::Result<Vec<Outcome>> {
        let mut outcomes = self.send(packets)?;
        if outcomes
            .iter()
            .filter_map(Outcome::foreign_dropper)
            .any(|it| it.deliberate_block().is_none())
        {
            let own = self.send(&direct_connections()?)?;
            for outcome in &mut outcomes {
                if let Outcome::Dropped(dropper) = outcome {
                    dropper.is_host_blocked = own.iter().any(|it| it.foreign_dropper().is_some());
                }
            }
        }
        Ok(outcomes)
    }

    fn send(&mut self, packets: &[TestPacket]) -> io::Result<Vec<Outcome>> {
        let outcomes = filter::trace(packets)?;
        // Adding and removing the test table advanced the ruleset's generation by two. Expect that generation, so that
        // the cache is invalidated only by other changes.
        self.generation = next_generation(next_generation(self.generation));
        Ok(outcomes)
    }
}

/// Builds the host's own HTTPS connections to the internet. If the route is missing or leads into a tunnel, every link is
/// tested, so that a kill switch is also found while its VPN is connected.
fn direct_connections() -> io::Result<Vec<TestPacket>> {
    let (mut socket, server) = (Socket::route()?, (INTERNET[0], 443).into());
    let uplink = hops::look_up(&mut socket, INTERNET[0], None).filter(|it| !it.link.is_tunnel);
    let sources: Vec<(_, ipnet::IpNet)> = if let Some(hop) = uplink {
        Vec::from_iter(hop.source.map(|own| (hop.link.name, own.into())))
    } else {
        nets::addresses(&mut socket)?
    };
    let (transport, kind) = (Transport::Tcp, PacketKind::OutgoingOnLink);
    let packets = sources.into_iter().map(|(link, net)| TestPacket {
        link,
        client: net.addr(),
        server,
        transport,
        kind,
    });
    Ok(packets.filter(|it| it.client.is_ipv4()).collect())
}

fn lock_cache() -> MutexGuard<'static, OutcomeCache> {
    CACHE.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns external addresses to use in firewall test packets. For each IP version with a default route, these are an
/// internet address and the default gateway. Without a default route, an address on a LAN is used instead.
pub fn outside_peers() -> Vec<Peer> {
    let Ok(mut socket) = Socket::route() else { return Vec::new() };
    let mut peers = Vec::new();
    for internet in INTERNET {
        if let Some((peer, router)) = route(&mut socket, internet) {
            peers.push(peer);
            peers.extend(router.and_then(|router| route(&mut socket, router)).map(|(it, _)| it));
            continue;
        }
        // Without a default route, use a LAN neighbour. Skip Docker's bridges, which also have addresses but are not
        // LANs.
        let mut lans = nets::addresses(&mut socket).unwrap_or_default();
        lans.retain(|(link, net)| {
            let is_dockers = ["docker", "br-"].iter().any(|it| link.as_str().starts_with(it));
            Family::of(internet).has(&net.addr()) && !is_dockers
        });
        let mut neighbours =
            lans.iter().filter_map(|(_, net)| net.hosts().skip(1).find(|it| *it != net.addr()));
        peers.extend(neighbours.find_map(|it| route(&mut socket, it)).map(|(it, _)| it));
    }
    peers
}

/// Returns one entry for each IP version that has a default route: the route to a sample internet address, and the
/// router's address unless it is link-local.
pub fn default_routes() -> Vec<(Peer, Option<IpAddr>)> {
    let Ok(mut socket) = Socket::route() else { return Vec::new() };
    INTERNET.into_iter().filter_map(|it| route(&mut socket, it)).collect()
}

/// Looks up the link and source address for reaching `address`. Returns `None` if there is no route, or the
/// address is local.
pub fn peer_at(address: IpAddr) -> Option<Peer> {
    route(&mut Socket::route().ok()?, address).map(|(peer, _)| peer)
}

/// Looks up the route to an address. Also returns the gateway, unless that is link-local.
fn route(socket: &mut Socket, address: IpAddr) -> Option<(Peer, Option<IpAddr>)> {
    let hop = hops::look_up(socket, address, None).filter(|it| !it.is_local)?;
    let is_global = |at: &IpAddr| !matches!(at, IpAddr::V6(at) if at.is_unicast_link_local());
    let peer = Peer { address, link: hop.link.name, own: hop.source.filter(is_global)? };
    Some((peer, hop.gateway.filter(is_global)))
}
