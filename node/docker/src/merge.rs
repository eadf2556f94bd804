//! Merges two cluster networks that hosts created under one name while they could not reach each other, by removing the
//! newer network and linking its Docker network to the older one.
//!
//! A merge must never touch a running container, separate containers, or give one name two sets of data. In those cases
//! the networks stay apart, and `doctor` lets the user choose.

use crate::{
    env::Env,
    error::Result,
    follow::{claims, drop_network, release_claim},
    hand_over::HOST_ENDPOINT_PREFIX,
    networks::MANAGED_LABEL,
    ports, tables,
};

/// Removes the cluster network of the Docker network `id`, if it has an older namesake that its containers can use
/// instead. Returns whether it did. The Docker network must then be registered again.
pub(crate) async fn remove_newer(env: &Env, id: &str) -> Result<bool> {
    let (known, all) = (env.state.network(id).unwrap_or_default(), env.node.networks().await?);
    let find =
        |id: &String| all.iter().find(|it| it.id == *id && it.labels.contains_key(MANAGED_LABEL));
    let Some(newer) = known.network.as_ref().and_then(find) else { return Ok(false) };
    let Some(older) = newer.older_namesake().and_then(find) else { return Ok(false) };
    // If Docker knows the subnets, it keeps requesting addresses from them.
    let is_alike = known.definition.subnets.is_empty()
        && known.definition.check(older).is_ok()
        && !known.definition.omits_settings_of(older);
    let (usages, containers) =
        (tables::usages(env, "").await?, env.engine.containers_on(id).await?);
    let is_removed = is_alike
        && (containers.is_empty() || tables::is_synced(env).await?)
        && containers.iter().all(|it| usages.can_join(it, &older.id))
        && !has_manual_settings(env, &newer.id).await?
        && !has_manual_settings(env, &older.id).await?
        && is_unused(env, &newer.id).await?
        && drop_network(env, &newer.id).await?;
    if is_removed {
        tracing::info!(network = newer.name, "switching to the older network with the same name");
        release_claim(env, &newer.id).await?;
    }
    Ok(is_removed)
}

/// Whether a network has policy rules or published ports that don't come from labels. A merge would lose them, or apply
/// them to other containers.
async fn has_manual_settings(env: &Env, network: &str) -> Result<bool> {
    let policies = env.node.policies(Some(network)).await?.policies;
    let mut services = env.node.services().await?.into_iter().filter(|it| it.network == network);
    Ok(policies.iter().any(|it| it.origin != "label")
        || services.any(|it| !ports::are_from_label(&it, it.ports.iter())))
}

/// Whether no container runs on a network, and no other host's Docker has used it. Hosts that are off keep their claims.
async fn is_unused(env: &Env, network: &str) -> Result<bool> {
    let own = &env.local_node().await?.id;
    if claims(env).await?.iter().any(|it| it.network == network && it.node != *own) {
        return Ok(false);
    }
    // The endpoint that attaches a host itself is removed together with the network.
    let mut endpoints = env.node.all_endpoints().await?.endpoints.into_iter().map(|it| it.endpoint);
    Ok(endpoints.all(|it| it.network != network || it.name.starts_with(HOST_ENDPOINT_PREFIX)))
}
