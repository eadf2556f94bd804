//! The pure half of the bridge driver: a bridge in the host's own namespace for each network, which is the gateway of
//! its endpoints.
//!
//! It comes with the first endpoint and goes with the last. As on an overlay nothing is learnt: all forwarding
//! entries are set by us.

#[cfg(test)]
mod tests;

use alloc::{collections::BTreeMap, format, vec::Vec};
use core::net::IpAddr;

use ipnet::IpNet;

use crate::{
    desired::Desired,
    firewall::{self, Egress, Firewall},
    host::{Attached, Kind, Link, Mark, Place, Plug, Port, Setting, default_routes, port_name},
    lb::Kept,
    publish::Published,
    records::{EndpointId, LinkName, Mac, NetworkId, NetworkRecord},
};

/// Name of the network that gives endpoints of overlays access to the outside, as Docker's `docker_gwbridge` does.
/// Create it yourself beforehand to configure it.
pub const GATEWAY: &str = "netnode_gwbridge";

/// The input from which the wanted state of one network follows.
#[derive(Clone, Debug)]
pub struct Network<'a> {
    /// Its id.
    pub id: NetworkId,
    /// Its definition.
    pub record: &'a NetworkRecord,
    /// MTU of the host's uplink, in bytes.
    pub uplink_mtu: u32,
    /// Its endpoints.
    pub endpoints: BTreeMap<EndpointId, Endpoint>,
}

/// An endpoint of such a network.
#[derive(Clone, Debug)]
pub struct Endpoint {
    /// Its sandbox.
    pub attached: Attached,
    /// Its hardware address.
    pub mac: Mac,
    /// Its addresses.
    pub addresses: Vec<IpNet>,
    /// Ports of the host that lead to its container alone.
    pub published: Vec<Published>,
    /// The addresses of the container that they lead to.
    pub reached: Vec<IpNet>,
    /// Whether ports of the host that have several backends lead to it, too.
    pub shares_ports: bool,
    /// Which connections through published ports it keeps; none if not set.
    pub kept: Option<Kept>,
}

impl Endpoint {
    fn is_led_to(&self) -> bool {
        self.shares_ports || !self.published.is_empty()
    }
}

/// The name of a network's bridge, as Docker makes it: `br-` and the first twelve digits of the id.
pub fn bridge_name(network: NetworkId) -> Option<LinkName> {
    LinkName::new(format!("br-{network}").get(..LinkName::MAX_LEN)?).ok()
}

/// MTU of a network, in bytes: the configured one, or that of the uplink.
pub fn mtu(record: &NetworkRecord, uplink_mtu: u32) -> u32 {
    record.options.mtu.unwrap_or(uplink_mtu)
}

/// The wanted state of a network.
pub fn desired(network: &Network<'_>) -> Desired {
    let mut desired = Desired::default();
    let Some(name) = bridge_name(network.id).filter(|_| !network.endpoints.is_empty()) else {
        return desired;
    };
    let record = network.record;
    let mtu = mtu(record, network.uplink_mtu);
    let mut ports = BTreeMap::from([(name.clone(), bridge(network, mtu))]);
    for (id, endpoint) in &network.endpoints {
        let Some(port) = port_name(*id) else { continue };
        let plug = Plug {
            network: network.id,
            id: *id,
            mac: endpoint.mac,
            addresses: &endpoint.addresses,
            attached: &endpoint.attached,
            bridge: &name,
            mtu,
            v6: record.has_v6(),
            port: Port {
                // Sandboxes of different overlays meet on this bridge.
                isolated: record.name.as_str() == GATEWAY,
                hairpin: endpoint.is_led_to(),
                ..Port::STATIC
            },
        };
        let (made, mut end) = plug.ends();
        if endpoint.attached.default_route && !record.options.internal {
            end.routes = default_routes(record, &endpoint.addresses, &endpoint.attached);
        }
        ports.insert(port, made);
        let sandbox = Place::of_sandbox(&endpoint.attached.sandbox);
        let interface = endpoint.attached.interface.clone();
        desired.links.entry(sandbox).or_default().insert(interface, end);
    }
    // Interfaces that wait for a container runtime are there as well.
    desired.links.entry(Place::Host).or_default().extend(ports);
    desired.firewalls.insert(Place::Host, firewall(network, name));
    desired
}

/// For hosts with `br_netfilter`: leaves it to the packet filter to isolate the bridge ports that published ports lead
/// to. The bridge would drop connections from endpoints beside them.
pub fn isolate_by_filter(desired: &mut Desired) {
    let Some(firewall) = desired.firewalls.get_mut(&Place::Host) else { return };
    for (name, link) in desired.links.get_mut(&Place::Host).into_iter().flatten() {
        if let Some((_, port)) = &mut link.port_of
            && port.isolated
            && port.hairpin
        {
            port.isolated = false;
            firewall.isolated_ports.insert(name.clone());
        }
    }
}

/// The bridge, with the gateways' addresses. Its hardware address follows from the network's id. Otherwise it would
/// take one of its ports' addresses and change as ports come and go, while neighbours keep the old one.
fn bridge(network: &Network<'_>, mtu: u32) -> Link {
    let record = network.record;
    let egress = u32::from(!record.options.internal);
    let publishes = network.endpoints.values().any(Endpoint::is_led_to);
    let mut link = Link::new(Mark::network(network.id), Kind::Bridge, mtu)
        .with(Setting::DisableV6, u32::from(!record.has_v6()))
        .with(Setting::AcceptRa, 0)
        .with(Setting::Forwarding, egress)
        // For replies to the host's own requests from 127.0.0.1 to a published port.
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

fn firewall(network: &Network<'_>, name: LinkName) -> Firewall {
    let record = network.record;
    let egress = if record.options.internal { Egress::Closed } else { Egress::Masqueraded };
    let subnets = record.subnets.iter().map(|subnet| subnet.prefix).collect();
    let mut firewall = Firewall::default();
    if network.endpoints.values().any(Endpoint::is_led_to) {
        firewall.localhost_via = record.subnets.iter().find_map(|subnet| match subnet.gateway? {
            IpAddr::V6(gateway) => Some(gateway),
            IpAddr::V4(_) => None,
        });
    }
    if record.name.as_str() == GATEWAY {
        firewall.isolating.insert(name.clone());
    }
    firewall.bridges.insert(name, firewall::Bridge { subnets, egress });
    for endpoint in network.endpoints.values() {
        let ports = endpoint.published.iter();
        firewall.published.extend(ports.filter_map(|port| port.lead_to(&endpoint.reached)));
        let addresses = endpoint.addresses.iter().map(IpNet::addr);
        firewall.attached.extend(addresses.clone());
        let kept = addresses.filter_map(|address| Some((address, endpoint.kept?)));
        firewall.endpoints.extend(kept);
    }
    firewall
}
