//! The receiving side of an allocation range transfer (rule 2 in `mod.rs`).
//!
//! The holder writes a table row that promises the range to this node, and sends a message that confirms that the row
//! is durable. They may arrive in either order, and this node accepts the range once it has both.

use alloc::collections::BTreeMap;

use netdb_gossip_core::{identity::NodeId, time::Time};

use super::{Reply, ledger::Ledger, members::Members, outbox::Outbox};

/// Maximum number of stored confirmations. Additional confirmations are dropped, and their holders resend them.
const MAX_CONFIRMATIONS: usize = 256;

/// A message from a range's holder, which confirms that the row that transfers the range to this node is on the
/// holder's disk.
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
    /// Handles a range transfer that the holder confirms without this node having asked for it. If this node is leaving
    /// the cluster and has not yet accepted the range, it declines. That decision is final, so the holder may transfer
    /// the range to another node.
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
        // Ignore a confirmation whose version is older than the range's current row, because the transfer that it
        // confirms is already complete.
        let is_current = confirmation.version >= ledger.ranges().version(start);
        let has_room = self.len() < MAX_CONFIRMATIONS || self.confirmations.contains_key(&start);
        if is_current && start < ledger.space().size() && has_room {
            self.confirmations.insert(start, confirmation);
        }
    }

    pub(super) fn len(&self) -> usize {
        self.confirmations.len()
    }

    /// Accepts each incoming range for which both the holder's row and its confirmation have arrived.
    ///
    /// This node need not be fully in sync, as long as its tables match those of its live peers, because a holder
    /// confirms a transfer only while it is in sync itself.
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
                // Delete any rows that start inside the accepted range. They belong to smaller ranges that the previous
                // holder merged into this range.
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
