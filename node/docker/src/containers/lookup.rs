//! Looks up the state, networks and published ports of Docker containers for diagnostics.
//!
//! These lookups ask Docker instead of the inventory, because a diagnosis must be right even if the plugin is behind.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use netnode_api::values::published::Published;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use crate::{
    Config,
    engine::{ContainerSummary, Engine, ListedPort},
    keys::endpoint_key,
    labels::names::{SHORT_ID_LEN, compose_service, service_spec},
};

/// How long the engine may take to list its containers.
const TIMEOUT: Duration = Duration::from_secs(3);

/// A Docker container as shown in diagnostics.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FoundContainer {
    /// The container's name, without Docker's leading slash.
    pub name: String,
    /// Whether the container is running or paused.
    pub is_running: bool,
    /// Whether the container's processes are frozen.
    pub is_paused: bool,
    /// The Docker names of the container's networks, such as `bridge`, `host` or `none`.
    pub networks: Vec<String>,
    /// The name of the container whose network namespace it uses.
    pub shares_network_of: Option<String>,
    /// The ports that Docker publishes.
    pub ports: BTreeSet<Published>,
    /// The networks with netnode's driver, each with the key that the container's endpoint should have.
    #[serde(default)]
    pub endpoints: BTreeMap<String, String>,
    /// Whether this container shares the network namespace of another container that has since been restarted or
    /// removed.
    #[serde(default)]
    pub is_stranded: bool,
}

/// Finds a container by its name, ID or Compose service, by the key of an endpoint, or by `service:NAME` for a cluster
/// service. Prefers a running container. Returns `None` if the engine does not answer.
pub async fn find_container(config: &Config, name: &str) -> Option<FoundContainer> {
    let all = list(config).await;
    let named = all.iter().filter(|it| {
        if let Some(service) = name.strip_prefix("service:") {
            return service_spec(it.name(), &it.labels).is_some_and(|it| it.service == service);
        }
        it.name().eq_ignore_ascii_case(name)
            || it.network_settings.networks.values().any(|on| endpoint_key(&on.endpoint_id) == name)
            || compose_service(&it.labels).is_some_and(|service| service.eq_ignore_ascii_case(name))
            || (name.len() >= SHORT_ID_LEN && it.id.starts_with(name))
    });
    let found = named.max_by_key(|it| it.is_running())?;
    examine(config, [found].into_iter(), &all).await.pop()
}

/// The running containers.
pub async fn running_containers(config: &Config) -> Vec<FoundContainer> {
    let all = list(config).await;
    examine(config, all.iter().filter(|it| it.is_running()), &all).await
}

/// Builds the diagnostic record of each selected container, including details that need further Engine API requests.
async fn examine<'a>(
    config: &Config,
    selected: impl Iterator<Item = &'a ContainerSummary>,
    all: &[ContainerSummary],
) -> Vec<FoundContainer> {
    let (engine, driver, mut found) = (Engine::new(&config.engine), config.driver(), Vec::new());
    let networks =
        timeout(TIMEOUT, engine.networks()).await.ok().and_then(Result::ok).unwrap_or_default();
    let is_ours = |id: &str| networks.iter().any(|it| *it.id == *id && it.driver == driver);
    let started = async |id| {
        let state = timeout(TIMEOUT, engine.container(id)).await.ok()?.ok()?.state;
        humantime::parse_rfc3339(&state.started_at).ok()
    };
    for container in selected {
        let (joined, owner) =
            (&container.network_settings.networks, container.namespace_owner_name(all));
        // Docker gives a container a new namespace at each start, so containers that share its old namespace are left
        // behind.
        let has_lost_owner = match container.namespace_owner(all) {
            Some(owner) if owner.is_running() => {
                let times = started(&owner.id).await.zip(started(&container.id).await);
                times.is_some_and(|(owner, own)| owner > own)
            }
            _ => owner.is_some(),
        };
        let ours = joined.iter().filter(|(_, on)| is_ours(&on.network_id));
        found.push(FoundContainer {
            name: container.name().to_owned(),
            is_running: container.is_running(),
            is_paused: container.is_paused(),
            networks: joined.keys().cloned().collect(),
            shares_network_of: owner.map(str::to_owned),
            ports: container.ports.iter().filter_map(ListedPort::mapping).collect(),
            endpoints: ours
                .map(|(name, on)| (name.clone(), endpoint_key(&on.endpoint_id)))
                .collect(),
            is_stranded: container.is_running() && has_lost_owner,
        });
    }
    found
}

async fn list(config: &Config) -> Vec<ContainerSummary> {
    let listed = timeout(TIMEOUT, Engine::new(&config.engine).containers()).await;
    listed.ok().and_then(Result::ok).unwrap_or_default()
}
