//! The desired packet filter, and the nftables tables that implement it.
//!
//! Drivers describe their needs as a [`Firewall`], [`Firewall::tables`] renders it as nftables tables, and
//! [`edits`] compares those with the kernel's. netnode owns `inet netnode`, `netdev netnode`
//! (bandwidth limits) and `bridge netnode` (`isolation.rs`). The only change to any other table is one
//! rule in `DOCKER-USER` and two in `FORWARD`. `render.rs` lists the chains with their hooks and purposes.
//!
//! Bridges and ports are elements of sets and maps, so the number of rules doesn't grow with them, and
//! updates are incremental.
//!
//! Administrators save the host's ruleset with `nft list ruleset`, and load it at boot in one transaction with their
//! own rules. `nft` must therefore be able to parse every rule of the host that it prints, and no host chain may depend
//! on an interface. The teardown of the data plane tests checks this.
//!
//! An accept in our table does not override a drop in another. [`testing`] detects such drops and suggests a
//! rule that allows the traffic. That rule is added automatically only for Docker (`engine.rs`).

mod access_host;
mod access_overlay;
mod access_rules;
mod balance;
mod bandwidth;
mod barrier;
mod capability;
mod devices;
mod diff;
mod engine;
mod expr;
mod features;
mod flow;
mod flush;
mod forward_policy;
mod frames;
mod half_closed;
mod invalid;
mod isolation;
mod localhost;
mod mesh;
mod model;
mod names;
mod others;
mod port_ranges;
mod ports;
mod render;
mod routed;
mod table;
pub mod testing;
#[cfg(test)]
mod tests;
mod uplinks;
mod wireguard;

use alloc::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    vec::Vec,
};
use core::net::{IpAddr, Ipv6Addr, SocketAddr, SocketAddrV4, SocketAddrV6};

use ipnet::IpNet;

pub use access_host::{
    DOCKER_GATEWAY_BRIDGE, DOMAIN_SET_PREFIX, GuardedContainer, HostAccess, HostBridge, HostPort,
    PortHold, domain_set,
};
pub use access_overlay::{BridgeTracking, Clients, OverlayAccess, OverlayPort, PortMode};
pub use balance::{balanced, rebalance, slots};
pub use bandwidth::{Bandwidth, Limited};
pub use barrier::{Barrier, MAX_BARRIERS, Opening};
pub use capability::Capability;
pub use diff::{Edit, Edits, edits};
pub use engine::{ENGINE_COMMENT, ENGINE_PASS, ENGINE_TABLE, ENGINE_USER, UserChain};
pub use expr::{
    Ct, Expr, Header, LINK_NAME, Meta, Refusal, Register, Rule, Target, Verdict, state, status,
};
pub use features::FilterFeature;
pub use flow::Flow;
pub use flush::{ConntrackFlush, PortBackend, RemoteBackends};
pub use forward_policy::{ForwardChain, IPTABLES_FORWARD};
pub use frames::{SOURCE_MASK, SOURCE_PORTS};
pub use half_closed::{HALF_CLOSED, HALF_CLOSED_TIMEOUT_S};
pub use mesh::{Mesh, has_entrances, mark};
pub use names::{ROUTED_QUERIES, routers};
pub use others::{Other, Scope};
pub use routed::Routed;
pub use table::{Base, Chain, Elements, Field, Hook, Kind, Layer, Set, Table, Tables};
pub use uplinks::Uplinks;

pub use crate::records::Protocol;
use crate::{
    collect::CollectSmall,
    cow_map::CowMap,
    host::{
        lb::{Balance, Kept},
        links::{Netns, SeenLink},
    },
    records::{Family, LinkName, NetworkId, PortRange},
};

/// The name of our tables.
pub const TABLE: &str = "netnode";

/// The administrator's chain in the host's table. Forwarded packets traverse it first.
pub const USER: &str = "user";

/// The largest port range that is reachable on loopback when it is published on all addresses: see
/// [`Front::skips_loopback`].
const MAX_LOOPBACK_RANGE: u16 = 256;

/// The desired packet filter of one namespace. An empty filter needs no table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[allow(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub struct Firewall {
    /// The network policies in an overlay's namespace, which has no other rules.
    pub access: Option<OverlayAccess>,
    /// The network policies in the host's namespace.
    pub host_access: Option<Arc<HostAccess>>,
    /// Bridges with endpoints. Only replies and connections to published ports are forwarded to them, even
    /// from other bridges.
    pub bridges: BTreeMap<LinkName, Bridge>,
    /// Routed overlays, by the name of the host's router interface, which is also listed in `bridges`.
    pub routed: BTreeMap<LinkName, Routed>,
    /// The bridges whose endpoints can reach each other only through published ports.
    pub isolating: BTreeSet<LinkName>,
    /// The ports of `isolating` bridges that are isolated by the packet filter instead of the bridge.
    pub isolated_ports: BTreeSet<LinkName>,
    /// The addresses of all endpoints behind the bridges.
    pub attached: BTreeSet<IpAddr>,
    /// Marks for replies from addresses that the host routes by source.
    pub uplinks: Uplinks,
    /// Links that attach the host itself to a network, each with that network's egress mode. They are
    /// protected like bridges, because the host is a member of the network and not a router.
    pub own_links: BTreeMap<LinkName, Egress>,
    /// Published ports of this host, and their backends.
    pub published: BTreeMap<Front, Backs>,
    /// Service ports that a host process is listening on. UDP flows are flushed, so that clients reach that
    /// process.
    pub yielded: BTreeSet<Front>,
    /// A host address used to deliver replies to `::1`. `None` if no published port has an IPv6 backend.
    pub localhost_via: Option<Ipv6Addr>,
    /// Addresses of endpoints behind bridges, and which connections through published ports each keeps.
    pub endpoints: BTreeMap<IpAddr, Kept>,
    /// Backends of published ports on other nodes, and the connections to them that are kept.
    pub away: RemoteBackends,
    /// UDP ports of tunnels, which are exempt from conntrack. Tracking is useless, because each direction
    /// uses different ports (RFC 7348, section 5) and the inner connections don't concern the host.
    pub tunnels: BTreeSet<u16>,
    /// The overlays of this host, by VNI, and the tunnel addresses of the other hosts on them.
    pub frames: BTreeMap<u32, BTreeSet<IpAddr>>,
    /// Whether `frames` may be incomplete, as after a start. Hosts that the kernel already accepts then stay.
    pub lacks_hosts: bool,
    /// The cluster's UDP port for VXLAN. Containers can't send to it from a forged address.
    pub vxlan_port: Option<u16>,
    /// The VNIs of all networks of the cluster. Containers can't send packets with them.
    pub vnis: BTreeSet<u32>,
    /// UDP ports on which packets are neither sent nor accepted without IPsec.
    pub sealed: BTreeSet<u16>,
    /// Virtual addresses and their backends, for each network with an endpoint here.
    pub balances: BTreeMap<NetworkId, Balance>,
    /// The routing mesh settings, if this host is attached to the ingress network.
    pub mesh: Option<Mesh>,
    /// Gateways that sandboxes send DNS queries to, and the resolver that answers in their place.
    pub names: BTreeMap<IpAddr, SocketAddr>,
    /// The addresses and prefix lengths of a sandbox whose DNS queries are redirected.
    pub own_addresses: BTreeSet<IpNet>,
    /// Bandwidth limits of the endpoints in a sandbox, by their interfaces.
    pub limits: BTreeMap<LinkName, Limited>,
    /// Whether the namespace is the host's, which forwards the packets of other networks.
    pub is_host: bool,
    /// Whether the host has our WireGuard link.
    pub wireguard: bool,
    /// Whether the namespace is a [device gateway](crate::devices).
    pub is_device_gateway: bool,
    /// Whether the kernel lacks timeout policies for conntrack.
    pub lacks_timeouts: bool,
    /// The features whose rules the kernel rejects, and which keep the rules that the kernel has. Only the reconciler
    /// sets this field.
    pub frozen: BTreeSet<FilterFeature>,
}

/// A bridge with endpoints behind it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Bridge {
    /// Subnets of the endpoints.
    pub subnets: BTreeSet<IpNet>,
    /// Whether the bridge's endpoints can reach external networks.
    pub egress: Egress,
}

/// How endpoints reach destinations outside of their network.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Egress {
    /// The network is internal, so traffic is blocked in both directions.
    #[default]
    Closed,
    /// Outbound traffic is allowed, and is masqueraded with the host's address.
    Masqueraded,
}

/// The host side of a published port or port range.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Front {
    /// The host addresses on which the port is open.
    pub bind: Bind,
    /// TCP, UDP or SCTP.
    pub protocol: Protocol,
    /// The port number, or the first port of a range.
    pub port: u16,
    /// The number of ports: 1 unless it is a range.
    pub count: u16,
}

impl Front {
    /// Whether more than one port is published.
    pub fn is_range(&self) -> bool {
        self.count > 1
    }

    /// Whether this is a large range on all addresses, which excludes loopback. Processes such as containerd
    /// and netnode's resolver listen on random loopback ports, and would otherwise lose their clients.
    pub fn skips_loopback(&self) -> bool {
        self.count > MAX_LOOPBACK_RANGE
            && match self.bind {
                Bind::Address(at) => at.is_unspecified(),
                Bind::Link(_) => false,
                Bind::Any => true,
            }
    }

    /// The published port numbers.
    pub fn numbers(&self) -> PortRange {
        PortRange { first: self.port, count: self.count }
    }

    /// Whether the two overlap in protocol and port number, ignoring their bind addresses.
    pub fn shares_number(&self, other: &Self) -> bool {
        self.protocol == other.protocol && self.numbers().overlaps(other.numbers())
    }

    /// The offset of `port` within the range, or `None` if it is outside.
    pub fn offset(&self, port: u16) -> Option<u16> {
        port.checked_sub(self.port).filter(|offset| *offset < self.count)
    }
}

/// The host addresses on which a published port is open. If two bindings match, the first in this order wins.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Bind {
    /// One address.
    Address(IpAddr),
    /// All addresses, for traffic that comes in by this link.
    Link(LinkName),
    /// All addresses.
    Any,
}

/// The backends of a published port. A new connection goes to a random slot, and a backend may occupy several
/// slots. For a range, each entry holds the backend's first port.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Backs {
    /// The backend of each IPv4 slot.
    pub v4: Vec<SocketAddrV4>,
    /// The backend of each IPv6 slot.
    pub v6: Vec<SocketAddrV6>,
    /// If set, the slot is chosen by hashing the client's address with this seed.
    pub hash_seed: Option<u32>,
}

impl Backs {
    /// Iterates over the backends of all IPv4 slots, then all IPv6 slots.
    pub fn iter(&self) -> impl Iterator<Item = SocketAddr> {
        let v4 = self.v4.iter().copied().map(SocketAddr::V4);
        v4.chain(self.v6.iter().copied().map(SocketAddr::V6))
    }

    /// Takes the backends of `other` for each IP version that has none.
    pub fn absorb(&mut self, other: Self) {
        if self.v4.is_empty() {
            self.v4 = other.v4;
        }
        if self.v6.is_empty() {
            self.v6 = other.v6;
        }
        self.hash_seed = self.hash_seed.or(other.hash_seed);
    }
}

impl Firewall {
    /// Whether no rules are needed.
    pub fn is_empty(&self) -> bool {
        self.is_optional() && self.names.is_empty() && self.frames.is_empty()
    }

    /// Whether networking still works if this filter can't be installed. The resolver is reachable without
    /// redirection, and overlays work without the anti-spoofing rules.
    pub fn is_optional(&self) -> bool {
        !self.needs_guards()
            && self.host_access.is_none()
            && !self.wireguard
            && !self.is_device_gateway
            && self.sealed.is_empty()
            && self.limits.is_empty()
            && !self.access.as_ref().is_some_and(OverlayAccess::is_enforced)
            && self.balances.values().all(Balance::is_empty)
    }

    /// Whether a port is on the mesh link, where it receives connections forwarded by other nodes.
    pub fn is_entrance(&self, front: &Front) -> bool {
        match (&front.bind, &self.mesh) {
            (Bind::Address(at), Some(mesh)) => mesh.addresses.contains(at),
            _ => false,
        }
    }

    /// IP versions for which published ports have backends.
    pub fn backend_families(&self) -> BTreeSet<Family> {
        let to = self.published.values().flat_map(Backs::iter);
        to.map(|to| Family::of(to.ip())).collect_small()
    }

    /// Whether any bridge, link or port needs access control.
    fn needs_guards(&self) -> bool {
        !self.bridges.is_empty()
            || !self.own_links.is_empty()
            || !self.published.is_empty()
            || self.mesh.is_some()
    }

    /// Renders netnode's nftables tables. `links` are the links that exist in the namespace.
    pub fn tables(&self, links: &BTreeMap<LinkName, SeenLink>) -> Tables {
        if let Some(access) = &self.access {
            return access.tables();
        }
        let packets = self.table().filter(|table| !table.chains.is_empty());
        let packets = packets.map(|table| (Layer::Packets, table));
        let mut frames = Table::default();
        bandwidth::render_egress(self, links, &mut frames);
        let frames = Some(frames).filter(|table| !table.chains.is_empty());
        let bridges = isolation::table(&self.isolated_ports).map(|table| (Layer::Bridges, table));
        let mut tables: Tables = packets
            .into_iter()
            .chain(frames.map(|table| (Layer::Frames, table)))
            .chain(bridges)
            .collect_small();
        if let Some(access) = &self.host_access {
            access.render(self, &mut tables);
        }
        tables
    }

    /// Merges in the filter of another driver or network for the same namespace. If both define a bridge or
    /// port, the first definition wins.
    pub fn absorb(&mut self, mut other: Self) {
        for (name, bridge) in other.bridges {
            self.bridges.entry(name).or_insert(bridge);
        }
        self.routed.append(&mut other.routed);
        self.isolating.extend(other.isolating);
        self.isolated_ports.extend(other.isolated_ports);
        if self.uplinks.marks.is_empty() {
            self.uplinks = other.uplinks;
        }
        self.own_links.extend(other.own_links);
        self.attached.append(&mut other.attached);
        self.endpoints.append(&mut other.endpoints);
        self.tunnels.extend(other.tunnels);
        self.sealed.extend(other.sealed);
        self.frames.extend(other.frames);
        self.lacks_hosts |= other.lacks_hosts;
        self.vxlan_port = self.vxlan_port.or(other.vxlan_port);
        self.vnis.extend(other.vnis);
        self.away.subnets.extend(other.away.subnets);
        self.away.leads.extend(other.away.leads);
        for (network, balance) in other.balances {
            self.balances.entry(network).or_insert(balance);
        }
        self.access = self.access.take().or(other.access);
        self.host_access = self.host_access.take().or(other.host_access);
        self.mesh = self.mesh.take().or(other.mesh);
        self.localhost_via = self.localhost_via.or(other.localhost_via);
        self.limits.extend(other.limits);
        self.is_host |= other.is_host;
        self.wireguard |= other.wireguard;
        self.is_device_gateway |= other.is_device_gateway;
        self.lacks_timeouts |= other.lacks_timeouts;
        self.yielded.extend(other.yielded);
        self.own_addresses.extend(other.own_addresses);
        for (router, at) in other.names {
            self.names.entry(router).or_insert(at);
        }
        for (front, backs) in other.published {
            self.published.entry(front).or_default().absorb(backs);
        }
    }
}

/// The desired packet filter of each managed namespace. An empty filter removes our table. Unlisted
/// namespaces are left unchanged.
pub type Wanted = CowMap<Netns, Firewall>;

/// The observed packet filter of each namespace that could be read.
pub type Seen = BTreeMap<Netns, SeenFirewall>;

/// The packet filter of a namespace, as read from the kernel.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SeenFirewall {
    /// Generation of the ruleset. The kernel rejects a change that was planned for a different generation.
    pub generation: u32,
    /// The tables that netnode owns.
    pub ours: Tables,
    /// The tables of Docker's engine.
    pub others: Vec<Other>,
    /// The `FORWARD` chains of iptables.
    pub forward: Vec<ForwardChain>,
}

/// The next generation of a ruleset: the kernel skips 0.
pub fn next_generation(generation: u32) -> u32 {
    generation.wrapping_add(1).max(1)
}
