//! Keeps the labels up to date from which DNS decides between services that share a name, and decides which services
//! without containers must stay.
//!
//! Only the host of a running container marks a service as having data. Marking a stopped service would take the name
//! away from the service that has answered in its place, and another host's replica may be days old.

use std::collections::BTreeSet;

use netnode_api::{
    compose::{Projects, shell_word},
    services::{Service, UpdateService},
    values::{DATA_LABEL, names},
};

use crate::{
    engine::Container,
    env::Env,
    error::{Result, ignore_not_found},
    keys::endpoint_key,
    labels::{
        names::{Labels, MAX_LABEL_VALUE, ServiceSpec},
        shared_names::{claim_labels, other_names, replace_claim_labels},
    },
    notes::Note,
    services::{
        catalog::{find, is_docker_managed, is_idle},
        data::Data,
        endpoint::ContainerEndpoint,
        usage::listed_as,
    },
};

/// Sets the claims of a container's endpoints if one of them has yet to join its service, or if the sync `is_full`.
pub(crate) async fn collect(
    env: &Env,
    (container, data): (&Container, Option<&Data>),
    endpoints: &mut [ContainerEndpoint],
    is_full: bool,
) -> Result<()> {
    let spec = env.state.host_projects().service_spec(&container.name, &container.config.labels);
    let Some(spec) = spec else { return Ok(()) };
    let needs_claims = endpoints.iter().any(|it| is_full || it.current_service(&spec).is_none());
    let host = &*env.local_node().await?.id;
    let data = data.filter(|it| it.is_lasting()).map(|it| (host, &it.sources));
    for on in container.network_settings.networks.values() {
        let key = endpoint_key(&on.endpoint_id);
        if let Some(attached) = endpoints.iter_mut().find(|it| it.key == key) {
            if needs_claims {
                attached.claims = claim_labels((container, &spec), on, data);
            }
            let (_, surplus) = other_names((container, &spec), on);
            attached.notes.extend(surplus.first().map(|first| {
                Note::warning(format!(
                    "{} of the container's aliases, starting with {first}, aren't reserved for its project, because a \
                     service reserves at most {MAX_LABEL_VALUE} bytes of names. Another project with the same alias \
                     would share it",
                    surplus.len()
                ))
            }));
        }
    }
    Ok(())
}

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

/// Adds the labels to the services that a container joined under an older release, or in a sync that failed.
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

/// Whether a service without containers must stay, because its name would otherwise move to another service's data.
pub(crate) fn keeps_name_with_data(service: &Service, all: &[Service]) -> bool {
    let mut conflicts = all.iter().filter(|it| has_data(it)).flat_map(|it| &it.conflicts);
    has_data(service) && conflicts.any(|it| it.with == service.id)
}

/// Returns a note if a service without containers must stay, because the remaining containers of its project would
/// otherwise reach a service outside the project. `has_containers` must count stopped containers too.
pub(crate) fn keeps_name_in_project(
    service: &Service,
    all: &[Service],
    projects: &Projects,
    has_containers: impl Fn(&Service) -> bool,
) -> Option<Note> {
    let (project, mut names) = (project_of(service)?, dns_names(service));
    let files = || projects.participants.iter().filter(|it| it.record.project == project);
    let mut listed = files().flat_map(|it| it.record.services.keys());
    if files().next().is_some() && !listed.any(|it| names.contains(&it.to_ascii_lowercase())) {
        return None;
    }
    let (mut own, others): (Vec<_>, Vec<_>) =
        all.iter().partition(|it| project_of(it) == Some(project));
    own.retain(|it| has_containers(it));
    for name in own.iter().flat_map(|it| dns_names(it)) {
        names.remove(&name);
    }
    let reachable = others.iter().filter(|it| own.iter().any(|own| own.network == it.network));
    let mut rivals =
        reachable.filter(|it| !is_docker_managed(it) || has_data(it) || has_containers(it));
    let (rival, name) =
        rivals.find_map(|it| Some((&it.name, (&dns_names(it) & &names).pop_first()?)))?;
    Some(Note::warning(format!(
        "service {} has no containers, but keeps the name {name} in project {project}, whose containers would \
         otherwise reach service {rival}. If you no longer need the service, free the name with \
         `netdbctl service rm {}`, which deletes no volume",
        service.name,
        shell_word(&service.name)
    )))
}

fn project_of(service: &Service) -> Option<&str> {
    let Service { name, labels, .. } = service;
    names::compose_project(listed_as(name, labels), labels).filter(|_| is_docker_managed(service))
}

/// The lower-case names that a service claims.
fn dns_names(Service { name, labels, .. }: &Service) -> BTreeSet<String> {
    names::claimed(name, labels).map(|(name, _)| name).collect()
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
    use netnode_api::{
        compose::{OnHost, Participation},
        values::OTHER_NAMES_LABEL,
    };
    use serde_json::json;

    use super::*;

    /// A service `PROJECT_ALIAS` on the network `shared`, whose ID is its name. `winner` is the service that has its alias.
    fn service(name: &str, has_data: bool, winner: Option<&str>) -> Service {
        let mut labels =
            json!({ "netnode.docker": "yes", "netnode.aliases": name.split('_').next_back() });
        if has_data {
            labels[DATA_LABEL] = "yes".into();
        }
        let conflicts = Vec::from_iter(winner.map(|it| json!({ "claim": "", "with": it })));
        let service = json!({
            "id": name, "name": name, "network": "shared", "mode": "vip", "vips": [], "ports": [], "labels": labels,
            "prefer_local": false, "external_traffic": "cluster", "created_us": 0, "conflicts": conflicts,
            "closed": [], "hindered": [], "state": { "state": "ready" },
        });
        serde_json::from_value(service).unwrap()
    }

    #[test]
    fn a_name_stays_for_all_clients_only_if_both_services_have_data() {
        for (first, second) in [(true, true), (true, false), (false, true)] {
            let all = [service("one_db", first, None), service("two_db", second, Some("one_db"))];
            assert_eq!(keeps_name_with_data(&all[0], &all), first && second);
            assert!(!keeps_name_with_data(&all[1], &all));
        }
    }

    #[test]
    fn a_removed_service_stays_while_its_projects_containers_would_reach_another_project() {
        let stays = |private: &str, with_containers: &str, in_file: Option<&str>| {
            let mut all =
                ["one_db", "one_app", "one_sql", "two_db"].map(|it| service(it, false, None));
            all[2].labels.insert(OTHER_NAMES_LABEL.into(), "db".into());
            for it in all.iter_mut().filter(|it| it.name == private) {
                it.network = "private".into();
            }
            let file = in_file.map(|it| {
                let services = [(it.to_owned(), String::new())].into();
                let record =
                    Participation { project: "one".into(), services, ..Default::default() };
                OnHost { record, ..OnHost::default() }
            });
            let projects = Projects { participants: Vec::from_iter(file), ..Projects::default() };
            let has_containers = |it: &Service| with_containers.contains(&it.name);
            keeps_name_in_project(&all[0], &all, &projects, has_containers)
        };
        let note = stays("", "one_app two_db", None).unwrap();
        assert!(!note.is_fault && note.what.contains("`netdbctl service rm one_db`"));
        for (case, private, with_containers, in_file, expected) in [
            ("on a private network", "one_db", "one_app two_db", None, true),
            ("still in the file", "", "one_app two_db", Some("db"), true),
            ("deleted from the file", "", "one_app two_db", Some("app"), false),
            ("the project is down", "", "two_db", None, false),
            ("the rival is removed", "", "one_app", None, false),
            ("the rival is out of reach", "two_db", "one_app two_db", None, false),
            ("another own service has the name", "", "one_app one_sql two_db", None, false),
        ] {
            assert_eq!(stays(private, with_containers, in_file).is_some(), expected, "{case}");
        }
    }
}
