//! The drivers of networks, and what each can do. Other modules ask for a property, and don't match on the driver.

use core::fmt;

use serde::{Deserialize, Serialize, Serializer};

/// The driver that implements a network.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Driver {
    /// VXLAN between hosts.
    Overlay,
    /// One host's bridge.
    Bridge,
    /// Interfaces with hardware addresses of their own, on an interface of the host.
    Macvlan,
    /// The host's own namespace.
    Host,
    /// Nothing but loopback.
    None,
    /// A program outside of netnode, named by [`NetworkRecord::program`](super::NetworkRecord::program). Rows have it as a
    /// macvlan with a label.
    #[serde(skip)]
    Program,
}

impl Driver {
    /// The drivers that people choose by their names.
    pub const BUILT_IN: [Self; 5] =
        [Self::Overlay, Self::Bridge, Self::Macvlan, Self::Host, Self::None];

    /// Whether its endpoints have addresses.
    pub fn has_subnets(self) -> bool {
        !matches!(self, Self::Host | Self::None)
    }

    /// Whether its packets go through tunnels between hosts. Its containers get out by the host's gateway.
    pub fn is_tunnelled(self) -> bool {
        self == Self::Overlay
    }

    /// Whether the host has routes to its subnets, and is their gateway.
    pub fn is_routed(self) -> bool {
        self == Self::Bridge
    }

    /// Whether its endpoints are on a LAN beside the hosts, whose addresses they share.
    pub fn is_on_wire(self) -> bool {
        matches!(self, Self::Macvlan | Self::Program)
    }

    /// Whether netnode makes its interfaces on one of the host, which the option `parent` names.
    pub fn needs_parent(self) -> bool {
        self == Self::Macvlan
    }

    /// Whether ports of the host can lead to its endpoints.
    pub fn publishes_ports(self) -> bool {
        self.is_tunnelled() || self.is_routed()
    }

    /// The driver as rows have it.
    pub(super) fn stored(self) -> Self {
        if self == Self::Program { Self::Macvlan } else { self }
    }

    #[allow(clippy::trivially_copy_pass_by_ref, reason = "serde's signature")]
    pub(super) fn serialize_stored<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        self.stored().serialize(to)
    }
}

impl fmt::Display for Driver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Overlay => "overlay",
            Self::Bridge => "bridge",
            Self::Macvlan => "macvlan",
            Self::Host => "host",
            Self::None => "none",
            Self::Program => "external",
        })
    }
}
