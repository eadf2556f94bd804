//! Decides which cluster network a Docker network may join, so that unrelated projects stay apart.

use netnode_api::{
    compose::PROJECT_LABEL,
    networks::{CreateNetwork, Network},
};

use crate::{
    env::Env,
    error::Result,
    follow::claims,
    networks::{create_request, definition, find_by_subnet, selected_network, wanted_name},
};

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

/// Rebuilds a definition that was lost with the state file. A used network returns to a cluster network that this host
/// claims, because it was admitted before, possibly by a release that matched subnets alone. Otherwise the name stays
/// empty, so that the network is admitted like a new one: its containers may have run in another cluster.
pub(crate) async fn recover(env: &Env, id: &str) -> Result<CreateNetwork> {
    let spec = env.engine.network(id).await?.spec;
    let mut lost = definition(&create_request(id, &spec), &env.driver)?;
    let has_run = env.engine.containers_on(id).await?.iter().any(|it| !it.is_new());
    if lost.name.is_empty() && has_run {
        let all = env.node.networks().await?;
        let holder = find_by_subnet(&all, &lost.subnets);
        let name = holder.map_or_else(|| wanted_name(&spec), |it| it.name.clone());
        if claiming_nodes(env, &name).await?.contains(&env.local_node().await?.id) {
            lost.name = name;
        }
    }
    Ok(lost)
}

/// The IDs of the nodes whose Docker uses a cluster network with this name.
pub(crate) async fn claiming_nodes(env: &Env, name: &str) -> Result<Vec<String>> {
    let (all, mut claims) = (env.node.networks().await?, claims(env).await?);
    claims.retain(|claim| all.iter().any(|it| it.id == claim.network && it.name == name));
    Ok(claims.into_iter().map(|claim| claim.node).collect())
}

fn subnet_taken_error(Network { name, .. }: &Network) -> String {
    format!(
        "the subnet is already in use by cluster network {name}, and subnets must be unique across all hosts. Create \
         your network with another subnet or, to share network {name}, with the driver option `netnode.network={name}`"
    )
}
