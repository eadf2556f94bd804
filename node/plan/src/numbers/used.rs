//! Indexes the subnets, VNIs and addresses that the rows of a table use, so that a changed row produces only
//! incremental updates for the allocator.

use alloc::{
    boxed::Box,
    collections::{BTreeMap, BTreeSet},
    vec::Vec,
};

use netdb_gossip_core::identity::NodeId;

use crate::{multi_map::MultiMap, numbers::spaces::SpaceId};

/// For each allocation space, the numbers whose use has changed, each with the node that now uses it. `None` means that
/// no row uses the number any more.
pub type Changes = BTreeMap<SpaceId, Vec<(u128, Option<NodeId>)>>;

type Number = (SpaceId, u128);

/// The numbers in use, and the rows that use them, which have keys of type `K`.
#[derive(Clone, Debug)]
pub struct UsedNumbers<K> {
    rows: BTreeMap<K, (NodeId, Box<[Number]>)>,
    /// The keys of the rows that use each number. A number has several rows if partitioned nodes both allocated it, or
    /// if two subnets overlap.
    users: MultiMap<Number, K>,
}

impl<K> Default for UsedNumbers<K> {
    fn default() -> Self {
        Self { rows: BTreeMap::new(), users: MultiMap::default() }
    }
}

impl<K: Copy + Ord> UsedNumbers<K> {
    /// Updates the index for one changed row. `row` holds the node that wrote it and the numbers that it uses, or is
    /// `None` if it was deleted. Appends the resulting updates for the allocator to `changes`.
    pub fn handle_row(
        &mut self,
        key: K,
        row: Option<(NodeId, BTreeSet<(SpaceId, u128)>)>,
        changes: &mut Changes,
    ) {
        let (node, now) = row.map_or_default(|(node, now)| (Some(node), now));
        let mut all = now.clone();
        all.extend(self.rows.get(&key).into_iter().flat_map(|(_, before)| before));
        let affected: Vec<_> = all.into_iter().map(|slot| (slot, self.user(slot))).collect();
        match node {
            Some(node) => self.rows.insert(key, (node, now.iter().copied().collect())),
            None => self.rows.remove(&key),
        };
        for (slot @ (space, number), user) in affected {
            if now.contains(&slot) {
                self.users.insert(slot, key);
            } else {
                self.users.remove(&slot, &key);
            }
            let user_now = self.user(slot);
            if user_now != user {
                changes.entry(space).or_default().push((number, user_now));
            }
        }
    }

    fn user(&self, slot: (SpaceId, u128)) -> Option<NodeId> {
        let key = self.users.get(&slot).last()?;
        self.rows.get(key).map(|(node, _)| *node)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn incremental_updates_tell_the_allocator_which_node_uses_each_address(
            steps in proptest::collection::vec(
                (0_u8..5, proptest::option::weighted(0.8, (0_u8..3, proptest::collection::btree_set(0_u128..6, 0..3)))),
                1..30,
            ),
        ) {
            let (mut used, mut rows) = (UsedNumbers::default(), BTreeMap::new());
            let mut known: BTreeMap<u128, NodeId> = BTreeMap::new();
            for (key, row) in steps {
                let row = row.map(|(node, numbers)| {
                    let numbers = numbers.into_iter().map(|number| (SpaceId::Vni, number));
                    (NodeId([node; 16]), numbers.collect::<BTreeSet<_>>())
                });
                let mut changes = Changes::new();
                used.handle_row(key, row.clone(), &mut changes);
                rows.remove(&key);
                rows.extend(row.map(|row| (key, row)));
                for (number, user) in changes.into_values().flatten() {
                    prop_assert_ne!(known.get(&number).copied(), user, "only what is news is told");
                    known.remove(&number);
                    known.extend(user.map(|user| (number, user)));
                }
                let mut expected = BTreeMap::new();
                for (node, numbers) in rows.values() {
                    expected.extend(numbers.iter().map(|(_, number)| (*number, *node)));
                }
                prop_assert_eq!(&known, &expected);
            }
        }
    }
}
