//! Reads the host's own networks and routes.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    net::IpAddr,
};

use ipnet::IpNet;
use netlink_packet_core::NLM_F_REQUEST;
use netlink_packet_route::{
    AddressFamily, RouteNetlinkMessage,
    address::{AddressAttribute, AddressMessage, AddressScope},
    link::{LinkAttribute, LinkMessage},
    route::{RouteAttribute, RouteMessage, RouteProtocol, RouteType, RouteVia},
};
use netnode_plan::{host::links::Mark, records::LinkName, tables::host_nets::HostNets};

use super::{
    GROUP, KernelError, PROTOCOL, identity::Namespace, namespace::inside, read, socket::Socket,
};

/// Where Docker's engine mounts network namespaces.
const DOCKER_NETNS_DIR: &str = "/run/docker/netns";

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
    let message = RouteNetlinkMessage::GetAddress(AddressMessage::default());
    let nets = socket.dump(&message)?.into_iter().filter_map(|message| {
        let RouteNetlinkMessage::NewAddress(found) = message else { return None };
        // No network of ours contains 127.0.0.1 or link-local addresses.
        if !matches!(found.header.scope, AddressScope::Universe | AddressScope::Site) {
            return None;
        }
        let (mut address, mut local) = (None, None);
        for attribute in &found.attributes {
            match attribute {
                AddressAttribute::Address(there) => address = Some(*there),
                AddressAttribute::Local(there) => local = Some(*there),
                _ => {}
            }
        }
        let net = IpNet::new(local.or(address)?, found.header.prefix_len).ok()?;
        Some((found.header.index, net))
    });
    let mut links: BTreeMap<u32, Vec<IpNet>> = BTreeMap::new();
    nets.for_each(|(index, net)| links.entry(index).or_default().push(net));
    // Look up only links with an address, because a host may have hundreds of bridge ports.
    let foreign = links
        .into_iter()
        .filter_map(|(index, nets)| Some((read::name(&unmanaged_link(socket, index)?)?, nets)));
    let all = foreign.flat_map(|(name, nets)| nets.into_iter().map(move |net| (name.clone(), net)));
    Ok(all.collect())
}

/// Reads a link by index. Returns `None` if netnode manages the link or it no longer exists.
pub(super) fn unmanaged_link(socket: &mut Socket, index: u32) -> Option<LinkMessage> {
    let mut message = LinkMessage::default();
    message.header.index = index;
    match socket.request(RouteNetlinkMessage::GetLink(message), NLM_F_REQUEST).ok()? {
        Some(RouteNetlinkMessage::NewLink(link)) if !is_ours(&link) => Some(link),
        _ => None,
    }
}

fn is_ours(link: &LinkMessage) -> bool {
    link.attributes.iter().any(|attribute| match attribute {
        LinkAttribute::IfAlias(alias) => alias.parse::<Mark>().is_ok(),
        LinkAttribute::Group(group) => *group == GROUP,
        _ => false,
    })
}

/// Returns the destinations (except default routes) and next hops of the routes that netnode does not manage.
fn routes(socket: &mut Socket) -> io::Result<(Vec<IpNet>, BTreeSet<IpAddr>)> {
    let (mut to, mut via) = (Vec::new(), BTreeSet::new());
    let mut message = RouteMessage::default();
    message.header.address_family = AddressFamily::Unspec;
    for message in socket.dump(&RouteNetlinkMessage::GetRoute(message))? {
        let RouteNetlinkMessage::NewRoute(found) = message else { continue };
        let header = &found.header;
        let ours = header.protocol == RouteProtocol::Other(PROTOCOL);
        if header.kind != RouteType::Unicast || ours {
            continue;
        }
        via.extend(next_hops(&found.attributes));
        let len = header.destination_prefix_length;
        let destination = found.attributes.iter().find_map(|attribute| match attribute {
            RouteAttribute::Destination(address) => read::ip(address),
            _ => None,
        });
        let destination = destination.and_then(|to| IpNet::new(to, len).ok());
        to.extend(destination.filter(|_| len > 0));
    }
    Ok((to, via))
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
