//! Selects test packets that represent a host's forwarded traffic, and interprets their outcomes.
//!
//! Traffic counts as blocked only if none of its packets pass. A firewall that allows only some destinations
//! or ports is assumed to do so deliberately.

use alloc::{
    collections::{BTreeMap, BTreeSet},
    vec::Vec,
};
use core::net::{IpAddr, Ipv4Addr, SocketAddr};

use ipnet::IpNet;

use super::{Dropper, MAX_PACKETS, Outcome, PacketKind, TestPacket, Tool, Transport};
use crate::{
    host::firewall::{Bind, Egress, Front, Hook, HostFirewall},
    records::{Family, LinkName, Protocol},
    wireguard,
};

/// `MAX_PORTS_PER_LINK` limits the published ports that are tested on each link. `MAX_SCANNED_PORTS` limits the
/// published ports that are examined to choose them.
const MAX_PORTS_PER_LINK: usize = 4;
const MAX_SCANNED_PORTS: usize = 4096;
/// Ports that nearly every container connects to.
const EGRESS_PORTS: [(Transport, u16); 2] = [(Transport::Tcp, 443), (Transport::Udp, 53)];
/// The source and destination of the test packets for WireGuard relaying.
const RELAY_TEST_ADDRESSES: [Ipv4Addr; 2] =
    [Ipv4Addr::new(244, 0, 0, 2), Ipv4Addr::new(244, 0, 0, 3)];

/// A machine outside of this host, with the route to it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    /// The machine's address.
    pub address: IpAddr,
    /// The output interface of the route.
    pub link: LinkName,
    /// This host's address on that route.
    pub own: IpAddr,
}

/// A kind of forwarded traffic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Traffic {
    /// Connections of containers to the outside, and their replies.
    Egress,
    /// Connections through published ports.
    Published,
    /// Packets between other hosts inside of WireGuard.
    Relay,
    /// Connections between containers on a routed network.
    Routed,
}

/// A kind of traffic that a firewall blocks on one of our links.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Blocked {
    /// The firewall that drops the traffic.
    pub dropper: Dropper,
    /// The kind of traffic that is dropped.
    pub traffic: Traffic,
    /// A bridge, the link of the routing mesh, or the WireGuard link.
    pub link: LinkName,
    /// Whether only IPv6 is blocked, while the same traffic passes over IPv4. This is reported separately, because many
    /// administrators block IPv6 deliberately.
    pub is_ipv6_only: bool,
}

/// Identifies a group of test packets. Its traffic counts as allowed if any packet passes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Group {
    link: LinkName,
    traffic: Traffic,
    family: Family,
    /// True for packets from the link, false for packets to it.
    is_from: bool,
}

/// The packets that test whether other firewalls block this host's forwarded traffic.
#[derive(Clone, Debug, Default)]
pub struct ForwardingTests(BTreeMap<Group, Vec<TestPacket>>);

impl ForwardingTests {
    /// Builds the test packets for traffic through our bridges and the routing mesh. `peers` are the external addresses
    /// to test with, and traffic to or from the outside is tested only for their IP versions.
    pub fn new(firewall: &HostFirewall, peers: &[Peer]) -> Self {
        let mut tests = Self::default();
        for peer in peers {
            tests.add_egress(firewall, peer);
        }
        tests.add_routed(firewall);
        for (front, backs) in firewall.published.iter().take(MAX_SCANNED_PORTS) {
            for backend in backs.iter().collect::<BTreeSet<_>>() {
                tests.add_published(firewall, front, backend, peers);
            }
        }
        let mut room = MAX_PACKETS;
        tests
            .0
            .retain(|_, packets| room.checked_sub(packets.len()).map(|left| room = left).is_some());
        tests
    }

    /// Builds the tests for a host that relays WireGuard traffic.
    pub fn of_relay() -> Self {
        let mut tests = Self::default();
        let Ok(link) = LinkName::new(wireguard::LINK) else { return tests };
        let [client, server] = RELAY_TEST_ADDRESSES.map(IpAddr::V4);
        let (server, kind) = (SocketAddr::new(server, EGRESS_PORTS[0].1), PacketKind::First);
        for transport in [Transport::Tcp, Transport::Udp] {
            let packet = TestPacket { link: link.clone(), client, server, transport, kind };
            tests.group(&link, Traffic::Relay, client, true).push(packet);
        }
        tests
    }

    /// Builds the test packets for outbound connections from `client`, an address on another program's bridge.
    pub fn of_foreign_bridge(link: &LinkName, client: IpAddr, peers: &[Peer]) -> Self {
        let mut tests = Self::default();
        for peer in peers.iter().filter(|peer| Family::of(client).has(&peer.address)) {
            for (transport, port) in EGRESS_PORTS {
                let (server, kind) = (SocketAddr::new(peer.address, port), PacketKind::First);
                let packet = TestPacket { link: link.clone(), client, server, transport, kind };
                tests.group(link, Traffic::Egress, client, true).push(packet);
            }
        }
        tests
    }

    /// All packets, in the order in which [`Self::blocked`] expects their outcomes.
    pub fn packets(&self) -> Vec<TestPacket> {
        self.0.values().flatten().cloned().collect()
    }

    /// The traffic that other firewalls block.
    pub fn blocked(&self, outcomes: &[Outcome]) -> BTreeSet<Blocked> {
        let mut outcomes = outcomes.iter();
        let blocked = self.0.iter().filter_map(|(group, packets)| {
            let results: Vec<_> = packets.iter().zip(outcomes.by_ref()).collect();
            if results.iter().any(|(_, outcome)| outcome.has_passed()) {
                return None;
            }
            let dropper = results.iter().find_map(|(packet, outcome)| {
                let dropper = outcome.foreign_dropper()?;
                // If the test packet is a reply, ignore drops before the forward hook. A real reply is still addressed
                // to the host at those hooks, so their rules would treat it differently from the test packet.
                let counts = packet.kind != PacketKind::Reply || dropper.hook == Hook::Forward;
                (counts && !matches!(dropper.tool, Tool::User { .. })).then_some(dropper)
            })?;
            Some((group, dropper))
        });
        let blocked: Vec<(&Group, &Dropper)> = blocked.collect();
        let describe = |(group, dropper): &(&Group, &Dropper)| {
            let is_twin = |it: &Group| {
                (&it.link, it.traffic, it.family) == (&group.link, group.traffic, Family::V4)
            };
            let is_ipv6_only =
                self.0.keys().any(is_twin) && !blocked.iter().any(|(it, _)| is_twin(it));
            Blocked {
                dropper: (*dropper).clone(),
                traffic: group.traffic,
                link: group.link.clone(),
                is_ipv6_only,
            }
        };
        blocked.iter().map(describe).collect()
    }

    fn add_egress(&mut self, firewall: &HostFirewall, peer: &Peer) {
        let open = firewall.bridges.iter().filter(|(_, it)| it.egress == Egress::Masqueraded);
        for (name, bridge) in open {
            let mut subnets =
                bridge.subnets.iter().filter(|it| Family::of(it.addr()).has(&peer.address));
            let client = subnets.find_map(|it| {
                if firewall.routed.contains_key(name) {
                    remote_addresses(firewall, it).next()
                } else {
                    // Use a client address without policy rules, because a network policy would reject the test
                    // packets and count them as denied.
                    let attached = firewall.attached.range(it.network()..=it.broadcast());
                    let mut exits =
                        attached.filter(|at| !firewall.replies_only.contains(at)).peekable();
                    exits.peek()?;
                    let mut candidates = exits.copied().chain(remote_addresses(firewall, it));
                    candidates.find(|address| !firewall.is_guarded(*address))
                }
            });
            let Some(client) = client else { continue };
            for (transport, port) in EGRESS_PORTS {
                let (link, server) = (name.clone(), SocketAddr::new(peer.address, port));
                let first = TestPacket { link, client, server, transport, kind: PacketKind::First };
                if transport == Transport::Udp {
                    let (link, kind) = (peer.link.clone(), PacketKind::Reply);
                    let reply = TestPacket { link, kind, ..first.clone() };
                    self.group(name, Traffic::Egress, client, false).push(reply);
                }
                self.group(name, Traffic::Egress, client, true).push(first);
            }
        }
    }

    /// Adds test packets for traffic between containers on routed networks. Only IPv4 is tested. The packets leave on
    /// the link where they arrived, which in IPv6 triggers an ICMP redirect that the test table can't suppress.
    fn add_routed(&mut self, firewall: &HostFirewall) {
        for (link, routed) in &firewall.routed {
            let subnets = routed.subnets.iter().filter(|it| it.addr().is_ipv4());
            let mut addresses = subnets.flat_map(|it| remote_addresses(firewall, it));
            let Some((client, server)) = addresses.next().zip(addresses.next()) else { continue };
            for (transport, port) in EGRESS_PORTS {
                let (server, kind) = (SocketAddr::new(server, port), PacketKind::First);
                let packet = TestPacket { link: link.clone(), client, server, transport, kind };
                self.group(link, Traffic::Routed, client, true).push(packet);
            }
        }
    }

    fn add_published(
        &mut self,
        firewall: &HostFirewall,
        front: &Front,
        to: SocketAddr,
        peers: &[Peer],
    ) {
        let transport = match front.protocol {
            Protocol::Tcp => Transport::Tcp,
            Protocol::Udp => Transport::Udp,
            Protocol::Sctp => return,
        };
        if firewall.limits_clients(front.protocol, to) {
            return;
        }
        let mesh = firewall.mesh.as_ref().map(|mesh| &mesh.link);
        let mut bridges = firewall.bridges.iter();
        let bridge = bridges.find(|(_, it)| it.subnets.iter().any(|net| net.contains(&to.ip())));
        let Some(out) = bridge.map(|(name, _)| name).or(mesh) else { return };
        let entrance = mesh.filter(|_| firewall.is_entrance(front));
        for peer in peers.iter().filter(|peer| Family::of(to.ip()).has(&peer.address)) {
            let address = match &front.bind {
                Bind::Address(at) if at.is_loopback() || !Family::of(to.ip()).has(at) => continue,
                Bind::Link(link) if *link != peer.link => continue,
                Bind::Address(at) if !at.is_unspecified() => *at,
                _ => peer.own,
            };
            if entrance.is_none()
                && firewall.private.closes(front.protocol.number(), address, front.port)
            {
                continue;
            }
            let tested = entrance.unwrap_or(out);
            let group = self.group(tested, Traffic::Published, address, entrance.is_some());
            if group.len() < MAX_PORTS_PER_LINK * peers.len() {
                group.push(TestPacket {
                    link: entrance.unwrap_or(&peer.link).clone(),
                    client: peer.address,
                    server: SocketAddr::new(address, front.port),
                    transport,
                    kind: PacketKind::Published(to),
                });
            }
        }
    }

    fn group(
        &mut self,
        link: &LinkName,
        traffic: Traffic,
        address: IpAddr,
        is_from: bool,
    ) -> &mut Vec<TestPacket> {
        let group = Group { link: link.clone(), traffic, family: Family::of(address), is_from };
        self.0.entry(group).or_default()
    }
}

/// Returns addresses in a routed network's subnet for test packets. Addresses of local containers are skipped, because
/// a drop by their network policy would be mistaken for a firewall fault. The last address is skipped too, because it
/// is often the gateway.
fn remote_addresses(firewall: &HostFirewall, subnet: &IpNet) -> impl Iterator<Item = IpAddr> {
    subnet.hosts().rev().skip(1).filter(|address| !firewall.attached.contains(address))
}
