//! Detects published ports on which the target container is not listening.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use futures_util::future::join_all;
use netnode_api::doctor::{Cause, Finding};
use netnode_kernel::{Sandboxes, host_nets, next_hop};
use netnode_plan::{
    host::{links::HOST, planner::State, publish::Published},
    records::Protocol,
};
use tokio::task::spawn_blocking;

use super::fault;
use crate::{
    diagnose::{
        Context,
        obstacle::{Obstacle, Reason},
        ports,
        probe::is_port_open,
    },
    endpoints::Endpoint,
};

/// Maximum number of ports reported.
const MAX_FINDINGS: usize = 16;
/// The timeout of a connection to a container of this host.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(300);

/// Returns the container's address on Docker's gateway bridge, to which Docker's ports forward. Blocks the thread.
fn docker_address(sandboxes: &Sandboxes, endpoint: &Endpoint) -> Option<IpAddr> {
    let (_, subnet) = ports::docker_gateway(host_nets().ok()?)?;
    let container = sandboxes.find(&endpoint.local.netns).ok()?;
    next_hop(Some(&container), subnet.addr())?.source.filter(|it| subnet.contains(it))
}

/// Whether netnode publishes ports for the endpoint, in which case the host has a route to it.
fn is_routed(endpoint: &Endpoint) -> bool {
    endpoint.local.egress_link.is_some() || !endpoint.local.published.is_empty()
}

/// Returns a finding for each published port whose local container is not listening. Port ranges are skipped
/// because they are rarely used in full.
pub(super) async fn examine(context: &Context) -> Vec<Finding> {
    let (endpoints, of_docker) = (&context.endpoints, context.docker_publishers().await);
    let sandboxes = endpoints.sandboxes();
    let targets = |endpoint: &Endpoint| {
        let key = endpoint.local.key.as_ref();
        let own = of_docker.iter().filter(|it| it.endpoints.values().any(|it| Some(it) == key));
        let dockers = own.flat_map(|it| &it.ports).filter_map(|text| text.parse().ok());
        let all = ports::of_service(context, &endpoint.local).map(Published::from);
        let all = all.chain(dockers).chain(endpoint.local.published.clone());
        let all = all.filter(|it| !it.front.is_range() && it.front.protocol != Protocol::Sctp);
        all.map(|it| ((it.front.protocol, it.to), it.front.port)).collect::<BTreeMap<_, _>>()
    };
    let all = endpoints.list().into_iter();
    let all = all.filter(|it| it.state == State::Ready && it.local.netns != HOST);
    let mut all: Vec<_> =
        all.map(|it| (targets(&it), it)).filter(|(ports, _)| !ports.is_empty()).collect();
    // Avoid reporting the same container twice, because it has one endpoint for each of its networks.
    let mut seen = BTreeSet::new();
    all.sort_by_key(|(_, it)| !is_routed(it));
    all.retain(|(ports, it)| seen.insert((it.local.netns.clone(), ports.clone())));
    let look = move || {
        let suspects = all
            .iter()
            .flat_map(|(ports, endpoint)| ports_without_listener(&sandboxes, endpoint, ports));
        suspects.take(MAX_FINDINGS).collect::<Vec<_>>()
    };
    // Confirm with a real connection, because a port can work without a visible listener: the container may redirect
    // the port itself, or be a virtual machine.
    let confirm = async |(by_tcp, finding): (Option<SocketAddr>, Finding)| match by_tcp {
        Some(at) => (!is_port_open(at, CONNECT_TIMEOUT).await).then_some(finding),
        None => Some(Finding { is_fault: false, ..finding }),
    };
    let suspects = spawn_blocking(look).await.unwrap_or_default();
    join_all(suspects.into_iter().map(confirm)).await.into_iter().flatten().collect()
}

/// Returns a finding for each published port without a listener and, if possible, an address for confirming
/// it over TCP.
fn ports_without_listener(
    sandboxes: &Sandboxes,
    endpoint: &Endpoint,
    ports: &BTreeMap<(Protocol, u16), u16>,
) -> Vec<(Option<SocketAddr>, Finding)> {
    let of_docker = docker_address(sandboxes, endpoint).filter(|_| !is_routed(endpoint));
    let is_reachable = is_routed(endpoint) || of_docker.is_some();
    let Some(address) = of_docker.or(ports::targets(&endpoint.local).min()) else {
        return Vec::new();
    };
    let missing = ports.iter().filter_map(|(&(protocol, target), published)| {
        let listeners = ports::listeners(sandboxes, &endpoint.local.netns, protocol).ok()?;
        let to = (address, target).into();
        Some((protocol, published, to, ports::check_listener(&listeners, to, protocol).err()?))
    });
    let missing: Vec<_> = missing.collect();
    // Check whether the container listens on none of its published ports. One closed port among several is often
    // harmless, because Compose files also publish optional ports, such as 443 when no certificate is configured.
    let serves_nothing = missing.len() == ports.len();
    let finding = |(protocol, published, to, why): (Protocol, &u16, SocketAddr, Obstacle)| {
        let (name, Obstacle { cause, what, advice }) = (&endpoint.local.name, why);
        let what = format!(
            "published port {published}/{protocol} forwards to container {name}, which {what}. {advice}"
        );
        let finding = Finding {
            is_fault: cause == Reason::ListenAddress || serves_nothing,
            container: Some(name.to_string()),
            ..fault(Cause::Port, what)
        };
        ((protocol == Protocol::Tcp && is_reachable).then_some(to), finding)
    };
    missing.into_iter().map(finding).collect()
}
