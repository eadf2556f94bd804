//! The Compose projects that belong to this host, and their names in the cluster. This module does no I/O.
//!
//! A project's name is unique only in one Docker. Hosts therefore share a project only if it has a network of its own, or
//! declares replicas. Any other project's services end with the host's name.

use std::collections::BTreeMap;

use netnode_api::compose::{PROJECT_LABEL, SERVICE_LABEL, host_project};
use netnode_lifecycle::docker::{COMPOSE_PROJECT, EngineNetwork, is_valid_name};
use serde::{Deserialize, Serialize};

use super::names::{
    Labels, ServiceSpec, compose_project, is_replicated, qualified_service, service_spec,
    to_valid_name,
};
use crate::engine::ContainerSummary;

/// For each project, the name that the host had when the project first started.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct HostProjects(pub(crate) BTreeMap<String, String>);

impl HostProjects {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// If a project belongs to this host, its name in the cluster.
    pub(crate) fn name(&self, project: &str) -> Option<String> {
        Some(host_project(project, self.0.get(project)?))
    }

    /// Like [`Self::name`], for the project of a container.
    pub(crate) fn name_of(&self, labels: &Labels) -> Option<String> {
        self.name(compose_project(labels)?)
    }

    /// A container's service in the cluster. A service that gets the host's name keeps `PROJECT_SERVICE` as an alias.
    pub(crate) fn service_spec(&self, name: &str, labels: &Labels) -> Option<ServiceSpec> {
        let mut spec = service_spec(name, labels)?;
        spec.host_project = self.name_of(labels);
        let host = compose_project(labels).and_then(|it| self.0.get(it));
        if let Some((host, short)) = host.zip(qualified_service(labels))
            && !labels.contains_key(SERVICE_LABEL)
        {
            spec.service = to_valid_name(&format!("{short}-{host}"));
            spec.short_name = Some(short).filter(|it| is_valid_name(it));
        }
        Some(spec)
    }
}

/// Whether hosts share a project with these containers. `networks` are Docker's networks with netnode's driver.
pub(crate) fn is_shared(
    project: &str,
    containers: &[ContainerSummary],
    networks: &[EngineNetwork],
) -> bool {
    let is_own = |it: &&EngineNetwork| {
        let mut owners =
            [COMPOSE_PROJECT, PROJECT_LABEL].into_iter().map(|key| it.spec.labels.get(key));
        is_default_network(project, &it.spec.name)
            || owners.any(|it| it.is_some_and(|it| it == project))
    };
    containers.iter().any(|container| {
        let joined = &container.network_settings.networks;
        is_replicated(&container.labels)
            || networks.iter().filter(is_own).any(|it| joined.contains_key(&it.spec.name))
    })
}

/// Whether a network has the name of the project's default network, whoever has created it.
pub(crate) fn is_default_network(project: &str, network: &str) -> bool {
    network.strip_prefix(project) == Some("_default")
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    fn container(network: &str, (label, value): (&str, &str)) -> ContainerSummary {
        let labels = json!({
            COMPOSE_PROJECT: "shop", "com.docker.compose.service": "web",
            "com.docker.compose.oneoff": "False", label: value,
        });
        from_value(json!({ "Labels": labels, "NetworkSettings": { "Networks": { network: {} } } }))
            .unwrap()
    }

    #[test]
    fn a_project_is_shared_if_any_container_is_on_its_own_network_or_declares_replicas() {
        let networks =
            [("proxy", "traefik"), ("shop_proxy", ""), ("backend", "shop"), ("shop_default", "")]
                .map(|(name, owner)| {
                    from_value(json!({ "Name": name, "Labels": { COMPOSE_PROJECT: owner } }))
                        .unwrap()
                });
        for (network, label, expected) in [
            ("proxy", ("", ""), false),
            ("shop_proxy", ("", ""), false),
            ("backend", ("", ""), true),
            ("shop_default", ("", ""), true),
            ("proxy", ("netnode.replicated", "true"), true),
        ] {
            let all = [container("proxy", ("", "")), container(network, label)];
            assert_eq!(is_shared("shop", &all, &networks), expected, "{network} {label:?}");
        }
    }

    #[test]
    fn a_hosts_service_has_the_hosts_name_unless_a_label_names_it() {
        let projects = HostProjects([("shop".into(), "b".into())].into());
        let spec = |label| projects.service_spec("c", &container("proxy", label).labels).unwrap();
        let (plain, named) = (spec(("", "")), spec((SERVICE_LABEL, "wiki")));
        assert_eq!(
            (&*plain.service, plain.short_name.as_deref()),
            ("shop_web-b", Some("shop_web"))
        );
        assert_eq!((&*named.service, named.host_project.as_deref()), ("wiki", Some("shop-b")));
    }
}
