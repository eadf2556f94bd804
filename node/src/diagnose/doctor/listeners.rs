//! Detects published ports on which the target container is not listening.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use futures_util::future::join_all;
use netnode_api::doctor::{Cause, Finding};
use netnode_kernel::{Sandboxes, host_nets, listeners_in, next_hop};
use netnode_plan::{
    host::{firewall::DOCKER_GATEWAY_BRIDGE, links::HOST, planner::State, publish::Published},
    records::Protocol,
};
use tokio::task::spawn_blocking;

use super::fault;
use crate::{
    cluster::members::short_list,
    diagnose::{
        Context,
        obstacle::{Obstacle, Reason},
        probe::is_port_open,
    },
    endpoints::Endpoint,
    settings::DEFAULT_DNS,
};

/// Maximum number of ports reported.
const MAX_FINDINGS: usize = 16;
/// The timeout of a connection to a container of this host.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(300);

/// Returns a sandbox's listening sockets, except for netnode's and Docker's resolvers. Blocks the thread.
pub(crate) fn list_in_sandbox(
    sandboxes: &Sandboxes,
    sandbox: &str,
    protocol: Protocol,
) -> io::Result<BTreeSet<SocketAddr>> {
    let mut all = listeners_in(&*sandboxes.find(sandbox)?, protocol)?;
    all.retain(|at| at.ip() != DEFAULT_DNS.ip());
    Ok(all)
}

/// Checks whether one of the `listeners` accepts connections to an address. The obstacle's text follows the
/// container's name.
pub(in crate::diagnose) fn check(
    listeners: &BTreeSet<SocketAddr>,
    to: SocketAddr,
    protocol: Protocol,
) -> Result<(), Obstacle> {
    let port = to.port();
    let on_port: Vec<&SocketAddr> = listeners.iter().filter(|at| at.port() == port).collect();
    // A socket at `::` accepts IPv4 as well, unless its program has switched that off.
    let accepts = |at: &&SocketAddr| {
        **at == to || (at.ip().is_unspecified() && (at.is_ipv6() || to.is_ipv4()))
    };
    if on_port.iter().any(accepts) {
        return Ok(());
    }
    if !on_port.is_empty() {
        let what =
            format!("listens only on {}", short_list(on_port.iter().map(ToString::to_string)));
        let advice = format!(
            "Configure the application to listen on {}",
            if to.is_ipv4() { "0.0.0.0" } else { "::" }
        );
        return Err(Obstacle::new(Reason::ListenAddress, what, advice));
    }
    let others: BTreeSet<u16> = listeners.iter().map(SocketAddr::port).collect();
    let (what, advice) = if others.is_empty() {
        (
            format!(
                "is not listening on port {port} or any other {} port",
                protocol.to_string().to_uppercase()
            ),
            "Check that the application has started, and check the container's logs",
        )
    } else {
        let others = short_list(others.iter().map(ToString::to_string));
        (
            format!("listens on {others} instead of port {port}"),
            "Use a port that the application listens on, or reconfigure the application",
        )
    };
    Err(Obstacle::new(Reason::NoListener, what, advice))
}

/// Returns the endpoint address that published ports forward to.
fn published_address(endpoint: &Endpoint) -> Option<IpAddr> {
    let local = &endpoint.local;
    let addresses = local.egress_link.as_ref().map_or(&local.addresses, |link| &link.addresses);
    addresses.iter().map(ipnet::IpNet::addr).min()
}

/// Returns the container's address on Docker's gateway bridge, to which Docker's ports forward. Blocks the thread.
fn docker_address(sandboxes: &Sandboxes, endpoint: &Endpoint) -> Option<IpAddr> {
    let mut all = host_nets().ok()?.addresses.into_iter();
    let (_, subnet) =
        all.find(|(link, net)| link.as_str() == DOCKER_GATEWAY_BRIDGE && net.addr().is_ipv4())?;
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
    let (services, sandboxes) = (context.services.all(), endpoints.sandboxes());
    let targets = |endpoint: &Endpoint| {
        let service = endpoint.local.backend.as_ref().and_then(|it| services.named(&it.service));
        let of_service = service.into_iter().flat_map(|(_, it)| &it.record.ports);
        let key = endpoint.local.key.as_ref();
        let own = of_docker.iter().filter(|it| it.endpoints.values().any(|it| Some(it) == key));
        let dockers = own.flat_map(|it| &it.ports).filter_map(|text| text.parse().ok());
        let all = of_service
            .map(|port| Published::from(*port))
            .chain(dockers)
            .chain(endpoint.local.published.clone());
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
    let Some(address) = of_docker.or(published_address(endpoint)) else { return Vec::new() };
    let missing = ports.iter().filter_map(|(&(protocol, target), published)| {
        let (listeners, to) = (
            list_in_sandbox(sandboxes, &endpoint.local.netns, protocol).ok()?,
            (address, target).into(),
        );
        Some((protocol, published, to, check(&listeners, to, protocol).err()?))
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

#[cfg(test)]
mod tests {
    fn check(listeners: &[&str], to: &str) -> Option<String> {
        let listeners = listeners.iter().map(|at| at.parse().unwrap()).collect();
        super::check(&listeners, to.parse().unwrap(), super::Protocol::Tcp)
            .err()
            .map(|why| why.what)
    }

    #[test]
    fn a_port_counts_as_open_only_if_a_socket_listens_on_the_target_address_and_ip_version() {
        for listener in ["0.0.0.0:80", "[::]:80", "10.0.0.2:80"] {
            assert_eq!(check(&[listener], "10.0.0.2:80"), None);
        }
        assert_eq!(check(&["0.0.0.0:80"], "[fd00::2]:80").unwrap(), "listens only on 0.0.0.0:80");
        assert_eq!(check(&["[::1]:80"], "10.0.0.2:80").unwrap(), "listens only on [::1]:80");
        let other = check(&["0.0.0.0:81", "[::]:81"], "10.0.0.2:80").unwrap();
        assert_eq!(other, "listens on 81 instead of port 80");
    }
}
