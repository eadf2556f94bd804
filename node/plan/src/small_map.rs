//! A sorted map that usually has one entry. A B-tree would allocate room for eleven.

use alloc::collections::{BTreeMap, btree_map};
use core::mem;

/// A sorted map that holds heap memory only if it has several entries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SmallMap<K, V> {
    One(K, V),
    /// Never has exactly one entry, so that equal maps have the same representation.
    Tree(BTreeMap<K, V>),
}

impl<K: Ord, V> SmallMap<K, V> {
    pub(crate) fn is_empty(&self) -> bool {
        matches!(self, Self::Tree(tree) if tree.is_empty())
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&K, &V)> {
        let (one, tree) = match self {
            Self::One(key, value) => (Some((key, value)), btree_map::Iter::default()),
            Self::Tree(tree) => (None, tree.iter()),
        };
        one.into_iter().chain(tree)
    }

    pub(crate) fn values(&self) -> impl Iterator<Item = &V> {
        self.iter().map(|(_, value)| value)
    }

    /// Inserts or replaces an entry, or removes it if `value` is `None`.
    pub(crate) fn put(&mut self, key: K, value: Option<V>) {
        let mut tree = match mem::take(self) {
            Self::One(key, value) => [(key, value)].into_iter().collect(),
            Self::Tree(tree) => tree,
        };
        match value {
            Some(value) => tree.insert(key, value),
            None => tree.remove(&key),
        };
        if tree.len() > 1 {
            *self = Self::Tree(tree);
        } else if let Some((key, value)) = tree.pop_first() {
            *self = Self::One(key, value);
        }
    }
}

impl<K, V> Default for SmallMap<K, V> {
    fn default() -> Self {
        Self::Tree(BTreeMap::new())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_small_map_matches_a_btree_map_and_stores_a_single_entry_inline(
            steps in proptest::collection::vec((0_u8..4, any::<Option<u8>>()), 1..40),
        ) {
            let (mut map, mut model) = (SmallMap::default(), BTreeMap::new());
            for (key, value) in steps {
                map.put(key, value);
                model.remove(&key);
                model.extend(value.map(|value| (key, value)));
                prop_assert!(map.iter().eq(&model));
                prop_assert_eq!(map.is_empty(), model.is_empty());
                prop_assert_eq!(matches!(map, SmallMap::One(..)), model.len() == 1);
            }
        }
    }
}
