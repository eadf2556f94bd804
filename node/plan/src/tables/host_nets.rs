//! The host's own networks and routes, without ours. A subnet of ours that shares addresses with them may cut the
//! host off.
//!
//! A route says little about single subnets. A VPN often leads half of the world into its tunnel, which is a default
//! route in disguise, or all private addresses, of which few are in use. So routes are a reason to prefer another
//! subnet, and never a reason to have none. Only a network that the host itself is on is refused.

use alloc::{collections::BTreeSet, vec::Vec};
use core::net::IpAddr;

use ipnet::IpNet;

use crate::records::{LinkName, NetworkRecord};

/// The addresses and routes of a host, without those of our networks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HostNets {
    /// The addresses of its links, each with the prefix length of the network there.
    pub addresses: Vec<(LinkName, IpNet)>,
    /// Next hops of its routes.
    pub gateways: BTreeSet<IpAddr>,
    /// Destinations of its routes, default routes excepted.
    pub routes: Vec<IpNet>,
    /// This node's tunnel address.
    pub tunnel: Option<IpAddr>,
}

/// A subnet of a network is in use on a link of the host.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "subnet {subnet} overlaps {address} on this host's interface {link} and would make that network unreachable"
)]
pub struct OwnLan {
    /// The new network's subnet.
    pub subnet: IpNet,
    /// The host's link.
    pub link: LinkName,
    /// Its address there.
    pub address: IpNet,
}

impl HostNets {
    /// Checks whether a network can be on this host. `plugs_host`: the host itself is to be an endpoint. A macvlan is
    /// meant to be on the host's LAN.
    ///
    /// # Errors
    /// The first of its subnets that would cut something off.
    pub fn check(&self, record: &NetworkRecord, plugs_host: bool) -> Result<(), OwnLan> {
        let meets = |subnet: &IpNet, address: &IpNet| {
            // An overlay has a namespace of its own and takes nothing from the host, but its containers need the
            // host's uplink.
            if record.driver.is_tunnelled() && !plugs_host {
                return self.needed_on(address).any(|needed| subnet.contains(&needed));
            }
            !record.driver.is_on_wire() && overlap(subnet, address)
        };
        for subnet in record.subnets.iter().map(|subnet| subnet.prefix) {
            if let Some((link, address)) = self.addresses.iter().find(|(_, a)| meets(&subnet, a)) {
                return Err(OwnLan { subnet, link: link.clone(), address: *address });
            }
        }
        Ok(())
    }

    /// The networks on its links.
    pub fn lans(&self) -> impl Iterator<Item = IpNet> {
        self.addresses.iter().map(|(_, address)| address.trunc())
    }

    /// The addresses through which it reaches other hosts, on all links: no subnet of an overlay may contain one.
    pub fn needed(&self) -> impl Iterator<Item = IpNet> {
        self.addresses.iter().flat_map(|(_, net)| self.needed_on(net)).map(IpNet::from)
    }

    /// Its own address on a link and the gateways there, if the link leads to other hosts.
    fn needed_on(&self, address: &IpNet) -> impl Iterator<Item = IpAddr> {
        let gateways = self.gateways.iter().copied().filter(|hop| address.contains(hop));
        let gateways: Vec<IpAddr> = gateways.collect();
        let leads = Some(address.addr()) == self.tunnel || !gateways.is_empty();
        leads.then_some(address.addr()).into_iter().chain(gateways)
    }
}

/// Whether two subnets share addresses.
pub fn overlap(one: &IpNet, other: &IpNet) -> bool {
    one.contains(other) || other.contains(one)
}

#[cfg(test)]
mod tests {
    use alloc::{string::ToString, vec};

    use netdb_gossip_core::identity::Name;

    use super::*;
    use crate::records::Driver;
    use crate::records::{NetworkOptions, Subnet};

    fn network(driver: Driver, subnet: &str) -> NetworkRecord {
        let (name, subnets) =
            (Name::new("web").unwrap(), vec![Subnet::of(subnet.parse().unwrap())]);
        NetworkRecord { name, driver, subnets, options: NetworkOptions::default(), created_us: 1 }
    }

    fn host() -> HostNets {
        let on = |link: &str, net: &str| (LinkName::new(link).unwrap(), net.parse().unwrap());
        HostNets {
            addresses: vec![
                on("docker0", "172.17.0.1/16"),
                on("eth0", "10.78.0.2/24"),
                on("eth1", "10.99.0.2/24"),
            ],
            gateways: ["10.78.0.254".parse().unwrap()].into(),
            routes: vec![],
            tunnel: "10.99.0.2".parse().ok(),
        }
    }

    #[test]
    fn a_bridge_is_on_no_network_of_the_hosts_links() {
        let told = |driver, subnet, plugs_host| {
            let checked = host().check(&network(driver, subnet), plugs_host);
            checked.map_err(|lan| lan.link.to_string())
        };
        for subnet in ["10.78.0.0/24", "10.78.0.0/16", "10.78.0.64/26"] {
            assert_eq!(told(Driver::Bridge, subnet, false), Err("eth0".into()), "{subnet}");
            assert_eq!(told(Driver::Overlay, subnet, true), Err("eth0".into()), "{subnet}");
            assert_eq!(told(Driver::Macvlan, subnet, false), Ok(()), "{subnet}");
        }
        assert_eq!(told(Driver::Bridge, "172.17.0.0/24", false), Err("docker0".into()));
        assert_eq!(told(Driver::Bridge, "10.79.0.0/16", false), Ok(()));
        // An overlay is apart from the host, but its containers need the host's gateways and tunnels.
        assert_eq!(told(Driver::Overlay, "10.78.0.0/24", false), Err("eth0".into()));
        assert_eq!(told(Driver::Overlay, "10.78.0.128/25", false), Err("eth0".into()));
        assert_eq!(told(Driver::Overlay, "10.99.0.0/24", false), Err("eth1".into()));
        assert_eq!(told(Driver::Overlay, "172.17.0.0/24", false), Ok(()));
        assert_eq!(told(Driver::Overlay, "10.78.0.64/26", false), Ok(()));
    }

    #[test]
    fn the_addresses_that_lead_to_other_hosts_are_needed() {
        let host = host();
        let told: Vec<_> = host.needed().map(|needed| needed.to_string()).collect();
        assert_eq!(told, ["10.78.0.2/32", "10.78.0.254/32", "10.99.0.2/32"]);
    }
}
