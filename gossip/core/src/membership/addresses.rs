//! Members sorted by socket address, so that two at one address are found without a scan.

use alloc::{collections::BTreeSet, vec::Vec};
use core::net::SocketAddr;

use crate::identity::NodeId;

type AddrAndId = (SocketAddr, NodeId);

/// The addresses of the live members.
#[derive(Clone, Debug, Default)]
pub(crate) struct Addresses {
    all: BTreeSet<AddrAndId>,
    /// Number of adjacent pairs in `all` that have the same address.
    conflict_count: usize,
}

impl Addresses {
    pub(crate) fn insert(&mut self, addr: SocketAddr, id: NodeId) {
        if self.all.insert((addr, id)) {
            let (adjacent, between) = self.matching_neighbours((addr, id));
            self.conflict_count = self.conflict_count + adjacent - between;
        }
    }

    pub(crate) fn remove(&mut self, addr: SocketAddr, id: NodeId) {
        if self.all.remove(&(addr, id)) {
            let (adjacent, between) = self.matching_neighbours((addr, id));
            self.conflict_count = self.conflict_count + between - adjacent;
        }
    }

    /// Returns pairs of members that share an address, with the lower ID first.
    pub(crate) fn conflicting_pairs(&self) -> Vec<(SocketAddr, NodeId, NodeId)> {
        if self.conflict_count == 0 {
            return Vec::new();
        }
        let pairs = self.all.iter().zip(self.all.iter().skip(1));
        let same = pairs.filter(|((one, _), (other, _))| one == other);
        same.map(|((addr, one), (_, other))| (*addr, *one, *other)).collect()
    }

    /// Compares the address of `entry` with those of its predecessor and successor in the sorted set. The first result
    /// is how many of these two neighbours share the address of `entry`. The second is 1 if the neighbours share an
    /// address with each other, and otherwise 0.
    fn matching_neighbours(&self, entry: AddrAndId) -> (usize, usize) {
        let addr = |entry: &AddrAndId| entry.0;
        let before = self.all.range(..entry).next_back().map(addr);
        let after =
            self.all.range((core::ops::Bound::Excluded(entry), core::ops::Bound::Unbounded));
        let after = after.map(addr).next();
        let here = Some(entry.0);
        let adjacent = usize::from(before == here) + usize::from(after == here);
        (adjacent, usize::from(before.is_some() && before == after))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn entry((addr, id): (u8, u8)) -> AddrAndId {
        (SocketAddr::from(([10, 0, 0, addr], 1)), NodeId([id; 16]))
    }

    proptest! {
        #[test]
        fn the_address_index_finds_the_same_shared_addresses_as_a_sorted_list_of_members(
            steps in prop::collection::vec((any::<bool>(), (0..4u8, 0..6u8)), 0..60),
        ) {
            let (mut addresses, mut model) = (Addresses::default(), BTreeSet::new());
            for (comes, who) in steps {
                let (addr, id) = entry(who);
                if comes {
                    addresses.insert(addr, id);
                    model.insert((addr, id));
                } else {
                    addresses.remove(addr, id);
                    model.remove(&(addr, id));
                }
                let sorted: Vec<AddrAndId> = model.iter().copied().collect();
                let pairs = sorted.windows(2).filter(|pair| pair[0].0 == pair[1].0);
                let pairs: Vec<_> = pairs.map(|pair| (pair[0].0, pair[0].1, pair[1].1)).collect();
                prop_assert_eq!(addresses.conflict_count, pairs.len());
                prop_assert_eq!(addresses.conflicting_pairs(), pairs);
            }
        }
    }
}
