//! A manifest: what a writer signs for one message of its writes.
//!
//! It signs two hashes. The *news* is over the writes of that message. The *inventory* is over all its live `Owner` rows at
//! that moment. So the latest manifest proves how far a writer has come, which of its rows are gone, and, for whoever fetches
//! them all, each row by one signature.

use alloc::{boxed::Box, vec::Vec};

use netdb_gossip_core::{
    codec,
    identity::{ClusterId, Name, PublicIdentity},
};
use serde::{Deserialize, Serialize};

use super::Writer;
use crate::hash::{Domain, Hash, Hasher, Leaf};

/// The most writes in the news of one manifest. Whoever sends one of them alone sends the hashes of all others.
pub(crate) const MAX_NEWS: usize = 128;
/// The most rows that are proven by an inventory; those of a larger writer travel with their news.
pub(crate) const MAX_LEAVES: usize = 1024;

/// An Ed25519 signature, in halves since serde has no larger arrays.
pub(crate) type Signature = [[u8; 32]; 2];

/// The hash whose leaves a copy of a manifest lists.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Lists {
    News,
    Inventory,
    Nothing,
}

/// The signed fields of a manifest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Statement {
    pub(crate) writer: Writer,
    /// The writer's last sequence at that moment.
    pub(crate) through: u64,
    pub(crate) news: Hash,
    /// Left out for `Cluster` rows, which others replace too, and if another manifest follows at once.
    pub(crate) inventory: Option<Hash>,
}

impl Statement {
    pub(crate) fn to_bytes(self, cluster: ClusterId, network: &Name) -> Vec<u8> {
        [b"netdb manifest v1".as_slice(), &codec::encode(&(cluster, network, self))].concat()
    }
}

/// A statement whose signature was checked. Rows share it, so it lives as long as one of them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Manifest {
    pub(crate) statement: Statement,
    pub(crate) signature: Signature,
    /// The writer's keys. Its id is their hash, so a row can be checked long after its writer was forgotten.
    pub(crate) keys: PublicIdentity,
    pub(crate) lists: Lists,
    /// By ascending sequence.
    pub(crate) leaves: Box<[Leaf]>,
}

impl Manifest {
    /// A copy that lists other leaves.
    pub(crate) fn listing(&self, lists: Lists, leaves: Box<[Leaf]>) -> Self {
        Self {
            statement: self.statement,
            signature: self.signature,
            keys: self.keys,
            lists,
            leaves,
        }
    }

    pub(crate) fn through(&self) -> u64 {
        self.statement.through
    }
}

/// The hash over the writes of one packet.
pub(crate) fn news(leaves: &[Leaf]) -> Hash {
    let mut hasher = Hasher::new(Domain::News);
    for (sequence, hash) in leaves {
        hasher.add(&sequence.to_be_bytes()).add(hash);
    }
    hasher.finish()
}
