//! The JSON objects of the Docker Engine API. Fields that the plugin does not need are ignored.

use std::{collections::BTreeMap, net::IpAddr};

use netnode_api::values::published::{Bind, Front, Published};
use netnode_lifecycle::docker::{EngineNetwork, or_default};
use serde::Deserialize;

/// An entry in Docker's container list. Has fewer details than [`Container`], but is available while the
/// container starts.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct ContainerSummary {
    pub(crate) id: String,
    #[serde(deserialize_with = "or_default")]
    names: Vec<String>,
    #[serde(deserialize_with = "or_default")]
    pub(crate) labels: BTreeMap<String, String>,
    pub(crate) image: String,
    pub(crate) command: String,
    /// The creation time, in seconds since the Unix epoch.
    pub(crate) created: u64,
    state: String,
    #[serde(deserialize_with = "or_default")]
    pub(crate) host_config: HostConfig,
    #[serde(deserialize_with = "or_default")]
    pub(crate) network_settings: NetworkSettings,
    #[serde(deserialize_with = "or_default")]
    pub(crate) mounts: Vec<Mount>,
    #[serde(deserialize_with = "or_default")]
    pub(crate) ports: Vec<ListedPort>,
}

/// Host addresses and ports, by `PORT/PROTOCOL` of the container.
type Bindings = BTreeMap<String, Option<Vec<PortBinding>>>;

/// A port that a container exposes. It is published if it has a public port.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct ListedPort {
    #[serde(rename = "IP")]
    pub(crate) address: String,
    pub(crate) public_port: u16,
    pub(crate) private_port: u16,
    #[serde(rename = "Type")]
    pub(crate) protocol: String,
}

impl ListedPort {
    /// Converts the bindings of an inspected container. Skips those whose host port Docker has yet to choose.
    pub(crate) fn all(bindings: &Bindings) -> impl Iterator<Item = Self> {
        bindings.iter().flat_map(|(port, all)| {
            let (target, protocol) = port.split_once('/').unwrap_or((port, "tcp"));
            all.iter().flatten().filter_map(move |binding| {
                Some(Self {
                    address: binding.host_ip.clone(),
                    public_port: binding.host_port.parse().ok()?,
                    private_port: target.parse().ok()?,
                    protocol: protocol.to_owned(),
                })
            })
        })
    }

    /// The mapping from the host to the container, if the port is published.
    pub(crate) fn mapping(&self) -> Option<Published> {
        let address = self.address.parse().ok().filter(|at: &IpAddr| !at.is_unspecified());
        let (bind, protocol) =
            (address.map_or(Bind::Any, Bind::Address), self.protocol.parse().ok()?);
        let front = Front { bind, protocol, port: self.public_port, count: 1 };
        (self.public_port != 0 && self.private_port != 0)
            .then_some(Published { front, to: self.private_port })
    }
}

/// A volume or bind mount.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Mount {
    #[serde(rename = "Type")]
    pub(crate) kind: String,
    /// The name of a volume.
    pub(crate) name: String,
    pub(crate) driver: String,
    pub(crate) source: String,
    pub(crate) destination: String,
    #[serde(rename = "RW")]
    pub(crate) is_writable: bool,
}

/// The result of inspecting a volume.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Volume {
    /// The options of the volume's driver.
    #[serde(deserialize_with = "or_default")]
    pub(crate) options: BTreeMap<String, String>,
}

impl ContainerSummary {
    /// The container's primary name. Skips the `/OTHER/ALIAS` names that `--link` adds.
    pub(crate) fn name(&self) -> &str {
        let mut names = self.names.iter().map(|name| name.trim_start_matches('/'));
        names.find(|name| !name.contains('/')).unwrap_or(&self.id)
    }

    /// The container whose network namespace this one shares, as with `network_mode: service:NAME`.
    pub(crate) fn namespace_owner<'a>(&self, all: &'a [Self]) -> Option<&'a Self> {
        let owner = self.namespace_owner_name(all)?;
        all.iter().find(|it| it.name() == owner)
    }

    /// The name of the [`Self::namespace_owner`], or its ID if it has been removed.
    pub(crate) fn namespace_owner_name<'a>(&'a self, all: &'a [Self]) -> Option<&'a str> {
        let owner = self.host_config.network_mode.strip_prefix("container:")?;
        Some(all.iter().find(|it| it.id == owner).map_or(owner, Self::name))
    }

    pub(crate) fn is_running(&self) -> bool {
        matches!(self.state.as_str(), "running" | "paused")
    }

    /// Whether the container has never run.
    pub(crate) fn is_new(&self) -> bool {
        self.state == "created"
    }

    /// Whether the container's restart policy is starting it again.
    pub(crate) fn is_restarting(&self) -> bool {
        self.state == "restarting"
    }

    pub(crate) fn has_exited(&self) -> bool {
        self.state == "exited"
    }

    pub(crate) fn is_paused(&self) -> bool {
        self.state == "paused"
    }
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct HostConfig {
    pub(crate) network_mode: String,
    pub(crate) privileged: bool,
    #[serde(deserialize_with = "or_default")]
    pub(crate) dns: Vec<String>,
    /// The ports that Docker publishes, by `PORT/PROTOCOL` of the container.
    #[serde(deserialize_with = "or_default")]
    pub(crate) port_bindings: Bindings,
    /// Whether Docker also publishes the other exposed ports, on host ports of its choice.
    pub(crate) publish_all_ports: bool,
    #[serde(deserialize_with = "or_default")]
    pub(crate) restart_policy: RestartPolicy,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct RestartPolicy {
    name: String,
}

impl RestartPolicy {
    pub(crate) fn is_enabled(&self) -> bool {
        !matches!(self.name.as_str(), "" | "no")
    }

    /// Whether Docker restarts the container even after exit code 0.
    pub(crate) fn is_permanent(&self) -> bool {
        matches!(self.name.as_str(), "always" | "unless-stopped")
    }
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct PortBinding {
    pub(crate) host_ip: String,
    /// The requested host port. It is empty or a range if Docker is to choose a free port.
    pub(crate) host_port: String,
}

/// The result of inspecting a container.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Container {
    pub(crate) id: String,
    pub(crate) name: String,
    /// The container's creation time, as an RFC 3339 timestamp.
    pub(crate) created: String,
    pub(crate) state: ContainerState,
    /// How often the restart policy has restarted the container since the user last started it.
    pub(crate) restart_count: u64,
    pub(crate) config: ContainerConfig,
    #[serde(deserialize_with = "or_default")]
    pub(crate) host_config: HostConfig,
    pub(crate) network_settings: NetworkSettings,
    #[serde(deserialize_with = "or_default")]
    pub(crate) mounts: Vec<Mount>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct ContainerState {
    pub(crate) status: String,
    pub(crate) running: bool,
    pub(crate) paused: bool,
    pub(crate) pid: u32,
    /// The time of the container's latest start, as an RFC 3339 timestamp.
    pub(crate) started_at: String,
    /// The time at which the container last exited, as an RFC 3339 timestamp.
    pub(crate) finished_at: String,
    pub(crate) exit_code: i64,
    /// The reason why the latest start failed, or an empty string.
    pub(crate) error: String,
    pub(crate) health: Option<Health>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Health {
    pub(crate) status: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct ContainerConfig {
    pub(crate) hostname: String,
    pub(crate) image: String,
    /// The ports that the container exposes, with keys of the form `PORT/PROTOCOL`.
    #[serde(deserialize_with = "or_default")]
    pub(crate) exposed_ports: serde_json::Map<String, serde_json::Value>,
    #[serde(deserialize_with = "or_default")]
    pub(crate) labels: BTreeMap<String, String>,
    /// The signal name or number as set by the image or the user; empty if unset.
    #[serde(deserialize_with = "or_default")]
    pub(crate) stop_signal: String,
    /// The time between the stop signal and `SIGKILL`, in seconds. A negative value means no limit.
    pub(crate) stop_timeout: Option<i64>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct NetworkSettings {
    pub(crate) sandbox_key: String,
    #[serde(deserialize_with = "or_default")]
    pub(crate) networks: BTreeMap<String, ContainerNetwork>,
    /// The published ports, including host ports that Docker chose. Docker returns this field only on inspection.
    #[serde(deserialize_with = "or_default")]
    pub(crate) ports: Bindings,
}

impl NetworkSettings {
    /// Whether the container is on a network. Before its first start, Docker knows only what the user typed.
    pub(crate) fn has_network(&self, network: &EngineNetwork) -> bool {
        self.networks.iter().any(|(name, on)| {
            network.id == on.network_id || network.id == *name || network.spec.name == *name
        })
    }
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct ContainerNetwork {
    #[serde(rename = "NetworkID")]
    pub(crate) network_id: String,
    #[serde(rename = "EndpointID")]
    pub(crate) endpoint_id: String,
    #[serde(deserialize_with = "or_default")]
    aliases: Vec<String>,
    /// The container's DNS names on this network. Since Docker 25, its host name appears only here and not among the
    /// aliases.
    #[serde(rename = "DNSNames", deserialize_with = "or_default")]
    dns_names: Vec<String>,
    /// The container's `--link` entries, each as `CONTAINER:ALIAS`.
    #[serde(deserialize_with = "or_default")]
    pub(crate) links: Vec<String>,
    pub(crate) gw_priority: i64,
    #[serde(rename = "IPAddress")]
    address_v4: String,
    #[serde(rename = "GlobalIPv6Address")]
    address_v6: String,
    #[serde(rename = "IPAMConfig", deserialize_with = "or_default")]
    requested: RequestedAddresses,
}

/// The addresses from `--ip` and `--ip6`, or from a Compose file.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct RequestedAddresses {
    #[serde(rename = "IPv4Address")]
    v4: String,
    #[serde(rename = "IPv6Address")]
    v6: String,
}

impl ContainerNetwork {
    pub(crate) fn has_only_ipv6(&self) -> bool {
        self.address_v4.is_empty() && !self.address_v6.is_empty()
    }

    /// Whether the container is configured with this address.
    pub(crate) fn asks_for(&self, address: IpAddr) -> bool {
        [&self.requested.v4, &self.requested.v6].iter().any(|text| text.parse() == Ok(address))
    }

    /// The names that Docker gives the container on this network. A name may appear twice.
    pub(crate) fn names(&self) -> Vec<String> {
        [&self.aliases[..], &self.dns_names].concat()
    }

    pub(crate) fn addresses(&self) -> Vec<IpAddr> {
        [&self.address_v4, &self.address_v6].iter().filter_map(|text| text.parse().ok()).collect()
    }
}

/// A container, network or volume event.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Event {
    #[serde(rename = "Type")]
    pub(crate) kind: String,
    pub(crate) action: String,
    pub(crate) actor: Actor,
    /// Nanoseconds since the Unix epoch.
    #[serde(rename = "timeNano")]
    pub(crate) time_ns: u64,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Actor {
    #[serde(rename = "ID")]
    pub(crate) id: String,
    #[serde(deserialize_with = "or_default")]
    pub(crate) attributes: BTreeMap<String, String>,
}
