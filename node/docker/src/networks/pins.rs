//! Decides which container may have an address that is pinned to a placed service, and reports a service that runs
//! without its address.
//!
//! Docker doesn't say for which container it requests an address. The candidates are the containers that are configured
//! with the address and don't have it yet. Among several, the starting container is the one that Docker can't inspect,
//! because it holds that container's lock.

use std::{net::IpAddr, time::Duration};

use futures_util::{StreamExt, stream::FuturesUnordered};
use ipnet::IpNet;
use netnode_api::compose::{Pin, shell_word};
use netnode_lifecycle::stored::StoredNetwork;
use tokio::time::{Instant, timeout_at};

use crate::{
    engine::{ContainerNetwork, ContainerSummary},
    env::Env,
    error::Result,
    labels::names::{compose_project, compose_service, is_one_off},
    notes::Note,
};

/// How long to try to identify the container. Docker abandons its request after 30 s.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of candidates that are inspected. The service's own containers come first.
const MAX_CANDIDATES: usize = 64;

/// The kind of container that requests a pinned address. In case of doubt, the first kind applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Requester {
    /// A container of the service.
    Service,
    /// A container of `docker compose run` or of a `pre_start` hook, which must leave the address to the service.
    OneOff,
    /// Any other container, such as one of `docker run --ip`.
    Other,
}

/// Identifies the container that requests `address` from `pool`.
pub(super) async fn requester(env: &Env, pin: &Pin, pool: IpNet, address: IpAddr) -> Requester {
    // A starting engine restarts containers before it serves its API. They have run with this address before. A
    // request to the engine would only time out, and delay each of them.
    if !env.inventory.read().is_connected() {
        return Requester::Service;
    }
    let deadline = Instant::now() + LOOKUP_TIMEOUT;
    let Ok(Ok(containers)) = timeout_at(deadline, env.engine.containers()).await else {
        return Requester::Service;
    };
    let mut left = candidates(&containers, pin, pool, address);
    let mut inspections = FuturesUnordered::new();
    for (_, id) in left.clone() {
        inspections.push(async move {
            // A container that has been removed in the meantime is not starting either.
            let _ = env.engine.container(&id).await;
            id
        });
    }
    while left.first().map(|it| it.0) != left.last().map(|it| it.0)
        && let Ok(Some(idle)) = timeout_at(deadline, inspections.next()).await
    {
        left.retain(|(_, id)| *id != idle);
    }
    left.first().map_or(Requester::Other, |it| it.0)
}

/// The IDs of the containers that may be requesting `address`, sorted by kind.
fn candidates(
    containers: &[ContainerSummary],
    pin: &Pin,
    pool: IpNet,
    address: IpAddr,
) -> Vec<(Requester, String)> {
    let mut found = Vec::new();
    for container in containers {
        let (kind, networks) = (kind_of(container, pin), &container.network_settings.networks);
        let is_attached = container.is_running()
            && networks.values().flat_map(ContainerNetwork::addresses).any(|it| pool.contains(&it));
        // The list doesn't show a network that is being connected to a running container.
        let may_ask =
            kind == Requester::Service || networks.values().any(|it| it.asks_for(address));
        if may_ask && !is_attached {
            found.push((kind, container.id.clone()));
        }
    }
    found.sort_by_key(|it| it.0);
    found.truncate(MAX_CANDIDATES);
    found
}

pub(super) fn kind_of(ContainerSummary { labels, .. }: &ContainerSummary, pin: &Pin) -> Requester {
    if compose_project(labels).zip(compose_service(labels)) != Some((&pin.project, &pin.service)) {
        Requester::Other
    } else if is_one_off(labels) {
        Requester::OneOff
    } else {
        Requester::Service
    }
}

/// Reports the services that are running without their pinned addresses.
pub(crate) async fn notes(env: &Env, containers: &[ContainerSummary]) -> Result<Vec<Note>> {
    if !env.state.networks().networks.values().any(StoredNetwork::has_project) {
        return Ok(Vec::new());
    }
    let projects = env.node.projects().await?;
    let notes = projects.own_pins().filter_map(|pin| {
        let is_on_network = |id: &str| {
            env.state
                .network(id)
                .is_some_and(|it| it.cluster_id().is_some_and(|it| *it == pin.network))
        };
        unused_pin_note(pin, containers, is_on_network)
    });
    Ok(notes.collect())
}

fn unused_pin_note(
    pin: &Pin,
    containers: &[ContainerSummary],
    is_on_network: impl Fn(&str) -> bool,
) -> Option<Note> {
    let running = containers.iter().filter(|it| it.is_running());
    let attached: Vec<_> = running
        .filter(|it| kind_of(it, pin) == Requester::Service)
        .filter_map(|it| {
            let mut networks = it.network_settings.networks.values();
            Some((it.name(), networks.find(|on| is_on_network(&on.network_id))?))
        })
        .collect();
    let is_used = |address| attached.iter().any(|(_, on)| on.addresses().contains(address));
    let ((name, on), unused) = (attached.first()?, pin.chosen.iter().find(|it| !is_used(*it))?);
    let remedy = if on.asks_for(*unused) {
        format!(
            "Stop any container that `netdbctl find {unused}` shows, and run `docker restart {}`",
            shell_word(name)
        )
    } else {
        // An updater that drops the address keeps Compose's labels, so a plain `up` would see no change.
        format!(
            "Run `docker compose up -d --force-recreate {}` with the file that `netdbctl compose place` wrote",
            shell_word(&pin.service)
        )
    };
    let what = format!(
        "the container doesn't have the address {unused}, which is pinned to its service, so its address will change \
         again. {remedy}"
    );
    Some(Note::warning(what).about(&format!("container {name}")))
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use serde_json::json;

    use super::*;

    const PINNED: &str = "10.0.0.2";

    fn pin() -> Pin {
        let chosen = [PINNED.parse().unwrap()].into();
        Pin { project: "shop".into(), service: "db".into(), chosen, ..Pin::default() }
    }

    /// A container that is running if it `has` an address.
    fn container(service: &str, is_one_off: bool, asks: &str, has: &str) -> ContainerSummary {
        let container = json!({
            "Id": service, "State": if has.is_empty() { "exited" } else { "running" },
            "Labels": {
                "com.docker.compose.project": "shop", "com.docker.compose.service": service,
                "com.docker.compose.container-number": "1", "com.docker.compose.config-hash": "1",
                "com.docker.compose.oneoff": if is_one_off { "True" } else { "False" },
            },
            "NetworkSettings": { "Networks": { "n": { "IPAddress": has, "IPAMConfig": { "IPv4Address": asks } } } },
        });
        serde_json::from_value(container).unwrap()
    }

    #[test]
    fn only_unattached_containers_that_ask_for_a_pin_are_candidates() {
        let kinds = |all: &[ContainerSummary]| {
            let found =
                candidates(all, &pin(), "10.0.0.0/24".parse().unwrap(), PINNED.parse().unwrap());
            found.into_iter().map(|it| it.0).collect::<Vec<_>>()
        };
        let mut all = vec![
            container("web", false, PINNED, ""),
            container("web", false, "10.0.0.3", ""),
            container("db", true, PINNED, ""),
            container("db", true, PINNED, "10.0.0.4"),
            container("db", false, PINNED, PINNED),
            container("db", false, PINNED, ""),
        ];
        assert_eq!(kinds(&all), [Requester::Service, Requester::OneOff, Requester::Other]);
        all.splice(..0, vec![container("db", true, PINNED, ""); MAX_CANDIDATES]);
        assert_eq!((kinds(&all).len(), kinds(&all)[0]), (MAX_CANDIDATES, Requester::Service));
    }

    #[tokio::test]
    async fn a_request_does_not_wait_for_an_engine_that_is_starting() {
        let (_folder, config) = crate::tests::host();
        let _silent_engine = tokio::net::UnixListener::bind(&config.engine).unwrap();
        let (env, pool) = (Env::new(config), "10.0.0.0/24".parse().unwrap());
        let found = requester(&env, &pin(), pool, PINNED.parse().unwrap()).now_or_never();
        assert_eq!(found, Some(Requester::Service));
    }

    #[test]
    fn a_service_that_runs_without_its_pin_is_reported() {
        let note =
            |all: &[ContainerSummary]| unused_pin_note(&pin(), all, |_| true).map(|it| it.what);
        let second = container("db", false, PINNED, "10.0.0.4");
        assert_eq!(note(&[second.clone(), container("db", false, PINNED, PINNED)]), None);
        assert_eq!(note(&[container("db", true, PINNED, "10.0.0.4")]), None);
        assert!(note(&[second]).unwrap().contains("`docker restart db`"));
        assert!(
            note(&[container("db", false, "", "10.0.0.4")])
                .unwrap()
                .contains("--force-recreate db`")
        );
    }
}
