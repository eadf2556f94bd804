//! Reconnects running containers whose endpoints netnode has lost, as after `leave` and `join`, or whose network has
//! switched to another cluster network.
//!
//! Docker has no single request for that, and forgets a container's settings for a network when it disconnects the
//! container. The settings are therefore saved until the container is connected again.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use tokio::time::sleep;

use crate::{
    env::Env,
    error::{Result, if_found},
    keys::endpoint_key,
    registry::Registry,
    state::Reattachment,
    tables,
};

/// How long to wait before confirming that a running container has lost its endpoint. A stopping container briefly
/// looks the same, because Docker lists it as running until it has been disconnected.
const STOP_TIME: Duration = Duration::from_secs(2);

/// Disconnects and reconnects the containers that have lost their endpoint. Returns false and does nothing if the
/// tables aren't synchronised yet, because a cluster network with the same name could be missed.
pub(crate) async fn reattach_lost(env: &Env, registry: &Registry) -> Result<bool> {
    let before = lost(env).await?;
    if before.is_empty() {
        return Ok(true);
    }
    sleep(STOP_TIME).await;
    if !tables::is_synced(env).await? {
        return Ok(false);
    }
    for (container, name, network, _) in &before & &lost(env).await? {
        // Recreate the cluster network if it is missing. If that fails, the container is left alone, and `doctor`
        // reports it.
        let (bound, all) =
            (env.state.network(&network).and_then(|it| it.network), env.node.networks().await?);
        if !all.iter().any(|it| Some(&it.id) == bound.as_ref())
            && let Err(error) = registry.register_again(env, &network).await
        {
            tracing::warn!(container, %error, "failed to reconnect a container that has lost its endpoint");
            continue;
        }
        let Some(settings) = if_found(env.engine.endpoint_settings(&container, &network).await)?
        else {
            continue;
        };
        let pending = Reattachment { container, name, network, settings };
        env.state.change(|all| all.reattachments.push(pending.clone()))?;
        if_found(env.engine.disconnect(&pending.network, &pending.container).await)?;
        connect(env, &pending).await;
    }
    Ok(true)
}

/// Finishes the reattachments that an error or a restart has interrupted.
pub(crate) async fn resume(env: &Env) {
    for pending in env.state.reattachments() {
        connect(env, &pending).await;
    }
}

/// Reconnects a container to its network. If that fails, `doctor` shows the error until a later attempt succeeds.
async fn connect(env: &Env, pending: &Reattachment) {
    let task = format!("connect container {} to its network again", pending.name);
    env.notes.record_attempt(&task, try_connect(env, pending).await.err());
}

async fn try_connect(
    env: &Env,
    pending @ Reattachment { container, network, settings, .. }: &Reattachment,
) -> Result<()> {
    let found = if_found(env.engine.container(container).await)?;
    let mut networks = found.iter().flat_map(|it| it.network_settings.networks.values());
    if !networks.any(|it| it.network_id == *network) {
        tracing::info!(container, "reconnecting a container that has lost its endpoint");
        if_found(env.engine.connect(network, container, settings).await)?;
    }
    Ok(env.state.change(|all| all.reattachments.retain(|it| it != pending))?)
}

/// Lists the running containers whose endpoint is missing or is on a previous cluster network. Each item has the
/// container's ID and name, and the IDs of Docker's network and endpoint.
async fn lost(env: &Env) -> Result<BTreeSet<(String, String, String, String)>> {
    // Query Docker before netnode. A new endpoint appears in netnode before it appears in Docker, so in this order it
    // is never mistaken for an endpoint that netnode has lost.
    let (networks, containers) = (env.engine.networks().await?, env.engine.containers().await?);
    let endpoints = env.node.endpoints().await?.into_iter();
    let keys: BTreeMap<_, _> =
        endpoints.filter_map(|it| Some((it.key?, (it.network, it.network_name)))).collect();
    let mut all = BTreeSet::new();
    for container in containers.iter().filter(|it| it.is_running()) {
        for on in container.network_settings.networks.values() {
            let is_ours =
                networks.iter().any(|it| it.id == on.network_id && it.driver == env.driver);
            let bound = env.state.network(&on.network_id).and_then(|it| it.network);
            let is_left_behind = |(network, name): &(String, Option<String>)| {
                name.is_some() && bound.as_ref().is_some_and(|it| it != network)
            };
            if is_ours && keys.get(&endpoint_key(&on.endpoint_id)).is_none_or(is_left_behind) {
                all.insert((
                    container.id.clone(),
                    container.name().to_owned(),
                    on.network_id.clone(),
                    on.endpoint_id.clone(),
                ));
            }
        }
    }
    Ok(all)
}
