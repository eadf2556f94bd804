//! Decides whether the placed services run as they should, and words the result. `status`, `doctor`, `why`, the
//! dashboard and `compose ps` all show this one judgement.

mod problems;
#[cfg(test)]
mod tests;

use serde::Serialize;

pub use self::problems::PlacementProblem;
use super::{
    ContainerGroup, HostSilence, OnHost, Placement, ProjectActivity, Projects, RunState,
    ServiceActivity,
};

/// The placed services of all projects, and their problems.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct PlacedServices {
    /// One entry for each service on each of its hosts, sorted by project, service and host.
    pub services: Vec<PlacedService>,
    /// The problems, the most severe first. The services of a project that have the same problem on a host share an entry.
    pub problems: Vec<PlacementProblem>,
}

/// A service on one of the hosts on which it is placed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct PlacedService {
    /// The name of the project.
    pub project: String,
    /// The name of the service in the Compose file.
    pub service: String,
    /// The host ID, in hexadecimal.
    pub host_id: String,
    /// The name of the host.
    pub host: String,
    /// Whether this is the host that handled the request.
    pub is_self: bool,
    /// The state of the service. With replicas, it is the worst of their states.
    pub state: RunState,
    /// The exit code that belongs to `state`.
    pub exit_code: Option<i64>,
    /// The number of containers that are known to run.
    pub running: usize,
    /// The number of containers.
    pub containers: usize,
    /// The state for a table, such as `running (healthy)`, `exited (1)` or `stopped, 2 of 3 running`.
    pub status: String,
    /// How much attention the state needs.
    pub severity: Severity,
    /// How the host's version of the project's files compares with those of the other hosts.
    pub files: Files,
}

/// How much attention a placed service needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    /// The service needs no attention.
    Ok,
    /// The state may be intended, or may end by itself.
    Note,
    /// The service doesn't run because its host was shut down. `doctor` has a note, and the dashboard a fault.
    ShutDown,
    /// The service should run, but doesn't.
    Fault,
}

/// How a host's version of a project's files compares with those of the other hosts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Files {
    /// `netdbctl compose up` has never started the project on any host.
    Untracked,
    /// The host has the latest version.
    Current,
    /// Another host has a later version.
    Behind,
    /// Another host has a different version with the same number.
    Different,
}

/// The facts about a service on a host, beyond [`PlacedService`].
struct Judged<'a> {
    placement: &'a OnHost<Placement>,
    shown: PlacedService,
    activity: Option<&'a ServiceActivity>,
    lacks_docker: bool,
    /// Whether the service has a profile, and a container that may remain from the time when the profile was enabled.
    is_left_over: bool,
}

impl Projects {
    /// Judges every placed service on every host.
    pub fn placed_services(&self) -> PlacedServices {
        let mut all = Vec::new();
        for placement in &self.placements {
            let (files, start) =
                (self.files_on(placement), self.start_of(&placement.record.project));
            let services = placement.record.services.iter();
            all.extend(services.map(|it| self.judge(placement, it, files, start)));
        }
        let key = |it: &PlacedService| (it.project.clone(), it.service.clone(), it.host.clone());
        all.sort_by_cached_key(|it| key(&it.shown));
        let problems = problems::describe(&all, self.unfinished_moves());
        PlacedServices { services: all.into_iter().map(|it| it.shown).collect(), problems }
    }

    fn judge<'a>(
        &'a self,
        placement: &'a OnHost<Placement>,
        service: &str,
        files: Files,
        start: Start,
    ) -> Judged<'a> {
        let (row, silence) = (self.activity_on(placement), self.silence_of(placement));
        let activity = row.and_then(|it| it.services.get(service));
        let lacks_docker = silence.is_none() && row.is_some_and(|it| it.lacks_docker);
        let groups = activity.map_or(&[][..], |it| &it.containers);
        let is_awaited = activity.is_some_and(|it| it.is_awaited);
        let (last, exit_code) = last_state(&placement.record, service, groups);
        let is_idle = match last {
            RunState::Finished | RunState::Disabled => true,
            RunState::NoContainer => {
                placement.record.jobs.contains(service)
                    || activity.is_some_and(|it| it.had_finished)
            }
            _ => false,
        };
        let (state, severity) = match (silence, last) {
            (_, RunState::Finished | RunState::Disabled) if activity.is_some() => {
                (last, Severity::Ok)
            }
            (Some(HostSilence::ShutDown), _) => (RunState::HostShutDown, Severity::ShutDown),
            (Some(HostSilence::Down), _) => (RunState::HostDown, Severity::Fault),
            _ if lacks_docker => (RunState::Unknown, Severity::Fault),
            // The host's own problem is reported elsewhere.
            _ if silence.is_some() || activity.is_none() => (RunState::Unknown, Severity::Ok),
            (_, RunState::NoContainer) if is_awaited => (last, Severity::Note),
            // Compose creates all containers first, stops those that they replace, and then waits for dependencies.
            _ if start > Start::None && groups.iter().any(|it| it.state == RunState::Created) => (
                RunState::Created,
                if start == Start::Recent { Severity::Ok } else { Severity::Note },
            ),
            (_, RunState::Healthy | RunState::Running | RunState::Starting | RunState::Unknown) => {
                (last, Severity::Ok)
            }
            (_, RunState::Paused) => (last, Severity::Note),
            // Compose stops the dependents of a service that it recreates, if they have `restart: true`.
            (_, RunState::Stopped) if start == Start::Recent => (last, Severity::Note),
            _ => (last, Severity::Fault),
        };
        let is_left_over = placement.record.optional.contains(service)
            && matches!(last, RunState::Created | RunState::Stopped | RunState::Exited);
        let is_known = silence.is_none() && !lacks_docker;
        let running = groups.iter().filter(|it| is_known && it.state.is_running());
        let mut shown = PlacedService {
            project: placement.record.project.clone(),
            service: service.to_owned(),
            host_id: placement.host_id.clone(),
            host: placement.host.clone(),
            is_self: placement.is_self,
            state,
            exit_code: exit_code.filter(|_| state == last),
            running: count(running),
            containers: count(groups),
            status: String::new(),
            severity: match (is_idle, is_left_over) {
                (true, _) => Severity::Ok,
                (_, true) => severity.min(Severity::Note),
                _ => severity,
            },
            files,
        };
        shown.status = status(&shown, silence, lacks_docker);
        Judged { placement, shown, activity, lacks_docker, is_left_over }
    }

    fn silence_of(&self, placement: &OnHost<Placement>) -> Option<HostSilence> {
        let expired = placement.is_expired.then_some(HostSilence::Down);
        self.silent_hosts.get(&placement.host_id).copied().or(expired)
    }

    fn activity_on(&self, placement: &OnHost<Placement>) -> Option<&ProjectActivity> {
        let of_host = self.activity.iter().filter(|it| it.host_id == placement.host_id);
        of_host.map(|it| &it.record).find(|it| it.project == placement.record.project)
    }

    fn files_on(&self, placement: &OnHost<Placement>) -> Files {
        let all = self.placements.iter().filter(|it| it.record.project == placement.record.project);
        let all: Vec<_> = all
            .flat_map(|it| it.record.revision.iter().chain(&it.record.pending_revision))
            .collect();
        match &placement.record.revision {
            _ if all.is_empty() => Files::Untracked,
            None => Files::Behind,
            Some(own) if all.iter().any(|it| it.number > own.number) => Files::Behind,
            Some(own) if all.iter().any(|it| it.number == own.number && it.id != own.id) => {
                Files::Different
            }
            Some(_) => Files::Current,
        }
    }

    fn start_of(&self, project: &str) -> Start {
        let placements = self.placements.iter().filter(|it| it.record.project == project);
        let starts = placements.filter(|it| self.silence_of(it).is_none()).flat_map(|placement| {
            let row = self.activity_on(placement).filter(|it| !it.lacks_docker);
            row.into_iter().flat_map(|it| &it.services).flat_map(|(name, service)| {
                let is_job = placement.record.jobs.contains(name);
                service.containers.iter().map(move |it| match it.state {
                    RunState::Created if service.is_awaited => Start::Recent,
                    RunState::Starting => Start::Waiting,
                    state if is_job && state.is_running() => Start::Waiting,
                    _ => Start::None,
                })
            })
        });
        starts.max().unwrap_or(Start::None)
    }
}

/// Whether `up` may still be starting a project, on any host.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Start {
    None,
    /// A health check or a job has not ended, which has no time limit.
    Waiting,
    /// A container has just been created.
    Recent,
}

/// The state and exit code that the host has last reported.
fn last_state(
    placement: &Placement,
    service: &str,
    groups: &[ContainerGroup],
) -> (RunState, Option<i64>) {
    match groups.iter().max_by_key(|it| it.state) {
        Some(worst) => (worst.state, worst.exit_code),
        None if placement.optional.contains(service) => (RunState::Disabled, None),
        None => (RunState::NoContainer, None),
    }
}

fn count<'a>(groups: impl IntoIterator<Item = &'a ContainerGroup>) -> usize {
    groups.into_iter().fold(0, |sum, it| sum.saturating_add(it.count))
}

fn status(of: &PlacedService, silence: Option<HostSilence>, lacks_docker: bool) -> String {
    let with_code =
        |word: &str| of.exit_code.map_or(word.to_owned(), |it| format!("{word} ({it})"));
    let state = match of.state {
        RunState::Finished => "finished".to_owned(),
        RunState::Healthy => "running (healthy)".to_owned(),
        RunState::Running => "running".to_owned(),
        RunState::Starting => "running (starting)".to_owned(),
        RunState::Paused => "paused".to_owned(),
        RunState::Created => "created".to_owned(),
        RunState::Unhealthy => "running (unhealthy)".to_owned(),
        RunState::Stopped => "stopped".to_owned(),
        RunState::Exited => with_code("exited"),
        RunState::Restarting => with_code("restarting"),
        RunState::NoContainer => return "no container".to_owned(),
        RunState::Disabled => return "no container (optional)".to_owned(),
        RunState::HostShutDown => return "host shut down".to_owned(),
        RunState::HostDown => return "host down".to_owned(),
        RunState::Unknown => {
            let reason = match silence {
                Some(HostSilence::OldRelease) => " (netnode is too old)",
                Some(_) => " (netnode is not running)",
                None if lacks_docker => " (Docker is not running)",
                None => "",
            };
            return format!("unknown{reason}");
        }
    };
    match (of.running, of.containers) {
        (_, 0 | 1) => state,
        (running, all) if running == all && of.severity == Severity::Ok => {
            format!("{state}, {all} containers")
        }
        (running, all) => format!("{state}, {running} of {all} running"),
    }
}
