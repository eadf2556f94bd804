//! The packet filter that a node wants, and the nftables tables that implement it.
//!
//! Drivers describe what they want as a [`Firewall`]; [`Firewall::tables`] renders that as tables of `nf_tables`;
//! [`edits`] compares them with what was read back. Ours are `inet netnode`, `netdev netnode` for the routing mesh and bandwidth limits,
//! and `bridge netnode` (`isolation.rs`); no other table is changed, but for one rule in a chain that is
//! there for such. `render.rs` lists the chains, their hooks and the reasons.
//!
//! Bridges and ports are elements of sets and maps: ten thousand of them need no more rules than one, and a change
//! costs only what it changes.
//!
//! An accept in our table does not override a drop in another: [`testing`] finds such drops, and the rule that would
//! let the traffic pass. Only Docker's engine gets that rule from us (`engine.rs`).

mod balance;
mod bandwidth;
mod barrier;
mod diff;
mod engine;
mod expr;
mod flow;
mod flush;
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
mod table;
pub mod testing;
#[cfg(test)]
mod tests;
mod uplinks;
mod wireguard;

use alloc::{
    collections::{BTreeMap, BTreeSet},
    vec::Vec,
};
use core::net::{IpAddr, Ipv6Addr, SocketAddr, SocketAddrV4, SocketAddrV6};

use ipnet::IpNet;

pub use balance::{balanced, rebalance, slots};
pub use bandwidth::{Bandwidth, Limited};
pub use barrier::{Barrier, MAX_BARRIERS, Opening};
pub use diff::{Edit, Edits, edits};
pub use engine::{ENGINE_COMMENT, ENGINE_PASS, ENGINE_TABLE, ENGINE_USER, UserChain};
pub use expr::{
    Ct, Expr, Header, LINK_NAME, Meta, Refusal, Register, Rule, Target, Verdict, state, status,
};
pub use flow::Flow;
pub use flush::{ConntrackFlush, PortBackend, RemoteBackends};
pub use frames::{SOURCE_MASK, SOURCE_PORTS};
pub use half_closed::{HALF_CLOSED, HALF_CLOSED_TIMEOUT_S};
pub use mesh::{Mesh, has_entrances, mark};
pub use names::{ROUTED_QUERIES, routers};
pub use others::{Other, Scope};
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

/// The administrator's chain in the host's table: forwarded packets come there first.
pub const USER: &str = "user";

/// The most ports of a range that is open at loopback addresses without being bound to one.
const MAX_AT_LOOPBACK: u16 = 256;

/// The wanted packet filter of one namespace. An empty one needs no table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Firewall {
    /// Bridges with endpoints behind them. From anywhere else, other bridges included, only replies and connections
    /// to published ports get there.
    pub bridges: BTreeMap<LinkName, Bridge>,
    /// Those of them whose endpoints reach each other by published ports only.
    pub isolating: BTreeSet<LinkName>,
    /// Ports of these that the packet filter isolates in place of the bridge.
    pub isolated_ports: BTreeSet<LinkName>,
    /// The addresses of all endpoints behind the bridges.
    pub attached: BTreeSet<IpAddr>,
    /// Marks for replies from addresses that the host routes by source.
    pub uplinks: Uplinks,
    /// Links by which the host itself is on a network, each with the egress of that network. They are protected like
    /// bridges: the host is a member there, and no router.
    pub own_links: BTreeMap<LinkName, Egress>,
    /// Published ports of this host, and their backends.
    pub published: BTreeMap<Front, Backs>,
    /// Ports of services that a program of this host has: UDP clients move to that.
    pub yielded: BTreeSet<Front>,
    /// An address of this host through which published ports answer at `::1`; `None` if none has a backend with IPv6.
    pub localhost_via: Option<Ipv6Addr>,
    /// Addresses of endpoints behind bridges, and which connections through published ports each keeps.
    pub endpoints: BTreeMap<IpAddr, Kept>,
    /// Other nodes that ports lead to, and which connections to them are kept.
    pub away: RemoteBackends,
    /// UDP ports of tunnels, which are not tracked. Conntrack has no use for them: each direction has ports of its
    /// own (RFC 7348, section 5), and the connections inside are none of the host's.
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
    /// The link to backends on other nodes, for ports that every node opens.
    pub mesh: Option<Mesh>,
    /// Gateways that sandboxes send DNS queries to, and the resolver that answers in their place.
    pub names: BTreeMap<IpAddr, SocketAddr>,
    /// The addresses of such a sandbox, each with the length of its subnet's prefix.
    pub own_addresses: BTreeSet<IpNet>,
    /// Bandwidth limits of the endpoints in a sandbox, by their interfaces.
    pub limits: BTreeMap<LinkName, Limited>,
    /// Whether the host has our WireGuard link.
    pub wireguard: bool,
    /// Whether the kernel lacks timeout policies for conntrack.
    pub lacks_timeouts: bool,
}

/// A bridge with endpoints behind it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Bridge {
    /// Subnets of the endpoints.
    pub subnets: BTreeSet<IpNet>,
    /// Egress of the endpoints.
    pub egress: Egress,
}

/// How endpoints reach destinations outside of their network.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Egress {
    /// Not at all, and nothing outside reaches them: the network is internal.
    #[default]
    Closed,
    /// Masqueraded, with the host's address.
    Masqueraded,
}

/// A published port of this host, or a range of ports that begins with it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Front {
    /// The host addresses on which it is open.
    pub bind: Bind,
    /// TCP, UDP or SCTP.
    pub protocol: Protocol,
    /// The port.
    pub port: u16,
    /// The number of ports: 1 unless it is a range.
    pub count: u16,
}

impl Front {
    /// Whether it is more than one port.
    pub fn is_range(&self) -> bool {
        self.count > 1
    }

    /// Whether it is a long range on all addresses, which leaves out those of loopback. Programs listen there at random
    /// ports, such as containerd and netnode's own resolver, and would lose their clients.
    pub fn skips_loopback(&self) -> bool {
        self.count > MAX_AT_LOOPBACK
            && match self.bind {
                Bind::Address(at) => at.is_unspecified(),
                Bind::Link(_) => false,
                Bind::Any => true,
            }
    }

    /// Its port numbers.
    pub fn numbers(&self) -> PortRange {
        PortRange { first: self.port, count: self.count }
    }

    /// Whether both have a port of one protocol and number, at whatever address.
    pub fn shares_number(&self, other: &Self) -> bool {
        self.protocol == other.protocol && self.numbers().overlaps(other.numbers())
    }

    /// How far a port is from its first; `None` if it is not among its numbers.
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

/// Backends of a published port, for each IP version. A new connection goes to a random slot, and a backend may have
/// several. For a range, each backend has the port that the first one leads to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Backs {
    /// For IPv4.
    pub v4: Vec<SocketAddrV4>,
    /// For IPv6.
    pub v6: Vec<SocketAddrV6>,
    /// If set, the slot follows from a hash of the client's address with this seed.
    pub hash_seed: Option<u32>,
}

impl Backs {
    /// The backends of both versions.
    pub fn iter(&self) -> impl Iterator<Item = SocketAddr> {
        let v4 = self.v4.iter().copied().map(SocketAddr::V4);
        v4.chain(self.v6.iter().copied().map(SocketAddr::V6))
    }

    /// Takes the backends of another one for each IP version that has none.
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
    /// Whether nothing is wanted.
    pub fn is_empty(&self) -> bool {
        self.is_optional() && self.names.is_empty() && self.frames.is_empty()
    }

    /// Whether everything works without a packet filter, as far as it is wanted: the resolver can be reached without
    /// redirected queries, and overlays go on without a guard.
    pub fn is_optional(&self) -> bool {
        !self.guards()
            && !self.wireguard
            && self.sealed.is_empty()
            && self.limits.is_empty()
            && self.balances.values().all(Balance::is_empty)
    }

    /// Whether a port is on the link of the routing mesh, where other nodes hand connections to this one.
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

    /// Whether there is anything that not everybody may reach.
    fn guards(&self) -> bool {
        !self.bridges.is_empty()
            || !self.own_links.is_empty()
            || !self.published.is_empty()
            || self.mesh.is_some()
    }

    /// Our tables, for a namespace with these links.
    pub fn tables(&self, links: &BTreeMap<LinkName, SeenLink>) -> Tables {
        let packets = self.table().filter(|table| !table.chains.is_empty());
        let packets = packets.map(|table| (Layer::Packets, table));
        let mut frames = self.mesh.as_ref().and_then(|mesh| mesh.frames(links)).unwrap_or_default();
        bandwidth::render_egress(self, links, &mut frames);
        let frames = Some(frames).filter(|table| !table.chains.is_empty());
        let bridges = isolation::table(&self.isolated_ports).map(|table| (Layer::Bridges, table));
        packets
            .into_iter()
            .chain(frames.map(|table| (Layer::Frames, table)))
            .chain(bridges)
            .collect_small()
    }

    /// Merges what another driver or network wants of the same namespace. If both define a bridge or port, the first
    /// definition counts.
    pub fn absorb(&mut self, mut other: Self) {
        for (name, bridge) in other.bridges {
            self.bridges.entry(name).or_insert(bridge);
        }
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
        self.mesh = self.mesh.take().or(other.mesh);
        self.localhost_via = self.localhost_via.or(other.localhost_via);
        self.limits.extend(other.limits);
        self.wireguard |= other.wireguard;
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

/// The wanted packet filter of each namespace that we manage. Where it is empty our table is removed; a namespace
/// that is not listed is left as it is.
pub type Wanted = CowMap<Netns, Firewall>;

/// The present packet filter of each namespace that could be read.
pub type Seen = BTreeMap<Netns, SeenFirewall>;

/// The packet filter of a namespace, as read back.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SeenFirewall {
    /// Generation of the ruleset. The kernel refuses a change that was planned for another one.
    pub generation: u32,
    /// Our tables.
    pub ours: Tables,
    /// The tables of Docker's engine.
    pub others: Vec<Other>,
}

/// The next generation of a ruleset: the kernel skips 0.
pub fn next_generation(generation: u32) -> u32 {
    generation.wrapping_add(1).max(1)
}
