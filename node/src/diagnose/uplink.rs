//! Checks the host's own route, interface and gateway towards an address that has just failed to answer.

use std::net::{IpAddr, SocketAddr};

use netdb::{MemberInfo, MemberState, diagnostics::Member};
use netnode_kernel::{
    Hop, Neighbour, default_routes, host_nets, neighbour, next_hop, traffic_control_drops,
};
use netnode_plan::wireguard::is_inside;
use netnode_runtime::tasks::spawn_blocking;

use super::{Context, Fault, Reason, probe};
use crate::cluster::members::{host_list, host_name};

/// How a message refers to the route that is checked.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Route {
    ToAddress,
    /// The address is only a sample for looking up the default route, so messages omit it.
    Default,
}

/// Returns the reason why the host's own packets don't get to `to`, if that reason is on the host or its link.
/// A machine that is simply switched off is not reported. The caller must have sent a probe on that route first.
pub(super) async fn check(to: IpAddr, route: Route) -> Option<Fault> {
    match spawn_blocking(move || next_hop(None, to).ok_or_else(|| no_route(to))).await.ok()? {
        Ok(hop) => check_hop(hop, to, route).await.filter(|it| it.cause != Reason::NoNeighbour),
        Err(fault) => Some(fault),
    }
}

/// Like [`check`], for the route that carries the traffic to a member, which is outside WireGuard.
pub(super) async fn check_member(context: &Context, member: &Member) -> Option<Fault> {
    check(context.wireguard.shown_address(member).ip(), Route::ToAddress).await
}

/// Reports the `hosts` whose IP version differs from that of `own`, the address that this host advertises.
pub(super) fn check_ip_versions<'a>(
    own: SocketAddr,
    hosts: impl IntoIterator<Item = &'a MemberInfo>,
) -> Option<Fault> {
    // Ignore unknown addresses. Also ignore WireGuard's addresses, to which the hosts switch one after another.
    let version = |at: SocketAddr| {
        let version = if at.ip().to_canonical().is_ipv4() { "IPv4" } else { "IPv6" };
        (at.port() != 0 && !at.ip().is_unspecified() && !is_inside(at.ip())).then_some(version)
    };
    let (ours, port) = (version(own)?, own.port());
    let differs = |it: &&MemberInfo| {
        it.state != MemberState::Left && version(it.member.addr).is_some_and(|it| it != ours)
    };
    let others: Vec<_> = hosts.into_iter().filter(differs).collect();
    let theirs = version(others.first()?.member.addr)?;
    let others = host_list(others.into_iter().map(host_name));
    let what = format!(
        "containers have no tunnel to {others}, because the advertised address is {theirs} there but {ours} on this host"
    );
    let advice = format!(
        "Set `advertise` to an address of the same IP version on every host, and restart netnode where you changed \
         it. If `listen` is set, an IPv6 address also needs `listen = \"[::]:{port}\"`"
    );
    Some(Reason::Setting.fault(what, advice))
}

/// Explains why the host has no usable route to `to`. Blocks the thread.
pub(super) fn no_route(to: IpAddr) -> Fault {
    let has_default = default_routes().iter().any(|(it, _)| it.address.is_ipv4() == to.is_ipv4());
    if has_default {
        let what = format!(
            "a blackhole or unreachable route, or a routing rule, rejects packets for {to}"
        );
        let advice = "Look for it with `ip rule` and `ip route show table all`";
        return Reason::NoRoute.fault(what, advice);
    }
    let advice =
        "Check its interfaces with `ip link`, and its default route with `ip route` and `ip rule`";
    Reason::NoRoute.fault(format!("the host has no route to {to}"), advice)
}

/// Checks a route's interface and its next hop.
pub(super) async fn check_hop(hop: Hop, to: IpAddr, route: Route) -> Option<Fault> {
    let (subject, command) = match route {
        Route::ToAddress => (format!("the route to {to}"), format!("`ip route get {to}`")),
        Route::Default => ("the default route".to_owned(), "`ip route`".to_owned()),
    };
    let Hop { link, gateway, is_local: false, .. } = hop else { return None };
    let (name, index, next) = (&link.name, link.index, gateway.unwrap_or(to));
    let (entry, nets) =
        spawn_blocking(move || (neighbour(None, index, next), host_nets())).await.ok()?;
    let mut lans = nets.map_or_default(|it| it.addresses);
    lans.retain(|(_, net)| net.contains(&to));
    if let Some((lan, _)) = lans.first().filter(|_| lans.iter().all(|(it, _)| it != name)) {
        let what =
            format!("{to} is in the subnet of {lan}, but a route sends its packets to {name}");
        let advice =
            format!("Check {command}, and remove that route or exempt the subnet from the VPN");
        return Some(Reason::NoRoute.fault(what, advice));
    }
    // Any other interface with a controller may belong to a VRF, where a route to the LAN is normal.
    if link.bridge.is_some()
        && gateway.is_none()
        && (link.peer.is_some() || route == Route::Default)
    {
        let what = format!("{subject} leads to the bridge port {name} instead of a router");
        let advice = "Remove that route, and make DHCP clients such as dhcpcd and ConnMan ignore bridge ports";
        return Some(Reason::NoRoute.fault(what, advice));
    }
    if !link.is_running {
        let what = format!("{subject} leads to interface {name}, which has no carrier");
        return Some(Reason::Link.fault(what, "Check its cable, Wi-Fi or VPN, and `ip route`"));
    }
    let drops = async || spawn_blocking(move || traffic_control_drops(index)).await.unwrap_or(0);
    let before = drops().await;
    let is_suspect = before > 0 || matches!(entry, Some(Neighbour::Static(_)));
    if is_suspect && probe::ping(&probe::host()?, next, 0, 1).await.is_failure() {
        if drops().await > before {
            let what = format!("traffic control on {name} drops the packets for {next}");
            return Some(Reason::Link.fault(what, format!("Check `tc -s qdisc show dev {name}`")));
        }
        if let Some(Neighbour::Static(mac)) = entry {
            let what = format!("{next} doesn't answer at {mac}, its static neighbour entry");
            let advice = format!("If that is outdated, run `ip neigh delete {next} dev {name}`");
            return Some(Reason::Gateway.fault(what, advice));
        }
    }
    entry.filter(|it| *it == Neighbour::Silent)?;
    if gateway.is_some() {
        let what = format!("{subject} leads to the gateway {next}, which doesn't answer on {name}");
        let advice =
            format!("Check that the router is on, and that {command} names the right gateway");
        return Some(Reason::Gateway.fault(what, advice));
    }
    let what = format!("{subject} leads to {name}, where no machine answers for that address");
    let advice = format!(
        "Check the address, that the machine is on, and that {command} names the right interface"
    );
    Some(Reason::NoNeighbour.fault(what, advice))
}
