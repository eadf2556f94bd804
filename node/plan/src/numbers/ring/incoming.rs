//! The recipient's side of a range transfer (rule 2).
//!
//! The promise arrives as a row and the confirmation as a message, in either order. The range is accepted once
//! both have arrived.

use alloc::collections::BTreeMap;

use netdb_gossip_core::{identity::NodeId, time::Time};

use super::{Reply, ledger::Ledger, members::Members, outbox::Outbox};

/// Maximum number of stored confirmations. Additional confirmations are dropped, and their holders resend them.
const MAX_CONFIRMATIONS: usize = 256;

/// A holder's confirmation that a promise is durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Confirmation {
    pub(super) from: NodeId,
    pub(super) version: u64,
    /// Numbers in the range were recently in use.
    pub(super) needs_quarantine: bool,
}

/// Confirmed transfers that this node has not yet accepted, by the first number of the range.
#[derive(Debug, Default)]
pub(super) struct Incoming {
    confirmations: BTreeMap<u128, Confirmation>,
}

impl Incoming {
    /// Handles an unsolicited confirmation. A leaving node declines a range that it has not yet accepted. It never
    /// accepts the range later, so the holder may promise it to another node.
    pub(super) fn handle_offer(
        &mut self,
        start: u128,
        offer: Confirmation,
        ledger: &Ledger,
    ) -> Reply {
        let row = ledger.ranges().get(start).filter(|_| ledger.mode.leaving && ledger.mode.synced);
        if row.is_some_and(|row| row.is_promise(offer.from, ledger.me(), offer.version)) {
            return Reply::NotMine;
        }
        self.insert(start, offer, ledger);
        Reply::Heard
    }

    pub(super) fn insert(&mut self, start: u128, confirmation: Confirmation, ledger: &Ledger) {
        // Ignore a confirmation that is older than the row, because its transfer is already complete.
        let is_current = confirmation.version >= ledger.ranges().version(start);
        let has_room = self.len() < MAX_CONFIRMATIONS || self.confirmations.contains_key(&start);
        if is_current && start < ledger.space().size() && has_room {
            self.confirmations.insert(start, confirmation);
        }
    }

    pub(super) fn len(&self) -> usize {
        self.confirmations.len()
    }

    /// Accepts the ranges that are both promised and confirmed. Only a holder that is in sync confirms, so it is
    /// enough that this node's tables match those of its live peers.
    pub(super) fn accept(
        &mut self,
        now: Time,
        ledger: &mut Ledger,
        members: &Members,
        outbox: &mut Outbox,
    ) {
        if !(ledger.mode.synced || ledger.mode.agrees_with_peers) || ledger.mode.leaving {
            return;
        }
        self.confirmations.retain(
            |&start, &mut Confirmation { from, version, needs_quarantine }| {
                let Some(row) = ledger.ranges().get(start) else { return true };
                let is_ready = row.is_promise(from, ledger.me(), version)
                    && !ledger.writes().is_pending(start)
                    && members.may_exchange_with(from);
                if !is_ready {
                    return row.version <= version;
                }
                // Rows inside the range are left over from before the holder merged them.
                for inner in ledger.ranges().starts_within(start..row.end) {
                    ledger.write(inner, None, outbox);
                }
                if needs_quarantine {
                    ledger.quarantine_range(now, start);
                }
                ledger.mark_held(start, outbox);
                false
            },
        );
    }
}
