//! `netdbctl compose`, which creates a project's networks before Compose would create bridges with their names, and
//! limits the project to this host's services.

mod assignment;
mod change;
mod deploy;
mod differences;
mod docker;
mod engine;
mod held;
mod model;
mod move_guards;
mod override_file;
mod pins;
mod place;
mod placement;
mod plan;
mod ps;
mod references;
mod sources;
#[cfg(test)]
mod tests;
mod trial;

use std::{
    collections::BTreeSet,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use netnode_api::{
    client::{Client, ClientError},
    compose::{DockerSetup, Projects, shell_word},
    error::Code,
    networks::CreateNetwork,
};
use serde_json::json;
use tokio::time::{Instant, sleep};

pub(super) use self::change::remove_override_files;
use self::{
    deploy::hosts::{Cluster, project_in},
    docker::Background,
    plan::{Action, Facts, OverrideFile, Plan},
    sources::Sources,
    trial::Trial,
};
use super::print_json;
use crate::{
    Io,
    args::compose::{Compose, ComposeCommand, PlaceServices},
    failure::Failure,
    text,
};

/// How long to wait for netnode to add the networks to Docker.
const DOCKER_TIMEOUT: Duration = Duration::from_secs(20);
const DOCKER_INTERVAL: Duration = Duration::from_millis(20);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How often to try again while another host is creating the same network.
const CREATE_RETRIES: usize = 5;

pub(super) async fn run(options: Compose, client: &Client, io: &mut Io<'_>) -> Result<(), Failure> {
    if let Some(ComposeCommand::Agent { request }) = &options.command {
        return deploy::agent::run(request.as_deref(), client, io).await;
    }
    if options.dry_run {
        writeln!(io.err, "This is a dry run, so nothing is changed.")?;
    }
    if let Some(ComposeCommand::Change(change)) = &options.command {
        let result = change::run(client, &options, change).await?;
        return if options.json {
            print_json(io, &json!({ "result": result }))
        } else {
            print(io, &result)
        };
    }
    let cluster = || Cluster::read(client);
    match &options.command {
        Some(ComposeCommand::Up(up)) => {
            deploy::up::run((&options, up), (client, &cluster().await?), io)
        }
        Some(ComposeCommand::Move(request)) => {
            deploy::moves::run((&options, request), (client, cluster().await?), io).await
        }
        Some(ComposeCommand::Ps) => {
            let projects = client.projects().await?;
            ps::run(&project_name(&options, &projects)?, &projects, options.json, io)
        }
        Some(ComposeCommand::Logs(logs)) => {
            let cluster = cluster().await?;
            let project = project_name(&options, &cluster.projects)?;
            deploy::logs::run((&project, logs, options.json), (client, &cluster), io)
        }
        Some(ComposeCommand::Exec(_)) if options.dry_run || options.json => {
            Err(Failure::Usage("`exec` has neither a dry run nor JSON output".into()))
        }
        Some(ComposeCommand::Exec(exec)) => {
            let cluster = cluster().await?;
            let project = project_name(&options, &cluster.projects)?;
            deploy::exec::run((&project, exec), (client, &cluster), io)
        }
        Some(ComposeCommand::Place(request)) => {
            if let Some(host) = &request.host
                && let cluster = cluster().await?
                && !cluster.is_self(host)
            {
                deploy::place::run((&options, request, host), (client, &cluster), io)
            } else if request.directory.is_some() {
                Err(Failure::Usage(
                    "--directory is only for another host. Run this command in the project's directory".into(),
                ))
            } else {
                update(&options, Some(request), client, io).await
            }
        }
        _ => update(&options, None, client, io).await,
    }
}

/// The project of a command that needs none of its files. Compose is asked only if this directory has no placement.
fn project_name(options: &Compose, projects: &Projects) -> Result<String, Failure> {
    let files = &options.files;
    let is_plain = files.file.is_empty()
        && files.env_file.is_empty()
        && std::env::vars_os().all(|it| !it.0.as_encoded_bytes().starts_with(b"COMPOSE_"));
    let placed = project_in(projects, files.directory().as_ref()).filter(|_| is_plain);
    match files.project_name.as_deref().or(placed) {
        Some(name) => Ok(name.to_owned()),
        None => Ok(Sources::find(files)?.read_profiles(None)?.0.name),
    }
}

/// Creates this host's networks, and places its services or updates their placement.
async fn update(
    options: &Compose,
    request: Option<&PlaceServices>,
    client: &Client,
    io: &mut Io<'_>,
) -> Result<(), Failure> {
    let sources = Sources::find(&options.files)?;
    let (trial, reader) = (Trial::start(&sources, request.is_some()), sources.clone());
    let reading = Background::start(move || reader.read());
    let (status, cluster, projects, setup) =
        tokio::join!(client.status(), client.networks(), client.projects(), client.docker_setup());
    let (status, docker) = (status?, docker::networks());
    let (project, unread_profiles) = reading.wait()?;
    let mut facts = Facts {
        project,
        host: status.name,
        host_id: status.node,
        directory: options.files.directory(),
        command: options.files.command(),
        place_command: None,
        may_share: options.share || request.is_some_and(|it| it.share),
        has_ordered_flag: request.is_some_and(|it| it.ordered),
        cluster: cluster?,
        projects: projects?,
        docker: docker?,
    };
    let request = request.map(|it| assignment::with_earlier_options(&facts, it));
    let request = request.as_ref();
    let services = assignment::choose(&facts.project, facts.placed_services(), request)?;
    move_guards::check_placement(&facts.projects, &facts.project.name, services.as_ref())?;
    facts.place_command =
        services.as_ref().map(|it| assignment::command(&facts.project, it, request));
    let mut plan = facts.plan();
    plan.warnings.extend(unread_profiles.iter().map(|profile| {
        let (compose, word) = (&facts.command, shell_word(profile));
        format!("the services and networks of profile {profile} are skipped, because `docker {compose} --profile {word} config` fails")
    }));
    add_differences(client, (&facts, setup), &mut plan).await?;
    plan.obstacles.extend(assignment::check_profiles(&facts, !unread_profiles.is_empty()));
    let pending = place::prepare((&facts, &sources, trial), (services, request), &mut plan)?;
    if plan.obstacles.is_empty() && !plan.networks.is_empty() && !options.dry_run {
        apply(client, &mut facts, &mut plan).await?;
    }
    let mut printed = None;
    if let Some(pending) = pending.filter(|_| plan.obstacles.is_empty()) {
        let text = pending.save(client, &facts, &mut plan, options.dry_run).await?;
        // Until the file had the services, `docker compose up --remove-orphans` could remove their carriers.
        if let Some(record) = pending.arriving(&facts).filter(|_| !options.dry_run) {
            deploy::agent::create_carriers(&facts.project.name, record)?;
        }
        printed = request.is_some_and(|it| it.print && !options.json).then_some(text);
    }
    report(io, options, &facts, plan, printed)
}

/// Adds the refusals and warnings about behaviour that differs from Docker's bridge.
async fn add_differences(
    client: &Client,
    (facts, setup): (&Facts, Result<DockerSetup, ClientError>),
    plan: &mut Plan,
) -> Result<(), Failure> {
    let mut refusals = BTreeSet::new();
    for network in differences::new_networks(&facts.project, plan) {
        refusals.extend(client.check_network(&network).await?);
    }
    if plan.networks.iter().any(|it| it.is_new) {
        let has_external = facts.project.networks.values().any(|it| it.external);
        let drivers = if has_external { docker::drivers()? } else { docker::Drivers::new() };
        refusals.extend(differences::lost_ports(&facts.project, &drivers));
    }
    if !refusals.is_empty() {
        // The other obstacles may tell the user to stop the project, which would then stay down.
        plan.obstacles = refusals;
    } else if !plan.networks.is_empty() && plan.obstacles.is_empty() {
        plan.warnings.extend(differences::warnings(&facts.project, plan, &setup?));
    }
    Ok(())
}

/// Prints the result, or only the text of the override file. Fails if `docker compose up` must not follow.
fn report(
    io: &mut Io<'_>,
    options: &Compose,
    facts: &Facts,
    plan: Plan,
    printed: Option<String>,
) -> Result<(), Failure> {
    if let Some(text) = printed {
        super::warn(io, &plan.warnings)?;
        return Ok(write!(io.out, "{text}")?);
    } else if options.json {
        print_json(io, &plan)?;
    } else if plan.obstacles.is_empty() {
        print_plan(io, &plan, options.dry_run)?;
        print_hosts(io, &plan, facts, options.dry_run)?;
    }
    match plan.override_file {
        _ if !plan.obstacles.is_empty() => {
            Err(Failure::Failed(Vec::from_iter(plan.obstacles).join("\n")))
        }
        Some(OverrideFile { path, inclusion: Some(step), .. }) => Err(Failure::Failed(format!(
            "Compose doesn't read {path} after the project's own files, so `docker compose up` is not safe yet. {step}"
        ))),
        _ => Ok(()),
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
                    "failed to create network {}: {error}. You can change its settings in your own override file",
                    step.name
                )));
            }
        }
    }
    // Another host may have taken one of the names in the meantime.
    (facts.cluster, facts.projects) = tokio::try_join!(client.networks(), client.projects())?;
    plan.obstacles = facts.plan().obstacles;
    if !plan.obstacles.is_empty() {
        return Ok(());
    }
    client.store(&facts.host_id, &facts.participation(plan)).await?;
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
        sleep(DOCKER_INTERVAL).await;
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

fn print_plan(io: &mut Io<'_>, plan: &Plan, is_dry_run: bool) -> Result<(), Failure> {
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
        print(io, &format!("Must share a host: {} ({})", services.join(" "), group.summary()))?;
    }
    for (service, containers) in &plan.placement.beside_containers {
        let containers = assignment::words(containers);
        print(
            io,
            &format!(
                "Must share a host with a container outside the project: {service} ({containers})"
            ),
        )?;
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
    Ok(())
}

/// Prints the host of each service, and the next step.
fn print_hosts(
    io: &mut Io<'_>,
    plan: &Plan,
    facts: &Facts,
    is_dry_run: bool,
) -> Result<(), Failure> {
    let compose = &facts.command;
    if !plan.hosts.is_empty() {
        let width = plan.hosts.keys().map(String::len).chain(["SERVICE".len()]).max().unwrap_or(0);
        writeln!(io.out, "\n{:width$}  HOST", "SERVICE")?;
        for (service, hosts) in &plan.hosts {
            let hosts = assignment::words(hosts);
            print(
                io,
                &format!("{service:width$}  {}", if hosts.is_empty() { "nowhere" } else { &hosts }),
            )?;
        }
    }
    if let Some(OverrideFile { path, is_changed, .. }) = &plan.override_file {
        let result = match (is_changed, is_dry_run) {
            (false, _) => "up to date",
            (true, true) => "would be written",
            (true, false) => "written",
        };
        writeln!(io.out)?;
        print(io, &format!("File {path}: {result}"))?;
    }
    let is_unplaced =
        facts.place_command.is_none() && !(plan.networks.is_empty() && plan.hosts.is_empty());
    if is_unplaced {
        for advice in held::promotions(facts, None) {
            writeln!(io.out)?;
            print(io, &format!("Service {advice}."))?;
        }
        writeln!(
            io.out,
            "\n`docker compose up` starts all services on this host. To choose its services, run:"
        )?;
    } else if plan.hosts.values().any(BTreeSet::is_empty) {
        writeln!(io.out, "\nTo place the remaining services, name all services of their host:")?;
        return print(io, &format!("  netdbctl {compose} place --host HOST SERVICE..."));
    } else {
        return Ok(());
    }
    print(io, &format!("  netdbctl {compose} place SERVICE... && docker {compose} up -d"))
}

/// The time in microseconds since the Unix epoch.
fn now_us() -> i64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    now.as_micros().try_into().unwrap_or(i64::MAX)
}

fn print(io: &mut Io<'_>, line: &str) -> Result<(), Failure> {
    Ok(writeln!(io.out, "{}", text::escape_controls(line))?)
}
