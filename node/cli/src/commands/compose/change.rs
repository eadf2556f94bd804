//! The subcommands of `netdbctl compose`, which change a project that is already on the cluster's networks.

use std::{path::PathBuf, time::Duration};

use netnode_api::{
    client::{Client, ClientError},
    compose::{PROJECT_LABEL, Placement, Projects, SERVICE_LABEL, host_project, shell_word},
    error::Code,
    networks::{DOCKER_LABEL, Network},
    policies::Policy,
};
use netnode_lifecycle::{
    mirroring::Undo,
    service_names::{self, Command, Target, Write},
};
use tokio::time::{Instant, sleep};

use super::{
    POLL_INTERVAL, assignment, docker,
    model::Project,
    move_guards, now_us, pins,
    place::Removal,
    sources::{Content, Sources},
};
use crate::{
    args::compose::{Compose, ComposeChange, HeldService},
    commands::CLUSTER_SCOPE,
    failure::Failure,
};

/// How long `undo` waits for the Docker plugin to notice `docker compose down --volumes`.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a command waits for the first sync after netnode has started. A host without reachable peers needs some seconds.
const SYNC_TIMEOUT: Duration = Duration::from_secs(20);
const START_AGAIN: &str =
    "To start its containers again, add `--force-recreate` to `docker compose up`";

/// Returns a description of the result.
pub(super) async fn run(
    client: &Client,
    options: &Compose,
    change: &ComposeChange,
) -> Result<String, Failure> {
    let (command, held, hosts) = match change {
        ComposeChange::Promote(held) => (Command::Promote, held, "this host only"),
        ComposeChange::AllowCopies(held) => (Command::AllowCopies, held, "all hosts that run it"),
        ComposeChange::Undo { force } => {
            // With `-p`, the command also works outside the project's directory.
            let sources = Sources::find(&options.files);
            let (project, sources) = match &options.files.project_name {
                Some(name) => (name.clone(), sources.ok()),
                None => sources.and_then(|it| Ok((it.read_profiles(None)?.0.name, Some(it))))?,
            };
            let candidates = sources.map_or_default(|it| it.candidates(&project));
            let projects = &match client.projects().await {
                // The service responds like this while it is idle.
                Err(ClientError::Refused(it)) if it.code == Code::Starting => {
                    return undo_without_cluster(client, options, &project, candidates).await;
                }
                projects => projects?,
            };
            move_guards::check_undo(projects, &project)?;
            if options.files.project_name.is_none() {
                check_name(&project, projects, &candidates)?;
            }
            let placement = Removal::new(&project, projects, candidates);
            return undo(client, (options, *force), (&project, &placement)).await;
        }
    };
    for write in decide(client, options, (command, held)).await?.iter().filter(|_| !options.dry_run)
    {
        match write {
            Write::Participation(host, row) => client.replace(host, row).await?,
            Write::Instance(host, row) => client.store(host, row).await?,
            Write::EraseInstance(host, row) => client.erase(host, row).await?,
            Write::Decision(host, row) => client.store(host, row).await?,
            Write::EraseDecision(host, row) => client.erase(host, row).await?,
        }
    }
    let service = &held.service;
    Ok(format!(
        "The names of service {service} now lead to {hosts}. If it isn't running here, start it. Open connections are \
         not moved."
    ))
}

/// Removes the override files of a host that has just left. `projects` is from before. Returns what to tell the user.
pub(in crate::commands) async fn remove_override_files(
    client: &Client,
    projects: &Projects,
    warnings: &mut Vec<String>,
) -> Vec<String> {
    let (mut notes, without_rows) = (Vec::new(), Projects::default());
    for Placement { project, file, .. } in
        projects.placements.iter().filter(|it| it.is_self).map(|it| &it.record)
    {
        let done = Removal::new(project, projects, Vec::new()).notes();
        match Removal::new(project, &without_rows, vec![file.into()]).apply(client).await {
            Ok(()) => notes.extend(done),
            Err(_) => warnings.push(format!(
                "failed to remove {file}. Remove it before you run `docker compose up`"
            )),
        }
    }
    notes
}

/// Refuses an `undo` that would do nothing, because the directory was placed under another project name.
fn check_name(project: &str, projects: &Projects, files: &[PathBuf]) -> Result<(), Failure> {
    let mut owners =
        files.iter().filter_map(|it| Some(Content::of(it).generated()?.owner.project.clone()));
    match owners.find(|it| it != project && projects.own_placement(it).is_some()) {
        Some(other)
            if projects.own(project).is_none() && projects.own_placement(project).is_none() =>
        {
            Err(Failure::Failed(format!(
                "Compose calls this project {project}, but its override file belongs to project {other}, so nothing was \
                 changed. To remove that project from this host, run `netdbctl compose -p {} undo`",
                shell_word(&other)
            )))
        }
        _ => Ok(()),
    }
}

/// Reads the project's file, unless `-p` names the project.
fn read_project(options: &Compose) -> Result<Project, Failure> {
    match &options.files.project_name {
        Some(name) => Ok(Project { name: name.clone(), ..Project::default() }),
        None => Ok(Sources::find(&options.files)?.read_profiles(None)?.0),
    }
}

/// Returns the writes of `promote` or `allow-copies`.
async fn decide(
    client: &Client,
    options: &Compose,
    (command, HeldService { service, container }): (Command, &HeldService),
) -> Result<Vec<Write>, Failure> {
    let project = if *container { Project::default() } else { read_project(options)? };
    wait_for_sync(client).await?;
    let (status, projects) = (client.status().await?, client.projects().await?);
    move_guards::check_promotion(&projects, &project.name, service)?;
    let target = Target {
        project: &project.name,
        service,
        label: project
            .services
            .get(service)
            .and_then(|it| it.labels.get(SERVICE_LABEL))
            .map(|it| &**it),
        host_project: &host_project(&project.name, &status.name),
    };
    service_names::command(&projects, &status.node.as_str().into(), (command, target), now_us())
        .map_err(|refusal| Failure::NotFound(refusal.to_string()))
}

/// Refuses to take a service away from the other hosts of its project.
async fn check_held(client: &Client, options: &Compose, project: &str) -> Result<(), Failure> {
    let deadline = Instant::now() + RELEASE_TIMEOUT;
    loop {
        let projects = client.projects().await?;
        let mut needed = service_names::needed_elsewhere(&projects, |_| false);
        needed.retain(|it| it.project == project);
        let Some(first) = needed.first() else { return Ok(()) };
        if Instant::now() >= deadline {
            return Err(Failure::Failed(format!(
                "this host has the data of {}, and other hosts use project {project}, so nothing was changed. To move \
                 a service, run `netdbctl compose move`, or copy its data, and run `{}` on its new host. To remove the project everywhere, or to \
                 recreate its networks, run `netdbctl {} undo --force`; no other host can then start these services \
                 without `promote`",
                assignment::words(needed.iter().map(|it| &it.service)),
                first.command("promote"),
                options.files.command()
            )));
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn undo(
    client: &Client,
    (options, is_forced): (&Compose, bool),
    (project, placement): (&str, &Removal<'_>),
) -> Result<String, Failure> {
    // Ask before reading the rows. Otherwise the first sync could end in between.
    let is_synced = wait_for_sync(client).await?;
    if !is_forced && client.projects().await?.own(project).is_some() {
        check_held(client, options, project).await?;
    }
    let projects = &client.projects().await?;
    let (own, in_docker) = (projects.own(project), docker::networks()?);
    let all = client.networks().await?;
    let Undo { from_docker, from_cluster: networks } =
        Undo::new(project, projects, &all, is_synced);
    let is_affected = |name: &str| from_docker.iter().any(|it| it.name == name);
    let local = in_docker.iter().filter(|(name, is_ours)| **is_ours && is_affected(name));
    let local: Vec<_> = local.map(|(name, _)| name.as_str()).collect();
    check_stopped(options, &local)?;
    for Network { id, name, .. } in &networks {
        if client.policies(Some(id)).await?.policies.iter().any(Policy::belongs_to_network) {
            return Err(Failure::Failed(format!(
                "network {name} has policy rules that would be lost, so nothing was changed. Save the output of \
                 `netdbctl policy ls`, and remove those rules first"
            )));
        }
    }
    if !options.dry_run {
        placement.apply(client).await?;
        pins::release(client, project).await?;
    }
    let with_notes = |result: String| [vec![result], placement.notes()].concat().join(" ");
    if own.is_none() && local.is_empty() && networks.is_empty() {
        let time = if placement.is_empty() { "" } else { " any more" };
        return Ok(with_notes(format!("This host takes no part in project {project}{time}.")));
    }
    if !options.dry_run {
        if let Some(own) = own {
            client.erase(&client.status().await?.node, own).await?;
        }
        remove_from_docker(&local)?;
        for network in &networks {
            remove_from_cluster(client, network)
                .await
                .map_err(|it| with_progress(it, project, network))?;
        }
    }
    Ok(with_notes(format!(
        "Removed the networks of project {project} from this host{}. {START_AGAIN}.",
        if networks.is_empty() { "" } else { " and from the cluster" }
    )))
}

/// Removes what a project has kept on a host that has left its cluster.
async fn undo_without_cluster(
    client: &Client,
    options: &Compose,
    project: &str,
    candidates: Vec<PathBuf>,
) -> Result<String, Failure> {
    let (projects, filter) = (Projects::default(), format!("label={PROJECT_LABEL}={project}"));
    let placement = Removal::new(project, &projects, candidates);
    let local = docker::run(&["network", "ls", "--format", "{{.Name}}", "--filter", &filter])?;
    let local: Vec<_> = local.lines().collect();
    check_stopped(options, &local)?;
    if !options.dry_run {
        placement.apply(client).await?;
        remove_from_docker(&local)?;
    }
    let result = if local.is_empty() {
        format!("This host is not part of a cluster, and has no network of project {project}.")
    } else {
        format!("Removed the networks of project {project} from this host. {START_AGAIN}.")
    };
    Ok([vec![result], placement.notes()].concat().join(" "))
}

fn check_stopped(options: &Compose, networks: &[&str]) -> Result<(), Failure> {
    for name in networks {
        if let Some(running) = docker::running_on(name)? {
            return Err(Failure::Failed(format!(
                "container {running} is running on network {name}, so nothing was changed. Run `docker {} stop` first",
                options.files.command()
            )));
        }
    }
    Ok(())
}

fn remove_from_docker(networks: &[&str]) -> Result<(), Failure> {
    for name in networks {
        // The plugin may remove the network first, if no container has used it.
        if let Err(failure) = docker::run(&["network", "rm", name])
            && docker::networks()?.contains_key(*name)
        {
            return Err(failure);
        }
    }
    Ok(())
}

/// Adds what `undo` has already done to the daemon's refusal to remove a network from the cluster.
fn with_progress(error: ClientError, project: &str, network: &Network) -> ClientError {
    let ClientError::Refused(mut problem) = error else { return error };
    problem.message = format!(
        "removed the networks of project {project} from this host, but {} remains in the cluster: {problem}. \
         {START_AGAIN}",
        network.name
    );
    ClientError::Refused(problem)
}

/// Returns whether this host has synchronised in time.
async fn wait_for_sync(client: &Client) -> Result<bool, ClientError> {
    let deadline = Instant::now() + SYNC_TIMEOUT;
    loop {
        let scopes = client.scopes().await?.attached;
        let is_synced = scopes.iter().any(|it| it.name == CLUSTER_SCOPE && it.synced);
        if is_synced || Instant::now() >= deadline {
            return Ok(is_synced);
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn remove_from_cluster(client: &Client, network: &Network) -> Result<(), ClientError> {
    for service in client.services().await?.iter().filter(|it| it.network == network.id) {
        if service.labels.contains_key(DOCKER_LABEL)
            && service.backends.is_none_or(|it| it.all == 0)
        {
            ignore_not_found(client.remove_service(&service.id).await)?;
        }
    }
    ignore_not_found(client.remove_network(&network.id).await)
}

/// The plugin of any host may remove a network or one of its services first.
fn ignore_not_found<T>(removed: Result<T, ClientError>) -> Result<(), ClientError> {
    match removed {
        Err(ClientError::Refused(it)) if it.code == Code::NotFound => Ok(()),
        removed => removed.map(drop),
    }
}
