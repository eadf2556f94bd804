//! Manages this node's membership of gossip scopes. A network's tables are replicated while any local
//! component holds a lease on them, and for a short time afterwards.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
    time::Duration,
};

use netdb::{AttachError, Name, NameError, NetDb, Network, Stopped};
use netnode_plan::records::NetworkId;
use netnode_runtime::lock;
use tokio::time::{sleep, timeout};

use crate::{ipam::Ipam, networks::tables::Tables, runtime::tasks};

/// How long an unused scope is kept, in case another endpoint is attached soon.
const LEAVE_DELAY: Duration = Duration::from_secs(30);
/// How long to wait for a network's rows. An isolated node then continues with its local rows.
const SYNC_TIMEOUT: Duration = Duration::from_secs(20);

/// An error from joining a network's scope.
#[derive(Debug, thiserror::Error)]
pub(crate) enum JoinScopeError {
    #[error(transparent)]
    Name(#[from] NameError),
    #[error(transparent)]
    Scope(#[from] AttachError),
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

/// Tracks which scopes are in use on this host. Clones share the same state.
#[derive(Clone, Debug)]
pub(crate) struct Scopes {
    db: NetDb,
    ipam: Ipam,
    tables: Tables,
    leases: Leases,
}

type Leases = Arc<Mutex<LeaseCounts>>;

#[derive(Debug, Default)]
struct LeaseCounts {
    leases: BTreeMap<NetworkId, usize>,
    /// The scopes to leave once they have no leases.
    leaving: BTreeSet<NetworkId>,
}

/// A guard that keeps this node in a network's gossip scope until the guard is dropped.
#[derive(Debug)]
pub(crate) struct Lease {
    leases: Leases,
    network: NetworkId,
}

/// Returns the name of a network's scope, which is the network's immutable ID.
pub(crate) fn name_of(network: NetworkId) -> Result<Name, NameError> {
    Name::new(&network.to_string())
}

/// Joins a scope if necessary, even if the disk is full. The node saves its membership later. A crash before that loses
/// nothing, because the daemon joins the scopes of its saved endpoints at every start.
pub(crate) async fn attach(db: &NetDb, scope: &Name) -> Result<Network, AttachError> {
    match db.attach_unsynced(scope.as_str()).await {
        Err(error @ AttachError::NotDurable(_)) => {
            db.network_unsynced(scope.as_str()).await?.ok_or(error)
        }
        attached => attached,
    }
}

impl Scopes {
    pub(crate) fn new(db: &NetDb, ipam: &Ipam, tables: &Tables) -> Self {
        Self {
            db: db.clone(),
            ipam: ipam.clone(),
            tables: tables.clone(),
            leases: Leases::default(),
        }
    }

    pub(crate) fn lease(&self, network: NetworkId) -> Lease {
        *lock(&self.leases).leases.entry(network).or_default() += 1;
        Lease { leases: Arc::clone(&self.leases), network }
    }

    /// Returns a network's gossip scope, if this node has joined it.
    pub(crate) async fn get(&self, network: NetworkId) -> Result<Option<Network>, JoinScopeError> {
        Ok(self.db.network_unsynced(name_of(network)?.as_str()).await?)
    }

    /// Joins a network's gossip scope if necessary, and waits for its rows. The allocator needs these rows to know
    /// which addresses are in use in ranges that it took over from a lost node.
    pub(crate) async fn enter(&self, network: NetworkId) -> Result<(), JoinScopeError> {
        attach(&self.db, &name_of(network)?).await?;
        self.ipam.wait_allocating().await;
        self.wait_synced(network).await;
        self.tables.latest().await?;
        Ok(())
    }

    /// Waits, with a timeout, until a network's rows are in sync. Returns immediately if this node has not
    /// joined its scope.
    pub(crate) async fn wait_synced(&self, network: NetworkId) {
        if let Ok(Some(scope)) = self.get(network).await {
            let _ = timeout(SYNC_TIMEOUT, scope.wait_synced()).await;
        }
    }

    /// Runs `work` while the network's rows are available, joining its scope temporarily if necessary.
    pub(crate) async fn visit<T>(
        &self,
        network: NetworkId,
        work: impl Future<Output = T>,
    ) -> Result<T, JoinScopeError> {
        let lease = self.lease(network);
        let was_here = self.get(network).await?.is_some();
        self.enter(network).await?;
        let done = work.await;
        drop(lease);
        if !was_here {
            if self.is_needed(network) {
                self.leave_later(network);
            } else {
                self.leave_if_idle(network).await;
            }
        }
        Ok(done)
    }

    /// Leaves a scope after a delay, once it has no leases.
    pub(crate) fn leave_later(&self, network: NetworkId) {
        if !lock(&self.leases).leaving.insert(network) {
            return;
        }
        let scopes = self.clone();
        tasks::job("the departure from a network", async move {
            sleep(LEAVE_DELAY).await;
            while scopes.is_needed(network) {
                sleep(LEAVE_DELAY).await;
            }
            lock(&scopes.leases).leaving.remove(&network);
            scopes.leave_if_idle(network).await;
        });
    }

    /// Leaves a scope immediately if it has no leases.
    pub(crate) async fn leave_if_idle(&self, network: NetworkId) {
        if self.is_needed(network) {
            return;
        }
        if let Ok(Some(scope)) = self.get(network).await
            && let Err(error) = scope.detach().await
        {
            tracing::warn!(%network, "failed to leave the network's gossip scope: {error}");
        }
    }

    fn is_needed(&self, network: NetworkId) -> bool {
        lock(&self.leases).leases.contains_key(&network)
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        let leases = &mut lock(&self.leases).leases;
        if let Some(count) = leases.get_mut(&self.network) {
            *count = count.saturating_sub(1);
            if *count == 0 {
                leases.remove(&self.network);
            }
        }
    }
}
