//! Everything that a node wants of its kernel, for all drivers and networks.

use alloc::collections::{BTreeSet, btree_map::Entry};

use crate::{
    firewall::{self, Egress, Family},
    host::{self, Place},
    policy::{Policy, Routing},
};

/// The wanted state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Desired {
    /// Namespaces and links.
    pub links: host::Wanted,
    /// Packet filters.
    pub firewalls: firewall::Wanted,
    /// Policy routing of the host's own namespace.
    pub policy: Option<Policy>,
    /// Rules that fit all of this in with those of others. They are planned last, for the whole host.
    pub routing: Routing,
}

impl Desired {
    /// Merges what one driver wants for one network.
    pub fn absorb(&mut self, other: Self) {
        for (place, links) in other.links {
            match self.links.entry(place) {
                Entry::Vacant(place) => drop(place.insert(links)),
                Entry::Occupied(mut there) => there.get_mut().extend(links),
            }
        }
        for (place, firewall) in other.firewalls {
            self.firewalls.entry(place).or_default().absorb(firewall);
        }
        self.policy = self.policy.take().or(other.policy);
    }
}

impl Desired {
    /// The IP versions in which packets pass between a network and the outside, or go on to another node. The host's
    /// own links must forward them.
    pub fn forwarded(&self) -> BTreeSet<Family> {
        let Some(host) = self.firewalls.get(&Place::Host) else { return BTreeSet::new() };
        let open = host.bridges.values().filter(|bridge| bridge.egress == Egress::Masqueraded);
        let out = open.flat_map(|bridge| &bridge.subnets).map(|net| Family::of(net.addr()));
        out.chain(host.backend_families()).collect()
    }
}

impl From<host::Wanted> for Desired {
    fn from(links: host::Wanted) -> Self {
        Self { links, ..Self::default() }
    }
}
