//! The desired kernel state of a host. Drivers contribute parts, the planner merges them, and the reconciler
//! applies the result.

use alloc::collections::BTreeSet;

use crate::{
    host::{
        firewall::{self, Egress, Firewall, HostFirewall, SandboxFirewall},
        links::{self, Link, Netns},
        policy::{Policy, Routing},
    },
    records::{Family, LinkName},
};

/// The desired kernel state. Clones share their links and packet filters, so the cost of comparing two plans
/// is proportional to their differences.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Desired {
    /// The links of each namespace.
    pub links: links::Wanted,
    /// The packet filter of each namespace.
    pub firewalls: firewall::Wanted,
    /// Policy routing of the host's own namespace.
    pub policy: Option<Policy>,
    /// The routing rules that netnode needs in order to coexist with other programs' routing rules. They are planned
    /// once for the whole host, after all drivers have contributed their state.
    pub routing: Routing,
}

impl Desired {
    /// Merges in one driver's desired state for one network. Links are shared, not copied.
    pub fn absorb(&mut self, other: &Self) {
        for (place, links) in &other.links {
            self.links.update(place.clone(), |there| there.insert_all(links));
        }
        for (place, firewall) in &other.firewalls {
            self.add_firewall(place.clone(), firewall.clone());
        }
        self.policy = self.policy.take().or_else(|| other.policy.clone());
    }

    /// Adds a link to a namespace.
    pub fn add_link(&mut self, at: Netns, name: LinkName, link: Link) {
        self.links.update(at, |links| links.insert(name, link));
    }

    /// Returns a mutable reference to a link, if it exists.
    pub fn link_mut(&mut self, at: &Netns, name: &LinkName) -> Option<&mut Link> {
        self.links.get_mut(at)?.get_mut(name)
    }

    /// Merges `more` into the host's packet filter.
    pub fn add_host_firewall(&mut self, more: HostFirewall) {
        self.add_firewall(Netns::Host, more.into());
    }

    /// Merges `more` into the packet filter of the sandbox at `path`, which may be the host.
    pub fn add_sandbox_firewall(&mut self, path: &str, more: SandboxFirewall) {
        match Netns::of_sandbox(path) {
            Netns::Host => {
                self.add_host_firewall(HostFirewall { sandbox: more, ..HostFirewall::default() });
            }
            at => self.add_firewall(at, Firewall::Sandbox(more)),
        }
    }

    fn add_firewall(&mut self, at: Netns, more: Firewall) {
        match self.firewalls.get_mut(&at) {
            Some(firewall) => firewall.absorb(more),
            None => self.firewalls.insert(at, more),
        }
    }

    /// The IP versions for which the host's own links must enable forwarding, because packets pass between a
    /// network and the outside, or on to another node.
    pub fn forwarded(&self) -> BTreeSet<Family> {
        let Some(host) = self.firewalls.host() else { return BTreeSet::new() };
        let open = host.bridges.values().filter(|bridge| bridge.egress == Egress::Masqueraded);
        let routed = host.routed.values().flat_map(|routed| &routed.subnets);
        let out =
            open.flat_map(|bridge| &bridge.subnets).chain(routed).map(|net| Family::of(net.addr()));
        out.chain(host.backend_families()).collect()
    }

    /// Whether IPv6 packets pass between netnode's own links, which happens even if the host has no IPv6 uplink: on a routed
    /// network, and when another host receives IPv6 connections for the routing mesh.
    pub fn forwards_v6_internally(&self) -> bool {
        let Some(host) = self.firewalls.host() else { return false };
        let mut routed = host.routed.values().flat_map(|routed| &routed.subnets);
        let mut other_hosts = host.mesh.iter().flat_map(|mesh| &mesh.hosts);
        routed.any(|subnet| subnet.addr().is_ipv6())
            || (other_hosts.any(|(address, _)| address.is_ipv6())
                && host.backend_families().contains(&Family::V6))
    }
}

impl From<links::Wanted> for Desired {
    fn from(links: links::Wanted) -> Self {
        Self { links, ..Self::default() }
    }
}
