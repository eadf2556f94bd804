//! Keeps the labels up to date from which DNS decides between services that share a name.
//!
//! A service must be marked as having data only while it is running. Marking a stopped service would take the name away
//! from the service that has answered in its place.

use netnode_api::{
    services::{Service, UpdateService},
    values::{DATA_LABEL, SERVICE_PROJECT_LABEL},
};

use crate::{
    env::Env,
    error::{Result, ignore_not_found},
    labels::{
        claims::replace_claim_labels,
        names::{Labels, ServiceSpec},
    },
    services::{
        catalog::{find, is_docker_managed, is_idle},
        endpoint::ContainerEndpoint,
        usage::listed_as,
        usage_table,
    },
};

/// Updates the labels of a service that a container has just joined. The service's first container replaces the labels,
/// and further containers only add missing labels.
pub(crate) async fn update(
    env: &Env,
    service: &Service,
    attached: &mut ContainerEndpoint,
) -> Result<()> {
    let mut labels = attached.claims.clone();
    labels.extend(service.labels.clone());
    if is_idle(service) {
        replace_claim_labels(&mut labels, &attached.claims);
    }
    let stored = set_labels(env, service, labels).await;
    attached.record_err("failed to record the names and data of the container's service", stored)
}

/// Adds the labels to the services that a container joined under an older release.
pub(crate) async fn add_missing_claims(
    env: &Env,
    spec: &ServiceSpec,
    endpoints: &mut [ContainerEndpoint],
) -> Result<()> {
    for attached in endpoints.iter_mut().filter(|it| !it.claims.is_empty()) {
        let Some(name) = attached.current_service(spec) else { continue };
        if let Some(service) = find(env, name).await? {
            update(env, &service, attached).await?;
        }
    }
    Ok(())
}

/// Marks the running services with data whose hosts run an older release, and so don't mark them.
pub(crate) async fn mark_data(env: &Env, services: &[Service]) -> Result<()> {
    let usages = usage_table::usages(env, "").await?;
    for service in services.iter().filter(|it| it.backends.is_some_and(|it| it.ready > 0)) {
        let name = listed_as(&service.name, &service.labels);
        if !has_data(service) && usages.has_data(name, &service.network) {
            let mut labels = service.labels.clone();
            labels.insert(DATA_LABEL.to_owned(), "yes".to_owned());
            set_labels(env, service, labels).await?;
        }
    }
    Ok(())
}

/// Whether a service without containers must stay, because its clients would otherwise reach another service's data.
/// They are either all clients, if the service has the contested name, or else the other containers of its project.
pub(crate) fn guards_name(service: &Service, all: &[Service]) -> bool {
    let loses_to =
        |loser: &Service, winner: &Service| loser.conflicts.iter().any(|it| it.with == winner.id);
    let has_running_project = || {
        let Some(project) = service.labels.get(SERVICE_PROJECT_LABEL) else { return false };
        all.iter().filter(|it| is_docker_managed(it) && !is_idle(it)).any(|it| {
            it.labels.get(SERVICE_PROJECT_LABEL).map_or_else(
                || it.name.strip_prefix(project).is_some_and(|it| it.starts_with('_')),
                |other| other == project,
            )
        })
    };
    let mut rivals = all.iter().filter(|it| has_data(it));
    has_data(service)
        && rivals
            .any(|it| loses_to(it, service) || (loses_to(service, it) && has_running_project()))
}

fn has_data(service: &Service) -> bool {
    service.labels.contains_key(DATA_LABEL)
}

async fn set_labels(env: &Env, service: &Service, mut label: Labels) -> Result<()> {
    if !is_docker_managed(service) || label == service.labels {
        return Ok(());
    }
    let unlabel = service.labels.keys().filter(|it| !label.contains_key(*it)).cloned().collect();
    label.retain(|key, value| service.labels.get(key) != Some(value));
    let change = UpdateService { label, unlabel, ..UpdateService::default() };
    ignore_not_found(env.node.update_service(&service.id, &change).await)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// A service whose ID is its name. `winner` is the service that has its alias.
    fn service(name: &str, backends: u8, has_data: bool, winner: Option<&str>) -> Service {
        let mut labels = json!({ "netnode.docker": "yes" });
        if has_data {
            labels[DATA_LABEL] = "yes".into();
            labels[SERVICE_PROJECT_LABEL] = name.split('_').next().into();
        }
        let conflicts = Vec::from_iter(winner.map(|it| json!({ "claim": "", "with": it })));
        let service = json!({
            "id": name, "name": name, "network": "2", "mode": "vip", "vips": [], "ports": [], "labels": labels,
            "prefer_local": false, "external_traffic": "cluster", "created_us": 0, "conflicts": conflicts,
            "closed": [], "hindered": [], "state": { "state": "ready" }, "backends": { "ready": 0, "all": backends },
        });
        serde_json::from_value(service).unwrap()
    }

    #[test]
    fn a_service_without_containers_stays_only_if_its_clients_would_reach_other_data() {
        let one = |has_data| service("one_db", 0, has_data, None);
        let two = |has_data| service("two_db", 0, has_data, Some("one_db"));
        let app = |name, backends| service(name, backends, false, None);
        for (all, stays) in [
            (vec![one(true), two(true)], true),
            (vec![one(true), two(false)], false),
            (vec![one(false), two(true)], false),
            (vec![one(true), app("one_app", 1)], false),
            (vec![two(true), one(true), app("two_app", 1)], true),
            (vec![two(true), one(true), app("two_app", 0), app("one_app", 1)], false),
        ] {
            assert_eq!(guards_name(&all[0], &all), stays, "{all:?}");
        }
    }
}
