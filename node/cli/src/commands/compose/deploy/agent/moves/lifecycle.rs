//! Stops, removes and starts the containers of a move.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use netnode_api::{
    client::{Client, ClientError},
    compose::{Move, MovePhase},
    error::Code,
};
use tokio::time::{Instant, sleep};

use super::{
    super::{
        containers::{self, Container, SERVICE_LABEL},
        output::{self, Lines},
    },
    Site,
    carriers::{self, check_volumes, is_carrier},
    stores::Stores,
    survey::own_files,
};
use crate::{
    commands::compose::{
        deploy::{
            messages::{Goal, Outcome},
            moves::steps::{Launch, Remains},
        },
        docker, now_us,
    },
    failure::Failure,
};

const POLL_INTERVAL: Duration = Duration::from_millis(50);
const HEALTH_INTERVAL: Duration = Duration::from_millis(200);
const REMINDER_INTERVAL: Duration = Duration::from_secs(10);
/// How long a host may take to publish or learn the names of a running container.
const NAMES_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a container without a health check must run to count as started, as in an update of a Swarm service.
const PROBATION_US: i64 = 5_000_000;

/// The last start of each container, by ID.
pub(super) type Starts = BTreeMap<String, String>;

pub(super) fn starts(all: &[Container]) -> Starts {
    all.iter().map(|it| (it.id.clone(), it.state.started_at.clone())).collect()
}

pub(super) fn service_of(container: &Container) -> Option<&String> {
    container.config.labels.get(SERVICE_LABEL)
}

/// Runs a Docker command on these containers, if there are any.
fn on_all<'a>(words: &[&str], all: impl IntoIterator<Item = &'a Container>) -> Result<(), Failure> {
    let ids: Vec<_> = all.into_iter().map(|it| &*it.id).collect();
    if ids.is_empty() { Ok(()) } else { docker::run(&[words, &ids].concat()).map(drop) }
}

/// See [`Step::Stop`](super::Step::Stop). `stopped` has the surveyed containers, and gets their last starts.
pub(super) fn stop(
    site: &Site<'_>,
    record: &Move,
    stopped: &mut Option<Starts>,
    lines: Lines<'_>,
) -> Result<BTreeSet<String>, Failure> {
    let mut found = site.containers(record)?;
    if let Some(new) =
        found.iter().find(|it| stopped.as_ref().is_some_and(|known| !known.contains_key(&it.id)))
    {
        return Err(Failure::Failed(format!("container {} has just been created", new.name())));
    }
    on_all(&["update", "--restart=no"], found.iter().filter(|it| it.restart_policy() != "no"))?;
    if found.iter().any(Container::is_active) {
        // Compose stops dependents first, and runs their hooks.
        let mut command = site.unplaced_compose();
        output::step(command.args(["stop", "--"]).args(&record.services), lines)
            .map_err(Failure::Failed)?;
        found = site.containers(record)?;
        // It skips a container that is paused or waiting for its restart.
        if found.iter().any(Container::is_active) {
            on_all(&["stop"], found.iter().filter(|it| it.is_active()))?;
            found = site.containers(record)?;
        }
    }
    *stopped = Some(starts(&found));
    Stores::find(site.copy.directory(), record)?.volumes.enter_shelters()?;
    let killed = found.iter().filter(|it| it.was_killed()).filter_map(service_of);
    Ok(killed.filter(|it| record.running.contains(*it)).cloned().collect())
}

/// Removes the stopped containers. An image keeps the files that a container has outside its mounts.
pub(super) fn remove(
    site: &Site<'_>,
    record: &Move,
    stopped: &Starts,
    lines: Lines<'_>,
) -> Result<(), Failure> {
    let found = site.containers(record)?;
    let has_run =
        |it: &&Container| it.is_active() || stopped.get(&it.id) != Some(&it.state.started_at);
    if let Some(name) = found.iter().find(has_run).map(Container::name) {
        return Err(Failure::Failed(format!("container {name} was started during the move")));
    }
    if let Some(why) = Stores::find(site.copy.directory(), record)?.other_users(&found)?.pop() {
        return Err(Failure::Failed(why));
    }
    for container in &found {
        // A server may have saved its state while it was stopping.
        let (name, files) = (container.name(), own_files(container)?);
        let Some(first) = files.first() else { continue };
        let image = image_of(name, record);
        docker::run(&["commit", name, &image]).map_err(|why| {
            Failure::Failed(format!(
                "{why}. If you don't need the container's files outside its mounts, run `docker rm {name}` there"
            ))
        })?;
        lines(format!(
            "kept the files outside the mounts of {name}, such as {first}, in image {image}"
        ));
    }
    // Docker refuses to remove a container that has just been started.
    on_all(&["rm"], &found)
}

fn image_of(container: &str, record: &Move) -> String {
    format!("netnode-moved:{container:.100}-{}", record.id)
}

/// See [`Step::Carry`](super::Step::Carry).
pub(super) fn carry(site: &Site<'_>, record: &Move, stores: &Stores) -> Result<(), Failure> {
    // Docker would replace a missing volume or path with an empty one.
    if let Some(store) = stores.missing().next().filter(|_| record.target.id == site.host_id) {
        return Err(Failure::Failed(format!("{store} has just been removed")));
    }
    stores.volumes.leave_shelters()?;
    carriers::create(site.project, record)
}

pub(super) fn restore(site: &Site<'_>, record: &Move) -> Result<(), Failure> {
    for found in
        site.containers(record)?.iter().filter(|it| it.restart_policy() == "no" && !is_carrier(it))
    {
        let before =
            record.containers.iter().find(|it| it.name == found.name() && it.restart != "no");
        before.map(|it| on_all(&["update", "--restart", &it.restart], [found])).transpose()?;
    }
    Ok(())
}

/// Starts the services that were running, and creates the containers of the others.
pub(super) async fn start(
    site: &Site<'_>,
    record: &Move,
    lines: Lines<'_>,
) -> Result<Launch, Failure> {
    let projects = site.client.projects().await?;
    let placement = projects.own_placement(site.project).cloned().unwrap_or_default();
    let found = site.containers(record)?;
    let existed = record.containers.iter().map(|it| &it.service).chain(&record.running);
    let existed: BTreeSet<_> = existed.filter(|it| placement.services.contains(*it)).collect();
    let carried: BTreeSet<_> =
        found.iter().filter(|it| is_carrier(it)).filter_map(service_of).collect();
    let started: Vec<_> =
        existed.iter().copied().filter(|it| record.running.contains(*it)).collect();
    let mut up = |option: &str, names: Vec<&String>| {
        let mut command = site.copy.compose();
        command.args(["up", "--detach", "--no-deps", "--no-build", "--pull=never", option]);
        // The user may have passed `--scale`.
        for name in &names {
            let count = record.containers.iter().filter(|it| it.service == **name).count();
            command.args((count > 1).then(|| format!("--scale={name}={count}")));
        }
        command.arg("--");
        if names.is_empty() { Ok(()) } else { output::step(command.args(names), lines) }
    };
    // Only a carrier is replaced, because any other container has its own files. A job needs no idle container.
    let stays_stopped = |name: &&String| {
        !started.contains(name)
            && !placement.jobs.contains(*name)
            && found.iter().all(|it| service_of(it) != Some(*name))
    };
    let created = existed.iter().copied().filter(|it| carried.contains(it) || stays_stopped(it));
    let done = up("--no-start", created.collect());
    check_volumes(record, &existed, &site.containers(record)?).map_err(Failure::Failed)?;
    if let Err(why) = done.and_then(|()| up("--no-recreate", started.clone())) {
        return Ok(Launch { failure: Some(why), ..Launch::default() });
    }
    let awaited = started.into_iter().filter(|it| !placement.jobs.contains(*it)).collect();
    await_backends(site, (record, &awaited), lines).await
}

/// Waits until the containers are healthy, and netnode has published them.
async fn await_backends(
    site: &Site<'_>,
    (record, services): (&Move, &BTreeSet<&String>),
    lines: Lines<'_>,
) -> Result<Launch, Failure> {
    let (mut reminded, mut launch) = (Instant::now(), Launch::default());
    let found = loop {
        let mut found = site.containers(record)?;
        found.retain(|it| service_of(it).is_some_and(|it| services.contains(it)));
        let outcomes = found.iter().filter(|it| it.has_health_check() || !it.is_running());
        let outcomes: Vec<_> = outcomes.map(|it| (it.name(), it.outcome(Goal::Healthy))).collect();
        launch.illness = outcomes.iter().find_map(|it| match it {
            (name, Some(Outcome::Failed(why))) => Some(format!("container {name} failed: {why}")),
            _ => None,
        });
        match outcomes.iter().find(|it| it.1.is_none()) {
            _ if launch.illness.is_some() => return Ok(launch),
            None => break found,
            Some((name, _)) if reminded.elapsed() >= REMINDER_INTERVAL => {
                lines(format!("still waiting until {name} is healthy"));
                reminded = Instant::now();
            }
            Some(_) => sleep(HEALTH_INTERVAL).await,
        }
    };
    let (ids, deadline) = (
        Vec::from_iter(found.iter().flat_map(Container::endpoints)),
        Instant::now() + NAMES_TIMEOUT,
    );
    loop {
        let mut endpoints = site.client.endpoints().await?;
        endpoints
            .retain(|it| it.key.as_ref().is_some_and(|key| ids.iter().any(|id| key.ends_with(id))));
        let backends = endpoints
            .iter()
            .filter_map(|it| it.backend.as_ref())
            .filter(|it| it.health == "healthy");
        if backends.clone().count() == endpoints.len() || Instant::now() >= deadline {
            return Ok(Launch {
                services: backends.map(|it| it.service.clone()).collect(),
                ..launch
            });
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// See [`Step::Watch`](super::Step::Watch).
pub(super) async fn watch(site: &Site<'_>, record: &Move) -> Result<Option<String>, Failure> {
    let projects = site.client.projects().await?;
    let jobs = projects.own_placement(site.project).map_or_default(|it| it.jobs.clone());
    let servers = &record.running - &jobs;
    let mut watched = site.containers(record)?;
    watched.retain(|it| {
        !it.has_health_check() && service_of(it).is_some_and(|it| servers.contains(it))
    });
    let Some(started_us) = watched.iter().filter_map(Container::started_us).max() else {
        return Ok(None);
    };
    let left_us = (started_us + PROBATION_US - now_us()).clamp(0, PROBATION_US);
    let (first, deadline) =
        (starts(&watched), Instant::now() + Duration::from_micros(left_us.unsigned_abs()));
    loop {
        let mut found = containers::inspect(first.keys())?.into_values().flatten();
        let illness = found.find_map(|it| {
            let why = match it.outcome(Goal::Healthy) {
                Some(Outcome::Failed(why)) if !it.is_running() => why,
                _ if first.get(&it.id) == Some(&it.state.started_at) => return None,
                _ => "it exited, and was restarted".to_owned(),
            };
            Some(format!("container {} failed: {why}", it.name()))
        });
        if illness.is_some() || Instant::now() >= deadline {
            return Ok(illness);
        }
        sleep(HEALTH_INTERVAL).await;
    }
}

/// See [`Step::AwaitNames`](super::Step::AwaitNames). A host that isn't on a service's network has no names to wait for.
pub(super) async fn await_names(
    client: &Client,
    host_id: &str,
    names: &BTreeSet<String>,
) -> Result<bool, Failure> {
    let deadline = Instant::now() + NAMES_TIMEOUT;
    for name in names {
        loop {
            match client.service(name).await.map(|it| it.backends) {
                Ok(Some(all)) if !all.iter().any(|it| it.node.id == host_id && it.is_ready()) => {}
                Err(ClientError::Refused(it)) if it.code == Code::NotFound => {}
                _ => break,
            }
            if Instant::now() >= deadline {
                return Ok(false);
            }
            sleep(POLL_INTERVAL).await;
        }
    }
    Ok(true)
}

/// See [`Step::Retire`](super::Step::Retire).
pub(super) fn retire(record: &Move, stores: &Stores, lines: Lines<'_>) -> Result<Remains, Failure> {
    if let Some(why) = stores.other_users(&[])?.pop() {
        return Err(Failure::Failed(why));
    }
    let images: Vec<_> = record.containers.iter().map(|it| image_of(&it.name, record)).collect();
    let images = containers::images(&images.iter().collect())?.into_keys().collect();
    Ok(Remains { images, ..stores.set_aside(&format!("moved-{}", record.id), lines)? })
}

/// See [`Step::Discard`](super::Step::Discard).
pub(super) fn discard(
    site: &Site<'_>,
    record: &Move,
    lines: Lines<'_>,
) -> Result<Remains, Failure> {
    on_all(&["rm"], site.containers(record)?.iter().filter(|it| is_carrier(it)))?;
    let stores = Stores::find(site.copy.directory(), record)?;
    if record.phase == MovePhase::Copying {
        stores.remove_staging()?;
        return stores.volumes.remove_unused().map(|()| Remains::default());
    }
    // If the source is lost, this is the only copy.
    if let Some(why) = stores.other_users(&[])?.pop() {
        return Err(Failure::Failed(why));
    }
    stores.install()?;
    stores.set_aside(&format!("cancelled-{}", record.id), lines)
}
