//! The order in which addresses are given: the one that was free longest, since caches may still name its last user.
//!
//! Numbers that were never used come first, then released ones, the oldest first. A resting number is given only when no
//! node has another.

use alloc::collections::BTreeMap;

/// The most released numbers whose order is kept. Older ones are found again when the cursor comes round.
pub(super) const MAX_RELEASED: usize = 4096;

/// Released numbers in the order of their release.
#[derive(Clone, Debug, Default)]
pub(super) struct Released {
    by_turn: BTreeMap<u64, u128>,
    turns: BTreeMap<u128, u64>,
}

impl Released {
    /// Puts a number last. Returns the first one if there is no room for it any more.
    pub(super) fn push(&mut self, n: u128) -> Option<u128> {
        self.remove(n);
        let turn = self.by_turn.last_key_value().map_or(0, |(last, _)| last + 1);
        self.by_turn.insert(turn, n);
        self.turns.insert(n, turn);
        let first = self.iter().next().filter(|_| self.turns.len() > MAX_RELEASED)?;
        self.remove(first);
        Some(first)
    }

    pub(super) fn remove(&mut self, n: u128) {
        if let Some(turn) = self.turns.remove(&n) {
            self.by_turn.remove(&turn);
        }
    }

    pub(super) fn contains(&self, n: u128) -> bool {
        self.turns.contains_key(&n)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = u128> {
        self.by_turn.values().copied()
    }
}
