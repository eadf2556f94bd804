//! Services: sets of endpoints that are reached by one name.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{endpoints::EndpointState, node::Who, rows::RowState};

/// A service to be created.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CreateService {
    /// Its name, unique in the cluster.
    pub name: String,
    /// Its network: the name, the id, or the start of that.
    pub network: String,
    /// How its name resolves: `vip`, to a virtual address, or `dnsrr`, to the addresses of its backends; `vip` by
    /// default.
    #[serde(default)]
    pub mode: Option<String>,
    /// Virtual addresses that it is to have, at most one of each family; others are chosen.
    #[serde(default)]
    pub vips: Vec<String>,
    /// Ports at which hosts are to have it.
    #[serde(default)]
    pub ports: Vec<PublishedPort>,
    /// Labels.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// Whether a client is to get a backend of its own host, as long as one is ready there.
    #[serde(default)]
    pub prefer_local: bool,
    /// Which backends get what comes by ports in the mode `ingress`: `cluster`, all, or `local`, those of the node that it
    /// comes to; `cluster` if not said.
    #[serde(default)]
    pub external_traffic: Option<String>,
    /// The label, `NAME` or `NAME=VALUE`, of the nodes that are to open its ports in the mode `ingress`; all if not said.
    #[serde(default)]
    pub publish_on: Option<String>,
    /// A port of TCP at which each node is to say by HTTP whether it has backends that take what is new: 200 or 503.
    #[serde(default)]
    pub health_port: Option<u16>,
    /// Further names on its network. They are kept as its label `netnode.aliases`, separated by commas.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub aliases: Vec<String>,
}

/// Changes to a service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct UpdateService {
    /// How its name resolves from now on: `vip` or `dnsrr`.
    #[serde(default)]
    pub mode: Option<String>,
    /// Virtual addresses that it is to have from now on, at most one of each family.
    #[serde(default)]
    pub vips: Vec<String>,
    /// Ports at which hosts are to have it as well.
    #[serde(default)]
    pub publish: Vec<PublishedPort>,
    /// Ports of the backends that no port of the hosts is to lead to any more. The first port of a range stands for all
    /// of it.
    #[serde(default)]
    pub unpublish: Vec<TargetPort>,
    /// Notes that are added, or replaced.
    #[serde(default)]
    pub label: BTreeMap<String, String>,
    /// Notes that go, by name.
    #[serde(default)]
    pub unlabel: Vec<String>,
    /// Whether a client is to get a backend of its own host from now on, as long as one is ready there.
    #[serde(default)]
    pub prefer_local: Option<bool>,
    /// Which backends get what comes by ports in the mode `ingress` from now on: `cluster` or `local`.
    #[serde(default)]
    pub external_traffic: Option<String>,
    /// The label of the nodes that are to open its ports in the mode `ingress` from now on; empty: all.
    #[serde(default)]
    pub publish_on: Option<String>,
    /// The port of TCP at which each node is to say by HTTP whether it has backends that take what is new; 0: none any more.
    #[serde(default)]
    pub health_port: Option<u16>,
}

/// A port of hosts that leads to a service, or a range of such ports.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct PublishedPort {
    /// `tcp` or `udp`.
    #[serde(default = "tcp")]
    pub protocol: String,
    /// The hosts' port.
    pub published: u16,
    /// The backends' port.
    pub target: u16,
    /// `ingress`: each host has it, and it leads to all backends; `host`: those that a backend is on.
    #[serde(default = "ingress")]
    pub mode: String,
    /// Which address of a host has it; all if not said.
    #[serde(default)]
    pub bind: Option<String>,
    /// For a range: the number of its ports, 16,384 at most. `published` and `target` are the first ones.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub count: Option<u16>,
}

/// A port of the backends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct TargetPort {
    /// `tcp` or `udp`.
    #[serde(default = "tcp")]
    pub protocol: String,
    /// The port.
    pub target: u16,
}

fn tcp() -> String {
    "tcp".to_owned()
}

fn ingress() -> String {
    "ingress".to_owned()
}

/// A service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Service {
    /// Names it for ever, 32 hexadecimal digits.
    pub id: String,
    /// Its name.
    pub name: String,
    /// The id of its network.
    pub network: String,
    /// The name of its network, if that still exists.
    pub network_name: Option<String>,
    /// How its name resolves: `vip` or `dnsrr`.
    pub mode: String,
    /// Its virtual addresses.
    pub vips: Vec<String>,
    /// Ports at which hosts have it.
    pub ports: Vec<PublishedPort>,
    /// Labels.
    pub labels: BTreeMap<String, String>,
    /// Whether a client gets a backend of its own host, as long as one is ready there.
    pub prefer_local: bool,
    /// Which backends get what comes by ports in the mode `ingress`: `cluster` or `local`.
    pub external_traffic: String,
    /// The label of the nodes that open its ports in the mode `ingress`; all do if not said.
    pub publish_on: Option<String>,
    /// The port at which each node says by HTTP whether it has backends that take what is new.
    pub health_port: Option<u16>,
    /// When it was created, in microseconds since the Unix epoch.
    pub created_us: u64,
    /// Names, ports and addresses that it claims, but an older service has.
    pub conflicts: Vec<ServiceConflict>,
    /// Ports of the mode `ingress` that are not open on the answering node.
    pub closed: Vec<ClosedPort>,
    /// Number of backends; absent if no node with the rows of its network answers.
    pub backends: Option<BackendCount>,
    /// Backends of the answering node that are not as they should be: one that can't have a port of the service, for
    /// one. How those of other nodes are, these know.
    pub hindered: Vec<Hindered>,
    /// Hosts that its backends on the answering node can't talk to, or not well, and what to do.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub degraded: Vec<String>,
    /// Warnings about its Docker containers: ports that are not open, and different images or commands on different hosts.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
    /// Its state.
    pub state: ServiceState,
}

/// A backend that is not as it should be on its host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Hindered {
    /// The node that it is on.
    pub node: Who,
    /// The name of its endpoint.
    pub endpoint: String,
    /// The state of its node.
    pub state: EndpointState,
}

/// Number of a service's backends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct BackendCount {
    /// Backends that accept new connections.
    pub ready: u64,
    /// All of them.
    pub all: u64,
}

/// A port that a node does not open.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ClosedPort {
    /// The port: `8080:80/tcp`.
    pub port: String,
    /// The reason: an endpoint or a process of its host has it.
    pub why: String,
}

/// An older service has what this one claims.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ServiceConflict {
    /// The claim: `the name web`, `port 8080:80/tcp`.
    pub claim: String,
    /// The id of the service that has it, or what clashes with it.
    pub with: String,
}

/// State of a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "state", content = "why", rename_all = "snake_case")]
pub enum ServiceState {
    /// Somebody serves it, as far as the answering node knows.
    Ready,
    /// Nobody does, and why.
    Pending(String),
    /// With what it clashes.
    Conflict(String),
}

/// A service, and who serves it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ServiceDetail {
    /// The service.
    pub service: Service,
    /// Its backends; not said if those that hold the rows of its network don't answer.
    pub backends: Option<Vec<Backend>>,
}

/// One of those that serve a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Backend {
    /// Its name among the backends.
    pub task: String,
    /// The id of its endpoint.
    pub endpoint: String,
    /// The name of its endpoint.
    pub name: String,
    /// Its addresses, each with the length of its subnet's prefix.
    pub addresses: Vec<String>,
    /// The node that it is on.
    pub node: Who,
    /// The state of that node.
    pub node_state: RowState,
    /// Its share beside the other backends.
    pub weight: u16,
    /// `healthy` or `unhealthy`.
    pub health: String,
    /// `ready`, `draining` or `disabled`.
    pub state: String,
}
