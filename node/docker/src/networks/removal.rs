//! Cleans up in the cluster after Docker has removed a network.

use netnode_api::{
    networks::{CreateNetwork, RemovalIntent, RemoveNetwork},
    node::MemberState,
};
use netnode_lifecycle::{
    admission,
    cluster::CLAIMS_TABLE,
    ids::{ClusterId, DockerId},
    mirroring::{self, Step},
};

use crate::{
    env::Env,
    error::{Result, ignore_not_found},
    networks::snapshot,
    notes::Note,
    services::catalog::is_idle,
    tables,
};

/// Handles a network's removal from Docker. If no other host uses the cluster network, it is gone when this returns.
pub(crate) async fn delete_network(env: &Env, id: &DockerId) -> Result<()> {
    remove_reservation(env, id).await?;
    let released = env.state.change(|all| all.docker.remove(id))?;
    env.networks_changed.notify_one();
    let Some(network) = released else { return Ok(()) };
    for step in mirroring::release(&snapshot::cluster(env).await?, &env.state.networks(), &network)
    {
        match step {
            Step::Unclaim(network, host) => {
                tables::delete(env, CLAIMS_TABLE, &network, &host).await?;
            }
            // The next reconciliation tries again, and reports a network that remains.
            Step::RemoveFromCluster(network) => {
                drop(drop_network(env, &network, RemovalIntent::Unused).await);
            }
            _ => {}
        }
    }
    Ok(())
}

/// Deletes the record of a network that Docker never finished creating.
pub(super) async fn abandon(env: &Env, id: &DockerId) -> Result<()> {
    remove_reservation(env, id).await?;
    env.state.change(|all| drop(all.docker.networks.remove(id)))
}

/// Removes a network that no Docker uses from the cluster, and returns whether it is gone. Adds a note to `remaining` if
/// the network can't be removed while a host is unreachable.
pub(super) async fn remove_unused(
    env: &Env,
    network: &ClusterId,
    remaining: &mut Vec<Note>,
) -> Result<bool> {
    // The daemon refuses while the network may be in use, which is no fault.
    let Err(error) = drop_network(env, network, RemovalIntent::Unused).await else {
        return Ok(true);
    };
    tracing::debug!(%network, %error, "an unused network remains in the cluster");
    let hosts = env.node.members().await?;
    if hosts.iter().any(|it| !matches!(it.state, MemberState::Alive | MemberState::Left)) {
        remaining.push(Note::warning(format!(
            "a network that you have removed from Docker remains in the cluster, and netnode will remove it as soon \
             as it can. The last attempt failed with: {error}"
        )));
    }
    Ok(false)
}

/// Removes the leftover networks whose subnets a `new` network needs, and returns whether there were any. The daemon
/// refuses if an unreachable host is known to use them, and its error tells the user what to do.
pub(super) async fn free_subnets(env: &Env, new: &CreateNetwork) -> Result<bool> {
    let (cluster, removed) = (snapshot::cluster(env).await?, env.state.networks().removed);
    let with_devices = env.node.devices().await?.into_iter().map(|it| it.network).collect();
    let leftovers = admission::blocking_leftovers(&cluster, &removed, &with_devices, new);
    for leftover in &leftovers {
        drop_network(env, &leftover.id, RemovalIntent::Replaced).await?;
    }
    Ok(!leftovers.is_empty())
}

/// Removes a network from the cluster, along with its idle services.
pub(super) async fn drop_network(env: &Env, network: &str, intent: RemovalIntent) -> Result<()> {
    for service in env.node.services().await? {
        if is_idle(&service) && network == service.network {
            ignore_not_found(env.node.remove_service(&service.id).await)?;
        }
    }
    // A replacement takes over the devices.
    let keep_devices = intent == RemovalIntent::Replaced;
    let request = RemoveNetwork { intent, keep_devices, force: false };
    ignore_not_found(env.node.remove_network_with(network, request).await)
}

/// Removes a provisional network, which reserves a subnet.
pub(super) async fn drop_reservation(env: &Env, network: &str) -> Result<()> {
    let request = RemoveNetwork { intent: RemovalIntent::Unused, ..RemoveNetwork::default() };
    ignore_not_found(env.node.remove_network_with(network, request).await)
}

async fn remove_reservation(env: &Env, id: &DockerId) -> Result<()> {
    match env.state.network(id).unwrap_or_default().reservation() {
        Some(network) => drop_reservation(env, network).await,
        None => Ok(()),
    }
}
