//! Derives the row of a placed project from its containers. This module does no I/O.

use std::{
    collections::BTreeMap,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use netnode_api::compose::{ContainerGroup, Placement, ProjectActivity, RunState, ServiceActivity};

use super::runs::{MAX_CRASH_RUN, Runs};
use crate::{
    engine::{Container, ContainerSummary},
    labels::names::{compose_project, compose_service},
};

/// How long a service may have no container after it was placed. Its image may have to be pulled or built.
const PLACED_GRACE: Duration = Duration::from_mins(10);
/// How long a container may wait for its first start after the last event in its project.
const CREATED_GRACE: Duration = Duration::from_mins(1);
/// A crash loop is over once a run has lasted this long, and twice as long as the runs before.
const MIN_STABLE_RUN: Duration = Duration::from_secs(10);
/// If nothing else is known, a container that has run for longer before it exited with code 0 is taken for a server.
const MAX_JOB_RUN: Duration = Duration::from_mins(10);

/// All that is known about a container.
pub(super) struct Observed<'a> {
    pub(super) listed: &'a ContainerSummary,
    pub(super) inspected: Option<&'a Container>,
    pub(super) runs: Option<&'a Runs>,
}

/// The facts about a service that help to classify its containers.
#[derive(Clone, Copy)]
struct Service<'a> {
    is_job: bool,
    /// The containers in the stored row.
    before: &'a [ContainerGroup],
    now: SystemTime,
}

/// `before` is the stored row, which carries what the host has learnt across restarts.
pub(super) fn describe(
    placement: &Placement,
    containers: &[Observed<'_>],
    before: Option<&ProjectActivity>,
    now: SystemTime,
) -> ProjectActivity {
    let project = &placement.project;
    let own = || containers.iter().filter(|it| compose_project(&it.listed.labels) == Some(project));
    let created =
        own().filter_map(|it| UNIX_EPOCH.checked_add(Duration::from_secs(it.listed.created)));
    let changed = own().filter_map(|it| it.runs?.changed_at).chain(created).max();
    let is_changing = changed.is_some_and(|at| is_recent(at, CREATED_GRACE, now));
    let describe = |name: &String| {
        let before = before.and_then(|it| it.services.get(name));
        let (is_job, groups) = (placement.jobs.contains(name), before.map(|it| &*it.containers));
        let service = Service { is_job, before: groups.unwrap_or_default(), now };
        let all = own().filter(|it| compose_service(&it.listed.labels) == Some(name));
        let containers = group(all.map(|it| service.classify(it)));
        let activity = if containers.is_empty() {
            without_containers(before, now)
        } else {
            let is_awaited =
                is_changing && containers.iter().any(|it| it.state == RunState::Created);
            ServiceActivity { containers, is_awaited, ..ServiceActivity::default() }
        };
        (name.clone(), activity)
    };
    let services = placement.services.iter().map(describe).collect();
    ProjectActivity { project: project.clone(), lacks_docker: false, services }
}

fn without_containers(before: Option<&ServiceActivity>, now: SystemTime) -> ServiceActivity {
    let placed_us = before.map_or(Some(micros(now)), |it| it.placed_us);
    let placed = placed_us.and_then(|it| UNIX_EPOCH.checked_add(Duration::from_micros(it)));
    let had_finished = before.is_some_and(|it| match &*it.containers {
        [] => it.had_finished,
        all => all.iter().all(|it| it.state == RunState::Finished),
    });
    // Once the time is up, a clock that is set back must not extend it.
    let is_awaited = before.is_none_or(|it| it.is_awaited)
        && placed.is_some_and(|at| is_recent(at, PLACED_GRACE, now));
    ServiceActivity { containers: Vec::new(), is_awaited, placed_us, had_finished }
}

/// Merges the containers that have the same state, so that the size of a row doesn't depend on the number of replicas.
fn group(all: impl Iterator<Item = ContainerGroup>) -> Vec<ContainerGroup> {
    let mut groups = BTreeMap::<RunState, ContainerGroup>::new();
    for it in all {
        let group = groups.entry(it.state).or_insert(ContainerGroup { count: 0, ..it });
        group.count += it.count;
        group.exit_code = group.exit_code.max(it.exit_code);
        group.ended_us = group.ended_us.max(it.ended_us);
    }
    groups.into_values().collect()
}

impl Service<'_> {
    fn classify(self, Observed { listed, inspected, runs }: &Observed<'_>) -> ContainerGroup {
        let single = |state| ContainerGroup { state, count: 1, exit_code: None, ended_us: None };
        let Some(container) = inspected.filter(|_| !listed.is_new()) else {
            return single(match (listed.is_new(), listed.is_running()) {
                (true, _) => RunState::Created,
                (_, true) => RunState::Running,
                _ => RunState::Unknown,
            });
        };
        let (state, no_events) = (&container.state, Runs::default());
        let runs = runs.unwrap_or(&no_events);
        let [started, ended] = [&state.started_at, &state.finished_at]
            .map(|it| humantime::parse_rfc3339(it).unwrap_or(UNIX_EPOCH));
        if !state.running {
            let how = self.ending(container, runs, started, ended);
            let (exit_code, ended_us) = (Some(state.exit_code), Some(micros(ended)));
            return ContainerGroup { exit_code, ended_us, ..single(how) };
        }
        if !state.paused && self.is_looping(container, runs, started, ended) {
            // Keep the first exit code, so that a loop with changing codes causes no writes.
            let known = self.group_before(RunState::Restarting).and_then(|it| it.exit_code);
            let current = (state.status == "restarting").then_some(state.exit_code);
            let exit_code = known.or(current).or(runs.last_exit_code());
            return ContainerGroup { exit_code, ..single(RunState::Restarting) };
        }
        single(match state.health.as_ref().map_or("", |it| &it.status) {
            _ if state.paused => RunState::Paused,
            _ if state.status == "restarting" => RunState::Starting,
            "" | "none" => RunState::Running,
            "healthy" => RunState::Healthy,
            "starting" => RunState::Starting,
            _ => RunState::Unhealthy,
        })
    }

    /// A container in a crash loop runs for a moment between its restarts, and must keep its state meanwhile.
    fn is_looping(
        self,
        of: &Container,
        runs: &Runs,
        started: SystemTime,
        ended: SystemTime,
    ) -> bool {
        if of.state.status == "restarting" {
            return is_recent(started, longest_crash_run(Some(of.state.exit_code)), ended);
        }
        let was_looping = self.group_before(RunState::Restarting).map(|_| Duration::ZERO);
        let run = runs
            .crash_run()
            .filter(|it| of.restart_count > 1 && *it < longest_crash_run(runs.last_exit_code()))
            .or(was_looping);
        of.restart_count > 0
            && run.is_some_and(|it| is_recent(started, MIN_STABLE_RUN.max(it * 2), self.now))
    }

    /// Decides why a container has ended. A server that is told to stop exits with code 0, just as a job does.
    fn ending(
        self,
        of: &Container,
        runs: &Runs,
        started: SystemTime,
        ended: SystemTime,
    ) -> RunState {
        // A server that is told to shut down, for example by `redis-cli`, has not finished a job.
        let is_server = |it: &ContainerGroup| {
            it.state == RunState::Healthy || (it.state, it.exit_code) == (RunState::Exited, Some(0))
        };
        let has_run_long = runs.has_exit_after(started) && !is_recent(started, MAX_JOB_RUN, ended);
        let is_server = !self.is_job && (has_run_long || self.before.iter().any(is_server));
        let by_itself = if of.state.exit_code == 0 && !is_server {
            RunState::Finished
        } else {
            RunState::Exited
        };
        if !of.state.error.is_empty() {
            return RunState::Exited;
        }
        if of.host_config.restart_policy.is_permanent() || runs.was_stopped(of, started) {
            return RunState::Stopped;
        }
        let known = self.before.iter().filter(|it| it.ended_us >= Some(micros(ended)));
        let known = known.filter(|it| it.state == by_itself || it.state == RunState::Stopped);
        let known = known.min_by_key(|it| it.ended_us).map(|it| it.state);
        let was_running = self.before.iter().any(|it| it.state.is_running());
        match known {
            _ if runs.has_exit_after(started) => by_itself,
            Some(state) => state,
            // No event is left, as after a restart of Docker while netnode was stopped.
            None if self.is_job || by_itself == RunState::Exited => by_itself,
            None if was_running || !is_recent(started, MAX_JOB_RUN, ended) => RunState::Stopped,
            None => by_itself,
        }
    }

    fn group_before(&self, state: RunState) -> Option<&ContainerGroup> {
        self.before.iter().find(|it| it.state == state)
    }
}

/// A container that exits with code 0 after a stable run is a periodic task.
fn longest_crash_run(exit_code: Option<i64>) -> Duration {
    if exit_code == Some(0) { MIN_STABLE_RUN } else { MAX_CRASH_RUN }
}

/// Whether two times are less than `limit` apart. The clock may have been set back in between.
fn is_recent(at: SystemTime, limit: Duration, now: SystemTime) -> bool {
    now.duration_since(at).unwrap_or_else(|it| it.duration()) < limit
}

fn micros(time: SystemTime) -> u64 {
    u64::try_from(time.duration_since(UNIX_EPOCH).unwrap_or_default().as_micros())
        .unwrap_or(u64::MAX)
}
