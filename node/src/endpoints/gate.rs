//! Synchronises the API requests and background tasks that change endpoints.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, Weak},
};

use netdb::Stopped;
use netnode_plan::records::EndpointId;
use netnode_runtime::lock;
use tokio::sync::{self, OwnedMutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard, watch};

/// Delays changes until startup has restored the stored endpoints, and keeps endpoints consistent with their rows.
#[derive(Clone, Debug)]
pub(super) struct ChangeGate {
    ready: watch::Receiver<bool>,
    lock: Arc<RwLock<()>>,
    /// The locks of the endpoints that are being changed.
    endpoints: Arc<Mutex<BTreeMap<EndpointId, Weak<sync::Mutex<()>>>>>,
}

/// The right to change one endpoint and its rows.
pub(super) struct EndpointGuard<'a> {
    _endpoint: OwnedMutexGuard<()>,
    _shared: RwLockReadGuard<'a, ()>,
}

impl ChangeGate {
    /// Creates a gate that opens when `ready` becomes true.
    pub(super) fn new(ready: watch::Receiver<bool>) -> Self {
        Self { ready, lock: Arc::default(), endpoints: Arc::default() }
    }

    pub(super) fn is_open(&self) -> bool {
        *self.ready.borrow()
    }

    /// Waits until the addresses and rows of the stored endpoints have been restored.
    pub(super) async fn wait_open(&self) -> Result<(), Stopped> {
        self.ready.clone().wait_for(|ready| *ready).await.map(|_| ()).map_err(|_| Stopped)
    }

    /// Locks one endpoint. Others can change meanwhile, so a burst of changes shares its disk writes and plans. They
    /// can move this endpoint's default route and egress link, which the holder must therefore leave alone.
    pub(super) async fn endpoint(&self, id: EndpointId) -> EndpointGuard<'_> {
        let own = {
            let mut all = lock(&self.endpoints);
            all.retain(|_, it| it.strong_count() > 0);
            let own = all.get(&id).and_then(Weak::upgrade).unwrap_or_default();
            all.insert(id, Arc::downgrade(&own));
            own
        };
        EndpointGuard { _endpoint: own.lock_owned().await, _shared: self.lock.read().await }
    }

    /// Locks all endpoints, for a change that depends on several of them.
    pub(super) async fn exclusive(&self) -> RwLockWriteGuard<'_, ()> {
        self.lock.write().await
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn only_changes_of_different_endpoints_run_concurrently() {
        let gate = ChangeGate::new(watch::channel(true).1);
        let try_lock = |number| gate.endpoint(EndpointId([number; 16])).now_or_never();
        let held = [try_lock(1).unwrap(), try_lock(2).unwrap()];
        assert!(try_lock(1).is_none() && gate.exclusive().now_or_never().is_none());
        drop(held);
        let all = gate.exclusive().now_or_never().unwrap();
        assert!(try_lock(3).is_none());
        drop(all);
        assert!(try_lock(1).is_some());
        assert_eq!(lock(&gate.endpoints).len(), 1);
    }
}
