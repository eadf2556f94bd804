//! Explains a name that only containers and services outside the client's networks have. Many Compose projects have a
//! `db`, so the advice must never lead a client to another project's container without saying so.

use std::collections::BTreeMap;

use netdb::NodeId;
use netnode_api::{compose::host_project, why::Step};
use netnode_docker::{FoundContainer, listed_as};
use netnode_plan::host::dns::project_of;

use super::{
    ambiguity,
    cluster::{Cluster, service_has_name},
    container::Checks,
    missing,
};
use crate::diagnose::Reason;

/// Maximum number of matches that are listed.
const MAX_LISTED: usize = 16;

/// The explanation of a name.
pub(super) struct Elsewhere {
    pub(super) step: Step,
    /// Whether the name must lead to this match, because the match belongs to the client's Compose project. A container
    /// in host mode doesn't count, because clients may reach it through a host with the same name.
    pub(super) is_intended: bool,
}

/// A service or container that has the name.
struct Match {
    what: String,
    network: String,
    project: Option<String>,
}

/// Explains the likeliest match of `name`, and lists the others. Returns `None` if nothing has that name.
pub(super) async fn explain(checks: &Checks<'_>, name: &str) -> Option<Elsewhere> {
    let Checks { cluster, source, .. } = checks;
    let is_own = |of: Option<&str>| of.is_some() && of == source.project();
    let mut all = matches(cluster, name);
    // The services of a project that belongs to this host have the project's name in the cluster.
    let in_cluster =
        source.project().map(|it| host_project(it, cluster.context.db.name().as_str()));
    for it in all.iter_mut().filter(|it| it.project == in_cluster) {
        it.project = source.project().map(str::to_owned);
    }
    all.sort_by_key(|it| (!is_own(it.project.as_deref()), !is_on_namesake(checks, &it.network)));
    // The project's container may be on one of Docker's own networks, or may never have been started.
    let mut in_docker = None;
    if !name.contains('.') && !all.iter().any(|it| is_own(it.project.as_deref())) {
        in_docker = find_in_docker(checks, name, all.is_empty()).await;
    }
    let (mut step, project, listed) = if let Some(found) = &in_docker {
        let step = missing::explain_docker_container(cluster, "name", found);
        (step, found.1.details.project.as_deref(), !all.is_empty())
    } else {
        let first = all.first()?;
        (no_common_network(checks, name, &first.network), first.project.as_deref(), all.len() > 1)
    };
    if listed {
        step.detail = format!("{}; the name matches {}", step.detail, describe(&all));
    }
    let is_in_project = is_own(project);
    let caution = match (source.project(), project) {
        (Some(own), Some(other)) if own != other => Some(format!(
            "That {name} belongs to project {other}, not to {own}. Check that {own} has started its own {name}.{} \
             If you do mean the other project:",
            cluster.absent_host_advice().map_or_default(|it| format!(" {it}"))
        )),
        (Some(own), _) if is_in_project && listed => {
            Some(format!("Use only the {name} of project {own}."))
        }
        _ => listed.then(|| "First check which of them you mean.".to_owned()),
    };
    if let Some(caution) = caution {
        step.advice = Some(format!("{caution} {}", step.advice.unwrap_or_default()));
    }
    let is_on_host = in_docker.as_ref().is_some_and(|(_, it)| it.networks == ["host"]);
    Some(Elsewhere { step, is_intended: is_in_project && !is_on_host })
}

pub(super) fn no_common_network(checks: &Checks<'_>, name: &str, network: &str) -> Step {
    let Checks { cluster, source, .. } = checks;
    if let Some(split) = cluster.namesakes.iter().find(|it| it.name.as_str() == network)
        && is_on_namesake(checks, network)
    {
        return split.fault.step_after("name", "");
    }
    let detail =
        format!("{name} is on network {network}, but {} is on {}", source.name, source.networks);
    Reason::NoCommonNetwork
        .fail("name", detail)
        .with_advice("Attach both containers to the same network, or use a published port.")
}

/// Whether the client is on a network with this name.
fn is_on_namesake(Checks { cluster, source, .. }: &Checks<'_>, network: &str) -> bool {
    let mut own = source.locals.iter().filter_map(|it| cluster.network(it.network));
    own.any(|it| it.name.as_str() == network)
}

/// The services and containers on netnode's networks that have a name. A service and its backends are one match.
fn matches(cluster: &Cluster, name: &str) -> Vec<Match> {
    let mut all = BTreeMap::new();
    for it in cluster.services.iter().filter(|it| service_has_name(it, name)) {
        let Some(network) = cluster.network(it.network) else { continue };
        let service = listed_as(it.name.as_str(), &it.labels).to_ascii_lowercase();
        let key = (format!("service {service}"), network.name.to_string());
        all.insert(key, project_of(it).map(str::to_owned));
    }
    for it in cluster.containers.iter().filter(|it| it.has_name(name)) {
        all.insert(ambiguity::describe(cluster, it), it.endpoint.policy.project.clone());
    }
    all.into_iter().map(|((what, network), project)| Match { what, network, project }).collect()
}

/// Finds a Docker container of the client's project. With `or_any`, falls back to any container with that name.
async fn find_in_docker(
    Checks { cluster, source, .. }: &Checks<'_>,
    name: &str,
    or_any: bool,
) -> Option<(NodeId, FoundContainer)> {
    if let Some(project) = source.project()
        && let Some(own) =
            missing::find_in_docker(cluster, &format!("project:{project}:{name}")).await
    {
        return Some(own);
    }
    if or_any { missing::find_in_docker(cluster, name).await } else { None }
}

fn describe(all: &[Match]) -> String {
    let listed = all.iter().take(MAX_LISTED);
    let mut listed: Vec<_> =
        listed.map(|it| format!("{} (network {})", it.what, it.network)).collect();
    listed.extend((all.len() > MAX_LISTED).then(|| format!("and {} more", all.len() - MAX_LISTED)));
    listed.join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn matches_beyond_the_limit_are_only_counted() {
        let new = |n| Match { what: format!("db{n}"), network: "net".into(), project: None };
        let list = |count| describe(&(1..=count).map(new).collect::<Vec<_>>());
        assert!(list(MAX_LISTED).ends_with("db16 (network net)"));
        assert!(list(MAX_LISTED + 2).ends_with("db16 (network net), and 2 more"));
    }
}
