//! Makes `docker_gwbridge` follow Docker's default bind address, and reports the defaults that don't apply.
//!
//! Docker publishes the `ports:` of a plugin's containers on that bridge, and creates it without its own defaults. If a
//! default bind address is set, the plugin therefore creates the bridge first. Otherwise Docker's bridge is already
//! right. This module must never remove or change an existing bridge, because running containers and swarm use it.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

use netnode_api::{
    compose::{
        BIND_ADDRESS_OPTION, BRIDGE_NAME_OPTION, CheckNetwork, DockerDefaults, DockerSetup,
        bind_address, ignored_defaults_warning,
    },
    doctor::{Cause, Finding, Place},
    values::Driver,
};
use netnode_lifecycle::{
    docker::{EngineNetwork, MANAGED_LABEL},
    stored::{Role, StoredNetwork},
};
use serde_json::json;
use tokio::time::{sleep, timeout};

use crate::{
    Config,
    engine::{ContainerSummary, Engine, EngineError, GATEWAY_NETWORK},
    env::Env,
    error::Result,
    notes::record_attempt,
    state::StoredState,
};

/// The configuration-only network from which the bridge is created if it must not inherit Docker's other defaults.
const SETTINGS_NETWORK: &str = "netnode_gwbridge_settings";
/// How long a container's start or a command waits for Docker. Docker abandons `Join` after 30 s.
const WAIT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a diagnosis waits for Docker.
const EXAMINE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a removed bridge stays missing, so that a script can replace it with its own.
const RESTORE_DELAY: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// Creates the bridge for a container that is joining `network`. Docker holds no lock that prevents this, and looks for
/// the bridge right after `Join`.
///
/// # Errors
/// The bridge is missing and can't be created, so Docker would publish the container's ports on all addresses.
pub(crate) async fn prepare(env: &Env, network: &str) -> Result<()> {
    if !env.state.network(network).is_some_and(|it| needs_bridge(&it)) {
        return Ok(());
    }
    let created = timeout(WAIT_TIMEOUT, create_if_missing(env)).await;
    let Err(error) = created.unwrap_or(Err(EngineError::TimedOut)) else { return Ok(()) };
    // Most hosts have no bind address, so an unknown default must not stop containers. `follow` reports the error.
    let Some(address) = env.inventory.defaults().known().and_then(|it| it.bind_address()) else {
        return Ok(());
    };
    Err(format!(
        "failed to create {GATEWAY_NETWORK}, without which Docker would publish ports on all addresses instead of \
         {address}: {error}"
    )
    .into())
}

/// Restores the bridge after a prune, on a host that uses it. `Join` can't do that at the next boot, when Docker starts
/// containers before its API answers. Never returns.
pub(crate) async fn follow(env: &Env) {
    let mut listing = env.inventory.subscribe();
    loop {
        let networks = listing.borrow_and_update().networks.clone();
        let restore = async {
            if networks.is_empty() || !env.state.networks().networks.values().any(is_in_use) {
                return Ok(());
            }
            let defaults = env.inventory.defaults().get(&env.engine).await?;
            if defaults.bind_address().is_none() || networks.contains_key(GATEWAY_NETWORK) {
                return Ok(());
            }
            sleep(RESTORE_DELAY).await;
            create_if_missing(env).await
        };
        let error = restore.await.err().filter(|it| !matches!(it, EngineError::Unreachable { .. }));
        record_attempt("apply Docker's default bind address for `ports:`", error.as_ref());
        if error.is_some() {
            sleep(RETRY_DELAY).await;
        } else if listing.changed().await.is_err() {
            return;
        }
    }
}

/// Returns Docker's defaults and the problems of the bridge, for a command that is about to create a network.
pub async fn docker_setup(config: &Config) -> DockerSetup {
    let engine = Engine::new(&config.engine);
    let read = async {
        let defaults = config.inventory.defaults().get(&engine).await?;
        let found = examine_bridge(&engine, &engine.networks().await?, &defaults).await?;
        Ok(DockerSetup { defaults, findings: Vec::from_iter(found) })
    };
    let read = timeout(WAIT_TIMEOUT, read).await.unwrap_or(Err(EngineError::TimedOut));
    read.unwrap_or_else(|error| {
        let what = format!(
            "netnode failed to read Docker's defaults for new networks, so they may not apply: {error}"
        );
        DockerSetup { findings: vec![note(what)], ..DockerSetup::default() }
    })
}

/// Reports a bridge with the wrong bind address, and the defaults that this host's cluster networks ignore. Other checks
/// report an engine that doesn't respond.
pub async fn check_defaults(config: &Config) -> Vec<Finding> {
    let Some(defaults) = config.inventory.defaults().known() else { return Vec::new() };
    let stored = StoredState::read(&config.state).unwrap_or_default().docker.networks;
    if !stored.values().any(is_in_use) {
        return Vec::new();
    }
    let engine = Engine::new(&config.engine);
    let examine = async {
        let all = engine.networks().await.ok()?;
        let used = all.iter().filter(|it| stored.get(&it.id).is_some_and(is_in_use));
        let ignored = ignored_options(&defaults, used);
        let bridge = examine_bridge(&engine, &all, &defaults).await.ok().flatten();
        Some(bridge.into_iter().chain(ignored).collect())
    };
    timeout(EXAMINE_TIMEOUT, examine).await.ok().flatten().unwrap_or_default()
}

/// Docker's restrictive defaults that the bridge doesn't apply. Other checks report a failure to read them.
pub async fn restrictive_defaults(config: &Config) -> BTreeMap<String, String> {
    let engine = Engine::new(&config.engine);
    let read = async {
        let defaults = config.inventory.defaults().get(&engine).await.ok()?;
        let all =
            if defaults.options.is_empty() { Vec::new() } else { engine.networks().await.ok()? };
        let gateway = find(&all, GATEWAY_NETWORK).map_or_default(|it| it.spec.options.clone());
        Some(defaults.restrictions(&gateway))
    };
    timeout(WAIT_TIMEOUT, read).await.ok().flatten().unwrap_or_default()
}

/// The networks that have been chosen on this host, and that stand in for a bridge.
pub async fn used_networks(config: &Config) -> Vec<CheckNetwork> {
    let mut stored = StoredState::read(&config.state).unwrap_or_default().docker.networks;
    stored.retain(|_, it| is_chosen(it));
    let listed = timeout(EXAMINE_TIMEOUT, Engine::new(&config.engine).networks()).await;
    let all = listed.ok().and_then(core::result::Result::ok).unwrap_or_default();
    all.iter().filter_map(|it| describe_for_check(it, stored.get(&it.id)?)).collect()
}

/// Returns `None` for a macvlan network, whose containers keep their addresses.
pub(crate) fn describe_for_check(
    network: &EngineNetwork,
    known: &StoredNetwork,
) -> Option<CheckNetwork> {
    let spec = &network.spec;
    // `netdbctl compose` keeps the file's bridge options in labels.
    let labels = spec.labels.clone().into_iter().filter(|_| known.has_project());
    (known.settings.driver() != Some(Driver::Macvlan)).then(|| CheckNetwork {
        name: spec.name.clone(),
        subnets: spec.ipam.config.iter().map(|it| it.subnet.clone()).collect(),
        internal: spec.internal,
        options: Some(labels.chain(spec.options.clone()).collect()),
    })
}

/// Whether Docker connects the network's containers to the bridge.
pub(crate) fn needs_bridge(network: &StoredNetwork) -> bool {
    !network.settings.internal && network.settings.driver() != Some(Driver::Macvlan)
}

/// Every host has copies of the cluster's networks, so a copy counts only once it has been chosen on this host.
fn is_in_use(network: &StoredNetwork) -> bool {
    needs_bridge(network) && is_chosen(network)
}

fn is_chosen(network: &StoredNetwork) -> bool {
    network.role == Role::Own || network.has_project()
}

async fn create_if_missing(env: &Env) -> Result<(), EngineError> {
    let (engine, cache) = (&env.engine, env.inventory.defaults());
    if cache.known().is_some_and(|it| it.bind_address().is_none()) {
        return Ok(());
    }
    let _creating = env.creating_gateway.lock().await;
    let all = engine.networks().await?;
    if find(&all, GATEWAY_NETWORK).is_some() {
        return Ok(());
    }
    let defaults = cache.get(engine).await?;
    let Some(address) = defaults.bind_address() else { return Ok(()) };
    match create(engine, &all, &defaults, address).await {
        Ok(()) => {
            tracing::info!(%address, "created {GATEWAY_NETWORK} with the default bind address");
        }
        // Swarm or the user was faster. `doctor` compares that bridge with the default.
        Err(_) if find(&engine.networks().await?, GATEWAY_NETWORK).is_some() => {}
        Err(error) => return Err(error),
    }
    Ok(())
}

/// Creates the bridge with the options that Docker would give it, and the bind address.
async fn create(
    engine: &Engine,
    all: &[EngineNetwork],
    defaults: &DockerDefaults,
    address: IpAddr,
) -> Result<(), EngineError> {
    let options = [
        (BRIDGE_NAME_OPTION, GATEWAY_NETWORK),
        ("com.docker.network.bridge.enable_icc", "false"),
        ("com.docker.network.bridge.enable_ip_masquerade", "true"),
        (BIND_ADDRESS_OPTION, &address.to_string()),
    ];
    let options = BTreeMap::from(options.map(|(name, value)| (name.to_owned(), value.to_owned())));
    let request = |name: &str, driver: &str, is_config_only: bool| {
        json!({
            "Name": name, "Driver": driver, "ConfigOnly": is_config_only, "CheckDuplicate": true,
            "EnableIPv6": false, "Options": options, "Labels": { MANAGED_LABEL: "yes" },
        })
    };
    if defaults.options.keys().all(|name| options.contains_key(name)) {
        return engine
            .create_network_from(&request(GATEWAY_NETWORK, "bridge", false))
            .await
            .map(drop);
    }
    // Some defaults, such as `host_ipv4`, have no value that turns them off. Docker applies no default to a network whose
    // settings come from another network, and none of the bridge's defaults to a network of the driver `null`.
    let existing = find(all, SETTINGS_NETWORK);
    if existing.is_none_or(|it| it.spec.options != options) {
        if let Some(outdated) = existing {
            engine.remove_network(&outdated.id).await?;
        }
        engine.create_network_from(&request(SETTINGS_NETWORK, "null", true)).await?;
    }
    let request = json!({
        "Name": GATEWAY_NETWORK, "Driver": "bridge", "CheckDuplicate": true,
        "ConfigFrom": { "Network": SETTINGS_NETWORK },
    });
    engine.create_network_from(&request).await.map(drop)
}

async fn examine_bridge(
    engine: &Engine,
    all: &[EngineNetwork],
    defaults: &DockerDefaults,
) -> Result<Option<Finding>, EngineError> {
    let Some(bridge) = find(all, GATEWAY_NETWORK) else { return Ok(None) };
    let Some(mismatch) = mismatch(bridge, defaults.bind_address()) else { return Ok(None) };
    let (bridge, containers) = (engine.network(&bridge.id).await?, engine.containers().await?);
    Ok(Some(with_remedy(mismatch, &bridge, &containers)))
}

/// A stricter bridge is reported only if netnode created it for a default that has changed. Otherwise the user chose it.
fn mismatch(bridge: &EngineNetwork, default: Option<IpAddr>) -> Option<Finding> {
    let actual = bind_address(&bridge.spec.options);
    let is_fault = default.is_some() && actual.is_none_or(|it| !it.is_loopback());
    if actual == default || !(is_fault || bridge.spec.labels.contains_key(MANAGED_LABEL)) {
        return None;
    }
    let [actual, default] =
        [actual, default].map(|it| it.map_or("all addresses".to_owned(), |it| it.to_string()));
    let what = format!(
        "Docker's default (host_binding_ipv4) is to publish `ports:` on {default}, but on netnode's networks it publishes \
         them on {actual}, because {GATEWAY_NETWORK} keeps the setting that it was created with"
    );
    Some(Finding { is_fault, ..note(what) })
}

/// Adds the commands that replace the bridge. `bridge` must list its endpoints.
fn with_remedy(found: Finding, bridge: &EngineNetwork, all: &[ContainerSummary]) -> Finding {
    let attached = |it: &&ContainerSummary| bridge.containers.contains_key(&it.id);
    let mut names: Vec<_> = all.iter().filter(attached).map(ContainerSummary::name).collect();
    if names.len() < bridge.containers.len() {
        // The ports that are open are still reported as faults of their containers.
        return note(format!(
            "{}. Swarm or a stale endpoint keeps the bridge in use, so write the address in each `ports:` entry",
            found.what
        ));
    }
    names.sort_unstable();
    // A container that shares another's network namespace must start after it.
    let sidecars = all.iter().filter(|it| it.is_running());
    let sidecars =
        sidecars.filter(|it| it.namespace_owner(all).is_some_and(|owner| attached(&owner)));
    names.extend(sidecars.map(ContainerSummary::name));
    let (remove, names) = (format!("docker network rm {GATEWAY_NETWORK}"), names.join(" "));
    let (command, effect) = if names.is_empty() {
        (remove, "")
    } else {
        (
            format!("docker stop {names} && {remove}; docker start {names}"),
            ". That interrupts its containers, and deletes any that run with `--rm`",
        )
    };
    let what = format!("{}. Remove the bridge, so that it is created again{effect}", found.what);
    Finding { what, command: Some(command), place: Some(Place::Here), ..found }
}

fn ignored_options<'a>(
    defaults: &DockerDefaults,
    used: impl Iterator<Item = &'a EngineNetwork>,
) -> Option<Finding> {
    let (mut names, mut all) = (BTreeSet::new(), BTreeSet::new());
    for EngineNetwork { spec, .. } in used {
        let ignored = defaults.ignored_options(&spec.options, spec.enable_v6);
        names.extend((!ignored.is_empty()).then_some(spec.name.as_str()));
        all.extend(ignored);
    }
    let networks = match (names.first()?, names.len()) {
        (first, 1) => format!("network {first}"),
        (first, count) => format!("network {first} and {} more", count - 1),
    };
    Some(note(ignored_defaults_warning(&networks, &Vec::from_iter(all))))
}

fn find<'a>(all: &'a [EngineNetwork], name: &str) -> Option<&'a EngineNetwork> {
    all.iter().find(|it| it.spec.name == name)
}

fn note(what: String) -> Finding {
    Finding {
        cause: Cause::Setting,
        is_fault: false,
        what,
        command: None,
        place: None,
        is_safe: false,
        fixes: Vec::new(),
        network: None,
        container: None,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::from_value;

    use super::*;

    #[test]
    fn a_bridge_is_a_fault_only_if_it_is_more_open_than_the_default() {
        let severity = |actual: &str, default: &str, label: &str| {
            let bridge =
                json!({ "Options": { BIND_ADDRESS_OPTION: actual }, "Labels": { label: "yes" } });
            mismatch(&from_value(bridge).unwrap(), default.parse().ok()).map(|it| it.is_fault)
        };
        for actual in ["", "0.0.0.0", "::", "10.0.0.1"] {
            assert_eq!(severity(actual, "127.0.0.1", ""), Some(true), "{actual}");
        }
        for (actual, default) in [("0.0.0.0", ""), ("10.0.0.1", "10.0.0.1"), ("127.0.0.1", "")] {
            assert_eq!(severity(actual, default, ""), None, "{actual}");
        }
        assert_eq!(severity("127.0.0.1", "", MANAGED_LABEL), Some(false));
    }

    #[test]
    fn the_remedy_restarts_sidecars_last_and_leaves_swarm_alone() {
        let all: Vec<ContainerSummary> = from_value(json!([
            { "Id": "1", "Names": ["/app"], "State": "running", "HostConfig": { "NetworkMode": "container:2" } },
            { "Id": "2", "Names": ["/vpn"], "State": "running" },
            { "Id": "3", "Names": ["/other"], "State": "running" },
        ]))
        .unwrap();
        let command = |endpoints| {
            let bridge = from_value(json!({ "Containers": endpoints })).unwrap();
            with_remedy(note(String::new()), &bridge, &all).command
        };
        assert_eq!(command(json!({})).unwrap(), "docker network rm docker_gwbridge");
        assert!(command(json!({ "2": {} })).unwrap().ends_with("; docker start vpn app"));
        assert_eq!(command(json!({ "2": {}, "ingress-sbox": {} })), None);
    }
}
