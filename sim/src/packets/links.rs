//! Links and routes: the link that a packet leaves by, and where it arrives.

use std::{collections::BTreeMap, net::IpAddr};

use ipnet::IpNet;
use netnode_plan::{
    host::links::{Kind, Netns, SeenLink},
    records::{LinkName, Mac},
};

use super::{Machine, Port, Spot};

/// The underlay interface of a host, which netnode does not manage.
pub const WIRE: &str = "eth0";

type Links = BTreeMap<LinkName, SeenLink>;

/// The result of a route lookup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Route {
    pub(super) link: LinkName,
    /// The next hop: a gateway, or the address itself.
    pub(super) next: IpAddr,
}

/// Selects a route as the kernel does: by longest prefix, then by lowest metric.
pub(super) fn route(links: &Links, to: IpAddr) -> Option<Route> {
    let all = links.iter().flat_map(|(link, seen)| {
        let near = seen.addresses.keys().map(|net| (*net, 0, to));
        let far = seen.routes.iter().map(|route| (route.to, route.metric, route.via.unwrap_or(to)));
        near.chain(far).map(move |(net, metric, next)| (net, metric, next, link))
    });
    let fits = all.filter(|(net, ..)| net.contains(&to));
    let best = fits.min_by_key(|(net, metric, ..)| (u8::MAX - net.prefix_len(), *metric));
    best.map(|(_, _, next, link)| Route { link: link.clone(), next })
}

/// Counts the default routes of a namespace for one IP version.
pub fn default_routes(links: &Links, v4: bool) -> usize {
    let routes = links.values().flat_map(|link| &link.routes);
    routes.filter(|route| route.to.prefix_len() == 0 && route.to.addr().is_ipv4() == v4).count()
}

pub(super) fn is_local(links: &Links, address: IpAddr) -> bool {
    links.values().any(|link| has_address(link, address))
}

fn has_address(link: &SeenLink, address: IpAddr) -> bool {
    link.addresses.keys().any(|net| net.addr() == address)
}

/// Selects a source address from the outgoing link, or from another link if it has none.
pub(super) fn source(links: &Links, by: &LinkName, to: IpAddr) -> Option<IpAddr> {
    let of = |link: &SeenLink| {
        let mut all = link.addresses.keys().map(IpNet::addr);
        all.find(|own| own.is_ipv4() == to.is_ipv4())
    };
    links.get(by).and_then(of)
}

/// Finds the host with this underlay address, if it is reachable.
fn underlay_host(machines: &[Machine<'_>], from: &Machine<'_>, to: IpAddr) -> Option<usize> {
    let has_it = |machine: &Machine<'_>| {
        let links = machine.kernel.seen.get(&Netns::Host);
        links.is_some_and(|links| {
            links.iter().any(|(name, link)| name.as_str() == WIRE && has_address(link, to))
        })
    };
    let found = machines.iter().position(has_it)?;
    (from.is_joined && machines.get(found)?.is_joined).then_some(found)
}

/// Finds the interface that receives a packet sent on `from` to the next hop.
pub(super) fn receiving_port(machines: &[Machine<'_>], from: &Port, next: IpAddr) -> Option<Port> {
    let machine = machines.get(from.spot.host)?;
    let links = machine.kernel.seen.get(&from.spot.place)?;
    if from.link.as_str() == WIRE && from.spot.place == Netns::Host {
        let host = underlay_host(machines, machine, next)?;
        return Some(Port { spot: Spot { host, place: Netns::Host }, link: from.link.clone() });
    }
    if links.get(&from.link)?.kind == Some(Kind::Bridge) {
        let bridge = (&from.spot.place, &from.link);
        return find_behind_bridge(machines, from.spot.host, bridge, None, next);
    }
    // Otherwise the link is a veth whose peer is a bridge port.
    let (place, port, bridge) = veth_peer(machine, &from.spot.place, &from.link)?;
    find_behind_bridge(machines, from.spot.host, (place, bridge), Some(port), next)
}

/// Finds the veth peer of an interface, as (namespace, bridge port, bridge).
pub(super) fn veth_peer<'a>(
    machine: &Machine<'a>,
    at: &Netns,
    interface: &LinkName,
) -> Option<(&'a Netns, &'a LinkName, &'a LinkName)> {
    machine.kernel.seen.iter().find_map(|(place, links)| {
        links.iter().find_map(|(name, link)| {
            let leads = matches!(&link.kind, Some(Kind::Veth { peer_at, peer }) if peer_at == at && peer == interface);
            Some((place, name, &link.port_of.as_ref().filter(|_| leads)?.0))
        })
    })
}

/// Finds the interface with an address behind a bridge, locally or through the bridge's tunnels.
fn find_behind_bridge(
    machines: &[Machine<'_>],
    host: usize,
    (place, bridge): (&Netns, &LinkName),
    in_link: Option<&LinkName>,
    next: IpAddr,
) -> Option<Port> {
    let machine = machines.get(host)?;
    let links = machine.kernel.seen.get(place)?;
    if has_address(links.get(bridge)?, next) {
        let spot = Spot { host, place: place.clone() };
        return Some(Port { spot, link: bridge.clone() });
    }
    let of_bridge = |link: &&SeenLink| link.port_of.as_ref().is_some_and(|(of, _)| of == bridge);
    let isolated = |name: &LinkName| {
        links
            .get(name)
            .and_then(|link| link.port_of.as_ref())
            .is_some_and(|(_, port)| port.isolated)
    };
    for (name, link) in links.iter().filter(|(_, link)| of_bridge(link)) {
        let Some((end, mac)) = port_peer(machine, link) else { continue };
        let passes = !in_link.is_some_and(|from| from == name || isolated(from) && isolated(name));
        let seen = machine.kernel.seen.get(&end.0).and_then(|links| links.get(&end.1));
        if passes
            && seen.is_some_and(|seen| has_address(seen, next))
            && link.fdb_local.contains(&mac)
        {
            return Some(Port { spot: Spot { host, place: end.0 }, link: end.1 });
        }
    }
    let tunnel = links.values().find(|link| matches!(link.kind, Some(Kind::Vxlan { .. })))?;
    let (mac, _) = tunnel.neighbours.get(&next)?;
    let (remote, _) = tunnel.fdb_remote.get(mac)?;
    let host = underlay_host(machines, machine, *remote)?;
    let other = machines.get(host)?;
    let links = other.kernel.seen.get(place)?;
    let port = links.values().find(|link| {
        matches!(link.kind, Some(Kind::Veth { .. })) && link.fdb_local.contains(mac)
    })?;
    let ((place, link), _) = port_peer(other, port)?;
    Some(Port { spot: Spot { host, place }, link })
}

/// The interface at the other end of a bridge port, and its hardware address.
fn port_peer(machine: &Machine<'_>, port: &SeenLink) -> Option<((Netns, LinkName), Mac)> {
    let Some(Kind::Veth { peer_at, peer }) = &port.kind else { return None };
    let mac = machine.kernel.seen.get(peer_at)?.get(peer)?.mac?;
    Some(((peer_at.clone(), peer.clone()), mac))
}
