//! The definition of a network: the row from which every node builds the same network.

use alloc::{
    collections::BTreeMap,
    string::{String, ToString},
    vec::Vec,
};

use ipnet::IpNet;
use netdb_gossip_core::identity::Name;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{Driver, LinkName, Record, Subnet, SubnetError};

/// Name of the network that gives endpoints of overlays access to the outside, as Docker's `docker_gwbridge` does.
/// Create it yourself beforehand to configure it.
pub const GATEWAY: &str = "netnode_gwbridge";
/// Name of the network over which nodes forward external connections to each other, as in Docker.
pub const INGRESS: &str = "ingress";
/// The label that names a network's external driver, and the prefix of the labels that store the driver's
/// options.
pub const PROGRAM_LABEL: &str = "netnode.program";
/// The label that stores the `routed` option. Earlier releases preserve labels when they rewrite a network's
/// row, but would drop a new field.
pub const ROUTED_LABEL: &str = "netnode.routed";
/// The label that stores the `isolate` option.
pub const ISOLATE_LABEL: &str = "netnode.isolate";
/// Maximum number of subnets of a network.
pub const MAX_SUBNETS: usize = 16;
/// Maximum number of labels of a network or a service.
pub const MAX_LABELS: usize = 64;
/// Maximum length of a label's key and of its value, in bytes.
pub const MAX_LABEL: usize = 256;
/// The minimum MTU for IPv4 (RFC 791), in bytes.
pub const MIN_MTU: u32 = 68;
/// The minimum MTU for IPv6 (RFC 8200, section 5), in bytes.
pub const MIN_MTU_V6: u32 = 1280;
/// The maximum size of an IP packet, in bytes.
pub const MAX_MTU: u32 = 65_535;
/// The highest VXLAN network identifier: 24 bits (RFC 7348, section 5).
pub const MAX_VNI: u32 = 0x00ff_ffff;
/// The highest ID of an IEEE 802.1Q VLAN; 4095 is reserved, 0 means none.
const MAX_VLAN: u16 = 4094;

/// How macvlan endpoints on one parent reach each other.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
// The text form.
#[derive(strum::Display)]
#[strum(serialize_all = "lowercase")]
pub enum MacvlanMode {
    /// Endpoints communicate directly.
    #[default]
    Bridge,
    /// Endpoints are isolated from each other.
    Private,
    /// Frames go through the external switch, which must support hairpin forwarding.
    Vepa,
}

/// A host's interface, and the VLAN on it if there is one: `eth0`, `eth0.41`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Parent {
    /// The full interface name from the `parent` option.
    pub name: LinkName,
    /// The underlying interface and the VLAN ID, if the name has a VLAN suffix.
    pub vlan: Option<(LinkName, u16)>,
}

impl Parent {
    /// Parses `NAME` or `NAME.VLAN`.
    ///
    /// # Errors
    /// [`NetworkError::Parent`] for any other text.
    pub fn new(text: &str) -> Result<Self, NetworkError> {
        let bad = || NetworkError::Parent(text.into());
        let name = LinkName::new(text).map_err(|_| bad())?;
        let Some((below, id)) = text.rsplit_once('.') else { return Ok(Self { name, vlan: None }) };
        let id = id.parse().ok().filter(|id| (1..=MAX_VLAN).contains(id)).ok_or_else(bad)?;
        let below = LinkName::new(below).map_err(|_| bad())?;
        Ok(Self { name, vlan: Some((below, id)) })
    }
}

/// The settings of a network other than its subnets.
#[allow(clippy::struct_excessive_bools, reason = "options, each on its own")]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkOptions {
    /// The MTU in bytes. Defaults to the largest MTU that every node's underlay supports.
    pub mtu: Option<u32>,
    /// VXLAN network identifier of an overlay.
    pub vni: Option<u32>,
    /// Whether packets between hosts are encrypted.
    pub encrypted: bool,
    /// Whether the routing mesh replaces the client's address with the node's when forwarding between nodes.
    /// Applies only to the ingress network.
    pub masquerade: bool,
    /// Whether endpoints have no access to the outside.
    pub internal: bool,
    /// Whether standalone endpoints may attach, in addition to service backends.
    pub attachable: bool,
    /// The parent interface of a macvlan.
    pub parent: Option<Parent>,
    /// How a macvlan's endpoints reach each other.
    pub mode: MacvlanMode,
    /// User-defined labels.
    pub labels: BTreeMap<String, String>,
}

impl NetworkOptions {
    /// Whether all containers accept only the connections that a rule allows.
    pub fn is_isolated(&self) -> bool {
        self.labels.get(ISOLATE_LABEL).is_some_and(|value| value == "true")
    }

    /// Whether the hosts route all traffic of this overlay's containers.
    pub fn is_routed(&self) -> bool {
        self.labels.get(ROUTED_LABEL).is_some_and(|value| value == "true")
    }
}

/// The definition of a network. The row's key is the network's ID.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct NetworkRecord {
    /// The network's name. If two networks have the same name, the older network wins.
    pub name: Name,
    /// The driver that implements the network.
    #[serde(serialize_with = "Driver::serialize_stored")]
    pub driver: Driver,
    /// At most [`MAX_SUBNETS`] non-overlapping subnets.
    pub subnets: Vec<Subnet>,
    /// Driver options, flags and labels.
    pub options: NetworkOptions,
    /// The creation time, in microseconds since the Unix epoch by cluster time.
    pub created_us: u64,
}

/// The reason why a network is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NetworkError {
    /// There are more than [`MAX_SUBNETS`] subnets.
    #[error("too many subnets: {0} (maximum {MAX_SUBNETS})")]
    TooManySubnets(usize),
    /// The driver requires a subnet, but none was specified.
    #[error("the {0} driver requires a subnet")]
    NoSubnet(Driver),
    /// A subnet was specified for a driver that assigns no addresses.
    #[error("the {0} driver does not support subnets")]
    UselessSubnet(Driver),
    /// A subnet is invalid.
    #[error(transparent)]
    Subnet(#[from] SubnetError),
    /// Two subnets share addresses.
    #[error("subnets {0} and {1} overlap")]
    Overlap(IpNet, IpNet),
    /// The MTU is out of range.
    #[error("invalid MTU {mtu}: must be between {least} and {MAX_MTU}{why}", why = if *.least == MIN_MTU_V6 { " for an IPv6 network" } else { "" })]
    Mtu {
        /// The requested MTU.
        mtu: u32,
        /// The minimum MTU for the network's address families.
        least: u32,
    },
    /// The VNI exceeds 24 bits or is 0, which the kernel treats as a wildcard.
    #[error("invalid VNI {0}: must be between 1 and {MAX_VNI}")]
    Vni(u32),
    /// The option belongs to another driver.
    #[error("the {driver} driver does not support the {option} option")]
    Meaningless {
        /// The option's name.
        option: &'static str,
        /// The network's driver.
        driver: Driver,
    },
    /// The parent is neither an interface name nor a VLAN subinterface.
    #[error(
        "invalid parent {0:?}: expected an interface name, or INTERFACE.VLAN with a VLAN ID between 1 and 4094"
    )]
    Parent(String),
    /// The labels exceed [`MAX_LABELS`] or [`MAX_LABEL`].
    #[error("a network can have at most {MAX_LABELS} labels of up to {MAX_LABEL} bytes each")]
    Labels,
}

impl Serialize for NetworkRecord {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        Self::serialize(self, to)
    }
}

impl<'de> Deserialize<'de> for NetworkRecord {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        Self::deserialize(from).map(Self::with_program)
    }
}

impl NetworkRecord {
    /// The name of the external driver, if the network uses an external driver.
    pub fn program(&self) -> Option<&str> {
        let parent = self.options.parent.as_ref()?.name.as_str();
        self.options.labels.get(PROGRAM_LABEL).map(String::as_str).filter(|name| *name == parent)
    }

    /// The display name of the built-in or external driver.
    pub fn driver_name(&self) -> String {
        self.program().map_or_else(|| self.driver.to_string(), Into::into)
    }

    /// Restores [`Driver::Program`] for an external driver's network, which is stored as a macvlan.
    pub(crate) fn with_program(self) -> Self {
        let is_program = self.driver == Driver::Macvlan && self.program().is_some();
        if is_program { Self { driver: Driver::Program, ..self } } else { self }
    }

    /// Whether this is a [routed overlay](crate::host::routed).
    pub fn is_routed(&self) -> bool {
        self.driver.is_tunnelled() && self.options.is_routed()
    }

    /// Whether the host has routes to the network's subnets, and is their gateway.
    pub fn has_host_gateway(&self) -> bool {
        self.driver.is_bridge() || self.is_routed()
    }

    /// Whether containers need a second interface, on the gateway bridge, to reach other networks.
    pub fn needs_gateway_link(&self) -> bool {
        self.driver.is_tunnelled() && !self.is_routed()
    }

    /// The MTU for traffic that leaves this network through the gateway, which is the network's `mtu` option if that is
    /// set. Returns `None` for internal networks, and for networks that are directly on the LAN.
    pub fn exit_mtu(&self) -> Option<u32> {
        self.options.mtu.filter(|_| !self.options.internal && !self.driver.is_on_wire())
    }

    /// Whether netnode can enforce network policies on this network.
    pub fn supports_policies(&self) -> bool {
        self.needs_gateway_link() && self.name.as_str() != INGRESS
    }

    /// Whether the network has an IPv6 subnet.
    pub fn has_v6(&self) -> bool {
        self.subnets.iter().any(|subnet| subnet.prefix.addr().is_ipv6())
    }

    fn check_subnets(&self) -> Result<(), NetworkError> {
        let addressed = self.driver.has_subnets();
        match self.subnets.len() {
            0 if addressed => return Err(NetworkError::NoSubnet(self.driver)),
            1.. if !addressed => return Err(NetworkError::UselessSubnet(self.driver)),
            count if count > MAX_SUBNETS => return Err(NetworkError::TooManySubnets(count)),
            _ => {}
        }
        for (index, subnet) in self.subnets.iter().enumerate() {
            subnet.check()?;
            if let Some(other) =
                self.subnets.iter().take(index).find(|other| other.overlaps(subnet))
            {
                return Err(NetworkError::Overlap(other.prefix, subnet.prefix));
            }
        }
        Ok(())
    }

    fn check_options(&self) -> Result<(), NetworkError> {
        let NetworkOptions { mtu, vni, parent, labels, encrypted, mode, .. } = &self.options;
        let masquerade = self.options.masquerade;
        let least = if self.has_v6() { MIN_MTU_V6 } else { MIN_MTU };
        if let Some(mtu) = mtu.filter(|mtu| !(least..=MAX_MTU).contains(mtu)) {
            return Err(NetworkError::Mtu { mtu, least });
        }
        if let Some(vni) = vni.filter(|vni| !(1..=MAX_VNI).contains(vni)) {
            return Err(NetworkError::Vni(vni));
        }
        if let Some(parent) = parent
            && Parent::new(parent.name.as_str()).as_ref() != Ok(parent)
        {
            return Err(NetworkError::Parent(parent.name.as_str().into()));
        }
        let driver = self.driver.stored_form();
        let options = [
            ("vni", vni.is_some(), driver.is_tunnelled()),
            ("encrypted", *encrypted, driver.is_tunnelled()),
            ("masquerade", masquerade, driver.is_tunnelled()),
            ("parent", parent.is_some(), driver.needs_parent()),
            ("macvlan_mode", *mode != MacvlanMode::default(), driver == Driver::Macvlan),
        ];
        for (option, is_set, is_known) in options {
            if is_set && !is_known {
                return Err(NetworkError::Meaningless { option, driver: self.driver });
            }
        }
        if labels_fit(labels) { Ok(()) } else { Err(NetworkError::Labels) }
    }
}

/// Whether the labels are within [`MAX_LABELS`] and [`MAX_LABEL`].
pub(super) fn labels_fit(labels: &BTreeMap<String, String>) -> bool {
    let fits = |label: &String| label.len() <= MAX_LABEL;
    labels.len() <= MAX_LABELS && labels.iter().all(|(key, value)| fits(key) && fits(value))
}

impl Record for NetworkRecord {
    type Error = NetworkError;

    fn check(&self) -> Result<(), NetworkError> {
        self.check_subnets()?;
        self.check_options()
    }
}
