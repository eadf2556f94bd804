//! The one task that reads the tables of networks, services and endpoints. It decodes each row once, tells the allocator
//! which numbers are in use, and publishes snapshots for everybody else.
//!
//! Snapshots follow the rows a moment later: [`Tables::latest`] waits for that.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
};

use futures_util::{FutureExt, future::select_all};
use netdb::{
    CLUSTER_NETWORK, Event, Filter, Lifetime, Name, NameError, NetDb, Stopped, Watch, WatchError,
};
use netnode_plan::{
    numbers::spaces::{self, SpaceId},
    records::{
        ENDPOINT_ALIASES, ENDPOINTS, INGRESS_HOSTS, INGRESS_PORTS, MESH, NETWORKS, NetworkId,
        NetworkRecord, PEERS, Pools, SERVICES,
    },
    tables::{
        self, RowChange,
        cache::{Output, TableCache},
        catalog::{Catalog, Listed, Scope},
        services::Services,
    },
};
use tokio::sync::{mpsc, oneshot, watch};

use crate::ipam::{Ipam, Role, What};

/// The tables of the cluster network that are read, and those that nodes own in every other.
const OF_CLUSTER: [&str; 2] = [NETWORKS, SERVICES];
const OF_NETWORKS: [&str; 6] =
    [PEERS, ENDPOINT_ALIASES, ENDPOINTS, INGRESS_HOSTS, INGRESS_PORTS, MESH];
/// Requests that wait for the task. Senders wait when it is full.
const MAX_REQUESTS: usize = 128;
/// Names of removed networks that are remembered; any one of them goes for one more.
const MAX_REMOVED: usize = 1024;

/// Why the tables can't be read.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StartError {
    #[error(transparent)]
    Name(#[from] NameError),
    #[error(transparent)]
    Watch(#[from] WatchError),
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

/// The snapshots. Clones share them.
#[derive(Clone, Debug)]
pub(crate) struct Tables {
    pub(crate) catalog: watch::Receiver<Arc<Catalog>>,
    pub(crate) services: watch::Receiver<Arc<Services>>,
    /// The rows of the networks that this node takes part in, those of failed nodes among them.
    pub(crate) rows: watch::Receiver<Arc<tables::Tables>>,
    requests: mpsc::Sender<Request>,
    removed: RemovedNames,
}

/// Answered when the snapshots have all rows that the node had before, and this change of a network of this host alone.
#[derive(Debug)]
struct Request {
    own_network: Option<(NetworkId, Option<NetworkRecord>)>,
    done: oneshot::Sender<()>,
}

impl Tables {
    /// Reads the tables, then follows them until the node stops. When this returns, the allocator knows the numbers in use.
    pub(crate) async fn start(
        db: &NetDb,
        ipam: &Ipam,
        mut pools: watch::Receiver<Option<Pools>>,
        own_networks: &BTreeMap<NetworkId, NetworkRecord>,
    ) -> Result<Self, StartError> {
        let mut watches = Vec::new();
        for table in OF_CLUSTER {
            let (network, table) = (Some(Name::new(CLUSTER_NETWORK)?), Some(Name::new(table)?));
            let lifetime = Some(Lifetime::Cluster);
            watches.push(db.watch(Filter { network, table, lifetime, ..Filter::default() }).await?);
        }
        for table in OF_NETWORKS {
            let (table, lifetime) = (Some(Name::new(table)?), Some(Lifetime::Owner));
            let filter = Filter { table, lifetime, include_failed: true, ..Filter::default() };
            watches.push(db.watch(filter).await?);
        }
        let mut cache = TableCache::default();
        cache.handle_pools(*pools.borrow_and_update());
        for (id, record) in own_networks {
            cache.handle_own_network(*id, Some(record.clone()));
        }
        let (db, ipam, removed) = (db.clone(), ipam.clone(), RemovedNames::default());
        let (catalog, services, rows) = Default::default();
        let mut reader = Reader { db, ipam, watches, cache, removed, catalog, services, rows };
        reader.catch_up().await?;
        reader.publish().await?;
        let (requests, queue) = mpsc::channel(MAX_REQUESTS);
        let tables = Self {
            catalog: reader.catalog.subscribe(),
            services: reader.services.subscribe(),
            rows: reader.rows.subscribe(),
            requests,
            removed: reader.removed.clone(),
        };
        tokio::spawn(reader.run(queue, pools));
        Ok(tables)
    }

    /// The rows of networks, with every row that the node has by now.
    pub(crate) async fn latest(&self) -> Result<Arc<tables::Tables>, Stopped> {
        self.request(None).await?;
        Ok(self.rows.borrow().clone())
    }

    /// Puts a network of this host alone into the catalog; `None` takes it out.
    pub(crate) async fn put_own_network(
        &self,
        id: NetworkId,
        record: Option<NetworkRecord>,
    ) -> Result<(), Stopped> {
        self.request(Some((id, record))).await
    }

    /// The name that a network had which was removed since this node's start.
    pub(crate) fn name_of_removed(&self, network: NetworkId) -> Option<Name> {
        self.removed.name(network)
    }

    async fn request(
        &self,
        own_network: Option<(NetworkId, Option<NetworkRecord>)>,
    ) -> Result<(), Stopped> {
        let (done, is_done) = oneshot::channel();
        self.requests.send(Request { own_network, done }).await.map_err(|_| Stopped)?;
        is_done.await.map_err(|_| Stopped)
    }
}

/// The task.
struct Reader {
    db: NetDb,
    ipam: Ipam,
    watches: Vec<Watch>,
    cache: TableCache,
    removed: RemovedNames,
    catalog: watch::Sender<Arc<Catalog>>,
    services: watch::Sender<Arc<Services>>,
    rows: watch::Sender<Arc<tables::Tables>>,
}

impl Reader {
    /// Works until the node stops.
    async fn run(
        mut self,
        mut queue: mpsc::Receiver<Request>,
        mut pools: watch::Receiver<Option<Pools>>,
    ) -> Result<(), Stopped> {
        loop {
            let mut requests = Vec::new();
            tokio::select! {
                event = next(&mut self.watches) => {
                    self.handle_event(&event.ok_or(Stopped)?);
                    // Events that came together are published together. After many of them tokio lets other tasks go on.
                    while let Some(event) = next(&mut self.watches).now_or_never().flatten() {
                        self.handle_event(&event);
                    }
                }
                Ok(()) = pools.changed() => self.cache.handle_pools(*pools.borrow_and_update()),
                count = queue.recv_many(&mut requests, MAX_REQUESTS) => {
                    if count == 0 {
                        return Ok(());
                    }
                    self.catch_up().await?;
                }
            }
            for (id, record) in requests.iter_mut().filter_map(|it| it.own_network.take()) {
                self.cache.handle_own_network(id, record);
            }
            self.publish().await?;
            for request in requests {
                // The asker may be gone.
                let _ = request.done.send(());
            }
        }
    }

    async fn catch_up(&mut self) -> Result<(), Stopped> {
        for event in self.db.catch_up(&mut self.watches).await? {
            self.handle_event(&event);
        }
        Ok(())
    }

    /// A row that is not understood is logged, and counts as gone.
    fn handle_event(&mut self, event: &Event) {
        let Some((entry, (change, error))) = event.kind.entry().zip(RowChange::of_event(event))
        else {
            return;
        };
        if let Some(error) = error {
            tracing::warn!(scope = %event.network, "ignoring an invalid table row: {error}");
        }
        self.cache.handle_row(change, entry.dot.writer.node);
    }

    /// The allocator comes first: a number is given back to it once its row shows.
    async fn publish(&mut self) -> Result<(), Stopped> {
        for output in self.cache.take_outputs() {
            match output {
                Output::Open(id, listed) => self.open(id, &listed).await?,
                Output::Close(id, Listed { record, .. }) => {
                    for (place, _) in (0..).zip(&record.subnets) {
                        self.ipam.close(SpaceId::Subnet(id, place), false).await?;
                    }
                    self.removed.note(id, record.name);
                }
                Output::Users(space, source, users) => {
                    self.ipam.change_users(space, source, users).await?;
                }
            }
        }
        let cache = &self.cache;
        replace(&self.catalog, cache.catalog(), |is, was| is.changes_since(was).next().is_some());
        replace(&self.services, cache.services(), |is, was| is.changes_since(was).next().is_some());
        replace(&self.rows, cache.tables(), |is, was| is != was);
        Ok(())
    }

    /// Opens a network's spaces of addresses. Those of this host's own networks it gives without asking others.
    async fn open(&self, network: NetworkId, listed: &Listed) -> Result<(), Stopped> {
        let role = match listed.scope {
            Scope::Cluster => Role::Member,
            Scope::Local => Role::Owner,
        };
        for (place, subnet) in (0..).zip(&listed.record.subnets) {
            let name = listed.record.name.clone();
            let what = What::Subnet { network, name, subnet: subnet.prefix };
            match spaces::addresses(subnet) {
                Ok(space) => {
                    self.ipam.open(SpaceId::Subnet(network, place), &what, space, role).await?;
                }
                Err(error) => tracing::warn!(%network, subnet = %subnet.prefix, "{error}"),
            }
        }
        Ok(())
    }
}

/// The next event of any of these watches. Cancel-safe.
async fn next(watches: &mut [Watch]) -> Option<Event> {
    select_all(watches.iter_mut().map(|watch| Box::pin(watch.next()))).await.0
}

/// Publishes a snapshot, unless it is the same as the last.
fn replace<T: Clone>(last: &watch::Sender<Arc<T>>, now: &T, differs: impl Fn(&T, &T) -> bool) {
    let is_new = differs(now, &last.borrow());
    if is_new {
        last.send_replace(Arc::new(now.clone()));
    }
}

/// The names that removed networks had, for people whose containers are still on them. Clones share it.
#[derive(Clone, Debug, Default)]
struct RemovedNames(Arc<Mutex<BTreeMap<NetworkId, Name>>>);

impl RemovedNames {
    fn note(&self, network: NetworkId, name: Name) {
        let mut names = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if names.len() >= MAX_REMOVED {
            names.pop_first();
        }
        names.insert(network, name);
    }

    fn name(&self, network: NetworkId) -> Option<Name> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).get(&network).cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_of_removed_networks_are_remembered_up_to_a_limit() {
        let removed = RemovedNames::default();
        let id = |number: usize| NetworkId((number as u128).to_be_bytes());
        (0..=MAX_REMOVED).for_each(|number| removed.note(id(number), Name::new("web").unwrap()));
        assert_eq!(removed.name(id(0)), None);
        assert!((1..=MAX_REMOVED).all(|number| removed.name(id(number)).is_some()));
    }
}
