//! Typed rtnetlink queries, which never change anything. To list many links, use `links`, which decodes them lazily.

use std::{io, net::IpAddr};

use netlink_packet_route::{
    AddressFamily, RouteNetlinkMessage as Message,
    address::AddressMessage,
    link::LinkMessage,
    neighbour::NeighbourMessage,
    route::{RouteAttribute, RouteMessage},
    rule::RuleMessage,
};
use netnode_plan::records::Family;

use super::{read, socket::Socket, write};

pub(super) fn addresses(socket: &mut Socket) -> io::Result<Vec<AddressMessage>> {
    let request = Message::GetAddress(AddressMessage::default());
    socket.dump_as(&request, |it| if let Message::NewAddress(it) = it { Some(it) } else { None })
}

/// Lists the routes of all tables.
pub(super) fn routes(socket: &mut Socket, family: AddressFamily) -> io::Result<Vec<RouteMessage>> {
    let mut filter = RouteMessage::default();
    filter.header.address_family = family;
    socket.dump_as(&Message::GetRoute(filter), into_route)
}

/// Lists the routing rules in the order in which the kernel evaluates them.
pub(super) fn rules(socket: &mut Socket, family: AddressFamily) -> io::Result<Vec<RuleMessage>> {
    let mut filter = RuleMessage::default();
    filter.header.family = family;
    let request = Message::GetRule(filter);
    socket.dump_as(&request, |it| if let Message::NewRule(it) = it { Some(it) } else { None })
}

/// Lists the neighbour entries, or the forwarding entries for [`AddressFamily::Bridge`].
pub(super) fn neighbours(
    socket: &mut Socket,
    family: AddressFamily,
) -> io::Result<Vec<read::NeighbourEntry>> {
    let mut filter = NeighbourMessage::default();
    filter.header.family = family;
    socket.dump_as(&Message::GetNeighbour(filter), |it| match it {
        Message::NewNeighbour(it) => Some(read::neighbour_entry(it)),
        _ => None,
    })
}

/// Reads the link that has the name or index in `which`. Returns `None` if the response can't be decoded.
pub(super) fn link(socket: &mut Socket, which: LinkMessage) -> io::Result<Option<LinkMessage>> {
    Ok(socket.request(&Message::GetLink(which))?.and_then(into_link))
}

/// Looks up the route to an address. `origin` holds the packet's source address and further selectors, such as its
/// input interface. Returns `None` if the response can't be decoded.
pub(super) fn route_to(
    socket: &mut Socket,
    to: IpAddr,
    origin: Option<(IpAddr, Vec<RouteAttribute>)>,
) -> io::Result<Option<RouteMessage>> {
    let mut message = RouteMessage::default();
    let header = &mut message.header;
    (header.address_family, header.destination_prefix_length) = write::family_of(to);
    message.attributes.push(RouteAttribute::Destination(to.into()));
    if let Some((from, selectors)) = origin {
        message.header.source_prefix_length = write::family_of(from).1;
        message.attributes.push(RouteAttribute::Source(from.into()));
        message.attributes.extend(selectors);
    }
    Ok(socket.request(&Message::GetRoute(message))?.and_then(into_route))
}

pub(super) fn address_family(family: Family) -> AddressFamily {
    family.number().into()
}

pub(super) fn into_link(message: Message) -> Option<LinkMessage> {
    if let Message::NewLink(link) = message { Some(link) } else { None }
}

fn into_route(message: Message) -> Option<RouteMessage> {
    if let Message::NewRoute(route) = message { Some(route) } else { None }
}
