//! The container fields that the read-only Docker API exposes. The environment, the command and the mounts are never
//! among them.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
    time::{SystemTime, UNIX_EPOCH},
};

use serde::{Deserialize, Serialize};

use crate::{
    engine::{self, ListedPort},
    labels::names,
};

/// The maximum number of entries in [`Description::ports`]. Proxies use the lowest port, and a range can have
/// thousands.
const MAX_PORTS: usize = 256;
/// The prefixes of the labels that make a container visible on other hosts.
const SHARED_PREFIXES: [&str; 3] = ["traefik.", "caddy", "prometheus"];

/// The properties of a container, such as its name, state and labels, that don't depend on which host it is viewed
/// from.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Description {
    /// Docker's name, without a leading slash.
    pub name: String,
    pub(super) image: String,
    /// An RFC 3339 timestamp.
    pub(super) created: String,
    pub(super) status: String,
    /// Empty if the container has no health check.
    pub(super) health: String,
    /// Whether the container has been sent its stop signal.
    pub(super) is_stopping: bool,
    /// The exposed ports, each with its protocol.
    pub(super) ports: BTreeSet<(u16, String)>,
    /// All of the container's labels. None can be left out, because a proxy may be configured to exclude containers by
    /// any label.
    pub(crate) labels: BTreeMap<String, String>,
    /// If the container's Compose project belongs to its host, the project's name in the cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) host_project: Option<String>,
}

/// The networks, addresses and published ports through which a proxy on this host can reach a container.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Placement {
    /// Docker's network mode.
    pub mode: String,
    /// The networks by their names in this host's Docker.
    pub networks: BTreeMap<String, Attachment>,
    /// The ports that Docker has published.
    pub(crate) bindings: Vec<ListedPort>,
}

/// A container's attachment to one network.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attachment {
    /// The network's ID in this host's Docker.
    pub network_id: String,
    /// The network's name in lower case, if the container is local.
    pub network_name: String,
    /// The key of a local container's endpoint, if netnode manages the network.
    pub endpoint_key: Option<String>,
    /// The container's DNS names, if Docker manages the network.
    pub names: BTreeSet<String>,
    /// Empty unless the container is running.
    pub addresses: Vec<IpAddr>,
    /// Whether the network is internal. This is known only if the container is also on one of netnode's networks.
    #[serde(default)]
    pub is_internal: bool,
}

/// A container on this host or on another host of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Container {
    /// Docker's ID.
    pub id: String,
    /// The name of the container's host.
    pub host: Arc<str>,
    /// Whether the container is on this host.
    pub is_local: bool,
    /// Whether the container's host may be down.
    pub is_suspected: bool,
    /// The name, state and labels.
    pub description: Arc<Description>,
    /// The networks and addresses.
    pub placement: Arc<Placement>,
}

impl Description {
    pub(crate) fn new(
        container: &engine::Container,
        is_stopping: bool,
        host_project: Option<String>,
    ) -> Self {
        let engine::Container { config, state, network_settings, .. } = container;
        let exposed = config.exposed_ports.keys().filter(|_| state.running);
        let ports = exposed.chain(network_settings.ports.keys()).filter_map(|port| {
            let (number, protocol) = port.split_once('/')?;
            Some((number.parse().ok()?, protocol.to_owned()))
        });
        let health = state.health.as_ref().filter(|it| it.status != "none");
        Self {
            name: container.name.trim_start_matches('/').to_owned(),
            image: config.image.clone(),
            created: container.created.clone(),
            status: state.status.clone(),
            health: health.map_or_default(|it| it.status.clone()),
            is_stopping,
            ports: ports.collect::<BTreeSet<_>>().into_iter().take(MAX_PORTS).collect(),
            labels: config.labels.clone(),
            host_project,
        }
    }

    /// Whether a container on another host is known to belong to another project.
    pub fn is_unrelated_to(&self, other: &Self) -> bool {
        self.host_project != other.host_project
    }

    /// Whether the container has a label for a proxy or for Prometheus.
    pub fn is_labelled(&self) -> bool {
        let has_prefix = |key: &str, prefix: &str| {
            key.get(..prefix.len()).is_some_and(|start| start.eq_ignore_ascii_case(prefix))
        };
        self.labels.keys().any(|key| SHARED_PREFIXES.iter().any(|prefix| has_prefix(key, prefix)))
    }

    /// Whether `compose run` created the container. It has its service's labels, but usually runs another command.
    pub fn is_one_off(&self) -> bool {
        names::is_one_off(&self.labels)
    }

    /// Whether `docker ps` lists the container without `--all`.
    pub fn is_up(&self) -> bool {
        matches!(self.status.as_str(), "running" | "paused" | "restarting")
    }

    pub(crate) fn is_running(&self) -> bool {
        self.status == "running"
    }

    /// Whether a proxy sends requests to the container.
    pub(super) fn is_ready(&self) -> bool {
        self.is_running() && matches!(self.health.as_str(), "" | "healthy")
    }

    pub(super) fn created_at(&self) -> SystemTime {
        humantime::parse_rfc3339(&self.created).unwrap_or(UNIX_EPOCH)
    }
}

impl Placement {
    /// The placement of another host's container, which has no published ports here.
    pub fn remote(networks: BTreeMap<String, Attachment>) -> Self {
        let mode = networks.keys().next().cloned().unwrap_or_default();
        Self { mode, networks, bindings: Vec::new() }
    }

    /// The host ports on which Docker publishes a port of the container.
    pub(super) fn bindings_of(&self, port: u16, protocol: &str) -> Vec<&ListedPort> {
        self.bindings
            .iter()
            .filter(|it| it.private_port == port && it.protocol == protocol)
            .collect()
    }

    /// Each address, with the name of its network.
    pub(super) fn addresses(&self) -> impl Iterator<Item = (&String, IpAddr)> {
        self.networks.iter().flat_map(|(name, on)| on.addresses.iter().map(move |at| (name, *at)))
    }
}

impl Container {
    /// Whether the container may stop answering at any moment, because it is stopping or its host may be down.
    pub(super) fn is_doubtful(&self) -> bool {
        self.is_suspected || self.description.is_stopping
    }
}
