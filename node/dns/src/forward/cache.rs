//! The forwarder's response cache, limited by entry count and size.
//!
//! Each entry is charged to the client that asked first. When the cache is full, the client with the most
//! bytes loses its next entry to expire, so a flooding client evicts its own entries. Expired entries are
//! never returned.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Instant,
};

use super::{answer::QuestionResult, query::Key, quota::ClientId};
use crate::limits::{MAX_CACHED, MAX_CACHED_BYTES};

/// Estimated bytes per entry for map nodes and reference counts.
const ENTRY_OVERHEAD_BYTES: usize = 320;

/// An entry's expiry time, with a sequence number that makes it unique.
type Expiry = (Instant, u64);

#[derive(Debug, Default)]
pub(super) struct Cache {
    entries: BTreeMap<Key, Entry>,
    /// Keys by expiry.
    by_expiry: BTreeMap<Expiry, Key>,
    /// Expiry times, grouped by client.
    by_client: BTreeSet<(ClientId, Expiry)>,
    /// Bytes per client.
    client_bytes: BTreeMap<ClientId, usize>,
    bytes: usize,
    sequence: u64,
}

#[derive(Debug)]
struct Entry {
    found: Arc<QuestionResult>,
    client: ClientId,
    expiry: Expiry,
}

impl Cache {
    /// The cached result of a question.
    pub(super) fn get(&self, key: &Key, now: Instant) -> Option<Arc<QuestionResult>> {
        let entry = self.entries.get(key)?;
        (now < entry.expiry.0).then(|| Arc::clone(&entry.found))
    }

    /// Caches a result, replacing any older entry for `key`, and counts its size against `client`. Results that are too
    /// large or not cacheable are not stored.
    pub(super) fn put(
        &mut self,
        key: Key,
        found: Arc<QuestionResult>,
        client: ClientId,
        now: Instant,
    ) {
        self.remove(&key);
        let Some(expiry) = found.ends().filter(|expiry| *expiry > now) else { return };
        let cost = entry_size(&key, &found);
        if cost > MAX_CACHED_BYTES {
            return;
        }
        while let Some((&first, _)) =
            self.by_expiry.first_key_value().filter(|(expiry, _)| expiry.0 <= now)
        {
            self.remove_at(first);
        }
        while (self.entries.len() >= MAX_CACHED || self.bytes + cost > MAX_CACHED_BYTES)
            && let Some(expiry) = self.eviction_candidate()
        {
            self.remove_at(expiry);
        }
        self.sequence += 1;
        let expiry = (expiry, self.sequence);
        self.bytes += cost;
        *self.client_bytes.entry(client).or_default() += cost;
        self.by_client.insert((client, expiry));
        self.by_expiry.insert(expiry, Arc::clone(&key));
        self.entries.insert(key, Entry { found, client, expiry });
    }

    /// Selects the entry to evict: the soonest-expiring entry of the client that uses the most bytes. The scan is
    /// linear in the number of sandboxes.
    fn eviction_candidate(&self) -> Option<Expiry> {
        let (&client, _) = self.client_bytes.iter().max_by_key(|(_, bytes)| **bytes)?;
        let first = (client, *self.by_expiry.first_key_value()?.0);
        self.by_client.range(first..).next().map(|(_, expiry)| *expiry)
    }

    /// Removes every entry.
    pub(super) fn clear(&mut self) {
        *self = Self { sequence: self.sequence, ..Self::default() };
    }

    fn remove_at(&mut self, expiry: Expiry) {
        if let Some(key) = self.by_expiry.remove(&expiry) {
            self.remove(&key);
        }
    }

    fn remove(&mut self, key: &Key) {
        let Some(Entry { found, client, expiry }) = self.entries.remove(key) else { return };
        let cost = entry_size(key, &found);
        self.by_expiry.remove(&expiry);
        self.by_client.remove(&(client, expiry));
        self.bytes -= cost;
        if let Some(client_bytes) = self.client_bytes.get_mut(&client) {
            *client_bytes -= cost;
            if *client_bytes == 0 {
                self.client_bytes.remove(&client);
            }
        }
    }
}

fn entry_size(key: &Key, found: &QuestionResult) -> usize {
    2 * key.len() + found.size_bytes() + ENTRY_OVERHEAD_BYTES
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::forward::answer::tests::answer;

    const ONE: ClientId = ClientId(1);

    fn key(n: usize) -> Key {
        n.to_be_bytes().to_vec().into()
    }

    fn found(bytes: usize, ttl: u32, now: Instant) -> Arc<QuestionResult> {
        QuestionResult::new(answer(bytes, ttl), now)
    }

    #[test]
    fn cached_answer_is_served_until_its_ttl_expires() {
        let (mut cache, now) = (Cache::default(), Instant::now());
        cache.put(key(1), found(10, 5, now), ONE, now);
        cache.put(key(2), found(10, 0, now), ONE, now);
        let at = |ms| now + Duration::from_millis(ms);
        assert!(cache.get(&key(1), at(4_999)).is_some());
        assert!(cache.get(&key(1), at(5_000)).is_none());
        assert!(cache.get(&key(2), now).is_none());
        cache.put(key(1), found(10, 0, now), ONE, now);
        assert!(cache.get(&key(1), now).is_none(), "replaced by what is not kept");
        assert!(cache.bytes == 0 && cache.by_expiry.is_empty());
    }

    #[test]
    fn entry_limit_evicts_the_entry_that_expires_first() {
        let (mut cache, now) = (Cache::default(), Instant::now());
        for n in 0..MAX_CACHED {
            let ttl = if n == 77 { 9 } else { 10 };
            cache.put(key(n), found(0, ttl, now), ONE, now);
        }
        assert!(cache.entries.len() == MAX_CACHED && cache.get(&key(77), now).is_some());
        cache.put(key(MAX_CACHED), found(0, 10, now), ONE, now);
        assert!(cache.entries.len() == MAX_CACHED && cache.get(&key(77), now).is_none());
        let later = now + Duration::from_secs(10);
        cache.put(key(0), found(0, 10, later), ONE, later);
        assert_eq!(cache.entries.len(), 1, "what has ended makes room");
        cache.clear();
        assert!(cache.get(&key(0), later).is_none() && cache.bytes == 0);
    }

    #[test]
    fn byte_limit_evicts_the_entry_that_expires_first() {
        let (mut cache, now) = (Cache::default(), Instant::now());
        let large = MAX_CACHED_BYTES / 2 - ENTRY_OVERHEAD_BYTES - 16;
        cache.put(key(1), found(large, 20, now), ONE, now);
        cache.put(key(2), found(large, 10, now), ONE, now);
        assert!(cache.bytes == MAX_CACHED_BYTES && cache.entries.len() == 2);
        cache.put(key(3), found(0, 30, now), ONE, now);
        assert!(cache.get(&key(2), now).is_none() && cache.get(&key(1), now).is_some());
        cache.put(key(4), found(MAX_CACHED_BYTES, 30, now), ONE, now);
        assert!(cache.get(&key(4), now).is_none() && cache.get(&key(1), now).is_some());
    }

    #[test]
    fn a_client_that_floods_the_cache_evicts_its_own_entries() {
        let (mut cache, now) = (Cache::default(), Instant::now());
        // The entries of the well-behaved clients expire first, so eviction by expiry time alone would remove them.
        for n in 0..100 {
            cache.put(key(n), found(0, 5, now), ClientId(2 + n as u64 % 10), now);
        }
        for n in 100..3 * MAX_CACHED {
            cache.put(key(n), found(0, 50, now), ONE, now);
        }
        assert!((0..100).all(|n| cache.get(&key(n), now).is_some()));
        assert_eq!(cache.entries.len(), MAX_CACHED);
        // A second flooding client evicts the first one's entries until both have equal shares. The well-behaved
        // clients still keep their entries.
        for n in 0..MAX_CACHED {
            cache.put(key(3 * MAX_CACHED + n), found(0, 5, now), ClientId(99), now);
        }
        let of = |client| cache.by_client.iter().filter(|(of, _)| *of == client).count();
        assert!(of(ONE).abs_diff(of(ClientId(99))) <= 1, "{} {}", of(ONE), of(ClientId(99)));
        assert!((0..100).all(|n| cache.get(&key(n), now).is_some()));
        let client_bytes: usize = cache.client_bytes.values().sum();
        assert_eq!((client_bytes, cache.by_client.len()), (cache.bytes, cache.entries.len()));
    }
}
