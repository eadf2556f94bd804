//! The task that keeps the DNS records and the per-sandbox servers in sync with the replicated tables and the
//! local endpoints.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    sync::Arc,
    time::Duration,
};

use netdb::{CLUSTER_NETWORK, NetDb, NodeId, Stopped};
use netnode_api::doctor::Cause;
use netnode_kernel::HostnameChanges;
use netnode_plan::{
    host::{
        dns::{OwnerStatus, lookup_order},
        links::HOST,
        planner::{Locals, State, seen_as},
    },
    records::{Aliases, EndpointId, MAX_ALIAS_PARTS, NetworkId},
    tables::{self, RowChange, away::AwayPins, catalog::Scope, services::Services},
};
use tokio::{
    sync::{mpsc, oneshot, watch},
    task,
};

use super::{
    hostnames::Hostnames,
    podman,
    servers::{Sandboxes, Servers},
    store::NameStore,
};
use crate::{
    dataplane::planning::EndpointsSnapshot,
    networks::tables::Tables,
    runtime::{
        fallbacks::Fallback,
        tasks,
        timers::{Retry, polls},
    },
};

/// Interval between checks of all sandboxes.
const SANDBOX_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The number of sandboxes whose DNS servers are checked in one batch. It is small, because starting the DNS server of
/// a new container has to wait for the current batch.
const SANDBOXES_PER_CHECK: usize = 16;
/// The delay before retrying, after an error, to wait for a network's tables to synchronise.
const SYNC_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Capacity of the channel that reports newly synced networks.
const SYNCED_QUEUE_LEN: usize = 64;

const WATCH_PODMAN: Fallback = Fallback::note(
    Cause::Container,
    "watch the files of Podman's resolver",
    "names on Podman's own networks resolve up to a second late. Raise the sysctls `fs.inotify.max_user_*`",
);
const READ_PODMAN: Fallback = Fallback::note(
    Cause::Container,
    "read the files of Podman's resolver",
    "a container that is also on one of Podman's own networks resolves the names of only one network",
);

pub(super) struct UpdateTask {
    pub(super) db: NetDb,
    pub(super) tables: Tables,
    pub(super) local_state: watch::Receiver<Arc<EndpointsSnapshot>>,
    pub(super) store: Arc<NameStore>,
    pub(super) servers: Servers,
    pub(super) hostname_changes: HostnameChanges,
    pub(super) hostnames: Hostnames,
    pub(super) podman: podman::Watcher,
    pub(super) last: LastInputs,
    /// The `host_access` endpoints that already worked at startup.
    pub(super) kept: Arc<BTreeSet<EndpointId>>,
    /// The networks of each sandbox.
    pub(super) sandboxes: Sandboxes,
    /// Networks of this host's sandboxes, each with the task that waits for its rows.
    pub(super) sync_tasks: BTreeMap<NetworkId, task::AbortHandle>,
    /// Shutdown requests, which are acknowledged once the sockets have been handed over.
    pub(super) stop_requests: mpsc::Receiver<oneshot::Sender<()>>,
}

/// The snapshots from which the current DNS records were built.
#[derive(Default)]
pub(super) struct LastInputs {
    rows: Arc<tables::Tables>,
    services: Arc<Services>,
    away: Arc<AwayPins>,
    locals: Arc<Locals>,
    /// Hosts with a broken data path in either direction. Responses prefer endpoints on other hosts.
    cut_off: BTreeSet<NodeId>,
    /// New `host_access` endpoints that are being set up. The host must not resolve names on their networks yet,
    /// because a connection would take the default route and hang.
    unready: BTreeSet<EndpointId>,
}

impl UpdateTask {
    /// Runs until the node stops.
    pub(super) async fn run(mut self) -> Result<(), Stopped> {
        let mut tick = polls(SANDBOX_CHECK_INTERVAL);
        let (synced_tx, mut synced) = mpsc::channel(SYNCED_QUEUE_LEN);
        let mut unchecked = Vec::new();
        self.apply_table_changes();
        loop {
            let tables = &mut self.tables;
            tokio::select! {
                changed = tables.rows.changed() => changed.map(|()| self.apply_table_changes()),
                changed = tables.services.changed() => changed.map(|()| self.apply_table_changes()),
                changed = tables.away.changed() => changed.map(|()| self.apply_table_changes()),
                changed = tables.catalog.changed() => {
                    self.apply_table_changes();
                    self.update_sandboxes(&synced_tx, true).await;
                    changed
                }
                changed = self.local_state.changed() => {
                    self.update_unreachable_hosts();
                    self.update_sandboxes(&synced_tx, false).await;
                    changed
                }
                Some(network) = synced.recv() => {
                    // Apply the newest rows first, so that an existing name never gets NXDOMAIN.
                    self.tables.latest().await?;
                    self.apply_table_changes();
                    self.store.set_synced(network, true);
                    Ok(())
                }
                () = self.podman.changed() => {
                    self.update_podman_networks().await;
                    Ok(())
                }
                Some(done) = self.stop_requests.recv() => {
                    self.servers.hand_over().await;
                    // The caller may have timed out.
                    let _ = done.send(());
                    return Ok(());
                }
                _ = tick.tick(), if unchecked.is_empty() => {
                    self.update_sandboxes(&synced_tx, false).await;
                    self.check_names().await;
                    unchecked = self.servers.start_check(&self.sandboxes);
                    Ok(())
                }
                // Check the next batch of sandboxes. The rule that redirects port 53 to a sandbox's DNS server may have
                // been removed, or a container that occupied the DNS port may have released it.
                () = std::future::ready(()), if !unchecked.is_empty() => {
                    let batch = unchecked.drain(unchecked.len().saturating_sub(SANDBOXES_PER_CHECK)..);
                    self.servers.reconcile(&self.sandboxes, &batch.collect()).await;
                    // Healthy servers are checked without waiting, so let other tasks run.
                    task::yield_now().await;
                    Ok(())
                }
            }
            .map_err(|_| Stopped)?;
            let synced = self.store.synced();
            self.store.arrivals.update(&self.last.locals, &self.local_state, &synced.borrow());
        }
    }

    /// Applies the networks, services, rows and pins that changed since the last snapshots.
    fn apply_table_changes(&mut self) {
        let (catalog, locals) =
            (self.tables.catalog.borrow().clone(), self.local_state.borrow().locals.clone());
        self.store.handle_catalog(&catalog, |id| locals.values().any(|local| local.network == id));
        let services = self.tables.services.borrow_and_update().clone();
        let before = mem::replace(&mut self.last.services, Arc::clone(&services));
        for (id, _, now) in services.changes_since(&before) {
            self.store.update_zones(|names| names.put_service(id, now.map(|now| &now.record)));
        }
        // Read the pins before the rows, because a pin ends once its container has a row.
        let away = self.tables.away.borrow_and_update().clone();
        let rows = self.tables.rows.borrow_and_update().clone();
        let before = mem::replace(&mut self.last.rows, Arc::clone(&rows));
        rows.changes_since(&before).into_iter().for_each(|change| self.handle_change(change));
        let before = mem::replace(&mut self.last.away, Arc::clone(&away));
        if !Arc::ptr_eq(&before, &away) {
            self.store.update_zones(|names| names.replace_pins(&before, &away));
        }
    }

    /// Updates the DNS records of hosts that have become unreachable or reachable again, so that responses prefer
    /// endpoints on reachable hosts.
    fn update_unreachable_hosts(&mut self) {
        let cut_off = self.local_state.borrow().paths.cut_off.clone();
        let changed = &mem::replace(&mut self.last.cut_off, cut_off) ^ &self.last.cut_off;
        if changed.is_empty() {
            return;
        }
        for change in self.last.rows.changes_since(&tables::Tables::default()) {
            if matches!(&change, RowChange::Endpoint(_, (node, _), _) if changed.contains(node)) {
                self.handle_change(change);
            }
        }
    }

    /// Applies a row of another host. Local rows are ignored, because local endpoints are known before their
    /// rows exist, and host-local networks have no rows.
    fn handle_change(&self, change: RowChange) {
        match change {
            RowChange::Endpoint(network, (node, id), row) if node != self.db.id() => {
                let state = |state| seen_as(&self.last.cut_off, node, state).into();
                let row = row.as_ref().map(|held| (&held.record, state(held.state)));
                self.store.update_zones(|names| names.put_endpoint(network, node, id, row));
            }
            RowChange::Aliases(network, of @ ((node, _), _), row) if node != self.db.id() => {
                let row = row.map(|row| row.record);
                self.store.update_zones(|names| names.put_aliases(network, of, row));
            }
            _ => {}
        }
    }

    /// Updates the servers of sandboxes whose endpoints changed. With `all`, also recomputes the lookup order
    /// and the egress rules of every other sandbox.
    async fn update_sandboxes(&mut self, synced: &mpsc::Sender<NetworkId>, all: bool) {
        let now = self.local_state.borrow().clone();
        let before = mem::replace(&mut self.last.locals, Arc::clone(&now.locals));
        let mut paths = self.update_local_names(&now.locals, &before);
        let unready = &mut self.last.unready;
        paths.extend((!unready.is_empty()).then(|| HOST.to_owned()));
        unready.retain(|id| !now.settled && now.states.get(id) != Some(&State::Ready));
        if all {
            paths.extend(self.sandboxes.keys().cloned());
        }
        if paths.is_empty() {
            return;
        }
        let endpoints = now.locals.filtered(|id, local| {
            paths.contains(&local.netns) && !local.is_waiting() && !unready.contains(id)
        });
        self.store.set_containers(&paths, &endpoints);
        let mut attached: BTreeMap<&str, Vec<_>> = BTreeMap::new();
        for local in endpoints.values() {
            attached.entry(&local.netns).or_default().push((local.network, local.gw_priority));
        }
        let catalog = self.tables.catalog.borrow().clone();
        let new_limits = self.store.policies.update(&paths, &endpoints, &catalog);
        paths.retain(|path| match attached.remove(path.as_str()) {
            Some(networks) => {
                let networks = lookup_order(networks, &catalog);
                self.sandboxes.insert(path.clone(), networks.clone()) != Some(networks)
            }
            None => self.sandboxes.remove(path).is_some(),
        });
        let mut networks = BTreeSet::new();
        networks.extend(self.sandboxes.values().flatten().copied());
        let is_own = |id| catalog.get(id).is_some_and(|entry| entry.scope == Scope::Local);
        self.update_sync_tasks(&networks, is_own, synced);
        let named = self.hostnames.read(&self.sandboxes, &endpoints).await;
        self.store.set_hostnames(&paths, named);
        paths.extend(new_limits);
        self.servers.reconcile(&self.sandboxes, &paths).await;
        if endpoints.values().any(|local| podman::container_id(local).is_some()) {
            self.update_podman_networks().await;
        }
    }

    /// Rereads Podman's own networks, if Podman has containers on netnode's networks.
    async fn update_podman_networks(&mut self) {
        if self.store.has_podman_containers() {
            WATCH_PODMAN.check(self.podman.arm());
            let networks = READ_PODMAN.check(tasks::blocking(podman::read_networks).await);
            self.store.set_podman_networks(networks.unwrap_or_default());
            self.servers.update_podman_redirects().await;
        }
    }

    /// Rereads the sandboxes' host names if they may have changed, and the names on Podman's networks.
    async fn check_names(&mut self) {
        if self.hostname_changes.take_changed() {
            let named = self.hostnames.read(&self.sandboxes, &self.last.locals).await;
            self.store.set_hostnames(self.sandboxes.keys(), named);
        }
        self.update_podman_networks().await;
    }

    /// Updates the records of local endpoints that changed, and returns their sandboxes.
    fn update_local_names(&mut self, locals: &Locals, before: &Locals) -> BTreeSet<String> {
        let (node, mut paths) = (self.db.id(), BTreeSet::new());
        for (id, was, is) in locals.differences(before) {
            paths.extend(was.iter().chain(&is).map(|local| local.netns.clone()));
            if let Some(local) = is {
                if was.is_none() && local.is_host_access() && !self.kept.contains(id) {
                    self.last.unready.insert(*id);
                }
                let record = Arc::new(local.record(&[], 0));
                let row = Some((&record, OwnerStatus::Up));
                self.update_local_aliases(local.network, *id, &local.aliases);
                self.store.update_zones(|names| names.put_endpoint(local.network, node, *id, row));
            } else if let Some(gone) = was {
                self.store.update_zones(|names| names.put_endpoint(gone.network, node, *id, None));
                self.update_local_aliases(gone.network, *id, &Aliases::default());
            }
        }
        paths
    }

    fn update_local_aliases(&self, network: NetworkId, id: EndpointId, aliases: &Aliases) {
        let (place, mut rows) = ((self.db.id(), id), aliases.records());
        self.store.update_zones(|names| {
            for part in 0..MAX_ALIAS_PARTS {
                names.put_aliases(network, (place, part), rows.next().map(|(_, row)| row.into()));
            }
        });
    }

    /// Starts waiting for newly used networks to sync, and stops tracking unused networks.
    fn update_sync_tasks(
        &mut self,
        networks: &BTreeSet<NetworkId>,
        is_own: impl Fn(NetworkId) -> bool,
        synced: &mpsc::Sender<NetworkId>,
    ) {
        self.sync_tasks.retain(|network, task| {
            let stays = networks.contains(network);
            if !stays {
                task.abort();
            }
            stays
        });
        let gone = &*self.store.synced().borrow() - networks;
        for network in gone {
            self.store.set_synced(network, false);
        }
        for network in networks {
            if is_own(*network) {
                self.store.set_synced(*network, true);
            } else if !self.sync_tasks.contains_key(network) {
                let waiting = wait_synced(self.db.clone(), *network, synced.clone());
                let task = tasks::job("the wait for DNS records", waiting);
                self.sync_tasks.insert(*network, task.abort_handle());
            }
        }
    }
}

/// Sends the network's ID on `synced_tx` once both the network's tables and the cluster-wide tables, which hold the
/// services, are synchronised. Tables that no other host shares count as synchronised.
async fn wait_synced(db: NetDb, network: NetworkId, synced_tx: mpsc::Sender<NetworkId>) {
    let is_synced = async |scope: &str| match db.network_unsynced(scope).await {
        Ok(Some(scope)) => scope.wait_synced().await.is_ok(),
        _ => false,
    };
    let mut retry = Retry::every(SYNC_RETRY_DELAY);
    while retry.next().await
        && !(is_synced(CLUSTER_NETWORK).await && is_synced(&network.to_string()).await)
    {}
    // An error means that the node is stopping.
    let _ = synced_tx.send(network).await;
}
