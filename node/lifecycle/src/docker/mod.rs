//! One host's Docker: its networks and containers, and the conversion between its network definitions and the
//! cluster's.

mod convert;
mod objects;

use alloc::{collections::BTreeSet, string::String};

use netnode_api::networks::Network;

pub use self::{convert::*, objects::*};

/// The label with which Compose marks the containers and networks of a project.
pub const COMPOSE_PROJECT: &str = "com.docker.compose.project";
/// The routing mesh's network, which is never mirrored.
const INGRESS: &str = "ingress";

/// Whether Docker can get this network from the cluster.
pub(crate) fn can_be_mirrored(network: &Network) -> bool {
    is_cluster_wide(network)
        && network.name != INGRESS
        && !network.options.contains_key("routed")
        && !network.name.starts_with(PROVISIONAL_PREFIX)
        && network.older_namesake().is_none()
}

/// The facts about a container that affect its networks.
#[derive(Clone, Debug, Default)]
pub struct Container {
    /// The container's Compose project.
    pub project: Option<String>,
    /// Whether the container is running or paused.
    pub is_running: bool,
    /// The names and IDs of the container's networks. A container that has never run has only the names.
    pub networks: BTreeSet<String>,
}

impl Container {
    /// Whether the container needs this network to run.
    pub fn is_on(&self, network: &EngineNetwork) -> bool {
        self.networks.contains(&*network.id) || self.networks.contains(&network.spec.name)
    }
}
