//! Tracks the callers that wait for a commit to become durable.
//!
//! Every caller gets exactly one result, and success is reported only once the commit is on disk.

use std::collections::BTreeMap;

use crate::storage::StorageError;

/// Maximum number of callers waiting for the disk. More are refused, since the disk must be hanging.
pub(crate) const MAX_COMMIT_WAITERS: usize = 65_536;

/// Called once with the result of the commit.
type Ack = Box<dyn FnOnce(Result<(), StorageError>) + Send>;

/// Waiting callers, by commit.
#[derive(Default)]
pub(crate) struct CommitWaiters {
    by_commit: BTreeMap<u64, Vec<Ack>>,
    waiting: usize,
}

impl CommitWaiters {
    pub(crate) fn has_room(&self) -> bool {
        self.waiting < MAX_COMMIT_WAITERS
    }

    /// The number of waiting callers.
    pub(crate) fn len(&self) -> usize {
        self.waiting
    }

    /// Calls `ack` when commit `id` is durable, or when the disk fails.
    pub(crate) fn add(
        &mut self,
        id: u64,
        ack: impl FnOnce(Result<(), StorageError>) + Send + 'static,
    ) {
        self.by_commit.entry(id).or_default().push(Box::new(ack));
        self.waiting += 1;
    }

    /// Notifies the callers of all commits up to `last`, which are now durable.
    pub(crate) fn notify_durable(&mut self, last: u64) {
        let later = self.by_commit.split_off(&last.saturating_add(1));
        self.notify_all(&Ok(()));
        self.waiting = later.values().map(Vec::len).sum();
        self.by_commit = later;
    }

    /// Reports a disk error to all waiting callers immediately, instead of making them wait until the disk recovers.
    pub(crate) fn notify_failure(&mut self, error: &StorageError) {
        self.notify_all(&Err(error.clone()));
    }

    fn notify_all(&mut self, result: &Result<(), StorageError>) {
        for ack in std::mem::take(&mut self.by_commit).into_values().flatten() {
            ack(result.clone());
        }
        self.waiting = 0;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn each_waiter_is_notified_once_when_its_commit_is_durable_or_fails() {
        let (told, heard) = mpsc::sync_channel(16);
        let mut acks = CommitWaiters::default();
        for id in [1, 2, 2, 5, 6] {
            let told = told.clone();
            acks.add(id, move |result| told.send((id, result.is_ok())).unwrap());
        }
        acks.notify_durable(4);
        assert_eq!(heard.try_iter().collect::<Vec<_>>(), [(1, true), (2, true), (2, true)]);
        assert_eq!(acks.waiting, 2);
        acks.notify_failure(&StorageError::DiskFull("x".into()));
        assert_eq!(heard.try_iter().collect::<Vec<_>>(), [(5, false), (6, false)]);
        acks.notify_durable(9);
        assert_eq!((heard.try_iter().count(), acks.waiting), (0, 0));
    }

    #[test]
    fn commit_waiters_are_limited() {
        let mut acks = CommitWaiters::default();
        for _ in 0..MAX_COMMIT_WAITERS {
            assert!(acks.has_room());
            acks.add(1, |_| {});
        }
        assert!(!acks.has_room());
        acks.notify_durable(1);
        assert!(acks.has_room());
    }
}
