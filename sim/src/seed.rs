//! One seed, many independent random streams.
//!
//! Every purpose (the links of one host, its disk, the faults, …) draws from its own stream, so that an
//! additional draw in one place changes nothing elsewhere. There is no other source of randomness.

use std::hash::Hasher;

use rand::{Rng, RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use siphasher::sip::SipHasher13;

/// A million: probabilities are given in millionths.
pub const MILLION: u32 = 1_000_000;

/// The seed from which all randomness in a run is derived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Seed(pub u64);

impl Seed {
    /// Derives an independent random stream for `purpose` and `index`.
    pub fn stream(self, purpose: &str, index: u64) -> Draws {
        let mut hash = SipHasher13::new();
        hash.write(purpose.as_bytes());
        let mut key = [0; 32];
        let parts = [self.0, hash.finish(), index, 0x6e65_7464_622d_7369];
        for (to, part) in key.as_chunks_mut::<8>().0.iter_mut().zip(parts) {
            *to = part.to_le_bytes();
        }
        Draws(ChaCha8Rng::from_seed(key))
    }
}

/// Returns `count` consecutive seeds starting at `first`, wrapping on overflow.
pub fn seeds(first: u64, count: u64) -> impl Iterator<Item = u64> {
    (0..count).map(move |n| first.wrapping_add(n))
}

/// A deterministic stream of random numbers.
#[derive(Clone, Debug)]
pub struct Draws(ChaCha8Rng);

impl Draws {
    /// A random number.
    pub fn any(&mut self) -> u64 {
        self.0.next_u64()
    }

    /// Returns a random number below `bound`, or zero if `bound` is zero.
    pub fn below(&mut self, bound: u64) -> u64 {
        if bound == 0 { 0 } else { self.0.random_range(0..bound) }
    }

    /// Returns a random number in `low..=high`.
    pub fn between(&mut self, low: u64, high: u64) -> u64 {
        low.saturating_add(self.below(high.saturating_sub(low).saturating_add(1)))
    }

    /// Returns a random index into a list of `len` elements.
    pub fn index(&mut self, len: usize) -> usize {
        usize::try_from(self.below(len as u64)).unwrap_or(0)
    }

    /// Returns true with a probability of `per_million` in a million. If that is 0, no random number is consumed.
    pub fn chance(&mut self, per_million: u32) -> bool {
        per_million > 0 && self.below(u64::from(MILLION)) < u64::from(per_million)
    }

    /// Picks a random element, or `None` if `items` is empty.
    pub fn pick<'a, T>(&mut self, items: &'a [T]) -> Option<&'a T> {
        let at = self.index(items.len());
        items.get(at)
    }

    /// Shuffles `items`.
    pub fn shuffle<T>(&mut self, items: &mut [T]) {
        for at in (1..items.len()).rev() {
            items.swap(at, self.index(at + 1));
        }
    }

    /// Returns the underlying generator, for functions that take an RNG.
    pub fn into_rng(self) -> ChaCha8Rng {
        self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn random_streams_are_repeatable_and_differ_by_seed_purpose_and_index() {
        let seed = Seed(7);
        let first: Vec<u64> = (0..4).map(|i| seed.stream("net", i).any()).collect();
        let again: Vec<u64> = (0..4).map(|i| seed.stream("net", i).any()).collect();
        assert_eq!(first, again);
        assert_ne!(seed.stream("net", 0).any(), seed.stream("disk", 0).any());
        assert_ne!(seed.stream("net", 0).any(), Seed(8).stream("net", 0).any());
        assert_eq!(first.iter().collect::<std::collections::BTreeSet<_>>().len(), 4);
    }

    #[test]
    fn random_values_stay_within_their_bounds() {
        let mut draws = Seed(1).stream("test", 0);
        for _ in 0..1000 {
            assert!((3..=5).contains(&draws.between(3, 5)));
            assert_eq!(draws.between(9, 9), 9);
        }
        assert_eq!(draws.below(0), 0);
        assert!(!draws.chance(0));
        assert!(draws.chance(MILLION));
        let mut items = [1, 2, 3, 4, 5];
        draws.shuffle(&mut items);
        items.sort_unstable();
        assert_eq!(items, [1, 2, 3, 4, 5]);
    }
}
