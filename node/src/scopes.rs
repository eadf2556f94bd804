//! The scopes of networks: this node replicates a network's tables as long as something here needs their rows, and a short
//! while longer.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use netdb::{AttachError, Name, NameError, NetDb, Network, Stopped};
use netnode_plan::records::NetworkId;
use tokio::time::{sleep, timeout};

use crate::{ipam::Ipam, tables::Tables};

/// How long a scope is kept after the last need for it ended: the next endpoint may come soon.
const LINGER: Duration = Duration::from_secs(30);
/// How long the rows of a network are waited for. A node that is cut off goes on with what it has.
const SYNC: Duration = Duration::from_secs(20);

/// Why the rows of a network are not here.
#[derive(Debug, thiserror::Error)]
pub(crate) enum VisitError {
    #[error(transparent)]
    Name(#[from] NameError),
    #[error(transparent)]
    Scope(#[from] AttachError),
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

/// The scopes that are needed here. Clones share it.
#[derive(Clone, Debug)]
pub(crate) struct Scopes {
    db: NetDb,
    ipam: Ipam,
    tables: Tables,
    leases: Leases,
}

type Leases = Arc<Mutex<Counts>>;

#[derive(Debug, Default)]
struct Counts {
    leases: BTreeMap<NetworkId, usize>,
    /// Scopes that are left once nobody needs them.
    leaving: BTreeSet<NetworkId>,
}

/// Keeps a scope from being left until this is dropped.
#[derive(Debug)]
pub(crate) struct Lease {
    leases: Leases,
    network: NetworkId,
}

/// What a network's scope is called: its id, which never changes.
pub(crate) fn name_of(network: NetworkId) -> Result<Name, NameError> {
    Name::new(&network.to_string())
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
        *counts(&self.leases).leases.entry(network).or_default() += 1;
        Lease { leases: Arc::clone(&self.leases), network }
    }

    /// The scope of a network, if this node is in it.
    pub(crate) async fn get(&self, network: NetworkId) -> Result<Option<Network>, VisitError> {
        Ok(self.db.network(name_of(network)?.as_str()).await?)
    }

    /// Enters the scope of a network if need be, and waits for its rows. Addresses in ranges that came here from a node
    /// that is gone are known to be in use by those rows alone.
    pub(crate) async fn enter(&self, network: NetworkId) -> Result<(), VisitError> {
        self.db.ensure_attached(name_of(network)?.as_str()).await?;
        self.ipam.wait_allocating().await;
        self.wait_synced(network).await;
        self.tables.latest().await?;
        Ok(())
    }

    /// Waits for the rows of a network that this node takes part in.
    pub(crate) async fn wait_synced(&self, network: NetworkId) {
        if let Ok(Some(scope)) = self.get(network).await {
            let _ = timeout(SYNC, scope.wait_synced()).await;
        }
    }

    /// Does something with the rows of a network at hand. A node that is not in its scope enters it for that time only.
    pub(crate) async fn visit<T>(
        &self,
        network: NetworkId,
        work: impl Future<Output = T>,
    ) -> Result<T, VisitError> {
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

    /// Leaves a scope in a while, unless somebody needs it again.
    pub(crate) fn leave_later(&self, network: NetworkId) {
        if !counts(&self.leases).leaving.insert(network) {
            return;
        }
        let scopes = self.clone();
        tokio::spawn(async move {
            sleep(LINGER).await;
            while scopes.is_needed(network) {
                sleep(LINGER).await;
            }
            counts(&scopes.leases).leaving.remove(&network);
            scopes.leave_if_idle(network).await;
        });
    }

    /// Leaves a scope that nothing here needs.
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
        counts(&self.leases).leases.contains_key(&network)
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        let leases = &mut counts(&self.leases).leases;
        if let Some(count) = leases.get_mut(&self.network) {
            *count = count.saturating_sub(1);
            if *count == 0 {
                leases.remove(&self.network);
            }
        }
    }
}

/// Counts are right after a panic as well: each is changed by one step.
fn counts(leases: &Leases) -> MutexGuard<'_, Counts> {
    leases.lock().unwrap_or_else(PoisonError::into_inner)
}
