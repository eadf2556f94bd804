//! All hosts of the cluster at once: their endpoints, who has a name or an address, and what happens.

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{endpoints::Endpoint, node::Who};

/// An endpoint of any host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct HostEndpoint {
    /// Its host.
    pub host: Who,
    /// The endpoint, as that host sees it.
    #[serde(flatten)]
    pub endpoint: Endpoint,
}

/// The endpoints of all hosts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AllEndpoints {
    /// By host. Of a host that did not answer, those whose networks this host is in, as its rows say.
    pub endpoints: Vec<HostEndpoint>,
    /// Members that did not answer: they are down, or of an older release.
    pub silent: Vec<Who>,
}

/// A name or an address to be looked up.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct FindQuery {
    /// A name, an id or the start of one with at least 4 digits, an IP address, or a hardware address.
    pub what: String,
}

/// The kind of a thing in the cluster.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    /// A host with its node.
    Host,
    /// A network.
    Network,
    /// A service.
    Service,
    /// An endpoint.
    Endpoint,
    /// The cluster itself: its keys, its token, its members.
    Cluster,
    /// A table whose rows programs write.
    Table,
    /// A kind of a newer netnode.
    #[serde(other)]
    Unknown,
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Host => "host",
            Self::Network => "network",
            Self::Service => "service",
            Self::Endpoint => "endpoint",
            Self::Cluster => "cluster",
            Self::Table => "table",
            Self::Unknown => "-",
        })
    }
}

/// Something that has the name or address in question.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Found {
    /// Its kind.
    pub kind: Kind,
    /// Its name.
    pub name: String,
    /// The host that it is on, if it is on one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<Who>,
    /// The network that it is on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<String>,
    /// Its addresses; of a network, its subnets.
    pub addresses: Vec<String>,
    /// Its state, or why it was found.
    pub state: String,
}

/// All that was found.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AllFound {
    /// Hosts first, then networks, services and endpoints.
    pub found: Vec<Found>,
    /// Members that did not answer: their endpoints were not looked through.
    pub silent: Vec<Who>,
}

/// Selects events.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct EventsQuery {
    /// Begin with those of so many seconds ago, as far as the hosts remember; with new ones by default.
    #[serde(default)]
    pub since_s: u64,
    /// End after what has happened, instead of following.
    #[serde(default)]
    pub once: bool,
}

/// A change, as a host reports it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct HostEvent {
    /// When it happened, by cluster time, in microseconds since the Unix epoch.
    pub at_us: u64,
    /// The host that reports it.
    pub host: Who,
    /// The kind of the changed thing.
    pub kind: Kind,
    /// Its name.
    pub name: String,
    /// The network that it is on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<String>,
    /// The change in words, such as `created`.
    pub what: String,
    /// The user of the control socket who asked for it, and that user's program.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub by: Option<String>,
    /// Set if the same happened before. The host then remembers this event in place of the earlier ones.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub repeated: Option<Repeated>,
}

/// An event that happened several times, each within an hour of the one before.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Repeated {
    /// How often, with this time.
    pub times: u64,
    /// When it happened first, by cluster time, in microseconds since the Unix epoch.
    pub first_us: u64,
}
