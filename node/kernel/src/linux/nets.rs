//! Reads the host's own networks and routes.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    net::IpAddr,
};

use ipnet::IpNet;
use netlink_packet_route::{
    AddressFamily,
    address::AddressScope,
    link::{LinkAttribute, LinkFlags, LinkMessage},
    route::{RouteAttribute, RouteMessage, RouteProtocol, RouteType, RouteVia},
};
use netnode_plan::{
    access::{PRIVATE, RESERVED},
    host::links::Mark,
    records::LinkName,
    tables::host_nets::HostNets,
};

use super::{
    GROUP, KernelError, PROTOCOL, identity::Namespace, namespace::inside, query, read,
    socket::Socket, write,
};

/// Where Docker's engine mounts network namespaces.
const DOCKER_NETNS_DIR: &str = "/run/docker/netns";
/// The shortest prefix that counts as a LAN. A route with a shorter prefix is treated as part of a default route.
const MIN_LAN_PREFIX_LEN: u8 = 8;

/// Reads the host's addresses, routes and gateways that netnode does not manage.
///
/// # Errors
/// The kernel can't be read.
pub fn host_nets() -> Result<HostNets, KernelError> {
    let read = Socket::route().and_then(|mut socket| {
        let addresses = addresses(&mut socket)?;
        let (routes, gateways) = routes(&mut socket)?;
        Ok(HostNets { addresses, gateways, routes, tunnel: None })
    });
    read.map_err(|error| KernelError::new("read the host's addresses and routes", error))
}

/// The Docker Swarm subnets in use on this host. Swarm overlays have their own namespaces, so they don't
/// appear in the host's routes.
pub fn swarm_nets() -> Vec<IpNet> {
    let all = fs::read_dir(DOCKER_NETNS_DIR).into_iter().flatten().flatten();
    // Overlay namespaces are named `1-` plus a prefix of the network ID. Container namespaces have no hyphen.
    let overlays = all.map(|file| file.path()).filter(|path| path.to_string_lossy().contains('-'));
    let nets = overlays.filter_map(|path| {
        let there = Namespace::open(path.to_str()?).ok()?;
        let read = || Socket::route().and_then(|mut socket| addresses(&mut socket));
        inside(&there.file, read).ok()?.ok()
    });
    nets.flatten().map(|(_, net)| net.trunc()).collect()
}

pub(super) fn addresses(socket: &mut Socket) -> io::Result<Vec<(LinkName, IpNet)>> {
    let mut links: BTreeMap<u32, Vec<IpNet>> = BTreeMap::new();
    for found in query::addresses(socket)? {
        // Skip loopback and link-local addresses, which none of our networks contains.
        if matches!(found.header.scope, AddressScope::Universe | AddressScope::Site) {
            links.entry(found.header.index).or_default().extend(read::own_net(&found));
        }
    }
    // Look up only links with an address, because a host may have hundreds of bridge ports.
    let foreign = links
        .into_iter()
        .filter_map(|(index, nets)| Some((read::name(&unmanaged_link(socket, index)?)?, nets)));
    let all = foreign.flat_map(|(name, nets)| nets.into_iter().map(move |net| (name.clone(), net)));
    Ok(all.collect())
}

/// Reads a link by index. Returns `None` if netnode manages the link or it no longer exists.
pub(super) fn unmanaged_link(socket: &mut Socket, index: u32) -> Option<LinkMessage> {
    query::link(socket, write::link_at(index, [])).ok()?.filter(|link| !is_ours(link))
}

fn is_ours(link: &LinkMessage) -> bool {
    link.attributes.iter().any(|attribute| match attribute {
        LinkAttribute::IfAlias(alias) => alias.parse::<Mark>().is_ok(),
        LinkAttribute::Group(group) => *group == GROUP,
        _ => false,
    })
}

/// Returns the host's directly connected LANs that use public addresses. Only links with ARP or neighbour discovery
/// count, because a tunnel also has routes without a gateway, but those routes lead to the internet.
pub(super) fn public_lans(socket: &mut Socket) -> io::Result<Vec<IpNet>> {
    let mut links = BTreeMap::<u32, Vec<IpNet>>::new();
    for found in foreign_routes(socket)?.filter(|it| next_hops(&it.attributes).is_empty()) {
        let link = read::RouteFields::of(&found).link;
        let is_public = |to: &IpNet| !PRIVATE.iter().chain(&RESERVED).any(|it| it.contains(to));
        let to = destination(&found).filter(|to| to.prefix_len() >= MIN_LAN_PREFIX_LEN);
        if let Some((link, to)) = link.zip(to.filter(is_public)) {
            links.entry(link).or_default().push(to);
        }
    }
    let tunnel = LinkFlags::Pointopoint | LinkFlags::Noarp | LinkFlags::Loopback;
    links.retain(|index, _| {
        unmanaged_link(socket, *index).is_some_and(|link| !link.header.flags.intersects(tunnel))
    });
    Ok(IpNet::aggregate(&links.into_values().flatten().collect()))
}

/// Returns the destinations (except default routes) and next hops of the routes that netnode does not manage.
fn routes(socket: &mut Socket) -> io::Result<(Vec<IpNet>, BTreeSet<IpAddr>)> {
    let (mut to, mut via) = (Vec::new(), BTreeSet::new());
    for found in foreign_routes(socket)? {
        via.extend(next_hops(&found.attributes));
        to.extend(destination(&found).filter(|to| to.prefix_len() > 0));
    }
    Ok((to, via))
}

/// The unicast routes that netnode does not manage.
fn foreign_routes(socket: &mut Socket) -> io::Result<impl Iterator<Item = RouteMessage> + use<>> {
    Ok(query::routes(socket, AddressFamily::Unspec)?.into_iter().filter(|found| {
        let is_ours = found.header.protocol == RouteProtocol::Other(PROTOCOL);
        found.header.kind == RouteType::Unicast && !is_ours
    }))
}

fn destination(route: &RouteMessage) -> Option<IpNet> {
    let address = read::ip(read::RouteFields::of(route).destination?)?;
    IpNet::new(address, route.header.destination_prefix_length).ok()
}

/// Returns a route's gateways, including all next hops of a multipath route.
fn next_hops(attributes: &[RouteAttribute]) -> Vec<IpAddr> {
    let of = |attribute: &RouteAttribute| match attribute {
        RouteAttribute::Gateway(address) => read::ip(address).into_iter().collect(),
        RouteAttribute::Via(RouteVia::Inet(address)) => vec![(*address).into()],
        RouteAttribute::Via(RouteVia::Inet6(address)) => vec![(*address).into()],
        RouteAttribute::MultiPath(parts) => {
            parts.iter().flat_map(|part| next_hops(&part.attributes)).collect()
        }
        _ => Vec::new(),
    };
    attributes.iter().flat_map(of).collect()
}
