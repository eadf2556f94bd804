//! Checks published ports and the listeners behind them, for both `doctor` and `why`.

use std::{
    collections::BTreeSet,
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use ipnet::IpNet;
use netnode_kernel::{Namespace, Sandboxes, listeners_in, next_hop};
use netnode_plan::{
    host::{
        firewall::{
            DOCKER_GATEWAY_BRIDGE,
            testing::{LINK_PREFIX, Outcome, PacketKind, Peer, TestPacket},
        },
        planner::Local,
    },
    records::{LinkName, Protocol, PublishedPort},
    tables::host_nets::HostNets,
};
use tokio::task::spawn_blocking;

use super::{
    Context,
    inside::Connection,
    obstacle::{Obstacle, Reason},
    probe::has_address,
};
use crate::{cluster::members::short_list, settings::DEFAULT_DNS};

/// The ports that an endpoint's service publishes.
pub(super) fn of_service(context: &Context, local: &Local) -> impl Iterator<Item = PublishedPort> {
    let services = context.services.all();
    let service = local.backend.as_ref().and_then(|it| services.named(&it.service));
    service.map(|(_, it)| it.record.ports.clone()).into_iter().flatten()
}

/// The addresses of an endpoint to which netnode's published ports forward.
pub(super) fn targets(local: &Local) -> impl Iterator<Item = IpAddr> {
    local.egress_link.as_ref().map_or(&local.addresses, |it| &it.addresses).iter().map(IpNet::addr)
}

/// Docker's gateway bridge, through which Docker's ports forward, and the host's IPv4 address on it.
pub(super) fn docker_gateway(nets: HostNets) -> Option<(LinkName, IpNet)> {
    let mut all = nets.addresses.into_iter();
    all.find(|(link, net)| link.as_str() == DOCKER_GATEWAY_BRIDGE && net.addr().is_ipv4())
}

/// Builds a test packet that imitates a new connection from an external client to a port of this host.
pub(super) fn client_packet(client: &Peer, port: u16, protocol: Protocol) -> TestPacket {
    let connection = Connection::new(client.address, client.own, Some(port), protocol);
    connection.packet(&client.link, PacketKind::First)
}

/// Reports a NAT rule that redirects a published port to the wrong place, given the `outcomes` of its clients' packets.
/// A translated address must be one of the container's own addresses, or be routed through a netnode interface.
pub(super) async fn check_translation(
    container: &Arc<Namespace>,
    port: u16,
    outcomes: &[Outcome],
) -> Option<Obstacle> {
    let &Outcome::Translated(to) = outcomes.first()? else { return None };
    let container = Arc::clone(container);
    let is_right = move || {
        has_address(Some(&container), to)
            || next_hop(None, to).is_some_and(|it| it.link.name.as_str().starts_with(LINK_PREFIX))
    };
    let what = format!("a NAT rule sends connections for port {port} to {to}");
    let advice =
        "Look for a leftover rule with `iptables -t nat -S` or `nft list ruleset`, and remove it";
    (!spawn_blocking(is_right).await.ok()?).then(|| Obstacle::new(Reason::Redirect, what, advice))
}

/// Returns a sandbox's listening sockets, except for netnode's and Docker's resolvers. Blocks the thread.
pub(super) fn listeners(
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
pub(super) fn check_listener(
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

#[cfg(test)]
mod tests {
    fn check(listeners: &[&str], to: &str) -> Option<String> {
        let listeners = listeners.iter().map(|at| at.parse().unwrap()).collect();
        super::check_listener(&listeners, to.parse().unwrap(), super::Protocol::Tcp)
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
