//! Finds Docker networks whose settings differ from their cluster network. This happens if the cluster
//! network was recreated, or if an older release matched the two by name alone.

use std::time::Duration;

use netnode_api::networks::Network;
use tokio::time::timeout;

use crate::{
    Config,
    engine::{Engine, EngineNetwork},
    networks::{self, NETWORK_OPTION, cluster_name},
    policy_labels::ignored_network_labels,
    state::StoredState,
};

const LIST_TIMEOUT: Duration = Duration::from_secs(3);

/// A mismatch between a Docker network and its cluster network.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Difference {
    /// The network's name in Docker.
    pub name: String,
    /// The network's name in the cluster.
    pub network: String,
    /// The differences, each as `OPTION is VALUE, not VALUE`.
    pub what: Vec<String>,
    /// Whether local containers attach to the cluster network despite the mismatch. Otherwise they are
    /// rejected.
    pub is_used: bool,
}

/// Lists the Docker networks that differ from their cluster networks, and describes their labels that have no effect.
///
/// # Errors
/// Docker doesn't list its networks. The text says why.
pub async fn check_networks(
    config: &Config,
    cluster: &[Network],
) -> Result<(Vec<Difference>, Vec<String>), String> {
    let engine = Engine::new(&config.engine);
    let listed = timeout(LIST_TIMEOUT, engine.networks()).await;
    let all = listed.map_err(|_| "Docker did not respond")?.map_err(|error| error.to_string())?;
    let (driver, stored) = (config.driver(), StoredState::read(&config.state).unwrap_or_default());
    let ours = all.iter().filter(|in_docker| in_docker.driver == driver);
    let ignored = ours
        .clone()
        .flat_map(|it| ignored_network_labels(&it.spec.name, &it.spec.labels))
        .collect();
    Ok((
        ours.filter_map(|in_docker| difference(in_docker, &stored, cluster, &driver)).collect(),
        ignored,
    ))
}

fn difference(
    in_docker: &EngineNetwork,
    stored: &StoredState,
    cluster: &[Network],
    driver: &str,
) -> Option<Difference> {
    let id = stored.networks.get(&in_docker.id).and_then(|known| known.network.as_ref());
    let named = in_docker.spec.options.get(NETWORK_OPTION).cloned();
    let name = named.unwrap_or_else(|| cluster_name(&in_docker.spec.name));
    let network = cluster.iter().find(|network| match id {
        Some(id) => network.id == *id,
        None => network.name == name,
    })?;
    let what = networks::differences(&in_docker.spec, network, driver);
    (!what.is_empty()).then(|| Difference {
        name: in_docker.spec.name.clone(),
        network: network.name.clone(),
        what,
        is_used: id.is_some(),
    })
}
