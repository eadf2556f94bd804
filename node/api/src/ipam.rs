//! Types for reporting the usage of addresses, subnets and VNIs, and for reclaiming them from failed hosts.
//!
//! Counts are decimal strings, because the size of an IPv6 subnet does not fit in a JSON number.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::node::Who;

/// Query parameters for an address usage report.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct UsageQuery {
    /// Report only on the network with this name, ID or ID prefix.
    pub network: Option<String>,
}

/// The usage of subnets and pools, collected from all hosts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Usage {
    /// The usage of each subnet, sorted by network, followed by the usage of each pool.
    pub spaces: Vec<SpaceUsage>,
    /// The hosts that did not respond. Their usage is taken from this host's tables and may be incomplete.
    pub silent: Vec<Who>,
}

/// The type of resource that a subnet or pool provides.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum SpaceKind {
    /// The IP addresses in a network's subnet.
    Subnet,
    /// The pool of subnets for networks that are created without an explicit subnet.
    Pool,
    /// The pool of VXLAN network identifiers (VNIs).
    Vni,
    /// A type added by a newer release of netnode.
    #[serde(other)]
    Unknown,
}

/// The usage of one subnet or pool. Large counts are decimal strings, because IPv6 sizes do not fit in a JSON number.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SpaceUsage {
    /// The type of resource that the subnet or pool provides.
    pub kind: SpaceKind,
    /// The name of the subnet or pool, such as `10.0.0.0/20`, `10.0.0.0/8 in /20` or `VNI`.
    pub space: String,
    /// The name of the network that the subnet belongs to.
    pub network: Option<String>,
    /// The ID of the network that the subnet belongs to.
    pub network_id: Option<String>,
    /// The total number of addresses, subnets or VNIs that can be allocated automatically.
    pub size: String,
    /// The number of addresses, subnets or VNIs in use.
    pub used: String,
    /// The number of addresses, subnets or VNIs that the responding hosts can allocate now. Values that are quarantined
    /// or being transferred between hosts are excluded.
    pub free: String,
    /// The percentage in use, rounded down.
    pub percent: u8,
    /// The number of ranges that the subnet or pool is divided into.
    pub ranges: u64,
    /// A warning that is set when the subnet or pool is at least 75% full.
    pub warning: Option<String>,
    /// The hosts that own or use part of the subnet or pool.
    pub nodes: Vec<NodeUsage>,
}

/// One host's share of a subnet or pool.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct NodeUsage {
    /// The host that the counts apply to.
    pub node: Who,
    /// The number of addresses, subnets or VNIs that the host uses.
    pub used: String,
    /// The number of addresses, subnets or VNIs in the ranges that the host owns.
    pub holds: String,
    /// The number of addresses, subnets or VNIs that the host can allocate now, or null if it did not respond.
    pub free: Option<String>,
    /// The number of ranges that the host owns.
    pub ranges: u64,
}

/// A request to reclaim the address, subnet and VNI ranges of hosts that are permanently down.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Reclaim {
    /// The names, IDs or ID prefixes of all hosts that are permanently down.
    pub nodes: Vec<String>,
    /// Report what would be reclaimed without changing anything.
    #[serde(default)]
    pub check: bool,
}

/// The ranges being reclaimed from hosts that are permanently down.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Takeovers {
    /// The reclaimed ranges, grouped by subnet or pool and by host.
    pub ranges: Vec<Takeover>,
    /// The hosts that must be back online for a while before the ranges can be transferred. The permanently failed host
    /// may have given some of its ranges to these hosts.
    pub waits_for: Vec<Who>,
}

/// The ranges of one subnet or pool that are being transferred from a permanently failed host to their new owner.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Takeover {
    /// The type of resource that the subnet or pool provides.
    pub kind: SpaceKind,
    /// The name of the subnet or pool.
    pub space: String,
    /// The name of the network that the subnet belongs to.
    pub network: Option<String>,
    /// The permanently failed host that owned the ranges.
    pub from: Who,
    /// The host that receives the ranges, or null if they have not been reclaimed yet.
    pub heir: Option<Who>,
    /// The number of addresses, subnets or VNIs in the ranges.
    pub numbers: String,
    /// The number of ranges being transferred.
    pub ranges: u64,
}
