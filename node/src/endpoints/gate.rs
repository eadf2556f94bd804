//! Synchronises the API requests and background tasks that change endpoints.

use std::sync::Arc;

use netdb::Stopped;
use tokio::sync::{RwLock, RwLockReadGuard, RwLockWriteGuard, watch};

/// Delays changes until startup has restored the stored endpoints, and keeps endpoints consistent with their rows.
#[derive(Clone, Debug)]
pub(super) struct ChangeGate {
    ready: watch::Receiver<bool>,
    lock: Arc<RwLock<()>>,
}

impl ChangeGate {
    /// Creates a gate that opens when `ready` becomes true.
    pub(super) fn new(ready: watch::Receiver<bool>) -> Self {
        Self { ready, lock: Arc::default() }
    }

    pub(super) fn is_open(&self) -> bool {
        *self.ready.borrow()
    }

    /// Waits until the addresses and rows of the stored endpoints have been restored.
    pub(super) async fn wait_open(&self) -> Result<(), Stopped> {
        self.ready.clone().wait_for(|ready| *ready).await.map(|_| ()).map_err(|_| Stopped)
    }

    /// Takes the shared lock, for storing a new endpoint or withdrawing an endpoint. These operations can run
    /// concurrently.
    pub(super) async fn shared(&self) -> RwLockReadGuard<'_, ()> {
        self.lock.read().await
    }

    /// Takes the exclusive lock, which all other changes to both endpoints and their rows require.
    pub(super) async fn exclusive(&self) -> RwLockWriteGuard<'_, ()> {
        self.lock.write().await
    }
}
