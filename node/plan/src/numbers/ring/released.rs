//! A bounded queue of released addresses, which lets the ring reuse the least recently used address first.

use alloc::collections::BTreeMap;

/// Maximum length of the queue. Older numbers are found again when the allocation cursor wraps around.
pub(super) const MAX_RELEASED: usize = 4096;

/// Released numbers in the order of their release.
#[derive(Clone, Debug, Default)]
pub(super) struct Released {
    by_sequence: BTreeMap<u64, u128>,
    sequences: BTreeMap<u128, u64>,
}

impl Released {
    /// Moves a number to the back of the queue. If the queue overflows, removes and returns the oldest
    /// number.
    pub(super) fn push(&mut self, n: u128) -> Option<u128> {
        self.remove(n);
        let sequence = self.by_sequence.last_key_value().map_or(0, |(last, _)| last + 1);
        self.by_sequence.insert(sequence, n);
        self.sequences.insert(n, sequence);
        let first = self.iter().next().filter(|_| self.sequences.len() > MAX_RELEASED)?;
        self.remove(first);
        Some(first)
    }

    pub(super) fn remove(&mut self, n: u128) {
        if let Some(sequence) = self.sequences.remove(&n) {
            self.by_sequence.remove(&sequence);
        }
    }

    pub(super) fn contains(&self, n: u128) -> bool {
        self.sequences.contains_key(&n)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = u128> {
        self.by_sequence.values().copied()
    }
}
