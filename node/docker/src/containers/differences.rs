//! Refuses a new service that would be more open than on Docker's bridge, or would lose its `ports:`.
//!
//! It must never refuse a service that has run on this host. `doctor` reports those instead.

use netnode_api::{
    compose::{bind_address, lost_ports_refusal},
    endpoints::Endpoint,
};
use netnode_lifecycle::docker::EngineNetwork;

use crate::{
    containers::joining::Joining,
    engine::{Container, GATEWAY_NETWORK},
    env::Env,
    error::Result,
    labels::names::EGRESS_LABEL,
    networks::gateway_bridge::{describe_for_check, needs_bridge},
    notes::Note,
    protocol::{Join, PortMapping},
};

const IPV4_REMEDY: &str = "name its destinations in the label netnode.egress, and start each entry in `ports:` with `[::]:`";

/// Fails if netnode can't honour a setting of a new service, of its network or of this host.
pub(super) async fn admit(
    env: &Env,
    join: &Join,
    endpoint: &Endpoint,
    joining: &Joining,
) -> Result<()> {
    let Some(container) = &joining.container else { return Ok(()) };
    let is_new = env.state.is_new_service(container);
    let Some(known) = env.state.network(&join.network_id).filter(|_| is_new) else { return Ok(()) };
    let (all, ports) = (joining.networks(env).await?, &join.options.ports);
    if let Some(network) = all.iter().find(|it| it.id == join.network_id)
        && let Some(check) = describe_for_check(network, &known)
    {
        let lost = env.node.check_network(&check).await?;
        if !lost.is_empty() {
            return Err(lost.join("; ").into());
        }
    }
    if ports.is_empty() || !needs_bridge(&known) {
        return Ok(());
    }
    let is_joined = |it: &&EngineNetwork| container.network_settings.has_network(it);
    let others = all.iter().filter(is_joined).filter(|it| !it.spec.internal);
    let others: Vec<_> = others.collect();
    // Docker publishes the ports on that bridge, as it would without netnode.
    if others.iter().any(|it| it.driver == "bridge") {
        return Ok(());
    }
    let default =
        env.inventory.defaults().get(&env.engine).await.ok().and_then(|it| it.bind_address());
    let gateway = all.iter().find(|it| it.spec.name == GATEWAY_NETWORK);
    let actual = gateway.map_or(default, |it| bind_address(&it.spec.options));
    let name = container.name();
    let why = if let Some(lan) = others.iter().find(|it| is_lan(it)) {
        lost_ports_refusal(&format!("container {name}"), &lan.driver, &lan.spec.name)
    } else if let Some(default) = default
        && actual.is_none_or(|it| it != default && !it.is_loopback())
        && ports.iter().any(|it| it.host_ip.is_empty())
    {
        format!(
            "the `ports:` of container {name} would not be limited to Docker's default address {default}, because \
             {GATEWAY_NETWORK} was created without that default. Write the address in each entry, as in \
             `{default}:8080:80`, or run `netdbctl doctor` for the commands that replace the bridge"
        )
    } else if others.len() == 1
        && is_without_ipv4(env, join, endpoint)
        && !(container.labels.contains_key(EGRESS_LABEL) && ports.iter().all(PortMapping::is_ipv6))
    {
        format!(
            "container {name} is on a network without IPv4, but Docker would give it IPv4 to publish its `ports:`. \
             Publish them with the label netnode.publish instead. Or {IPV4_REMEDY}"
        )
    } else {
        return Ok(());
    };
    Err(why.into())
}

/// Whether the endpoint's network must not give the container IPv4. A network from before the upgrade keeps it.
pub(super) fn is_without_ipv4(env: &Env, join: &Join, endpoint: &Endpoint) -> bool {
    endpoint.addresses().all(|it| it.addr().is_ipv6())
        && !env.state.is_old_network(&join.network_id)
}

/// Whether Docker has given a running container no gateway, because all its networks do without the gateway bridge.
pub(super) fn lacks_gateway(env: &Env, container: &Container) -> bool {
    let config = &container.host_config;
    let has_ports = !config.port_bindings.is_empty() || config.publish_all_ports;
    container.network_settings.networks.values().all(|on| {
        let omits_gateway =
            on.has_only_ipv6() && !has_ports && !env.state.is_old_network(&on.network_id);
        env.state.network(&on.network_id).is_some_and(|it| omits_gateway || !needs_bridge(&it))
    })
}

/// Reports a running container that has IPv4 only because of Docker's gateway bridge.
pub(super) fn ipv4_note(env: &Env, container: &Container) -> Option<Note> {
    let is_unwanted = !container.config.labels.contains_key(EGRESS_LABEL)
        && container.network_settings.networks.values().all(|on| {
            env.state
                .network(&on.network_id)
                .is_some_and(|it| on.has_only_ipv6() || it.settings.internal)
        });
    (is_unwanted && !lacks_gateway(env, container)).then(|| {
        Note::fault(format!(
            "the container's networks have only IPv6, but it has IPv4 through {GATEWAY_NETWORK}. To prevent that, {IPV4_REMEDY}"
        ))
    })
}

/// Whether a network becomes the container's gateway, although Docker can't publish ports on it.
fn is_lan(network: &EngineNetwork) -> bool {
    matches!(network.driver.as_str(), "macvlan" | "ipvlan")
        && network.spec.options.get("parent").is_some_and(|it| !it.is_empty())
}
