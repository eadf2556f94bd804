//! Services: sets of endpoints that are reached by one name.

use std::{collections::BTreeMap, net::IpAddr};

use netnode_values::{BackendState, ExternalTraffic, Health};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{endpoints::EndpointState, node::Who, rows::RowState};

/// A request to create a service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CreateService {
    /// The name of the service, which must be unique in the cluster.
    pub name: String,
    /// The name, ID or ID prefix of the service's network.
    pub network: String,
    /// How the service name resolves: to a virtual IP (`vip`) or to the addresses of the backends (`dnsrr`). Defaults
    /// to `vip`.
    #[serde(default)]
    pub mode: Option<String>,
    /// Static virtual IPs, at most one per address family. Virtual IPs that are not specified are allocated
    /// automatically.
    #[serde(default)]
    pub vips: Vec<String>,
    /// The ports to publish on the hosts.
    #[serde(default)]
    pub ports: Vec<PublishedPort>,
    /// The labels to set on the service.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// Whether to send clients to a backend on their own host when one is ready.
    #[serde(default)]
    pub prefer_local: bool,
    /// Which backends receive traffic from `ingress` ports: all backends (`cluster`), or only the backends on the host
    /// that received the traffic (`local`). Defaults to `cluster`.
    #[serde(default)]
    pub external_traffic: Option<String>,
    /// Publish `ingress` ports only on these hosts, also on their public addresses. The value is a comma-separated list
    /// of host labels (`NAME` or `NAME=VALUE`) and host names (`host=NAME`). Defaults to all hosts.
    #[serde(default)]
    pub publish_on: Option<String>,
    /// A TCP port for HTTP health checks. Each host returns 200 if it has backends that accept new connections, and 503
    /// otherwise.
    #[serde(default)]
    pub health_port: Option<u16>,
    /// Additional DNS names for the service. They are stored as a comma-separated list in the `netnode.aliases` label.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub aliases: Vec<String>,
}

/// A request to update a service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct UpdateService {
    /// How the service name resolves: to a virtual IP (`vip`) or to the addresses of the backends (`dnsrr`).
    pub mode: Option<String>,
    /// The new virtual IPs of the service, at most one per address family.
    pub vips: Vec<String>,
    /// Additional ports to publish on the hosts.
    pub publish: Vec<PublishedPort>,
    /// The target ports to stop publishing. To unpublish a range, specify its first port.
    pub unpublish: Vec<TargetPort>,
    /// The labels to add or replace.
    pub label: BTreeMap<String, String>,
    /// The names of the labels to remove.
    pub unlabel: Vec<String>,
    /// Whether to send clients to a backend on their own host when one is ready.
    pub prefer_local: Option<bool>,
    /// Which backends receive traffic from `ingress` ports: all backends (`cluster`), or only the backends on the host
    /// that received the traffic (`local`).
    pub external_traffic: Option<String>,
    /// Publish `ingress` ports only on these hosts, as when creating a service. An empty string restores the default.
    pub publish_on: Option<String>,
    /// The TCP port on which each host answers HTTP health checks for the service, or 0 to disable them.
    pub health_port: Option<u16>,
}

/// A host port or port range that is forwarded to a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct PublishedPort {
    /// The transport protocol: `tcp` or `udp`.
    #[serde(default = "tcp")]
    pub protocol: String,
    /// The port number on the hosts.
    pub published: u16,
    /// The port number on the backends.
    pub target: u16,
    /// The publish mode. With `ingress`, every host forwards the port through the routing mesh. With `host`, the port
    /// is open only on hosts that run a backend.
    #[serde(default = "ingress")]
    pub mode: String,
    /// The host address to publish the port on. Defaults to all addresses.
    #[serde(default)]
    pub bind: Option<String>,
    /// The number of ports in a range, up to 16,384. The range starts at `published` on the hosts and at `target` on
    /// the backends.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub count: Option<u16>,
}

/// A target port on the backends of a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct TargetPort {
    /// The transport protocol: `tcp` or `udp`.
    #[serde(default = "tcp")]
    pub protocol: String,
    /// The port number on the backends.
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
    /// The permanent ID of the service, as 32 hexadecimal digits.
    pub id: String,
    /// The name of the service.
    pub name: String,
    /// The ID of the service's network.
    pub network: String,
    /// The name of the service's network, if the network still exists.
    pub network_name: Option<String>,
    /// How the service name resolves: to a virtual IP (`vip`) or to the addresses of the backends (`dnsrr`).
    pub mode: String,
    /// The virtual IPs of the service.
    pub vips: Vec<String>,
    /// The published ports of the service.
    pub ports: Vec<PublishedPort>,
    /// The labels of the service.
    pub labels: BTreeMap<String, String>,
    /// Whether clients are sent to a backend on their own host when one is ready.
    pub prefer_local: bool,
    /// Which backends receive traffic from `ingress` ports: all backends (`cluster`), or only the backends on the host
    /// that received the traffic (`local`).
    pub external_traffic: String,
    /// The labels and names of the hosts that publish the `ingress` ports. If not set, all hosts publish them.
    pub publish_on: Option<String>,
    /// The TCP port on which each host answers HTTP health checks for the service.
    pub health_port: Option<u16>,
    /// The creation time of the service, in microseconds since the Unix epoch.
    pub created_us: u64,
    /// The names, ports and addresses of this service that an older service already uses.
    pub conflicts: Vec<ServiceConflict>,
    /// The `ingress` ports that are not open on this host.
    pub closed: Vec<ClosedPort>,
    /// The ports that are open on only some addresses of this host, or on all of them only because they were before an
    /// upgrade.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub limited: Vec<LimitedPort>,
    /// The number of backends, or null if no host on the service's network responded.
    pub backends: Option<BackendCount>,
    /// The backends on this host that have a problem, such as a port conflict. Backends on other hosts are not
    /// included.
    pub hindered: Vec<Hindered>,
    /// Connectivity problems between this host's backends and other hosts, with suggested fixes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub degraded: Vec<String>,
    /// Warnings about the service's Docker containers, such as closed ports, or images or commands that differ between
    /// hosts.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
    /// The state of the service.
    pub state: ServiceState,
}

impl Service {
    /// The virtual IPs of the service.
    pub fn vips(&self) -> impl Iterator<Item = IpAddr> {
        self.vips.iter().filter_map(|vip| vip.parse().ok())
    }

    /// The backends that receive connections from outside, unless the setting is unknown to this release.
    pub fn external_traffic(&self) -> Option<ExternalTraffic> {
        self.external_traffic.parse().ok()
    }
}

/// A backend whose endpoint is not ready.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Hindered {
    /// The host that the backend is on.
    pub node: Who,
    /// The name of the backend's endpoint.
    pub endpoint: String,
    /// The state of the backend's endpoint.
    pub state: EndpointState,
}

/// The number of backends that a service has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct BackendCount {
    /// The number of backends that accept new connections.
    pub ready: u64,
    /// The total number of backends.
    pub all: u64,
}

/// A published port that is not open on this host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ClosedPort {
    /// The port mapping, such as `8080:80/tcp`.
    pub port: String,
    /// The reason why the port is not open, for example because an endpoint or another process uses it.
    pub why: String,
}

/// A published port to which this host applies a limit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LimitedPort {
    /// The port mapping, such as `8080:80/tcp`.
    pub port: String,
    /// Where the port is open and why, and how to change that.
    pub why: String,
    /// Whether the limit concerns an address that this host has now.
    pub is_in_effect: bool,
}

/// A request that concerns a service's ports on one host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct SelectPorts {
    /// The port number on the host. Defaults to all ports of the service.
    pub port: Option<u16>,
}

/// A conflict with an older service over a name, port or address.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ServiceConflict {
    /// The resource that both services use, such as `the name web` or `port 8080:80/tcp`.
    pub claim: String,
    /// The ID of the conflicting service.
    pub with: String,
}

/// The state of a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "state", content = "why", rename_all = "snake_case")]
pub enum ServiceState {
    /// The service is available, according to this host's information.
    Ready,
    /// The service is not available yet. `why` contains the reason.
    Pending(String),
    /// The service has a conflict, for example over a name or port. `why` describes the conflict.
    Conflict(String),
}

/// A service and its backends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ServiceDetail {
    /// The definition and state of the service.
    pub service: Service,
    /// The backends of the service, or null if no host on the service's network responded.
    pub backends: Option<Vec<Backend>>,
}

/// A backend, which is an endpoint that handles connections to a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Backend {
    /// The name of the backend within its service.
    pub task: String,
    /// The ID of the backend's endpoint.
    pub endpoint: String,
    /// The name of the backend's endpoint.
    pub name: String,
    /// The IP addresses of the backend, in CIDR notation.
    pub addresses: Vec<String>,
    /// The host that the backend is on.
    pub node: Who,
    /// The state of the backend's host.
    pub node_state: RowState,
    /// The load-balancing weight of the backend.
    pub weight: u16,
    /// The health of the backend: `healthy` or `unhealthy`.
    pub health: String,
    /// The state of the backend: `ready`, `draining` or `disabled`.
    pub state: String,
}

impl Backend {
    /// The health of the backend, unless it is unknown to this release.
    pub fn health(&self) -> Option<Health> {
        self.health.parse().ok()
    }

    /// The state of the backend, unless it is unknown to this release.
    pub fn state(&self) -> Option<BackendState> {
        self.state.parse().ok()
    }

    /// Whether the backend is healthy and ready, whatever its weight.
    pub fn is_ready(&self) -> bool {
        self.health() == Some(Health::Healthy) && self.state() == Some(BackendState::Ready)
    }
}
