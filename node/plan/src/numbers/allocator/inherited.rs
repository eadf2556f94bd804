//! Ranges that were taken over from nodes that may still run, and that every holder therefore uses last.
//!
//! They have a table of their own, so the information survives merges, transfers and restarts of the ranges, and nodes of
//! earlier releases replicate it without a new protocol version.

use alloc::{collections::BTreeMap, sync::Arc, vec::Vec};

use netdb_core::entry::Entry;
use netdb_gossip_core::identity::NodeId;

use super::{
    Allocator, Output,
    borrowed::{LAST, Loan, key_of, loan_in},
};
use crate::numbers::{
    ring::{Row, State},
    spaces::SpaceId,
};

/// The table in the cluster network. A key is the space, the first number and the former holder. The value is the end.
pub const INHERITED: &str = "inherited";
/// The most rows of one space. The oldest are deleted first: with spot machines, no former holder ever returns.
const MAX_PER_SPACE: usize = 64;

/// The value of a row, and its stamp.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Inheritance {
    end: u128,
    at: u64,
}

impl<Q, T> Allocator<Q, T> {
    /// Handles all rows of the table [`INHERITED`], at the start and whenever they change.
    pub fn handle_inherited(&mut self, rows: impl IntoIterator<Item = Arc<Entry>>) {
        self.inheritances = BTreeMap::new();
        self.inheritances.extend(rows.into_iter().filter_map(|row| {
            let end = u128::from_be_bytes(row.value.as_deref()?.try_into().ok()?);
            Some((loan_in(&row)?, Inheritance { end, at: row.at }))
        }));
        for id in self.spaces.keys().copied().collect::<Vec<_>>() {
            self.tell_inheritances(id);
        }
    }

    pub(super) fn tell_inheritances(&mut self, id: SpaceId) {
        let ranges = self.inheritances_in(id).map(|((_, start, _), row)| *start..row.end).collect();
        if let Some(open) = self.spaces.get_mut(&id) {
            open.ring.set_taken_over(ranges);
        }
    }

    fn inheritances_in(&self, id: SpaceId) -> impl Iterator<Item = (&Loan, &Inheritance)> {
        self.inheritances.range((id, 0, NodeId([0; 16]))..=(id, u128::MAX, LAST))
    }

    /// Writes the row for a range that this node is the heir of. The heir allocates from the range much later.
    pub(super) fn record_inheritance(&mut self, (id, start): (SpaceId, u128), row: &Row) {
        let State::Inherited { from, .. } = row.state else { return };
        let key = (id, start, from);
        if self.inheritances.get(&key).is_none_or(|known| known.end < row.end) {
            let value = Some(row.end.to_be_bytes().to_vec());
            self.outputs.push_back(Output::Annotate { table: INHERITED, key: key_of(&key), value });
        }
    }

    /// Deletes rows that are no longer needed. A node that has returned deletes those that name it, after it has recorded
    /// the numbers that it still uses as borrowed. The holder of a range deletes the others.
    pub(super) fn review_inheritances(&mut self) {
        let mut expired = Vec::new();
        for key @ (id, start, from) in self.inheritances.keys() {
            let is_expired = match self.ring(*id) {
                None => self.is_removed(*id),
                Some(_) if *from == self.me => true,
                Some(ring) => {
                    ring.holder_of(*start) == Some(self.me)
                        && (!self.peers.may_return(*from) || self.is_among_oldest(key))
                }
            };
            if is_expired {
                expired.push(Output::Annotate { table: INHERITED, key: key_of(key), value: None });
            }
        }
        self.outputs.extend(expired);
    }

    fn is_among_oldest(&self, key: &Loan) -> bool {
        let at = self.inheritances.get(key).map(|row| row.at);
        self.inheritances_in(key.0).filter(|(_, row)| Some(row.at) > at).count() >= MAX_PER_SPACE
    }
}
