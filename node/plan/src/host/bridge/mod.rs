//! Planning for the bridge driver. Each network is a bridge in the host namespace, which acts as the gateway
//! of its endpoints.
//!
//! The bridge is created with the first endpoint and removed with the last. As on an overlay, MAC learning is
//! off and all forwarding entries are static.

#[cfg(test)]
mod tests;

use alloc::{format, vec::Vec};
use core::net::IpAddr;

use ipnet::IpNet;

use crate::{
    host::{
        desired::Desired,
        firewall::{self, Egress, HostFirewall},
        lb::Kept,
        links::BRIDGE_PREFIX,
        links::{
            Exit, Interface, Kind, Link, Mark, Netns, Plug, Port, Setting, default_routes,
            port_name,
        },
        publish::{Published, lead_to},
    },
    records::{GATEWAY, LinkName, Mac, NetworkId, NetworkRecord},
};

/// The inputs for planning a bridge network, or the local part of a routed overlay.
#[derive(Clone, Debug)]
pub struct Network<'a> {
    /// The network's ID.
    pub id: NetworkId,
    /// The network's definition.
    pub record: &'a NetworkRecord,
    /// MTU of the host's uplink, in bytes.
    pub uplink_mtu: u32,
    /// Whether the host has `br_netfilter`.
    pub filters_bridges: bool,
}

/// An endpoint whose gateway is the host.
#[derive(Clone, Debug)]
pub struct Endpoint {
    /// The interface in the sandbox.
    pub interface: Interface,
    /// Host ports that forward only to this endpoint's container.
    pub published: Vec<Published>,
    /// The container addresses that published ports forward to.
    pub reached: Vec<IpNet>,
    /// Whether the endpoint is also a backend of host ports that have several backends.
    pub shares_ports: bool,
    /// Which of the endpoint's connections through published ports are kept when conntrack entries are flushed. `None`
    /// keeps none of them.
    pub kept: Option<Kept>,
    /// The outbound traffic that the interface carries, if it provides the default route.
    pub exit: Exit,
}

impl Endpoint {
    pub(super) fn has_published_ports(&self) -> bool {
        self.shares_ports || !self.published.is_empty()
    }

    pub(super) fn neighbours(&self) -> impl Iterator<Item = (IpAddr, Mac)> {
        self.interface.addresses.iter().map(|net| (net.addr(), self.interface.mac))
    }
}

/// The name of a network's bridge: a prefix and the first digits of the ID. Networks of earlier releases keep the prefix
/// `br-`, because firewall rules may name their bridges.
pub fn bridge_name(network: NetworkId) -> Option<LinkName> {
    let prefix = if network.has_prefixed_bridge() { BRIDGE_PREFIX } else { "br-" };
    LinkName::new(format!("{prefix}{network}").get(..LinkName::MAX_LEN)?).ok()
}

/// MTU of a network, in bytes: the configured one, or that of the uplink.
pub fn mtu(record: &NetworkRecord, uplink_mtu: u32) -> u32 {
    record.options.mtu.unwrap_or(uplink_mtu)
}

/// Returns the desired state of a network, excluding the links of its endpoints: see [`plug`].
pub fn desired(network: &Network<'_>, endpoints: &[&Endpoint]) -> Desired {
    let mut desired = Desired::default();
    let Some(name) = bridge_name(network.id).filter(|_| !endpoints.is_empty()) else {
        return desired;
    };
    let publishes = endpoints.iter().any(|endpoint| endpoint.has_published_ports());
    let mut link = bridge_link(network, publishes);
    if network.isolates_endpoints() {
        // Use static neighbour entries. Otherwise a container could claim the address of another network's container by
        // ARP or neighbour discovery.
        link.neighbours = endpoints.iter().flat_map(|endpoint| endpoint.neighbours()).collect();
    }
    desired.add_link(Netns::Host, name.clone(), link);
    desired.add_host_firewall(desired_firewall(network, name, endpoints));
    desired
}

/// Returns the desired state of the veth pair that connects an endpoint to the bridge.
pub fn plug(network: &Network<'_>, endpoint: &Endpoint) -> Desired {
    let mut desired = Desired::default();
    let (record, interface) = (network.record, &endpoint.interface);
    let (Some(bridge), Some(name)) = (bridge_name(network.id), port_name(interface.id)) else {
        return desired;
    };
    let isolated = network.isolates_endpoints() && !network.isolates_by_filter(endpoint);
    let port = Port { isolated, hairpin: endpoint.has_published_ports(), ..Port::STATIC };
    let (mtu, v6) = (mtu(record, network.uplink_mtu), record.has_v6());
    let plug = Plug { network: network.id, interface, bridge: &bridge, mtu, v6, port };
    let (made, mut end) = plug.ends();
    let Interface { attached, addresses, .. } = interface;
    if attached.default_route && !record.options.internal {
        endpoint.exit.add_routes(&mut end, default_routes(record, addresses, attached));
    }
    desired.add_link(Netns::Host, name, made);
    desired.add_link(Netns::of_sandbox(&attached.netns), attached.interface.clone(), end);
    desired
}

impl Network<'_> {
    /// Whether the bridge must block traffic between its endpoints. That is true only for the gateway network, which
    /// containers of different overlays share for outbound access.
    fn isolates_endpoints(&self) -> bool {
        self.record.name.as_str() == GATEWAY
    }

    /// Whether nftables rules must isolate this endpoint, instead of the bridge port's `isolated` flag. With
    /// `br_netfilter`, that flag would also block neighbouring endpoints from this endpoint's published ports.
    fn isolates_by_filter(&self, endpoint: &Endpoint) -> bool {
        self.filters_bridges && endpoint.has_published_ports() && self.isolates_endpoints()
    }
}

/// Builds the bridge link with the gateway addresses. The MAC address is derived from the network ID.
/// Otherwise the bridge would adopt the address of a port, which changes as ports are added and removed,
/// leaving neighbours with stale entries.
fn bridge_link(network: &Network<'_>, publishes: bool) -> Link {
    let (record, mtu) = (network.record, mtu(network.record, network.uplink_mtu));
    let egress = u32::from(!record.options.internal);
    let mut link = Link::new(Mark::network(network.id), Kind::Bridge, mtu)
        .with(Setting::DisableV6, u32::from(!record.has_v6()))
        .with(Setting::AcceptRa, 0)
        .with(Setting::Forwarding, egress)
        // `route_localnet` lets replies reach the host when it connects to a published port from 127.0.0.1.
        .with(Setting::RouteLocalnet, u32::from(publishes));
    if record.has_v6() {
        link = link.with(Setting::ForwardingV6, egress);
    }
    link.mac = network.id.0.first_chunk().copied().map(Mac::random);
    let gateways = record
        .subnets
        .iter()
        .filter_map(|subnet| IpNet::new(subnet.gateway?, subnet.prefix.prefix_len()).ok());
    link.addresses = gateways.collect();
    link
}

/// The host's packet filter for a network whose gateway is the host. `name` is the link with the route to the subnets.
pub(super) fn desired_firewall(
    network: &Network<'_>,
    name: LinkName,
    endpoints: &[&Endpoint],
) -> HostFirewall {
    let record = network.record;
    let egress = if record.options.internal { Egress::Closed } else { Egress::Masqueraded };
    let subnets = record.subnets.iter().map(|subnet| subnet.prefix).collect();
    let mut firewall = HostFirewall::default();
    if endpoints.iter().any(|endpoint| endpoint.has_published_ports()) {
        firewall.localhost_via = record.subnets.iter().find_map(|subnet| match subnet.gateway? {
            IpAddr::V6(gateway) => Some(gateway),
            IpAddr::V4(_) => None,
        });
    }
    if network.isolates_endpoints() {
        firewall.isolating.insert(name.clone());
    }
    firewall.bridges.insert(name, firewall::Bridge { subnets, egress });
    for endpoint in endpoints.iter().filter(|endpoint| endpoint.has_published_ports()) {
        let ports = endpoint.published.iter();
        firewall.published.extend(ports.filter_map(|port| lead_to(port, &endpoint.reached)));
        if network.isolates_by_filter(endpoint) {
            firewall.isolated_ports.extend(port_name(endpoint.interface.id));
        }
    }
    for Endpoint { interface, exit, .. } in endpoints {
        let addresses = interface.addresses.iter().map(IpNet::addr);
        firewall.replies_only.extend(addresses.filter(|at| !exit.allows_connections(*at)));
    }
    let addresses = endpoints.iter().flat_map(|endpoint| {
        endpoint.interface.addresses.iter().map(|net| (net.addr(), endpoint.kept))
    });
    let mut addresses: Vec<(IpAddr, Option<Kept>)> = addresses.collect();
    addresses.sort_unstable();
    firewall.attached = addresses.iter().map(|(address, _)| *address).collect();
    firewall.endpoints = addresses.into_iter().filter_map(|(at, kept)| Some((at, kept?))).collect();
    firewall
}
