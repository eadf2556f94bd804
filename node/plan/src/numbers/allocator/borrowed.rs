//! Tracks borrowed numbers, which this node uses although another node holds their range. An example is the
//! address of an endpoint that moved here.
//!
//! The holder is asked to transfer each number. Until then, a row in [`BORROWED`] prevents the holder and its
//! successors from allocating the number again. Unlike the endpoint's row, this row is stored on every node's
//! disk.

use alloc::{collections::BTreeSet, sync::Arc, vec::Vec};
use core::time::Duration;

use netdb_core::entry::Entry;
use netdb_gossip_core::{identity::NodeId, time::Time};

use super::{Allocator, Output, Source};
use crate::numbers::{ring, spaces::SpaceId};

/// The cluster-wide table of numbers (addresses, subnets and VNIs) that a node uses although another node holds their
/// range. A key consists of the allocation space, the number and the node that uses it. Values are empty.
pub const BORROWED: &str = "borrowed";
/// The interval for updating the table of borrowed numbers to match the numbers that this node uses. After startup, the
/// daemon restores its allocations within this time.
pub(super) const RECONCILE_INTERVAL: Duration = Duration::from_secs(10);

/// The decoded key of a row in the table of borrowed numbers: the allocation space, the number, and the node that uses
/// the number.
pub(super) type Loan = (SpaceId, u128, NodeId);

impl<Q, T> Allocator<Q, T> {
    /// Replaces the contents of [`BORROWED`]. Call this at startup, after each change, and before supplying
    /// the ranges for [`Output::ReadRanges`].
    pub fn handle_borrowed(&mut self, now: Time, rows: impl IntoIterator<Item = Arc<Entry>>) {
        let loans: BTreeSet<Loan> = rows.into_iter().filter_map(|row| decode_loan(&row)).collect();
        let before = core::mem::replace(&mut self.loans, loans);
        let changed: Vec<Loan> = before.symmetric_difference(&self.loans).copied().collect();
        self.report_borrowers(now, changed);
    }

    /// Whether this node has used an address or other number from another node's range since the table of borrowed
    /// numbers was last reconciled.
    pub fn borrows(&self) -> bool {
        !self.spaces_with_loans.is_empty()
    }

    /// For each of these borrowed numbers, tells the allocator of its space which other node uses it, if any. This node
    /// is excluded, because its own allocations are already tracked.
    pub(super) fn report_borrowers(&mut self, now: Time, loans: Vec<Loan>) {
        for (id, number, _) in loans {
            let all = self.loans.range((id, number, NodeId([0; 16]))..=(id, number, MAX_NODE_ID));
            let user = all.map(|(.., user)| *user).find(|user| *user != self.me);
            self.change_users(now, id, Source::Borrowed, [(number, user)]);
        }
    }

    pub(super) fn loans_in(&self, id: SpaceId) -> Vec<Loan> {
        self.loans.range((id, 0, NodeId([0; 16]))..=(id, u128::MAX, MAX_NODE_ID)).copied().collect()
    }

    pub(super) fn reconcile_loans(&mut self, now: Time) {
        if now < self.next_reconcile {
            return;
        }
        self.next_reconcile = now + RECONCILE_INTERVAL;
        if !self.is_trusted() {
            return;
        }
        self.spaces_with_loans.clear();
        for id in self.shared_rings().map(|(id, _)| id).collect::<Vec<_>>() {
            self.with_space(now, id, |open| open.ring.ask_for_borrowed());
            self.write_loans(id);
        }
        let is_over = |(id, number, user): &&Loan| match self.ring(*id) {
            Some(ring) if *user == self.me => !ring.is_borrowed(*number),
            Some(ring) => ring.is_gone(*user) && ring.holder_of(*number) == Some(self.me),
            None => self.is_removed(*id),
        };
        let over: Vec<_> = self
            .loans
            .iter()
            .filter(is_over)
            .map(|loan| annotation(BORROWED, loan, None))
            .collect();
        self.outputs.extend(over);
        self.prune_inheritances();
    }

    /// Whether an allocation space has no ranges left in the table, which means that its network was removed.
    pub(super) fn is_removed(&self, id: SpaceId) -> bool {
        self.rows.range((id, 0)..=(id, u128::MAX)).next().is_none()
    }

    /// Writes a [`BORROWED`] row for each borrowed number of a space that has no row yet.
    pub(super) fn write_loans(&mut self, id: SpaceId) {
        let Some(open) = self.spaces.get(&id).filter(|open| !open.is_local) else { return };
        let mut loans = open.ring.borrowed().map(|number| (id, number, self.me)).peekable();
        self.spaces_with_loans.extend(loans.peek().map(|_| id));
        let missing = loans.filter(|loan| !self.loans.contains(loan));
        self.outputs.extend(missing.map(|loan| annotation(BORROWED, &loan, Some(Vec::new()))));
    }
}

pub(super) const MAX_NODE_ID: NodeId = NodeId([u8::MAX; 16]);

/// Writes the row of a loan in `table`, or deletes it if `value` is `None`.
pub(super) fn annotation<Q, T>(
    table: &'static str,
    (id, number, user): &Loan,
    value: Option<Vec<u8>>,
) -> Output<Q, T> {
    let key = [ring::key(&id.to_bytes(), *number).as_slice(), &user.0].concat();
    Output::Annotate { table, key, value }
}

pub(super) fn decode_loan(entry: &Entry) -> Option<Loan> {
    let (range_key, user) = entry.row.key.split_last_chunk::<16>()?;
    let (space, number) = ring::parse_key(range_key)?;
    Some((SpaceId::from_bytes(space)?, number, NodeId(*user)))
}
