//! Looks up the state, networks and published ports of Docker containers for diagnostics.
//!
//! These lookups ask Docker instead of the inventory, because a diagnosis must be right even if the plugin is behind.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, SystemTime},
};

use netnode_api::values::published::Published;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use crate::{
    Config,
    engine::{ContainerSummary, Engine, ListedPort},
    health::{Health, health},
    keys::endpoint_key,
    labels::names::{SHORT_ID_LEN, compose_project, compose_service, is_one_off},
    state::StoredState,
};

/// How long the engine may take to list its containers.
const TIMEOUT: Duration = Duration::from_secs(3);
/// The maximum length of Docker's error message in [`ContainerDetails`], in characters.
const MAX_ERROR_CHARS: usize = 300;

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
    /// Only [`find_container`] sets the details.
    #[serde(default)]
    pub details: ContainerDetails,
}

/// The facts that explain why a container lacks a name or doesn't run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ContainerDetails {
    /// The container's Compose project.
    pub project: Option<String>,
    /// The container's service in its Compose file.
    pub service: Option<String>,
    /// If the container's restart policy is about to start it again, its exit code.
    pub restarts_after: Option<i64>,
    /// Whether `docker compose run` created the container.
    pub is_one_off: bool,
    /// Whether the container has never run.
    pub is_new: bool,
    /// Whether the container is paused, or its health check fails.
    pub is_unhealthy: bool,
    /// The time since the container's latest start, by its host's clock.
    pub uptime_s: Option<u64>,
    /// How often the restart policy has restarted the container.
    pub restarts: u64,
    /// The reason why Docker failed to start the container, or an empty string.
    pub start_error: String,
}

/// Finds a container by its name, ID or Compose service, by the key of an endpoint, or by `service:NAME` for a cluster
/// service. `project:PROJECT:NAME` searches only one Compose project. Prefers a running container, and then one that is
/// not from `docker compose run`. Returns `None` if the engine does not answer.
pub async fn find_container(config: &Config, name: &str) -> Option<FoundContainer> {
    let all = list(config).await;
    let host_projects = StoredState::read(&config.state).unwrap_or_default().host_projects;
    let scoped = name.strip_prefix("project:").and_then(|it| it.rsplit_once(':'));
    let (project, name) = scoped.map_or((None, name), |(project, name)| (Some(project), name));
    let named = all.iter().filter(|it| {
        if project.is_some() && compose_project(&it.labels).map(String::as_str) != project {
            return false;
        }
        if let Some(service) = name.strip_prefix("service:") {
            return host_projects
                .service_spec(it.name(), &it.labels)
                .is_some_and(|it| it.service == service);
        }
        it.name().eq_ignore_ascii_case(name)
            || it.network_settings.networks.values().any(|on| endpoint_key(&on.endpoint_id) == name)
            || compose_service(&it.labels).is_some_and(|service| service.eq_ignore_ascii_case(name))
            || (name.len() >= SHORT_ID_LEN && it.id.starts_with(name))
    });
    let listed = named.max_by_key(|it| (it.is_running(), !is_one_off(&it.labels)))?;
    let found = examine(config, [listed].into_iter(), &all).await.pop()?;
    Some(FoundContainer { details: details(config, listed).await, ..found })
}

async fn details(config: &Config, listed: &ContainerSummary) -> ContainerDetails {
    let inspected = timeout(TIMEOUT, Engine::new(&config.engine).container(&listed.id)).await;
    let inspected = inspected.ok().and_then(Result::ok).unwrap_or_default();
    let started = humantime::parse_rfc3339(&inspected.state.started_at).ok();
    let uptime = started.and_then(|at| SystemTime::now().duration_since(at).ok());
    ContainerDetails {
        project: compose_project(&listed.labels).cloned(),
        service: compose_service(&listed.labels).cloned(),
        restarts_after: listed.is_restarting().then_some(inspected.state.exit_code),
        is_one_off: is_one_off(&listed.labels),
        is_new: listed.is_new(),
        is_unhealthy: health(&inspected) == Health::Unhealthy,
        uptime_s: uptime.map(|it| it.as_secs()),
        restarts: inspected.restart_count,
        start_error: inspected.state.error.chars().take(MAX_ERROR_CHARS).collect(),
    }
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
            details: ContainerDetails::default(),
        });
    }
    found
}

async fn list(config: &Config) -> Vec<ContainerSummary> {
    let listed = timeout(TIMEOUT, Engine::new(&config.engine).containers()).await;
    listed.ok().and_then(Result::ok).unwrap_or_default()
}
