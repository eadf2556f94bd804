//! Randomness for keys, nonces and seeds, always from the operating system.
//!
//! No generator is kept in memory: a copy of a running virtual machine would draw the same numbers from
//! it, and so repeat nonces. The system's generator is reseeded when its machine is copied.

use getrandom::SysRng;
use rand::{CryptoRng, Rng, rand_core::UnwrapErr};

/// The operating system's random number generator. It panics if unavailable, since no node can run without
/// it.
pub(crate) fn system() -> impl CryptoRng + Send + Sync + 'static {
    UnwrapErr(SysRng)
}

/// A seed for protocol decisions, which only has to differ between nodes.
pub(crate) fn seed() -> u64 {
    system().next_u64()
}
