//! Warns about names that refer to unrelated containers. The replicas of a service must count as one match, and so must
//! the endpoints of one container.

use std::collections::BTreeMap;

use netnode_api::why::Step;
use netnode_docker::listed_as;

use super::{
    cluster::{Cluster, Container, service_has_name},
    source::Source,
};
use crate::{diagnose::list, endpoints::policy_labels::Member};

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
/// may then lead to another project.
pub(super) fn check_destination(cluster: &Cluster, source: &Source, name: &str) -> Option<Step> {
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
    let advice = "The client may reach the wrong server. Give it the intended server's full name.";
    Some(warning("name", name, &all)?.with_advice(advice))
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
