//! The addresses that placed services keep while their containers are stopped or removed.

use std::{collections::BTreeSet, net::IpAddr};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{HostRow, Projects};

/// The stable addresses of a placed service on one network.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Pin {
    /// The name of the project.
    pub project: String,
    /// The name of the service in the Compose file.
    pub service: String,
    /// The ID of the cluster network.
    pub network: String,
    /// The addresses that netnode chose. A second container of the service gets other addresses.
    pub chosen: BTreeSet<IpAddr>,
    /// The addresses that the project's own files ask for.
    pub fixed: BTreeSet<IpAddr>,
    /// The names of the service's first container on the network, in lower case.
    pub names: BTreeSet<String>,
}

impl HostRow for Pin {
    const TABLE: &str = "compose-addresses";

    fn subject(&self) -> String {
        format!("{}/{}/{}", self.project, self.service, self.network)
    }
}

/// A request to replace this host's pins for one project.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct SetPins {
    /// The name of the project.
    pub project: String,
    /// The pins that the project should have. An existing pin keeps its addresses. A new pin gets those in `chosen` if
    /// endpoints of this host have them, and otherwise unused addresses.
    pub pins: Vec<Pin>,
    /// The addresses that must not be chosen, because the project's files give them to a service.
    pub avoid: BTreeSet<IpAddr>,
}

impl Projects {
    /// The pins of the host that handled the request.
    pub fn own_pins(&self) -> impl Iterator<Item = &Pin> {
        self.pins.iter().filter(|it| it.is_self).map(|it| &it.record)
    }
}
