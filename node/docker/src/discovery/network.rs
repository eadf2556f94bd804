//! The fields of a network that readers may see.

use std::collections::BTreeMap;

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
