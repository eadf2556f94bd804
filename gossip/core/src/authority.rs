//! The authority key, which signs evictions.
//!
//! The cluster ID is derived from the public key, so every node and every join token identifies the trusted
//! authority. The secret key is needed only to evict nodes.
//!
//! ```text
//! cluster id = "nda1" ‖ SHA-256("netdb cluster authority" ‖ Ed25519 public key)[..12]
//! ```
//!
//! A cluster whose ID lacks this prefix was created without an authority.

use core::fmt;

use ed25519_dalek::{Signature, Signer, SigningKey, VerifyingKey};
use rand::CryptoRng;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use zeroize::Zeroizing;

use crate::identity::ClusterId;

/// The prefix of a cluster ID that was derived from an authority key (the key that signs evictions).
const CLUSTER_ID_PREFIX: [u8; 4] = *b"nda1";

/// The secret key of a cluster's authority, which signs the evictions of nodes. The key is never printed or sent.
#[derive(Clone)]
pub struct Authority(SigningKey);

/// The public key of an authority.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct AuthorityId(pub [u8; 32]);

impl Authority {
    /// Generates a random key.
    pub fn generate(entropy: &mut dyn CryptoRng) -> Self {
        let mut seed = Zeroizing::new([0; 32]);
        entropy.fill_bytes(&mut *seed);
        Self::from_bytes(&seed)
    }

    /// Creates a key from its Ed25519 seed.
    pub fn from_bytes(seed: &[u8; 32]) -> Self {
        Self(SigningKey::from_bytes(seed))
    }

    /// Returns the secret seed. Store it only in the authority key file.
    pub fn to_bytes(&self) -> Zeroizing<[u8; 32]> {
        Zeroizing::new(self.0.to_bytes())
    }

    /// The public key.
    pub fn id(&self) -> AuthorityId {
        AuthorityId(self.0.verifying_key().to_bytes())
    }

    /// Signs `message`.
    pub fn sign(&self, message: &[u8]) -> [u8; 64] {
        self.0.sign(message).to_bytes()
    }
}

impl fmt::Debug for Authority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Authority({:?})", self.id())
    }
}

impl AuthorityId {
    /// The ID of a cluster that is created with this authority.
    pub fn cluster(&self) -> ClusterId {
        let hash = Sha256::new().chain_update(b"netdb cluster authority").chain_update(self.0);
        let mut id = [0; 16];
        id.iter_mut()
            .zip(CLUSTER_ID_PREFIX.into_iter().chain(hash.finalize()))
            .for_each(|(to, from)| *to = from);
        ClusterId(id)
    }

    /// Whether this authority signed `message`.
    pub fn has_signed(&self, message: &[u8], signature: &[u8]) -> bool {
        is_signed(&self.0, message, signature)
    }
}

impl fmt::Display for AuthorityId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

/// The text is not the ID of an authority.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected an authority ID of 64 hexadecimal digits")]
pub struct ParseAuthorityIdError;

impl core::str::FromStr for AuthorityId {
    type Err = ParseAuthorityIdError;
    fn from_str(text: &str) -> Result<Self, ParseAuthorityIdError> {
        crate::identity::parse_hex(text).map(Self).ok_or(ParseAuthorityIdError)
    }
}

impl fmt::Debug for AuthorityId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().take(4).try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl ClusterId {
    /// Whether this cluster ID was derived from an authority key (the key that signs evictions). Such a cluster's
    /// authority can't be replaced.
    pub fn names_authority(&self) -> bool {
        self.0.starts_with(&CLUSTER_ID_PREFIX)
    }
}

/// Whether the holder of this Ed25519 key signed `message`.
pub fn is_signed(key: &[u8; 32], message: &[u8], signature: &[u8]) -> bool {
    let key = VerifyingKey::from_bytes(key);
    let signature = Signature::from_slice(signature);
    matches!((key, signature), (Ok(key), Ok(signature)) if key.verify_strict(message, &signature).is_ok())
}

#[cfg(test)]
mod tests {
    use alloc::string::ToString;

    use rand::SeedableRng;
    use rand_chacha::ChaCha20Rng;

    use super::*;

    #[test]
    fn the_cluster_id_is_derived_from_the_key_that_signs_evictions() {
        let authority = Authority::generate(&mut ChaCha20Rng::from_seed([1; 32]));
        let cluster = authority.id().cluster();
        assert!(cluster.names_authority() && !ClusterId([7; 16]).names_authority());
        let other = Authority::generate(&mut ChaCha20Rng::from_seed([2; 32]));
        assert_ne!(other.id().cluster(), cluster);
        let same = Authority::from_bytes(&authority.to_bytes());
        assert_eq!(same.id(), authority.id());
        let signature = same.sign(b"out");
        assert!(authority.id().has_signed(b"out", &signature));
        assert!(!authority.id().has_signed(b"in", &signature));
        assert!(!other.id().has_signed(b"out", &signature));
        assert!(!authority.id().has_signed(b"out", &signature[..63]));
    }

    /// The expected cluster ID was computed by an independent program from the description in
    /// `docs/internals/protocol.md`.
    #[test]
    fn the_cluster_id_matches_its_test_vector() {
        assert_eq!(AuthorityId([5; 32]).cluster().to_string(), "6e646131d9427d91ced01d5e635b4882");
    }
}
