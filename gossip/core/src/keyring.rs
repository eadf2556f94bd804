//! The keys of a cluster: the primary key seals packets, every key opens them. This module defines how
//! keyrings change and merge.
//!
//! Keys are ranked by (epoch, ID). The primary is the highest rank ever *used* by any node, so halves of a
//! cluster that rotated keys independently agree again by exchanging keyrings. A merge is the union, minus
//! the keys that either side removed; it is commutative, associative and idempotent because
//!
//! - a removed key stays as a record without its secret, and removal beats presence;
//! - only the [`MAX_KEYS`] highest ranks are remembered, removed ones included, and anything that ranks below
//!   them is refused permanently: forgetting a record can't bring its key back;
//! - the primary is exempt from both. If one node removes a key that looked unused while another part of the
//!   cluster makes it primary, the key is removed only once a higher key is in use. So no merge leaves a
//!   keyring without a primary.
//!
//! Nothing here talks to peers: the steps of a rotation (install, use, remove) are driven by the
//! caller.

use alloc::{collections::BTreeMap, vec::Vec};

use rand::CryptoRng;
use serde::{Deserialize, Serialize};

mod key;
#[cfg(test)]
mod tests;

pub use key::{Key, KeyId, ParseKeyIdError};

/// Maximum number of keys that a keyring remembers, including removed keys. If the primary key is older than all of
/// these, it is kept in addition.
pub const MAX_KEYS: usize = 8;

type Rank = (u64, KeyId);

/// Why a keyring change was refused. Nothing changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeyringError {
    /// Installing the key would displace a key that is still accepted. Remove an old key first.
    #[error("the keyring is full ({MAX_KEYS} keys): remove an old key first")]
    Full,
    /// The keyring is full, and the key is older than all of its entries.
    #[error("failed to add key {0}: the keyring is full, and all of its keys are newer")]
    TooOld(KeyId),
    /// The key was removed, and can never be installed again.
    #[error("key {0} was removed from this keyring")]
    Removed(KeyId),
    /// The key is not installed in this keyring.
    #[error("key {0} is not in this keyring")]
    Unknown(KeyId),
    /// The key is older than the current primary key, so it can't become primary.
    #[error("key {0} is older than the primary key")]
    Superseded(KeyId),
    /// The primary key can't be removed. Make another key primary first.
    #[error("key {0} is the primary key; make another key primary first")]
    Primary(KeyId),
}

/// A keyring entry: an installed key, or the tombstone of a removed key.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Record {
    Live(Key),
    Removed,
}

/// A set of keys with one primary; never empty.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Stored", into = "Stored")]
pub struct Keyring {
    primary: Key,
    /// Whether another node removed the primary key without knowing that it was in use. The removal takes
    /// effect once the key is superseded.
    primary_removed: bool,
    others: BTreeMap<Rank, Record>,
}

impl Keyring {
    /// A keyring with `first` as its primary.
    pub fn new(first: Key) -> Self {
        Self { primary: first, primary_removed: false, others: BTreeMap::new() }
    }

    /// Creates a keyring with one random key of epoch 1.
    pub fn generate(entropy: &mut dyn CryptoRng) -> Self {
        Self::new(Key::generate(1, entropy))
    }

    /// The key that seals packets.
    pub fn primary(&self) -> &Key {
        &self.primary
    }

    /// Looks up an installed key by ID.
    pub fn get(&self, id: KeyId) -> Option<&Key> {
        if self.primary.id() == id {
            return Some(&self.primary);
        }
        self.iter().find(|key| key.id() == id)
    }

    /// Iterates over the installed keys: first the primary, then the others from newest to oldest.
    pub fn iter(&self) -> impl Iterator<Item = &Key> {
        let others = self.others.values().rev().filter_map(|record| match record {
            Record::Live(key) => Some(key),
            Record::Removed => None,
        });
        core::iter::once(&self.primary).chain(others)
    }

    /// IDs of removed keys that are still remembered.
    pub fn removed(&self) -> impl Iterator<Item = KeyId> {
        let gone = self.others.iter().filter(|(_, record)| **record == Record::Removed);
        gone.map(|((_, id), _)| *id)
    }

    /// The highest epoch of any installed or removed key. A new key uses the following epoch.
    pub fn highest_epoch(&self) -> u64 {
        let others = self.others.last_key_value().map_or(0, |((epoch, _), _)| *epoch);
        others.max(self.primary.epoch())
    }

    /// Accepts packets sealed with `key` from now on; `false` if it is installed already.
    pub fn install(&mut self, key: Key) -> Result<bool, KeyringError> {
        let (id, rank) = (key.id(), key.rank());
        if rank == self.primary.rank() {
            return Ok(false);
        }
        match self.others.get(&rank) {
            Some(Record::Live(_)) => return Ok(false),
            Some(Record::Removed) => return Err(KeyringError::Removed(id)),
            None => {}
        }
        let mut records = self.records();
        records.insert(rank, Record::Live(key));
        let next = Self::normalise(self.primary.clone(), records);
        if !next.others.contains_key(&rank) {
            return Err(KeyringError::TooOld(id));
        }
        if self.iter().any(|key| next.get(key.id()).is_none()) {
            return Err(KeyringError::Full);
        }
        *self = next;
        Ok(true)
    }

    /// Makes this key the primary; `false` if it is already.
    pub fn use_key(&mut self, id: KeyId) -> Result<bool, KeyringError> {
        let key = self.get(id).ok_or(KeyringError::Unknown(id))?.clone();
        if key.rank() < self.primary.rank() {
            return Err(KeyringError::Superseded(id));
        }
        if id == self.primary.id() {
            return Ok(false);
        }
        *self = Self::normalise(key, self.records());
        Ok(true)
    }

    /// Refuses packets sealed with this key, forever; `false` if it is not in this keyring.
    pub fn remove(&mut self, id: KeyId) -> Result<bool, KeyringError> {
        if id == self.primary.id() {
            return Err(KeyringError::Primary(id));
        }
        let Some(rank) = self.get(id).map(Key::rank) else { return Ok(false) };
        self.others.insert(rank, Record::Removed);
        Ok(true)
    }

    /// Forgets all keys and key removals whose epoch (rotation number) is above `epoch`, except the primary key. Use
    /// this to discard forged epochs, because a key with the maximum epoch would block all future rotations.
    pub fn forget_above(&mut self, epoch: u64) {
        self.others.retain(|(of, _), _| *of <= epoch);
    }

    /// Discards the entries that are newer than the primary key, except installed keys that satisfy `kept`.
    /// Also cancels a pending removal of the primary key.
    pub fn forget_newer_unless(&mut self, kept: impl Fn(&Key) -> bool) {
        let primary = self.primary.rank();
        self.primary_removed = false;
        self.others.retain(|rank, record| {
            *rank < primary || matches!(record, Record::Live(key) if kept(key))
        });
    }

    /// Merges another keyring of the same cluster; `true` if that changed anything.
    pub fn merge(&mut self, other: &Self) -> bool {
        let mut records = self.records();
        for (rank, record) in other.records() {
            if record == Record::Removed || !records.contains_key(&rank) {
                records.insert(rank, record);
            }
        }
        let higher = if other.primary.rank() > self.primary.rank() { other } else { &*self };
        let merged = Self::normalise(higher.primary.clone(), records);
        let changed = merged != *self;
        *self = merged;
        changed
    }

    /// Returns all entries by rank, including the primary key.
    fn records(&self) -> BTreeMap<Rank, Record> {
        let mut records = self.others.clone();
        let primary =
            if self.primary_removed { Record::Removed } else { Record::Live(self.primary.clone()) };
        records.insert(self.primary.rank(), primary);
        records
    }

    /// Builds the canonical keyring from the primary key and the [`MAX_KEYS`] newest (highest-ranked) records.
    ///
    /// If the primary key is older than all of those records, a pending removal of the primary key is forgotten like
    /// any other old record. This keeps the result independent of the merge order.
    fn normalise(primary: Key, mut records: BTreeMap<Rank, Record>) -> Self {
        while records.len() > MAX_KEYS {
            records.pop_first();
        }
        let primary_removed = records.remove(&primary.rank()) == Some(Record::Removed);
        Self { primary, primary_removed, others: records }
    }
}

impl core::fmt::Debug for Keyring {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.debug_list().entries(self.iter()).finish()
    }
}

/// The serialised form of a keyring. Keys other than the primary are sorted by ascending rank.
#[derive(Clone, Serialize, Deserialize)]
struct Stored {
    primary: Key,
    primary_removed: bool,
    live: Vec<Key>,
    removed: Vec<Rank>,
}

/// The bytes are not a canonical keyring.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("not a valid keyring")]
struct NotAKeyring;

impl From<Keyring> for Stored {
    fn from(keyring: Keyring) -> Self {
        let (mut live, mut removed) = (Vec::new(), Vec::new());
        for (rank, record) in keyring.others {
            match record {
                Record::Live(key) => live.push(key),
                Record::Removed => removed.push(rank),
            }
        }
        Self { primary: keyring.primary, primary_removed: keyring.primary_removed, live, removed }
    }
}

impl TryFrom<Stored> for Keyring {
    type Error = NotAKeyring;
    fn try_from(stored: Stored) -> Result<Self, NotAKeyring> {
        let count = stored.live.len() + stored.removed.len();
        let live = stored.live.into_iter().map(|key| (key.rank(), Record::Live(key)));
        let removed = stored.removed.into_iter().map(|rank| (rank, Record::Removed));
        let others: BTreeMap<_, _> = live.chain(removed).collect();
        let keyring =
            Self { primary: stored.primary, primary_removed: stored.primary_removed, others };
        let canonical = Self::normalise(keyring.primary.clone(), keyring.records());
        // Reject non-canonical input. A changed record count reveals duplicate records. A difference from the
        // normalised keyring reveals too many records, or a record that repeats the primary key.
        if keyring.others.len() == count && canonical == keyring {
            Ok(keyring)
        } else {
            Err(NotAKeyring)
        }
    }
}
