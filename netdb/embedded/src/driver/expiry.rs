//! Deletes this node's `Owner` rows when their time to live ends.
//!
//! A deletion goes through the backlog of the row's writer. It is therefore paced like any other write, and
//! must never overtake a renewal that the writer has already queued.
//!
//! Each row has at most one deadline, so a network's row limit also bounds its deadlines. Rows are identified
//! by key instead of by version, because the node rewrites its rows when it takes a new generation.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use netdb_core::{
    entry::Lifetime,
    node::{Operation, Write, WriteError as Refused},
};
use netdb_gossip_core::{identity::Name, time::Time};

use super::{Driver, INPUT_BATCH, WriterId, backlog::Queued};

/// Maximum number of deletions queued per network between two batches of inputs. It is larger than one input batch, so
/// that rows can expire faster than they are written.
const EXPIRY_BATCH: usize = 2 * INPUT_BATCH;
/// The delay before retrying the deletion of an expired row, if the node refuses writes because it is storing a new
/// generation number on disk.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

type Key = Arc<[u8]>;

/// The deadlines of the networks that have expiring rows.
#[derive(Default)]
pub(super) struct Expiries(BTreeMap<Name, Deadlines>);

#[derive(Default)]
struct Deadlines {
    by_table: BTreeMap<Name, BTreeMap<Key, Time>>,
    /// The rows whose deletion is not in the backlog yet, by deadline, table and key.
    by_time: BTreeMap<(Time, Name, Key), WriterId>,
}

impl Driver {
    /// The earliest expiry deadline among the networks whose write backlog has room for a deletion.
    pub(super) fn next_expiry(&self) -> Option<Time> {
        let networks = self.expiries.0.iter().filter(|(name, _)| self.backlogs.room(name) > 0);
        networks.filter_map(|(_, deadlines)| deadlines.earliest()).min()
    }

    pub(super) fn enqueue_expired_rows(&mut self) {
        if self.expiries.0.is_empty() {
            return;
        }
        let now = self.now().mono;
        for deletion in self.expiries.take_due(now, |name| self.backlogs.room(name)) {
            self.enqueue(deletion);
        }
    }

    /// Applies a deletion from the backlog, unless the row was written again while the deletion waited.
    pub(super) fn delete_expired_row(&mut self, writer: WriterId, delete: &Write, deadline: Time) {
        let now = self.now();
        if self.expiries.deadline(delete) != Some(deadline) {
            return;
        }
        match self.node.write(now, delete) {
            Err(Refused::Starting) => self.expiries.set(delete, writer, now.mono + RETRY_INTERVAL),
            // The delete succeeded, or failed because the row is already gone. Either way, the deadline can be removed.
            _ => self.expiries.cancel(delete),
        }
    }
}

impl Expiries {
    /// Sets or replaces the deadline of the written row.
    pub(super) fn set(&mut self, write: &Write, writer: WriterId, deadline: Time) {
        let Deadlines { by_table, by_time } = self.0.entry(write.network.clone()).or_default();
        let key = Key::from(write.key.as_slice());
        let rows = by_table.entry(write.table.clone()).or_default();
        if let Some(old) = rows.insert(Arc::clone(&key), deadline) {
            by_time.remove(&(old, write.table.clone(), Arc::clone(&key)));
        }
        by_time.insert((deadline, write.table.clone(), key), writer);
    }

    /// Removes the expiry deadline of the written row. Every write without a TTL calls this, so it must not allocate if
    /// the row has no deadline.
    pub(super) fn cancel(&mut self, write: &Write) {
        if write.lifetime == Lifetime::Owner
            && let Some(Deadlines { by_table, by_time }) = self.0.get_mut(&write.network)
            && let Some(rows) = by_table.get_mut(&write.table)
            && let Some((key, deadline)) = rows.remove_entry(write.key.as_slice())
        {
            by_time.remove(&(deadline, write.table.clone(), key));
            if rows.is_empty() {
                by_table.remove(&write.table);
            }
            if by_table.is_empty() {
                self.remove_network(&write.network);
            }
        }
    }

    pub(super) fn remove_network(&mut self, network: &Name) {
        self.0.remove(network);
    }

    fn deadline(&self, write: &Write) -> Option<Time> {
        self.0.get(&write.network)?.by_table.get(&write.table)?.get(write.key.as_slice()).copied()
    }

    /// Returns a batch of due deletions for each network, limited by the `room` in its backlog.
    fn take_due(&mut self, now: Time, room: impl Fn(&Name) -> usize) -> Vec<Queued> {
        let mut due = Vec::new();
        for (network, deadlines) in &mut self.0 {
            let deletions = std::iter::from_fn(|| deadlines.pop_due(now, network));
            due.extend(deletions.take(room(network).min(EXPIRY_BATCH)));
        }
        due
    }
}

impl Deadlines {
    fn earliest(&self) -> Option<Time> {
        self.by_time.first_key_value().map(|((deadline, ..), _)| *deadline)
    }

    fn pop_due(&mut self, now: Time, network: &Name) -> Option<Queued> {
        let first = self.by_time.first_entry().filter(|first| first.key().0 <= now)?;
        let ((deadline, table, key), writer) = first.remove_entry();
        Some(Queued::Expiry(writer, deletion(network.clone(), table, &key), deadline))
    }
}

fn deletion(network: Name, table: Name, key: &[u8]) -> Write {
    Write {
        network,
        table,
        lifetime: Lifetime::Owner,
        key: key.to_vec(),
        operation: Operation::Delete,
        value: Arc::default(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(key: usize) -> Write {
        deletion(Name::new("web").unwrap(), Name::new("t").unwrap(), &key.to_be_bytes())
    }

    #[test]
    fn a_row_keeps_only_its_latest_expiry_deadline_and_cancelling_it_leaves_no_state() {
        let mut expiries = Expiries::default();
        for deadline in [5, 30, 20] {
            expiries.set(&row(0), 0, Time(deadline));
        }
        let due = [19, 20, 30].map(|now| expiries.take_due(Time(now), |_| 9).len());
        assert_eq!(due, [0, 1, 0]);
        expiries.cancel(&row(0));
        assert!(expiries.0.is_empty());
    }

    #[test]
    fn expired_rows_are_deleted_in_batches_that_fit_in_the_write_backlog() {
        let mut expiries = Expiries::default();
        for key in 0..EXPIRY_BATCH + 5 {
            expiries.set(&row(key), 0, Time(1));
        }
        let due =
            [0, 3, usize::MAX, usize::MAX].map(|room| expiries.take_due(Time(1), |_| room).len());
        assert_eq!(due, [0, 3, EXPIRY_BATCH, 2]);
    }
}
