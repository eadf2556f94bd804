//! The desired packet filter, and the nftables tables that implement it.
//!
//! Each kind of namespace has its own variant of [`Firewall`]. Drivers describe their needs in that variant,
//! [`Firewall::tables`] renders it as nftables tables, and [`edits`] compares these tables with the kernel's tables.
//!
//! netnode owns `inet netnode`, `netdev netnode` (bandwidth limits), `bridge netnode` (`isolation.rs`) and `ip6 netnode`
//! (`direct.rs`). The only change to any other table is one rule in `DOCKER-USER` and two in `FORWARD`. `render.rs` lists
//! the chains with their hooks and purposes.
//!
//! Bridges and ports are elements of sets and maps, so the number of rules doesn't grow with them, and
//! updates are incremental.
//!
//! Administrators save the host's ruleset with `nft list ruleset`, and load it at boot in one transaction with their
//! own rules. `nft` must therefore be able to parse every rule of the host that it prints, and no host chain may depend
//! on an interface. The teardown of the data plane tests checks this.
//!
//! An accept in our table does not override a drop in another. [`probes`] detects such drops and suggests a
//! rule that allows the traffic. That rule is added automatically only for Docker (`engine.rs`).

mod access_host;
mod access_overlay;
mod access_rules;
mod away;
mod balance;
mod bandwidth;
mod barrier;
mod capability;
mod devices;
mod diff;
mod direct;
mod engine;
mod expr;
mod features;
mod flow;
mod flush;
mod forward_policy;
mod frames;
mod hairpin;
mod half_closed;
mod invalid;
mod isolation;
mod localhost;
mod mesh;
mod model;
mod names;
mod others;
mod outbound_only;
mod port_ranges;
mod ports;
mod private_ports;
pub mod probes;
mod render;
mod replies;
mod routed;
mod table;
#[cfg(test)]
mod tests;
mod uplinks;
mod wireguard;

use alloc::{
    boxed::Box,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    vec::Vec,
};
use core::{
    net::{IpAddr, Ipv6Addr, SocketAddr, SocketAddrV4, SocketAddrV6},
    ops::Range,
};

use ipnet::IpNet;
pub use netnode_values::published::{Bind, Front};

pub use access_host::{
    DOCKER_GATEWAY_BRIDGE, DOMAIN_SET_PREFIX, EGRESS_CHAIN_PREFIX, GuardedContainer, HostAccess,
    HostBridge, HostPort, PortHold, domain_set,
};
pub use access_overlay::{
    BridgeTracking, Clients, FIRST_EPHEMERAL_PORT, GroupList, OverlayAccess, OverlayPort, PortMode,
};
pub use access_rules::DeniedPath;
pub use away::refused;
pub use balance::{balanced, slots};
pub use bandwidth::{Bandwidth, Limited};
pub use barrier::{Barrier, MAX_BARRIERS, Opening};
pub use capability::Capability;
pub use diff::{Edit, Edits, edits};
pub use direct::DirectPort;
pub use engine::{ENGINE_COMMENT, ENGINE_PASS, ENGINE_TABLE, ENGINE_USER, UserChain};
pub use expr::{
    Ct, Expr, Header, LINK_NAME, Meta, Refusal, Register, Rule, Target, Verdict, state, status,
};
pub use features::FilterFeature;
pub use flow::Flow;
pub use flush::{ConntrackFlush, PortBackend, RemoteBackends};
pub use forward_policy::{ForwardChain, IPTABLES_FORWARD};
pub use frames::{SOURCE_MASK, SOURCE_PORTS};
pub use hairpin::HairpinPeers;
pub use half_closed::{HALF_CLOSED, HALF_CLOSED_TIMEOUT_S};
pub use mesh::{Mesh, has_entrances, mark};
pub use names::{ROUTED_QUERIES, routers};
pub use others::{Other, Scope};
pub use private_ports::PrivatePorts;
pub use render::encode_link_name;
pub use routed::Routed;
pub use table::{Base, Chain, Elements, Field, Hook, Kind, Layer, Set, Table, Tables};
pub use uplinks::Uplinks;

pub use crate::records::Protocol;
use crate::{
    cow_map::CowMap,
    host::{
        lb::{Balance, Kept},
        links::Netns,
    },
    records::{Family, LinkName, NetworkId},
};

/// The name of our tables.
pub const TABLE: &str = "netnode";

/// The administrator's chain in the host's table. Forwarded packets traverse it first.
pub const USER: &str = "user";

/// The source ports and ping IDs of netnode's own test connections. They are above Linux's default range of client
/// ports, so the server's host can recognise them too.
pub const PROBE_PORTS: Range<u16> = 64_000..64_512;

/// The desired packet filter of one namespace. An empty filter needs no table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Firewall {
    /// The filter of [`Netns::Host`].
    Host(Box<HostFirewall>),
    /// The filter of a [`Netns::Network`], which has no rules other than network policies.
    Overlay(Option<OverlayAccess>),
    /// The filter of a [`Netns::Sandbox`], which belongs to a container or a device gateway.
    Sandbox(SandboxFirewall),
}

/// The desired packet filter of the host's namespace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HostFirewall {
    /// The rules for endpoints that attach the host itself to a network, which are the same as a container's. Its
    /// fields `lacks_timeouts` and `frozen` also apply to all other rules of the host.
    pub sandbox: SandboxFirewall,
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
    /// The addresses in `attached` that may only send replies, and can't open connections.
    pub replies_only: BTreeSet<IpAddr>,
    /// The settings for marking replies from published ports, so that they follow the host's source-based routing
    /// rules.
    pub uplinks: Uplinks,
    /// The links that attach the host itself to a network, each with that network's egress mode. As with bridges,
    /// outside traffic is not forwarded into them, because the host joins the network as a member and not as its
    /// router.
    pub own_links: BTreeMap<LinkName, Egress>,
    /// Published ports of this host, and their backends.
    pub published: BTreeMap<Front, Backs>,
    /// The published ports that stay closed on public addresses.
    pub private: PrivatePorts,
    /// The ports of Docker whose IPv6 clients bypass Docker's proxy, each with its server.
    pub direct: BTreeMap<DirectPort, SocketAddrV6>,
    /// Whether `direct` is still unknown, as just after netnode starts. If so, the installed rules for it are kept.
    pub lacks_direct: bool,
    /// The ports of Docker whose outside IPv6 clients are refused, unless the port is in `direct`.
    pub guarded: BTreeSet<DirectPort>,
    /// The Docker containers that may reach each other's published ports without Docker's proxy.
    pub hairpin: HairpinPeers,
    /// Service ports that are not forwarded because a host process listens on them. Their existing UDP flows are
    /// flushed, so that clients reach that process.
    pub yielded: BTreeSet<Front>,
    /// A host address to which IPv6 replies for `::1` are temporarily sent, because Linux drops packets for `::1` that
    /// arrive on a link. `None` if no published port has an IPv6 backend.
    pub localhost_via: Option<Ipv6Addr>,
    /// For the address of each endpoint behind a bridge, which of its connections through published ports survive a
    /// conntrack flush.
    pub endpoints: BTreeMap<IpAddr, Kept>,
    /// Backends of published ports on other nodes, and the connections to them that are kept.
    pub away: RemoteBackends,
    /// UDP ports of tunnels, which are exempt from conntrack. Tracking is useless, because each direction
    /// uses different ports (RFC 7348, section 5) and the inner connections don't concern the host.
    pub tunnels: BTreeSet<u16>,
    /// The overlays of this host, by VNI, and the tunnel addresses of the other hosts on them.
    pub frames: BTreeMap<u32, BTreeSet<IpAddr>>,
    /// Whether the host lists in `frames` may be incomplete, as just after netnode starts. If so, the kernel keeps
    /// accepting VXLAN packets from the hosts that it already accepts.
    pub lacks_hosts: bool,
    /// The cluster's UDP port for VXLAN. Containers can't send to it from a forged address.
    pub vxlan_port: Option<u16>,
    /// The VNIs of all networks of the cluster. Containers can't send packets with them.
    pub vnis: BTreeSet<u32>,
    /// UDP ports on which packets are neither sent nor accepted without IPsec.
    pub sealed: BTreeSet<u16>,
    /// The routing mesh settings, if this host is attached to the ingress network.
    pub mesh: Option<Mesh>,
    /// If the host should have our WireGuard link, the host's ports that are reachable through it.
    pub wireguard: Option<BTreeSet<(Protocol, u16)>>,
}

/// The desired packet filter of a namespace with endpoints.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SandboxFirewall {
    /// Virtual addresses and their backends, for each network with an endpoint here.
    pub balances: BTreeMap<NetworkId, Balance>,
    /// The pinned addresses of hosts that are away, to which new TCP connections are refused.
    pub away: BTreeSet<IpAddr>,
    /// Gateways that the sandbox sends DNS queries to, and the resolver that answers in their place.
    pub names: BTreeMap<IpAddr, SocketAddr>,
    /// The addresses and prefix lengths of a sandbox whose DNS queries are redirected.
    pub own_addresses: BTreeSet<IpNet>,
    /// Bandwidth limits of the endpoints, by their interfaces.
    pub limits: BTreeMap<LinkName, Limited>,
    /// Whether the sandbox is a [device gateway](crate::devices), which also forwards the connections of devices.
    pub is_device_gateway: bool,
    /// Whether the kernel lacks timeout policies for conntrack.
    pub lacks_timeouts: bool,
    /// The features whose new rules the kernel rejects. Their currently installed rules are kept. Only the reconciler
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

    /// For each IP version in which `self` has no backends, takes the backends of `other`.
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
    /// The rules that only the host has, or `None` in any other namespace.
    pub fn host(&self) -> Option<&HostFirewall> {
        if let Self::Host(host) = self { Some(host) } else { None }
    }

    /// The rules of a sandbox or of the host's own endpoints, or `None` in an overlay's namespace.
    pub fn sandbox(&self) -> Option<&SandboxFirewall> {
        match self {
            Self::Host(host) => Some(&host.sandbox),
            Self::Overlay(_) => None,
            Self::Sandbox(sandbox) => Some(sandbox),
        }
    }

    /// Like [`Self::sandbox`], but mutable.
    pub fn sandbox_mut(&mut self) -> Option<&mut SandboxFirewall> {
        match self {
            Self::Host(host) => Some(&mut host.sandbox),
            Self::Overlay(_) => None,
            Self::Sandbox(sandbox) => Some(sandbox),
        }
    }

    /// Whether no rules are needed.
    pub fn is_empty(&self) -> bool {
        self.is_optional()
            && self.sandbox().is_none_or(|it| it.names.is_empty() && it.away.is_empty())
            && self.host().is_none_or(|host| host.frames.is_empty())
    }

    /// Whether networking still works if this filter can't be installed. For example, the resolver is reachable without
    /// the redirect of DNS queries, and overlays work without the VXLAN anti-spoofing rules.
    pub fn is_optional(&self) -> bool {
        match self {
            Self::Host(host) => host.is_optional(),
            Self::Overlay(access) => !access.as_ref().is_some_and(OverlayAccess::is_enforced),
            Self::Sandbox(sandbox) => sandbox.is_optional(),
        }
    }

    /// Computes the edits that turn the filter `before` into this filter, without reading the kernel's tables.
    /// `generation` is the ruleset's current generation. Returns `None` if a full comparison is required, as it always
    /// is for the host.
    pub fn edits_since(&self, before: &Self, generation: u32) -> Option<Edits> {
        match (before, self) {
            (Self::Overlay(Some(before)), Self::Overlay(Some(now))) => {
                now.edits_since(before, generation)
            }
            (Self::Sandbox(before), Self::Sandbox(now)) => balance::rebalance(before, now),
            _ => None,
        }
    }

    /// Merges in the filter of another driver or network for the same namespace.
    pub(super) fn absorb(&mut self, other: Self) {
        match (self, other) {
            (Self::Host(host), Self::Host(other)) => host.absorb(*other),
            (Self::Overlay(access), Self::Overlay(other)) => *access = access.take().or(other),
            (Self::Sandbox(sandbox), Self::Sandbox(other)) => sandbox.absorb(other),
            _ => debug_assert!(false, "a namespace has packet filters of two kinds"),
        }
    }
}

impl From<HostFirewall> for Firewall {
    fn from(host: HostFirewall) -> Self {
        Self::Host(Box::new(host))
    }
}

impl HostFirewall {
    /// Whether a published port is bound to this node's mesh address, where other nodes forward connections to it.
    pub fn is_entrance(&self, front: &Front) -> bool {
        match (&front.bind, &self.mesh) {
            (Bind::Address(at), Some(mesh)) => mesh.addresses.contains(at),
            _ => false,
        }
    }

    /// IP versions for which published ports have backends.
    pub fn backend_families(&self) -> BTreeSet<Family> {
        let to = self.published.values().flat_map(Backs::iter);
        to.map(|to| Family::of(to.ip())).collect()
    }

    /// Whether any bridge, link or port needs access control.
    fn needs_guards(&self) -> bool {
        !self.bridges.is_empty()
            || !self.own_links.is_empty()
            || !self.published.is_empty()
            || !self.guarded.is_empty()
            || self.mesh.is_some()
    }

    fn is_optional(&self) -> bool {
        !self.needs_guards()
            && self.host_access.is_none()
            && self.wireguard.is_none()
            && self.sealed.is_empty()
            && self.sandbox.is_optional()
    }

    /// Merges in another host filter. If both filters define a bridge or port, the definition in `self` wins.
    fn absorb(&mut self, other: Self) {
        let Self {
            sandbox,
            host_access,
            bridges,
            mut routed,
            isolating,
            isolated_ports,
            mut attached,
            mut replies_only,
            uplinks,
            own_links,
            published,
            private,
            direct,
            lacks_direct,
            guarded,
            hairpin,
            yielded,
            localhost_via,
            mut endpoints,
            away: RemoteBackends { subnets, leads },
            tunnels,
            frames,
            lacks_hosts,
            vxlan_port,
            vnis,
            sealed,
            mesh,
            wireguard,
        } = other;
        self.sandbox.absorb(sandbox);
        self.host_access = self.host_access.take().or(host_access);
        insert_missing(&mut self.bridges, bridges);
        self.routed.append(&mut routed);
        self.isolating.extend(isolating);
        self.isolated_ports.extend(isolated_ports);
        self.attached.append(&mut attached);
        self.replies_only.append(&mut replies_only);
        if self.uplinks.marks.is_empty() {
            self.uplinks = uplinks;
        }
        self.own_links.extend(own_links);
        for (front, backs) in published {
            self.published.entry(front).or_default().absorb(backs);
        }
        if self.private.fronts.is_empty() {
            self.private = private;
        }
        self.direct.extend(direct);
        self.lacks_direct |= lacks_direct;
        self.guarded.extend(guarded);
        self.hairpin.extend(hairpin);
        self.yielded.extend(yielded);
        self.localhost_via = self.localhost_via.or(localhost_via);
        self.endpoints.append(&mut endpoints);
        self.away.subnets.extend(subnets);
        self.away.leads.extend(leads);
        self.tunnels.extend(tunnels);
        self.frames.extend(frames);
        self.lacks_hosts |= lacks_hosts;
        self.vxlan_port = self.vxlan_port.or(vxlan_port);
        self.vnis.extend(vnis);
        self.sealed.extend(sealed);
        self.mesh = self.mesh.take().or(mesh);
        self.wireguard = self.wireguard.take().or(wireguard);
    }
}

impl SandboxFirewall {
    fn has_virtual_addresses(&self) -> bool {
        !self.balances.values().all(Balance::is_empty)
    }

    fn is_optional(&self) -> bool {
        !self.is_device_gateway && self.limits.is_empty() && !self.has_virtual_addresses()
    }

    fn absorb(&mut self, other: Self) {
        let Self {
            balances,
            away,
            names,
            own_addresses,
            limits,
            is_device_gateway,
            lacks_timeouts,
            frozen,
        } = other;
        insert_missing(&mut self.balances, balances);
        self.away.extend(away);
        insert_missing(&mut self.names, names);
        self.own_addresses.extend(own_addresses);
        self.limits.extend(limits);
        self.is_device_gateway |= is_device_gateway;
        self.lacks_timeouts |= lacks_timeouts;
        self.frozen.extend(frozen);
    }
}

/// Inserts the entries of `more` whose keys `map` doesn't have yet.
fn insert_missing<K: Ord, V>(map: &mut BTreeMap<K, V>, more: BTreeMap<K, V>) {
    for (key, value) in more {
        map.entry(key).or_insert(value);
    }
}

/// The desired packet filter of each managed namespace. An empty filter removes our table. Unlisted
/// namespaces are left unchanged.
pub type Wanted = CowMap<Netns, Firewall>;

impl Wanted {
    /// The host's packet filter, if its namespace is listed.
    pub fn host(&self) -> Option<&HostFirewall> {
        self.get(&Netns::Host)?.host()
    }

    /// Like [`Self::host`], but mutable.
    pub fn host_mut(&mut self) -> Option<&mut HostFirewall> {
        if let Firewall::Host(host) = self.get_mut(&Netns::Host)? { Some(host) } else { None }
    }
}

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
