//! The host's networks and routes that netnode does not manage. A subnet that overlaps them may disconnect
//! the host.
//!
//! A route is weak evidence that a subnet is in use: VPNs often route half of the address space, or all
//! private addresses. Routes therefore only affect which subnet is preferred. A subnet is refused only if it
//! overlaps a directly connected network.

use alloc::{collections::BTreeSet, format, string::String, vec::Vec};
use core::net::{IpAddr, Ipv4Addr};

use ipnet::{IpNet, Ipv4Net};

use crate::records::{LinkName, NetworkRecord};

/// The default subnets of common routers, VPNs and hypervisors. New networks avoid them, because a host may later be
/// connected to such a subnet.
pub const COMMON_SUBNETS: [IpNet; 9] = {
    const fn subnet(a: u8, b: u8, c: u8) -> IpNet {
        IpNet::V4(Ipv4Net::new_assert(Ipv4Addr::new(a, b, c, 0), 24))
    }
    [
        subnet(10, 0, 0),
        subnet(10, 1, 1),
        subnet(10, 2, 0),
        subnet(10, 8, 0),
        subnet(10, 10, 10),
        subnet(10, 13, 13),
        subnet(172, 16, 0),
        subnet(172, 17, 0),
        subnet(172, 20, 10),
    ]
};

/// The addresses and routes of a host, excluding netnode's networks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HostNets {
    /// The interface addresses, with their prefix lengths.
    pub addresses: Vec<(LinkName, IpNet)>,
    /// The next hops of the host's routes.
    pub gateways: BTreeSet<IpAddr>,
    /// The destinations of the host's routes, excluding default routes.
    pub routes: Vec<IpNet>,
    /// This node's tunnel address.
    pub tunnel: Option<IpAddr>,
}

/// A new network's subnet overlaps a LAN that the host is directly connected to.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "subnet {subnet} overlaps {address} on this host's interface {link} and would make that network unreachable{}",
    removal_advice(.link)
)]
pub struct OwnLan {
    /// The new network's subnet.
    pub subnet: IpNet,
    /// The host interface that is connected to the LAN.
    pub link: LinkName,
    /// The host's address on the LAN.
    pub address: IpNet,
}

/// Explains how to remove an interface that Flannel or the `bridge` CNI plugin leaves behind when uninstalled.
fn removal_advice(link: &LinkName) -> String {
    if link.as_str() != "cni0" && !link.as_str().starts_with("flannel") {
        return String::new();
    }
    format!(
        "; if {link} is left over from another pod network and no pod uses it, remove it with `ip link delete {link}`"
    )
}

impl HostNets {
    /// Checks that a network can exist on this host. Set `plugs_host` if the host itself will be an endpoint.
    /// A macvlan may overlap the host's LAN.
    ///
    /// # Errors
    /// Returns the first subnet that would break connectivity.
    pub fn check(&self, record: &NetworkRecord, plugs_host: bool) -> Result<(), OwnLan> {
        let conflicts = |subnet: &IpNet, address: &IpNet| {
            // An overlay has its own namespace, so its subnet may overlap the host's LAN. But it must not contain the
            // host's uplink address or gateway, which its containers need to reach.
            if record.needs_gateway_link() && !plugs_host {
                return self.uplink_addresses(address).any(|needed| subnet.contains(&needed));
            }
            !record.driver.is_on_wire() && overlap(subnet, address)
        };
        for subnet in record.subnets.iter().map(|subnet| subnet.prefix) {
            if let Some((link, address)) =
                self.addresses.iter().find(|(_, a)| conflicts(&subnet, a))
            {
                return Err(OwnLan { subnet, link: link.clone(), address: *address });
            }
        }
        Ok(())
    }

    /// Like [`Self::check`], for a network that exists already. An overlay can't affect the host's own traffic, so its
    /// containers start even if the host has since moved to a LAN in its subnet.
    ///
    /// # Errors
    /// Returns the first subnet whose route on the host would compete with a LAN.
    pub fn check_attach(&self, record: &NetworkRecord, plugs_host: bool) -> Result<(), OwnLan> {
        if record.needs_gateway_link() && !plugs_host {
            Ok(())
        } else {
            self.check(record, plugs_host)
        }
    }

    /// Finds a LAN or host route that overlaps `subnet`. If the host `is_attached` to the network, its own route to
    /// `subnet` is ignored.
    pub fn rival_of(&self, subnet: IpNet, is_attached: bool) -> Option<IpNet> {
        // Ignore /1 routes. VPNs install a pair of them in place of a default route, so they don't show that a subnet
        // is in use.
        let routes = self.routes.iter().copied().filter(|route| route.prefix_len() > 1);
        let own_routes = usize::from(is_attached);
        let (same, others): (Vec<_>, Vec<_>) = routes.partition(|route| *route == subnet);
        let mut all = self.lans().chain(same.into_iter().skip(own_routes)).chain(others);
        all.find(|other| overlap(&subnet, other))
    }

    /// The host's directly connected networks.
    pub fn lans(&self) -> impl Iterator<Item = IpNet> {
        self.addresses.iter().map(|(_, address)| address.trunc())
    }

    /// The local and gateway addresses through which the host reaches other hosts. Overlay subnets must not
    /// contain them.
    pub fn needed(&self) -> impl Iterator<Item = IpNet> {
        self.addresses.iter().flat_map(|(_, net)| self.uplink_addresses(net)).map(IpNet::from)
    }

    /// If the host's interface with `address` is used to reach other hosts, returns that address and the gateways in
    /// its subnet. Otherwise returns nothing.
    fn uplink_addresses(&self, address: &IpNet) -> impl Iterator<Item = IpAddr> {
        let gateways = self.gateways.iter().copied().filter(|hop| address.contains(hop));
        let gateways: Vec<IpAddr> = gateways.collect();
        let is_uplink = Some(address.addr()) == self.tunnel || !gateways.is_empty();
        is_uplink.then_some(address.addr()).into_iter().chain(gateways)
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
    fn whether_a_subnet_may_overlap_the_hosts_lan_depends_on_the_network_driver() {
        let outcome = |driver, subnet, plugs_host| {
            let checked = host().check(&network(driver, subnet), plugs_host);
            checked.map_err(|lan| lan.link.to_string())
        };
        for subnet in ["10.78.0.0/24", "10.78.0.0/16", "10.78.0.64/26"] {
            assert_eq!(outcome(Driver::Bridge, subnet, false), Err("eth0".into()), "{subnet}");
            assert_eq!(outcome(Driver::Overlay, subnet, true), Err("eth0".into()), "{subnet}");
            assert_eq!(outcome(Driver::Macvlan, subnet, false), Ok(()), "{subnet}");
        }
        assert_eq!(outcome(Driver::Bridge, "172.17.0.0/24", false), Err("docker0".into()));
        assert_eq!(outcome(Driver::Bridge, "10.79.0.0/16", false), Ok(()));
        // An overlay may overlap the host's LAN, but must not contain the host's gateway or tunnel address, which its
        // containers need to reach.
        assert_eq!(outcome(Driver::Overlay, "10.78.0.0/24", false), Err("eth0".into()));
        assert_eq!(outcome(Driver::Overlay, "10.78.0.128/25", false), Err("eth0".into()));
        assert_eq!(outcome(Driver::Overlay, "10.99.0.0/24", false), Err("eth1".into()));
        assert_eq!(outcome(Driver::Overlay, "172.17.0.0/24", false), Ok(()));
        assert_eq!(outcome(Driver::Overlay, "10.78.0.64/26", false), Ok(()));
    }

    #[test]
    fn subnet_conflicts_with_host_lans_and_routes_but_not_with_the_route_to_itself() {
        let net = |text: &str| text.parse::<IpNet>().unwrap();
        let routes = ["0.0.0.0/1", "10.200.0.0/16", "10.0.16.0/20"].map(net).into();
        let host = HostNets { routes, ..host() };
        assert_eq!(host.rival_of(net("10.0.16.0/20"), true), None);
        assert_eq!(host.rival_of(net("10.0.16.0/20"), false), Some(net("10.0.16.0/20")));
        assert_eq!(host.rival_of(net("10.200.1.0/24"), true), Some(net("10.200.0.0/16")));
        assert_eq!(host.rival_of(net("10.78.0.0/24"), true), Some(net("10.78.0.0/24")));
    }

    #[test]
    fn overlap_error_suggests_deleting_only_leftover_flannel_and_cni_interfaces() {
        let subnet = "10.244.0.0/16".parse().unwrap();
        for (name, is_suggested) in [("cni0", true), ("flannel.1", true), ("eth0", false)] {
            let error = OwnLan { subnet, link: LinkName::new(name).unwrap(), address: subnet };
            assert_eq!(error.to_string().contains(&format!("ip link delete {name}")), is_suggested);
        }
    }

    #[test]
    fn overlay_subnets_must_avoid_the_hosts_gateway_and_tunnel_addresses() {
        let host = host();
        let outcome: Vec<_> = host.needed().map(|needed| needed.to_string()).collect();
        assert_eq!(outcome, ["10.78.0.2/32", "10.78.0.254/32", "10.99.0.2/32"]);
    }
}
