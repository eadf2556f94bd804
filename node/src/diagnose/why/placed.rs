//! Explains a placed service that doesn't run, and the hosts that have another version of a project's files.

use netdb::NodeId;
use netnode_api::{
    compose::{PlacedService, RunState},
    why::Step,
};
use netnode_docker::FoundContainer;

use super::cluster::Cluster;
use crate::diagnose::{Reason, placed::service_name};

/// The placements of the service that `name` refers to for a client of `project`.
pub(super) fn named<'a>(
    cluster: &'a Cluster,
    project: Option<&'a str>,
    name: &'a str,
) -> impl Iterator<Item = &'a PlacedService> {
    cluster.placed.services.iter().filter(move |it| {
        service_name(&it.project, &it.service).eq_ignore_ascii_case(name)
            || (project == Some(&it.project) && it.service.eq_ignore_ascii_case(name))
    })
}

/// Explains a name whose service has no container that Docker could be asked about, on any of its hosts.
pub(super) fn explain_name(cluster: &Cluster, project: Option<&str>, name: &str) -> Option<Step> {
    let lacks_container = |it: &PlacedService| {
        it.containers == 0 || matches!(it.state, RunState::HostDown | RunState::HostShutDown)
    };
    named(cluster, project, name).all(lacks_container).then_some(())?;
    named(cluster, project, name).find_map(|it| explain(cluster, "name", it))
}

/// Explains why a host has no container of the cluster's service `name`, if the service is placed there.
pub(super) fn explain_on_host(cluster: &Cluster, node: NodeId, name: &str) -> Option<Step> {
    let mut all = named(cluster, None, name);
    explain(cluster, "backends", all.find(|it| it.host_id == node.to_string())?)
}

/// Explains a container that was stopped or has finished, which Docker alone can't tell apart.
pub(super) fn explain_ended(
    cluster: &Cluster,
    check: &str,
    (node, found): &(NodeId, FoundContainer),
) -> Option<Step> {
    let details = Some(&found.details).filter(|it| !found.is_running && !it.is_one_off)?;
    let mut all = named(cluster, details.project.as_deref(), details.service.as_deref()?);
    let placed = all.find(|it| it.host_id == node.to_string())?;
    matches!(placed.state, RunState::Stopped | RunState::Finished).then_some(())?;
    explain(cluster, check, placed)
}

/// Returns a failed step, unless the service runs or its state is unknown.
pub(super) fn explain(cluster: &Cluster, check: &str, of: &PlacedService) -> Option<Step> {
    let PlacedService { project, service, host, host_id, status, state, .. } = of;
    let cause = match state {
        RunState::Healthy | RunState::Running | RunState::Starting | RunState::Unknown => {
            return None;
        }
        RunState::HostDown | RunState::HostShutDown => Reason::HostDown,
        RunState::Unhealthy => Reason::NoReadyBackend,
        _ => Reason::NotRunning,
    };
    let mut problems = cluster.placed.problems.iter().filter(|it| it.state == Some(*state));
    let problem = problems.find(|it| {
        it.project == *project && it.host_id == *host_id && it.services.contains(service)
    });
    if let Some(problem) = problem {
        return Some(cause.fail(check, &problem.what).with_advice(format!("{}.", problem.advice)));
    }
    let advice = match state {
        RunState::Disabled => "To start it, enable its profile on that host.",
        RunState::Created => "Wait until Compose has started it.",
        _ => "If it should run, start it on that host.",
    };
    let detail =
        format!("service {service} of project {project} doesn't run on host {host}: {status}");
    Some(cause.fail(check, detail).with_advice(advice))
}

/// Warns about the hosts that run another version of the project's files, such as one with an old password.
pub(super) fn check_files(cluster: &Cluster, project: Option<&str>) -> Vec<Step> {
    let all = cluster.placed.problems.iter();
    let own = all.filter(|it| it.state.is_none() && project == Some(&it.project));
    own.map(|it| Step::warn("placement", &it.what).with_advice(format!("{}.", it.advice))).collect()
}
