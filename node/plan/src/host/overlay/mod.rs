//! Planning for the overlay driver: one node's desired kernel state for one overlay network.
//!
//! Each network has its own namespace, with a bridge for local endpoints and a VXLAN device for remote
//! endpoints (RFC 7348). Learning and flooding are off, and forwarding and neighbour entries are derived from
//! the endpoint rows. Rows of failed nodes are included, because a host may keep forwarding while its daemon
//! is down.

mod clash;
mod remote;
mod rivals;
#[cfg(test)]
mod tests;

use alloc::{
    collections::{BTreeMap, BTreeSet},
    vec::Vec,
};
use core::net::IpAddr;

use netdb_gossip_core::identity::NodeId;

pub use clash::{Claim, Clash, Lost, Settled, moved_away, settle, without_lost};
pub use remote::RemoteEndpoints;
pub use rivals::{Rival, namesakes, unnamed_host, winners};

pub use crate::host::links::VXLAN;
use crate::{
    host::{
        desired::Desired,
        firewall::{Egress, HostFirewall},
        ipsec,
        links::{
            Attached, HOST, Interface, Kind, Link, Links, Mark, Netns, Plug, Port, Setting,
            port_name,
        },
        paths::{Path, PathParams, mac_of},
        tunnels::Tunnels,
    },
    records::{
        EndpointId, EndpointRecord, LinkName, MIN_MTU, MIN_MTU_V6, NetworkId, NetworkRecord,
        PeerRecord,
    },
    tables::Row,
};

/// Bytes around an inner IP packet over IPv4: outer IPv4 20, UDP 8, VXLAN 8, inner Ethernet 14 (RFC 7348).
pub const OVERHEAD_V4: u32 = 50;
/// Encapsulation overhead in bytes over IPv6, whose header has 40 bytes.
pub const OVERHEAD_V6: u32 = 70;
/// IANA's UDP port for VXLAN.
pub const DEFAULT_PORT: u16 = 4789;

/// The number of ARP requests or neighbour solicitations that an endpoint sends, and their interval.
///
/// The host answers for a remote endpoint as soon as its row has arrived. With the kernel's default interval,
/// a client that connects slightly too early would wait a full second. 60 ms is a whole number of ticks at
/// every kernel tick rate (100, 250, 300 and 1,000 Hz), so the value reads back unchanged.
const MCAST_SOLICIT: u32 = 16;
const RETRANS_TIME_MS: u32 = 60;

/// The name of an overlay's bridge. A fixed name suffices, because each overlay has its own namespace.
pub const BRIDGE: &str = "br0";

/// The inputs for planning one overlay network.
#[derive(Clone, Debug)]
pub struct Network<'a> {
    /// The network's ID.
    pub id: NetworkId,
    /// The network's definition.
    pub record: &'a NetworkRecord,
    /// This node.
    pub node: NodeId,
    /// The local and remote addresses of this node's tunnels.
    pub tunnels: &'a Tunnels,
    /// UDP port of the tunnels.
    pub port: u16,
    /// UDP port of the tunnels of encrypted networks, inside of IPsec.
    pub sealed_port: u16,
    /// MTU of the underlay's route, in bytes.
    pub underlay_mtu: u32,
    /// The nodes on the network.
    pub peers: Vec<Row<'a, PeerRecord>>,
    /// All endpoints, including those of this node.
    pub endpoints: BTreeMap<(NodeId, EndpointId), Row<'a, EndpointRecord>>,
    /// Sandboxes of this node's endpoints.
    pub attached: BTreeMap<EndpointId, Attached>,
    /// Whether the rows of all nodes have arrived. Until then, a kernel entry without a row is not considered
    /// stale.
    pub heard: bool,
}

/// The desired state of a network, and the conflicts and faults found in its rows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Outcome {
    /// Namespaces, links and the host's packet filter.
    pub wanted: Desired,
    /// The network's MTU on this node, in bytes.
    pub mtu: u32,
    /// Addresses that local endpoints have lost in conflicts.
    pub lost: Lost,
    /// The state that lets a remote row change without a new plan of the network.
    pub remote: RemoteEndpoints,
}

/// The inner MTU in bytes that a node advertises: the underlay MTU minus the VXLAN overhead.
pub fn mtu_over(local: IpAddr, underlay_mtu: u32) -> u32 {
    underlay_mtu.saturating_sub(vxlan_overhead(local))
}

fn vxlan_overhead(local: IpAddr) -> u32 {
    if local.is_ipv4() { OVERHEAD_V4 } else { OVERHEAD_V6 }
}

/// The desired state of a network, without the links of its endpoints: see [`plug`]. It is empty until the network has
/// a VNI.
pub fn desired(network: &Network<'_>) -> Outcome {
    let mut outcome = Outcome { mtu: mtu(network), ..Outcome::default() };
    let place = Netns::Network(network.id);
    let (Some(vni), Ok(bridge), Ok(vxlan)) =
        (network.record.options.vni, LinkName::new(BRIDGE), LinkName::new(VXLAN))
    else {
        return outcome;
    };
    if network.attached.is_empty() {
        // Plan nothing if the network has no local endpoints. The reconciler then removes its namespace and our
        // interfaces in sandboxes.
        return outcome;
    }
    let mark = Mark::network(network.id);
    let mut links = Links::new();
    links.insert(bridge.clone(), inner_bridge(mark, outcome.mtu, network.node));
    let encrypted = network.record.options.encrypted;
    let port = if encrypted { network.sealed_port } else { network.port };
    // Require privileged source ports where nothing else distinguishes the tunnel's packets from VXLAN packets forged
    // by a local user. That applies to encrypted networks, whose IPsec policies match only on ports. It also applies if
    // the host itself is attached, because its genuine traffic then comes from a host socket too.
    let low_ports = encrypted || network.attached.values().any(|attached| attached.netns == HOST);
    let kind = Kind::Vxlan { vni, port, local: network.tunnels.source(), low_ports };
    // Keep IPv6 enabled on the tunnel if the network has IPv6. Otherwise the kernel keeps no IPv6 neighbours for the
    // device and answers no solicitations.
    let mut tunnel = without_ipv6(Link::new(mark, kind, outcome.mtu))
        .with(Setting::AddrGenMode, 1)
        .with(Setting::DisableV6, u32::from(!network.record.has_v6()));
    tunnel.port_of = Some((bridge.clone(), Port::STATIC));
    tunnel.partial = !network.heard;
    outcome.remote = RemoteEndpoints::new(network);
    add_remote_entries(network, &mut tunnel, &mut outcome);
    links.insert(vxlan, tunnel);
    outcome.lost = outcome.remote.settled.lost(network.node, &network.endpoints);
    outcome.wanted.links.insert(place, links);
    let tunnels = [port].into();
    let sealed = encrypted.then_some(port).into_iter().collect();
    let frames = [(vni, peer_addresses(network))].into();
    let (own_links, lacks_hosts) = (host_attachments(network), !network.heard);
    let firewall =
        HostFirewall { own_links, tunnels, frames, lacks_hosts, sealed, ..HostFirewall::default() };
    outcome.wanted.add_host_firewall(firewall);
    outcome
}

/// Returns the links of one endpoint, omitting the addresses that it has `lost`.
pub fn plug(
    (network, record): (NetworkId, &NetworkRecord),
    mtu: u32,
    interface: Interface,
    lost: &Lost,
) -> Desired {
    let interface = &without_lost(interface, lost);
    let mut desired = Desired::default();
    let (Ok(bridge), Some(port)) = (LinkName::new(BRIDGE), port_name(interface.id)) else {
        return desired;
    };
    let v6 = record.has_v6();
    let plug = Plug { network, interface, bridge: &bridge, mtu, v6, port: Port::STATIC };
    let (mut made, end) = plug.ends();
    if lost.contains(&(interface.id, Claim::Mac(interface.mac))) {
        // This endpoint lost a MAC address conflict. The bridge has only one forwarding entry per MAC address, which
        // must point to the winner.
        made.fdb_local.clear();
    }
    let end = end
        .with(Setting::RetransTime, RETRANS_TIME_MS)
        .with(Setting::RetransTimeV6, RETRANS_TIME_MS)
        .with(Setting::McastSolicit, MCAST_SOLICIT)
        .with(Setting::McastSolicitV6, MCAST_SOLICIT);
    let Attached { netns: sandbox, interface, .. } = &interface.attached;
    desired.add_link(Netns::Network(network), port, made);
    desired.add_link(Netns::of_sandbox(sandbox), interface.clone(), end);
    desired
}

/// The links that attach the host itself to the network. Links that wait for a container runtime are
/// excluded, because they have no address yet.
fn host_attachments(network: &Network<'_>) -> BTreeMap<LinkName, Egress> {
    let internal = network.record.options.internal;
    let egress = if internal { Egress::Closed } else { Egress::Masqueraded };
    let of_host = network.attached.values().filter(|at| at.netns == HOST && !at.is_waiting());
    of_host.map(|attached| (attached.interface.clone(), egress)).collect()
}

impl Network<'_> {
    /// The other hosts on the network, each with its tunnel address of this host's IP version.
    fn other_hosts(&self) -> impl Iterator<Item = (&Row<'_, PeerRecord>, IpAddr)> {
        let others = self.peers.iter().filter(|row| row.owner != self.node);
        others.filter_map(|row| Some((row, self.tunnels.to(row.owner, &row.record.tunnels)?)))
    }

    /// The parameters for testing the path to each other host, given the network's MTU.
    pub fn path_params(&self, mtu: u32) -> impl Iterator<Item = (Path, PathParams)> {
        let (network, encrypted) = (self.id, self.record.options.encrypted);
        let plain = vxlan_overhead(self.tunnels.local);
        let overhead = if encrypted { plain + ipsec::OVERHEAD } else { plain };
        let size = |bytes: u32| u16::try_from(bytes).unwrap_or(u16::MAX);
        let (mtu, overhead) = (size(mtu), size(overhead));
        self.other_hosts().map(move |(row, tunnel)| {
            let path = Path { node: row.owner, encrypted };
            (path, PathParams { network, tunnel, mtu, overhead })
        })
    }
}

/// The tunnel addresses of the other hosts on the network.
fn peer_addresses(network: &Network<'_>) -> BTreeSet<IpAddr> {
    let peers = network.peers.iter().map(|row| (row.owner, &row.record.tunnels));
    let endpoints = network.endpoints.values().map(|row| (row.owner, &row.record.tunnels));
    let others = peers.chain(endpoints).filter(|(owner, _)| *owner != network.node);
    let all = others.flat_map(|(owner, tunnels)| tunnels.iter().map(move |at| (owner, *at)));
    all.filter(|(owner, at)| network.tunnels.accepts(*owner, *at)).map(|(_, at)| at).collect()
}

/// Disables IPv6 and router advertisements, so that a link in the network's namespace originates no traffic.
fn without_ipv6(link: Link) -> Link {
    link.with(Setting::DisableV6, 1).with(Setting::AcceptRa, 0)
}

/// Builds the overlay's bridge with the `bridge-nf-call-*` sysctls disabled. They slow down every frame, and only
/// network policies need them.
fn inner_bridge(mark: Mark, mtu: u32, node: NodeId) -> Link {
    // Give the bridge this node's MAC address, to which other hosts send their path test packets.
    let link = Link { mac: Some(mac_of(node)), ..Link::new(mark, Kind::Bridge, mtu) };
    without_ipv6(link)
        .with(Setting::BridgeFilter, 0)
        .with(Setting::BridgeFilterV6, 0)
        .with(Setting::BridgeFilterArp, 0)
}

/// The smallest tunnel MTU among all nodes, capped at the configured MTU.
fn mtu(network: &Network<'_>) -> u32 {
    let own = mtu_over(network.tunnels.local, network.underlay_mtu);
    let plain = network.peers.iter().map(|row| row.record.mtu).fold(own, Ord::min);
    let through = if network.record.options.encrypted { ipsec::mtu_of(plain) } else { plain };
    let least = network.record.options.mtu.map_or(through, |set| set.min(through));
    // Enforce the minimum MTU for IP, in case a faulty peer advertises a lower value.
    least.max(min_mtu(network.record))
}

fn min_mtu(record: &NetworkRecord) -> u32 {
    if record.has_v6() { MIN_MTU_V6 } else { MIN_MTU }
}

/// Adds forwarding and neighbour entries for the endpoints on other nodes. Also adds entries for those nodes' bridges,
/// which receive path test packets.
fn add_remote_entries(network: &Network<'_>, link: &mut Link, outcome: &mut Outcome) {
    link.fdb_remote.extend(network.other_hosts().map(|(row, at)| (mac_of(row.owner), at)));
    for (holder, row) in network.endpoints.iter().filter(|(_, row)| row.owner != network.node) {
        if let Some(tunnel) = network.tunnels.to(row.owner, &row.record.tunnels) {
            outcome.remote.add_entries(link, *holder, row.record, tunnel);
        }
    }
}
