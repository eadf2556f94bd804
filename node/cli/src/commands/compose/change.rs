//! The subcommands of `netdbctl compose`, which change a project that is already on the cluster's networks.

use netnode_api::{
    client::Client,
    compose::{Instance, PROJECT_LABEL, Projects},
    networks::{DOCKER_LABEL, Network},
};

use super::docker;
use crate::{
    args::compose::{Compose, ComposeCommand},
    failure::Failure,
};

/// Returns a description of the result.
pub(super) async fn run(
    client: &Client,
    options: &Compose,
    change: &ComposeCommand,
    projects: &Projects,
) -> Result<String, Failure> {
    let project = match &options.files.project_name {
        Some(name) => name.clone(),
        None => options.files.read()?.0.name,
    };
    let (ComposeCommand::Promote { service } | ComposeCommand::AllowCopies { service }) = change
    else {
        return undo(client, options, &project, projects).await;
    };
    let allows_copies = matches!(change, ComposeCommand::AllowCopies { .. });
    if projects.own(&project).is_none_or(|own| !own.services.contains_key(service)) {
        return Err(Failure::NotFound(format!(
            "project {project} has no service {service} on this host. Check the names, or run `netdbctl compose` in \
             the project's directory first"
        )));
    }
    if !allows_copies {
        let mut local = projects.instances.iter().filter(|it| it.is_self);
        let Some(own) =
            local.find(|it| it.record.project == project && it.record.service == *service)
        else {
            return Err(Failure::NotFound(format!(
                "service {service} has no container with writable volumes on this host. Start it here first"
            )));
        };
        let first = projects.ranking(&own.record).first().map_or(0, |it| it.record.rank);
        if !options.dry_run {
            client
                .store(
                    &own.host_id,
                    &Instance { rank: first.saturating_sub(1), ..own.record.clone() },
                )
                .await?;
        }
    }
    // Every host's row has the setting, so that it outlasts any one host.
    for it in projects.participants.iter().filter(|it| it.record.project == project) {
        let mut record = it.record.clone();
        record.allowed_copies.remove(service);
        record.allowed_copies.extend(allows_copies.then(|| service.clone()));
        if record != it.record && !options.dry_run {
            client.store(&it.host_id, &record).await?;
        }
    }
    let hosts = if allows_copies { "all hosts that run it" } else { "this host only" };
    Ok(format!("The names of service {service} lead to {hosts}. Open connections are not moved."))
}

/// Networks are also found by their label, so that a second run completes an interrupted one.
async fn undo(
    client: &Client,
    options: &Compose,
    project: &str,
    projects: &Projects,
) -> Result<String, Failure> {
    let (own, in_docker) = (projects.own(project), docker::networks()?);
    let mut rest = projects.clone();
    rest.participants.retain(|it| !(it.is_expired || (it.is_self && it.record.project == project)));
    let mut networks = client.networks().await?;
    networks.retain(|it| {
        let is_labelled = it.labels.get(PROJECT_LABEL).is_some_and(|it| it == project);
        (is_labelled || own.is_some_and(|own| own.networks.contains(&it.id)))
            && !rest.takes_part(&it.id)
    });
    let is_affected = |name: &str| networks.iter().any(|it| it.name == name);
    let local: Vec<_> =
        in_docker.iter().filter(|(name, is_ours)| **is_ours && is_affected(name)).collect();
    for (name, _) in &local {
        let filter = format!("network={name}");
        if let Some(running) =
            docker::run(&["ps", "--format", "{{.Names}}", "--filter", &filter])?.lines().next()
        {
            return Err(Failure::Failed(format!(
                "container {running} is running on network {name}, so nothing was changed. Run `docker {} stop` first",
                options.files.command()
            )));
        }
    }
    networks.retain(|it| rest.users_of(&it.id).next().is_none());
    for Network { id, name, .. } in &networks {
        if client.policies(Some(id)).await?.policies.iter().any(|it| it.origin != "label") {
            return Err(Failure::Failed(format!(
                "network {name} has policy rules that would be lost, so nothing was changed. Save the output of \
                 `netdbctl policy ls`, and remove those rules first"
            )));
        }
    }
    if own.is_none() && local.is_empty() && networks.is_empty() {
        return Ok(format!("This host takes no part in project {project}."));
    }
    if !options.dry_run {
        if let Some(own) = own {
            client.erase(&client.status().await?.node, own).await?;
        }
        for (name, _) in &local {
            // The plugin may remove the network first, if no container has used it.
            if let Err(failure) = docker::run(&["network", "rm", name])
                && docker::networks()?.contains_key(*name)
            {
                return Err(failure);
            }
        }
        for network in &networks {
            remove_from_cluster(client, network).await?;
        }
    }
    Ok(format!(
        "Removed the networks of project {project} from this host{}. To start its containers again, add \
         `--force-recreate` to `docker compose up`.",
        if networks.is_empty() { "" } else { " and from the cluster" }
    ))
}

async fn remove_from_cluster(client: &Client, network: &Network) -> Result<(), Failure> {
    for service in client.services().await?.iter().filter(|it| it.network == network.id) {
        if service.labels.contains_key(DOCKER_LABEL)
            && service.backends.is_none_or(|it| it.all == 0)
        {
            client.remove_service(&service.id).await?;
        }
    }
    Ok(client.remove_network(&network.id).await?)
}
