//! The task that follows rows, networks and sandboxes for the resolver.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use netdb::{CLUSTER_NETWORK, Event, Filter, NetDb, NodeId, Stopped, Table, Watch};
use netnode_plan::{
    catalog::{Catalog, Scope},
    dns::{Standing, lookup_order},
    planner::seen_as,
    records::{
        Aliases, ENDPOINT_ALIASES, ENDPOINTS, EndpointId, MAX_ALIAS_PARTS, NetworkId, RecordError,
    },
    tables::Change,
};
use tokio::{
    sync::{mpsc, oneshot, watch},
    time::{MissedTickBehavior, interval, sleep},
};

use super::{
    hostnames::Hostnames,
    listed::Listed,
    served::{Sandboxes, Served},
};
use crate::{endpoints::Shown, scopes};

/// Period of looks whether sandboxes are still there.
const PERIOD: Duration = Duration::from_secs(1);
/// Pause before a network's rows are waited for again after an error.
const REST: Duration = Duration::from_secs(1);
/// Networks in sync that the task has not heard of yet.
const MAX_SYNCED: usize = 64;

pub(super) struct Follower {
    pub(super) db: NetDb,
    pub(super) endpoints: Watch,
    pub(super) aliases: Watch,
    pub(super) services: Watch,
    pub(super) all_services: Table,
    pub(super) catalog: watch::Receiver<Arc<Catalog>>,
    pub(super) here: watch::Receiver<Arc<Shown>>,
    pub(super) listed: Arc<Listed>,
    pub(super) served: Served,
    pub(super) hostnames: Hostnames,
    /// The endpoints of this host as they were handled last.
    pub(super) taken: Option<Arc<Shown>>,
    /// Endpoints of this host: known before their rows, and on networks of this host alone there are no rows.
    pub(super) own: BTreeMap<EndpointId, NetworkId>,
    /// Hosts that packets don't get to, or don't come from: answers prefer others.
    pub(super) cut_off: BTreeSet<NodeId>,
    /// The sandboxes as they were served last.
    pub(super) settled: Sandboxes,
    /// Networks of this host's sandboxes, each with the task that waits for its rows.
    pub(super) syncing: BTreeMap<NetworkId, tokio::task::AbortHandle>,
    /// Requests to stop, answered when done.
    pub(super) stopping: mpsc::Receiver<oneshot::Sender<()>>,
}

impl Follower {
    /// Works until the node ends.
    pub(super) async fn run(mut self) {
        let mut tick = interval(PERIOD);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (tell, mut synced) = mpsc::channel(MAX_SYNCED);
        // Networks that are known at the start never show as a change.
        self.networks();
        loop {
            let went = tokio::select! {
                event = self.endpoints.next() => self.handle_event(event),
                event = self.aliases.next() => self.handle_event(event),
                event = self.services.next() => self.handle_event(event),
                changed = self.catalog.changed() => {
                    self.networks();
                    self.taken = None;
                    self.sandboxes(&tell, false).await;
                    changed.map_err(|_| Stopped)
                }
                changed = self.here.changed() => {
                    // It also changes with every report of the kernel and every row.
                    if self.is_news() {
                        self.sandboxes(&tell, false).await;
                    }
                    self.follow_cut_off().await.and(changed.map_err(|_| Stopped))
                }
                Some(network) = synced.recv() => self.take_all(network).await,
                Some(done) = self.stopping.recv() => {
                    self.served.hand_over().await;
                    // The asker may have given up.
                    let _ = done.send(());
                    Err(Stopped)
                }
                _ = tick.tick() => {
                    self.taken = None;
                    self.sandboxes(&tell, true).await;
                    Ok(())
                }
            };
            if went.is_err() {
                return;
            }
        }
    }

    /// Reads the rows again that are about other hosts out of reach, or within reach again.
    async fn follow_cut_off(&mut self) -> Result<(), Stopped> {
        let cut_off = self.here.borrow().paths.cut_off.clone();
        if cut_off == self.cut_off {
            return Ok(());
        }
        self.cut_off = cut_off;
        let synced: Vec<NetworkId> = self.listed.synced().borrow().iter().copied().collect();
        for network in synced {
            self.read_all(network).await?;
        }
        Ok(())
    }

    /// Reads all rows of a network that is in sync. Their events may still be on their way, and a name must not be denied
    /// that exists.
    async fn take_all(&mut self, network: NetworkId) -> Result<(), Stopped> {
        self.read_all(network).await?;
        self.listed.set_synced(network, true);
        Ok(())
    }

    async fn read_all(&self, network: NetworkId) -> Result<(), Stopped> {
        let Ok(scope) = scopes::name_of(network) else { return Ok(()) };
        let tables = [ENDPOINT_ALIASES, ENDPOINTS].map(scopes::in_all).into_iter().flatten();
        let tables = tables.map(|all| Filter { network: Some(scope.clone()), ..all });
        let filters: Vec<Filter> = tables.chain([self.all_services.filter(&[])]).collect();
        for filter in filters {
            for (scope, row) in self.db.rows(filter).await? {
                self.handle_change(Change::of_row(&scope, &row));
            }
        }
        Ok(())
    }

    fn handle_event(&self, event: Option<Event>) -> Result<(), Stopped> {
        self.handle_change(Change::of_event(&event.ok_or(Stopped)?));
        Ok(())
    }

    /// Rows that are not understood are logged by the tasks that carry them out.
    fn handle_change(&self, change: Option<(Change, Option<RecordError>)>) {
        match change {
            Some((Change::Endpoint(network, (node, id), row), _)) => {
                let state = |state| seen_as(&self.cut_off, node, state).into();
                let row = row.as_ref().map(|held| (&*held.record, state(held.state)));
                self.listed.change(|names| names.put_endpoint(network, node, id, row));
            }
            // Those of this host are known without their rows.
            Some((Change::Aliases(network, of @ ((node, _), _), row), _))
                if node != self.db.id() =>
            {
                self.listed
                    .change(|names| names.put_aliases(network, of, row.map(|row| row.record)));
            }
            Some((Change::Service(id, record), _)) => {
                self.listed.change(|names| names.put_service(id, record.as_ref()));
            }
            _ => {}
        }
    }

    fn networks(&mut self) {
        let catalog = self.catalog.borrow_and_update().clone();
        let here = self.here.borrow().clone();
        let used = |id| here.locals.values().any(|local| local.network == id);
        self.listed.handle_catalog(&catalog, used);
    }

    /// Serves the sandboxes of this host. With `look`, also checks those that have not changed. Endpoints that are as they
    /// were `taken` last have their names.
    async fn sandboxes(&mut self, synced: &mpsc::Sender<NetworkId>, look: bool) {
        let here = self.here.borrow_and_update().clone();
        let before = self.taken.take();
        let catalog = self.catalog.borrow().clone();
        let is_own =
            |network| catalog.get(network).is_some_and(|listed| listed.scope == Scope::Local);
        let mut attached: BTreeMap<&str, Vec<_>> = BTreeMap::new();
        let mut own = BTreeMap::new();
        let node = self.db.id();
        for (id, local) in here.locals.iter() {
            if !local.is_waiting() {
                let networks = attached.entry(&local.sandbox).or_default();
                networks.push((local.network, local.gw_priority));
            }
            own.insert(*id, local.network);
            if before.as_ref().is_some_and(|before| before.locals.get(id) == Some(local)) {
                continue;
            }
            let record = local.record(&[], 0);
            let row = Some((&record, Standing::Up));
            self.put_own_aliases(local.network, *id, &local.aliases);
            self.listed.change(|names| names.put_endpoint(local.network, node, *id, row));
        }
        for (id, network) in self.own.iter().filter(|(id, _)| !own.contains_key(id)) {
            self.listed.change(|names| names.put_endpoint(*network, node, *id, None));
            self.put_own_aliases(*network, *id, &Aliases::default());
        }
        self.own = own;
        let sandboxes: Sandboxes = attached
            .into_iter()
            .map(|(path, networks)| (path.to_owned(), lookup_order(networks, &catalog)))
            .collect();
        let networks: BTreeSet<NetworkId> = sandboxes.values().flatten().copied().collect();
        self.sync(&networks, is_own, synced);
        if look || sandboxes != self.settled {
            self.listed.set_hostnames(self.hostnames.of(&sandboxes, &here.locals, look).await);
            self.served.settle(&sandboxes).await;
            self.settled = sandboxes;
        }
        self.taken = Some(here);
    }

    fn put_own_aliases(&self, network: NetworkId, id: EndpointId, aliases: &Aliases) {
        let (place, mut rows) = ((self.db.id(), id), aliases.records());
        self.listed.change(|names| {
            for part in 0..MAX_ALIAS_PARTS {
                names.put_aliases(network, (place, part), rows.next().map(|(_, row)| row.into()));
            }
        });
    }

    /// Whether the endpoints of this host have changed since they were handled last.
    fn is_news(&mut self) -> bool {
        let here = self.here.borrow_and_update();
        self.taken.as_ref().is_none_or(|taken| taken.locals != here.locals)
    }

    /// Waits for the rows of networks that are new here.
    fn sync(
        &mut self,
        networks: &BTreeSet<NetworkId>,
        is_own: impl Fn(NetworkId) -> bool,
        synced: &mpsc::Sender<NetworkId>,
    ) {
        self.syncing.retain(|network, task| {
            let stays = networks.contains(network);
            if !stays {
                task.abort();
            }
            stays
        });
        let gone = |network: &NetworkId| !networks.contains(network);
        let gone: Vec<NetworkId> =
            self.listed.synced().borrow().iter().copied().filter(gone).collect();
        for network in gone {
            self.listed.set_synced(network, false);
        }
        for network in networks {
            if is_own(*network) {
                self.listed.set_synced(*network, true);
            } else if !self.syncing.contains_key(network) {
                let waiting = wait_synced(self.db.clone(), *network, synced.clone());
                self.syncing.insert(*network, tokio::spawn(waiting).abort_handle());
            }
        }
    }
}

/// Waits until this node holds what the others of a network hold, or finds that it is alone; and the same of the cluster,
/// whose rows are the services.
async fn wait_synced(db: NetDb, network: NetworkId, tell: mpsc::Sender<NetworkId>) {
    let is_synced = async |scope: &str| match db.network(scope).await {
        Ok(Some(scope)) => scope.wait_synced().await.is_ok(),
        _ => false,
    };
    loop {
        if is_synced(CLUSTER_NETWORK).await && is_synced(&network.to_string()).await {
            // The node is stopping.
            let _ = tell.send(network).await;
            return;
        }
        sleep(REST).await;
    }
}
