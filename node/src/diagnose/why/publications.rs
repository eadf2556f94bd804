//! Finds the ports that services, endpoints and Docker containers publish.

use std::collections::BTreeSet;

use netdb::NodeId;
use netnode_api::why::Step;
use netnode_docker::FoundContainer;
use netnode_plan::{
    host::publish::Published,
    records::{Protocol, PublishMode, PublishedPort, ServiceRecord},
};

use super::{
    cluster::{Cluster, Container, service_has_name, service_names},
    destination::Destination,
    missing,
};
use crate::diagnose::{Reason, list};

/// A published port and the containers that it forwards to.
pub(super) struct Publication<'a> {
    /// A description of the publisher, such as "service web".
    pub(super) owner: String,
    pub(super) port: Published,
    /// The service and its port, if the port is published on every host through the routing mesh.
    pub(super) mesh: Option<(&'a ServiceRecord, PublishedPort)>,
    /// The publishing host, if the port is open on only one host.
    pub(super) node: Option<NodeId>,
    /// The container behind a port that is open on only one host, unless it is not on a netnode network.
    pub(super) container: Option<&'a Container>,
}

impl<'a> Publication<'a> {
    /// A port that is open only on `node`, and forwards to one container.
    fn on_host(node: NodeId, owner: String, port: Published, to: Option<&'a Container>) -> Self {
        Self { owner, port, mesh: None, node: Some(node), container: to }
    }

    pub(super) fn matches_port(&self, to: &Destination) -> bool {
        let front = &self.port.front;
        to.port.is_none_or(|port| front.protocol == to.protocol && front.offset(port).is_some())
    }
}

/// Returns the ports of all services and containers, optionally filtered by name.
pub(super) fn from_netnode<'a>(
    cluster: &'a Cluster,
    name: Option<&String>,
) -> Vec<Publication<'a>> {
    let named = || cluster.containers.iter().filter(|it| name.is_none_or(|name| it.has_name(name)));
    let mut all = Vec::new();
    for service in &cluster.services {
        let is_meant = name.is_none_or(|name| service_has_name(service, name))
            || named().any(|it| it.service() == Some(service.name.as_str()));
        for &port in service.ports.iter().filter(|it| is_meant && it.mode == PublishMode::Ingress) {
            let (owner, mesh) = (format!("service {}", service.name), Some((service, port)));
            all.push(Publication { owner, port: port.into(), mesh, node: None, container: None });
        }
    }
    for container in named() {
        for port in container.endpoint.published() {
            let owner = format!("container {}", container.endpoint.name);
            all.push(Publication::on_host(container.node, owner, port, Some(container)));
        }
    }
    all.retain(|it| it.port.front.protocol != Protocol::Sctp);
    all
}

/// The ports that Docker publishes for one of its containers.
pub(super) fn from_docker<'a>(
    cluster: &'a Cluster,
    node: NodeId,
    found: &FoundContainer,
) -> Vec<Publication<'a>> {
    let endpoint = cluster.containers.iter().find(|it| it.node == node && it.belongs_to(found));
    let ports = found.ports.iter().cloned();
    let owner = format!("Docker container {}", found.name);
    let publication = |port| Publication::on_host(node, owner.clone(), port, endpoint);
    ports.filter(|it| it.front.protocol != Protocol::Sctp).map(publication).collect()
}

/// Builds the diagnostic step for a name that matches no service, container or host.
pub(super) fn unknown_name_step(cluster: &Cluster, name: &str) -> Step {
    let services = cluster.services.iter().flat_map(service_names);
    let known = cluster.containers.iter().flat_map(|it| it.endpoint.names()).chain(services);
    let advice = missing::most_similar(name, known).map(|it| format!("Did you mean {it}?"));
    let advice = advice.as_deref().unwrap_or("Run `netdbctl service ls` to list the services.");
    let detail = format!("no service, container or host is named {name}");
    Reason::UnknownName.fail("name", detail).with_advice(advice)
}

pub(super) fn unpublished_step(
    cluster: &Cluster,
    to: &Destination,
    is_named: bool,
    all: &[Publication<'_>],
) -> Step {
    let subject = if is_named { to.host.clone() } else { cluster.here() };
    let port = to.port.map_or("any port".to_owned(), |port| format!("port {port}/{}", to.protocol));
    let others: BTreeSet<String> = all.iter().map(|it| it.port.to_string()).collect();
    let advice = if others.is_empty() {
        "Publish the port with `ports:` in Compose, or with `--publish`.".to_owned()
    } else {
        format!(
            "Published ports: {}. External clients must use the first port of each pair.",
            list(others)
        )
    };
    let detail = format!("{subject} doesn't publish {port}");
    Reason::NotPublished.fail("port", detail).with_advice(advice)
}
