//! Network drivers and their capabilities. Other modules query a capability instead of matching on the
//! driver.

use alloc::string::ToString;
use core::str::FromStr;

use serde::{Deserialize, Serialize, Serializer};
use strum::{Display, EnumString};

use crate::UnknownValue;

/// The driver that implements a network.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Display)]
#[strum(serialize_all = "lowercase")]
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
    /// An external driver, which the network's record names. It is stored as a macvlan with a label.
    #[serde(skip)]
    #[strum(to_string = "external")]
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
    #[must_use]
    pub fn stored_form(self) -> Self {
        if self == Self::Program { Self::Macvlan } else { self }
    }

    /// Serialises the [stored form](Self::stored_form).
    pub fn serialize_stored<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        self.stored_form().serialize(to)
    }
}

/// Parses the name of a built-in driver.
impl FromStr for Driver {
    type Err = UnknownValue;

    fn from_str(text: &str) -> Result<Self, UnknownValue> {
        let expected = "overlay, bridge, macvlan, host, none, or the name of an external driver running on this host";
        let found = Self::BUILT_IN.into_iter().find(|driver| driver.to_string() == text);
        found.ok_or_else(|| UnknownValue(expected.into()))
    }
}

/// The extent of a network. Docker calls these scopes `swarm` and `local`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Display, EnumString)]
#[strum(serialize_all = "lowercase", parse_err_ty = UnknownValue, parse_err_fn = unknown_scope)]
pub enum Scope {
    /// On every node of the cluster.
    #[strum(to_string = "cluster", serialize = "swarm")]
    Cluster,
    /// On a single host, which allocates the addresses independently.
    Local,
}

fn unknown_scope(_text: &str) -> UnknownValue {
    UnknownValue("cluster (or swarm) or local".into())
}
