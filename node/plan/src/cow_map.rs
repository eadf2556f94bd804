//! A copy-on-write sorted map, stored in chunks that are shared between clones. Cloning thousands of entries takes a
//! few microseconds, and a change copies only one chunk. Comparing two clones skips the chunks that they share.

use alloc::{boxed::Box, sync::Arc, vec::Vec};
use core::{borrow::Borrow, cmp::Ordering, fmt, ops::Index};

/// Maximum number of entries in a chunk. Larger chunks make changes slower and snapshots faster.
const MAX_CHUNK: usize = 64;

type Chunk<K, V> = Arc<Vec<(K, Arc<V>)>>;

/// A map from keys to shared values, in the order of its keys.
pub struct CowMap<K, V> {
    /// Non-empty, sorted chunks in key order.
    chunks: Vec<Chunk<K, V>>,
}

/// A key with its old and new values.
pub type Difference<'a, K, V> = (&'a K, Option<&'a V>, Option<&'a V>);

impl<K, V> CowMap<K, V> {
    /// An empty map.
    pub const fn new() -> Self {
        Self { chunks: Vec::new() }
    }

    /// Whether the map has no entries.
    pub fn is_empty(&self) -> bool {
        self.chunks.is_empty()
    }

    /// Removes all entries.
    pub fn clear(&mut self) {
        self.chunks.clear();
    }

    /// The number of entries.
    pub fn len(&self) -> usize {
        self.chunks.iter().map(|chunk| chunk.len()).sum()
    }

    /// All entries, sorted by their keys.
    pub fn iter(&self) -> impl Iterator<Item = (&K, &V)> + Clone {
        self.chunks.iter().flat_map(|chunk| chunk.iter()).map(|(key, value)| (key, &**value))
    }

    /// All keys, sorted.
    pub fn keys(&self) -> impl Iterator<Item = &K> + Clone {
        self.iter().map(|(key, _)| key)
    }

    /// All values, sorted by their keys.
    pub fn values(&self) -> impl Iterator<Item = &V> + Clone {
        self.iter().map(|(_, value)| value)
    }
}

impl<K: Clone + Ord, V> CowMap<K, V> {
    /// The value of a key.
    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        let (at, index) = self.locate(key);
        self.chunks.get(at)?.get(index.ok()?).map(|(_, value)| &**value)
    }

    /// Whether a key has a value.
    pub fn contains_key(&self, key: &K) -> bool {
        self.locate(key).1.is_ok()
    }

    /// Iterates over the entries whose keys are at least `key`.
    pub fn from_key<'a>(&'a self, key: &K) -> impl Iterator<Item = (&'a K, &'a V)> + use<'a, K, V> {
        let (at, Ok(index) | Err(index)) = self.locate(key);
        let entries = self.chunks.iter().skip(at).flat_map(|chunk| chunk.iter());
        entries.skip(index).map(|(key, value)| (key, &**value))
    }

    /// Returns a map of the entries for which `keeps` is true. The values are shared, not copied.
    #[must_use]
    pub fn filtered(&self, mut keeps: impl FnMut(&K, &V) -> bool) -> Self {
        let all = self.chunks.iter().flat_map(|chunk| chunk.iter());
        let kept: Vec<_> = all.filter(|(key, value)| keeps(key, value)).cloned().collect();
        Self { chunks: kept.chunks(MAX_CHUNK).map(|chunk| Arc::new(chunk.to_vec())).collect() }
    }

    /// Inserts or replaces the value of a key.
    pub fn insert(&mut self, key: K, value: V) {
        self.insert_shared(key, Arc::new(value));
    }

    /// Inserts or replaces a value without copying it out of its `Arc`.
    pub fn insert_shared(&mut self, key: K, value: Arc<V>) {
        let (at, index) = self.locate(&key);
        let Some(chunk) = self.chunks.get_mut(at).map(Arc::make_mut) else {
            return self.chunks.push(Arc::new([(key, value)].into()));
        };
        match index {
            Ok(index) => {
                if let Some((_, existing)) = chunk.get_mut(index) {
                    *existing = value;
                }
            }
            Err(index) => {
                chunk.insert(index, (key, value));
                if chunk.len() > MAX_CHUNK {
                    let upper = chunk.split_off(MAX_CHUNK / 2);
                    // Keys often arrive in order, and then the lower half never grows again.
                    chunk.shrink_to_fit();
                    self.chunks.insert(at + 1, Arc::new(upper));
                }
            }
        }
    }

    /// Inserts all entries of another map, sharing their values.
    pub fn insert_all(&mut self, other: &Self) {
        for (key, value) in other.chunks.iter().flat_map(|chunk| chunk.iter()) {
            self.insert_shared(key.clone(), Arc::clone(value));
        }
    }

    /// Removes a key, and returns its value.
    pub fn remove(&mut self, key: &K) -> Option<Arc<V>> {
        let (at, index) = self.locate(key);
        let index = index.ok()?;
        let chunk = self.chunks.get_mut(at).map(Arc::make_mut)?;
        let (_, value) = chunk.remove(index);
        if chunk.is_empty() {
            self.chunks.remove(at);
        }
        Some(value)
    }

    /// The entries that were inserted, replaced or removed since the snapshot `before`, in key order. Values
    /// are compared by pointer, so replacing a value with an equal value counts as a change.
    pub fn changes_since<'a>(&'a self, before: &'a Self) -> Vec<Difference<'a, K, V>> {
        let mut changes = Vec::new();
        let (mut old, mut new) = (Cursor::new(before), Cursor::new(self));
        loop {
            if old.skip_shared(&mut new) {
                continue;
            }
            let order = match (old.peek(), new.peek()) {
                (None, None) => return changes,
                (Some((was, _)), Some((is, _))) => was.cmp(is),
                (Some(_), None) => Ordering::Less,
                (None, Some(_)) => Ordering::Greater,
            };
            let was = if order.is_le() { old.advance() } else { None };
            let is = if order.is_ge() { new.advance() } else { None };
            let pointer = |entry: Option<&(K, Arc<V>)>| entry.map(|(_, value)| Arc::as_ptr(value));
            if let Some((key, _)) = was.or(is).filter(|_| pointer(was) != pointer(is)) {
                changes.push((key, was.map(|(_, was)| &**was), is.map(|(_, is)| &**is)));
            }
        }
    }

    /// Like [`Self::changes_since`], but omits values that compare equal.
    pub fn differences<'a>(&'a self, before: &'a Self) -> Vec<Difference<'a, K, V>>
    where
        V: PartialEq,
    {
        let mut changes = self.changes_since(before);
        changes.retain(|(_, was, is)| was != is);
        changes
    }

    /// Returns the index of the chunk for a key, and the result of a binary search within that chunk.
    fn locate<Q: Ord + ?Sized>(&self, key: &Q) -> (usize, Result<usize, usize>)
    where
        K: Borrow<Q>,
    {
        let begins =
            |chunk: &Chunk<K, V>| chunk.first().is_some_and(|(first, _)| first.borrow() <= key);
        let at = self.chunks.partition_point(begins).saturating_sub(1);
        let chunk = self.chunks.get(at).map_or_default(|chunk| chunk.as_slice());
        (at, chunk.binary_search_by(|(existing, _)| existing.borrow().cmp(key)))
    }
}

impl<K: Clone + Ord, V: Clone> CowMap<K, V> {
    /// Returns a mutable reference to a value, copying the value first if it is shared.
    pub fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        let (at, index) = self.locate(key);
        let index = index.ok()?;
        let chunk = self.chunks.get_mut(at).map(Arc::make_mut)?;
        chunk.get_mut(index).map(|(_, value)| Arc::make_mut(value))
    }

    /// Modifies the value of a key, starting from the default if the key is missing.
    pub fn update<T>(&mut self, key: K, change: impl FnOnce(&mut V) -> T) -> T
    where
        V: Default,
    {
        if let Some(value) = self.get_mut(&key) {
            return change(value);
        }
        let mut value = V::default();
        let outcome = change(&mut value);
        self.insert(key, value);
        outcome
    }

    /// Iterates mutably over all values, copying the shared values.
    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut V> {
        let entries = self.chunks.iter_mut().flat_map(|chunk| Arc::make_mut(chunk).iter_mut());
        entries.map(|(_, value)| Arc::make_mut(value))
    }
}

/// A position in a map.
struct Cursor<'a, K, V> {
    chunks: &'a [Chunk<K, V>],
    /// The index within the first remaining chunk.
    index: usize,
}

impl<'a, K, V> Cursor<'a, K, V> {
    fn new(map: &'a CowMap<K, V>) -> Self {
        Self { chunks: &map.chunks, index: 0 }
    }

    fn peek(&self) -> Option<&'a (K, Arc<V>)> {
        self.chunks.first()?.get(self.index)
    }

    fn advance(&mut self) -> Option<&'a (K, Arc<V>)> {
        let entry = self.peek()?;
        self.index += 1;
        if self.peek().is_none() {
            self.next_chunk();
        }
        Some(entry)
    }

    /// Advances both cursors if they are at the same shared chunk. Such a chunk has the same keys in both maps, so the
    /// cursors always reach it at the same time.
    fn skip_shared(&mut self, other: &mut Self) -> bool {
        let both = self.chunks.first().zip(other.chunks.first());
        let is_shared = both.is_some_and(|(one, other)| Arc::ptr_eq(one, other));
        if is_shared {
            self.next_chunk();
            other.next_chunk();
        }
        is_shared
    }

    fn next_chunk(&mut self) {
        (self.chunks, self.index) = (self.chunks.get(1..).unwrap_or_default(), 0);
    }
}

impl<K, V> Default for CowMap<K, V> {
    fn default() -> Self {
        Self::new()
    }
}

impl<K, V> Clone for CowMap<K, V> {
    fn clone(&self) -> Self {
        Self { chunks: self.chunks.clone() }
    }
}

impl<K: fmt::Debug, V: fmt::Debug> fmt::Debug for CowMap<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

impl<K: Clone + Ord, V: PartialEq> PartialEq for CowMap<K, V> {
    fn eq(&self, other: &Self) -> bool {
        self.len() == other.len() && self.changes_since(other).iter().all(|(_, was, is)| was == is)
    }
}

impl<K: Clone + Ord, V: Eq> Eq for CowMap<K, V> {}

impl<K: Clone + Ord, V> Extend<(K, V)> for CowMap<K, V> {
    fn extend<I: IntoIterator<Item = (K, V)>>(&mut self, entries: I) {
        entries.into_iter().for_each(|(key, value)| self.insert(key, value));
    }
}

impl<K: Clone + Ord, V> FromIterator<(K, V)> for CowMap<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(entries: I) -> Self {
        let mut map = Self::new();
        map.extend(entries);
        map
    }
}

impl<K: Clone + Ord, V, const N: usize> From<[(K, V); N]> for CowMap<K, V> {
    fn from(entries: [(K, V); N]) -> Self {
        entries.into_iter().collect()
    }
}

impl<'a, K: Send + Sync, V: Send + Sync> IntoIterator for &'a CowMap<K, V> {
    type Item = (&'a K, &'a V);
    type IntoIter = Box<dyn Iterator<Item = Self::Item> + Send + 'a>;

    fn into_iter(self) -> Self::IntoIter {
        Box::new(self.iter())
    }
}

/// A convenience for tests, which panics if the key is missing.
impl<K: Clone + Ord, V> Index<&K> for CowMap<K, V> {
    type Output = V;

    #[allow(clippy::expect_used, reason = "as with any map; clippy refuses it outside of tests")]
    fn index(&self, key: &K) -> &V {
        self.get(key).expect("the key has a value")
    }
}

#[cfg(test)]
mod tests {
    use alloc::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    type Model = BTreeMap<u16, Arc<u8>>;

    #[test]
    fn a_map_that_is_filled_in_order_has_little_spare_capacity() {
        let map: CowMap<u16, ()> = (0..1000).map(|key| (key, ())).collect();
        let capacity: usize = map.chunks.iter().map(|chunk| chunk.capacity()).sum();
        assert!(capacity <= map.len() + MAX_CHUNK, "{capacity}");
    }

    proptest! {
        #[test]
        fn cow_map_matches_a_btree_map_and_diffs_against_its_clones(
            steps in proptest::collection::vec((0_u16..300, proptest::option::weighted(0.7, 0_u8..4)), 1..600),
            copied in 0_usize..600,
        ) {
            let (mut map, mut model) = (CowMap::<u16, u8>::new(), Model::new());
            let (mut copy, mut model_then) = (map.clone(), model.clone());
            for (nth, (key, value)) in steps.into_iter().enumerate() {
                if nth == copied {
                    (copy, model_then) = (map.clone(), model.clone());
                }
                if let Some(value) = value.map(Arc::new) {
                    map.insert_shared(key, Arc::clone(&value));
                    model.insert(key, value);
                } else {
                    prop_assert_eq!(map.remove(&key), model.remove(&key));
                }
                prop_assert_eq!(map.get(&key), model.get(&key).map(|value| &**value));
            }
            for (map, model) in [(&map, &model), (&copy, &model_then)] {
                let all = || model.iter().map(|(key, value)| (key, &**value));
                prop_assert!(map.iter().eq(all()));
                prop_assert!(map.from_key(&150).eq(all().filter(|(key, _)| **key >= 150)));
                prop_assert!(map.filtered(|_, value| *value > 0).iter().eq(all().filter(|(_, value)| **value > 0)));
                prop_assert!(map.chunks.iter().all(|chunk| (1..=MAX_CHUNK).contains(&chunk.len())));
            }
            let changes = map.changes_since(&copy).into_iter();
            let changes = changes.map(|(key, old, new)| (*key, old.copied(), new.copied()));
            let both = (0..300).map(|key| (key, model_then.get(&key), model.get(&key)));
            let replaced = both.filter(|(_, old, new)| old.map(Arc::as_ptr) != new.map(Arc::as_ptr));
            prop_assert!(changes.eq(replaced.map(|(key, old, new)| (key, old.map(|v| **v), new.map(|v| **v)))));
            prop_assert_eq!(map == copy, model == model_then);
        }
    }
}
