//! Pairwise keys, which authenticate the sender of a packet.
//!
//! ```text
//! key = HKDF-SHA256(salt: the cluster's key, input: X25519 shared secret ‖ lower id ‖ higher id,
//!                   info: "netdb packet v3")
//! ```
//!
//! Both directions use the same key. The sender and receiver IDs are authenticated with each packet, which
//! prevents reflection. Deriving the key requires the current cluster key, even for an attacker who has both
//! identities.
//!
//! A *pass* shows that its sender knows the cluster key, to a receiver that does not know the sender yet:
//!
//! ```text
//! pass = SHA-256("netdb packet pass" ‖ the cluster's key ‖ lower id ‖ higher id)[..8]
//! ```

use hkdf::Hkdf;
use sha2::{Digest, Sha256};
use zeroize::Zeroizing;

use crate::{
    identity::NodeId,
    keyring::{Key, KeyId},
};

/// The X25519 shared secret of two nodes.
pub type Agreed = Zeroizing<[u8; 32]>;

/// Length in bytes of the tag that proves knowledge of the cluster key.
const KEY_PROOF_LEN: usize = 8;

/// Computes the tag with which a packet between two nodes proves that its sender knows the cluster key `epoch`. The
/// order of the two nodes doesn't matter.
pub(super) fn pass(epoch: &Key, one: NodeId, other: NodeId) -> [u8; KEY_PROOF_LEN] {
    let hash = Sha256::new().chain_update(b"netdb packet pass").chain_update(epoch.secret());
    let hash = hash.chain_update(one.min(other).0).chain_update(one.max(other).0).finalize();
    hash.first_chunk().copied().unwrap_or_default()
}

/// The pairwise packet key of two nodes, derived from one cluster key.
#[derive(Clone)]
pub struct SharedKey {
    epoch: KeyId,
    secret: Zeroizing<[u8; 32]>,
    pub(super) pass: [u8; KEY_PROOF_LEN],
}

impl SharedKey {
    /// Derives the key of two nodes, given in any order.
    pub fn derive(epoch: &Key, agreed: &Agreed, one: NodeId, other: NodeId) -> Self {
        let mut input = Zeroizing::new([0; 64]);
        let ids = one.min(other).0.into_iter().chain(one.max(other).0);
        let parts = agreed.iter().copied().chain(ids);
        input.iter_mut().zip(parts).for_each(|(to, from)| *to = from);
        let mut secret = Zeroizing::new([0; 32]);
        let expanded = Hkdf::<Sha256>::new(Some(epoch.secret()), &*input)
            .expand(b"netdb packet v3", &mut *secret);
        // HKDF refuses only outputs over 8,160 bytes.
        debug_assert!(expanded.is_ok());
        Self { epoch: epoch.id(), secret, pass: pass(epoch, one, other) }
    }

    /// The ID of the cluster key from which this key is derived.
    pub fn epoch(&self) -> KeyId {
        self.epoch
    }

    pub(super) fn secret(&self) -> &[u8; 32] {
        &self.secret
    }
}

impl core::fmt::Debug for SharedKey {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        write!(f, "SharedKey(from {})", self.epoch)
    }
}

/// The X25519 shared secret of two nodes, and the cached pairwise key derived from it.
#[derive(Debug)]
pub(crate) struct PairwiseKeys {
    agreed: Agreed,
    key: SharedKey,
}

impl PairwiseKeys {
    pub(crate) fn new(agreed: Agreed, epoch: &Key, one: NodeId, other: NodeId) -> Self {
        let key = SharedKey::derive(epoch, &agreed, one, other);
        Self { agreed, key }
    }

    /// Returns the pairwise key for the cluster key `epoch`, deriving it if necessary. Two cluster keys are
    /// in use during a rotation.
    pub(crate) fn key(&mut self, epoch: &Key, one: NodeId, other: NodeId) -> &SharedKey {
        if self.key.epoch != epoch.id() {
            self.key = SharedKey::derive(epoch, &self.agreed, one, other);
        }
        &self.key
    }

    /// The key that was used last.
    pub(crate) fn last(&self) -> &SharedKey {
        &self.key
    }
}
