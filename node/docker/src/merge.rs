//! Merges two cluster networks that hosts created under the same name while they could not reach each other, by
//! switching the Docker network to the older of the two.
//!
//! Containers get new addresses on the older network, and programs such as nginx resolve a name only once. Containers
//! that can reach each other therefore switch together, when none of them is running.

use netnode_api::{
    endpoints::Endpoint,
    networks::{Network, Resource},
};

use crate::{
    env::Env,
    error::Result,
    hand_over::{HOST_ENDPOINT_PREFIX, HOST_NETNS},
    networks::MANAGED_LABEL,
    state::StoredNetwork,
};

/// Finds each Docker network whose cluster network has an older duplicate with the same name, and records that
/// duplicate as its successor. Switches to the successor if no container would lose contact with another. Returns
/// whether any Docker network was switched.
pub(crate) async fn switch_where_safe(env: &Env) -> Result<bool> {
    let (all, mut has_switched) = (env.node.networks().await?, false);
    for (id, known) in env.state.snapshot().networks {
        let mut successor = find_successor(&known, &all);
        if let Some(network) = known.network.as_deref().filter(|_| successor.is_some()) {
            // Don't switch to the older duplicate if the current network has policy rules that don't come from
            // container labels, because those rules would be lost.
            let policies = env.node.policies(Some(network)).await?.policies;
            successor.take_if(|_| policies.iter().any(|it| it.origin != "label"));
        }
        env.state.change(|all| {
            all.networks.get_mut(&id).map(|it| it.successor.clone_from(&successor))
        })?;
        if successor.is_some() {
            let endpoints = env.node.all_endpoints().await?.endpoints.into_iter();
            let is_alone = endpoints
                .filter(|it| known.network.as_ref().is_some_and(|on| is_user(&it.endpoint, on)))
                .count()
                == 1;
            has_switched |= switch(env, &id, is_alone).await?;
        }
    }
    Ok(has_switched)
}

/// Points a Docker network at the older duplicate of its cluster network (its successor), if one is recorded. Unless
/// `may_run` is set, does nothing while containers on this host are attached. Returns whether it switched.
pub(crate) async fn switch(env: &Env, id: &str, may_run: bool) -> Result<bool> {
    let Some(StoredNetwork { network: Some(network), successor: Some(_), .. }) =
        env.state.network(id)
    else {
        return Ok(false);
    };
    if !may_run && env.node.endpoints().await?.iter().any(|it| is_user(it, &network)) {
        return Ok(false);
    }
    tracing::info!(network, "switching to the older network with the same name");
    env.state.change(|all| {
        let known = all.networks.get_mut(id)?;
        let successor = known.successor.take()?;
        known.predecessor = known.network.replace(successor);
        Some(())
    })?;
    env.networks_changed.notify_one();
    Ok(true)
}

/// Whether `endpoint` counts as a user of `network`. The endpoint that attaches a host itself doesn't count, because it
/// is removed together with the network.
pub(crate) fn is_user(endpoint: &Endpoint, network: &str) -> bool {
    let is_hosts = endpoint.netns == HOST_NETNS && endpoint.name.starts_with(HOST_ENDPOINT_PREFIX);
    endpoint.network == network && !is_hosts
}

fn find_successor(known: &StoredNetwork, all: &[Network]) -> Option<String> {
    let find =
        |id: &String| all.iter().find(|it| it.id == *id && it.labels.contains_key(MANAGED_LABEL));
    let own = find(known.network.as_ref()?)?;
    let older = find(&own.conflicts.iter().find(|it| it.kind == Some(Resource::Name))?.with)?;
    // Switch to the older network only if its settings match and Docker doesn't know the current network's subnets.
    // Docker knows them if it uses an IPAM driver, and then requests addresses by subnet without naming the network.
    let is_alike = known.definition.subnets.is_empty() && known.definition.check(older).is_ok();
    (is_alike && known.predecessor.is_none()).then(|| older.id.clone())
}
