//! The fields of a network that readers may see.

use std::collections::BTreeMap;

use crate::labels::policy::is_project_bridge;

/// A network of this host's Docker.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LocalNetwork {
    /// Docker's ID.
    pub id: String,
    /// The ID of the cluster network, if the network is one of netnode's that spans hosts.
    pub cluster_id: Option<String>,
    pub(crate) driver: String,
    pub(crate) is_internal: bool,
    pub(crate) labels: BTreeMap<String, String>,
}

impl LocalNetwork {
    /// Whether the network is a bridge of this Compose project.
    pub fn is_bridge_of(&self, project: Option<&str>) -> bool {
        is_project_bridge(&self.driver, &self.labels, project)
    }
}
