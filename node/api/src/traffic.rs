//! Cluster-wide measurements: link quality between hosts, traffic flows, and write propagation times.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::node::Who;

/// The quality of the links between all hosts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AllLinks {
    /// The links of each host that responded.
    pub hosts: Vec<HostLinks>,
    /// The hosts that did not respond.
    pub silent: Vec<Who>,
}

/// The links from one host to the other hosts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct HostLinks {
    /// The host that measured the links.
    pub host: Who,
    /// The measurements for each link to another host.
    pub links: Vec<HostLink>,
}

/// A link from one host to another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct HostLink {
    /// The ID of the host at the other end of the link.
    pub to: String,
    /// The smoothed round-trip time in microseconds, if it has been measured.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rtt_us: Option<u64>,
    /// The share of recent gossip packets that were not acknowledged in time, in parts per thousand.
    #[serde(default)]
    pub loss_permille: u16,
    /// Whether container traffic between the two hosts is being dropped.
    #[serde(default)]
    pub cut_off: bool,
}

/// Traffic between services.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AllFlows {
    /// The traffic between each pair of services, busiest first.
    pub flows: Vec<Flow>,
    /// The hosts that cannot measure traffic.
    pub uncounted: Vec<Uncounted>,
    /// The hosts that did not respond.
    pub silent: Vec<Who>,
}

/// Current traffic from one service to another. An endpoint without a service appears under its own name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Flow {
    /// The network that carries the traffic.
    pub network: String,
    /// The name of the sending service or endpoint.
    pub from: String,
    /// The name of the receiving service or endpoint.
    pub to: String,
    /// The IP traffic rate, in bytes per second.
    pub bytes_per_s: u64,
    /// The number of TCP connections that the sender opens per 1,000 seconds.
    pub opened_per_1000_s: u64,
}

/// A host that cannot measure traffic.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Uncounted {
    /// The host whose traffic is not measured.
    pub host: Who,
    /// The reason why the host cannot measure traffic.
    pub why: String,
}

/// Histograms of how long writes took to reach each host since netnode started there. Subtract two responses to measure
/// an interval.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AllSpread {
    /// The upper bounds of the histogram buckets, in microseconds. The last bucket has no upper bound.
    pub bounds_us: Vec<u64>,
    /// The histogram of each host that responded.
    pub hosts: Vec<HostSpread>,
}

/// A histogram of how long writes from other hosts took to reach one host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct HostSpread {
    /// The host that received the writes.
    pub host: Who,
    /// The number of writes in each histogram bucket.
    pub counts: Vec<u64>,
}
