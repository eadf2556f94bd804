//! Request and response types for network policies.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::node::Who;

/// An endpoint's identity in network policies, and its own rules.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct EndpointPolicy {
    /// The Compose project of the container.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub project: Option<String>,
    /// Up to four service names by which rules can refer to the endpoint, even while it is not a backend.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub services: Vec<String>,
    /// The clients that may connect to the endpoint, such as `web:5432`. An invalid rule allows nothing.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub allow: Option<String>,
    /// The external destinations that the container may connect to, such as `internet:443` or `none`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub egress: Option<String>,
    /// Drop all traffic of the container, because its rules are not known yet.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub pending: bool,
}

impl EndpointPolicy {
    /// Whether the endpoint has rules of its own.
    pub fn has_rules(&self) -> bool {
        self.allow.is_some() || self.egress.is_some()
    }
}

/// Rules to add to a network, or to remove from it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ChangeRules {
    /// The service or endpoint that the rules apply to, or `any` for all containers on the network.
    pub subject: String,
    /// Ingress rules, such as `web:5432`.
    #[serde(default)]
    pub allow: Vec<String>,
    /// Egress rules, such as `internet:443`.
    #[serde(default)]
    pub egress: Vec<String>,
    /// Remove all stored rules of the service or endpoint in `subject`. This is invalid when adding rules.
    #[serde(default)]
    pub all: bool,
}

/// The result of adding or removing rules.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ChangedRules {
    /// The subject's stored ingress rules after the change.
    pub allow: Vec<String>,
    /// The subject's stored egress rules after the change.
    pub egress: Vec<String>,
    /// Effects that may be unintended, such as a service or endpoint that is left without any restrictions.
    pub warnings: Vec<String>,
}

/// Selects the policies to list.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct PolicyQuery {
    /// The name, ID or ID prefix of a network. By default, the policies of all networks are listed.
    pub network: Option<String>,
}

/// The policies of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Policies {
    /// The policies, sorted by network and subject.
    pub policies: Vec<Policy>,
    /// The hosts that did not respond. Their denied attempts are not counted, and rules from their containers' labels
    /// may be missing.
    pub silent: Vec<Who>,
    /// The networks whose connections are being recorded by `netdbctl policy learn`.
    #[serde(default)]
    pub learning: Vec<Learning>,
}

/// The ingress or egress rules of one service or endpoint that come from one source, such as container labels or
/// `netdbctl`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Policy {
    /// The name of the network.
    pub network: String,
    /// The service or endpoint that the rules apply to, or `any`.
    pub subject: String,
    /// `allow` for ingress rules, or `egress`.
    pub direction: String,
    /// Where the rules were set: `label`, `command`, or `isolate` for the network option.
    pub origin: String,
    /// The rules.
    pub rules: Vec<String>,
    /// The number of endpoints that the rules apply to.
    pub endpoints: usize,
    /// The number of connection attempts that were denied for the policy's endpoints in the policy's direction,
    /// including retransmissions and DNS queries. An attempt counts for every policy that applies to the endpoint.
    pub denied: u64,
    /// Remarks about the rules, for example that a name in a rule matches no service or endpoint.
    pub notes: Vec<String>,
    /// Whether the rules are in effect. The value is `enforced`, `unused` (no running container has the rules),
    /// `unverified` (a host has not reported its containers) or `kept` (the network does not exist). Any other value,
    /// such as `other-network`, names the first problem in `gaps`.
    #[serde(default)]
    pub status: String,
    /// The ways in which traffic can bypass the rules, and the mistakes in the rules. Each entry includes a remedy.
    #[serde(default)]
    pub gaps: Vec<String>,
}

/// Where the rules of a [`Policy`] were set.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, strum::Display, strum::EnumString)]
#[strum(serialize_all = "lowercase")]
pub enum Origin {
    /// `netdbctl policy`.
    Command,
    /// The network option `isolate`.
    Isolate,
    /// A container's label.
    Label,
}

impl Policy {
    /// The origin, unless it is unknown to this release.
    pub fn origin(&self) -> Option<Origin> {
        self.origin.parse().ok()
    }

    /// Whether the rules belong to the network instead of a container, and so don't move with the container.
    pub fn belongs_to_network(&self) -> bool {
        self.origin() != Some(Origin::Label)
    }

    /// The status of rules that are enforced and have no known way around them.
    pub const ENFORCED: &str = "enforced";
    /// The status of rules whose enforcement can't be confirmed, because a host has not reported its containers.
    pub const UNVERIFIED: &str = "unverified";
    /// The status of rules that apply to no running container.
    pub const UNUSED: &str = "unused";
    /// The status of rules whose network was removed. They are kept for the next network with the same name.
    pub const KEPT: &str = "kept";
}

/// The connections and DNS queries that policies have denied in the last 24 hours.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Denials {
    /// The denials on all hosts, starting with the most recent.
    pub denials: Vec<Denial>,
    /// The current cluster time, in microseconds since the Unix epoch.
    pub now_us: u64,
    /// The reasons why the list may be incomplete.
    pub notes: Vec<String>,
    /// The hosts that did not respond.
    pub silent: Vec<Who>,
}

/// The denied attempts of one client to reach one server and port.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Denial {
    /// The network of the restricted container.
    pub network: String,
    /// `allow` if the server's rules denied the attempts, or `egress` if the client's rules did.
    pub direction: String,
    /// A service, an endpoint or an address.
    pub client: String,
    /// A service, an endpoint, an address or a domain name. A domain name is untrusted text from a container.
    pub server: String,
    /// The server's port, such as `5432/tcp`. It is `dns` for a DNS query, and `-` for protocols without ports.
    pub port: String,
    /// The number of attempts, including retransmissions. During a flood, only some attempts are counted.
    pub count: u64,
    /// The cluster time of the last attempt, in microseconds since the Unix epoch.
    pub last_seen_us: u64,
}

impl Denial {
    /// The placeholder that a denial's `port` field holds for a denied DNS query.
    pub const DNS: &str = "dns";
    /// The placeholder that a denial's `port` field holds for a protocol without ports, such as ICMP.
    pub const NO_PORT: &str = "-";
}

/// A request to record the connections of a network's containers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Learn {
    /// The time from now until recording ends, in seconds. Zero ends it immediately. Starting a new recording discards
    /// the network's earlier records, whereas extending a recording keeps them.
    pub duration_s: u64,
}

/// The period in which a network's connections are recorded.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Learning {
    /// The name of the network.
    pub network: String,
    /// The start of the period, in microseconds since the Unix epoch.
    pub started_us: u64,
    /// The end of the period, in microseconds since the Unix epoch.
    pub until_us: u64,
    /// The time until the end of the period, in seconds.
    pub remaining_s: u64,
    /// The reasons why records may be missing.
    pub notes: Vec<String>,
}

/// The labels that allow exactly the recorded connections of a network.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Suggestion {
    /// The period in which the connections were recorded.
    pub learning: Learning,
    /// False if some recorded connections were dropped, so that the suggestion may lack rules. The notes say which
    /// records are missing.
    pub is_complete: bool,
    /// The labels of each service, or of each container that has no service.
    pub services: Vec<SuggestedLabels>,
}

/// The suggested labels of one service or container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SuggestedLabels {
    /// The Compose project.
    pub project: Option<String>,
    /// The service's name in its Compose file, or else the name of the service or container.
    pub name: String,
    /// The value for `netnode.allow`.
    pub allow: String,
    /// The value for `netnode.egress`. Absent if egress rules can't be enforced, or could stop certificate renewals.
    pub egress: Option<String>,
    /// The things to check before using the labels.
    pub notes: Vec<String>,
}
