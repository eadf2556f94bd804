//! Finds where the packets of a failed probe end on their way from a container to an outside address.
//!
//! The checks follow the packet, so a firewall is blamed only for a packet that takes the right way and whose reply
//! could return.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use netnode_kernel::{Hop, Namespace, host_flows, host_link, next_hop, trace_packet};
use netnode_plan::{
    host::firewall::{
        DOCKER_GATEWAY_BRIDGE,
        testing::{Dropper, Outcome, PacketKind, TestPacket, Transport},
    },
    records::{LinkName, Protocol},
};
use tokio::task::spawn_blocking;

use super::probe::Since;

/// The port with which the failure of a ping is traced.
const TRACED_PORT: u16 = 443;
const RESTART_DOCKER: &str = "Run `systemctl restart docker`";

/// A probe that has just failed.
#[derive(Clone, Copy)]
pub(super) struct FailedProbe {
    pub(super) to: IpAddr,
    /// `None` for a ping.
    pub(super) port: Option<u16>,
    pub(super) protocol: Protocol,
    pub(super) is_refused: bool,
    /// A point before the probe.
    pub(super) since: Since,
}

impl FailedProbe {
    /// The destination of the test packet that stands for the probe.
    pub(super) fn traced(self) -> SocketAddr {
        SocketAddr::new(self.to, self.port.unwrap_or(TRACED_PORT))
    }
}

/// The place at which a packet ends.
#[derive(Clone, Debug)]
pub(super) enum End {
    /// The packet doesn't leave the container, or leaves it through a tunnel with this name.
    Container(Option<LinkName>),
    /// A link, address, route or NAT rule of the host is wrong.
    Obstacle(Obstacle),
    /// A firewall drops the packet after it has arrived on this bridge.
    Firewall(Dropper, LinkName),
    /// The packet reaches the host itself.
    Delivered,
    /// The packet leaves the host on this interface.
    Left(LinkName),
    /// The reply reaches the host, but not the container's socket.
    Returned,
    /// The packet doesn't pass through a bridge of the host, or the tests are inconclusive.
    Unknown,
}

/// A fault of the host, described without the names of the host and the container.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Obstacle {
    /// The cause in the JSON output of `why`.
    pub(super) cause: &'static str,
    pub(super) what: String,
    pub(super) advice: String,
}

/// Follows the packets of a probe that has just failed. `overlays` are the container's addresses that don't lead
/// to a bridge of the host.
pub(super) async fn follow(
    container: &Arc<Namespace>,
    overlays: Vec<IpAddr>,
    probe: FailedProbe,
) -> End {
    let container = Arc::clone(container);
    let work = move || {
        let hop = next_hop(Some(&container), probe.to).filter(|it| !it.is_local)?;
        if hop.link.is_tunnel {
            return Some(End::Container(Some(hop.link.name)));
        }
        let client = hop.source.filter(|it| !overlays.contains(it))?;
        Some(match check_links(&hop, client, probe.to)? {
            Ok(bridge) => pass_host(bridge, client, probe),
            Err(obstacle) => End::Obstacle(obstacle),
        })
    };
    spawn_blocking(work).await.ok().flatten().unwrap_or(End::Unknown)
}

/// Traces a connection's first packet through this host's firewalls, as if it had arrived on `link`. Blocks the thread.
pub(super) fn trace(
    link: LinkName,
    client: IpAddr,
    server: SocketAddr,
    protocol: Protocol,
) -> Outcome {
    let transport = if protocol == Protocol::Udp { Transport::Udp } else { Transport::Tcp };
    trace_packet(TestPacket { link, client, server, transport, kind: PacketKind::First })
        .unwrap_or(Outcome::Unknown)
}

/// Checks the veth pair, the bridge, its address and the route back, and returns the bridge.
fn check_links(hop: &Hop, client: IpAddr, to: IpAddr) -> Option<Result<LinkName, Obstacle>> {
    let fail =
        |cause, what, advice: &str| Some(Err(Obstacle { cause, what, advice: advice.to_owned() }));
    let port = host_link(hop.link.peer?).filter(|it| it.peer == Some(hop.link.index))?;
    let Some(bridge) = port.bridge.filter(|_| port.is_running).and_then(host_link) else {
        let how = if port.is_running { "is not on any bridge" } else { "is down" };
        return fail(
            "link",
            format!("the container's interface {} {how}", port.name),
            "Restart the container",
        );
    };
    let name = bridge.name;
    if !bridge.is_running {
        return fail(
            "link",
            format!("bridge {name} is down"),
            &format!("Run `ip link set {name} up`"),
        );
    }
    let is_hosts = |address| next_hop(None, address).is_some_and(|it| it.is_local);
    match hop.gateway {
        Some(IpAddr::V6(gateway)) if gateway.is_unicast_link_local() => {}
        Some(gateway) if !is_hosts(gateway) => {
            let advice = format!(
                "{RESTART_DOCKER}, and keep NetworkManager and systemd-networkd away from the bridge"
            );
            return fail(
                "gateway",
                format!("bridge {name} has lost the gateway address {gateway}"),
                &advice,
            );
        }
        None if !is_hosts(to) => {
            let what = format!(
                "{to} is in the subnet of bridge {name}, so packets for it never leave that bridge"
            );
            let advice = "If the address belongs to another machine, recreate the bridge's network with another subnet";
            return fail("subnet-overlap", what, advice);
        }
        _ => {}
    }
    let back = next_hop(None, client).map(|it| it.link.name);
    if back.as_ref() != Some(&name) {
        let way = back.map_or("have no route".to_owned(), |link| format!("are routed to {link}"));
        let advice = "Look for a VPN's rule or a missing route with `ip rule` and `ip route show table all`, and \
                      exempt the bridge's subnet from the VPN";
        return fail("reverse-route", format!("replies for bridge {name} {way}"), advice);
    }
    Some(Ok(name))
}

/// Checks the host's route, firewalls and NAT.
fn pass_host(bridge: LinkName, client: IpAddr, probe: FailedProbe) -> End {
    let FailedProbe { to, port, protocol, is_refused, since } = probe;
    let obstacle = |cause, what, advice: &str| {
        End::Obstacle(Obstacle { cause, what, advice: advice.to_owned() })
    };
    let Some(onward) = next_hop(None, to) else {
        return obstacle(
            "no-route",
            format!("the host has no route to {to}"),
            "Check its default route with `ip route`",
        );
    };
    let outcome = trace(bridge.clone(), client, probe.traced(), protocol);
    let Ok(mut flows) = host_flows(client, to, |port| since.has_port(port)) else {
        return End::Unknown;
    };
    flows.retain(|it| it.front.port() == port.unwrap_or(0));
    match outcome {
        Outcome::Dropped(dropper) => End::Firewall(dropper, bridge),
        Outcome::Unrouted => {
            let advice = format!(
                "Check `sysctl net.ipv4.ip_forward net.ipv4.conf.{bridge}.forwarding` and `ip rule`"
            );
            obstacle(
                "no-route",
                format!("the host doesn't forward packets from bridge {bridge}"),
                &advice,
            )
        }
        Outcome::Unknown => End::Unknown,
        // A reset deletes the entry of its connection, and the trace of a ping doesn't meet the rules for ICMP.
        _ if flows.is_empty() && !is_refused => {
            if port.is_some() {
                End::Container(None)
            } else {
                End::Unknown
            }
        }
        Outcome::Delivered if onward.is_local => End::Delivered,
        Outcome::Delivered => {
            let what =
                format!("a NAT rule redirects packets for {} to the host itself", probe.traced());
            obstacle("redirect", what, "Start the proxy that the rule is for, or remove the rule")
        }
        Outcome::Forwarded if flows.iter().any(|it| it.is_answered) => End::Returned,
        Outcome::Forwarded
            if bridge.as_str() == DOCKER_GATEWAY_BRIDGE
                && flows.iter().any(|it| it.to == it.front && it.back == it.from) =>
        {
            let what = format!(
                "packets from bridge {bridge} leave without NAT, so their replies can't return"
            );
            let advice = format!(
                "{RESTART_DOCKER} to restore its rules, and check that its `iptables` setting is on"
            );
            obstacle("no-nat", what, &advice)
        }
        Outcome::Forwarded => End::Left(onward.link.name),
    }
}
