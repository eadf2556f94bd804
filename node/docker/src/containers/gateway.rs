//! Decides what a starting container needs in addition to Docker's gateway: an interface for the ports in its
//! `netnode.publish` label, a route for outbound IPv6, and rules that keep IPv6 clients from Docker's proxy.

use netnode_api::endpoints::{ChangeEndpoint, Endpoint, PrepareContainer};
use netnode_runtime::lock;

use crate::{
    containers::joining::Joining,
    engine::{ApiState, Container, ContainerSummary, GATEWAY_NETWORK, ListedPort},
    env::Env,
    error::{Result, ignore_not_found},
    history::History,
    labels::names::Labels,
};

/// Tells netnode whether an endpoint's sandbox needs an interface for published ports and an IPv6 default route. `ports`
/// are the ports that Docker is about to publish.
pub(crate) async fn prepare(
    env: &Env,
    (key, endpoint): (&str, &Endpoint),
    (netns, ports): (&str, &[ListedPort]),
    joining: &Joining,
) -> Result<()> {
    let container = joining.container.as_ref();
    let has_v6 = endpoint.addresses().any(|address| address.addr().is_ipv6());
    if has_v6 && container.is_none() {
        lock(&env.unconfirmed_routes).insert(key.to_owned());
    }
    let guards_all = container.map(|it| guards_all_ports(env, it.name(), &it.labels));
    let guarded = env.inventory.read().guarded_bindings(ports, guards_all);
    let folders = joining.folders(env).await;
    let prepare = PrepareContainer {
        folders: folders.iter().filter_map(|it| Some(it.to_str()?.to_owned())).collect(),
        guarded_ports: guarded.iter().map(ToString::to_string).collect(),
        netns: netns.to_owned(),
        // If the lookup fails, assume that the container publishes no ports, so that it can still start. If it does
        // publish ports, netnode adds the interface for them after the start.
        publishes: may_publish(env, endpoint, container).await.unwrap_or(false),
        ipv6_gateway: has_v6 && !has_v6_gateway(env, joining).await.unwrap_or(false),
    };
    let change = ChangeEndpoint { prepare: Some(prepare), ..ChangeEndpoint::default() };
    ignore_not_found(env.node.change_endpoint(key, &change).await)
}

/// Whether all ports of a container refuse the IPv6 clients that Docker's proxy would relay.
pub(crate) fn guards_all_ports(env: &Env, name: &str, labels: &Labels) -> bool {
    env.state.history(name, labels) != History::BeforeUpgrade
}

/// Withdraws the IPv6 default route that a container got at boot, if Docker turns out to provide one too. A VPN
/// container removes only one default route, and would leak through the other.
pub(crate) async fn confirm_route(env: &Env, key: &str, container: &Container) -> Result<()> {
    if !lock(&env.unconfirmed_routes).contains(key) {
        return Ok(());
    }
    let listed = env.engine.container_summary(&container.id).await?;
    if has_v6_gateway(env, &Joining::new(listed, ApiState::Serving)).await? {
        let netns = container.network_settings.sandbox_key.clone();
        let prepare = Some(PrepareContainer { netns, ..PrepareContainer::default() });
        let change = ChangeEndpoint { prepare, ..ChangeEndpoint::default() };
        ignore_not_found(env.node.change_endpoint(key, &change).await)?;
    }
    lock(&env.unconfirmed_routes).remove(key);
    Ok(())
}

/// Whether the container may become a backend of a service with published ports. `container` is `None` after a reboot,
/// when Docker starts containers before its API answers. The result is then true if any service on the endpoint's
/// network has published ports.
async fn may_publish(
    env: &Env,
    endpoint: &Endpoint,
    container: Option<&ContainerSummary>,
) -> Result<bool> {
    let Some(container) = container else {
        let all = env.node.services().await?;
        return Ok(all.iter().any(|it| it.network == endpoint.network && !it.ports.is_empty()));
    };
    let spec = env.state.host_projects().service_spec(container.name(), &container.labels);
    let Some(spec) = spec else { return Ok(false) };
    if !spec.publish.is_empty() {
        return Ok(true);
    }
    // Even without the label, the service may have ports that were published with `netdbctl`.
    Ok(!env.node.service(&spec.service).await?.service.ports.is_empty())
}

/// Whether one of Docker's own networks gives the container an IPv6 default route.
async fn has_v6_gateway(env: &Env, joining: &Joining) -> Result<bool> {
    let Some(container) = &joining.container else { return Ok(false) };
    let mut own: Vec<_> = joining.networks(env).await?.iter().collect();
    own.retain(|network| network.driver != env.driver && !network.spec.internal);
    let joined = &container.network_settings.networks;
    // Docker uses its gateway bridge only if the container has no other gateway.
    let uses_bridge = !own.iter().any(|network| joined.contains_key(&network.spec.name));
    let is_gateway = |name| joined.contains_key(name) || (uses_bridge && name == GATEWAY_NETWORK);
    Ok(own.iter().any(|network| network.spec.enable_v6 && is_gateway(&network.spec.name)))
}
