//! The vocabulary for links, namespaces and their entries, both wanted and present.
//!
//! Every driver describes in it what it wants, [`reconcile`](super::reconcile) compares that with what was read back, and one applier
//! carries out the difference. A link without our mark is never changed or removed.

mod default_route;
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
pub use implied::Implied;
pub use mark::{Mark, NotAMark};
pub use plug::{Interface, Plug, port_name, waiting_name};

use crate::{
    cow_map::CowMap,
    records::{LinkName, Mac, MacvlanMode, NetworkId},
};

/// The name of the loopback interface of every namespace.
pub const LOOPBACK: &str = "lo";

/// The names of bridges begin with this, so that one firewall rule covers them all, and none of Docker's.
pub const BRIDGE_PREFIX: &str = "nn-br";

/// Stands for the host's own namespace where the path of a sandbox's is expected.
pub const HOST: &str = "host";

/// A network namespace.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Netns {
    /// The host's own, in which netnode runs.
    Host,
    /// A network's, created by us, so that subnets of two networks may overlap.
    Network(NetworkId),
    /// A container's, by its path. It belongs to the container runtime.
    Sandbox(String),
}

impl Netns {
    /// The namespace at a sandbox's path; [`HOST`] is the host's own.
    pub fn of_sandbox(path: &str) -> Self {
        if path == HOST { Self::Host } else { Self::Sandbox(path.into()) }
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

/// Tells a network namespace from all others, past ones included.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// The host's boot id: after a reboot the kernel gives the same cookies again.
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
    /// Whether the sandbox's default route leads over this endpoint.
    pub default_route: bool,
    /// A container runtime moves the interface into the sandbox, and sets it up.
    pub handed_over: bool,
    /// It is a Docker container, whose default route Docker changes at any time.
    pub beside_docker: bool,
}

impl Attached {
    /// Whether the interface waits on the host for a container runtime.
    pub fn is_waiting(&self) -> bool {
        is_waiting(self.handed_over, &self.netns)
    }
}

/// Whether an interface in this namespace still has to be moved by a container runtime.
pub(crate) fn is_waiting(handed_over: bool, netns: &str) -> bool {
    handed_over && netns == HOST
}

/// The kind of a link. It can't be changed: another kind needs another link.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Connects its ports.
    Bridge,
    /// Tunnels to other hosts. The device learns nothing, answers ARP and ND from its neighbour entries, and has its
    /// underlay in the host's namespace.
    Vxlan {
        /// VXLAN network identifier.
        vni: u32,
        /// UDP port, local and remote.
        port: u16,
        /// This host's tunnel address.
        local: IpAddr,
        /// Whether it has to send from ports that users can't bind. New ones do, those of earlier releases don't.
        low_ports: bool,
    },
    /// The end of a veth pair that we create.
    Veth {
        /// Namespace of the peer end.
        peer_at: Netns,
        /// Name of the peer end.
        peer: LinkName,
    },
    /// The peer end of a veth pair, which comes and goes with the other.
    VethEnd,
    /// A macvlan device on a link of the host, with a hardware address of its own.
    Macvlan {
        /// The link below it.
        parent: LinkName,
        /// How macvlan devices on the same parent reach each other.
        mode: MacvlanMode,
    },
    /// An IEEE 802.1Q VLAN on a link of the same namespace.
    Vlan {
        /// The link below it.
        parent: LinkName,
        /// 1 to 4094.
        id: u16,
    },
}

/// Flags of a bridge port.
#[allow(clippy::struct_excessive_bools, reason = "flags of the kernel, each on its own")]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Port {
    /// Source addresses seen behind it are learnt, and may move here from another port.
    pub learning: bool,
    /// Frames for unknown addresses go out here, too.
    pub flood: bool,
    /// Nothing passes between two isolated ports.
    pub isolated: bool,
    /// Frames may leave by the port that they came in by. Where `br_netfilter` is loaded, an endpoint's traffic to
    /// itself through a published port takes that way.
    pub hairpin: bool,
}

impl Port {
    /// The kernel's default.
    pub const LEARNING: Self =
        Self { learning: true, flood: true, isolated: false, hairpin: false };
    /// Forwarding entries are set by us and none is learnt: right within one update, never by ageing.
    pub const STATIC: Self =
        Self { learning: false, flood: false, isolated: false, hairpin: false };
}

/// A route in the main table of a namespace.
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
    /// `bridge-nf-call-ip6tables`: the same for IPv6.
    BridgeFilterV6,
    /// `bridge-nf-call-arptables`: the same for ARP.
    BridgeFilterArp,
    /// `ipv4/neigh/*/retrans_time_ms`: time between two ARP requests, in milliseconds.
    RetransTime,
    /// `ipv6/neigh/*/retrans_time_ms`: the same for neighbour solicitations.
    RetransTimeV6,
    /// `ipv4/neigh/*/mcast_solicit`: ARP requests until waiting packets are dropped.
    McastSolicit,
    /// `ipv6/neigh/*/mcast_solicit`: the same for neighbour solicitations.
    McastSolicitV6,
}

/// A wanted link. It is always set up.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Link {
    /// Its owner.
    pub mark: Mark,
    /// Its kind.
    pub kind: Kind,
    /// Its hardware address; the kernel's choice if not set.
    pub mac: Option<Mac>,
    /// Its MTU, in bytes.
    pub mtu: u32,
    /// The bridge that it is a port of, and the port's flags.
    pub port_of: Option<(LinkName, Port)>,
    /// Its addresses, each with the prefix length of its subnet.
    pub addresses: BTreeSet<IpNet>,
    /// Routes over it.
    pub routes: BTreeSet<Route>,
    /// Kernel settings.
    pub settings: BTreeMap<Setting, u32>,
    /// VXLAN forwarding entries: the tunnel address of the host behind which a hardware address is.
    pub fdb_remote: BTreeMap<Mac, IpAddr>,
    /// Bridge forwarding entries: hardware addresses behind this port.
    pub fdb_local: BTreeSet<Mac>,
    /// Neighbour entries.
    pub neighbours: BTreeMap<IpAddr, Mac>,
    /// Forwarding and neighbour entries are not all known yet: present ones stay even if they are not listed.
    pub partial: bool,
    /// A container runtime moves this end of a veth pair between namespaces, and sets it up. As long as the other end is
    /// there, this one is neither missed nor removed.
    pub handed_over: bool,
}

impl Link {
    /// A link with its kind and MTU, and nothing else.
    pub fn new(mark: Mark, kind: Kind, mtu: u32) -> Self {
        Self {
            mark,
            kind,
            mac: None,
            mtu,
            port_of: None,
            addresses: BTreeSet::new(),
            routes: BTreeSet::new(),
            settings: BTreeMap::new(),
            fdb_remote: BTreeMap::new(),
            fdb_local: BTreeSet::new(),
            neighbours: BTreeMap::new(),
            partial: false,
            handed_over: false,
        }
    }

    /// Adds a setting.
    #[must_use]
    pub fn with(mut self, setting: Setting, value: u32) -> Self {
        self.settings.insert(setting, value);
        self
    }
}

/// A link as read back. Of foreign links only the name, the index and the state are filled in.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SeenLink {
    /// Its owner; `None` if the link is foreign.
    pub mark: Option<Mark>,
    /// Its interface index.
    pub index: u32,
    /// Its kind; `None` for kinds and variants that we never create.
    pub kind: Option<Kind>,
    /// Whether it is up.
    pub up: bool,
    /// Its hardware address.
    pub mac: Option<Mac>,
    /// Its MTU, in bytes.
    pub mtu: u32,
    /// The bridge that it is a port of, and the port's flags.
    pub port_of: Option<(LinkName, Port)>,
    /// Its addresses, and whether each is ours.
    pub addresses: BTreeMap<IpNet, bool>,
    /// Our routes over it.
    pub routes: BTreeSet<Route>,
    /// Routes and addresses of the kernel's making that it should have, and lacks.
    pub lost: BTreeSet<Implied>,
    /// Settings that this kernel has.
    pub settings: BTreeMap<Setting, u32>,
    /// VXLAN forwarding entries, and whether each is ours.
    pub fdb_remote: BTreeMap<Mac, (IpAddr, bool)>,
    /// Our bridge forwarding entries for this port.
    pub fdb_local: BTreeSet<Mac>,
    /// Permanent neighbour entries, and whether each is ours.
    pub neighbours: BTreeMap<IpAddr, (Mac, bool)>,
}

/// The wanted links by name, for each namespace that we manage. A sandbox without links is one that we clean up.
pub type Wanted = CowMap<Netns, Links>;

/// The wanted links of one namespace.
pub type Links = CowMap<LinkName, Link>;

/// The present links. A namespace that is not listed does not exist.
pub type Seen = BTreeMap<Netns, BTreeMap<LinkName, SeenLink>>;
