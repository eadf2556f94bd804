//! The limits of a network, and each member's share of them.
//!
//! A full network refuses writes, and a hostile member can fill one. So from version 6 of the protocol on, each member
//! may still write its share: the limit divided by the number of members. A change that is no larger than its row always passes.

use netdb_gossip_core::identity::NodeId;

use super::{Node, Operation, Write, WriteError, signing::Since};
use crate::{
    entry::{Entry, Lifetime, RowKey, Writer},
    replica::{Replica, Usage},
};

impl Node {
    /// Whether this node may write a row of this size, in the place of one with the size `replaced`.
    pub(super) fn check_room(
        &self,
        write: &Write,
        replica: &Replica,
        (size, replaced): (usize, Option<usize>),
    ) -> Result<(), WriteError> {
        let (rows, bytes) = (self.config.max_entries, self.config.max_bytes);
        let share = || {
            let (left, whole) = (self.share_left(replica, self.id, 1), self.shares(1));
            let network =
                self.networks.get(&write.network).filter(|_| write.lifetime == Lifetime::Cluster);
            let added = network.map(|network| network.added).unwrap_or_default();
            Usage {
                rows: left.rows.min(whole.rows.saturating_sub(added.rows)),
                bytes: left.bytes.min(whole.bytes.saturating_sub(added.bytes)),
            }
        };
        if replaced.is_none() && replica.live() >= rows && share().rows == 0 {
            return Err(WriteError::TooManyEntries { network: write.network.clone(), limit: rows });
        }
        let growth = size.saturating_sub(replaced.unwrap_or(0));
        if growth > 0 && replica.bytes() + growth > bytes && size > share().bytes {
            return Err(WriteError::TooManyBytes { network: write.network.clone(), limit: bytes });
        }
        Ok(())
    }

    /// Counts what a write adds to the shared rows of a full network. The share alone would be free again as soon as another node
    /// overwrites these rows, and the network would grow without end.
    pub(super) fn count_added(&mut self, write: &Write, row: &RowKey) {
        let network = self.networks.get_mut(&write.network);
        let Some(network) = network.filter(|_| write.lifetime == Lifetime::Cluster) else { return };
        let (replica, added) = (&network.replica, &mut network.added);
        let size = row.table.len() + row.key.len() + write.value.len();
        let new = (write.operation != Operation::Delete).then_some(size);
        if replica.live() < self.config.max_entries
            && replica.bytes() + size <= self.config.max_bytes
        {
            *added = Usage::default();
            return;
        }
        let old = replica.get(row).filter(|old| !old.is_tombstone()).map(|old| old.size());
        added.rows =
            (added.rows + usize::from(new.is_some())).saturating_sub(usize::from(old.is_some()));
        added.bytes = (added.bytes + new.unwrap_or(0)).saturating_sub(old.unwrap_or(0));
    }

    /// Whether a peer's write may come in. Beyond the limits come writes that were made at the same time, and shares. Both get
    /// twice the room, since their writers may have counted fewer rows or members.
    pub(super) fn has_room(&self, replica: &Replica, entry: &Entry) -> bool {
        let (max_rows, max_bytes) = (self.config.max_entries, self.config.max_bytes);
        let (rows, bytes, writer) = (replica.live(), replica.bytes(), entry.dot.writer);
        if (rows < max_rows && bytes < max_bytes) || entry.is_tombstone() {
            return true;
        }
        let standing = replica.get(&entry.row).filter(|standing| !standing.is_tombstone());
        // No node has more `Owner` rows than the limit. It may have more shared ones, by overwriting them.
        let owned = replica.usage(writer.node).filter(|(of, _)| of.lifetime == Lifetime::Owner);
        let is_modest = writer.lifetime == Lifetime::Cluster
            || owned.map(|(_, used)| used.rows).sum::<usize>() < max_rows;
        let is_within =
            bytes < max_bytes * 2 && (standing.is_some() || rows < max_rows * 2 && is_modest);
        let is_in_share = || {
            let left = self.share_left(replica, writer.node, 2);
            self.is_proven(&writer)
                && (standing.is_some() || left.rows > 0)
                && entry.size() <= left.bytes
        };
        is_within
            || standing.is_some_and(|standing| entry.size() <= standing.size())
            || is_in_share()
    }

    /// The rows and bytes that a node may still add, if it has so many shares.
    fn share_left(&self, replica: &Replica, node: NodeId, shares: usize) -> Usage {
        if !self.signing.is_on() || !self.admits(node) {
            return Usage::default();
        }
        let mut left = self.shares(shares);
        for (_, used) in replica.usage(node).filter(|(writer, _)| self.is_proven(writer)) {
            left.rows = left.rows.saturating_sub(used.rows);
            left.bytes = left.bytes.saturating_sub(used.bytes);
        }
        left
    }

    fn shares(&self, count: usize) -> Usage {
        let share = |limit: usize| (limit / self.admitted.len().max(1)).saturating_mul(count);
        Usage { rows: share(self.config.max_entries), bytes: share(self.config.max_bytes) }
    }

    /// Whether nobody else can have written a writer's rows.
    fn is_proven(&self, writer: &Writer) -> bool {
        self.signing.since == Some(Since::Founding)
            || writer.lifetime == Lifetime::Owner
            || writer.is_signing()
    }
}
