//! Mirrors cluster networks into the local Docker Engine, so that a network created on one host exists on all
//! hosts. Applies the steps from `plan` in a background task, never while handling a request from Docker.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use netnode_api::{
    compose::{HostRow, Participation},
    networks::PODMAN_CLAIMS_TABLE,
};
use tokio::time::{sleep, timeout};

use crate::{
    engine::EngineError,
    env::Env,
    error::{CallError, Result, ignore_not_found},
    networks::MANAGED_LABEL,
    notes::record_attempt,
    plan::{Claim, Snapshot, Step, steps},
    reattach,
    registry::Registry,
    services::is_idle,
    state::StoredNetwork,
    tables,
};

/// The cluster table in which each host records the cluster networks that its Docker uses (its claims). The key is
/// `NETWORK/NODE`, and the value is the network's Docker configuration on that node.
pub const CLAIMS_TABLE: &str = "docker-networks";
/// The tables whose changes trigger a reconciliation.
const WATCHED_TABLES: &[&str] = &["networks", CLAIMS_TABLE, Participation::TABLE];
/// The interval between reconciliations when no change is signalled.
const RECONCILE_INTERVAL: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The maximum number of planning rounds per reconciliation. Applying a step can make more steps necessary.
const MAX_ROUNDS: usize = 8;

/// Keeps Docker's networks in sync with the cluster's. Never returns.
pub(crate) async fn follow_networks(env: &Env, registry: &Registry) {
    let reconcile = async {
        loop {
            // Ignore the timeout error, because reconciliation also runs periodically when no change is signalled.
            let _ = timeout(RECONCILE_INTERVAL, env.networks_changed.notified()).await;
            reattach::resume(env).await;
            let failed = match reconcile_networks(env, registry).await {
                Ok(failed) => failed,
                // If Docker is down, the event loop signals `networks_changed` after it has reconnected.
                Err(CallError::Engine(EngineError::Unreachable { .. })) => Vec::new(),
                Err(error) => {
                    sleep(RETRY_DELAY).await;
                    env.networks_changed.notify_one();
                    vec![error.to_string()]
                }
            };
            let error = (!failed.is_empty()).then(|| failed.join("; "));
            record_attempt("synchronise networks with Docker", error);
        }
    };
    tokio::join!(reconcile, tables::watch(env, WATCHED_TABLES, &env.networks_changed));
}

/// Returns the errors of the steps that failed in the last round.
async fn reconcile_networks(env: &Env, registry: &Registry) -> Result<Vec<String>> {
    let mut failed = Vec::new();
    for _ in 0..MAX_ROUNDS {
        let engine = env.engine.networks().await?;
        env.inventory.set_networks(&engine, |id| {
            env.state.network(id).filter(|known| !known.is_local())?.network
        });
        let (cluster, claims) = (env.node.networks().await?, claims(env).await?);
        let projects = env.node.projects().await?;
        registry.record_duplicates(&cluster);
        let own = &env.local_node().await?.id;
        let saved = env.state.change(|all| {
            // Docker creates the network `none` once, with a random ID, so that ID identifies the Docker installation.
            if let Some(none) = engine.iter().find(|it| it.spec.name == "none") {
                all.set_owner(&none.id, own, |id| engine.iter().any(|it| it.id == id));
            }
            for in_docker in &engine {
                if let Some(known) = all.networks.get_mut(&in_docker.id) {
                    known.listed = true;
                    // An earlier release may have added the network to Docker.
                    if let Some(network) =
                        cluster.iter().find(|it| known.network.as_ref() == Some(&it.id))
                    {
                        known.record_project(network);
                    }
                }
            }
            all.removed.retain(|id| cluster.iter().any(|network| network.id == *id));
        });
        let stored = env.state.snapshot();
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let steps = steps(&Snapshot {
            cluster: &cluster,
            claims: &claims,
            projects: &projects,
            engine: &engine,
            stored: &stored,
            driver: &env.driver,
            own,
            now_us: u64::try_from(now.as_micros()).unwrap_or(u64::MAX),
        });
        let mut has_changed = false;
        // The steps don't depend on that save, so a full disk is reported but doesn't stop them.
        failed = saved.err().iter().map(ToString::to_string).collect();
        for step in steps {
            let name = step.network_name(&engine).to_owned();
            match apply_step(env, registry, step).await {
                Ok(changed) => has_changed |= changed,
                Err(error) => {
                    tracing::info!(name, %error, "failed to synchronise a network with Docker");
                    failed.push(format!("network {name}: {error}"));
                }
            }
        }
        if !has_changed {
            break;
        }
    }
    Ok(failed)
}

/// Returns whether the step changed anything.
async fn apply_step(env: &Env, registry: &Registry, step: Step) -> Result<bool> {
    match step {
        Step::Settle { id } => drop(registry.register(env, &id).await?),
        Step::Forget { id } => delete_network(env, &id).await?,
        Step::Claim { network, spec } => tables::put(env, CLAIMS_TABLE, &network, &spec).await?,
        Step::Create { network, spec } => {
            let id = registry.create_mirror(env, &spec).await?;
            tracing::info!(name = spec.name, network, "added a cluster network to Docker");
            env.state.set_followed(&id, true)?;
        }
        Step::Remove { id } => return remove_unused_network(env, &id).await,
        Step::Merge { id } => {
            // A network with containers is merged when one of them starts. Right after the hosts have met, the rows
            // about the other side's containers may still be missing.
            let is_empty = env.engine.containers_on(&id).await?.is_empty();
            return Ok(is_empty && registry.merge(env, &id).await);
        }
        Step::Drop { network } => {
            // Removing the cluster network fails while it is still in use. Treat that as "nothing changed" instead of
            // as an error.
            return Ok(drop_network(env, &network).await.unwrap_or(false));
        }
    }
    Ok(true)
}

/// Removes a Docker network that is a duplicate or no longer exists in the cluster. A network that
/// containers refer to is kept, and is recreated in the cluster when one of them starts.
async fn remove_unused_network(env: &Env, id: &str) -> Result<bool> {
    let is_awaited = env.state.reattachments().iter().any(|it| it.network == id);
    if is_awaited
        || !tables::is_synced(env).await?
        || !env.engine.containers_on(id).await?.is_empty()
    {
        return Ok(false);
    }
    env.engine.remove_network(id).await?;
    Ok(true)
}

/// Handles a network's removal from Docker, and stops mirroring it to this host. Also removes the cluster
/// network if the plugin created it and no other host claims it.
pub(crate) async fn delete_network(env: &Env, id: &str) -> Result<()> {
    if let Some(StoredNetwork { held: Some(held), .. }) = env.state.network(id) {
        ignore_not_found(env.node.remove_network(&held).await)?;
    }
    let gone = env.state.change(|all| {
        let known = all.networks.remove(id)?;
        let network = known.network.clone()?;
        let is_same = |other: &StoredNetwork| other.network.as_ref() == Some(&network);
        if all.networks.values().any(is_same) {
            return None;
        }
        all.removed.insert(network.clone());
        (!known.followed).then_some(network)
    })?;
    env.networks_changed.notify_one();
    match gone {
        Some(network) => release_claim(env, &network).await,
        None => Ok(()),
    }
}

pub(crate) async fn release_claim(env: &Env, network: &str) -> Result<()> {
    tables::delete(env, CLAIMS_TABLE, network, &env.local_node().await?.id).await?;
    let mut all = env.node.networks().await?.into_iter();
    let is_for_engines = all.any(|one| one.id == network && one.labels.contains_key(MANAGED_LABEL));
    if !is_for_engines || claims(env).await?.iter().any(|claim| claim.network == network) {
        return Ok(());
    }
    if let Err(error) = drop_network(env, network).await {
        tracing::info!(network, %error, "a network that was removed from Docker remains in the cluster");
    }
    Ok(())
}

/// Reads all claims, and deletes the claims of departed nodes. Skips unparsable rows, which come from
/// newer releases.
pub(crate) async fn claims(env: &Env) -> Result<Vec<Claim>> {
    let (rows, departure_check) =
        (tables::rows(env, CLAIMS_TABLE, "").await?, tables::departure_check(env).await?);
    let mut claims = Vec::new();
    for row in rows {
        let Some((network, node)) = row.key.as_text().and_then(|key| key.split_once('/')) else {
            continue;
        };
        if departure_check(node) {
            tables::delete(env, CLAIMS_TABLE, network, node).await?;
        } else if let Ok(spec) = serde_json::from_slice(&row.value.0) {
            let (network, node) = (network.to_owned(), node.to_owned());
            claims.push(Claim { network, node, spec });
        }
    }
    Ok(claims)
}

/// Removes a plugin-created network from the cluster, along with its idle services. Returns false, and keeps the
/// network, if Podman has it on a host of the cluster.
pub(crate) async fn drop_network(env: &Env, network: &str) -> Result<bool> {
    if !prepare_removal(env, network).await? {
        return Ok(false);
    }
    ignore_not_found(env.node.remove_network(network).await).map(|()| true)
}

/// Removes a network's idle services. Returns false, and changes nothing, if Podman has the network.
pub(crate) async fn prepare_removal(env: &Env, network: &str) -> Result<bool> {
    let prefix = format!("{network}/");
    let rows = tables::rows(env, PODMAN_CLAIMS_TABLE, &prefix).await?;
    let has_departed = tables::departure_check(env).await?;
    if !rows.iter().filter_map(|row| row.key.as_text()?.strip_prefix(&prefix)).all(has_departed) {
        return Ok(false);
    }
    for service in env.node.services().await? {
        if is_idle(&service) && service.network == network {
            ignore_not_found(env.node.remove_service(&service.id).await)?;
        }
    }
    Ok(true)
}
