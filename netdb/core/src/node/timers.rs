//! A node's timers. They are not cancelled: a handler ignores a timer if nothing is due.

use alloc::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use netdb_gossip_core::{identity::Name, time::Time};

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Timer {
    /// Compare a network with a peer.
    Compare(Arc<Name>),
    /// Request the writes that are missing from a network's sequence numbers.
    Gap(Arc<Name>),
    /// Cancel a fetch of rows from a peer that has stalled.
    Pull(Arc<Name>),
    /// Drop a restarted node's old rows, even if it has not finished republishing.
    Replace(Arc<Name>),
    /// Purge a network's tombstones.
    Purge(Arc<Name>),
    /// Apply future-dated writes that have become due.
    Release(Arc<Name>),
    /// Check the stored rows against the hash that their owner has signed.
    Audit(Arc<Name>),
    /// Stop waiting for a restarting node to return.
    Hold,
    /// Check the keyring and its rotation.
    Keys,
    /// Check whether the cluster can move to a higher protocol version.
    Versions,
    /// After startup, stop waiting for the peers that were saved on disk.
    Boot,
    /// Save the list of peers.
    Peers,
    /// Time out requests.
    Requests,
    /// Purge long-failed nodes, and retire writers.
    Housekeeping,
    /// Probe for another running node that has this node's identity.
    Duplicate,
    /// End the streams of nodes that are no longer admitted.
    Dismissed,
    /// Retry switching this node to a new generation, after the switch was rate-limited.
    Generation,
    /// Check whether two nodes still claim the same name or address.
    Claims,
    /// Restore admissions that another member has erased.
    Admissions,
    /// Send the eviction records to nodes that are missing some of them.
    Evictions,
    /// Send the waiting writes.
    Flush,
    /// Leave the gossip membership after announcing the shutdown.
    Depart,
}

/// A queue with one deadline per timer.
#[derive(Debug, Default)]
pub(super) struct Timers {
    queue: BTreeSet<(Time, Timer)>,
    deadlines: BTreeMap<Timer, Time>,
}

impl Timers {
    /// Sets the timer to `at`, unless it is already set to an earlier time. If the timer fires too early, its handler
    /// must compute the real deadline and set the timer again.
    pub(super) fn set(&mut self, at: Time, timer: Timer) {
        if self.deadlines.get(&timer).is_none_or(|known| *known > at) {
            self.put(at, timer);
        }
    }

    /// Sets or moves the timer.
    pub(super) fn put(&mut self, at: Time, timer: Timer) {
        if let Some(before) = self.deadlines.insert(timer.clone(), at) {
            self.queue.remove(&(before, timer.clone()));
        }
        self.queue.insert((at, timer));
    }

    /// All timers, the earliest first.
    pub(super) fn iter(&self) -> impl Iterator<Item = &(Time, Timer)> {
        self.queue.iter()
    }

    pub(super) fn next(&self) -> Option<Time> {
        self.queue.first().map(|(at, _)| *at)
    }

    pub(super) fn pop_due(&mut self, now: Time) -> Option<Timer> {
        if self.next()? > now {
            return None;
        }
        let (_, timer) = self.queue.pop_first()?;
        self.deadlines.remove(&timer);
        Some(timer)
    }
}
