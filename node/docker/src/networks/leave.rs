//! Removes netnode's networks from Docker before the host leaves its cluster, or before netnode is uninstalled.
//!
//! Without the plugin, Docker waits for it at every start, and in every request that concerns such a network. This module
//! must never stop, disconnect or remove a container.

use std::{collections::BTreeSet, time::Duration};

use netnode_api::client::Client;
use netnode_lifecycle::docker::EngineNetwork;
use tokio::time::timeout;

use crate::{
    Config,
    engine::{ContainerSummary, Engine, EngineError},
    error::{CallError, Result, if_found},
    state::StoredState,
};

const TIMEOUT: Duration = Duration::from_secs(15);

/// The names of the containers that keep Docker from removing netnode's networks. Returns `None` if Docker doesn't respond.
pub async fn connected_containers(config: &Config) -> Option<Vec<String>> {
    let engine = Engine::new(&config.engine);
    let list = async { tokio::try_join!(own_networks(config, &engine), engine.containers()) };
    let (networks, all) = timeout(TIMEOUT, list).await.ok()?.ok()?;
    let names = networks.iter().flat_map(|network| connected_to(network, &all));
    Some(names.collect::<BTreeSet<_>>().into_iter().map(String::from).collect())
}

/// Whether Docker had any of netnode's networks when the plugin last saw it.
pub fn has_stored_networks(config: &Config) -> bool {
    StoredState::read(&config.state).is_some_and(|it| !it.docker.networks.is_empty())
}

/// The override files that this host's placements had when the plugin last ran.
pub fn stored_override_files(config: &Config) -> BTreeSet<String> {
    StoredState::read(&config.state).map_or_default(|it| it.override_files)
}

/// Removes netnode's networks from Docker while the daemon is still running. Returns a warning for each network that
/// remains, such as the network of a running container.
pub async fn remove_networks(config: &Config) -> Vec<String> {
    config.shutdown.begin_leaving();
    // The other hosts would keep the networks of `netdbctl compose` for this host.
    let withdraw = async {
        let node = Client::new(&config.node);
        for own in node.projects().await?.participants.iter().filter(|it| it.is_self) {
            node.erase(&own.host_id, &own.record).await?;
        }
        Ok(())
    };
    remove_all(config, withdraw).await
}

/// Like [`remove_networks`], while the daemon is stopped.
pub async fn remove_networks_without_daemon(config: &Config) -> Vec<String> {
    tokio::select! {
        biased;
        // Docker removes a network whatever the plugin responds, but it waits for a response.
        never = crate::refuse(&config.plugin, "netnode is being uninstalled") => match never {},
        warnings = remove_all(config, async { Ok(()) }) => warnings,
    }
}

async fn remove_all(config: &Config, prepare: impl Future<Output = Result<()>>) -> Vec<String> {
    let (engine, mut warnings) = (Engine::new(&config.engine), Vec::new());
    let remove_each = async {
        prepare.await?;
        for network in own_networks(config, &engine).await? {
            let (name, removed) = (&network.spec.name, remove(&engine, &network).await);
            warnings.extend(removed.err().map(|why| format!("network {name}: {why}")));
        }
        Ok(())
    };
    let removed = timeout(TIMEOUT, remove_each).await.unwrap_or(Err(EngineError::TimedOut.into()));
    let error = match removed {
        // Docker is not installed, or not running.
        Ok(()) | Err(CallError::Engine(EngineError::Unreachable { .. })) => None,
        Err(error) => Some(format!(
            "failed to remove netnode's networks from Docker: {error}; see `docker network ls`"
        )),
    };
    warnings.into_iter().chain(error).collect()
}

/// Removes a network, and lets its stopped containers start on the next network that has its name.
async fn remove(engine: &Engine, network: &EngineNetwork) -> Result<()> {
    let all = engine.containers().await?;
    let names = Vec::from_iter(connected_to(network, &all)).join(" ");
    if !names.is_empty() {
        return Err(format!(
            "Docker keeps it for running containers. Unless this host joins a cluster again, run `docker stop {names}` \
             and uninstall netnode, which removes the network"
        )
        .into());
    }
    if_found(engine.remove_network(&network.id).await)?;
    let mut stale = Vec::new();
    for container in all.iter().filter(|it| it.network_settings.has_network(network)) {
        let connected = if_found(engine.connect_by_name(&network.spec.name, &container.id).await);
        if matches!(connected, Ok(Some(false)) | Err(_)) {
            stale.push(container.name());
        }
    }
    if stale.is_empty() {
        return Ok(());
    }
    Err(format!(
        "it has been removed, but these containers still refer to it: {}. Recreate them, for example with `docker \
         compose up -d --force-recreate`",
        stale.join(", ")
    )
    .into())
}

async fn own_networks(config: &Config, engine: &Engine) -> Result<Vec<EngineNetwork>, EngineError> {
    let driver = config.driver();
    Ok(engine.networks().await?.into_iter().filter(|it| it.driver == driver).collect())
}

fn connected_to<'a>(
    network: &'a EngineNetwork,
    all: &'a [ContainerSummary],
) -> impl Iterator<Item = &'a str> {
    let active = all.iter().filter(|it| it.is_running() || it.is_restarting());
    active.filter(|it| it.network_settings.has_network(network)).map(ContainerSummary::name)
}
