//! Words the problems of placed services.

use std::{cmp::Reverse, collections::BTreeMap};

use serde::Serialize;

use super::{Files, Judged, Severity};
use crate::compose::{RunState, UnfinishedMove};

/// The most services that a text names.
const MAX_NAMED: usize = 4;
const DEPLOY: &str = "netdbctl compose up";

/// A problem of one project on one host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct PlacementProblem {
    /// The name of the project.
    pub project: String,
    /// The host ID, in hexadecimal.
    pub host_id: String,
    /// The name of the host.
    pub host: String,
    /// Whether this is the host that handled the request.
    pub is_self: bool,
    /// The services that are affected.
    pub services: Vec<String>,
    /// The state of these services, or `None` if the problem is a move, or the host's version of the files.
    pub state: Option<RunState>,
    /// How much attention the problem needs. It is never [`Severity::Ok`].
    pub severity: Severity,
    /// A headline, which names the host and starts with a capital letter.
    pub title: String,
    /// The problem as a clause that names the services, the project and the host.
    pub what: String,
    /// The next step, as a sentence without a full stop. It includes `command`.
    pub advice: String,
    /// The command to run on the host. It never contains text from another host.
    pub command: Option<&'static str>,
}

impl PlacementProblem {
    /// The problem and its next step, as one line.
    pub fn told(&self) -> String {
        format!("{}. {}", self.what, self.advice)
    }
}

pub(super) fn describe<'a>(
    all: &[Judged<'_>],
    moves: impl Iterator<Item = UnfinishedMove<'a>>,
) -> Vec<PlacementProblem> {
    let (mut by_state, mut by_files) = (BTreeMap::new(), BTreeMap::new());
    for it in all {
        let (shown, place) = (&it.shown, (&it.shown.project, &it.shown.host, &it.shown.host_id));
        if shown.severity != Severity::Ok {
            // Only a sentence about a single service can count its replicas.
            let kind = (shown.state, shown.severity, shown.exit_code.filter(|_| has_failed(it)));
            let key = (
                place,
                kind,
                is_new(it),
                it.is_left_over,
                is_partial(it).then_some(&shown.service),
            );
            by_state.entry(key).or_insert_with(Vec::new).push(it);
        }
        if matches!(shown.files, Files::Behind | Files::Different) {
            by_files.entry(place).or_insert_with(Vec::new).push(it);
        }
    }
    let of_states = by_state.values().filter_map(|it| of_state(it));
    let of_files = by_files.values().filter_map(|it| of_files(it));
    let mut found: Vec<_> = moves.map(|it| of_move(&it)).chain(of_states).chain(of_files).collect();
    found.sort_by_key(|it| Reverse(it.severity));
    found
}

fn has_failed(it: &Judged<'_>) -> bool {
    matches!(it.shown.state, RunState::Exited | RunState::Restarting)
}

fn is_new(it: &Judged<'_>) -> bool {
    it.shown.state == RunState::NoContainer && it.activity.is_some_and(|it| it.placed_us.is_some())
}

/// The number of containers that have the service's state.
fn affected(it: &Judged<'_>) -> usize {
    let groups = it.activity.iter().flat_map(|it| &it.containers);
    super::count(groups.filter(|group| group.state == it.shown.state))
}

fn is_partial(it: &Judged<'_>) -> bool {
    (1..it.shown.containers).contains(&affected(it))
}

fn of_state(group: &[&Judged<'_>]) -> Option<PlacementProblem> {
    let (first, mut problem) = (group.first()?, outline(group)?);
    let (project, host, services) = (&first.shown.project, &first.shown.host, &problem.services);
    let (names, state) = (list(services), first.shown.state);
    let noun = if services.len() == 1 { "service" } else { "services" };
    let (subject, is_one) = if is_partial(first) {
        let (some, all) = (affected(first), first.shown.containers);
        (format!("{some} of {all} containers of service {names}"), some == 1)
    } else {
        (format!("{noun} {names}"), services.len() == 1)
    };
    let verb = |one: &'static str, many: &'static str| if is_one { one } else { many };
    let (is, has, does) = (verb("is", "are"), verb("has", "have"), verb("doesn't", "don't"));
    let code = first.shown.exit_code.map_or_default(|it| format!(" with code {it}"));
    let start = if first.placement.record.is_ordered { DEPLOY } else { "docker compose up -d" };
    let logs = "docker compose logs";
    let (predicate, command) = match state {
        RunState::HostShutDown | RunState::HostDown => {
            let how = if state == RunState::HostDown { "is down" } else { "was shut down" };
            problem.title = format!("Host {host} {how}; {names} {does} run");
            problem.what =
                format!("{subject} of project {project} {does} run, because host {host} {how}");
            problem.advice = format!("Start host {host}");
            return Some(problem);
        }
        RunState::Unknown if first.lacks_docker => {
            let command = "systemctl start docker";
            problem.title = format!("Docker is not running on host {host}, which has {names}");
            problem.what = format!(
                "{subject} of project {project} {is} placed on host {host}, where Docker is not running"
            );
            problem.advice = format!("On host {host}, run `{command}`");
            return Some(PlacementProblem { command: Some(command), ..problem });
        }
        RunState::NoContainer if is_new(first) => (format!("{has} not been started"), start),
        RunState::NoContainer => (format!("{has} no container"), start),
        RunState::Created => (format!("{} created but not started", verb("was", "were")), start),
        RunState::Paused => (format!("{is} paused"), "docker compose unpause"),
        RunState::Unhealthy => (format!("{is} unhealthy"), logs),
        RunState::Exited => (format!("{has} exited{code}"), logs),
        RunState::Restarting => {
            (format!("{} exiting{code} and restarting", verb("keeps", "keep")), logs)
        }
        _ => (format!("{is} stopped"), start),
    };
    let title = format!("{subject} {predicate} on host {host}");
    problem.title = title.strip_prefix('s').map_or(title.clone(), |rest| format!("S{rest}"));
    problem.what = format!("{subject} of project {project} {predicate} on host {host}");
    problem.advice = format!("In the project's directory on host {host}, run `{command}`");
    if first.is_left_over {
        problem.advice += ". If you have disabled the profile, remove the container instead";
    }
    Some(PlacementProblem { command: Some(command), ..problem })
}

/// The result is only a note, because the hosts also differ while `netdbctl compose up` is running.
fn of_files(group: &[&Judged<'_>]) -> Option<PlacementProblem> {
    let (first, problem) = (group.first()?, outline(group)?);
    let PlacementProblem { project, host, .. } = &problem;
    let (title, what) = if first.shown.files == Files::Behind {
        (
            format!("Host {host} is behind in project {project}"),
            format!(
                "host {host} is behind: another host runs a later version of the files of project {project}"
            ),
        )
    } else {
        (
            format!("Host {host} has a different version of project {project}"),
            format!(
                "host {host} and another host run different versions of the files of project {project}"
            ),
        )
    };
    let advice =
        format!("In the project's directory on a host with the right files, run `{DEPLOY}`");
    Some(PlacementProblem { state: None, severity: Severity::Note, title, what, advice, ..problem })
}

fn of_move(found: &UnfinishedMove<'_>) -> PlacementProblem {
    let (host, services) = (found.placement, Vec::from_iter(found.record.services.clone()));
    PlacementProblem {
        project: host.record.project.clone(),
        host_id: host.host_id.clone(),
        host: host.host.clone(),
        is_self: host.is_self,
        state: None,
        severity: if found.is_blocking() { Severity::Fault } else { Severity::Note },
        title: format!(
            "The move of {} to host {} is unfinished",
            list(&services),
            found.record.target.name
        ),
        services,
        what: found.what(),
        advice: found.advice(),
        command: None,
    }
}

/// A problem without its texts.
fn outline(group: &[&Judged<'_>]) -> Option<PlacementProblem> {
    let first = &group.first()?.shown;
    Some(PlacementProblem {
        project: first.project.clone(),
        host_id: first.host_id.clone(),
        host: first.host.clone(),
        is_self: first.is_self,
        services: group.iter().map(|it| it.shown.service.clone()).collect(),
        state: Some(first.state),
        severity: first.severity,
        title: String::new(),
        what: String::new(),
        advice: String::new(),
        command: None,
    })
}

fn list(names: &[String]) -> String {
    match names {
        [] => String::new(),
        [only] => only.clone(),
        [most @ .., last] if names.len() <= MAX_NAMED => format!("{} and {last}", most.join(", ")),
        _ => {
            let shown: Vec<_> = names.iter().take(MAX_NAMED - 1).map(String::as_str).collect();
            format!("{} and {} more", shown.join(", "), names.len() - shown.len())
        }
    }
}
