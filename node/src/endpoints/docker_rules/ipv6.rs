//! Selects the ports of Docker whose IPv6 clients bypass Docker's proxy.
//!
//! A port is selected only if neither the host nor the container would drop or divert the connection. A port that the
//! container blocks for the proxy must stay blocked. A [guarded](super::guard) port is selected before it has a server,
//! because its clients would be refused otherwise. Any other port works through the proxy and must never stop working,
//! so its server must listen on IPv6, unless the port is in a TCP range. All functions block.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv6Addr, SocketAddr, SocketAddrV6},
};

use ipnet::{IpNet, Ipv6Net};
use netnode_kernel::{
    ContainerFirewall, Freshness, Namespace, RedirectSockets, Sandboxes, listeners_in, next_hop,
    outside_peers, reply_hop, supports, test_firewalls,
};
use netnode_plan::{
    host::{
        bridge::bridge_name,
        firewall::{
            Bind, Capability, DirectPort, Hook,
            probes::{Dropper, Outcome, PacketKind, Peer, TestPacket, Transport},
        },
        planner::Local,
        publish::Published,
    },
    records::{EndpointId, LinkName, Protocol},
};

use crate::settings::DEFAULT_DNS;

/// Maximum number of a container's ports that are traced through its firewall. The other ports count as open.
const MAX_TRACED_PORTS: usize = 64;
/// The length of the shortest TCP range whose ports may be opened on demand, as for passive FTP.
const MIN_TCP_RANGE: u16 = 3;
/// The length of the longest unguarded UDP range that bypasses the proxy. A media server opens a port of a longer range
/// for each call, and the client's address must not change during the call, when netnode finds that port.
const MAX_UDP_RANGE: u16 = 16;
/// The server port of the packets that test the host's firewalls.
const TEST_PORT: u16 = 443;
/// A UDP port that no firewall has a reason to allow.
const DISCARD_PORT: u16 = 9;

/// A protocol and a port number in a container.
type Server = (Protocol, u16);

/// A container that has IPv6 through its gateway link, and ports that Docker publishes for IPv6.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Candidate {
    endpoint: EndpointId,
    name: String,
    sandbox: String,
    /// The gateway link's name in the container, its bridge on the host, and its address.
    link: LinkName,
    bridge: LinkName,
    address: Ipv6Net,
    /// Whether the container has disabled IPv6.
    lacks_v6: bool,
    ports: Vec<Published>,
    /// The container's ports whose clients are refused unless they bypass the proxy.
    guarded: BTreeSet<Server>,
}

/// A port whose IPv6 clients can't bypass Docker's proxy, although its container is on a network with IPv6.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Proxied {
    pub(crate) container: String,
    pub(crate) port: DirectPort,
    /// Whether the clients are refused. Otherwise, the proxy relays them.
    pub(crate) is_refused: bool,
    pub(crate) obstacle: Obstacle,
}

/// The reason why a port's IPv6 clients can't bypass Docker's proxy.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Obstacle {
    /// The server doesn't listen on the IPv6 address of the gateway link.
    Listener,
    /// The port is in a UDP range that is longer than [`MAX_UDP_RANGE`].
    Range,
    /// The container has disabled IPv6.
    Disabled,
    /// The container has no gateway link with IPv6.
    Link,
    /// The kernel rejects the rules.
    Kernel,
    /// A firewall of the host drops packets to or from this bridge.
    HostFirewall(Dropper, LinkName),
    /// The host's firewalls could not be tested, because of this error.
    Untested(String),
    /// The container routes its replies through another interface than this gateway link.
    Route(LinkName),
    /// The container's own firewall drops the connections on this gateway link, or drops all unknown traffic there.
    ContainerFirewall(LinkName),
    /// The container's own IPv4 firewall drops the proxy's connections, and so has kept IPv6 clients out.
    ProxyBlocked,
}

/// The path on which Docker's proxy connects to a container.
struct ProxyPath {
    /// The container's interface on `docker_gwbridge`.
    link: LinkName,
    host: IpAddr,
    container: IpAddr,
}

/// Selects the ports, and remembers what it has found about each container.
#[derive(Default)]
pub(super) struct Selector(BTreeMap<EndpointId, Findings>);

#[derive(Default)]
struct Findings {
    /// For each published port, whether its latest server listened on IPv6. A port stays selected while its server
    /// restarts.
    servers: BTreeMap<Server, bool>,
    /// The result of the last successful test of the host's firewalls, for each protocol.
    host: BTreeMap<Protocol, Option<Dropper>>,
    firewall: ContainerFirewall,
    /// `None` until Docker has connected the container to its gateway bridge.
    proxy: Option<ProxyPath>,
    /// The ports that the container's firewall blocked in the last successful test.
    blocked: BTreeMap<Server, Obstacle>,
}

impl Proxied {
    /// The guarded ports of an endpoint whose container has no gateway link with IPv6.
    pub(super) fn without_link(local: &Local) -> impl Iterator<Item = Self> {
        let ports = local.guarded_ports.iter().flat_map(|it| DirectPort::all_of(&it.front));
        ports.map(|port| Self {
            container: local.name.to_string(),
            port,
            is_refused: true,
            obstacle: Obstacle::Link,
        })
    }
}

impl ProxyPath {
    fn find(sandbox: &Namespace) -> Option<Self> {
        let links = RedirectSockets::open(sandbox).ok()?.links().ok()?;
        let gateway = links.into_iter().find(|it| it.is_dockers_gateway)?;
        let host = gateway.host_addresses.into_iter().find(IpAddr::is_ipv4)?;
        let hop = next_hop(Some(sandbox), host).filter(|it| it.link.index == gateway.index)?;
        Some(Self { link: hop.link.name, host, container: hop.source? })
    }

    fn first_packet(&self, (protocol, port): Server) -> TestPacket {
        TestPacket {
            link: self.link.clone(),
            client: self.host,
            server: (self.container, port).into(),
            transport: transport(protocol),
            kind: PacketKind::First,
        }
    }
}

impl Candidate {
    pub(super) fn new(
        endpoint: EndpointId,
        local: &Local,
        ports: Option<Vec<Published>>,
    ) -> Option<Self> {
        // With any other kind of link, Docker's gateway has IPv6, and Docker translates the connections itself.
        let link = local.egress_link.as_ref().filter(|_| local.has_ipv6_exit())?;
        let v6 = |net| if let IpNet::V6(net) = net { Some(net) } else { None };
        // Until Docker has described the container, only its guarded ports are known.
        let ports = ports.unwrap_or_else(|| local.guarded_ports.clone());
        Some(Self {
            endpoint,
            name: local.name.to_string(),
            sandbox: local.netns.clone(),
            link: link.interface.clone(),
            bridge: bridge_name(link.network)?,
            address: link.addresses.iter().copied().find_map(v6)?,
            lacks_v6: link.lacks_v6,
            ports: Some(ports).filter(|it| !it.is_empty())?,
            guarded: local.guarded_ports.iter().flat_map(targets).collect(),
        })
    }

    /// The host's ports that lead to a port of the container.
    fn fronts(&self, (protocol, target): Server) -> impl Iterator<Item = DirectPort> {
        self.ports.iter().filter(move |it| it.front.protocol == protocol).filter_map(move |it| {
            let offset = target.checked_sub(it.to).filter(|offset| *offset < it.front.count)?;
            let address =
                if let Bind::Address(IpAddr::V6(at)) = it.front.bind { Some(at) } else { None };
            Some(DirectPort { address, protocol, port: it.front.port.checked_add(offset)? })
        })
    }

    fn is_in_long_range(&self, (protocol, target): Server) -> bool {
        let is_long =
            |it: &&Published| it.front.protocol == protocol && it.front.count > MAX_UDP_RANGE;
        let has_target =
            |it: &Published| target.checked_sub(it.to).is_some_and(|at| at < it.front.count);
        protocol == Protocol::Udp && self.ports.iter().filter(is_long).any(has_target)
    }

    /// The container's ports in the TCP ranges that have at least [`MIN_TCP_RANGE`] ports.
    fn tcp_ranges(&self) -> BTreeSet<Server> {
        let is_range =
            |it: &&Published| it.front.protocol == Protocol::Tcp && it.front.count >= MIN_TCP_RANGE;
        self.ports.iter().filter(is_range).flat_map(targets).collect()
    }

    /// For each published port that has one of the `listeners`, whether it can take IPv6 connections directly.
    fn servers(
        &self,
        protocol: Protocol,
        listeners: &BTreeSet<SocketAddr>,
    ) -> BTreeMap<Server, bool> {
        let mut servers = BTreeMap::new();
        for at in listeners.iter().filter(|at| at.ip() != DEFAULT_DNS.ip()) {
            let server = (protocol, at.port());
            if !at.ip().is_loopback() && self.fronts(server).next().is_some() {
                let has_v6 = at.ip() == Ipv6Addr::UNSPECIFIED || at.ip() == self.address.addr();
                *servers.entry(server).or_default() |= has_v6 && !self.is_in_long_range(server);
            }
        }
        servers
    }

    /// Builds the packets that a connection from `peer` would send through the host's firewalls. They use an address
    /// that no container has, because a container's policy would drop them first.
    fn host_tests(&self, protocol: Protocol, peer: &Peer) -> Vec<TestPacket> {
        let unused = IpAddr::V6((u128::from(self.address.broadcast()).saturating_sub(1)).into());
        let packet = |link: &LinkName, client, server, kind| TestPacket {
            link: link.clone(),
            client,
            server: SocketAddr::new(server, TEST_PORT),
            transport: transport(protocol),
            kind,
        };
        let mut packets = vec![
            packet(&self.bridge, peer.own, unused, PacketKind::Outgoing),
            packet(&self.bridge, peer.address, unused, PacketKind::Reply),
            packet(&peer.link, unused, peer.address, PacketKind::Reply),
        ];
        // A UDP flow counts as new until the server replies, which some servers never do.
        if protocol == Protocol::Udp {
            let kind = PacketKind::Published(SocketAddr::new(unused, TEST_PORT));
            packets.push(packet(&peer.link, peer.address, peer.own, kind));
        }
        packets
    }

    /// Builds the packets that a connection from `peer` would send through the container's firewall.
    fn container_tests(&self, (protocol, port): Server, peer: &Peer) -> [TestPacket; 4] {
        let packet = |client, server: (Ipv6Addr, u16), transport, kind| TestPacket {
            link: self.link.clone(),
            client,
            server: server.into(),
            transport,
            kind,
        };
        let own = self.address.addr();
        let gateway = Ipv6Addr::from(u128::from(self.address.network()).saturating_add(1));
        [
            packet(peer.address, (own, port), transport(protocol), PacketKind::First),
            packet(peer.address, (own, port), transport(protocol), PacketKind::OutgoingReply),
            // These packets stand in for neighbour discovery, which a firewall that denies by default often drops.
            packet(gateway.into(), (own, DISCARD_PORT), Transport::Udp, PacketKind::First),
            packet(own.into(), (gateway, DISCARD_PORT), Transport::Udp, PacketKind::Outgoing),
        ]
    }
}

impl Selector {
    /// Returns the ports that bypass Docker's proxy, each with its server, and the ports that can't.
    pub(super) fn select(
        &mut self,
        sandboxes: &Sandboxes,
        candidates: &[Candidate],
        unlinked: Vec<Proxied>,
    ) -> (BTreeMap<DirectPort, (EndpointId, SocketAddrV6)>, Vec<Proxied>) {
        self.0.retain(|id, _| candidates.iter().any(|it| it.endpoint == *id));
        let (mut direct, mut proxied) = (BTreeMap::new(), unlinked);
        // A host without an IPv6 address has no IPv6 clients.
        let peers =
            if candidates.is_empty() && proxied.is_empty() { Vec::new() } else { outside_peers() };
        let Some(peer) = peers.iter().find(|it| it.address.is_ipv6()) else {
            return (direct, Vec::new());
        };
        for candidate in candidates {
            let Ok(sandbox) = sandboxes.find(&candidate.sandbox) else { continue };
            let findings = self.0.entry(candidate.endpoint).or_default();
            for (server @ (_, target), obstacle) in findings.examine(candidate, &sandbox, peer) {
                for port in candidate.fronts(server) {
                    if let Some(obstacle) = obstacle.clone() {
                        let container = candidate.name.clone();
                        let is_refused = candidate.guarded.contains(&server);
                        proxied.push(Proxied { container, port, is_refused, obstacle });
                    } else {
                        let to = SocketAddrV6::new(candidate.address.addr(), target, 0, 0);
                        direct.insert(port, (candidate.endpoint, to));
                    }
                }
            }
        }
        (direct, proxied)
    }
}

impl Findings {
    /// Returns each published port that has had a server or expects one, with the reason why it needs Docker's proxy, if any.
    fn examine(
        &mut self,
        candidate: &Candidate,
        sandbox: &Namespace,
        peer: &Peer,
    ) -> BTreeMap<Server, Option<Obstacle>> {
        if candidate.lacks_v6 {
            let all = candidate.ports.iter().flat_map(targets);
            return all.map(|server| (server, Some(Obstacle::Disabled))).collect();
        }
        let protocols: BTreeSet<_> = candidate.ports.iter().map(|it| it.front.protocol).collect();
        let (ranges, mut obstacles) = (candidate.tcp_ranges(), BTreeMap::new());
        // A port that was opened for an IPv4 client may be opened for an IPv6 client next.
        self.servers.retain(|server, has_v6| *has_v6 || !ranges.contains(server));
        // The container's kernel refuses these clients until a server listens on IPv6, as on a bridge.
        self.servers.extend(candidate.guarded.iter().map(|server| (*server, true)));
        for protocol in protocols {
            let listeners = listeners_in(sandbox, protocol).unwrap_or_default();
            let found = candidate.servers(protocol, &listeners).into_iter();
            self.servers.extend(found.filter(|(server, _)| !candidate.guarded.contains(server)));
            let Some((_, port)) = self.ipv6_servers().find(|it| it.0 == protocol) else { continue };
            let server = (candidate.address.addr(), port).into();
            let hop = reply_hop(sandbox, protocol, server, peer.address);
            let obstacle = if !supports(Capability::DirectPorts) {
                Some(Obstacle::Kernel)
            } else if hop.is_none_or(|hop| hop.link.name != candidate.link) {
                Some(Obstacle::Route(candidate.link.clone()))
            } else {
                self.test_host(candidate, protocol, peer)
            };
            obstacles.extend(obstacle.map(|it| (protocol, it)));
        }
        self.test_container(candidate, sandbox, peer);
        let obstacle = |server: &Server, has_v6: bool| {
            if !has_v6 {
                let is_range = candidate.is_in_long_range(*server);
                return Some(if is_range { Obstacle::Range } else { Obstacle::Listener });
            }
            obstacles.get(&server.0).or(self.blocked.get(server)).cloned()
        };
        let mut all: BTreeMap<_, _> = self
            .servers
            .iter()
            .map(|(server, has_v6)| (*server, obstacle(server, *has_v6)))
            .collect();
        // An FTP server opens a port of its range for each transfer, too briefly for polling, and expects the client
        // of the control connection. The range therefore follows the lowest port.
        let is_control = |it: &Server| it.0 == Protocol::Tcp && !candidate.guarded.contains(it);
        let lowest = all.iter().find(|(server, _)| is_control(server));
        if lowest.is_some_and(|(_, obstacle)| obstacle.is_none()) {
            for server in ranges {
                all.entry(server).or_default();
            }
        }
        all
    }

    fn ipv6_servers(&self) -> impl Iterator<Item = Server> {
        self.servers.iter().filter(|(_, has_v6)| **has_v6).map(|(server, _)| *server)
    }

    /// Tests whether the host's firewalls would drop a translated connection. If the test fails to run, the previous
    /// result stays in effect.
    fn test_host(&mut self, of: &Candidate, protocol: Protocol, peer: &Peer) -> Option<Obstacle> {
        let packets = of.host_tests(protocol, peer);
        match test_firewalls(&packets, Freshness::Background) {
            Ok(outcomes) => {
                // A real packet still has the host's address at the prerouting hook, and passes there as it does today.
                let mut droppers = outcomes.iter().filter_map(Outcome::foreign_dropper);
                let dropper = droppers.find(|it| it.hook != Hook::Prerouting);
                self.host.insert(protocol, dropper.cloned());
            }
            Err(error) if !self.host.contains_key(&protocol) => {
                return Some(Obstacle::Untested(error.to_string()));
            }
            Err(_) => {}
        }
        let dropper = self.host.get(&protocol)?.clone()?;
        Some(Obstacle::HostFirewall(dropper, of.bridge.clone()))
    }

    /// Finds the ports on which the container's own firewall would drop a connection from `peer`. If the test fails to
    /// run, the previous result stays in effect.
    fn test_container(&mut self, of: &Candidate, sandbox: &Namespace, peer: &Peer) {
        self.proxy = self.proxy.take().or_else(|| ProxyPath::find(sandbox));
        // Each test is a packet, with the port that it concerns and the obstacle if the packet is dropped.
        let mut tests = Vec::new();
        for server in self.ipv6_servers().take(MAX_TRACED_PORTS) {
            let direct = of.container_tests(server, peer);
            tests.extend(
                direct.map(|it| (it, server, Obstacle::ContainerFirewall(of.link.clone()))),
            );
            let proxied = self.proxy.as_ref().map(|path| path.first_packet(server));
            tests.extend(proxied.map(|it| (it, server, Obstacle::ProxyBlocked)));
        }
        let packets: BTreeSet<_> = tests.iter().map(|(packet, ..)| packet.clone()).collect();
        let packets = Vec::from_iter(packets);
        if packets.is_empty() {
            return;
        }
        let Ok(outcomes) = self.firewall.test(sandbox, &packets) else { return };
        let dropped = packets.iter().zip(outcomes).filter(|(_, it)| it.foreign_dropper().is_some());
        let dropped: BTreeSet<_> = dropped.map(|(packet, _)| packet).collect();
        tests.retain(|(packet, ..)| dropped.contains(packet));
        self.blocked = tests.into_iter().map(|(_, server, obstacle)| (server, obstacle)).collect();
    }
}

/// The container's ports that a port or range leads to.
fn targets(of: &Published) -> impl Iterator<Item = Server> {
    (of.to..=u16::MAX).take(of.front.count.into()).map(|port| (of.front.protocol, port))
}

fn transport(protocol: Protocol) -> Transport {
    if protocol == Protocol::Udp { Transport::Udp } else { Transport::Tcp }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn candidate(ports: &[&str]) -> Candidate {
        Candidate {
            endpoint: EndpointId([1; 16]),
            name: "web".into(),
            sandbox: String::new(),
            link: "gw0".parse().unwrap(),
            bridge: "nn-br".parse().unwrap(),
            address: "fd00::2/64".parse().unwrap(),
            lacks_v6: false,
            ports: ports.iter().map(|it| it.parse().unwrap()).collect(),
            guarded: BTreeSet::new(),
        }
    }

    #[test]
    fn a_port_bypasses_the_proxy_only_if_its_server_listens_on_the_gateway_links_ipv6_address() {
        let listeners = [
            "[::]:80",
            "0.0.0.0:80",
            "0.0.0.0:81",
            "[fd00::2]:82",
            "[fd99::2]:83",
            "[::1]:84",
            "[::]:90",
        ];
        let listeners = listeners.map(|it| it.parse().unwrap()).into();
        let web = candidate(&["8080-8085:80-85/tcp"]);
        let expected = [(80, true), (81, false), (82, true), (83, false)];
        let expected = expected.map(|(port, has_v6)| ((Protocol::Tcp, port), has_v6));
        assert_eq!(web.servers(Protocol::Tcp, &listeners), expected.into());
        assert_eq!(web.servers(Protocol::Udp, &listeners), BTreeMap::new());
    }

    #[test]
    fn the_ports_of_a_long_unguarded_udp_range_stay_with_the_proxy() {
        let media = candidate(&["100-115:100-115/udp", "200-216:200-216/udp"]);
        let listeners = ["[::]:115", "[::]:216"].map(|it| it.parse().unwrap()).into();
        let expected = [((Protocol::Udp, 115), true), ((Protocol::Udp, 216), false)];
        assert_eq!(media.servers(Protocol::Udp, &listeners), expected.into());
    }

    #[test]
    fn a_container_port_keeps_the_host_address_and_offset_of_each_of_its_mappings() {
        let web = candidate(&["8080-8085:80-85/tcp", "[2001:db8::1]:9000:82/tcp"]);
        let fronts: Vec<_> =
            web.fronts((Protocol::Tcp, 82)).map(|it| (it.address, it.port)).collect();
        assert_eq!(fronts, [(None, 8082), ("2001:db8::1".parse().ok(), 9000)]);
    }
}
