//! Asks the kernel where a packet goes next, and what has become of a connection, for diagnostics.

use std::{io, net::IpAddr};

use netlink_packet_core::NLM_F_REQUEST;
use netlink_packet_route::{
    RouteNetlinkMessage,
    link::{InfoKind, LinkAttribute, LinkFlags, LinkInfo, LinkMessage},
    route::{RouteAttribute, RouteMessage, RouteMetric, RouteType},
};
use netnode_plan::{host::firewall::Flow, records::LinkName};

use super::{
    conntrack, identity::Namespace, namespace::inside, read, route_address, socket::Socket, write,
};

/// The result of a route lookup.
#[derive(Clone, Debug)]
pub struct Hop {
    /// The outgoing interface.
    pub link: HopLink,
    /// The source address.
    pub source: Option<IpAddr>,
    /// The router, unless the destination is on the link.
    pub gateway: Option<IpAddr>,
    /// Whether the destination is one of the namespace's own addresses.
    pub is_local: bool,
    /// The size of the largest packet.
    pub mtu: u32,
}

/// An interface on a packet's way.
#[derive(Clone, Debug)]
pub struct HopLink {
    /// The interface's name.
    pub name: LinkName,
    /// The interface's index in its namespace.
    pub index: u32,
    /// Whether the interface is up and has a carrier.
    pub is_running: bool,
    /// Whether the interface is a tunnel, such as that of a VPN.
    pub is_tunnel: bool,
    /// The index of the other end of a veth pair, in that end's namespace.
    pub peer: Option<u32>,
    /// The index of the interface's bridge.
    pub bridge: Option<u32>,
    mtu: u32,
}

/// Looks up the route to an address in a namespace, or on the host. Returns `None` if there is no usable route.
pub fn next_hop(namespace: Option<&Namespace>, to: IpAddr) -> Option<Hop> {
    let socket =
        namespace.map_or_else(|| Ok(Socket::route()), |it| inside(&it.file, Socket::route));
    look_up(&mut socket.ok()?.ok()?, to)
}

/// Describes the host's interface with this index.
pub fn host_link(index: u32) -> Option<HopLink> {
    link(&mut Socket::route().ok()?, index)
}

/// The connections between two addresses that have passed the host's firewall, selected by their source ports.
///
/// # Errors
/// The host's connection tracking can't be read.
pub fn host_flows(
    from: IpAddr,
    to: IpAddr,
    has_port: impl Fn(u16) -> bool,
) -> io::Result<Vec<Flow>> {
    conntrack::find(&mut Socket::netfilter()?, |it, port| {
        it.from == from && it.front.ip() == to && has_port(port)
    })
}

pub(super) fn look_up(socket: &mut Socket, to: IpAddr) -> Option<Hop> {
    let mut message = RouteMessage::default();
    let header = &mut message.header;
    (header.address_family, header.destination_prefix_length) = write::family_of(to);
    message.attributes.push(RouteAttribute::Destination(route_address(to)));
    let answer = socket.request(RouteNetlinkMessage::GetRoute(message), NLM_F_REQUEST).ok()?;
    let Some(RouteNetlinkMessage::NewRoute(route)) = answer else { return None };
    let (mut source, mut gateway, mut index, mut limit) = (None, None, 0, None);
    for attribute in &route.attributes {
        match attribute {
            RouteAttribute::PrefSource(address) => source = read::ip(address),
            RouteAttribute::Gateway(address) => gateway = read::ip(address),
            RouteAttribute::Oif(found) => index = *found,
            RouteAttribute::Metrics(all) => {
                limit = all
                    .iter()
                    .find_map(|it| if let RouteMetric::Mtu(mtu) = it { Some(*mtu) } else { None });
            }
            _ => {}
        }
    }
    let (link, is_local) = (link(socket, index)?, route.header.kind == RouteType::Local);
    let mtu = limit.unwrap_or(link.mtu);
    (is_local || route.header.kind == RouteType::Unicast).then_some(Hop {
        link,
        source,
        gateway,
        is_local,
        mtu,
    })
}

fn link(socket: &mut Socket, index: u32) -> Option<HopLink> {
    let mut request = LinkMessage::default();
    request.header.index = index;
    let answer = socket.request(RouteNetlinkMessage::GetLink(request), NLM_F_REQUEST).ok()?;
    let Some(RouteNetlinkMessage::NewLink(found)) = answer else { return None };
    let (mut peer, mut bridge, mut mtu, mut is_veth) = (None, None, 0, false);
    for attribute in &found.attributes {
        match attribute {
            LinkAttribute::Link(other) => peer = Some(*other),
            LinkAttribute::Controller(other) => bridge = Some(*other),
            LinkAttribute::Mtu(size) => mtu = *size,
            LinkAttribute::LinkInfo(all) => is_veth = all.contains(&LinkInfo::Kind(InfoKind::Veth)),
            _ => {}
        }
    }
    let (name, flags) = (read::name(&found)?, found.header.flags);
    let (is_running, is_tunnel) =
        (flags.contains(LinkFlags::LowerUp), flags.contains(LinkFlags::Pointopoint));
    Some(HopLink {
        name,
        index,
        is_running,
        is_tunnel,
        peer: peer.filter(|_| is_veth),
        bridge,
        mtu,
    })
}
