//! Checks one end of a failed connection inside its container: the interface, the route, the neighbour entry, the
//! container's own firewall and its queue of new connections.
//!
//! All functions block.

use std::{
    net::{IpAddr, SocketAddr},
    thread,
    time::Duration,
};

use netnode_kernel::{
    Hop, Namespace, Neighbour, link_in, neighbour, next_hop, trace_inside, unaccepted_connections,
};
use netnode_plan::{
    host::{
        firewall::probes::{Outcome, PacketKind, TestPacket, Transport},
        planner::Local,
    },
    records::{LinkName, Mac},
};
use serde::{Deserialize, Serialize};

use super::{Fault, Reason, advice::RESTART_CONTAINER, probe::has_address};

/// The destination port of the test packet that is traced in place of a failed ping.
pub(super) const TRACED_PORT: u16 = 443;

/// The time that a server has to accept a connection, and the number of checks in that time.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(1);
const ACCEPT_POLLS: u32 = 10;

/// A connection that has just been probed.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Connection {
    pub(super) client: IpAddr,
    pub(super) server: SocketAddr,
    pub(super) is_udp: bool,
}

/// Whether a container is the client or the server of a connection.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    Client,
    Server,
}

impl Connection {
    pub(super) fn packet(self, link: &LinkName, kind: PacketKind) -> TestPacket {
        let transport = if self.is_udp { Transport::Udp } else { Transport::Tcp };
        TestPacket { link: link.clone(), client: self.client, server: self.server, transport, kind }
    }
}

/// Checks a container's end of a connection to another container on the network of `local`. `peer_mac` is the other
/// container's MAC address, if it is known and on the same link.
pub(super) fn check_endpoint(
    namespace: &Namespace,
    (local, role): (&Local, Role),
    connection: Connection,
    peer_mac: Option<Mac>,
) -> Option<Fault> {
    let Connection { client, server, .. } = connection;
    let (own, peer) =
        if role == Role::Client { (client, server.ip()) } else { (server.ip(), client) };
    let broken = |what: String| Some(Reason::InsideContainer.fault(what, RESTART_CONTAINER));
    let Some(link) = link_in(namespace, local.mac, &local.interface)? else {
        return broken(format!("the interface with the address {own} is missing"));
    };
    let name = &link.name;
    if !link.is_running {
        return broken(format!("interface {name} is down"));
    }
    if !has_address(Some(namespace), own) {
        return broken(format!("interface {name} has lost its address {own}"));
    }
    if link.mac != Some(local.mac) {
        return broken(format!("the MAC address of interface {name} is no longer {}", local.mac));
    }
    let hop = match next_hop(Some(namespace), peer) {
        Some(hop) if hop.link.index == link.index || own == peer => hop,
        other => {
            let how = other
                .map_or("have no route".to_owned(), |it| format!("are routed to {}", it.link.name));
            let advice = "Check `ip rule` and `ip route` there. If a VPN runs there, exempt the network's subnet";
            let what = format!("packets for {peer} {how} instead of {name}");
            return Some(Reason::NoRoute.fault(what, advice));
        }
    };
    if let Some((Neighbour::Static(mac), right)) =
        neighbour(Some(namespace), link.index, peer).zip(peer_mac)
        && mac != right
    {
        let what = format!(
            "a static neighbour entry sends the packets for {peer} to {mac} instead of {right}"
        );
        let advice = format!("Run `ip neighbour delete {peer} dev {name}` there");
        return Some(Reason::InsideContainer.fault(what, advice));
    }
    check_firewall(namespace, (&hop, role), connection)
}

/// Traces a connection's first packet and its reply through the container's firewall.
pub(super) fn check_firewall(
    namespace: &Namespace,
    (hop, role): (&Hop, Role),
    connection: Connection,
) -> Option<Fault> {
    let Connection { client, server, .. } = connection;
    let tests = match role {
        Role::Client => [
            (PacketKind::Outgoing, format!("outgoing packets to {server}")),
            (PacketKind::Reply, format!("the replies from {server}")),
        ],
        Role::Server => [
            (PacketKind::First, format!("packets from {client} to port {}", server.port())),
            (PacketKind::OutgoingReply, format!("the replies to {client}")),
        ],
    };
    let packets = tests.each_ref().map(|(kind, _)| connection.packet(&hop.link.name, *kind));
    let outcomes = trace_inside(namespace, &packets).unwrap_or_default();
    let what = outcomes.iter().zip(tests).find_map(|(outcome, (_, packets))| match outcome {
        Outcome::Translated(to) => Some(format!("a NAT rule redirects {packets} to {to}")),
        _ => Some(format!("the firewall {} blocks {packets}", outcome.foreign_dropper()?.name())),
    });
    let advice = "Change the container's own firewall rules, such as those of a VPN's kill switch";
    what.map(|what| Reason::InsideContainer.fault(what, advice))
}

/// Reports a server that leaves established connections in its queue. A probe succeeds until that queue is full.
pub(super) fn check_accepts(namespace: &Namespace, port: u16) -> Option<Fault> {
    let mut waiting = unaccepted_connections(namespace, port);
    for _ in 0..ACCEPT_POLLS {
        waiting.first()?;
        thread::sleep(ACCEPT_TIMEOUT / ACCEPT_POLLS);
        waiting = &waiting & &unaccepted_connections(namespace, port);
    }
    let what = format!("the process that listens on port {port} doesn't accept its connections");
    let advice = "It is stopped, hung or overloaded. Check its logs, or restart the container";
    waiting.first().map(|_| Reason::NotAccepting.fault(what, advice))
}
