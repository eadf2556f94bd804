//! The numbers that the rows of a table use, such as subnets, VNIs and virtual addresses. After a change to one row the
//! allocator is told of that row's numbers, and not of all.

use alloc::{
    collections::{BTreeMap, BTreeSet},
    vec::Vec,
};

use netdb_gossip_core::identity::NodeId;

use crate::numbers::spaces::SpaceId;

/// Numbers of each space with the node whose row uses them now; `None`: no row does any more.
pub type Changes = BTreeMap<SpaceId, Vec<(u128, Option<NodeId>)>>;

/// The numbers in use, and the rows that use them, which have keys of type `K`.
#[derive(Clone, Debug)]
pub struct UsedNumbers<K> {
    rows: BTreeMap<K, (NodeId, BTreeSet<(SpaceId, u128)>)>,
    /// More than one row uses a number if two nodes that were apart gave it, or if two subnets overlap.
    users: BTreeMap<(SpaceId, u128), BTreeSet<K>>,
}

impl<K> Default for UsedNumbers<K> {
    fn default() -> Self {
        Self { rows: BTreeMap::new(), users: BTreeMap::new() }
    }
}

impl<K: Copy + Ord> UsedNumbers<K> {
    /// Notes what a row uses, and the node that wrote it; `None`: the row is gone. What the allocator has to be told is
    /// added to `changes`.
    pub fn handle_row(
        &mut self,
        key: K,
        row: Option<(NodeId, BTreeSet<(SpaceId, u128)>)>,
        changes: &mut Changes,
    ) {
        let before = self.rows.get(&key).map(|(_, numbers)| numbers.clone()).unwrap_or_default();
        let now = row.as_ref().map(|(_, numbers)| numbers.clone()).unwrap_or_default();
        let concerned: Vec<_> = before.union(&now).map(|of| (*of, self.user(*of))).collect();
        match row {
            Some(row) => drop(self.rows.insert(key, row)),
            None => drop(self.rows.remove(&key)),
        }
        for ((space, number), user) in concerned {
            let of = (space, number);
            let users = self.users.entry(of).or_default();
            if now.contains(&of) {
                users.insert(key);
            } else {
                users.remove(&key);
            }
            if users.is_empty() {
                self.users.remove(&of);
            }
            let user_now = self.user(of);
            if user_now != user {
                changes.entry(space).or_default().push((number, user_now));
            }
        }
    }

    fn user(&self, of: (SpaceId, u128)) -> Option<NodeId> {
        let key = self.users.get(&of)?.last()?;
        self.rows.get(key).map(|(node, _)| *node)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn an_allocator_that_hears_of_changes_knows_every_user(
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
