//! Request and response types for endpoints, which attach sandboxes to networks.

use std::{net::IpAddr, ops::RangeInclusive};

use ipnet::IpNet;
use netnode_values::{BackendState, Health, published::Published};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::policies::EndpointPolicy;

/// The maximum number of aliases per endpoint.
pub const MAX_ALIASES: usize = 1024;
/// The maximum length of an alias (RFC 1035, section 2.3.4).
pub const MAX_ALIAS_LEN: usize = 253;
/// The maximum length of one dot-separated label in an alias.
pub const MAX_ALIAS_LABEL: usize = 63;

/// Checks that an endpoint or service alias is a valid DNS name.
///
/// # Errors
/// Returns a user-facing message that quotes the alias.
pub fn check_alias(text: &str) -> Result<(), String> {
    let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-');
    let why = if let Some(bad) = text.chars().find(|c| !allowed(*c)) {
        format!("{bad:?} is not allowed; use only letters, digits, '.', '_' and '-'")
    } else if text.is_empty() || text.len() > MAX_ALIAS_LEN {
        format!("a DNS name must be 1 to {MAX_ALIAS_LEN} characters long, not {}", text.len())
    } else if text.starts_with('-') {
        "a DNS name cannot start with '-'".to_owned()
    } else if text.split('.').any(str::is_empty) {
        "an alias cannot have leading, trailing or consecutive dots".to_owned()
    } else if let Some(long) = text.split('.').find(|label| label.len() > MAX_ALIAS_LABEL) {
        let length = long.len();
        format!(
            "each part of a DNS name can be at most {MAX_ALIAS_LABEL} characters long, not {length}"
        )
    } else {
        return Ok(());
    };
    let start: String = text.chars().take(MAX_ALIAS_LEN).collect();
    let more = if start.len() < text.len() { "…" } else { "" };
    Err(format!("invalid alias {start:?}{more}: {why}"))
}

/// A request to attach a container to a network.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[allow(clippy::struct_excessive_bools, reason = "each is an independent option")]
pub struct AttachEndpoint {
    /// The name, ID or ID prefix of the network.
    pub network: String,
    /// The name of the endpoint on the network.
    pub name: String,
    /// Additional DNS names for the endpoint. Up to 1,024 aliases of up to 253 characters each are allowed.
    #[serde(default)]
    pub aliases: Vec<String>,
    /// Static IP addresses, at most one per subnet. Addresses that are not specified are allocated automatically.
    #[serde(default)]
    pub addresses: Vec<String>,
    /// The MAC address of the endpoint. Defaults to a random address.
    #[serde(default)]
    pub mac: Option<String>,
    /// The path of the container's network namespace on this host, or `host` for the host's own namespace.
    pub netns: String,
    /// The name of the interface in the container. Defaults to the next free `ethN`.
    #[serde(default)]
    pub interface: Option<String>,
    /// Host ports to forward to the endpoint, as `[ADDRESS:|INTERFACE:]HOSTPORT:PORT[/tcp|udp|sctp]`. Both ports can be
    /// ranges (`FIRST-LAST`) of the same length.
    #[serde(default)]
    pub published: Vec<String>,
    /// The service to add the endpoint to as a backend. The service does not have to exist yet.
    #[serde(default)]
    pub service: Option<String>,
    /// The name of the backend within its service. Defaults to the endpoint name.
    #[serde(default)]
    pub task: Option<String>,
    /// The load-balancing weight, from 0 to 256. Defaults to 1. A backend with weight 0 receives no new connections.
    #[serde(default)]
    pub weight: Option<u16>,
    /// The gateway priority. Among a container's endpoints with external connectivity, the endpoint with the highest
    /// priority provides the default route. In a tie, the first endpoint is used. Defaults to 0.
    #[serde(default)]
    pub gw_priority: i32,
    /// Move an existing endpoint from another host to this host, keeping its IP addresses, MAC address, aliases and
    /// service. The other host releases the endpoint when it receives the change.
    #[serde(default)]
    pub move_here: bool,
    /// The path of a `resolv.conf` file on this host to point at netnode's resolver. The file is rewritten in place and
    /// restored when the endpoint is detached.
    #[serde(default)]
    pub resolv_conf: Option<String>,
    /// A caller-defined ID for the endpoint, of up to 128 bytes. If an endpoint on this host already has this key, that
    /// endpoint is returned unchanged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// Let the container runtime move the interface into the container, rename it, and configure addresses and routes.
    /// Set `netns` to `host`. The interface stays down in the host's namespace until the runtime moves it and specifies
    /// the container's namespace in a `ChangeEndpoint` request.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub hand_over: bool,
    /// Whether the container runtime reserves the published ports by listening on them. Connections are still forwarded
    /// to the endpoint.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub ports_held: bool,
    /// Bandwidth limits for the endpoint. Limits are not carried over when an endpoint moves to another host.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub bandwidth: Bandwidth,
    /// The endpoint's identity in network policies, and the policy rules that are set on the endpoint itself.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub policy: EndpointPolicy,
    /// Reject the request if `policy` has an invalid rule. By default, such a rule is stored and allows nothing.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub validate_policy: bool,
    /// The IP addresses of the resolvers for the container's external names, in place of the host's resolvers. Only the
    /// first three are used. They are queried from the host, unless they are on one of the container's networks.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub dns_servers: Vec<String>,
}

/// The bandwidth limits of an endpoint, from 1,000 to 100,000,000,000 bits per second. Packets that exceed a limit are
/// dropped.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Bandwidth {
    /// The limit for traffic that the container receives, in bits per second.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ingress_bps: Option<u64>,
    /// The limit for traffic that the container sends, in bits per second.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub egress_bps: Option<u64>,
}

impl Bandwidth {
    /// The range of valid bandwidth limits, in bits per second. The kernel's token bucket overflows at rates not far
    /// above the maximum.
    pub const RATES_BPS: RangeInclusive<u64> = 1_000..=100_000_000_000;
}

/// A request to update an endpoint on this host without detaching it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct ChangeEndpoint {
    /// The new name of the endpoint.
    pub name: Option<String>,
    /// Replaces all aliases of the endpoint. Up to 1,024 aliases of up to 253 characters each are allowed.
    pub aliases: Option<Vec<String>>,
    /// The service to add the endpoint to as a backend. An empty string removes the endpoint from its service.
    pub service: Option<String>,
    /// The name of the backend within its service. Defaults to the endpoint name.
    pub task: Option<String>,
    /// The load-balancing weight, from 0 to 256. Defaults to 1. A backend with weight 0 receives no new connections.
    pub weight: Option<u16>,
    /// The new caller-defined ID of the endpoint.
    pub key: Option<String>,
    /// The path of the container's network namespace, for an endpoint attached with `hand_over`. The request returns
    /// when the interface is up in that namespace, or after 10 seconds. Use `host` when the runtime moves the interface
    /// back; the endpoint keeps its addresses until it is detached.
    pub netns: Option<String>,
    /// Replaces the endpoint's network policy identity and rules. The request returns when this host enforces them.
    /// A policy that exceeds a limit is refused, and the previous policy stays in effect.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub policy: Option<EndpointPolicy>,
    /// Reject the request if `policy` can't be enforced. Set this only while the container is starting, when an error
    /// from this request still prevents the container from running.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub require_enforcement: bool,
    /// For an endpoint attached with `hand_over`, prepares the container before the runtime moves the interface into
    /// it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prepare: Option<PrepareContainer>,
    /// Replaces the host ports that Docker publishes for the container, so that ingress rules apply to their clients.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub docker_ports: Option<DockerPorts>,
}

/// The host ports that Docker publishes for a container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct DockerPorts {
    /// The port mappings, each as `[ADDRESS:]HOSTPORT:PORT[/PROTOCOL]`. Both ports may be ranges.
    pub published: Vec<String>,
    /// Whether Docker publishes no further ports. Until then, Docker's proxy can't connect to a restricted port.
    pub is_complete: bool,
    /// The container's addresses on Docker's own networks, to which the host may forward the packets of other machines.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<IpAddr>,
}

/// What a container needs before its process starts. If its network namespace exists, the request returns when the
/// container is ready. Otherwise, netnode prepares the container as soon as the namespace appears.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct PrepareContainer {
    /// The path of the container's network namespace.
    pub netns: String,
    /// Whether the container will be a backend of published ports.
    #[serde(default)]
    pub publishes: bool,
    /// Whether netnode must provide the IPv6 default route, because the runtime's gateway has none.
    #[serde(default)]
    pub ipv6_gateway: bool,
    /// With `ipv6_gateway`, the runtime's published ports whose outside IPv6 clients must not reach the runtime's proxy,
    /// each as `[ADDRESS:]HOSTPORT:PORT[/PROTOCOL]`. netnode forwards these clients to the container, or refuses them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub guarded_ports: Vec<String>,
    /// If the namespace doesn't exist yet, folders in one of which the runtime opens a file after it has created the
    /// namespace, and before it starts the process. That open waits until netnode receives the container's DNS queries.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub folders: Vec<String>,
}

/// An endpoint, which is a container's attachment to a network.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Endpoint {
    /// The permanent ID of the endpoint, as 32 hexadecimal digits.
    pub id: String,
    /// The name of the endpoint.
    pub name: String,
    /// Additional DNS names for the endpoint.
    pub aliases: Vec<String>,
    /// The ID of the endpoint's network.
    pub network: String,
    /// The name of the endpoint's network, if the network still exists.
    pub network_name: Option<String>,
    /// The path of the container's network namespace, or `host` for the host's own namespace.
    pub netns: String,
    /// The name of the interface in the container.
    pub interface: String,
    /// On a routed network, the name of the interface's peer in the host's network namespace.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_interface: Option<String>,
    /// The IP addresses of the endpoint, in CIDR notation.
    pub addresses: Vec<String>,
    /// The MAC address of the endpoint.
    pub mac: String,
    /// The host ports that are forwarded to the endpoint, as `[ADDRESS:|INTERFACE:]HOSTPORT:PORT/PROTOCOL`.
    pub published: Vec<String>,
    /// The host ports that Docker publishes for the endpoint's container, in the same format.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub docker_ports: Vec<String>,
    /// Whether the endpoint provides the container's default route.
    pub default_route: bool,
    /// The gateway priority. Among a container's endpoints with external connectivity, the endpoint with the highest
    /// priority provides the default route.
    pub gw_priority: i32,
    /// The MTU of the interface in bytes, if known.
    pub mtu: Option<u32>,
    /// The endpoint's backend settings, if it belongs to a service.
    pub backend: Option<Backend>,
    /// The path of the `resolv.conf` file that netnode manages for the container, if any.
    pub resolv_conf: Option<String>,
    /// The state of the endpoint.
    pub state: EndpointState,
    /// Whether the endpoint is reachable or about to become reachable. This is also true for an endpoint whose only
    /// problem is a name conflict.
    #[serde(default)]
    pub works: bool,
    /// The caller-defined ID of the endpoint.
    #[serde(default)]
    pub key: Option<String>,
    /// Whether a container runtime moves and configures the endpoint's interface.
    #[serde(default)]
    pub handed_over: bool,
    /// Connectivity problems between the endpoint and other hosts on its network, with suggested fixes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub degraded: Vec<String>,
    /// The bandwidth limits of the endpoint.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub bandwidth: Bandwidth,
    /// The endpoint's identity in network policies, and its own rules.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub policy: EndpointPolicy,
    /// Warnings about names and labels of the Docker container that were ignored or shortened.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
}

impl Endpoint {
    /// The IP addresses of the endpoint, with the prefix lengths of their subnets.
    pub fn addresses(&self) -> impl Iterator<Item = IpNet> {
        self.addresses.iter().filter_map(|address| address.parse().ok())
    }

    /// Formats the state for display. An endpoint that is ready but lacks a feature is shown as degraded.
    pub fn describe_state(&self) -> String {
        if self.state == EndpointState::Ready && !self.degraded.is_empty() {
            format!("degraded: {}", self.degraded.join("; "))
        } else {
            self.state.to_string()
        }
    }

    /// The ports that netnode publishes for the endpoint, except for mappings that are unknown to this release.
    pub fn published(&self) -> impl Iterator<Item = Published> {
        self.published.iter().filter_map(|port| port.parse().ok())
    }

    /// The ports that Docker publishes for the container, except for mappings that are unknown to this release.
    pub fn docker_ports(&self) -> impl Iterator<Item = Published> {
        self.docker_ports.iter().filter_map(|port| port.parse().ok())
    }
}

/// The settings and state of an endpoint that is a backend of a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "EndpointBackend")]
pub struct Backend {
    /// The service's name.
    pub service: String,
    /// The name of the backend within its service.
    pub task: String,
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

/// A request to change the health or state of a backend.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct ChangeBackend {
    /// The new health: `healthy` or `unhealthy`. An unhealthy backend receives no new connections.
    pub health: Option<String>,
    /// The new state: `ready`, `draining` (existing connections can finish) or `disabled` (existing connections are
    /// dropped).
    pub state: Option<String>,
    /// How long a draining backend keeps its connections before it is disabled, in seconds. Defaults to 300.
    pub grace_s: Option<u64>,
}

/// The state of an endpoint on its host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "state", content = "why", rename_all = "snake_case")]
// The text form.
#[derive(strum::Display)]
pub enum EndpointState {
    /// The endpoint is working.
    #[default]
    #[strum(to_string = "ready")]
    Ready,
    /// The endpoint is not ready yet. `why` contains the reason.
    #[strum(to_string = "pending: {0}")]
    Pending(String),
    /// The endpoint has a conflict, for example over a name, address or port. `why` describes the conflict.
    #[strum(to_string = "conflict: {0}")]
    Conflict(String),
    /// The endpoint has failed. `why` describes the error.
    #[strum(to_string = "error: {0}")]
    Error(String),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alias_must_be_a_valid_dns_name() {
        let label = "a".repeat(MAX_ALIAS_LABEL);
        let longest = format!("{label}.{label}.{label}.{}", &label[2..]);
        for good in ["web", "_sip._tcp.Example.net", "end-", &longest] {
            assert_eq!(check_alias(good), Ok(()), "{good}");
        }
        for (bad, why) in [
            ("", "not 0"),
            (&format!("{longest}a"), "not 254"),
            (&format!("{label}a.b"), "not 64"),
            ("dot.", "consecutive dots"),
            ("-a", "start with"),
            ("*.shop", "'*'"),
            (&"ü".repeat(9000), "'ü'"),
        ] {
            let told = check_alias(bad).unwrap_err();
            assert!(told.contains(why) && told.len() < 700, "{told}");
        }
    }
}
