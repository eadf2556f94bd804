//! Keeps this host's networks, override file and placement in step with the files that it has received.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, thread,
    time::Duration,
};

use netnode_api::{
    client::Client,
    compose::{HostRow, PlacedService, Placement, ProjectActivity, Projects},
    rows::{Lifetime, RowQuery},
};
use serde_json::json;
use tokio::time::{Instant, timeout_at};

use super::{
    super::{
        super::{
            assignment::words,
            docker::{self, Background},
        },
        digest,
        messages::Preparation,
    },
    checkout::Checkout,
    config::Config,
    containers::{self, Container},
    output::Lines,
    services::Services,
};
use crate::{commands::CLUSTER_SCOPE, failure::Failure};

/// How long to wait for the daemon to publish the new states. A container may have changed its state again.
const PUBLISH_TIMEOUT: Duration = Duration::from_millis(1500);

/// Runs `netdbctl compose`, unless its inputs and results are as they were, and reads the project and its containers.
pub(super) async fn prepare(
    request: Preparation,
    copy: &mut Checkout,
    (client, host_id): (&Client, &str),
    lines: Lines<'_>,
) -> Result<Services, Failure> {
    let (project, projects) = (&request.project, client.projects().await?);
    let own = projects.own_placement(project).cloned().unwrap_or_default();
    let pending_revision =
        copy.state.revision.clone().filter(|it| Some(it) != own.revision.as_ref());
    let version = pending_revision.is_some().then(|| Background::start(docker::compose_version));
    if pending_revision != own.pending_revision && !own.project.is_empty() {
        client.store(host_id, &Placement { pending_revision, ..own.clone() }).await?;
    }
    let is_held_elsewhere = projects
        .remote_holders(project)
        .any(|it| request.services.contains_key(&it.record.service));
    let is_prepared =
        copy.state.prepared == prepared(&request, copy, &projects) && !is_held_elsewhere;
    let (config, found) = thread::scope(|scope| {
        let config =
            is_prepared.then(|| scope.spawn(|| Config::read(copy, request.services.keys())));
        let found = containers::of_project(project).and_then(|all| {
            let images = all.values().flatten().map(|it| &it.config.image).collect();
            Ok((containers::images(&images)?, all))
        });
        (config.and_then(|it| it.join().ok()), found)
    });
    let (images, containers) = found?;
    let has_moved = copy.follow(&containers);
    // `docker system prune` removes the networks that no container runs on.
    let runs =
        |name: &String| containers.get(name).is_some_and(|it| it.iter().any(Container::is_running));
    let present = (!request.services.keys().all(runs)).then(docker::networks).transpose()?;
    let has_networks = |config: &Config| {
        present.as_ref().is_none_or(|present| config.networks().all(|it| present.contains_key(it)))
    };
    let removes_orphans = request.options.iter().any(|it| it == "--remove-orphans");
    let orphans =
        containers.keys().filter(|it| runs(it) && !own.services.contains(*it) && !removes_orphans);
    let orphans: BTreeSet<_> = orphans.cloned().collect();
    // If its inputs and results are as they were, `netdbctl compose` can't repair a project that Compose refuses.
    let config = config.filter(|_| !has_moved).transpose()?;
    let config = if let Some(config) = config.filter(has_networks) {
        if !orphans.is_empty() {
            let orphans = words(&orphans);
            lines(format!(
                "warning: {orphans} should no longer run here. Add `--remove-orphans` to `up`"
            ));
        }
        config
    } else {
        copy.netdbctl(&[], None, lines)?;
        copy.state.prepared = prepared(&request, copy, &client.projects().await?);
        Config::read(copy, request.services.keys())?
    };
    if let Some(other) = config.name().filter(|it| it != project) {
        return Err(Failure::Failed(format!(
            "Compose names the project in {} {other} instead of {project}. Add `COMPOSE_PROJECT_NAME={project}` to the \
             project's .env file",
            copy.directory().display()
        )));
    }
    copy.state.shape.clone_from(&request.shape);
    let mut services = Services::new(request, config, (containers, orphans), images);
    services.version = version;
    Ok(services)
}

/// A digest of what `netdbctl compose` reads and writes.
fn prepared(request: &Preparation, copy: &Checkout, projects: &Projects) -> String {
    let own = projects.own_placement(&request.project).cloned().unwrap_or_default();
    let file = fs::read(&own.file).ok().map(digest);
    let row = Placement {
        inputs: BTreeMap::new(),
        revision: None,
        pending_revision: None,
        is_ordered: true,
        ..own
    };
    digest(json!([request.shape, copy.options(), row, file]).to_string())
}

/// Saves the records, and tells the cluster which revision runs here.
pub(super) async fn finish(
    (services, is_complete): (&Services, bool),
    copy: &mut Checkout,
    (client, host_id): (&Client, &str),
) -> Result<(), Failure> {
    let (project, deadline) = (&services.request.project, Instant::now() + PUBLISH_TIMEOUT);
    // `netdbctl compose ps` and `doctor` may follow at once.
    let is_late = |it: &PlacedService| {
        it.is_self
            && it.project == *project
            && services.running_after_start(&it.service).is_some_and(|count| count != it.running)
    };
    let mut projects = client.projects().await?;
    let is_behind = |projects: &Projects| projects.placed_services().services.iter().any(is_late);
    // A watch starts with the row as it is, so it misses no change.
    if is_behind(&projects)
        && let Ok(mut changes) = client.watch(&activity_row(project, host_id)).await
    {
        while is_behind(&projects)
            && let Ok(Ok(Some(_))) = timeout_at(deadline, changes.next()).await
        {
            projects = client.projects().await?;
        }
    }
    let Some(before) = projects.own_placement(project) else { return Ok(()) };
    copy.state.started.retain(|name, _| before.services.contains(name));
    copy.state.restarted_us.retain(|name, _| before.services.contains(name));
    copy.save()?;
    let mut row = Placement { is_ordered: true, ..before.clone() };
    // The override file is right for the files that were sent, even if it didn't have to be written again.
    let sent = copy.state.files.iter().filter(|it| it.1.is_read_by_compose);
    let sent: BTreeSet<_> =
        sent.filter_map(|it| copy.directory().join(it.0).canonicalize().ok()).collect();
    for (path, modified_us) in &mut row.inputs {
        if fs::canonicalize(path).is_ok_and(|it| sent.contains(&it)) {
            *modified_us = Placement::modified_us(path.as_ref()).unwrap_or(*modified_us);
        }
    }
    if is_complete {
        (row.revision, row.pending_revision) = (copy.state.revision.clone(), None);
    }
    if row != *before {
        client.store(host_id, &row).await?;
    }
    Ok(())
}

/// Selects the row in which a host publishes the states of a project's services.
fn activity_row(project: &str, host_id: &str) -> RowQuery {
    RowQuery {
        network: Some(CLUSTER_SCOPE.to_owned()),
        table: Some(ProjectActivity::TABLE.to_owned()),
        lifetime: Some(Lifetime::Cluster),
        prefix: Some(format!("{project}/{host_id}")),
        ..RowQuery::default()
    }
}
