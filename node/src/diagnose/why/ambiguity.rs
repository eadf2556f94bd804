//! Warns about names that refer to unrelated containers. The replicas of a service must count as one match, and so must
//! the endpoints of one container.

use std::{collections::BTreeMap, slice};

use netnode_api::why::Step;
use netnode_docker::listed_as;
use netnode_plan::host::dns::{Contest, lookup_order};

use super::{
    backends,
    cluster::{Cluster, Container, service_has_name},
    source::Source,
};
use crate::{
    diagnose::{Reason, list, shared_names},
    dns::shared_names::{Outcome, SharedName},
    endpoints::policy_labels::Member,
};

/// The networks on which a name matches, by a description of the service or container.
type Matches = BTreeMap<String, String>;

/// Checks the name of the client. `NAME@HOST` matches nothing here, and so gets no warning.
pub(super) fn check_source(cluster: &Cluster, name: &str) -> Option<Step> {
    let best = cluster.containers.iter().filter_map(|it| it.endpoint.matches(name)).min()?;
    let named = cluster.containers.iter().filter(|it| it.endpoint.matches(name) == Some(best));
    let all = named.map(|it| describe(cluster, it));
    let advice = "Only one container was checked. Choose it by its full name, or with NAME@HOST.";
    Some(warning("source", name, &all.collect())?.with_advice(advice))
}

/// Checks the name of the destination on all of the client's networks. A stopped service counts too, because its name
/// may then lead to another project. A name that always leads to the client's own project is not ambiguous.
pub(super) fn check_destination(cluster: &Cluster, source: &Source, name: &str) -> Option<Step> {
    let shared = look_up(cluster, source, name)?;
    if shared.will_switch() {
        let fault = shared_names::switch(slice::from_ref(&source.name), &shared);
        return Some(Step::warn("name", fault.what).with_advice(format!("{}.", fault.advice)));
    }
    let Outcome { contest, is_own_container, .. } = &shared.recreated;
    let winner = contest.winners().next();
    if *is_own_container || (contest.is_own && (contest.is_restricted || winner.is_some())) {
        return None;
    }
    let named = source.peers(cluster).filter(|it| it.has_name(name));
    let mut all: Matches = named.map(|it| describe(cluster, it)).collect();
    for it in source.services(cluster).filter(|it| service_has_name(it, name)) {
        let service = listed_as(it.name.as_str(), &it.labels).to_ascii_lowercase();
        all.insert(format!("service {service}"), cluster.network(it.network)?.name.to_string());
    }
    if let Some(index) = cluster.context.docker.as_ref().map(|it| it.inventory.read())
        && let Some(resolver) =
            index.resolver(source.locals.iter().filter_map(|it| it.key.as_deref()))
    {
        all.extend(resolver.find_on_docker_networks(&name.to_ascii_lowercase()));
    }
    let effect = match winner.filter(|_| shared.now.contest.is_restricted) {
        Some(it) => {
            format!("It leads to service {}, even while that service is stopped.", it.full_name)
        }
        None => "The client may reach the wrong server.".to_owned(),
    };
    let advice = format!("{effect} Give the client the intended server's full name.");
    Some(warning("name", name, &all)?.with_advice(advice))
}

/// Explains why a name has no address although another project's container has it.
pub(super) async fn explain_withheld(
    cluster: &Cluster,
    source: &Source,
    name: &str,
) -> Option<Step> {
    let SharedName { now, .. } = look_up(cluster, source, name)?;
    let contest = Some(now.contest).filter(Contest::has_rivals)?;
    let Some(winner) = contest.winners().next() else {
        let detail = format!(
            "{name} is the name of a service in the project of {}, which has no running container on its networks",
            source.name
        );
        let advice =
            "Start that service. To reach another project's service instead, use its full name.";
        return contest.is_own.then(|| Reason::NotRunning.fail("name", detail).with_advice(advice));
    };
    let service = source.services(cluster).find(|it| it.name.as_str() == winner.service)?;
    let mut steps = Vec::new();
    backends::check_readiness(cluster, service, &mut steps).await;
    steps.into_iter().find(Step::is_failure)
}

fn look_up(cluster: &Cluster, source: &Source, name: &str) -> Option<SharedName> {
    let networks = source.locals.iter().map(|it| (it.network, it.gw_priority)).collect();
    let sandbox = (source.locals.first()?.netns.clone(), lookup_order(networks, &cluster.catalog));
    Some(cluster.context.dns.shared_name(sandbox, &name.trim_end_matches('.').to_ascii_lowercase()))
}

pub(super) fn describe(cluster: &Cluster, container: &Container) -> (String, String) {
    let backend = Member::new(&container.endpoint).filter(|it| it.service.is_some());
    let service = backend.map(|it| format!("service {}", it.plain_subject()));
    (service.unwrap_or_else(|| cluster.describe(container)), container.network().to_owned())
}

fn warning(check: &str, name: &str, all: &Matches) -> Option<Step> {
    let list = list(all.iter().map(|(what, network)| format!("{what} (network {network})")));
    (all.len() > 1).then(|| Step::warn(check, format!("{name} is ambiguous: it matches {list}")))
}
