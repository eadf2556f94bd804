//! The order in which addresses are given: the one that was free longest, since caches may still name its last user.
//!
//! Numbers that were never used come first, then released ones, the oldest first. A resting number is given only when no
//! node has another.

use alloc::{collections::BTreeMap, vec::Vec};

use netdb_gossip_core::identity::NodeId;

use super::{Ring, State, Wish};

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

impl Ring {
    /// Notes that a number lost its user. The order among numbers of other holders is for those to know.
    pub(super) fn note_released(&mut self, n: u128) {
        if self.space.recycles() && self.holder_of(n) == Some(self.me) {
            self.numbers.note_released(n);
        }
    }

    /// The number of this node that has been free longest, does not rest, and was not taken over.
    pub(super) fn longest_free(&mut self) -> Option<u128> {
        let spans = self.preferred();
        let from = |first: u128| {
            let recent = self.numbers.recent();
            spans.iter().find_map(|span| recent.first_gap(&(span.start.max(first)..span.end)))
        };
        if let Some(n) = from(self.cursor).or_else(|| from(0)) {
            self.cursor = n + 1;
            return Some(n);
        }
        let is_free =
            |n: &u128| self.numbers.busy().end_of(*n).is_none() && !self.is_taken_over(*n);
        self.numbers.released().filter(is_free).find(|n| self.may_give_unasked(*n))
    }

    pub(super) fn may_give_unasked(&self, n: u128) -> bool {
        self.space.window().contains(&n) && self.is_mine(n)
    }

    /// No node has a free number: serves waiting requests with resting ones. Returns whether all are served.
    pub(super) fn serve_resting(&mut self) -> bool {
        let waiting = self.requests.iter().filter(|(_, request)| request.wish == Wish::Any);
        let waiting: Vec<u64> = waiting.map(|(id, _)| *id).collect();
        let resting = self.numbers.resting().filter(|n| self.may_give_unasked(*n));
        let resting: Vec<u128> = resting.take(waiting.len()).collect();
        for (request, number) in waiting.iter().zip(&resting) {
            self.forget_fixed(*number);
            self.give(*request, *number);
        }
        resting.len() == waiting.len()
    }

    /// A number of another holder without a known user. It rests there, if that holder has no free one.
    pub(super) fn unused_at(&self, holder: NodeId) -> Option<u128> {
        let held = self.ranges.held_by(holder).filter(|(_, row)| row.state == State::Held);
        let spans = held.filter_map(|(start, _)| self.ranges.span(start));
        let spans: Vec<_> = spans.map(|span| self.in_window(&span)).collect();
        let resting = self.numbers.resting().find(|n| spans.iter().any(|span| span.contains(n)));
        resting.or_else(|| spans.iter().find_map(|span| self.numbers.busy().first_gap(span)))
    }
}
