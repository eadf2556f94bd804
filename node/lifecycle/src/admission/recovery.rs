//! Admits the Docker networks that were lost with the plugin's state file, or are newer than a restored backup.

use super::Refusal;
use crate::{
    cluster::Cluster,
    docker::{Spec, create_request, definition},
    stored::StoredNetwork,
};

/// Rebuilds the record of a network. If this host has a claim for it, the network was admitted before, possibly by a
/// release that matched subnets alone, and returns to the claimed cluster network. Otherwise it stays unnamed, so that
/// it is admitted like a new one: it may come from another cluster.
///
/// # Errors
/// The cluster can't have such a network.
pub fn recover(cluster: &Cluster, spec: &Spec, driver: &str) -> Result<StoredNetwork, Refusal> {
    let mut lost = definition(&create_request(spec), driver).map_err(Refusal::Unsupported)?;
    let claim =
        cluster.claims.iter().find(|it| it.host == cluster.own && it.spec.name == spec.name);
    if let Some(claimed) = claim.and_then(|it| cluster.network(&it.network))
        && lost.name.is_empty()
    {
        lost.name.clone_from(&claimed.name);
    }
    Ok(StoredNetwork::new(lost))
}

/// Whether other hosts use a cluster network with this name, but this host doesn't. Their project may be unrelated, so
/// a lost network with that name is registered only when a container starts on it.
pub fn belongs_to_others(cluster: &Cluster, name: &str) -> bool {
    let named = cluster.networks.iter().filter(|it| it.name == name);
    let mut claims = named.flat_map(|it| cluster.claims_of(&it.id)).peekable();
    claims.peek().is_some() && claims.all(|claim| claim.host != cluster.own)
}
