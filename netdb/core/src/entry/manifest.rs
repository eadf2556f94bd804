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

/// Maximum number of new writes per manifest. Sending one of these writes alone requires the hashes of all
/// the others.
pub(crate) const MAX_NEW_WRITES: usize = 128;
/// Maximum number of rows that are verified through an inventory. A larger writer's rows are sent with their
/// original manifests.
pub(crate) const MAX_LEAVES: usize = 1024;

/// An Ed25519 signature, in halves since serde has no larger arrays.
pub(crate) type Signature = [[u8; 32]; 2];

/// Which of the two signed hashes (the new writes or the inventory) the `leaves` of a [`Manifest`] belong to.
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
    /// The Merkle root over the writer's live rows. Omitted for `Cluster` rows, which other writers can
    /// replace, and when another manifest follows immediately.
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

/// The hash over the writes of one packet.
pub(crate) fn news(leaves: &[Leaf]) -> Hash {
    let mut hasher = Hasher::new(Domain::News);
    for (sequence, hash) in leaves {
        hasher.add(&sequence.to_be_bytes()).add(hash);
    }
    hasher.finish()
}
