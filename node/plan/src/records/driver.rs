//! Network drivers and their capabilities. Other modules query a capability instead of matching on the
//! driver.

use core::fmt;

use serde::{Deserialize, Serialize, Serializer};

/// The driver that implements a network.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Driver {
    /// VXLAN between hosts.
    Overlay,
    /// A Linux bridge on a single host.
    Bridge,
    /// Subinterfaces of a host interface, each with its own MAC address.
    Macvlan,
    /// The host's own namespace.
    Host,
    /// Only the loopback interface.
    None,
    /// An external driver, named by [`NetworkRecord::program`](super::NetworkRecord::program). It is stored
    /// as a macvlan with a label.
    #[serde(skip)]
    Program,
}

impl Driver {
    /// The drivers that netnode implements itself.
    pub const BUILT_IN: [Self; 5] =
        [Self::Overlay, Self::Bridge, Self::Macvlan, Self::Host, Self::None];

    /// Whether endpoints are assigned addresses.
    pub fn has_subnets(self) -> bool {
        !matches!(self, Self::Host | Self::None)
    }

    /// Whether packets are tunnelled between hosts. Containers then reach the outside through the host's
    /// gateway.
    pub fn is_tunnelled(self) -> bool {
        self == Self::Overlay
    }

    /// Whether the network is a bridge in the host namespace.
    pub fn is_bridge(self) -> bool {
        self == Self::Bridge
    }

    /// Whether endpoints are directly on the hosts' LAN, and share its address space.
    pub fn is_on_wire(self) -> bool {
        matches!(self, Self::Macvlan | Self::Program)
    }

    /// Whether netnode creates the interfaces on the host interface named by the `parent` option.
    pub fn needs_parent(self) -> bool {
        self == Self::Macvlan
    }

    /// Whether host ports can be forwarded to endpoints.
    pub fn publishes_ports(self) -> bool {
        self.is_tunnelled() || self.is_bridge()
    }

    /// The driver as encoded in a network's row, where an external driver is stored as macvlan.
    pub(super) fn stored_form(self) -> Self {
        if self == Self::Program { Self::Macvlan } else { self }
    }

    #[allow(clippy::trivially_copy_pass_by_ref, reason = "serde's signature")]
    pub(super) fn serialize_stored<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        self.stored_form().serialize(to)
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
