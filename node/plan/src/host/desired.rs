//! Everything that a node wants of its kernel, for all drivers and networks.

use alloc::collections::BTreeSet;

use crate::{
    collect::CollectSmall,
    host::{
        firewall::{self, Egress, Firewall},
        links::{self, Link, Netns},
        policy::{Policy, Routing},
    },
    records::{Family, LinkName},
};

/// The wanted state. A copy shares its links and packet filters, so two plans are compared at the cost of what differs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Desired {
    /// Namespaces and links.
    pub links: links::Wanted,
    /// Packet filters.
    pub firewalls: firewall::Wanted,
    /// Policy routing of the host's own namespace.
    pub policy: Option<Policy>,
    /// Rules that fit all of this in with those of others. They are planned last, for the whole host.
    pub routing: Routing,
}

impl Desired {
    /// Merges what one driver wants for one network. Links are shared, not copied.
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

    /// A link, to be changed.
    pub fn link_mut(&mut self, at: &Netns, name: &LinkName) -> Option<&mut Link> {
        self.links.get_mut(at)?.get_mut(name)
    }

    /// Merges more into the packet filter of a namespace.
    pub fn add_firewall(&mut self, at: Netns, more: Firewall) {
        self.firewalls.update(at, |firewall| firewall.absorb(more));
    }

    /// The IP versions in which packets pass between a network and the outside, or go on to another node. The host's
    /// own links must forward them.
    pub fn forwarded(&self) -> BTreeSet<Family> {
        let Some(host) = self.firewalls.get(&Netns::Host) else { return BTreeSet::new() };
        let open = host.bridges.values().filter(|bridge| bridge.egress == Egress::Masqueraded);
        let out = open.flat_map(|bridge| &bridge.subnets).map(|net| Family::of(net.addr()));
        out.chain(host.backend_families()).collect_small()
    }
}

impl From<links::Wanted> for Desired {
    fn from(links: links::Wanted) -> Self {
        Self { links, ..Self::default() }
    }
}
