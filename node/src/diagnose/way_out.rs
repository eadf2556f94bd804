//! Finds where the packets of a failed probe are lost between a container and an outside address.
//!
//! The checks run in the order of the packet's path. A firewall is therefore blamed only if the packet is routed
//! correctly and its reply could return.

use std::{fs, net::IpAddr};

use netnode_kernel::{
    Hop, HopLink, Namespace, Neighbour, flows_in, forwarded_hop, host_link, host_nets, neighbour,
    next_hop, peer_at, trace_packet,
};
use netnode_plan::{
    host::firewall::{
        Flow, Hook,
        probes::{Dropper, LINK_PREFIX, Outcome, PacketKind},
    },
    records::LinkName,
};
use netnode_runtime::tasks::spawn_blocking;

use super::{
    Fault, Reason,
    advice::{DOCKER_RESTART_WARNING, RESTART_CONTAINER},
    connection::Checked,
    inside::{self, Connection, Role},
    probe::{ProbeResult, has_address},
    uplink::{self, Route},
};

const RESTART_DOCKER: &str = "Run `systemctl restart docker`";

/// The last point that a probe's packets are known to reach.
#[derive(Clone, Debug)]
pub(super) enum End {
    /// The container's own settings stop the packet or its reply.
    Container(Fault),
    /// The packet enters a tunnel inside the container.
    Tunnel(LinkName),
    /// The packet leaves the container towards this bridge, but no conntrack entry for it appears on the host.
    Bridge(LinkName),
    /// The destination is another machine on this bridge.
    Bridged(LinkName),
    /// A link, address, route or NAT rule of the host is wrong.
    Host(Fault),
    /// A firewall drops the packet after it has arrived on this bridge.
    Firewall(Box<Dropper>, LinkName),
    /// A firewall drops the reply.
    ReplyDropped(Box<Dropper>),
    /// The packet reaches the host itself.
    Delivered,
    /// The packet leaves the host on this route.
    Left(Hop),
    /// The reply reaches the host, but not the container's socket.
    Returned,
    /// The packet doesn't pass through a bridge of the host, or the tests are inconclusive.
    Unknown,
}

/// Traces the packets of a probe that has just failed. `overlays` are the container's addresses on networks other than
/// bridge networks.
pub(super) async fn follow(probe: Checked, overlays: Vec<IpAddr>) -> End {
    let (to, is_refused) = (probe.to, probe.result == ProbeResult::Refused);
    let work = move || {
        let hop = next_hop(Some(&probe.from), to).filter(|it| !it.is_local)?;
        if hop.link.is_tunnel {
            return Some(End::Tunnel(hop.link.name));
        }
        let connection = probe.connection(hop.source.filter(|it| !overlays.contains(it))?);
        let bridge = match check_links(&probe.from, &hop, connection) {
            Ok(bridge) => bridge,
            Err(end) => return Some(end),
        };
        let end = pass_host(&bridge, connection, &probe);
        if matches!(end, End::Host(_) | End::Firewall(..) | End::ReplyDropped(_)) {
            return Some(end);
        }
        let inside = inside::check_firewall(&probe.from, (&hop, Role::Client), connection);
        Some(inside.map_or(end, End::Container))
    };
    match spawn_blocking(work).await.ok().flatten().unwrap_or(End::Unknown) {
        End::Left(hop) if !is_refused => {
            let found = uplink::check_hop(hop.clone(), to, Route::ToAddress).await;
            found.map_or(End::Left(hop), End::Host)
        }
        end => end,
    }
}

/// Traces a packet through this host's firewalls, as if it had arrived on `link`. Blocks the thread.
fn trace(link: &LinkName, connection: Connection, kind: PacketKind) -> Outcome {
    trace_packet(connection.packet(link, kind)).unwrap_or(Outcome::Unknown)
}

/// Checks the veth pair, the bridge, its address and the route back. Returns the bridge.
fn check_links(container: &Namespace, hop: &Hop, connection: Connection) -> Result<HopLink, End> {
    let (client, to) = (connection.client, connection.server.ip());
    let Some(port) = hop.link.peer.and_then(host_link).filter(|it| it.peer == Some(hop.link.index))
    else {
        let what = format!(
            "packets for {to} are routed to {}, which doesn't lead to the host",
            hop.link.name
        );
        let advice = "Check `ip rule` and `ip route` there, and any VPN";
        let end = End::Container(Reason::NoRoute.fault(what, advice));
        // Report the container's routes as the cause only if the outgoing interface is a veth. Any other interface may
        // be a macvlan that another program has set up, which bypasses the host on purpose.
        return Err(hop.link.peer.map_or(End::Unknown, |_| end));
    };
    let Some(bridge) = port.bridge.filter(|_| port.is_running).and_then(host_link) else {
        let how = if port.is_running { "is not on any bridge" } else { "is down" };
        let what = format!("the container's interface {} {how}", port.name);
        return Err(End::Host(Reason::Link.fault(what, RESTART_CONTAINER)));
    };
    let name = &bridge.name;
    if !bridge.is_running {
        let advice = format!("Run `ip link set {name} up`");
        return Err(End::Host(Reason::Link.fault(format!("bridge {name} is down"), advice)));
    }
    check_gateway(container, hop, name, connection)?;
    let back = next_hop(None, client).map(|it| it.link.name);
    if back.as_ref() != Some(name) {
        let way = back.map_or("have no route".to_owned(), |link| format!("are routed to {link}"));
        let advice = "Look for a VPN's rule or a missing route with `ip rule` and `ip route show table all`, and \
                      exempt the bridge's subnet from the VPN";
        let what = format!("replies for bridge {name} {way}");
        return Err(End::Host(Reason::ReverseRoute.fault(what, advice)));
    }
    Ok(bridge)
}

/// Checks that the container's next hop is the host.
fn check_gateway(
    inside: &Namespace,
    hop: &Hop,
    name: &LinkName,
    of: Connection,
) -> Result<(), End> {
    let to = of.server.ip();
    Err(match hop.gateway {
        Some(IpAddr::V6(gateway)) if gateway.is_unicast_link_local() => return Ok(()),
        gateway if has_address(None, gateway.unwrap_or(to)) => return Ok(()),
        Some(gateway) => {
            if let Some(right) = gateway_on(name, of.client) {
                let what =
                    format!("the route to {to} leads to {gateway} instead of the gateway {right}");
                return Err(End::Container(Reason::NoRoute.fault(what, "Check `ip route` there")));
            }
            let what = format!("bridge {name} has lost the gateway address {gateway}");
            let advice = format!(
                "{RESTART_DOCKER}, and keep NetworkManager and systemd-networkd away from the bridge. {DOCKER_RESTART_WARNING}"
            );
            End::Host(Reason::Gateway.fault(what, advice))
        }
        None if neighbour(Some(inside), hop.link.index, to) == Some(Neighbour::Silent) => {
            let what = format!(
                "{to} is in the subnet of bridge {name}, where no container has that address"
            );
            let advice = "If the address belongs to another machine, recreate the bridge's network with another subnet";
            End::Host(Reason::SubnetOverlap.fault(what, advice))
        }
        None => End::Bridged(name.clone()),
    })
}

/// The host's IPv4 address on a bridge, if it still has one in the client's subnet.
fn gateway_on(bridge: &LinkName, client: IpAddr) -> Option<IpAddr> {
    let mut all = host_nets().ok()?.addresses.into_iter();
    all.find(|(link, net)| link == bridge && net.contains(&client) && client.is_ipv4())
        .map(|(_, net)| net.addr())
}

/// Checks the host's route, firewalls and NAT.
fn pass_host(bridge: &HopLink, connection: Connection, probe: &Checked) -> End {
    let (&Checked { to, port, since, .. }, name) = (probe, &bridge.name);
    let Some(own) = next_hop(None, to) else { return End::Host(uplink::no_route(to)) };
    let outcome = trace(name, connection, PacketKind::First);
    let Ok(mut flows) = flows_in(None, (connection.client, to), |port| since.has_port(port)) else {
        return End::Unknown;
    };
    flows.retain(|it| it.front.port() == port.unwrap_or(0));
    let redirect = |to: String| {
        let what = format!("a NAT rule redirects packets for {} to {to}", connection.server);
        let advice = "Start the server that the rule is for, or remove the rule";
        End::Host(Reason::Redirect.fault(what, advice))
    };
    match outcome {
        Outcome::Dropped(dropper) => End::Firewall(Box::new(dropper), name.clone()),
        Outcome::Unrouted => End::Host(unrouted("packets from bridge", name)),
        Outcome::Unknown => End::Unknown,
        // If there is no conntrack entry, and no TCP reset could have deleted one, the probe was lost before it reached
        // the host's connection tracking. For a ping, report the location as unknown, because the traced test packet is
        // not ICMP and may match different firewall rules.
        _ if flows.is_empty() && probe.result != ProbeResult::Refused => {
            port.map_or(End::Unknown, |_| End::Bridge(name.clone()))
        }
        Outcome::Delivered if own.is_local => End::Delivered,
        Outcome::Delivered => redirect("the host itself".to_owned()),
        // If the destination is one of the host's own addresses, a NAT rule that rewrites it is not a fault, because
        // that is how published ports work.
        Outcome::Translated(_) if own.is_local => End::Unknown,
        Outcome::Translated(other) => redirect(other.to_string()),
        Outcome::Forwarded => {
            let onward = forwarded_hop(connection.client, bridge.index, to).unwrap_or(own.clone());
            if onward.link.index != own.link.index && !flows.iter().any(|it| it.is_answered) {
                let what = format!(
                    "a routing rule sends the packets from bridge {name} to {}, where nothing answers, whereas the \
                     host's own packets take {}",
                    onward.link.name, own.link.name
                );
                let advice = "Check `ip rule`, and the VPN that the rule is for";
                return End::Host(Reason::NoRoute.fault(what, advice));
            }
            check_return(name, onward, connection, &flows)
        }
    }
}

/// The fault of `packets` that arrive on `link`, and that the kernel refuses to route.
pub(super) fn unrouted(packets: &str, link: &LinkName) -> Fault {
    let advice =
        format!("Check `sysctl net.ipv4.ip_forward net.ipv4.conf.{link}.forwarding` and `ip rule`");
    Reason::NoRoute.fault(format!("the host doesn't forward {packets} {link}"), advice)
}

/// Checks that the replies to a forwarded packet can return.
fn check_return(bridge: &LinkName, onward: Hop, connection: Connection, flows: &[Flow]) -> End {
    // If there is no conntrack entry, for example because a TCP reset deleted it, the return path can't be checked: the
    // address to which replies are sent is unknown.
    let Some(first) = flows.first() else { return End::Left(onward) };
    let is_answered = flows.iter().any(|it| it.is_answered);
    if let Some(flow) = flows.iter().find(|it| !is_answered && !has_address(None, it.back)) {
        if flow.back != flow.from {
            let what = format!(
                "a NAT rule gives the packets the source {}, which the host doesn't have",
                flow.back
            );
            let advice = "Unless your router sends that address to this host, correct or remove the SNAT rule";
            return End::Host(Reason::NoNat.fault(what, advice));
        }
        // A routed network may work without NAT, because the upstream router may have a route back to it.
        if bridge.as_str().starts_with(LINK_PREFIX) {
            return End::Left(onward);
        }
        let what = format!(
            "packets from bridge {bridge} leave without NAT, so their replies can't return"
        );
        let advice = format!(
            "{RESTART_DOCKER} if its rules were flushed. Check that its `iptables` setting and the network's \
             `enable_ip_masquerade` are on, and that no rule exempts the bridge from NAT. {DOCKER_RESTART_WARNING}"
        );
        return End::Host(Reason::NoNat.fault(what, advice));
    }
    let back = Some(first.back).filter(|it| *it != connection.client);
    let kind = back.map_or(PacketKind::Reply, PacketKind::MasqueradedReply);
    let link = &onward.link.name;
    match trace(link, connection, kind) {
        // Blame the firewall only if conntrack has seen a reply, or if the rule is in the prerouting hook and may drop
        // the reply before conntrack sees it.
        Outcome::Dropped(dropper) if is_answered || dropper.hook == Hook::Prerouting => {
            End::ReplyDropped(Box::new(dropper))
        }
        Outcome::Unrouted if is_answered => End::Host(unrouted("the replies from", link)),
        _ if is_answered => End::Returned,
        _ => End::Left(onward),
    }
}

/// Finds the host's firewall that drops a connection within a bridge, whose packets it sees only with `br_netfilter`.
pub(super) async fn cross_bridge(connection: Connection) -> Option<End> {
    fs::read("/proc/sys/net/bridge/bridge-nf-call-iptables")
        .ok()
        .filter(|it| it.starts_with(b"1"))?;
    let work = move || {
        let link = peer_at(connection.client)?.link;
        let Outcome::Dropped(by) = trace(&link, connection, PacketKind::First) else { return None };
        Some(End::Firewall(Box::new(by), link))
    };
    spawn_blocking(work).await.ok()?
}
