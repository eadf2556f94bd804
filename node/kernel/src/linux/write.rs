//! Encodes changes to links, addresses, routes and neighbour entries as rtnetlink(7) requests.

use std::{
    fs::File,
    net::IpAddr,
    os::fd::{AsRawFd, RawFd},
};

use netlink_packet_core::{NLM_F_APPEND, NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE};
use netlink_packet_route::{
    AddressFamily, RouteNetlinkMessage,
    address::{AddressAttribute, AddressHeaderFlags, AddressMessage, AddressProtocol},
    link::{
        InfoBridge, InfoBridgePort, InfoData, InfoKind, InfoMacVlan, InfoPortData, InfoPortKind,
        InfoVeth, InfoVlan, InfoVxlan, LinkAttribute, LinkFlags, LinkInfo, LinkMessage,
        MacVlanMode,
    },
    neighbour::{
        NeighbourAddress, NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState,
    },
    route::{RouteAttribute, RouteHeader, RouteMessage, RouteProtocol, RouteScope, RouteType},
};
use netnode_plan::{
    host::{
        firewall::SOURCE_PORTS,
        links::{Implied, Kind, Link, Port, Route},
        reconcile::LinkChange,
    },
    records::{LinkName, Mac, MacvlanMode},
};

use super::{GROUP, PROTOCOL, socket::Request};

/// The state of a static, non-local forwarding entry (`NUD_NOARP | NUD_REACHABLE`), as set by `bridge fdb add
/// … static`.
const STATIC_FDB_STATE: u16 = 0x42;

/// The metric of the kernel's own routes for IPv6 (`IP6_RT_PRIO_ADDRCONF`).
const ADDRCONF_METRIC: u32 = 256;

/// The namespace and parent of a new link.
pub(super) struct Placement<'a> {
    /// The namespace of the link, or of the other end of a veth pair.
    pub(super) into: Option<&'a File>,
    /// The index of the parent link.
    pub(super) parent: Option<u32>,
}

/// Builds the request that creates a link. Returns `None` for a veth peer, which is created with the other
/// end.
pub(super) fn add(name: &LinkName, link: &Link, placement: &Placement<'_>) -> Option<Request> {
    let common = || [LinkAttribute::Mtu(link.mtu), LinkAttribute::Group(GROUP)];
    let mut message = link_named(name.as_str(), common());
    message.attributes.extend(link.mac.map(|mac| LinkAttribute::Address(mac.0.to_vec())));
    let (kind, data) = match &link.kind {
        Kind::Bridge => (InfoKind::Bridge, InfoData::Bridge(bridge())),
        Kind::Vxlan { vni, port, local, .. } => {
            message.attributes.extend(netns_attribute(placement));
            (InfoKind::Vxlan, InfoData::Vxlan(vxlan(*vni, *port, *local)))
        }
        Kind::Veth { peer, .. } => {
            let mut end = link_named(peer.as_str(), common());
            end.attributes.extend(netns_attribute(placement));
            (InfoKind::Veth, InfoData::Veth(InfoVeth::Peer(end)))
        }
        Kind::VethEnd => return None,
        Kind::Macvlan { mode, .. } => {
            message.attributes.extend(netns_attribute(placement));
            message.attributes.extend(placement.parent.map(LinkAttribute::Link));
            let mode = match mode {
                MacvlanMode::Bridge => MacVlanMode::Bridge,
                MacvlanMode::Private => MacVlanMode::Private,
                MacvlanMode::Vepa => MacVlanMode::Vepa,
            };
            (InfoKind::MacVlan, InfoData::MacVlan(vec![InfoMacVlan::Mode(mode)]))
        }
        Kind::Vlan { id, .. } => {
            message.attributes.extend(placement.parent.map(LinkAttribute::Link));
            (InfoKind::Vlan, InfoData::Vlan(vec![InfoVlan::Id(*id)]))
        }
    };
    let info = vec![LinkInfo::Kind(kind), LinkInfo::Data(data)];
    message.attributes.push(LinkAttribute::LinkInfo(info));
    Some((RouteNetlinkMessage::NewLink(message), NLM_F_CREATE | NLM_F_EXCL))
}

fn netns_attribute(placement: &Placement<'_>) -> Option<LinkAttribute> {
    let fd: Option<RawFd> = placement.into.map(AsRawFd::as_raw_fd);
    fd.map(LinkAttribute::NetNsFd)
}

/// Returns the options for a new bridge. Multicast snooping is disabled, because no querier would keep group
/// memberships up to date.
fn bridge() -> Vec<InfoBridge> {
    vec![InfoBridge::MulticastSnooping(false)]
}

fn vxlan(vni: u32, port: u16, local: IpAddr) -> Vec<InfoVxlan> {
    let local = match local {
        IpAddr::V4(local) => InfoVxlan::Local(local),
        IpAddr::V6(local) => InfoVxlan::Local6(local),
    };
    vec![
        InfoVxlan::Id(vni),
        local,
        InfoVxlan::Port(port),
        InfoVxlan::PortRange(SOURCE_PORTS),
        InfoVxlan::Learning(false),
        InfoVxlan::Proxy(true),
    ]
}

/// Removes a link.
pub(super) fn remove(index: u32) -> Request {
    (RouteNetlinkMessage::DelLink(link_at(index, [])), 0)
}

/// Moves a link to a group.
pub(super) fn set_group(index: u32, group: u32) -> Request {
    set_link(index, [LinkAttribute::Group(group)])
}

/// Removes all links of a group.
pub(super) fn remove_group(group: u32) -> Request {
    (RouteNetlinkMessage::DelLink(link_at(0, [LinkAttribute::Group(group)])), 0)
}

/// Encodes a link change. Returns `None` for announcements and most sysctls, which rtnetlink does not
/// support. `bridge` is the index of the link's new master.
pub(super) fn change(index: u32, change: &LinkChange, bridge: Option<u32>) -> Option<Request> {
    let replace = NLM_F_CREATE | NLM_F_REPLACE;
    Some(match change {
        LinkChange::Setting(setting, value) => super::settings::request(index, *setting, *value)?,
        LinkChange::Announce(..) => return None,
        LinkChange::Mark(mark) => {
            set_link(index, [LinkAttribute::IfAlias(mark.to_string()), LinkAttribute::Group(GROUP)])
        }
        LinkChange::Mtu(mtu) => set_link(index, [LinkAttribute::Mtu(*mtu)]),
        LinkChange::Mac(mac) => set_link(index, [LinkAttribute::Address(mac.0.to_vec())]),
        LinkChange::PortOf(_) => set_link(index, [LinkAttribute::Controller(bridge.unwrap_or(0))]),
        LinkChange::Port(port) => set_port_flags(index, *port),
        LinkChange::Up => (set_flags(link_at(index, []), LinkFlags::Up), 0),
        LinkChange::AddAddress(net) => {
            (RouteNetlinkMessage::NewAddress(address(index, net.addr(), net.prefix_len())), replace)
        }
        LinkChange::RemoveAddress(net) => {
            (RouteNetlinkMessage::DelAddress(address(index, net.addr(), net.prefix_len())), 0)
        }
        // Don't overwrite another program's route to the same destination. For IPv4, insert our route before it,
        // because a replace request would overwrite a route with the same metric. For IPv6, inserting would merge both
        // into a multipath route, so our routes use a distinct metric instead.
        LinkChange::PutRoute(spec) => {
            let flags = if spec.to.addr().is_ipv4() { NLM_F_CREATE } else { replace };
            (RouteNetlinkMessage::NewRoute(route(index, spec)), flags)
        }
        LinkChange::Restore(lost) => restore_implied(index, *lost),
        LinkChange::RemoveRoute(spec) => (RouteNetlinkMessage::DelRoute(route(index, spec)), 0),
        LinkChange::PutTableRoute(table, spec) => {
            let flags = if spec.to.addr().is_ipv4() { NLM_F_CREATE } else { replace };
            (RouteNetlinkMessage::NewRoute(table_route(index, *table, spec)), flags)
        }
        LinkChange::RemoveTableRoute(table, spec) => {
            (RouteNetlinkMessage::DelRoute(table_route(index, *table, spec)), 0)
        }
        LinkChange::AddReplyRule(from) => (
            RouteNetlinkMessage::NewRule(super::exits::reply_rule(*from)),
            NLM_F_CREATE | NLM_F_EXCL,
        ),
        LinkChange::PutFdbRemote(mac, to) => put_entry(remote_fdb_entry(index, *mac, Some(*to))),
        LinkChange::RemoveFdbRemote(mac) => delete_entry(remote_fdb_entry(index, *mac, None)),
        LinkChange::PutFdbLocal(mac) => put_entry(local_fdb_entry(index, *mac)),
        LinkChange::RemoveFdbLocal(mac) => delete_entry(local_fdb_entry(index, *mac)),
        LinkChange::PutNeighbour(address, mac) => put_entry(neighbour(index, *address, Some(*mac))),
        LinkChange::RemoveNeighbour(address) => delete_entry(neighbour(index, *address, None)),
        LinkChange::CorrectNeighbour(address, mac) => update_dynamic_entry(index, *address, *mac),
    })
}

/// Renames a link, which must be down.
pub(super) fn rename(index: u32, name: &LinkName) -> Request {
    set_link(index, [LinkAttribute::IfName(name.as_str().into())])
}

fn set_link(index: u32, attributes: impl IntoIterator<Item = LinkAttribute>) -> Request {
    (RouteNetlinkMessage::SetLink(link_at(index, attributes)), 0)
}

/// Turns on these flags of a link, and leaves its other flags unchanged.
pub(super) fn set_flags(mut link: LinkMessage, flags: LinkFlags) -> RouteNetlinkMessage {
    (link.header.flags, link.header.change_mask) = (flags, flags);
    RouteNetlinkMessage::SetLink(link)
}

/// Builds a message about the link with this index.
pub(super) fn link_at(index: u32, more: impl IntoIterator<Item = LinkAttribute>) -> LinkMessage {
    let mut message = LinkMessage::default();
    message.header.index = index;
    message.attributes.extend(more);
    message
}

/// Builds a message about the link with this name.
pub(super) fn link_named(name: &str, more: impl IntoIterator<Item = LinkAttribute>) -> LinkMessage {
    link_at(0, [LinkAttribute::IfName(name.into())].into_iter().chain(more))
}

fn set_port_flags(index: u32, port: Port) -> Request {
    let data = vec![
        InfoBridgePort::Learning(port.learning),
        InfoBridgePort::UnicastFlood(port.flood),
        InfoBridgePort::Isolated(port.isolated),
        InfoBridgePort::HairpinMode(port.hairpin),
    ];
    let info = vec![
        LinkInfo::PortKind(InfoPortKind::Bridge),
        LinkInfo::PortData(InfoPortData::BridgePort(data)),
    ];
    // Use `RTM_NEWLINK` although the link exists, because only that message type accepts `IFLA_LINKINFO`.
    (RouteNetlinkMessage::NewLink(link_at(index, [LinkAttribute::LinkInfo(info)])), 0)
}

pub(super) fn family_of(address: IpAddr) -> (AddressFamily, u8) {
    match address {
        IpAddr::V4(_) => (AddressFamily::Inet, 32),
        IpAddr::V6(_) => (AddressFamily::Inet6, 128),
    }
}

pub(super) fn address(index: u32, address: IpAddr, prefix_len: u8) -> AddressMessage {
    let mut message = AddressMessage::default();
    let header = &mut message.header;
    header.family = family_of(address).0;
    header.prefix_len = prefix_len;
    header.index = index;
    // The allocator guarantees that the address is unique; duplicate address detection would only delay the endpoint.
    if address.is_ipv6() {
        header.flags = AddressHeaderFlags::Nodad;
    }
    message.attributes.push(AddressAttribute::Local(address));
    message.attributes.push(AddressAttribute::Address(address));
    message.attributes.push(AddressAttribute::Protocol(AddressProtocol::Other(PROTOCOL)));
    message
}

pub(super) fn route(index: u32, spec: &Route) -> RouteMessage {
    let mut message = RouteMessage::default();
    let header = &mut message.header;
    header.address_family = family_of(spec.to.addr()).0;
    header.destination_prefix_length = spec.to.prefix_len();
    header.table = RouteHeader::RT_TABLE_MAIN;
    header.protocol = RouteProtocol::Other(PROTOCOL);
    header.scope = if spec.via.is_some() { RouteScope::Universe } else { RouteScope::Link };
    header.kind = RouteType::Unicast;
    if spec.to.prefix_len() > 0 {
        message.attributes.push(RouteAttribute::Destination(spec.to.addr().into()));
    }
    message.attributes.extend(spec.via.map(|via| RouteAttribute::Gateway(via.into())));
    message.attributes.push(RouteAttribute::Oif(index));
    message.attributes.push(RouteAttribute::Priority(spec.metric));
    message
}

pub(super) fn table_route(index: u32, table: u32, spec: &Route) -> RouteMessage {
    let mut message = route(index, spec);
    // Table numbers above 255 don't fit the header, only the attribute.
    message.header.table = u8::try_from(table).unwrap_or(0);
    message.attributes.push(RouteAttribute::Table(table));
    message
}

/// Builds the request that restores a missing route or address which the kernel had added automatically, such as a
/// subnet route. If another program has added the same route with a higher metric, that route stays, but the restored
/// route takes precedence.
fn restore_implied(index: u32, lost: Implied) -> Request {
    const LOCAL: u8 = nix::libc::RT_TABLE_LOCAL;
    let to = lost.net();
    let (table, kind, scope) = match lost {
        Implied::Subnet(_) => (RouteHeader::RT_TABLE_MAIN, RouteType::Unicast, RouteScope::Link),
        Implied::Local(_) => (LOCAL, RouteType::Local, RouteScope::Host),
        Implied::Broadcast(_) => (LOCAL, RouteType::Broadcast, RouteScope::Link),
        Implied::Multicast => (LOCAL, RouteType::Multicast, RouteScope::Universe),
        Implied::LinkLocal(_) => {
            let message = address(index, to.addr(), to.prefix_len());
            return (RouteNetlinkMessage::NewAddress(message), NLM_F_CREATE | NLM_F_EXCL);
        }
    };
    let metric = if to.addr().is_ipv4() { 0 } else { ADDRCONF_METRIC };
    let mut message = route(index, &Route { to, via: None, metric });
    let header = &mut message.header;
    (header.table, header.kind, header.scope) = (table, kind, scope);
    header.protocol = RouteProtocol::Kernel;
    let source = lost.address().map(|net| net.addr()).filter(IpAddr::is_ipv4);
    message.attributes.extend(source.map(|it| RouteAttribute::PrefSource(it.into())));
    (RouteNetlinkMessage::NewRoute(message), NLM_F_CREATE | NLM_F_APPEND)
}

/// Builds a neighbour or forwarding entry with the "externally learnt" flag, which prevents ageing and
/// distinguishes it from an administrator's entries.
fn entry(index: u32, family: AddressFamily, state: NeighbourState) -> NeighbourMessage {
    let mut message = NeighbourMessage::default();
    message.header.family = family;
    message.header.ifindex = index;
    message.header.state = state;
    message.header.flags = NeighbourFlags::ExtLearned;
    message
}

fn remote_fdb_entry(index: u32, mac: Mac, to: Option<IpAddr>) -> NeighbourMessage {
    let mut message = entry(index, AddressFamily::Bridge, NeighbourState::Other(STATIC_FDB_STATE));
    message.header.flags |= NeighbourFlags::Own;
    message.attributes.push(NeighbourAttribute::LinkLayerAddress(mac.0.to_vec()));
    message.attributes.extend(to.map(NeighbourAddress::from).map(NeighbourAttribute::Destination));
    message
}

fn local_fdb_entry(index: u32, mac: Mac) -> NeighbourMessage {
    let mut message = entry(index, AddressFamily::Bridge, NeighbourState::Other(STATIC_FDB_STATE));
    message.header.flags |= NeighbourFlags::Controller;
    message.attributes.push(NeighbourAttribute::LinkLayerAddress(mac.0.to_vec()));
    message
}

fn neighbour(index: u32, address: IpAddr, mac: Option<Mac>) -> NeighbourMessage {
    let mut message = entry(index, family_of(address).0, NeighbourState::Permanent);
    message.attributes.push(NeighbourAttribute::Destination(address.into()));
    message.attributes.extend(mac.map(|mac| NeighbourAttribute::LinkLayerAddress(mac.0.to_vec())));
    message
}

/// Updates the MAC of a dynamic neighbour entry, if it exists. The entry continues to age.
fn update_dynamic_entry(index: u32, address: IpAddr, mac: Mac) -> Request {
    let mut message = neighbour(index, address, Some(mac));
    message.header.state = NeighbourState::Stale;
    message.header.flags = NeighbourFlags::empty();
    (RouteNetlinkMessage::NewNeighbour(message), NLM_F_REPLACE)
}

fn put_entry(message: NeighbourMessage) -> Request {
    (RouteNetlinkMessage::NewNeighbour(message), NLM_F_CREATE | NLM_F_REPLACE)
}

fn delete_entry(message: NeighbourMessage) -> Request {
    (RouteNetlinkMessage::DelNeighbour(message), 0)
}
