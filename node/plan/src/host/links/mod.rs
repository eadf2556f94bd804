//! Types that describe the desired and observed state of namespaces, links and their entries.
//!
//! Drivers express their desired state in these types, [`reconcile`](super::reconcile) compares it with the
//! kernel's state, and the daemon applies the difference. A link without our mark is never changed or
//! removed.

mod default_route;
mod exit;
mod implied;
mod mark;
mod plug;

use alloc::{
    collections::{BTreeMap, BTreeSet},
    string::String,
};
use core::{fmt, net::IpAddr};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

pub use default_route::default_routes;
pub use exit::{Exit, RECORD_TABLE, REPLY_TABLE};
pub use implied::Implied;
pub use mark::{Mark, NotAMark};
pub use plug::{Interface, Plug, port_name, waiting_name};

use crate::{
    cow_map::CowMap,
    records::{LinkName, Mac, MacvlanMode, NetworkId},
};

/// The name of the loopback interface of every namespace.
pub const LOOPBACK: &str = "lo";
/// The VXLAN device of an overlay.
pub const VXLAN: &str = "vxlan0";

/// The name prefix of our bridges, which lets one firewall rule match all of them and none of Docker's.
pub const BRIDGE_PREFIX: &str = "nn-br";

/// The name prefix of the interfaces of routed networks in the host namespace.
pub const ROUTED_PREFIX: &str = "nn-r";
/// The name prefix of the interfaces through which the host reaches overlays with the `host_access` setting.
pub const HOST_ACCESS_PREFIX: &str = "nn-host";
/// The sandbox path that denotes the host namespace.
pub const HOST: &str = "host";

/// A network namespace.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Netns {
    /// The host namespace, in which netnode runs.
    Host,
    /// A namespace that netnode creates for one network, so that the subnets of different networks may
    /// overlap.
    Network(NetworkId),
    /// A container's namespace, identified by its path and owned by the container runtime.
    Sandbox(String),
}

impl Netns {
    /// Converts a sandbox path to a namespace. [`HOST`] denotes the host namespace.
    pub fn of_sandbox(path: &str) -> Self {
        if path == HOST { Self::Host } else { Self::Sandbox(path.into()) }
    }

    /// Whether this is a container's namespace.
    pub fn is_sandbox(&self) -> bool {
        matches!(self, Self::Sandbox(_))
    }

    /// The path of a container's namespace.
    pub fn sandbox_path(&self) -> Option<&str> {
        if let Self::Sandbox(path) = self { Some(path) } else { None }
    }
}

impl fmt::Display for Netns {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Host => f.write_str("the host namespace"),
            Self::Network(network) => write!(f, "the namespace of network {}", network.short()),
            Self::Sandbox(path) => f.write_str(path),
        }
    }
}

/// Uniquely identifies a network namespace, even among namespaces that no longer exist.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// The host's boot ID, because the kernel reuses cookies after a reboot.
    pub boot: String,
    /// The kernel's cookie of the namespace (`SO_NETNS_COOKIE`).
    pub cookie: u64,
}

/// Where an endpoint of this node is attached.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Attached {
    /// Path of the sandbox's network namespace, or [`HOST`].
    pub netns: String,
    /// Name of the interface in the sandbox.
    pub interface: LinkName,
    /// Whether this endpoint provides the sandbox's default route.
    pub default_route: bool,
    /// Whether a container runtime, rather than netnode, moves the interface into the sandbox and configures
    /// it.
    pub handed_over: bool,
    /// Whether the sandbox is a Docker container, whose default route Docker may change at any time.
    pub beside_docker: bool,
}

impl Attached {
    /// Whether the interface is still in the host namespace, waiting for a container runtime to move it.
    pub fn is_waiting(&self) -> bool {
        is_waiting(self.handed_over, &self.netns)
    }
}

/// Whether an interface in this namespace still has to be moved by a container runtime.
pub(crate) fn is_waiting(handed_over: bool, netns: &str) -> bool {
    handed_over && netns == HOST
}

/// The type of a link. Changing it requires recreating the link.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A Linux bridge.
    Bridge,
    /// A VXLAN tunnel to other hosts. The device has learning disabled, answers ARP and ND from its neighbour
    /// entries, and has its underlay in the host namespace.
    Vxlan {
        /// VXLAN network identifier.
        vni: u32,
        /// UDP port, local and remote.
        port: u16,
        /// This host's tunnel address.
        local: IpAddr,
        /// Whether the tunnel must use privileged UDP source ports. If false, an existing tunnel that an earlier
        /// release created with unprivileged ports is acceptable. New tunnels always use privileged ports.
        low_ports: bool,
    },
    /// The end of a veth pair that we create.
    Veth {
        /// Namespace of the peer end.
        peer_at: Netns,
        /// Name of the peer end.
        peer: LinkName,
    },
    /// The peer end of a veth pair, which is created and removed with the other end.
    VethEnd,
    /// A macvlan device on a link of the host, with a MAC address of its own.
    Macvlan {
        /// The parent interface.
        parent: LinkName,
        /// How macvlan devices on the same parent reach each other.
        mode: MacvlanMode,
    },
    /// An IEEE 802.1Q VLAN on a link of the same namespace.
    Vlan {
        /// The parent interface.
        parent: LinkName,
        /// The VLAN ID, from 1 to 4094.
        id: u16,
    },
}

/// Flags of a bridge port.
#[allow(clippy::struct_excessive_bools, reason = "flags of the kernel, each on its own")]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Port {
    /// Whether the bridge learns source addresses on this port, which may move them from another port.
    pub learning: bool,
    /// Whether frames for unknown addresses are flooded to this port.
    pub flood: bool,
    /// Whether the port is isolated. The bridge forwards no frames between two isolated ports.
    pub isolated: bool,
    /// Whether frames may leave through the port on which they arrived. With `br_netfilter`, an endpoint
    /// needs this to reach its own published port.
    pub hairpin: bool,
}

impl Port {
    /// The kernel's default flags, with learning and flooding enabled.
    pub const LEARNING: Self =
        Self { learning: true, flood: true, isolated: false, hairpin: false };
    /// The flags of a port without MAC learning or flooding. Its static forwarding entries take effect as soon as they
    /// are updated, whereas stale learnt entries would have to age out.
    pub const STATIC: Self =
        Self { learning: false, flood: false, isolated: false, hairpin: false };
}

/// A route of a link.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Route {
    /// Destination; a prefix of length 0 is the default route.
    pub to: IpNet,
    /// Next hop; `None` if the destination is on the link.
    pub via: Option<IpAddr>,
    /// The route with the lowest metric is taken.
    pub metric: u32,
}

/// A kernel setting of one link (Documentation/networking/ip-sysctl.rst).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Setting {
    /// `ipv6/conf/*/disable_ipv6`.
    DisableV6,
    /// `ipv6/conf/*/accept_ra`: 0 on our links, since anybody on them could send a router advertisement.
    AcceptRa,
    /// `ipv6/conf/*/addr_gen_mode`: 1 for a link that needs no link-local address.
    AddrGenMode,
    /// `ipv4/conf/*/forwarding`.
    Forwarding,
    /// `ipv6/conf/*/force_forwarding`: forwards packets that arrive here even if the host as a whole forwards none
    /// (Linux 6.17).
    ForwardingV6,
    /// `ipv4/conf/*/rp_filter`.
    RpFilter,
    /// `ipv4/conf/*/src_valid_mark`: whether `rp_filter` takes a packet's mark into account.
    SrcValidMark,
    /// `ipv4/conf/*/route_localnet`: packets from and to 127.0.0.0/8 may pass here.
    RouteLocalnet,
    /// `bridge-nf-call-iptables`: whether IPv4 frames between ports of a bridge pass the packet filter, for all
    /// bridges of a namespace. Exists only where `br_netfilter` is loaded.
    BridgeFilter,
    /// `bridge-nf-call-ip6tables`: whether bridged IPv6 frames traverse the packet filter.
    BridgeFilterV6,
    /// `bridge-nf-call-arptables`: whether bridged ARP frames traverse the packet filter.
    BridgeFilterArp,
    /// `ipv4/neigh/*/retrans_time_ms`: time between two ARP requests, in milliseconds.
    RetransTime,
    /// `ipv6/neigh/*/retrans_time_ms`: time between two neighbour solicitations, in milliseconds.
    RetransTimeV6,
    /// `ipv4/neigh/*/mcast_solicit`: the number of ARP requests sent before queued packets are dropped.
    McastSolicit,
    /// `ipv6/neigh/*/mcast_solicit`: the number of neighbour solicitations sent before queued packets are
    /// dropped.
    McastSolicitV6,
}

impl Setting {
    /// The kernel's default value, for the settings that netnode changes on an existing link in a container.
    pub fn container_default(self) -> Option<u32> {
        match self {
            Self::AcceptRa => Some(1),
            Self::RetransTime | Self::RetransTimeV6 => Some(1_000),
            Self::McastSolicit | Self::McastSolicitV6 => Some(3),
            _ => None,
        }
    }
}

/// The desired state of a link.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Link {
    /// The network or endpoint that owns the link.
    pub mark: Mark,
    /// The link type.
    pub kind: Kind,
    /// The MAC address, or `None` to let the kernel choose.
    pub mac: Option<Mac>,
    /// The MTU in bytes.
    pub mtu: u32,
    /// The link's master bridge, and its port flags.
    pub port_of: Option<(LinkName, Port)>,
    /// The IP addresses, with their prefix lengths.
    pub addresses: BTreeSet<IpNet>,
    /// The routes in the main table that use this link.
    pub routes: BTreeSet<Route>,
    /// The routes in [`REPLY_TABLE`] and [`RECORD_TABLE`], each with its table.
    pub table_routes: BTreeSet<(u32, Route)>,
    /// The desired sysctl values of the link.
    pub settings: BTreeMap<Setting, u32>,
    /// VXLAN forwarding entries, from a MAC address to the tunnel address of its host.
    pub fdb_remote: CowMap<Mac, IpAddr>,
    /// Bridge forwarding entries: MAC addresses behind this port.
    pub fdb_local: CowMap<Mac, ()>,
    /// Neighbour entries.
    pub neighbours: CowMap<IpAddr, Mac>,
    /// Whether the forwarding and neighbour entries are still incomplete. If so, unlisted entries in the
    /// kernel are kept.
    pub partial: bool,
    /// Whether a container runtime, rather than netnode, moves this end of a veth pair into the sandbox and configures
    /// it. netnode neither recreates nor removes this end while the other end exists.
    pub handed_over: bool,
    /// Whether the link must not be brought up yet.
    pub stays_down: bool,
}

impl Link {
    /// The namespace and name of the other end, if creating this link creates a veth pair.
    pub fn veth_peer(&self) -> Option<(&Netns, &LinkName)> {
        if let Kind::Veth { peer_at, peer } = &self.kind { Some((peer_at, peer)) } else { None }
    }

    /// Creates a link without addresses, routes, settings or forwarding entries.
    pub fn new(mark: Mark, kind: Kind, mtu: u32) -> Self {
        Self {
            mark,
            kind,
            mac: None,
            mtu,
            port_of: None,
            addresses: BTreeSet::new(),
            routes: BTreeSet::new(),
            table_routes: BTreeSet::new(),
            settings: BTreeMap::new(),
            fdb_remote: CowMap::new(),
            fdb_local: CowMap::new(),
            neighbours: CowMap::new(),
            partial: false,
            handed_over: false,
            stays_down: false,
        }
    }

    /// Sets the desired value of a sysctl.
    #[must_use]
    pub fn with(mut self, setting: Setting, value: u32) -> Self {
        self.settings.insert(setting, value);
        self
    }
}

/// A link as read from the kernel. For foreign links, only the name, index and state are filled in.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SeenLink {
    /// The link's owner, or `None` if netnode doesn't manage the link.
    pub mark: Option<Mark>,
    /// The interface index.
    pub index: u32,
    /// The link type, or `None` for types and variants that netnode never creates.
    pub kind: Option<Kind>,
    /// Whether the link is up.
    pub up: bool,
    /// The MAC address.
    pub mac: Option<Mac>,
    /// The MTU in bytes.
    pub mtu: u32,
    /// The link's master bridge, and its port flags.
    pub port_of: Option<(LinkName, Port)>,
    /// The IP addresses, and whether netnode added each.
    pub addresses: BTreeMap<IpNet, bool>,
    /// The routes that netnode added on this link, in the main table.
    pub routes: BTreeSet<Route>,
    /// The routes in [`REPLY_TABLE`] and [`RECORD_TABLE`], each with its table.
    pub table_routes: BTreeSet<(u32, Route)>,
    /// Kernel-generated routes and addresses that are missing.
    pub lost: BTreeSet<Implied>,
    /// The values of the settings that this kernel supports.
    pub settings: BTreeMap<Setting, u32>,
    /// VXLAN forwarding entries, and whether each is ours.
    pub fdb_remote: BTreeMap<Mac, (IpAddr, bool)>,
    /// Our bridge forwarding entries for this port.
    pub fdb_local: BTreeSet<Mac>,
    /// Permanent neighbour entries, and whether each is ours.
    pub neighbours: BTreeMap<IpAddr, (Mac, bool)>,
}

/// The desired links of each managed namespace. A sandbox that is listed without links is cleaned up.
pub type Wanted = CowMap<Netns, Links>;

/// The desired links of one namespace.
pub type Links = CowMap<LinkName, Link>;

/// The observed links. A namespace that is not listed does not exist.
pub type Seen = BTreeMap<Netns, BTreeMap<LinkName, SeenLink>>;
