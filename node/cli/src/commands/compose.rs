//! `netdbctl compose`, which creates a project's networks before Compose would create bridges with their names.

mod change;
mod docker;
mod model;
mod placement;
mod plan;
#[cfg(test)]
mod tests;

use std::time::Duration;

use netnode_api::{
    client::{Client, ClientError},
    error::Code,
    networks::CreateNetwork,
};
use serde_json::json;
use tokio::time::{Instant, sleep};

use self::plan::{Action, Facts, Plan};
use super::print_json;
use crate::{Io, args::compose::Compose, failure::Failure, text};

/// How long to wait for netnode to add the networks to Docker.
const DOCKER_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How often to try again while another host is creating the same network.
const CREATE_RETRIES: usize = 5;
/// The maximum number of reasons that are printed for a group of services.
const MAX_REASONS: usize = 3;

pub(super) async fn run(options: Compose, client: &Client, io: &mut Io<'_>) -> Result<(), Failure> {
    let projects = client.projects().await?;
    if options.dry_run {
        writeln!(io.err, "This is a dry run, so nothing is changed.")?;
    }
    if let Some(change) = &options.command {
        let result = change::run(client, &options, change, &projects).await?;
        return if options.json {
            print_json(io, &json!({ "result": result }))
        } else {
            print(io, &result)
        };
    }
    let (project, has_all_profiles) = options.files.read()?;
    let mut facts = Facts {
        project,
        directory: options.files.directory(),
        command: options.files.command(),
        may_share: options.share,
        cluster: client.networks().await?,
        projects,
        docker: docker::networks()?,
    };
    let mut plan = facts.plan();
    if !has_all_profiles {
        plan.warnings.push("only the enabled profiles were read, because `docker compose --profile '*' config` fails".into());
    }
    if plan.obstacles.is_empty() && !plan.networks.is_empty() && !options.dry_run {
        apply(client, &mut facts, &mut plan).await?;
    }
    if options.json {
        print_json(io, &plan)?;
    } else if plan.obstacles.is_empty() {
        print_plan(io, &plan, &facts.command, options.dry_run)?;
    }
    if plan.obstacles.is_empty() {
        Ok(())
    } else {
        Err(Failure::Failed(Vec::from_iter(plan.obstacles).join("\n")))
    }
}

/// Creates the networks, and records that this host takes part, which makes its plugin add them to Docker.
async fn apply(client: &Client, facts: &mut Facts, plan: &mut Plan) -> Result<(), Failure> {
    let mut created: Vec<String> = Vec::new();
    for step in plan.networks.iter().filter(|it| it.action == Action::Create) {
        match create(client, &step.definition).await {
            Ok(id) => created.extend(id),
            Err(error) => {
                for id in created {
                    // A network that remains does no harm, and the next run uses it.
                    let _ = client.remove_network(&id).await;
                }
                return Err(Failure::Failed(format!(
                    "failed to create network {}: {error}. You can change its settings in compose.override.yml",
                    step.name
                )));
            }
        }
    }
    // Another host may have taken one of the names in the meantime.
    (facts.cluster, facts.projects) = (client.networks().await?, client.projects().await?);
    plan.obstacles = facts.plan().obstacles;
    if !plan.obstacles.is_empty() {
        return Ok(());
    }
    client.store(&client.status().await?.node, &facts.participation(plan)).await?;
    let deadline = Instant::now() + DOCKER_TIMEOUT;
    loop {
        let present = docker::networks()?;
        let Some(missing) = plan.networks.iter().find(|it| present.get(&it.name) != Some(&true))
        else {
            return Ok(());
        };
        if Instant::now() >= deadline {
            return Err(Failure::Failed(format!(
                "network {} exists in the cluster, but did not appear in Docker. Run `netdbctl doctor` for the cause, \
                 and check that `docker context show` selects this host's Docker",
                missing.name
            )));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns the new network's ID, or `None` if another host has just created a network with that name.
async fn create(
    client: &Client,
    definition: &CreateNetwork,
) -> Result<Option<String>, ClientError> {
    let mut retries = 0..CREATE_RETRIES;
    loop {
        match client.create_network(definition).await {
            Err(ClientError::Refused(it))
                if it.code == Code::Exists && retries.next().is_some() =>
            {
                sleep(POLL_INTERVAL).await;
                if client.networks().await?.iter().any(|it| it.name == definition.name) {
                    return Ok(None);
                }
            }
            created => return created.map(|it| Some(it.id)),
        }
    }
}

fn print_plan(
    io: &mut Io<'_>,
    plan: &Plan,
    compose: &str,
    is_dry_run: bool,
) -> Result<(), Failure> {
    super::warn(io, &plan.warnings)?;
    if plan.networks.is_empty() {
        return print(io, &format!("Project {} has no bridge network to replace.", plan.project));
    }
    for step in &plan.networks {
        let result = match step.action {
            Action::Create if is_dry_run => "would be created",
            Action::Add if is_dry_run => "would be added to this host",
            Action::Create => "created",
            Action::Add => "added to this host",
            Action::Keep => "up to date",
        };
        let with = if step.shared_with.is_empty() { "" } else { ", shared with " };
        print(
            io,
            &format!("Network {}: {result}{with}{}", step.name, step.shared_with.join(", ")),
        )?;
    }
    writeln!(io.out)?;
    for group in &plan.placement.together {
        let services: Vec<_> = group.services.iter().cloned().collect();
        let mut reasons: Vec<_> = group.reasons.iter().take(MAX_REASONS).cloned().collect();
        reasons.extend((group.reasons.len() > MAX_REASONS).then(|| "and more".to_owned()));
        print(io, &format!("Must share a host: {} ({})", services.join(" "), reasons.join(", ")))?;
    }
    let with_data =
        plan.data_hosts.iter().map(|(service, host)| format!("{service}@{host}")).collect();
    for (heading, services) in [
        ("Can run on any host", &plan.placement.separate),
        ("Need `host_access` in netnode.toml to reach containers", &plan.placement.host_access),
        ("See only their own host through Docker's socket", &plan.placement.docker_socket),
        ("Already keep data on a host", &with_data),
    ] {
        if !services.is_empty() {
            print(io, &format!("{heading}: {}", services.join(" ")))?;
        }
    }
    writeln!(
        io.out,
        "\nStart each service on one host; volumes don't move with it. On this host, run:"
    )?;
    print(io, &format!("  docker {compose} up -d --no-deps SERVICE..."))?;
    print(io, "On each other host, copy the project's files and run:")?;
    print(io, &format!("  netdbctl {compose} && docker {compose} up -d --no-deps SERVICE..."))
}

fn print(io: &mut Io<'_>, line: &str) -> Result<(), Failure> {
    Ok(writeln!(io.out, "{}", text::escape_controls(line))?)
}
