//! Publishes the states of this host's placed services, so that every host can show them.
//!
//! A row is written only if it has changed, and at most once in [`MIN_INTERVAL`]. A crash loop is a single state.

mod runs;
mod states;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    sync::Mutex,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use netnode_api::compose::{HostRow, Placement, ProjectActivity, RunState};
use netnode_runtime::lock;
use tokio::{
    sync::Notify,
    time::{Instant, sleep, timeout},
};

use self::{runs::Runs, states::Observed};
use crate::{
    engine::{Container, ContainerSummary, EngineError, Event},
    env::Env,
    error::Result,
    labels::names::{compose_project, compose_service, is_one_off},
    notes::record_attempt,
    tables,
};

/// The pause after an update is this multiple of its duration, within limits, so that a burst of events costs little.
const PAUSE_FACTOR: u32 = 10;
const MIN_PAUSE: Duration = Duration::from_millis(50);
const MAX_PAUSE: Duration = Duration::from_secs(1);
/// The interval between updates while a state can end without an event, and while nothing is expected to change. The
/// latter repairs a row that was restored from a backup.
const BUSY_INTERVAL: Duration = Duration::from_secs(3);
const IDLE_INTERVAL: Duration = Duration::from_mins(1);
/// How long Docker may be absent, as it is during its restart and during the host's boot or shutdown.
const DOCKER_GRACE: Duration = Duration::from_secs(20);
/// Docker doesn't answer for a container while that container starts.
const INSPECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Collects Docker's events for the task that writes the rows.
#[derive(Debug, Default)]
pub(crate) struct Activity {
    events: Mutex<Events>,
    changed: Notify,
}

#[derive(Debug, Default)]
struct Events {
    is_connected: bool,
    /// Whether events may have been missed since the last update.
    has_gap: bool,
    /// The IDs of the containers that must be inspected again.
    outdated: BTreeSet<String>,
    runs: BTreeMap<String, Runs>,
}

/// The state that the task keeps between updates.
#[derive(Default)]
struct Writer {
    inspected: BTreeMap<String, Container>,
    docker_absent_since: Option<Instant>,
}

impl Activity {
    /// Records that the event stream has opened or ended.
    pub(crate) fn set_connected(&self, is_connected: bool) {
        let mut events = lock(&self.events);
        (events.is_connected, events.has_gap) = (is_connected, true);
        self.changed.notify_one();
    }

    pub(crate) fn handle_event(&self, event: &Event) {
        let (id, labels) = (&event.actor.id, &event.actor.attributes);
        if event.kind != "container" || compose_project(labels).is_none() || is_one_off(labels) {
            return;
        }
        let mut events = lock(&self.events);
        if event.action == "destroy" {
            events.runs.remove(id);
            events.outdated.remove(id);
        } else if Runs::is_relevant(event) {
            events.runs.entry(id.clone()).or_default().record(event);
            events.outdated.insert(id.clone());
        } else {
            return;
        }
        self.changed.notify_one();
    }

    /// Keeps this host's rows up to date. Never returns.
    pub(crate) async fn publish(&self, env: &Env) {
        // A watch that fails is reopened only after a delay, so wait for the daemon first.
        let _ = env.local_node().await;
        let updates = async {
            let (mut writer, mut interval) = (Writer::default(), Duration::MAX);
            loop {
                let _ = timeout(interval, self.changed.notified()).await;
                let began = Instant::now();
                let updated = writer.update(env, self).await;
                record_attempt("publish the states of placed services", updated.as_ref().err());
                interval = updated.unwrap_or(BUSY_INTERVAL);
                sleep((began.elapsed() * PAUSE_FACTOR).clamp(MIN_PAUSE, MAX_PAUSE)).await;
            }
        };
        tokio::join!(updates, tables::watch(env, &[Placement::TABLE], &self.changed));
    }
}

impl Writer {
    /// Writes the rows that have changed, and returns the time until the next update.
    async fn update(&mut self, env: &Env, activity: &Activity) -> Result<Duration> {
        let (projects, own) = (env.node.projects().await?, &env.local_node().await?.id);
        let stored = || projects.activity.iter().filter(|it| it.is_self).map(|it| &it.record);
        for outdated in stored().filter(|it| projects.own_placement(&it.project).is_none()) {
            env.node.erase(own, outdated).await?;
        }
        let placed = projects.placements.iter().filter(|it| it.is_self).map(|it| &it.record);
        let placed: Vec<_> = placed.collect();
        if placed.is_empty() {
            *self = Self::default();
            return Ok(Duration::MAX);
        }
        let listed = self.list(env, activity, &placed).await;
        let since = self.docker_absent_since.unwrap_or_else(Instant::now);
        self.docker_absent_since = listed.is_none().then_some(since);
        let (runs, mut is_busy) = (lock(&activity.events).runs.clone(), listed.is_none());
        let observed = listed.iter().flatten().map(|listed| Observed {
            listed,
            inspected: self.inspected.get(&listed.id),
            runs: runs.get(&listed.id),
        });
        let observed: Vec<_> = observed.collect();
        for placement in placed {
            let before = stored().find(|it| it.project == placement.project);
            let row = if listed.is_some() {
                states::describe(placement, &observed, before, SystemTime::now())
            } else if since.elapsed() >= DOCKER_GRACE {
                let (project, last) = (placement.project.clone(), before.cloned());
                ProjectActivity { project, lacks_docker: true, ..last.unwrap_or_default() }
            } else {
                continue;
            };
            is_busy |= row.services.values().any(|it| {
                it.is_awaited || it.containers.iter().any(|it| it.state == RunState::Restarting)
            });
            if before != Some(&row) {
                env.node.store(own, &row).await?;
            }
        }
        is_busy |=
            observed.iter().any(|it| lock(&activity.events).outdated.contains(&it.listed.id));
        Ok(if is_busy { BUSY_INTERVAL } else { IDLE_INTERVAL })
    }

    /// Lists the containers of the placed services, and inspects those that have changed. Returns `None` if Docker doesn't
    /// respond.
    async fn list(
        &mut self,
        env: &Env,
        activity: &Activity,
        placed: &[&Placement],
    ) -> Option<Vec<ContainerSummary>> {
        lock(&activity.events).is_connected.then_some(())?;
        if mem::take(&mut lock(&activity.events).has_gap) {
            self.inspected.clear();
            if read_history(env, activity).await.is_err() {
                lock(&activity.events).has_gap = true;
                return None;
            }
        }
        let known: Vec<_> = lock(&activity.events).runs.keys().cloned().collect();
        let mut all = env.engine.containers().await.ok()?;
        for gone in known.iter().filter(|id| all.iter().all(|it| it.id != **id)) {
            let mut events = lock(&activity.events);
            events.runs.remove(gone);
            events.outdated.remove(gone);
        }
        all.retain(|it| is_placed(it, placed));
        self.inspected.retain(|id, _| all.iter().any(|it| it.id == *id));
        for ContainerSummary { id, .. } in all.iter().filter(|it| !it.is_new()) {
            if !lock(&activity.events).outdated.remove(id) && self.inspected.contains_key(id) {
                continue;
            }
            match timeout(INSPECT_TIMEOUT, env.engine.container(id)).await {
                Ok(Ok(found)) => drop(self.inspected.insert(id.clone(), found)),
                _ => drop(lock(&activity.events).outdated.insert(id.clone())),
            }
        }
        // A Docker that is shutting down stops its containers, which must not look like a user's command.
        lock(&activity.events).is_connected.then_some(all)
    }
}

fn is_placed(container: &ContainerSummary, placed: &[&Placement]) -> bool {
    let labels = &container.labels;
    let names =
        compose_project(labels).zip(compose_service(labels)).filter(|_| !is_one_off(labels));
    names.is_some_and(|(project, service)| {
        placed.iter().any(|it| it.project == *project && it.services.contains(service))
    })
}

/// Learns how the containers have ended while the event stream was closed, as far as Docker remembers.
async fn read_history(env: &Env, activity: &Activity) -> Result<(), EngineError> {
    let within = UNIX_EPOCH + Duration::from_secs(1)..SystemTime::now();
    for event in env.engine.past_events(within, &["start", "kill", "die", "stop"]).await? {
        activity.handle_event(&event);
    }
    Ok(())
}
