//! Detects published ports on which the target container is not listening.

use std::{
    collections::BTreeMap,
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

/// The published ports of a container, by the protocol and port that they forward to.
type Targets = BTreeMap<(Protocol, u16), Front>;

/// The host's side of a published port.
struct Front {
    port: u16,
    is_dockers: bool,
}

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
        let all = all.chain(endpoint.local.published.clone()).map(|it| (it, false));
        let all = dockers.map(|it: Published| (it, true)).chain(all);
        let all = all.filter(|(it, _)| !it.front.is_range() && it.front.protocol != Protocol::Sctp);
        all.map(|(it, is_dockers)| {
            ((it.front.protocol, it.to), Front { port: it.front.port, is_dockers })
        })
        .collect::<Targets>()
    };
    let mut ready = endpoints.list();
    ready.retain(|it| it.state == State::Ready && it.local.netns != HOST);
    // A container has one endpoint for each of its networks. Check all of its ports at the routed endpoint, except for
    // the ports that another endpoint publishes at its own address.
    ready.sort_by_key(|it| !is_routed(it));
    let mut all = Vec::<(Targets, Endpoint)>::new();
    for endpoint in ready {
        let ports = targets(&endpoint);
        match all.iter_mut().find(|(_, it)| it.local.netns == endpoint.local.netns) {
            Some((known, _)) if !is_routed(&endpoint) => known.extend(ports),
            _ if ports.is_empty() => {}
            _ => all.push((ports, endpoint)),
        }
    }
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
    ports: &Targets,
) -> Vec<(Option<SocketAddr>, Finding)> {
    let of_docker = docker_address(sandboxes, endpoint);
    let missing = ports.iter().filter_map(|(&(protocol, target), front)| {
        let listeners = ports::listeners(sandboxes, &endpoint.local.netns, protocol).ok()?;
        let address = of_docker.filter(|_| front.is_dockers);
        let to = (address.or(ports::targets(&endpoint.local).min())?, target).into();
        let why = ports::check_listener(&listeners, to, protocol).err()?;
        // A container without any server may be starting, or idle on purpose, as a development container is.
        let has_server =
            why.cause == Reason::ListenAddress || listeners.iter().any(|it| !it.ip().is_loopback());
        let can_confirm =
            if front.is_dockers { address.is_some() && has_server } else { is_routed(endpoint) };
        Some((protocol, front.port, (protocol == Protocol::Tcp && can_confirm).then_some(to), why))
    });
    let missing: Vec<_> = missing.collect();
    // Check whether the container listens on none of its published ports. One closed port among several is often
    // harmless, because Compose files also publish optional ports, such as 443 when no certificate is configured.
    let serves_nothing = missing.len() == ports.len();
    let finding = |(protocol, published, to, why): (
        Protocol,
        u16,
        Option<SocketAddr>,
        Obstacle,
    )| {
        let (name, Obstacle { cause, what, advice }) = (&endpoint.local.name, why);
        let what = format!(
            "published port {published}/{protocol} forwards to container {name}, which {what}. {advice}"
        );
        let finding = Finding {
            is_fault: cause == Reason::ListenAddress || serves_nothing,
            container: Some(name.to_string()),
            ..fault(Cause::Port, what)
        };
        (to, finding)
    };
    missing.into_iter().map(finding).collect()
}
