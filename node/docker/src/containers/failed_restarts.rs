//! Finds the containers that Docker failed to restart because of netnode.
//!
//! Docker abandons a restart policy after one failed start. This module must never start such a container, because
//! the user may have moved it to another host meanwhile.

use std::{convert::Infallible, time::Duration};

use netnode_api::doctor::{Cause, Finding, Place};
use netnode_lifecycle::stored::StoredNetworks;
use tokio::time::{sleep, timeout};

use crate::{
    Config,
    engine::Engine,
    env::Env,
    error::{Result, if_found},
    state::StoredState,
};

/// The time allowed for the whole search. Inspecting a container blocks while that container starts.
const TIMEOUT: Duration = Duration::from_secs(3);
/// The parts of Docker's errors that indicate a failed request to a network or IPAM plugin, or that the
/// plugin's interface is missing.
const PLUGIN_ERRORS: [&str; 5] =
    ["remote: ", "Plugin.Activate", "NetworkDriver.", "IpamDriver.", "failed to add interface"];
/// The parts of Docker's errors that recur until Docker restarts. They appear if Docker has failed to load the
/// plugin, and so has no driver or couldn't delete an endpoint.
const LASTING_ERRORS: [&str; 2] = ["could not resolve", "already exists in network"];

#[derive(Default)]
struct Failures {
    /// The containers' names, in an order in which they can be started.
    names: Vec<String>,
    needs_engine_restart: bool,
}

/// Returns one fault for all containers that netnode has kept from restarting.
pub async fn failed_restarts(config: &Config) -> Option<Finding> {
    let stored = StoredState::read(&config.state).unwrap_or_default().docker;
    examine(&Engine::new(&config.engine), &config.driver(), &stored).await
}

/// Logs the fault whenever it changes. Docker sends no event for a failed start, so this function polls.
pub(crate) async fn log(env: &Env) -> Infallible {
    let mut logged = None;
    loop {
        let fault = examine(&env.engine, &env.driver, &env.state.networks()).await;
        if let Some(fault) = fault.as_ref().filter(|_| fault != logged) {
            tracing::warn!("{}", fault.told());
        }
        logged = fault;
        sleep(env.cleanup_period).await;
    }
}

async fn examine(engine: &Engine, driver: &str, stored: &StoredNetworks) -> Option<Finding> {
    let mut failures = Failures::default();
    // Report the containers that were found before an error. Another check reports an unreachable engine.
    let _ = timeout(TIMEOUT, search(engine, driver, stored, &mut failures)).await;
    let Failures { names, needs_engine_restart } = failures;
    let (restart, warning) = if needs_engine_restart {
        (
            "systemctl restart docker && ",
            ". Docker must restart first, which can interrupt all containers",
        )
    } else {
        ("", "")
    };
    let containers = match names.as_slice() {
        [] => return None,
        [name] => format!("container {name}"),
        all => format!("{} containers", all.len()),
    };
    Some(Finding {
        cause: Cause::Container,
        is_fault: true,
        what: format!(
            "Docker failed to restart {containers} because the network was unavailable, and won't try again. \
             Leave out any container that you have moved to another host, and remove it or its restart policy{warning}"
        ),
        command: Some(format!("{restart}docker start {}", names.join(" "))),
        place: Some(Place::Here),
        is_safe: false,
        fixes: Vec::new(),
        network: None,
        container: None,
    })
}

async fn search(
    engine: &Engine,
    driver: &str,
    stored: &StoredNetworks,
    failures: &mut Failures,
) -> Result<()> {
    let (all, mut networks) = (engine.containers().await?, engine.networks().await?);
    networks.retain(|it| it.driver == driver);
    let mut exited: Vec<_> = all.iter().filter(|it| it.has_exited()).collect();
    exited.sort_by_key(|it| (it.namespace_owner(&all).is_some(), it.name()));
    for container in exited {
        let owner = container.namespace_owner(&all);
        let joined = &owner.unwrap_or(container).network_settings.networks;
        let ours: Vec<_> =
            networks.iter().filter(|it| joined.contains_key(&it.spec.name)).collect();
        // `docker start` would fail again on a network that the cluster has refused, which has its own fault.
        let mut known = ours.iter().filter_map(|it| stored.networks.get(&it.id));
        if ours.is_empty() || known.any(|it| it.cluster_id().is_none()) {
            continue;
        }
        let Some(found) = if_found(engine.container(&container.id).await)? else { continue };
        // Docker records the cause only as text.
        let error = &found.state.error;
        let is_our_fault = match owner {
            Some(owner) => {
                (owner.is_running() || failures.names.iter().any(|it| it == owner.name()))
                    && (error.contains(&owner.id) || error.contains("cannot join network"))
            }
            None => ours.iter().any(|it| is_plugin_error(error, driver, &it.spec.name)),
        };
        if is_our_fault && !found.state.running && found.host_config.restart_policy.is_enabled() {
            failures.names.push(container.name().to_owned());
            failures.needs_engine_restart |= LASTING_ERRORS.iter().any(|it| error.contains(it));
        }
    }
    Ok(())
}

fn is_plugin_error(error: &str, driver: &str, network: &str) -> bool {
    let names =
        [format!("\"{driver}\""), format!(" driver {driver}"), format!(" network {network}")];
    names.iter().map(String::as_str).chain(PLUGIN_ERRORS).any(|part| error.contains(part))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_errors_of_the_plugin_or_its_network_are_attributed_to_netnode() {
        let is_ours = |error| is_plugin_error(error, "netnode", "shop");
        assert!(is_ours("failed to create endpoint db on network shop: EOF"));
        assert!(is_ours("Post \"http://plugin.moby.localhost/IpamDriver.RequestAddress\": EOF"));
        assert!(is_ours("remote: invalid configuration"));
        assert!(is_ours("plugin \"netnode\" not found"));
        assert!(is_ours(
            "legacy plugin: Post \"http://plugin.moby.localhost/Plugin.Activate\": EOF"
        ));
        assert!(!is_ours(""));
        assert!(!is_ours("Bind for 0.0.0.0:80 failed: port is already allocated"));
        assert!(!is_ours("error mounting \"/srv/netnode/shop\": no such file or directory"));
    }
}
