//! Fetches what `netnode_lifecycle::merging` needs to know, and removes the newer of two networks if it agrees.

use netnode_api::policies::Policy;
use netnode_lifecycle::{
    ids::{ClusterId, DockerId},
    merging::{self, LocalContainers, Pair, Users},
};

use crate::{
    env::Env,
    error::Result,
    keys::HOST_ENDPOINT_PREFIX,
    labels::ports,
    networks::{removal::drop_network, snapshot},
    services::usage_table,
};

/// Removes the cluster network of the Docker network `id`, if it has an older namesake that its containers can use
/// instead. Returns its ID if it did. The Docker network must then be registered again.
pub(super) async fn remove_newer(env: &Env, id: &DockerId) -> Result<Option<ClusterId>> {
    let (known, cluster) =
        (env.state.network(id).unwrap_or_default(), snapshot::cluster(env).await?);
    let Some(pair) = merging::candidate(&cluster, &known) else { return Ok(None) };
    if !merging::is_safe(&cluster, users(env, id, pair).await?) {
        return Ok(None);
    }
    let newer = pair.newer.id.as_str().into();
    drop_network(env, &newer).await?;
    tracing::info!(network = pair.newer.name, "switching to the older network with the same name");
    Ok(Some(newer))
}

async fn users(env: &Env, id: &DockerId, Pair { newer, older }: Pair<'_>) -> Result<Users> {
    let (usages, containers) =
        (usage_table::usages(env, "").await?, env.engine.containers_on(id).await?);
    let local = if containers.is_empty() {
        LocalContainers::None
    } else if containers.iter().all(|it| usages.can_join(it, &older.id)) {
        LocalContainers::Compatible
    } else {
        LocalContainers::Conflicting
    };
    // The endpoint that attaches a host itself is removed together with the network.
    let mut endpoints = env.node.all_endpoints().await?.endpoints.into_iter().map(|it| it.endpoint);
    let has_endpoints =
        endpoints.any(|it| it.network == newer.id && !it.name.starts_with(HOST_ENDPOINT_PREFIX));
    // The list of policies goes by name, and so covers both networks.
    let policies = env.node.policies(Some(&newer.id)).await?.policies;
    let services = env.node.services().await?;
    let mut services = services.iter().filter(|it| [&newer.id, &older.id].contains(&&it.network));
    let has_manual_settings = policies.iter().any(Policy::belongs_to_network)
        || services.any(|it| !ports::are_from_label(it, it.ports.iter()));
    Ok(Users { local, has_endpoints, has_manual_settings })
}
