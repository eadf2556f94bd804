//! Probes the MTU of the WireGuard path to each host with padded pings, and stores a lower MTU in a route to that host.
//!
//! The kernel applies a route's MTU to gossip and streams. For an overlay's packet that is too large, it sends the container
//! an ICMP error, or fragments the VXLAN packet inside the tunnel.

use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket},
};

use netlink_packet_core::{NLM_F_CREATE, NLM_F_REPLACE};
use netlink_packet_route::{
    AddressFamily, RouteNetlinkMessage,
    route::{RouteAttribute, RouteMetric, RouteProtocol},
};
use netnode_plan::{
    host::{checksum::checksum, links::Route},
    wireguard::LINK,
};
use nix::net::if_::if_nametoindex;
use rustix::net::sockopt::{Ipv4PathMtuDiscovery, set_ip_mtu_discover};
use socket2::{Domain, Protocol, Type};

use crate::linux::{PROTOCOL, query, read, socket::Socket, write};

const IP_HEADER_LEN: usize = 20;
const ECHO_REQUEST: u8 = 8;
const ECHO_REPLY: u8 = 0;
/// The start of a probe's payload, which tells replies to probes from replies to other pings.
const MAGIC: &[u8; 8] = b"netnodem";
/// The offset of the payload in an ICMP message.
const PAYLOAD_AT: usize = 8;
/// The most packets that one call reads, in case another host floods the link with pings.
const MAX_READS: usize = 4096;

/// A raw ICMP socket on the WireGuard link, which never blocks.
#[derive(Debug)]
pub struct MtuProber(UdpSocket);

impl MtuProber {
    /// Opens the socket.
    ///
    /// # Errors
    /// The link doesn't exist, or permission is denied.
    pub fn open() -> io::Result<Self> {
        let socket = socket2::Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::ICMPV4))?;
        socket.bind_device(Some(LINK.as_bytes()))?;
        socket.set_nonblocking(true)?;
        // Probes are never fragmented, and may exceed the route's MTU.
        set_ip_mtu_discover(&socket, Ipv4PathMtuDiscovery::PROBE)?;
        Ok(Self(socket.into()))
    }

    /// Sends an IP packet of `size` bytes. An error counts as a lost probe.
    pub fn send(&self, to: Ipv4Addr, size: u32) {
        let mut message = [&[ECHO_REQUEST, 0, 0, 0, 0, 0, 0, 0], &MAGIC[..]].concat();
        message.resize(usize::try_from(size).unwrap_or(0).saturating_sub(IP_HEADER_LEN), 0);
        let sum = checksum(&message);
        if let Some(field) = message.get_mut(2..4) {
            field.copy_from_slice(&sum);
        }
        let _ = self.0.send_to(&message, SocketAddr::from((to, 0)));
    }

    /// The sender and size of each reply that has arrived since the last call.
    pub fn take_replies(&self) -> Vec<(Ipv4Addr, u32)> {
        let mut packet = [0; 2048];
        let replies = (0..MAX_READS).map_while(|_| {
            let (size, from) = self.0.recv_from(&mut packet).ok()?;
            let message = packet.get(IP_HEADER_LEN..size).unwrap_or_default();
            let is_reply = message.first() == Some(&ECHO_REPLY)
                && message.get(PAYLOAD_AT..).is_some_and(|payload| payload.starts_with(MAGIC));
            Some(match from.ip() {
                IpAddr::V4(from) if is_reply => u32::try_from(size).ok().map(|size| (from, size)),
                _ => None,
            })
        });
        replies.flatten().collect()
    }
}

/// Reads the path MTUs that are stored in the WireGuard link's per-host routes. Blocks the thread.
///
/// # Errors
/// The link doesn't exist, or the routes can't be read.
pub fn path_mtus() -> io::Result<BTreeMap<Ipv4Addr, u32>> {
    let link = if_nametoindex(LINK)?;
    let all = query::routes(&mut Socket::route()?, AddressFamily::Inet)?;
    let routes = all.into_iter().filter_map(|found| {
        let (index, route) = read::route(&found)?;
        let is_ours = index == link && found.header.protocol == RouteProtocol::Other(PROTOCOL);
        let IpAddr::V4(to) = route.to.addr() else { return None };
        is_ours.then_some((to, read::RouteFields::of(&found).mtu?))
    });
    Ok(routes.collect())
}

/// Adds or updates a route with the given MTU for each host in `wanted`, and removes such routes for all other hosts.
/// Blocks the thread.
///
/// # Errors
/// The link doesn't exist, or the kernel rejected a route.
pub fn set_path_mtus(wanted: &BTreeMap<Ipv4Addr, u32>) -> io::Result<()> {
    let (link, seen, mut socket) = (if_nametoindex(LINK)?, path_mtus()?, Socket::route()?);
    let route = |to: Ipv4Addr| write::route(link, &Route::new(IpAddr::V4(to).into(), None));
    for to in seen.keys().filter(|to| !wanted.contains_key(to)) {
        socket.change(&RouteNetlinkMessage::DelRoute(route(*to)), 0)?;
    }
    for (to, mtu) in wanted.iter().filter(|(to, mtu)| seen.get(to) != Some(mtu)) {
        let mut message = route(*to);
        message.attributes.push(RouteAttribute::Metrics(vec![RouteMetric::Mtu(*mtu)]));
        socket.change(&RouteNetlinkMessage::NewRoute(message), NLM_F_CREATE | NLM_F_REPLACE)?;
    }
    Ok(())
}
