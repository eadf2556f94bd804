//! Manifests: the data that a writer signs for each message of writes.
//!
//! A manifest contains two hashes. The *news* hash covers the writes in that message, and the *inventory*
//! hash covers all of the writer's live `Owner` rows. The latest manifest therefore proves the writer's last
//! sequence number and which rows were deleted. A node that fetches all rows can verify them with one
//! signature.

use alloc::{boxed::Box, vec::Vec};

use netdb_gossip_core::{
    codec,
    identity::{ClusterId, Name, PublicIdentity},
};
use serde::{Deserialize, Serialize};

use super::Writer;
use crate::hash::{Domain, Hash, Hasher, Leaf};

/// Maximum number of new writes that one signature (manifest) covers. The limit keeps messages small, because a write
/// that is forwarded on its own must be sent with the hashes of all other writes in its manifest.
pub(crate) const MAX_NEW_WRITES: usize = 128;
/// Maximum number of rows that are verified together against a writer's signed hash over all of its live rows (its
/// inventory). If a writer has more rows, each row is sent with the manifest that originally signed it.
pub(crate) const MAX_LEAVES: usize = 1024;

/// An Ed25519 signature, in halves since serde has no larger arrays.
pub(crate) type Signature = [[u8; 32]; 2];

/// What the hashes in the `leaves` of a [`Manifest`] cover: the new writes that the manifest signs, all live rows of
/// the writer (the inventory), or nothing.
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
    /// The writer's last sequence number at the time of signing.
    pub(crate) through: u64,
    pub(crate) news: Hash,
    /// The Merkle root over the writer's live rows. This is `None` for a writer of `Cluster` rows, because other
    /// writers can replace those rows. It is also `None` if another manifest is signed immediately after this one.
    pub(crate) inventory: Option<Hash>,
}

impl Statement {
    pub(crate) fn to_bytes(self, cluster: ClusterId, network: &Name) -> Vec<u8> {
        [b"netdb manifest v1".as_slice(), &codec::encode(&(cluster, network, self))].concat()
    }
}

/// A writer's signed statement about its writes, whose signature has been verified. The rows that it covers share it,
/// so it is kept as long as any of those rows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Manifest {
    pub(crate) statement: Statement,
    pub(crate) signature: Signature,
    /// The writer's keys. The node ID is their hash, so a row can be checked long after its writer was
    /// forgotten.
    pub(crate) keys: PublicIdentity,
    pub(crate) lists: Lists,
    /// The hashes of the listed writes, sorted by sequence number.
    pub(crate) leaves: Box<[Leaf]>,
}

impl Manifest {
    /// Copies the manifest with a different list of write hashes.
    pub(crate) fn with_leaves(&self, lists: Lists, leaves: Box<[Leaf]>) -> Self {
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

/// Hashes the sequence numbers and content hashes of the new writes that one manifest signs.
pub(crate) fn news(leaves: &[Leaf]) -> Hash {
    let mut hasher = Hasher::new(Domain::News);
    for (sequence, hash) in leaves {
        hasher.add(&sequence.to_be_bytes()).add(hash);
    }
    hasher.finish()
}
