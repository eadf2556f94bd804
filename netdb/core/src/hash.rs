//! The hash function for row signatures: BLAKE2b with 16 bytes of output.
//!
//! Forging a row takes a second preimage, 2^128 steps. A collision takes 2^64, but only lets a writer show two rows under
//! one signature, which it can do anyway by signing twice.

use blake2::{Blake2b, Digest, digest::consts::U16};

pub(crate) type Hash = [u8; 16];

/// The sequence number and hash of one write in a signed list.
pub(crate) type Leaf = (u64, Hash);

/// The domain separator. It is the first byte hashed, so no hash can stand in for one of another kind.
#[derive(Clone, Copy)]
pub(crate) enum Domain {
    Write = 0,
    News = 1,
    Branch = 2,
}

pub(crate) struct Hasher(Blake2b<U16>);

impl Hasher {
    pub(crate) fn new(of: Domain) -> Self {
        Self(Blake2b::new_with_prefix([of as u8]))
    }

    pub(crate) fn add(&mut self, bytes: &[u8]) -> &mut Self {
        self.0.update(bytes);
        self
    }

    pub(crate) fn finish(self) -> Hash {
        self.0.finalize().into()
    }
}
