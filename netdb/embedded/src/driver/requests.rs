//! Executes the commands that change the node or wait for it: writes, durable changes, watches and sync
//! waits.
//!
//! A durable change is acknowledged only once it would survive a crash.

use std::time::Duration;

use netdb_core::{
    entry::Lifetime,
    node::{CLUSTER_NETWORK, Node, Receipt, WatchId, Write},
    view::Filter,
};
use netdb_gossip_core::{identity::Name, time::Now};

use super::{Condition, Driver, SyncError, WriterId};
use crate::{
    info::Queues, reply::Reply, row_error::RowError, storage::StorageError, watch::EventReceiver,
};

/// The maximum number of writes that are deferred while the node stores a new generation number on disk. Additional
/// writes are rejected.
const MAX_DEFERRED_WRITES: usize = 1024;

/// A caller's write that has not been applied yet.
pub(crate) struct WriteRequest {
    pub(crate) writer: WriterId,
    pub(crate) write: Write,
    pub(crate) condition: Condition,
    pub(crate) ttl: Option<Duration>,
    pub(crate) reply: Reply<Result<Receipt, RowError>>,
}

impl Driver {
    /// Applies a write and acknowledges it: immediately for an `Owner` row, and after the commit for a
    /// `Cluster` row. Skips the write if its caller has cancelled, because that caller may have read or written the row
    /// since.
    pub(super) fn write(&mut self, request: WriteRequest) {
        if request.reply.is_closed() {
            return;
        }
        if request.write.lifetime == Lifetime::Cluster
            && let Some(error) = self.storage_error()
        {
            let _ = request.reply.send(Err(RowError::Storage(error)));
            return;
        }
        match self.apply_write(&request) {
            Err(RowError::Starting)
                if self.disk.failure().is_none()
                    && self.deferred_writes.len() < MAX_DEFERRED_WRITES =>
            {
                self.deferred_writes.push(request);
            }
            Err(refused) => {
                let _ = request.reply.send(Err(refused));
            }
            Ok(receipt) => match receipt.commit {
                None => {
                    let _ = request.reply.send(Ok(receipt));
                }
                Some(id) => self.acks.add(id, move |durable| {
                    let answer = durable
                        .map(|()| receipt)
                        .map_err(|error| RowError::NotDurable { receipt, error });
                    let _ = request.reply.send(answer);
                }),
            },
        }
    }

    /// Checks the condition and writes the row in one step, so that no other write can come between.
    fn apply_write(&mut self, request: &WriteRequest) -> Result<Receipt, RowError> {
        let WriteRequest { writer, write, condition, ttl, .. } = request;
        condition.check(&self.node, write)?;
        let now = self.now();
        let receipt = self.node.write(now, write).map_err(RowError::refused)?;
        match ttl {
            Some(ttl) => self.expiries.set(write, *writer, now.mono + *ttl),
            None => self.expiries.cancel(write),
        }
        Ok(receipt)
    }

    /// Retries the writes that were deferred until the node's new generation is on disk.
    pub(super) fn retry_deferred_writes(&mut self) {
        for request in std::mem::take(&mut self.deferred_writes) {
            self.write(request);
        }
    }

    /// Applies `change` to the node, and replies once the resulting commit is on disk.
    pub(crate) fn change_durably<T, E>(
        &mut self,
        reply: Reply<Result<T, E>>,
        change: impl FnOnce(&mut Node, Now) -> Result<T, E>,
        not_durable: impl FnOnce(StorageError) -> E + Send + 'static,
    ) where
        T: Send + 'static,
        E: Send + 'static,
    {
        // Flush earlier changes first, so that their commits are not mistaken for the commit of `change`.
        self.flush();
        let before = self.disk.last_id();
        let result = change(&mut self.node, self.clock.now());
        self.flush();
        let commit = self.disk.last_id();
        match result {
            Ok(value) if commit > before => self.acks.add(commit, move |durable| {
                let _ = reply.send(durable.map(|()| value).map_err(not_durable));
            }),
            outcome => {
                let _ = reply.send(outcome);
            }
        }
    }

    /// Returns an error if the disk is failing or has too many waiting callers.
    fn storage_error(&self) -> Option<StorageError> {
        if let Some(error) = self.disk.failure() {
            return Some(error.clone());
        }
        (!self.acks.has_room()).then(|| self.disk.behind(super::MAX_COMMIT_WAITERS))
    }

    /// Opens a watch; `None` if there are too many.
    pub(crate) fn watch(&mut self, filter: Filter) -> Option<(WatchId, EventReceiver)> {
        let now = self.now();
        self.watches.add(&mut self.node, now, filter)
    }

    /// Returns the number of events sent to the watch's channel so far, and drains the events that are still
    /// in the core.
    #[cfg(any(feature = "json", feature = "unstable"))]
    pub(crate) fn drain_watch(&mut self, id: WatchId) -> (u64, Vec<crate::Event>) {
        self.watches.drain_pending(&mut self.node, id)
    }

    pub(crate) fn open_watches(&self) -> usize {
        self.watches.len()
    }

    #[cfg(feature = "unstable")]
    pub(crate) fn watch_events(&self) -> u64 {
        self.watches.delivered()
    }

    pub(crate) fn queues(&self) -> Queues {
        let gossip = self.node.gossip();
        Queues {
            calls: self.commands.len(),
            callers: self.acks.len() + self.deferred_writes.len() + self.backlogs.len(),
            records: self.disk.unsaved(),
            link_bytes: gossip.members().map(|(member, _)| gossip.queued(member.id)).sum(),
            watches: self.watches.behind(),
            watch_lag: self.watches.lag(),
        }
    }

    pub(crate) fn is_attached(&self, network: &Name) -> bool {
        self.node.network(network).is_some()
    }

    /// Answers once the network's tables are in sync.
    pub(crate) fn wait_synced(&mut self, network: Name, reply: Reply<Result<(), SyncError>>) {
        if self.is_attached(&network) {
            self.synced.add(network, reply);
            self.notify_synced();
        } else {
            let _ = reply.send(Err(SyncError::NotAttached(network)));
        }
    }

    /// Answers the callers whose network is in sync. The cluster network must be in sync too, because `Owner` rows are
    /// hidden until it shows that their owners are attached.
    pub(crate) fn notify_synced(&mut self) {
        if Name::new(CLUSTER_NETWORK).is_ok_and(|cluster| self.node.is_synced(&cluster)) {
            self.synced.notify_synced(|network| self.node.is_synced(network));
        }
    }

    pub(crate) fn handle_detach(&mut self, network: &Name) {
        self.expiries.remove_network(network);
        self.synced.notify_detached(network);
    }
}
