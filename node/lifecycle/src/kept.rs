//! Decides which networks return to Docker on every host after a prune.
//!
//! A claim holds the network's Docker configuration, such as its Compose labels. Every host therefore claims a kept
//! network, even if no container has used it, and doesn't release the claim at a prune.

use netnode_api::{compose::PROJECT_LABEL, networks::Network};

use crate::{cluster::Cluster, docker::can_be_mirrored, ids::ClusterId};

/// Why a network can't be kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeepRefusal {
    /// The network belongs to a project of `netdbctl compose`, which decides on its hosts.
    HasProject,
    /// An older network has the same name.
    Duplicate,
    /// Docker never gets this kind of network from the cluster.
    NotMirrored,
}

/// Checks that a network can be kept.
///
/// # Errors
/// The mark would have no effect.
pub fn check_keep(network: &Network) -> Result<(), KeepRefusal> {
    if network.labels.contains_key(PROJECT_LABEL) {
        Err(KeepRefusal::HasProject)
    } else if network.older_namesake().is_some() {
        Err(KeepRefusal::Duplicate)
    } else if can_be_mirrored(network) {
        Ok(())
    } else {
        Err(KeepRefusal::NotMirrored)
    }
}

/// Whether the network exists, and its mark applies. A network that has lost a name conflict must remain removable.
pub(crate) fn is_kept(cluster: &Cluster, id: &str) -> bool {
    cluster.kept.contains(id)
        && cluster.network(&ClusterId::from(id)).is_some_and(|it| check_keep(it).is_ok())
}
