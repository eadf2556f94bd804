//! An index in which most keys have a single value. A B-tree set for each key would allocate room for eleven.

use alloc::{collections::BTreeMap, vec::Vec};
use core::borrow::Borrow;

/// A map from keys to sorted sets of values. A key without values takes no memory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct MultiMap<K, V>(BTreeMap<K, Vec<V>>);

impl<K: Ord, V: Ord> MultiMap<K, V> {
    pub(crate) fn get<Q: Ord + ?Sized>(&self, key: &Q) -> &[V]
    where
        K: Borrow<Q>,
    {
        self.0.get(key).map_or(&[], Vec::as_slice)
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = &K> {
        self.0.keys()
    }

    pub(crate) fn insert(&mut self, key: K, value: V) {
        let values = self.0.entry(key).or_insert_with(|| Vec::with_capacity(1));
        if let Err(at) = values.binary_search(&value) {
            values.insert(at, value);
        }
    }

    pub(crate) fn remove(&mut self, key: &K, value: &V) {
        let Some(values) = self.0.get_mut(key) else { return };
        values.retain(|it| it != value);
        if values.is_empty() {
            self.0.remove(key);
        }
    }
}

impl<K, V> Default for MultiMap<K, V> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}
