//! Checks published ports and the listeners behind them, for both `doctor` and `why`.

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use ipnet::IpNet;
use netnode_kernel::{Hop, Namespace, listeners_in, next_hop};
use netnode_plan::{
    host::{
        firewall::{
            DOCKER_GATEWAY_BRIDGE,
            probes::{Dropper, LINK_PREFIX, Outcome, PacketKind, Peer, TestPacket},
        },
        planner::Local,
        publish::Published,
    },
    records::{LinkName, Protocol, PublishedPort},
    tables::host_nets::HostNets,
};
use netnode_runtime::tasks::spawn_blocking;

use super::{Context, Fault, Reason, inside::Connection, list, probe::has_address};
use crate::settings::DEFAULT_DNS;

/// The ports that netnode publishes for an endpoint: those of its service that pass `keep`, and then its own.
pub(super) fn of_endpoint(
    context: &Context,
    local: &Local,
    keep: impl Fn(&PublishedPort) -> bool,
) -> Vec<Published> {
    let services = context.services.all();
    let service = local.backend.as_ref().and_then(|it| services.named(&it.service));
    let ports = service.iter().flat_map(|(_, it)| &it.record.ports).copied().filter(keep);
    ports.map(Published::from).chain(local.published.clone()).collect()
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
    let (server, is_udp) = ((client.own, port).into(), protocol == Protocol::Udp);
    Connection { client: client.address, server, is_udp }.packet(&client.link, PacketKind::First)
}

/// What this host does with the connections of external clients to a published port.
pub(super) enum Inbound<'a> {
    Forwarded,
    Redirected(Fault),
    Blocked(&'a Dropper),
    /// The firewall blocks the client with this index, but allows others.
    Limited(&'a Dropper, usize),
    Unknown,
}

/// Interprets the `outcomes` of the clients' packets. `server` is the container behind the port, if it is on this host.
/// A translated address must be one of its addresses, or be routed through a netnode interface.
pub(super) async fn check_inbound(
    server: Option<Arc<Namespace>>,
    port: u16,
    outcomes: &[Outcome],
) -> Inbound<'_> {
    if let (Some(server), Some(&Outcome::Translated(to))) = (server, outcomes.first()) {
        let is_ours = |hop: Hop| hop.link.name.as_str().starts_with(LINK_PREFIX);
        let is_right =
            move || has_address(Some(&server), to) || next_hop(None, to).is_some_and(is_ours);
        if !spawn_blocking(is_right).await.unwrap_or(true) {
            let what = format!("a NAT rule sends connections for port {port} to {to}");
            let advice = "Look for a leftover rule with `iptables -t nat -S` or `nft list ruleset`, and remove it";
            return Inbound::Redirected(Reason::Redirect.fault(what, advice));
        }
    }
    let is_forwarded = |it: &Outcome| matches!(it, Outcome::Forwarded | Outcome::Translated(_));
    match outcomes.iter().enumerate().find_map(|(index, it)| Some((it.foreign_dropper()?, index))) {
        Some((by, index)) if outcomes.iter().any(Outcome::has_passed) => {
            Inbound::Limited(by, index)
        }
        Some((by, _)) => Inbound::Blocked(by),
        None if outcomes.iter().any(is_forwarded) => Inbound::Forwarded,
        None => Inbound::Unknown,
    }
}

/// Returns a sandbox's listening sockets, except for netnode's and Docker's resolvers. Blocks the thread.
pub(super) fn listeners(of: &Namespace, protocol: Protocol) -> Option<BTreeSet<SocketAddr>> {
    let mut all = listeners_in(of, protocol).ok()?;
    all.retain(|at| at.ip() != DEFAULT_DNS.ip());
    Some(all)
}

/// Checks whether one of the `listeners` accepts connections to an address. The fault's text follows the
/// container's name.
pub(super) fn check_listener(
    listeners: &BTreeSet<SocketAddr>,
    to: SocketAddr,
    protocol: Protocol,
) -> Result<(), Fault> {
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
        let any = if to.is_ipv4() { "0.0.0.0" } else { "::" };
        let advice = format!("Configure the application to listen on {any}");
        return Err(
            Reason::ListenAddress.fault(format!("listens only on {}", list(on_port)), advice)
        );
    }
    let others: BTreeSet<u16> = listeners.iter().map(SocketAddr::port).collect();
    let (what, advice) = if others.is_empty() {
        let protocol = protocol.to_string().to_uppercase();
        let what = format!("is not listening on port {port} or any other {protocol} port");
        (what, "Check that the application has started, and check the container's logs")
    } else {
        let what = format!("listens on {} instead of port {port}", list(others));
        (what, "Use a port that the application listens on, or reconfigure the application")
    };
    Err(Reason::NoListener.fault(what, advice))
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
