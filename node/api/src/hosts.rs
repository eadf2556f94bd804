//! Types for cluster-wide queries: endpoint lists, searches by name or address, and events.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{endpoints::Endpoint, node::Who};

/// An endpoint and the host that it is on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct HostEndpoint {
    /// The host that the endpoint is on.
    pub host: Who,
    /// The endpoint, as reported by its host.
    #[serde(flatten)]
    pub endpoint: Endpoint,
}

/// The endpoints of all hosts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AllEndpoints {
    /// The endpoints, sorted by host. For a host that did not respond, the list contains its last known endpoints on
    /// the networks that it shares with this host.
    pub endpoints: Vec<HostEndpoint>,
    /// The hosts that did not respond.
    pub silent: Vec<Who>,
}

/// A search across the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct FindQuery {
    /// The name, ID, ID prefix (at least 4 digits), IP address, MAC address or published port (`PORT[/PROTOCOL]`) to
    /// search for.
    pub what: String,
}

/// The type of an object in the cluster.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "snake_case")]
// The text form.
#[derive(strum::Display)]
#[strum(serialize_all = "lowercase")]
pub enum Kind {
    /// A host that runs netnode.
    Host,
    /// A network.
    Network,
    /// A service.
    Service,
    /// An endpoint.
    Endpoint,
    /// The cluster as a whole, including its keys, join token and membership.
    Cluster,
    /// A table that applications write to.
    Table,
    /// A type added by a newer release of netnode.
    #[serde(other)]
    #[strum(to_string = "-")]
    Unknown,
}

/// An object that matches a search.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Found {
    /// The type of the object.
    pub kind: Kind,
    /// The name of the object.
    pub name: String,
    /// The host that the object is on, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<Who>,
    /// The network that the object is on, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<String>,
    /// The addresses of the object. For a network, these are its subnets.
    pub addresses: Vec<String>,
    /// A human-readable summary of the object's state, or the reason why it matched.
    pub state: String,
}

/// The results of a search.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AllFound {
    /// The matching objects: hosts first, then networks, services and endpoints.
    pub found: Vec<Found>,
    /// The hosts that did not respond. Their endpoints may be missing from the results.
    pub silent: Vec<Who>,
}

/// Selects events.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct EventsQuery {
    /// Include stored events from up to this many seconds ago. By default, only new events are sent.
    pub since_s: u64,
    /// Close the stream after sending past events instead of waiting for new ones.
    pub once: bool,
}

/// An event reported by a host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct HostEvent {
    /// The cluster time of the event, in microseconds since the Unix epoch.
    pub at_us: u64,
    /// The host that reported the event.
    pub host: Who,
    /// The type of the object that changed.
    pub kind: Kind,
    /// The name of the object that changed.
    pub name: String,
    /// The network that the object is on, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<String>,
    /// The type of the change.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub action: Option<Action>,
    /// A description of the change, such as `created`.
    pub what: String,
    /// The user and process that requested the change through the control socket.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub by: Option<String>,
    /// Set if the event repeats earlier events. The host stores only the latest occurrence.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub repeated: Option<Repeated>,
}

/// The type of change that an event reports. Later releases may add types.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Action {
    /// A network or service was created.
    Created,
    /// A service or endpoint was updated.
    Changed,
    /// A network or service was removed.
    Removed,
    /// A network was removed by force, either although some hosts did not respond, or to resolve a conflict with
    /// another network.
    ForceRemoved,
    /// Hosts were evicted.
    Evicted,
    /// The dashboard was opened.
    Opened,
    /// An endpoint was attached.
    Attached,
    /// An endpoint was moved to the reporting host.
    Moved,
    /// An endpoint was detached on request, or because its network namespace was removed.
    Detached,
    /// An endpoint works only in part.
    Degraded,
    /// An endpoint has an error.
    Failed,
    /// An endpoint works again.
    Recovered,
    /// A request or an attempt to join the cluster was rejected.
    Refused,
    /// A row was written.
    RowWritten,
    /// A row was deleted.
    RowDeleted,
    /// Any other change, including types added by a newer release of netnode.
    #[serde(other)]
    Other,
}

/// A summary of an event that occurred repeatedly, at intervals of up to one hour.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Repeated {
    /// The number of occurrences, including the latest one.
    pub times: u64,
    /// The cluster time of the first occurrence, in microseconds since the Unix epoch.
    pub first_us: u64,
}
