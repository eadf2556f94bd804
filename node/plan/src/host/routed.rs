//! Planning for routed overlays, on which all traffic of a container passes through its host's IP stack.
//! Kubernetes requires this, because kube-proxy and policy enforcers use the host's netfilter hooks.
//!
//! ```text
//! container ── veth ── host ── router interface ── br0 ── vxlan0 ── other hosts
//! ```
//!
//! Each container has a point-to-point link to the host, whose end has the gateway addresses. The only port
//! on the overlay's bridge is the host's own endpoint, the *router*. Its neighbour entries map each remote
//! address to the router of that address's host, so hosts need no subnets of their own.

use alloc::format;
use core::net::IpAddr;

use ipnet::IpNet;

use super::{
    bridge::{self, Endpoint, Network},
    desired::Desired,
    firewall::Routed,
    links::{Link, Netns, ROUTED_PREFIX, Route, Setting, default_routes},
};
use crate::{
    cow_map::CowMap,
    records::{EndpointId, Family, LinkName, Mac, NetworkId, NetworkRecord},
};

/// The name of the host's router interface on a network.
pub fn router_name(network: NetworkId) -> Option<LinkName> {
    LinkName::new(format!("{ROUTED_PREFIX}{network}").get(..LinkName::MAX_LEN)?).ok()
}

/// The name of the host's end of an endpoint's veth pair.
pub fn link_name(endpoint: EndpointId) -> Option<LinkName> {
    LinkName::new(format!("{ROUTED_PREFIX}{endpoint}").get(..LinkName::MAX_LEN)?).ok()
}

/// Makes the host route between its local `endpoints` and the remote addresses in `next_hops`. `heard` is whether the
/// other nodes' table rows have arrived since startup. Until they have, `next_hops` may be incomplete.
pub fn add_router(
    desired: &mut Desired,
    network: &Network<'_>,
    endpoints: &[&Endpoint],
    next_hops: &CowMap<IpAddr, Mac>,
    heard: bool,
) {
    let Some(name) = router_name(network.id) else { return };
    if let Some(router) = desired.link_mut(&Netns::Host, &name) {
        enable_forwarding(router, network.record);
        // Use permanent neighbour entries. Unlike learnt entries, they don't go stale when an address moves, and they
        // are exempt from the size limit of the kernel's neighbour table.
        router.neighbours.clone_from(next_hops);
        router.partial = !heard;
    }
    let published = endpoints.iter().filter(|endpoint| endpoint.has_published_ports());
    let routed = Routed {
        subnets: network.record.subnets.iter().map(|subnet| subnet.prefix).collect(),
        links: endpoints.iter().filter_map(|endpoint| link_name(endpoint.interface.id)).collect(),
        hairpins: published.flat_map(|it| &it.interface.addresses).map(IpNet::addr).collect(),
    };
    let mut firewall = bridge::desired_firewall(network, name.clone(), endpoints);
    firewall.routed.insert(name, routed);
    desired.add_host_firewall(firewall);
}

/// Returns the desired state of the veth pair that connects an endpoint to the host.
pub fn plug(network: &Network<'_>, mtu: u32, endpoint: &Endpoint) -> Desired {
    let mut desired = Desired::default();
    let (record, interface) = (network.record, &endpoint.interface);
    let Some(name) = link_name(interface.id) else { return desired };
    let (mut host_end, mut end) = interface.veth_pair(network.id, mtu, record.has_v6());

    // Assign /32 and /128 addresses, so that no other container is on-link and every packet goes to the gateway.
    end.addresses = interface.addresses.iter().map(|net| IpNet::from(net.addr())).collect();
    let defaults = default_routes(record, &interface.addresses, &interface.attached);
    for gateway in defaults.iter().filter_map(|route| route.via) {
        host_end.addresses.insert(gateway.into());
        end.routes.insert(Route::new(gateway.into(), None));
        let subnets = record.subnets.iter().map(|subnet| subnet.prefix);
        let subnets = subnets.filter(|subnet| Family::of(subnet.addr()) == Family::of(gateway));
        end.routes.extend(subnets.map(|subnet| Route::new(subnet, Some(gateway))));
    }
    if interface.attached.default_route && !record.options.internal {
        end.routes.extend(defaults);
    }

    // Set the MAC address explicitly. Otherwise udev would replace the address that the kernel chose, possibly after
    // the container has cached it.
    host_end.mac = interface.id.0.first_chunk().copied().map(Mac::random);
    host_end.routes = end.addresses.iter().map(|address| Route::new(*address, None)).collect();
    host_end.neighbours = endpoint.neighbours().collect();
    host_end.settings.clone_from(&end.settings);
    enable_forwarding(&mut host_end, record);
    if endpoint.has_published_ports() {
        // Published ports need `route_localnet`. It is never switched off here, because the CNI plugin `portmap` also
        // enables it.
        host_end.settings.insert(Setting::RouteLocalnet, 1);
    }

    let attached = &interface.attached;
    desired.add_link(Netns::Host, name, host_end);
    desired.add_link(Netns::of_sandbox(&attached.netns), attached.interface.clone(), end);
    desired
}

fn enable_forwarding(link: &mut Link, record: &NetworkRecord) {
    link.settings.insert(Setting::Forwarding, 1);
    link.settings.extend(record.has_v6().then_some((Setting::ForwardingV6, 1)));
}
