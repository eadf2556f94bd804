//! Events for external network drivers, which run as separate processes.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{endpoints::Endpoint, networks::Network};

/// An event for an external network driver. The stream lists the existing networks and endpoints, sends `synced`, and
/// then reports every change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "event", rename_all = "snake_case")]
pub enum DriverEvent {
    /// A network that uses this driver exists or has changed.
    Network {
        /// The current definition of the network.
        network: Box<Network>,
    },
    /// A network was removed.
    NetworkGone {
        /// The last definition of the removed network.
        network: Box<Network>,
    },
    /// An endpoint on this host exists or has changed. The driver must set up the endpoint and report its state.
    Endpoint {
        /// The current definition of the endpoint.
        endpoint: Box<Endpoint>,
    },
    /// An endpoint was detached. The driver must remove its interface.
    EndpointGone {
        /// The last definition of the detached endpoint.
        endpoint: Box<Endpoint>,
    },
    /// All existing networks and endpoints have been sent. A restarted driver can clean up anything that was not
    /// listed.
    Synced,
    /// netnode is shutting down. The driver should keep its endpoints attached and reconnect.
    End,
}
