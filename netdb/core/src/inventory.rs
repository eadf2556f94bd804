//! An inventory: one hash over all live rows of a writer, the root of a Merkle tree over their sequences.
//!
//! A branch has up to 16 children, and empty ones are left out. The tree is as high as the writer's last
//! sequence needs. The writer keeps the [`Tree`], so a write costs it a few hashes; other nodes compute the
//! [`root`] only when they need to verify it.

use alloc::{
    collections::{BTreeMap, BTreeSet},
    vec::Vec,
};

use crate::hash::{Domain, Hash, Hasher, Leaf};

/// The number of bits of a sequence number that select the child at each level of the Merkle tree.
const BITS_PER_LEVEL: u32 = 4;
const LAST_SLOT: u64 = (1 << BITS_PER_LEVEL) - 1;

/// The number of levels of branches that sequences up to `through` need.
fn height(through: u64) -> u32 {
    through.max(1).ilog2() / BITS_PER_LEVEL + 1
}

fn branch(level: u32, children: impl Iterator<Item = Leaf>) -> Hash {
    let mut hasher = Hasher::new(Domain::Branch);
    hasher.add(&level.to_le_bytes()[..1]);
    for (index, hash) in children {
        hasher.add(&(index & LAST_SLOT).to_le_bytes()[..1]).add(&hash);
    }
    hasher.finish()
}

/// Computes the Merkle root over the live rows of a writer whose last sequence number is `through`. The `leaves` must
/// be sorted by sequence number, and no sequence number may exceed `through`.
pub(crate) fn root(leaves: impl Iterator<Item = Leaf>, through: u64) -> Hash {
    let mut nodes: Vec<Leaf> = leaves.collect();
    for level in 0..height(through) {
        let siblings =
            nodes.chunk_by(|one, other| one.0 >> BITS_PER_LEVEL == other.0 >> BITS_PER_LEVEL);
        let parent = |all: &[Leaf]| {
            Some((all.first()?.0 >> BITS_PER_LEVEL, branch(level, all.iter().copied())))
        };
        nodes = siblings.filter_map(parent).collect();
    }
    nodes.first().map_or_else(Hash::default, |(_, root)| *root)
}

/// The incrementally updated Merkle tree over this node's own live rows.
#[derive(Debug, Default)]
pub(crate) struct Tree {
    /// The hashes of the tree, keyed by level and index. Leaves are level 0.
    nodes: BTreeMap<(u32, u64), Hash>,
    /// The indexes of the lowest-level branches whose leaves have changed, so that their hashes must be recomputed.
    stale: BTreeSet<u64>,
    /// The height at the last call of [`Tree::root`].
    height: u32,
}

impl Tree {
    /// Sets the leaf for a sequence number, or removes the leaf if `hash` is `None`.
    pub(crate) fn set(&mut self, sequence: u64, hash: Option<Hash>) {
        self.put((0, sequence), hash);
        self.stale.insert(sequence >> BITS_PER_LEVEL);
    }

    fn put(&mut self, at: (u32, u64), hash: Option<Hash>) {
        match hash {
            Some(hash) => self.nodes.insert(at, hash),
            None => self.nodes.remove(&at),
        };
    }

    /// Computes the same hash as [`root`], incrementally. `through` must never decrease.
    pub(crate) fn root(&mut self, through: u64) -> Hash {
        let mut stale = core::mem::take(&mut self.stale);
        for level in 0..height(through) {
            if level >= self.height {
                // The tree has grown by a level. Compute the new level's first branch, which contains the former root.
                stale.insert(0);
            }
            for index in &stale {
                let first = index << BITS_PER_LEVEL;
                let children = self.nodes.range((level, first)..=(level, first | LAST_SLOT));
                let mut children = children.map(|((_, index), hash)| (*index, *hash)).peekable();
                let hash = children.peek().is_some().then(|| branch(level, children));
                self.put((level + 1, *index), hash);
            }
            stale = stale.into_iter().map(|index| index >> BITS_PER_LEVEL).collect();
        }
        self.height = height(through);
        self.nodes.get(&(self.height, 0)).copied().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn the_incremental_tree_root_matches_a_full_recomputation(
            steps in prop::collection::vec((1..600_u64, any::<Option<Hash>>(), any::<prop::sample::Index>(), any::<bool>()), 1..40),
        ) {
            let (mut tree, mut live, mut through) = (Tree::default(), BTreeMap::new(), 0);
            let mut roots = BTreeMap::new();
            for (step, hash, replaced, is_signed) in steps {
                through += step;
                if let Some(old) = live.keys().nth(replaced.index(live.len() * 2 + 1)).copied() {
                    live.remove(&old);
                    tree.set(old, None);
                }
                live.extend(hash.map(|hash| (through, hash)));
                tree.set(through, hash);
                if is_signed {
                    let root = root(live.clone().into_iter(), through);
                    prop_assert_eq!(tree.root(through), root);
                    prop_assert!(roots.insert(root, live.clone()).is_none_or(|same| same == live));
                }
            }
        }
    }
}
