//! Looks up the state, networks and published ports of Docker containers for diagnostics.

use std::{collections::BTreeSet, net::IpAddr, time::Duration};

use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use crate::{
    Config,
    engine::{ContainerSummary, Engine},
    names::{SHORT_ID_LEN, compose_service},
};

/// How long the engine may take to list its containers.
const TIMEOUT: Duration = Duration::from_secs(3);

/// A Docker container as shown in diagnostics.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FoundContainer {
    /// The container's name, without Docker's leading slash.
    pub name: String,
    /// Whether the container is running or paused.
    pub is_running: bool,
    /// Whether the container's processes are frozen.
    pub is_paused: bool,
    /// The Docker names of the container's networks, such as `bridge`, `host` or `none`.
    pub networks: Vec<String>,
    /// The name of the container whose network namespace it uses.
    pub shares_network_of: Option<String>,
    /// The ports that Docker publishes, as `[ADDRESS:]PUBLISHED:TARGET/PROTOCOL`.
    pub ports: BTreeSet<String>,
}

/// The container with this name, id or Compose service, preferably a running one. `None` if the engine does not answer.
pub async fn find_container(config: &Config, name: &str) -> Option<FoundContainer> {
    let all = list(config).await;
    let named = all.iter().filter(|it| {
        it.name().eq_ignore_ascii_case(name)
            || compose_service(&it.labels).is_some_and(|service| service.eq_ignore_ascii_case(name))
            || (name.len() >= SHORT_ID_LEN && it.id.starts_with(name))
    });
    named.max_by_key(|it| it.is_running()).map(|it| describe(it, &all))
}

/// The containers that have published ports.
pub async fn publishing_containers(config: &Config) -> Vec<FoundContainer> {
    let all = list(config).await;
    all.iter().map(|it| describe(it, &all)).filter(|it| !it.ports.is_empty()).collect()
}

async fn list(config: &Config) -> Vec<ContainerSummary> {
    let listed = timeout(TIMEOUT, Engine::new(&config.engine).containers()).await;
    listed.ok().and_then(Result::ok).unwrap_or_default()
}

fn describe(container: &ContainerSummary, all: &[ContainerSummary]) -> FoundContainer {
    let owner = container.host_config.network_mode.strip_prefix("container:");
    let name_of =
        |id| all.iter().find(|it| it.id == id).map_or(id, ContainerSummary::name).to_owned();
    let ports = container.ports.iter().filter(|it| it.public_port != 0).map(|it| {
        let address = match it.address.parse().ok().filter(|at: &IpAddr| !at.is_unspecified()) {
            Some(IpAddr::V4(at)) => format!("{at}:"),
            Some(IpAddr::V6(at)) => format!("[{at}]:"),
            None => String::new(),
        };
        format!("{address}{}:{}/{}", it.public_port, it.private_port, it.protocol)
    });
    FoundContainer {
        name: container.name().to_owned(),
        is_running: container.is_running(),
        is_paused: container.is_paused(),
        networks: container.network_settings.networks.keys().cloned().collect(),
        shares_network_of: owner.map(name_of),
        ports: ports.collect(),
    }
}
