//! Reads the links of a namespace. For the links that netnode manages, it also reads their addresses, routes, neighbour
//! and forwarding entries, and sysctls.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    io,
    net::{IpAddr, Ipv4Addr},
};

use ipnet::IpNet;
use netlink_packet_route::{
    AddressFamily,
    address::{AddressAttribute, AddressFlags, AddressMessage, AddressProtocol, AddressScope},
    link::{
        InfoBridgePort, InfoData, InfoKind, InfoMacVlan, InfoPortData, InfoVlan, InfoVxlan,
        LinkAttribute, LinkInfo, LinkMessage, MacVlanMode, State,
    },
    neighbour::{
        NeighbourAddress, NeighbourAttribute, NeighbourFlags, NeighbourHeader, NeighbourMessage,
        NeighbourState,
    },
    route::{
        RouteAddress, RouteAttribute, RouteHeader, RouteMessage, RouteMetric, RouteProtocol,
        RouteType,
    },
};
use netnode_plan::{
    host::{
        firewall::SOURCE_PORTS,
        links::{Implied, Kind, Mark, Port, RECORD_TABLE, REPLY_TABLE, Route, SeenLink, Setting},
    },
    records::{Family, LinkName, Mac, MacvlanMode, from_octets},
};

use super::{
    PROTOCOL, Parents,
    links::{self, RawLink},
    namespace::inside,
    query::{self, address_family},
    settings,
    socket::Socket,
};

type Links = BTreeMap<LinkName, SeenLink>;

/// Finds the name of a host's link by its index.
pub(super) type ParentLookup<'a> = &'a (dyn Fn(u32) -> Option<LinkName> + Sync);

/// Reads the links of a namespace. `parent_name` resolves parent links, and is `None` for the host's namespace.
pub(super) fn read_links(
    namespace: &File,
    parent_name: Option<ParentLookup<'_>>,
) -> io::Result<Links> {
    inside(namespace, || {
        let mut socket = Socket::route()?;
        let found = links::dump(&mut socket)?;
        let names = names_by_index(&found);
        // A link's parent is always in the host's namespace. Without `parent_name`, this is the host's namespace, so
        // look up parents among the links that were just dumped.
        let here = |index| names.get(&index).cloned();
        let parent_name = parent_name.unwrap_or(&here);
        let mut links: Links = found
            .into_iter()
            .filter_map(|found| Some((found.name()?, decode_link(&found, &names, parent_name)?)))
            .collect();
        read_addresses(&mut socket, &names, &mut links)?;
        if links.values().any(|link| link.mark.is_some()) {
            read_routes(&mut socket, &names, &mut links);
            read_neighbour_entries(&mut socket, &names, &mut links)?;
        }
        let is_end = |link: &SeenLink| link.mark.is_some() && link.kind == Some(Kind::VethEnd);
        let neighbour_settings = if links.values().any(is_end) {
            settings::neighbour_sysctls(&mut socket)?
        } else {
            BTreeMap::new()
        };
        for (name, link) in links.iter_mut().filter(|(_, link)| link.mark.is_some()) {
            match link.kind {
                Some(Kind::Bridge) => link.settings.extend(settings::bridge_sysctls(name)),
                Some(Kind::VethEnd) => {
                    link.settings.extend(neighbour_settings.get(&link.index).into_iter().flatten());
                }
                _ => {}
            }
        }
        Ok(links)
    })?
}

/// Names of a namespace's links by index.
pub(super) fn parents(namespace: &File) -> io::Result<Parents> {
    Ok(names_by_index(&raw_links(namespace)?))
}

/// The links of a namespace, without their addresses, routes and entries.
pub(super) fn raw_links(namespace: &File) -> io::Result<Vec<RawLink>> {
    links::dump(&mut inside(namespace, Socket::route)??)
}

/// A link that netnode created.
#[derive(Clone, Debug)]
pub struct MarkedLink {
    /// Identifies the network or endpoint that owns the link.
    pub mark: Mark,
    /// The interface name.
    pub name: LinkName,
    /// Whether the link is administratively up.
    pub up: bool,
}

/// Lists the links in a namespace that carry netnode's ownership mark.
pub(super) fn marked_links(namespace: &File) -> io::Result<Vec<MarkedLink>> {
    let marked = raw_links(namespace)?.into_iter().filter_map(|link| {
        Some(MarkedLink { mark: link.alias_mark()?, name: link.name()?, up: link.is_up() })
    });
    Ok(marked.collect())
}

fn names_by_index(found: &[RawLink]) -> Parents {
    found.iter().filter_map(|link| Some((link.index(), link.name()?))).collect()
}

/// Names of links by index.
pub(super) fn names(links: &Links) -> Parents {
    links.iter().map(|(name, link)| (link.index, name.clone())).collect()
}

pub(super) fn name(link: &LinkMessage) -> Option<LinkName> {
    link.attributes.iter().find_map(|attribute| match attribute {
        LinkAttribute::IfName(name) => LinkName::new(name).ok(),
        _ => None,
    })
}

fn decode_link(raw: &RawLink, names: &Parents, parent_name: ParentLookup<'_>) -> Option<SeenLink> {
    let found = raw.decode()?;
    let (index, up, mark, mtu) = (raw.index(), raw.is_up(), raw.mark(), raw.mtu());
    let mut link = SeenLink { index, up, mark, mtu, ..SeenLink::default() };
    let (mut bridge, mut port, mut parent) = (None, Port::LEARNING, None);
    for attribute in &found.attributes {
        match attribute {
            LinkAttribute::Address(bytes) => link.mac = mac(bytes),
            LinkAttribute::Controller(index) => bridge = names.get(index).cloned(),
            LinkAttribute::Link(index) => parent = Some(*index),
            LinkAttribute::LinkInfo(infos) => port = decode_bridge_port(infos),
            _ => {}
        }
    }
    if link.mark.is_some() {
        link.settings = settings::link_sysctls(&found.attributes);
        let has_carrier = found.attributes.contains(&LinkAttribute::OperState(State::Up));
        let is = |setting, value| link.settings.get(&setting) == Some(&value);
        if has_carrier && is(Setting::DisableV6, 0) && !is(Setting::AddrGenMode, 1) {
            // Mark the link-local address as missing. The address dump later clears the mark if it finds the address.
            link.lost.extend(link.mac.map(Implied::LinkLocal));
        }
    }
    link.port_of = bridge.map(|bridge| (bridge, port));
    link.kind = decode_kind(&found, || parent_name(parent?));
    Some(link)
}

fn mac(bytes: &[u8]) -> Option<Mac> {
    bytes.try_into().ok().map(Mac)
}

pub(super) fn decode_kind(
    found: &LinkMessage,
    parent: impl FnOnce() -> Option<LinkName>,
) -> Option<Kind> {
    let infos = found.attributes.iter().find_map(|attribute| match attribute {
        LinkAttribute::LinkInfo(infos) => Some(infos),
        _ => None,
    })?;
    let kind = infos.iter().find_map(|info| match info {
        LinkInfo::Kind(kind) => Some(kind),
        _ => None,
    })?;
    let data = infos.iter().find_map(|info| match info {
        LinkInfo::Data(data) => Some(data),
        _ => None,
    });
    match (kind, data) {
        (InfoKind::Bridge, _) => Some(Kind::Bridge),
        // A veth device doesn't tell which end of the pair it is.
        (InfoKind::Veth, _) => Some(Kind::VethEnd),
        (InfoKind::Vxlan, Some(InfoData::Vxlan(data))) => vxlan(data),
        (InfoKind::MacVlan, Some(InfoData::MacVlan(data))) => {
            let mode = data.iter().find_map(|info| match info {
                InfoMacVlan::Mode(MacVlanMode::Bridge) => Some(MacvlanMode::Bridge),
                InfoMacVlan::Mode(MacVlanMode::Private) => Some(MacvlanMode::Private),
                InfoMacVlan::Mode(MacVlanMode::Vepa) => Some(MacvlanMode::Vepa),
                _ => None,
            });
            Some(Kind::Macvlan { parent: parent()?, mode: mode? })
        }
        (InfoKind::Vlan, Some(InfoData::Vlan(data))) => {
            let id = data.iter().find_map(|info| match info {
                InfoVlan::Id(id) => Some(*id),
                _ => None,
            });
            Some(Kind::Vlan { parent: parent()?, id: id? })
        }
        _ => None,
    }
}

/// Decodes a VXLAN device, or returns `None` if it is not configured like ours.
fn vxlan(data: &[InfoVxlan]) -> Option<Kind> {
    let (mut vni, mut port, mut local, mut ours) = (None, None, None, false);
    let mut low_ports = false;
    for info in data {
        match info {
            InfoVxlan::Id(id) => vni = Some(*id),
            InfoVxlan::Port(number) => port = Some(*number),
            InfoVxlan::Local(address) => local = Some(IpAddr::V4(*address)),
            InfoVxlan::Local6(address) => local = Some(IpAddr::V6(*address)),
            InfoVxlan::Learning(true) => return None,
            InfoVxlan::PortRange(ports) => low_ports = *ports == SOURCE_PORTS,
            InfoVxlan::Proxy(proxy) => ours = *proxy,
            _ => {}
        }
    }
    // The kernel chooses a source address for each packet.
    let local = local.unwrap_or(Ipv4Addr::UNSPECIFIED.into());
    ours.then_some(Kind::Vxlan { vni: vni?, port: port?, local, low_ports })
}

fn decode_bridge_port(infos: &[LinkInfo]) -> Port {
    let mut port = Port::LEARNING;
    for info in infos {
        let LinkInfo::PortData(InfoPortData::BridgePort(data)) = info else { continue };
        for info in data {
            match info {
                InfoBridgePort::Learning(on) => port.learning = *on,
                InfoBridgePort::UnicastFlood(on) => port.flood = *on,
                InfoBridgePort::Isolated(on) => port.isolated = *on,
                InfoBridgePort::HairpinMode(on) => port.hairpin = *on,
                _ => {}
            }
        }
    }
    port
}

fn own_link_mut<'a>(links: &'a mut Links, names: &Parents, index: u32) -> Option<&'a mut SeenLink> {
    links.get_mut(names.get(&index)?).filter(|link| link.mark.is_some())
}

fn read_addresses(socket: &mut Socket, names: &Parents, links: &mut Links) -> io::Result<()> {
    for found in query::addresses(socket)? {
        let Some(net) = own_net(&found) else { continue };
        let Some(link) = own_link_mut(links, names, found.header.index) else { continue };
        let (mut flags, mut ours) = (AddressFlags::empty(), false);
        for attribute in &found.attributes {
            match attribute {
                AddressAttribute::Flags(all) => flags = *all,
                AddressAttribute::Protocol(AddressProtocol::Other(PROTOCOL)) => ours = true,
                _ => {}
            }
        }
        if link.up && !flags.intersects(AddressFlags::Tentative | AddressFlags::Noprefixroute) {
            // Mark the routes that the kernel adds automatically for this address as missing. The route dump later
            // clears the mark for each route that it finds.
            link.lost.extend(Implied::by(net));
        }
        // The kernel adds link-local addresses automatically.
        if found.header.scope != AddressScope::Link {
            link.addresses.insert(net, ours);
        } else if net.addr().is_ipv6() {
            link.lost.retain(|lost| !matches!(lost, Implied::LinkLocal(_)));
        }
    }
    Ok(())
}

/// Decodes a link's own address with its prefix length. If `Local` is present, `Address` may be that of a peer.
pub(super) fn own_net(found: &AddressMessage) -> Option<IpNet> {
    let (mut address, mut local) = (None, None);
    for attribute in &found.attributes {
        match attribute {
            AddressAttribute::Address(it) => address = Some(*it),
            AddressAttribute::Local(it) => local = Some(*it),
            _ => {}
        }
    }
    IpNet::new(local.or(address)?, found.header.prefix_len).ok()
}

fn read_routes(socket: &mut Socket, names: &Parents, links: &mut Links) {
    for family in [AddressFamily::Inet, AddressFamily::Inet6] {
        let Ok(all) = query::routes(socket, family) else {
            // The dump fails if the kernel lacks IPv6. Don't report any route of this IP version as missing, because
            // none could be read.
            let is_other =
                |lost: &Implied| lost.net().addr().is_ipv4() != (family == AddressFamily::Inet);
            for link in links.values_mut() {
                link.lost.retain(is_other);
            }
            continue;
        };
        for found in all {
            let Some((index, route)) = route(&found) else { continue };
            let Some(link) = own_link_mut(links, names, index) else { continue };
            // Accept the route in any table, because CNI plugins such as `sbr` and `vrf` move routes.
            link.lost.retain(|lost| lost.net() != route.to);
            match table_of(&found) {
                _ if found.header.protocol != RouteProtocol::Other(PROTOCOL) => {}
                _ if is_in_main_table(&found) => link.routes.extend([route]),
                table @ (REPLY_TABLE | RECORD_TABLE) => link.table_routes.extend([(table, route)]),
                _ => {}
            }
        }
    }
}

/// Indexes of the links that have routes, in the namespace that the thread is in.
pub(super) fn uplinks(socket: &mut Socket, family: Family) -> io::Result<BTreeSet<u32>> {
    let all = query::routes(socket, address_family(family))?;
    let routes = all.iter().filter(|route| route.header.kind == RouteType::Unicast);
    Ok(routes.filter(|route| is_routable(route)).flat_map(output_links).collect())
}

/// Whether the destination is not link-local. Every link has link-local routes.
fn is_routable(found: &RouteMessage) -> bool {
    !found.attributes.iter().any(|attribute| match attribute {
        RouteAttribute::Destination(RouteAddress::Inet(to)) => to.is_link_local(),
        RouteAttribute::Destination(RouteAddress::Inet6(to)) => to.is_unicast_link_local(),
        _ => false,
    })
}

/// The outgoing links of a route, including all next hops of a multipath route.
fn output_links(found: &RouteMessage) -> Vec<u32> {
    let links = found.attributes.iter().flat_map(|attribute| match attribute {
        RouteAttribute::Oif(link) => vec![*link],
        RouteAttribute::MultiPath(hops) => hops.iter().map(|hop| hop.interface_index).collect(),
        _ => Vec::new(),
    });
    links.collect()
}

/// Returns a route's table ID. IDs above 255 are in an attribute instead of the header.
pub(super) fn table_of(found: &RouteMessage) -> u32 {
    RouteFields::of(found).table.unwrap_or(found.header.table.into())
}

pub(super) fn is_in_main_table(found: &RouteMessage) -> bool {
    table_of(found) == u32::from(RouteHeader::RT_TABLE_MAIN)
}

pub(super) fn route(found: &RouteMessage) -> Option<(u32, Route)> {
    let v4 = found.header.address_family == AddressFamily::Inet;
    let everywhere = if v4 { IpAddr::from([0; 4]) } else { IpAddr::from([0; 16]) };
    let RouteFields { destination, gateway, link, metric, .. } = RouteFields::of(found);
    let to = destination.map_or(Some(everywhere), ip)?;
    let to = IpNet::new(to, found.header.destination_prefix_length).ok()?;
    Some((link?, Route { to, via: gateway, metric }))
}

/// The attributes of a route that netnode uses.
#[derive(Default)]
pub(super) struct RouteFields<'a> {
    pub(super) destination: Option<&'a RouteAddress>,
    /// The preferred source address.
    pub(super) source: Option<IpAddr>,
    pub(super) gateway: Option<IpAddr>,
    /// The index of the outgoing link.
    pub(super) link: Option<u32>,
    pub(super) mtu: Option<u32>,
    metric: u32,
    table: Option<u32>,
}

impl<'a> RouteFields<'a> {
    pub(super) fn of(route: &'a RouteMessage) -> Self {
        let mtu = |it: &RouteMetric| if let RouteMetric::Mtu(mtu) = it { Some(*mtu) } else { None };
        let mut fields = Self::default();
        for attribute in &route.attributes {
            match attribute {
                RouteAttribute::Destination(address) => fields.destination = Some(address),
                RouteAttribute::PrefSource(address) => fields.source = ip(address),
                RouteAttribute::Gateway(address) => fields.gateway = ip(address),
                RouteAttribute::Oif(index) => fields.link = Some(*index),
                RouteAttribute::Metrics(all) => fields.mtu = all.iter().find_map(mtu),
                RouteAttribute::Priority(metric) => fields.metric = *metric,
                RouteAttribute::Table(table) => fields.table = Some(*table),
                _ => {}
            }
        }
        fields
    }
}

pub(super) fn ip(address: &RouteAddress) -> Option<IpAddr> {
    match address {
        RouteAddress::Inet(address) => Some((*address).into()),
        RouteAddress::Inet6(address) => Some((*address).into()),
        _ => None,
    }
}

/// Reads permanent neighbour entries, and the forwarding entries of bridges and VXLAN devices.
fn read_neighbour_entries(
    socket: &mut Socket,
    names: &Parents,
    links: &mut Links,
) -> io::Result<()> {
    for family in [AddressFamily::Unspec, AddressFamily::Bridge] {
        for found in query::neighbours(socket, family)? {
            if let Some(link) = own_link_mut(links, names, found.0.ifindex) {
                record_neighbour_entry(found, link);
            }
        }
    }
    Ok(())
}

/// The header, IP address and MAC address of a neighbour or forwarding entry.
pub(super) type NeighbourEntry = (NeighbourHeader, Option<IpAddr>, Option<Mac>);

/// Drops the attributes that netnode doesn't need, because a dump may have tens of thousands of entries.
pub(super) fn neighbour_entry(found: NeighbourMessage) -> NeighbourEntry {
    let (mut ip_address, mut hardware) = (None, None);
    for attribute in &found.attributes {
        match attribute {
            NeighbourAttribute::Destination(NeighbourAddress::Inet(address)) => {
                ip_address = Some(IpAddr::V4(*address));
            }
            NeighbourAttribute::Destination(NeighbourAddress::Inet6(address)) => {
                ip_address = Some(IpAddr::V6(*address));
            }
            // The netlink crate doesn't decode the addresses in forwarding entries, so parse the raw bytes.
            NeighbourAttribute::Destination(NeighbourAddress::Other(bytes)) => {
                ip_address = from_octets(bytes);
            }
            NeighbourAttribute::LinkLayerAddress(bytes) => hardware = mac(bytes),
            _ => {}
        }
    }
    (found.header, ip_address, hardware)
}

fn record_neighbour_entry((header, ip_address, hardware): NeighbourEntry, link: &mut SeenLink) {
    let ours = header.flags.contains(NeighbourFlags::ExtLearned);
    match (header.family, ip_address, hardware) {
        (AddressFamily::Bridge, Some(to), Some(mac))
            if header.flags.contains(NeighbourFlags::Own) =>
        {
            link.fdb_remote.insert(mac, (to, ours));
        }
        (AddressFamily::Bridge, _, Some(mac)) if ours => drop(link.fdb_local.insert(mac)),
        (AddressFamily::Bridge, ..) => {}
        (_, Some(address), Some(mac)) if header.state == NeighbourState::Permanent => {
            link.neighbours.insert(address, (mac, ours));
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use netlink_packet_route::route::RouteNextHop;

    use super::*;

    #[test]
    fn multipath_route_lists_the_links_of_all_next_hops() {
        let hop = |link| {
            let mut hop = RouteNextHop::default();
            hop.interface_index = link;
            hop
        };
        let mut route = RouteMessage::default();
        route.attributes.push(RouteAttribute::MultiPath(vec![hop(3), hop(4)]));
        assert_eq!((output_links(&route), is_routable(&route)), (vec![3, 4], true));
        let mut local = RouteMessage::default();
        let to = RouteAddress::Inet([169, 254, 0, 0].into());
        local.attributes = vec![RouteAttribute::Destination(to), RouteAttribute::Oif(3)];
        assert_eq!((output_links(&local), is_routable(&local)), (vec![3], false));
    }
}
