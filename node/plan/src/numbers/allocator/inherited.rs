//! Records the ranges that were taken over from nodes that may still be running. Every holder allocates from
//! these ranges last.
//!
//! A separate table lets the information survive merges, transfers and restarts, and lets earlier releases
//! replicate it without a new protocol version.

use alloc::{collections::BTreeMap, sync::Arc, vec::Vec};

use netdb_core::entry::Entry;
use netdb_gossip_core::identity::NodeId;

use super::{
    Allocator,
    borrowed::{Loan, MAX_NODE_ID, annotation, decode_loan},
};
use crate::numbers::{
    ring::{Row, State},
    spaces::SpaceId,
};

/// The cluster-wide table of allocation ranges that were taken over from lost nodes. A key consists of the allocation
/// space, the range's first number and its former holder. The value is the end of the range.
pub const INHERITED: &str = "inherited";
/// Maximum number of rows per space. A limit is needed because some former holders, such as spot instances, never
/// return to delete their rows. The oldest rows are deleted first.
const MAX_ROWS_PER_SPACE: usize = 64;

/// The end of an inherited range, and the timestamp of its row.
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
            Some((decode_loan(&row)?, Inheritance { end, at: row.at }))
        }));
        for id in self.spaces.keys().copied().collect::<Vec<_>>() {
            self.report_inheritances(id);
        }
    }

    pub(super) fn report_inheritances(&mut self, id: SpaceId) {
        let ranges = self.inheritances_in(id).map(|((_, start, _), row)| *start..row.end).collect();
        if let Some(open) = self.spaces.get_mut(&id) {
            open.ring.set_taken_over(ranges);
        }
    }

    fn inheritances_in(&self, id: SpaceId) -> impl Iterator<Item = (&Loan, &Inheritance)> {
        self.inheritances.range((id, 0, NodeId([0; 16]))..=(id, u128::MAX, MAX_NODE_ID))
    }

    /// Writes the `INHERITED` row for a range that this node takes over. This happens long before the node can allocate
    /// from the range.
    pub(super) fn record_inheritance(&mut self, (id, start): (SpaceId, u128), row: &Row) {
        let State::Inherited { from, .. } = row.state else { return };
        let key = (id, start, from);
        if self.inheritances.get(&key).is_none_or(|known| known.end < row.end) {
            let value = Some(row.end.to_be_bytes().to_vec());
            self.outputs.push_back(annotation(INHERITED, &key, value));
        }
    }

    /// Deletes the obsolete rows that record ranges taken over from lost nodes.
    ///
    /// If the lost node returns, it deletes the rows about its former ranges itself, after recording the numbers that
    /// it still uses as borrowed. Otherwise the range's current holder deletes the row, once the lost node can't return
    /// or the space has too many rows.
    pub(super) fn prune_inheritances(&mut self) {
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
                expired.push(annotation(INHERITED, key, None));
            }
        }
        self.outputs.extend(expired);
    }

    fn is_among_oldest(&self, key: &Loan) -> bool {
        let at = self.inheritances.get(key).map(|row| row.at);
        self.inheritances_in(key.0).filter(|(_, row)| Some(row.at) > at).count()
            >= MAX_ROWS_PER_SPACE
    }
}
