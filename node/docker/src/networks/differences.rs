//! Finds Docker networks that differ from their cluster network, or that collide with its name or subnet.

use std::time::Duration;

use ipnet::IpNet;
use netnode_api::{
    compose::{PROJECT_LABEL, Projects, shell_word},
    networks::Network,
};
use netnode_lifecycle::{
    docker::{self, EngineNetwork, is_cluster_wide, wanted_name},
    stored::{Role, StoredNetwork},
};
use tokio::time::timeout;

use crate::{
    Config, Note,
    engine::{Engine, GATEWAY_NETWORK},
    labels::policy::ignored_network_labels,
    networks::same_subnet,
    state::StoredState,
};

const LIST_TIMEOUT: Duration = Duration::from_secs(3);

/// A mismatch between a Docker network and its cluster network.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Difference {
    /// The network's name in Docker.
    pub name: String,
    /// The network's name in the cluster.
    pub network: String,
    /// The differences, each as `OPTION is VALUE, not VALUE`.
    pub what: Vec<String>,
    /// Whether local containers attach to the cluster network despite the mismatch. Otherwise they are
    /// rejected.
    pub is_used: bool,
}

/// Lists the Docker networks that differ from their cluster networks, and describes other problems of networks.
///
/// # Errors
/// Docker doesn't list its networks. The text says why.
pub async fn check_networks(
    config: &Config,
    cluster: &[Network],
    projects: &Projects,
) -> Result<(Vec<Difference>, Vec<Note>), String> {
    let engine = Engine::new(&config.engine);
    let listed = timeout(LIST_TIMEOUT, engine.networks()).await;
    let all = listed.map_err(|_| "Docker did not respond")?.map_err(|error| error.to_string())?;
    let (driver, stored) = (config.driver(), StoredState::read(&config.state).unwrap_or_default());
    let (mut differences, mut notes) = (Vec::new(), Vec::new());
    for listed @ EngineNetwork { id, spec, driver: actual, .. } in &all {
        let (name, wanted) = (spec.name.clone(), wanted_name(spec));
        let known = stored.docker.networks.get(id);
        let id = known.and_then(StoredNetwork::cluster_id);
        let network = cluster.iter().find(|it| id.map_or(it.name == wanted, |id| *id == it.id));
        if *actual != driver {
            notes.extend(network.and_then(|it| namesake(&name, actual, it, projects)));
            continue;
        }
        notes.extend(ignored_network_labels(&name, &spec.labels).map(Note::fault));
        let Some(network) = network else { continue };
        notes.extend(same_subnet::shared_pool_note(&stored.docker, listed, network));
        let is_fault = !network.internal && known.is_none_or(|it| it.role == Role::Own);
        notes.extend(gateway_overlap(&all, network).map(|what| Note { what, is_fault }));
        let (what, network) = (docker::differences(spec, network, &driver), network.name.clone());
        if network != wanted {
            notes.push(Note::fault(format!(
                "Docker network {name} was joined to cluster network {network} because it has the same subnet, so their \
                 containers share names and reach each other. Give {name} another subnet, or the driver option \
                 `netnode.network={network}` if that is intended. {}",
                recreation_steps(&name)
            )));
        } else if !what.is_empty() {
            differences.push(Difference { name, network, what, is_used: id.is_some() });
        }
    }
    Ok((differences, notes))
}

/// Reports a network of another driver that has the name of a cluster network. Swarm has its own `ingress`.
fn namesake(name: &str, driver: &str, network: &Network, projects: &Projects) -> Option<Note> {
    let has_project = network.labels.contains_key(PROJECT_LABEL);
    let advice = if has_project {
        "run `netdbctl compose` in the project's directory, which prints the steps".to_owned()
    } else {
        format!("give it netnode's `driver` and `ipam` settings. {}", recreation_steps(name))
    };
    let what = format!(
        "Docker network {name} uses the {driver} driver on this host, so its containers cannot reach the cluster network \
         with the same name. If the two are unrelated, you can rename either. To connect them, {advice}"
    );
    let is_fault = !has_project || projects.takes_part(&network.id);
    (is_cluster_wide(network) && name != "ingress").then_some(Note { what, is_fault })
}

/// Unlike `docker compose down`, these steps keep anonymous volumes attached.
fn recreation_steps(name: &str) -> String {
    format!(
        "Then stop its containers, run `docker network rm {}`, and repeat your `docker compose up` command with \
         `--force-recreate`",
        shell_word(name)
    )
}

/// Such a network is not refused, because containers that have another gateway can use it.
fn gateway_overlap(all: &[EngineNetwork], network: &Network) -> Option<String> {
    let pools = &all.iter().find(|it| it.spec.name == GATEWAY_NETWORK)?.spec.ipam.config;
    let overlaps = |own: &IpNet| network.prefixes().any(|it| it.contains(own) || own.contains(&it));
    let subnet = pools.iter().filter_map(|it| it.subnet.parse().ok()).find(overlaps)?;
    Some(format!(
        "network {} overlaps {subnet} of {GATEWAY_NETWORK}, which Docker uses for outbound traffic, so containers that need \
         both cannot start on this host. Give the network another subnet, or move the bridge: stop the containers on \
         netnode's networks on this host, choose an unused SUBNET, and run `docker network rm {GATEWAY_NETWORK} && docker \
         network create --subnet SUBNET --ipv6=false -o com.docker.network.bridge.name={GATEWAY_NETWORK} \
         -o com.docker.network.bridge.enable_icc=false {GATEWAY_NETWORK}`",
        network.name
    ))
}
