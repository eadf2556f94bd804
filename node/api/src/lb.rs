//! Types that show how a virtual address distributes traffic, and why a backend is excluded.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{node::Who, rows::RowState};

/// Selects the virtual IPs to report on.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct LbQuery {
    /// The name, ID or ID prefix of an endpoint on this host. Only services on the networks of that endpoint's
    /// container are included.
    pub endpoint: Option<String>,
    /// Include only the service with this name, ID or ID prefix.
    pub service: Option<String>,
}

/// A virtual IP and how this host distributes its connections among backends.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct VirtualAddress {
    /// The service's name.
    pub service: String,
    /// The name of the service's network, if the network still exists.
    pub network: Option<String>,
    /// The virtual IP of the service.
    pub vip: String,
    /// Whether this host has a container on the network. If not, this host has no information about the backends.
    pub balanced: bool,
    /// The backends of the service and their shares of new connections.
    pub backends: Vec<BackendShare>,
}

/// One backend's share of the connections to a virtual IP.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct BackendShare {
    /// The name of the backend within its service.
    pub task: String,
    /// The name of the backend's endpoint.
    pub name: String,
    /// The IP address of the backend that packets are forwarded to.
    pub address: Option<String>,
    /// The host that the backend is on.
    pub node: Who,
    /// The state of the backend's host.
    pub node_state: RowState,
    /// The load-balancing weight of the backend.
    pub weight: u16,
    /// The percentage of new connections that the backend receives.
    pub share_percent: f64,
    /// The reason why the backend receives no new connections, if that is the case.
    pub why: Option<String>,
}
