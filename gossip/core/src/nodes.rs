//! A hash map keyed by node ID.
//!
//! Every packet causes several lookups. With a thousand nodes, a lookup touches a dozen cache lines in a B-tree, but
//! only two or three in a hash map. Where many nodes share a processor, each of those lines is a cache miss.

use core::hash::{BuildHasher, Hasher};

use crate::identity::NodeId;

/// A hash map keyed by node ID. Its iteration order must never affect behaviour.
#[expect(
    clippy::disallowed_types,
    reason = "whoever needs an order sorts, or keeps a list in order"
)]
pub(crate) type NodeMap<V> = hashbrown::HashMap<NodeId, V, Seed>;

/// The hash seed. An attacker can influence a node ID by generating many keys, but can't cause collisions
/// without knowing the seed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Seed(pub(crate) u64);

impl BuildHasher for Seed {
    type Hasher = IdHasher;

    fn build_hasher(&self) -> IdHasher {
        IdHasher(self.0)
    }
}

/// A fast multiply-and-fold hasher. Node IDs are already uniformly distributed, so it only mixes in the seed.
pub(crate) struct IdHasher(u64);

impl Hasher for IdHasher {
    fn write(&mut self, bytes: &[u8]) {
        for chunk in bytes.chunks(size_of::<u64>()) {
            let mut word = [0; size_of::<u64>()];
            word.iter_mut().zip(chunk).for_each(|(to, from)| *to = *from);
            self.write_u64(u64::from_le_bytes(word));
        }
    }

    fn write_u64(&mut self, word: u64) {
        // The fractional part of the golden ratio, a common odd multiplier for hashing.
        const HASH_MULTIPLIER: u128 = 0x9e37_79b9_7f4a_7c15;
        let wide = u128::from(self.0 ^ word) * HASH_MULTIPLIER;
        self.0 = xor_halves(wide);
    }

    fn write_usize(&mut self, _length: usize) {
        // Ignore the length prefix, because all node IDs have the same length.
    }

    fn finish(&self) -> u64 {
        self.0
    }
}

#[allow(clippy::cast_possible_truncation)] // the halves are meant
fn xor_halves(wide: u128) -> u64 {
    wide as u64 ^ (wide >> 64) as u64
}

#[cfg(test)]
mod tests {
    use alloc::collections::BTreeSet;

    use super::*;

    fn id(n: u16) -> NodeId {
        let [high, low] = n.to_be_bytes();
        let mut bytes = [7; 16];
        (bytes[3], bytes[12]) = (high, low);
        NodeId(bytes)
    }

    #[test]
    fn hashes_of_similar_ids_are_well_distributed_and_depend_on_the_seed() {
        let places = |seed| (0..1024).map(|n| Seed(seed).hash_one(id(n)) >> 48).collect();
        let [one, other]: [BTreeSet<u64>; 2] = [places(1), places(2)];
        assert!(one.len() > 950 && other.len() > 950, "{} and {}", one.len(), other.len());
        assert!(one.intersection(&other).count() < 50);
    }

    #[test]
    fn the_node_map_finds_its_entries_after_insertions_and_removals() {
        let mut map = NodeMap::with_hasher(Seed(3));
        for n in 0..500 {
            map.insert(id(n), n);
        }
        for n in (0..500).step_by(2) {
            assert_eq!(map.remove(&id(n)), Some(n));
        }
        for n in 0..600 {
            assert_eq!(map.get(&id(n)).copied(), (n < 500 && n % 2 == 1).then_some(n));
        }
    }
}
