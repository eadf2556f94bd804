//! Looks up the state, networks and published ports of Docker containers for diagnostics.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use crate::{
    Config,
    engine::{ContainerSummary, Engine},
    keys::endpoint_key,
    names::{SHORT_ID_LEN, compose_service, service_spec},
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
    /// The ports that Docker publishes, as `[ADDRESS:]PUBLISHED:TARGET/PROTOCOL`.
    pub ports: BTreeSet<String>,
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
    let started = async |id| {
        let state = timeout(TIMEOUT, engine.container(id)).await.ok()?.ok()?.state;
        humantime::parse_rfc3339(&state.started_at).ok()
    };
    for container in selected {
        let mut described = describe(container, all);
        for (name, on) in &container.network_settings.networks {
            let is_ours = networks.iter().any(|it| it.id == on.network_id && it.driver == driver);
            described
                .endpoints
                .extend(is_ours.then(|| (name.clone(), endpoint_key(&on.endpoint_id))));
        }
        // Docker gives a container a new namespace at each start, so containers that share its old namespace are left
        // behind.
        if let Some(owner) = container.host_config.network_mode.strip_prefix("container:") {
            let is_gone =
                !all.iter().any(|it| it.is_running() && (it.id == owner || it.name() == owner));
            let times = started(owner).await.zip(started(&container.id).await);
            described.is_stranded = container.is_running()
                && (is_gone || times.is_some_and(|(owner, own)| owner > own));
        }
        found.push(described);
    }
    found
}

async fn list(config: &Config) -> Vec<ContainerSummary> {
    let listed = timeout(TIMEOUT, Engine::new(&config.engine).containers()).await;
    listed.ok().and_then(Result::ok).unwrap_or_default()
}

fn describe(container: &ContainerSummary, all: &[ContainerSummary]) -> FoundContainer {
    let owner = container.host_config.network_mode.strip_prefix("container:");
    let name_of =
        |id| all.iter().find(|it| it.id == id).map_or(id, ContainerSummary::name).to_owned();
    let ports = container.ports.iter().filter(|it| it.public_port != 0).map(|it| {
        format!("{}{}:{}/{}", it.address_prefix(), it.public_port, it.private_port, it.protocol)
    });
    FoundContainer {
        name: container.name().to_owned(),
        is_running: container.is_running(),
        is_paused: container.is_paused(),
        networks: container.network_settings.networks.keys().cloned().collect(),
        shares_network_of: owner.map(name_of),
        ports: ports.collect(),
        endpoints: BTreeMap::new(),
        is_stranded: false,
    }
}
