//! Decides which cluster network a Docker network may join, so that unrelated projects stay apart.

use netnode_api::{
    compose::PROJECT_LABEL,
    networks::{CreateNetwork, Network},
};

use crate::{
    access::PING_TIMEOUT,
    env::Env,
    error::Result,
    follow::claims,
    networks::{create_request, definition, find_by_subnet, selected_network, wanted_name},
};

const UNKNOWN_AT_BOOT: &str = "netnode has no record of this network, and Docker's API isn't available yet; run `docker start` once it is";

/// Asks Docker for the name of a network, and refuses the network if its subnet belongs to a different name.
pub(crate) async fn look_up_name(env: &Env, id: &str, subnets: &[String]) -> Result<String> {
    let name = wanted_name(&env.engine.network(id).await?.spec);
    match find_by_subnet(&env.node.networks().await?, subnets) {
        Some(holder) if holder.name != name => Err(subnet_taken_error(holder).into()),
        _ => Ok(name),
    }
}

/// Refuses a new network with the subnet of `holder` if it can't have the same name, because Docker has that name already.
pub(crate) async fn check_unnamed(env: &Env, holder: &Network) -> Result<()> {
    if env.engine.networks().await?.iter().any(|it| it.spec.name == holder.name) {
        return Err(subnet_taken_error(holder).into());
    }
    Ok(())
}

/// Keeps a user's own network out of a `netdbctl compose` project in which this host takes no part.
pub(crate) async fn check_project(env: &Env, id: &str, name: &str) -> Result<()> {
    for network in env.node.networks().await?.iter().filter(|it| it.name == name) {
        let Some(project) = network.labels.get(PROJECT_LABEL) else { continue };
        if env.state.network(id).is_some_and(|known| known.has_project())
            || env.node.projects().await?.takes_part(&network.id)
        {
            continue;
        }
        let spec = env.engine.network(id).await?.spec;
        if selected_network(&spec).is_none() && !spec.labels.contains_key(PROJECT_LABEL) {
            return Err(format!(
                "network {name} belongs to Compose project {project}, in which this host takes no part. To take part, run \
                 `netdbctl compose` in the project's directory. If your project is unrelated, give its network another name"
            )
            .into());
        }
    }
    Ok(())
}

/// Rebuilds a definition that was lost with the state file. If this host has a claim for the Docker network, the network
/// was admitted before, possibly by a release that matched subnets alone, and returns to the claimed cluster network.
/// Otherwise the name stays empty, so that the network is admitted like a new one: it may come from another cluster.
pub(crate) async fn recover(env: &Env, id: &str) -> Result<CreateNetwork> {
    // A starting engine serves its API only after it has started its containers, so waiting would delay them all.
    if !env.engine.is_serving(PING_TIMEOUT).await {
        return Err(UNKNOWN_AT_BOOT.to_owned().into());
    }
    let (spec, own) = (env.engine.network(id).await?.spec, &env.local_node().await?.id);
    let mut lost = definition(&create_request(id, &spec), &env.driver)?;
    let claim =
        claims(env).await?.into_iter().find(|it| it.node == *own && it.spec.name == spec.name);
    if let Some(claim) = claim.filter(|_| lost.name.is_empty()) {
        let claimed = env.node.networks().await?.into_iter().find(|it| it.id == claim.network);
        lost.name = claimed.map(|it| it.name).unwrap_or_default();
    }
    Ok(lost)
}

/// Whether other hosts use a cluster network with this name, but this host doesn't.
pub(crate) async fn belongs_to_others(env: &Env, name: &str) -> Result<bool> {
    let (all, mut claims) = (env.node.networks().await?, claims(env).await?);
    claims.retain(|claim| all.iter().any(|it| it.id == claim.network && it.name == name));
    let own = &env.local_node().await?.id;
    Ok(!claims.is_empty() && claims.iter().all(|claim| claim.node != *own))
}

fn subnet_taken_error(Network { name, .. }: &Network) -> String {
    format!(
        "the subnet is already in use by cluster network {name}, and subnets must be unique across all hosts. Create \
         your network with another subnet or, to share network {name}, with the driver option `netnode.network={name}`"
    )
}
