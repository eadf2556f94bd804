//! The single task that reads the network, service and endpoint tables. It decodes each row once, reports the
//! addresses, subnets and VNIs in use to the allocator, and publishes snapshots for all other tasks.
//!
//! Snapshots lag slightly behind the rows, and a little more while [many hosts fail or return](crate::cluster::bursts).
//! [`Tables::latest`] waits for them to catch up.

use std::{collections::BTreeMap, mem, sync::Arc};

use futures_util::{FutureExt, future::select_all};
use netdb::{Event, EventKind, Filter, Lifetime, Name, NetDb, NodeId, OwnerState, Stopped, Watch};
use netnode_plan::{
    numbers::spaces,
    records::{
        ENDPOINT_ALIASES, ENDPOINT_POLICIES, ENDPOINTS, INGRESS_HOSTS, INGRESS_PORTS, KEPT_RULES,
        MESH, NETWORKS, NetworkId, NetworkRecord, PEERS, POLICY_RULES, Pools, REMOVED_RULES,
        SERVICES,
    },
    stored_rules::StoredRules,
    tables::{
        self, RowChange,
        away::AwayPins,
        cache::{Output, TableCache},
        catalog::{Catalog, Listed, Scope},
        services::Services,
        survivors::{self, Answering},
    },
};
use tokio::{
    sync::{mpsc, oneshot, watch},
    time::Instant,
};

use crate::{
    cluster::{StartError, bursts::Burst, tables::cluster_filter},
    ipam::{Ipam, Role, SpaceName},
    runtime::{fallbacks::INVALID_ROW, tasks, watchdog::Heartbeat},
};

/// The tables that are watched once for the whole cluster. `NETWORK_TABLES` are watched separately for each network.
const CLUSTER_TABLES: [&str; 5] = [REMOVED_RULES, KEPT_RULES, POLICY_RULES, NETWORKS, SERVICES];
const NETWORK_TABLES: [&str; 7] =
    [PEERS, ENDPOINT_POLICIES, ENDPOINT_ALIASES, ENDPOINTS, INGRESS_HOSTS, INGRESS_PORTS, MESH];
/// Capacity of the task's request queue. Senders wait while it is full.
const MAX_REQUESTS: usize = 128;

/// A cloneable handle to the snapshots.
#[derive(Clone, Debug)]
pub(crate) struct Tables {
    pub(crate) catalog: watch::Receiver<Arc<Catalog>>,
    pub(crate) rules: watch::Receiver<Arc<StoredRules>>,
    pub(crate) services: watch::Receiver<Arc<Services>>,
    /// The rows of the networks that this node replicates, including rows of failed nodes.
    pub(crate) rows: watch::Receiver<Arc<tables::Tables>>,
    /// The rows exactly as replicated. In contrast, `rows` keeps the endpoints of a failed node in service while they
    /// answer probes. Receivers are notified only when a row changes whose node is not alive.
    pub(crate) replicated: watch::Receiver<Arc<tables::Tables>>,
    /// The pins of hosts that are away. A separate task maintains them, so [`Self::latest`] doesn't wait for them.
    pub(crate) away: watch::Receiver<Arc<AwayPins>>,
    /// The endpoints that still answer probes, and therefore stay in service if their node fails.
    pub(crate) answering: watch::Sender<Answering>,
    /// For each absent node that has been probed, the time since which its host has answered, or `None` if it is silent.
    pub(crate) running_since: watch::Sender<BTreeMap<NodeId, Option<Instant>>>,
    requests: mpsc::Sender<Request>,
}

/// A request to bring the snapshots up to date, optionally with a change to a host-local network.
#[derive(Debug)]
struct Request {
    own_network: Option<(NetworkId, Option<NetworkRecord>)>,
    done: oneshot::Sender<()>,
}

impl Tables {
    /// Loads the tables and spawns the task that watches them. On return, the allocator has been informed of
    /// all existing allocations.
    pub(super) async fn start(
        db: &NetDb,
        ipam: &Ipam,
        mut pools: watch::Receiver<Option<Pools>>,
        own_networks: &BTreeMap<NetworkId, NetworkRecord>,
        known_names: Vec<(NetworkId, Name)>,
    ) -> Result<Self, StartError> {
        let mut watches = Vec::new();
        for table in CLUSTER_TABLES {
            watches.push(db.watch(cluster_filter(table, Lifetime::Cluster, "")).await?);
        }
        for table in NETWORK_TABLES {
            let (table, lifetime) = (Some(Name::new(table)?), Some(Lifetime::Owner));
            let filter = Filter { table, lifetime, include_failed: true, ..Filter::default() };
            watches.push(db.watch(filter).await?);
        }
        let mut cache = TableCache::default();
        cache.handle_pools(*pools.borrow_and_update());
        for (id, record) in own_networks {
            cache.handle_own_network(*id, Some(record.clone()));
        }
        for (id, name) in known_names {
            cache.remember_network(id, name);
        }
        let (db, ipam) = (db.clone(), ipam.clone());
        let (catalog, rules, services, rows, replicated) = Default::default();
        let (probes, answering) = watch::channel(Answering::new());
        let mut reader = Reader {
            db,
            ipam,
            watches,
            cache,
            catalog,
            rules,
            services,
            rows,
            replicated,
            answering,
            has_doubtful_row: false,
            burst: Burst::default(),
        };
        reader.catch_up().await?;
        reader.publish().await?;
        let (requests, queue) = mpsc::channel(MAX_REQUESTS);
        let tables = Self {
            catalog: reader.catalog.subscribe(),
            rules: reader.rules.subscribe(),
            services: reader.services.subscribe(),
            rows: reader.rows.subscribe(),
            replicated: reader.replicated.subscribe(),
            away: super::away::start(&reader.db, reader.rows.subscribe()).await?,
            answering: probes,
            running_since: watch::Sender::default(),
            requests,
        };
        tasks::essential("the table reader", reader.run(queue, pools));
        Ok(tables)
    }

    /// Returns a snapshot that includes every row that the node has received so far.
    pub(crate) async fn latest(&self) -> Result<Arc<tables::Tables>, Stopped> {
        self.request(None).await?;
        Ok(self.rows.borrow().clone())
    }

    /// Adds a host-local network to the catalog, or removes it if `record` is `None`.
    pub(crate) async fn set_local_network(
        &self,
        id: NetworkId,
        record: Option<NetworkRecord>,
    ) -> Result<(), Stopped> {
        self.request(Some((id, record))).await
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

/// The state of the task that maintains the snapshots.
struct Reader {
    db: NetDb,
    ipam: Ipam,
    watches: Vec<Watch>,
    cache: TableCache,
    catalog: watch::Sender<Arc<Catalog>>,
    rules: watch::Sender<Arc<StoredRules>>,
    services: watch::Sender<Arc<Services>>,
    rows: watch::Sender<Arc<tables::Tables>>,
    replicated: watch::Sender<Arc<tables::Tables>>,
    answering: watch::Receiver<Answering>,
    /// Whether a row of a node that is not alive has changed since the last snapshot.
    has_doubtful_row: bool,
    burst: Burst,
}

impl Reader {
    /// Runs until the node stops.
    async fn run(
        mut self,
        mut queue: mpsc::Receiver<Request>,
        mut pools: watch::Receiver<Option<Pools>>,
    ) -> Result<(), Stopped> {
        let heartbeat = Heartbeat::register("the table reader");
        loop {
            let mut requests = Vec::new();
            tokio::select! {
                never = heartbeat.respond() => match never {},
                event = next_event(&mut self.watches) => {
                    let mut has_write = self.handle_event(&event.ok_or(Stopped)?);
                    // Handle all events that are already queued, so that one snapshot covers them. tokio's cooperative
                    // scheduling limits the length of this loop.
                    while let Some(event) = next_event(&mut self.watches).now_or_never().flatten() {
                        has_write |= self.handle_event(&event);
                    }
                    if !has_write {
                        continue;
                    }
                }
                () = self.burst.due() => {}
                Ok(()) = self.answering.changed() => {}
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
                // Ignore a send error, which only means that the requester was cancelled.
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

    /// Applies a row change, and returns whether more than the state of the row's owner has changed. An undecodable row is
    /// logged and treated as deleted.
    fn handle_event(&mut self, event: &Event) -> bool {
        let Some((entry, (change, error))) = event.kind.entry().zip(RowChange::of_event(event))
        else {
            return false;
        };
        if let Some(error) = error {
            INVALID_ROW.fail(format!("{error} (scope {})", event.network));
        }
        self.has_doubtful_row |= event.owner_state != OwnerState::Alive;
        self.cache.handle_row(change, entry.dot.writer.node);
        let is_write =
            !matches!(&event.kind, EventKind::Updated { old, new } if old.dot == new.dot);
        if !is_write {
            self.burst.add(entry.row.owner);
        }
        is_write
    }

    /// Reports changes to the allocator, and then publishes the snapshots. The order matters: callers release their
    /// reservation of an address as soon as a snapshot shows its row, so the allocator must already know that the
    /// address is in use.
    async fn publish(&mut self) -> Result<(), Stopped> {
        self.burst.mark_handled();
        for output in self.cache.take_outputs() {
            match output {
                Output::Open(id, listed) => self.open(id, &listed).await?,
                Output::Close(id, Listed { record, .. }) => {
                    for (space, _) in record.spaces(id) {
                        self.ipam.close(space, false).await?;
                    }
                }
                Output::Users(space, source, users) => {
                    self.ipam.change_users(space, source, users).await?;
                }
            }
        }
        let cache = &self.cache;
        publish_if_changed(&self.rules, cache.rules(), |is, was| is != was);
        publish_if_changed(&self.catalog, cache.catalog(), |is, was| {
            is.changes_since(was).next().is_some() || !is.rules_changed_since(was).is_empty()
        });
        publish_if_changed(&self.services, cache.services(), |is, was| {
            is.changes_since(was).next().is_some()
        });
        let rows = survivors::apply(cache.tables(), &self.answering.borrow_and_update());
        publish_if_changed(&self.rows, &rows, |is, was| is != was);
        // Wake the task that probes containers only if a row of a node that may be down has changed.
        self.replicated.send_if_modified(|last| {
            *last = Arc::new(cache.tables().clone());
            mem::take(&mut self.has_doubtful_row)
        });
        Ok(())
    }

    /// Opens a network's address spaces. Addresses of host-local networks are allocated without involving
    /// other nodes.
    async fn open(&self, network: NetworkId, listed: &Listed) -> Result<(), Stopped> {
        let role = match listed.scope {
            Scope::Cluster => Role::Member,
            Scope::Local => Role::Owner,
        };
        for (id, subnet) in listed.record.spaces(network) {
            let name = listed.record.name.clone();
            let what = SpaceName::Subnet { network, name, subnet: subnet.prefix };
            match spaces::addresses(subnet) {
                Ok(space) => self.ipam.open(id, &what, space, role).await?,
                Err(error) => tracing::warn!(%network, subnet = %subnet.prefix, "{error}"),
            }
        }
        Ok(())
    }
}

/// The next event of any of these watches. Cancel-safe.
pub(super) async fn next_event(watches: &mut [Watch]) -> Option<Event> {
    select_all(watches.iter_mut().map(|watch| Box::pin(watch.next()))).await.0
}

/// Publishes a snapshot if it differs from the last snapshot.
fn publish_if_changed<T: Clone>(
    last: &watch::Sender<Arc<T>>,
    now: &T,
    differs: impl Fn(&T, &T) -> bool,
) {
    if differs(now, &last.borrow()) {
        last.send_replace(Arc::new(now.clone()));
    }
}
