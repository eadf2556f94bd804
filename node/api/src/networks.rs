//! Request and response types for networks. As in libnetwork, a network has a driver, subnets and options.

mod differences;

use std::collections::BTreeMap;

use ipnet::IpNet;
use netnode_values::{Driver, Scope};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub use crate::error::Resource;
use crate::{endpoints::Endpoint, ipam::SpaceUsage, node::Who};

/// The label of networks and services that were created through Docker, and are removed when no host uses them.
pub const DOCKER_LABEL: &str = netnode_values::DOCKER_LABEL;
/// The cluster-wide table in which Podman hosts register their use of networks that were created through Docker. The
/// key is `NETWORK_ID/NODE_ID`.
pub const PODMAN_CLAIMS_TABLE: &str = "podman-networks";

/// Among the subnets of a new cluster network, asks for an automatic IPv4 subnet next to a specified IPv6 subnet.
pub const ANY_IPV4_SUBNET: &str = "0.0.0.0/0";

/// Whether netnode can drop an option of Docker's bridge without changing who can reach whom.
pub fn is_ignored_option(name: &str, value: &str) -> bool {
    match name.strip_prefix("com.docker.network.").unwrap_or_default() {
        // Docker applies the first two itself.
        "enable_ipv4" | "enable_ipv6" | "bridge.name" | "bridge.default_bridge" => true,
        "bridge.enable_icc" | "bridge.enable_ip_masquerade" => is_on(value),
        "bridge.host_binding_ipv4" => value == "0.0.0.0",
        "bridge.gateway_mode_ipv4" | "bridge.gateway_mode_ipv6" => value == "nat",
        _ => false,
    }
}

/// Whether Docker reads the value of an option as true.
pub(crate) fn is_on(value: &str) -> bool {
    ["true", "t", "1"].contains(&value.to_ascii_lowercase().as_str())
}

/// A request to create a network. The fields correspond to the options of `docker network create`.
#[allow(clippy::struct_excessive_bools, reason = "options, each on its own")]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CreateNetwork {
    /// The name of the network.
    pub name: String,
    /// The network driver, such as `overlay`, `bridge`, `macvlan`, `host` or `none`. Defaults to `overlay`.
    #[serde(default)]
    pub driver: String,
    /// Where the network exists: `cluster` (or `swarm`) for all hosts, or `local` for this host only. Defaults to
    /// `local` for bridge networks and to `cluster` otherwise.
    #[serde(default)]
    pub scope: Option<String>,
    /// The subnets, in CIDR notation. If none is specified, a subnet is allocated automatically.
    #[serde(default)]
    pub subnets: Vec<String>,
    /// The ranges to allocate endpoint addresses from, in CIDR notation. Each subnet can have one range.
    #[serde(default)]
    pub ip_ranges: Vec<String>,
    /// The gateway addresses, at most one per subnet. Defaults to the first free address of each subnet.
    #[serde(default)]
    pub gateways: Vec<String>,
    /// Addresses that are reserved for other devices, keyed by name.
    #[serde(default)]
    pub aux_addresses: BTreeMap<String, String>,
    /// The driver's options.
    #[serde(default)]
    pub options: BTreeMap<String, String>,
    /// Also allocate an IPv6 subnet if none is specified.
    #[serde(default)]
    pub ipv6: bool,
    /// Whether to block external connectivity for the network.
    #[serde(default)]
    pub internal: bool,
    /// Whether standalone containers may attach to the network, as with Docker's `--attachable`.
    #[serde(default)]
    pub attachable: bool,
    /// The labels to set on the network.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// If a network with this name already exists, return it unchanged instead of failing.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub or_existing: bool,
    /// With `or_existing`, fail if the existing network differs from this request. Labels, `attachable` and omitted
    /// fields are not compared. The driver option `isolate` is not compared either, but is applied to the existing
    /// network.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub compare: bool,
}

impl CreateNetwork {
    /// The driver, if the request names a built-in driver.
    pub fn driver(&self) -> Option<Driver> {
        self.driver.parse().ok()
    }
}

/// Query parameters for removing a network.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct RemoveNetwork {
    /// Remove the network even if unreachable hosts may have endpoints on it. Those endpoints lose connectivity.
    pub force: bool,
    /// Remove the network even if WireGuard devices have access to it. The devices regain access through a network
    /// whose `netnode.replaces` label has the same value as on this network. If this network has no such label, the
    /// value must be this network's ID.
    pub keep_devices: bool,
    /// Why the network is removed.
    pub intent: RemovalIntent,
}

/// Why a network is removed. With any intent but `requested`, the network must have been created through Docker, no
/// host's Docker or Podman may use it, and its policy rules are kept for the next network with its name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
// The text form.
#[derive(strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum RemovalIntent {
    /// The user wants the network and its policy rules removed.
    #[default]
    Requested,
    /// The network is no longer used. It stays while an unreachable host could start a container on it.
    Unused,
    /// The network prevents the creation of another network. It stays if an unreachable host is known to use it.
    Replaced,
}

/// The label that marks a network as the replacement of a removed network, so that it takes over that network's
/// WireGuard devices.
pub const REPLACES_LABEL: &str = "netnode.replaces";

/// A network.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Network {
    /// The permanent ID of the network, as 32 hexadecimal digits.
    pub id: String,
    /// The name of the network.
    pub name: String,
    /// The network driver.
    pub driver: String,
    /// Where the network exists: `cluster` for all hosts, or `local` for this host only.
    pub scope: String,
    /// The subnets of the network.
    pub subnets: Vec<Subnet>,
    /// The driver options that are set.
    pub options: BTreeMap<String, String>,
    /// Whether the network is internal, which means that it has no external connectivity.
    pub internal: bool,
    /// Whether standalone containers may attach to the network, as with Docker's `--attachable`.
    pub attachable: bool,
    /// The labels of the network.
    pub labels: BTreeMap<String, String>,
    /// The creation time of the network, in microseconds since the Unix epoch.
    pub created_us: u64,
    /// The conflicts with older networks that already use this network's name or VNI. This network can still be used by
    /// its ID.
    pub conflicts: Vec<NetworkConflict>,
}

impl Network {
    /// The driver, unless it is external or unknown to this release.
    pub fn driver(&self) -> Option<Driver> {
        self.driver.parse().ok()
    }

    /// The scope, unless it is unknown to this release.
    pub fn scope(&self) -> Option<Scope> {
        self.scope.parse().ok()
    }

    /// The ID of an older network with the same name.
    pub fn older_namesake(&self) -> Option<&String> {
        self.conflicts.iter().find(|it| it.kind == Some(Resource::Name)).map(|it| &it.with)
    }

    /// The prefixes of the network's subnets.
    pub fn prefixes(&self) -> impl Iterator<Item = IpNet> {
        self.subnets.iter().filter_map(|it| it.subnet.parse().ok())
    }

    /// Whether the network has an IPv6 subnet.
    pub fn has_ipv6(&self) -> bool {
        self.prefixes().any(|prefix| prefix.addr().is_ipv6())
    }
}

/// A subnet of a network.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Subnet {
    /// The subnet, in CIDR notation.
    pub subnet: String,
    /// The gateway address of the subnet.
    pub gateway: Option<String>,
    /// The range that endpoint addresses are allocated from, if it is not the whole subnet.
    pub ip_range: Option<String>,
    /// Addresses that are reserved for other devices, keyed by name.
    pub aux_addresses: BTreeMap<String, String>,
}

/// A conflict with an older network over a name or VNI.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct NetworkConflict {
    /// The type of the resource.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kind: Option<Resource>,
    /// The resource that both networks use, such as `the name web` or `VNI 4097`.
    pub claim: String,
    /// The ID of the older network.
    pub with: String,
}

/// A network with its address usage and its endpoints on this host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct NetworkDetail {
    /// The definition of the network.
    pub network: Network,
    /// The address usage of each subnet.
    pub usage: Vec<SpaceUsage>,
    /// The hosts that did not respond. Their usage is taken from this host's tables and may be incomplete.
    pub silent: Vec<Who>,
    /// This host's endpoints on the network.
    #[serde(default)]
    pub endpoints: Vec<Endpoint>,
    /// The reason why containers on this host cannot attach to the network, if that is the case.
    #[serde(default)]
    pub obstacle: Option<String>,
}
