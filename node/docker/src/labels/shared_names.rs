//! Derives the labels from which DNS decides between services that share a name. This module does no I/O.

use std::collections::BTreeSet;

use netnode_api::{
    endpoints::check_alias,
    values::{DATA_ID_LABEL, DATA_LABEL, OTHER_NAMES_LABEL, SERVICE_PROJECT_LABEL},
};
use netnode_lifecycle::docker::hash;

use super::names::{
    Labels, MAX_LABEL_VALUE, SHORT_ID_LEN, ServiceSpec, compose_project, compose_service,
    qualified_service,
};
use crate::engine::{Container, ContainerNetwork};

/// The labels that a container's service needs on one network. Most services need none. If the container has data that
/// outlasts it, `data` has the ID of this host and the paths of the data there.
pub(crate) fn claim_labels(
    (container, spec): (&Container, &ServiceSpec),
    on: &ContainerNetwork,
    data: Option<(&str, &BTreeSet<String>)>,
) -> Labels {
    let (labels, mut claims) = (&container.config.labels, Labels::new());
    if let Some((host, paths)) = data {
        let id = hash(&format!("{host} {paths:?}"));
        claims.insert(DATA_LABEL.to_owned(), "yes".to_owned());
        claims.insert(DATA_ID_LABEL.to_owned(), format!("{id:016x}"));
    }
    let is_renamed = qualified_service(labels).as_ref() != Some(&spec.service);
    let project = spec.host_project.as_ref().or(compose_project(labels));
    let project = project.filter(|it| it.len() <= MAX_LABEL_VALUE);
    if let Some(project) = project.filter(|_| data.is_some() || is_renamed) {
        claims.insert(SERVICE_PROJECT_LABEL.to_owned(), project.clone());
    }
    let (listed, _) = other_names((container, spec), on);
    if !listed.is_empty() {
        claims.insert(OTHER_NAMES_LABEL.to_owned(), listed.join(","));
    }
    claims
}

/// A container's names besides its service's name and alias: those that fit into a label, and the rest.
pub(crate) fn other_names(
    (container, spec): (&Container, &ServiceSpec),
    on: &ContainerNetwork,
) -> (Vec<String>, Vec<String>) {
    let is_known = |name: &String| {
        spec.alias.iter().chain([&spec.service]).any(|it| it.eq_ignore_ascii_case(name))
    };
    let mut room = MAX_LABEL_VALUE + 1;
    let fits =
        |name: &String| room.checked_sub(name.len() + 1).inspect(|left| room = *left).is_some();
    compose_names((container, spec), on).into_iter().filter(|it| !is_known(it)).partition(fits)
}

/// Replaces the labels of this module among a service's `labels`.
pub(crate) fn replace_claim_labels(labels: &mut Labels, claims: &Labels) {
    labels.retain(|key, _| {
        ![DATA_LABEL, DATA_ID_LABEL, OTHER_NAMES_LABEL, SERVICE_PROJECT_LABEL].contains(&&**key)
    });
    labels.extend(claims.clone());
}

/// The lower-case names that a Compose file gives a service's container on one network. Another project can have the
/// same names, unlike the container's ID. It can have the container name that Compose generates only if this project
/// belongs to its host.
pub(crate) fn compose_names(
    (container, spec): (&Container, &ServiceSpec),
    on: &ContainerNetwork,
) -> BTreeSet<String> {
    let labels = &container.config.labels;
    let Some((project, service)) = compose_project(labels).zip(compose_service(labels)) else {
        return BTreeSet::new();
    };
    let prefixes = ['-', '_'].map(|at| format!("{project}{at}{service}{at}").to_ascii_lowercase());
    let is_generated = |name: &str| {
        prefixes.iter().filter_map(|it| name.strip_prefix(it)).any(|it| it.parse::<u32>().is_ok())
    };
    let all = names_on(container, on).chain([service.to_ascii_lowercase()]);
    let can_be_shared = |name: &str| spec.host_project.is_some() || !is_generated(name);
    all.filter(|name| can_be_shared(name) && check_alias(name).is_ok()).collect()
}

/// A container's lower-case names on one network, except for its ID.
pub(crate) fn names_on(
    container: &Container,
    on: &ContainerNetwork,
) -> impl Iterator<Item = String> {
    let all = on.names().into_iter().chain([container.name.trim_start_matches('/').to_owned()]);
    all.filter(|it| container.id.get(..SHORT_ID_LEN) != Some(it)).map(|it| it.to_ascii_lowercase())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::labels::names::service_spec;

    fn claims(container: &Container, on: &ContainerNetwork, data: Option<(&str, &str)>) -> Labels {
        let Some(spec) = service_spec(&container.name, &container.config.labels) else {
            return Labels::new();
        };
        let paths = data.iter().map(|it| it.1.to_owned()).collect();
        claim_labels((container, &spec), on, data.map(|it| (it.0, &paths)))
    }

    #[test]
    fn a_service_gets_labels_only_for_data_a_custom_name_or_additional_container_names() {
        let long = ["a", "b"].map(|it| [it; 100].join("."));
        let custom = ("netnode.service", "store");
        for (name, aliases, has_data, (label, value), expected) in [
            ("shop-db-1", vec![], false, ("", ""), String::new()),
            ("shop_db_2", vec![], false, ("", ""), String::new()),
            ("shop-db-1", vec![], true, ("", ""), "data=yes project=shop".to_owned()),
            ("shop-db-1", vec![], false, custom, "project=shop".to_owned()),
            ("PG", vec!["sql", "a,b"], false, ("", ""), "other-names=pg,sql".to_owned()),
            (
                "pg",
                vec![&*long[0], &*long[1]],
                false,
                ("", ""),
                format!("other-names={},pg", long[0]),
            ),
            ("pg", vec![], true, ("netnode.service", ""), String::new()),
        ] {
            let container: Container = serde_json::from_value(json!({
                "Id": "0123456789abcdef", "Name": format!("/{name}"),
                "Config": { "Labels": {
                    "com.docker.compose.project": "shop", "com.docker.compose.service": "db",
                    "com.docker.compose.oneoff": "False", label: value,
                }},
            }))
            .unwrap();
            let on = json!({ "Aliases": aliases, "DNSNames": [name, "db", "0123456789ab"] });
            let mut labels = claims(
                &container,
                &serde_json::from_value(on).unwrap(),
                has_data.then_some(("a", "/srv/db")),
            );
            assert_eq!(labels.remove(DATA_ID_LABEL).is_some(), labels.contains_key(DATA_LABEL));
            let shown: Vec<_> = labels.iter().map(|(key, it)| format!("{key}={it}")).collect();
            assert_eq!(shown.join(" ").replace("netnode.", ""), expected);
        }
    }

    #[test]
    fn data_is_identified_by_its_host_and_paths_but_not_by_its_project() {
        let id = |project: &str, host, source: &str| {
            let container: Container = serde_json::from_value(json!({
                "Name": "/vault",
                "Config": { "Labels": {
                    "com.docker.compose.project": project, "com.docker.compose.service": "app",
                    "com.docker.compose.oneoff": "False",
                }},
            }))
            .unwrap();
            claims(&container, &ContainerNetwork::default(), Some((host, source)))[DATA_ID_LABEL]
                .clone()
        };
        let first = id("v2", "a", "/srv/vault");
        assert_eq!(id("v3", "a", "/srv/vault"), first);
        assert_ne!(id("v2", "b", "/srv/vault"), first);
        assert_ne!(id("v2", "a", "/srv/other"), first);
    }
}
