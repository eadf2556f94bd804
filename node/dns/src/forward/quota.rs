//! Per-sandbox quotas, so that a flood of queries affects only its sender.
//!
//! A query acquires three permits in order: for the sandbox's queue, for the sandbox's active queries, and
//! for the host's queries in flight. Only a full queue causes an immediate refusal.

use std::sync::Arc;

use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit},
    time::{Instant, timeout_at},
};

use crate::limits::{Limits, RESERVED};

/// Identifies a client of the forwarder.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ClientId(pub(super) u64);

/// Counts the queries of one sandbox that wait for an upstream.
#[derive(Debug)]
pub(crate) struct Quota {
    client: ClientId,
    queued: Arc<Semaphore>,
    active: Semaphore,
    reserved: Arc<Semaphore>,
}

/// One query's place in its sandbox's queue, which is released when the permit is dropped.
#[derive(Debug)]
pub(crate) struct Permit {
    quota: Arc<Quota>,
    /// The query fails if it has not been sent by this time.
    deadline: Instant,
    _queued: OwnedSemaphorePermit,
}

impl Quota {
    pub(super) fn new(client: ClientId, limits: Limits) -> Self {
        Self {
            client,
            queued: Arc::new(Semaphore::new(limits.waiting)),
            active: Semaphore::new(limits.asking),
            reserved: Arc::new(Semaphore::new(RESERVED)),
        }
    }

    /// A permit for one more query, unless the queue is full.
    pub(crate) fn try_enqueue(self: &Arc<Self>, deadline: Instant) -> Option<Permit> {
        let place = Arc::clone(&self.queued).try_acquire_owned().ok()?;
        Some(Permit { quota: Arc::clone(self), deadline, _queued: place })
    }
}

impl Permit {
    pub(crate) fn deadline(&self) -> Instant {
        self.deadline
    }

    /// The client against whose share of the cache the response is counted.
    pub(super) fn client(&self) -> ClientId {
        self.quota.client
    }

    /// Waits until the sandbox is below its limit of active queries. Returns `None` after the deadline.
    pub(crate) async fn activate(&self) -> Option<SemaphorePermit<'_>> {
        timeout_at(self.deadline, self.quota.active.acquire()).await.ok()?.ok()
    }

    /// Like [`Self::activate`], but returns `None` instead of waiting.
    pub(crate) fn try_activate(&self) -> Option<SemaphorePermit<'_>> {
        self.quota.active.try_acquire().ok()
    }

    /// Waits for permission to send one upstream query, from the host-wide limit or else from the few slots reserved
    /// for this sandbox. Returns `None` after the deadline.
    pub(super) async fn acquire_slot(
        &self,
        host_slots: &Arc<Semaphore>,
    ) -> Option<OwnedSemaphorePermit> {
        let either = async {
            tokio::select! {
                biased;
                slot = Arc::clone(host_slots).acquire_owned() => slot,
                slot = Arc::clone(&self.quota.reserved).acquire_owned() => slot,
            }
        };
        timeout_at(self.deadline, either).await.ok()?.ok()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn quota_limits_queued_and_active_queries_and_waiting_times_out() {
        let limits = Limits { waiting: 2, asking: 1, ..Limits::SMALL };
        let quota = Arc::new(Quota::new(ClientId(1), limits));
        let enter = || quota.try_enqueue(Instant::now() + Duration::from_secs(1));
        let (first, second) = (enter().unwrap(), enter().unwrap());
        assert!(enter().is_none());
        let turn = first.activate().await;
        assert!(turn.is_some() && second.activate().await.is_none());
        drop((turn, second));
        let third = enter().unwrap();
        assert!(third.activate().await.is_some());
        let (host_slots, mut slots) = (Arc::new(Semaphore::new(1)), Vec::new());
        while let Some(slot) = third.acquire_slot(&host_slots).await {
            slots.push(slot);
        }
        assert_eq!(slots.len(), 1 + RESERVED);
    }
}
