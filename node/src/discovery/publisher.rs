//! Advertises this host's readers (containers that mount the read-only Docker socket), and shares its labelled
//! containers on the networks that have a reader on another host.
//!
//! Other hosts drop this host's rows soon after a restart, before Docker has listed its containers. The rows are
//! therefore saved in a file, and republished first thing after a restart. A row whose endpoint has ended in the
//! meantime has no effect.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use netdb::{Filter, Lifetime, NetDb, RowError, Stopped, Table, Watch};
use netnode_api::{
    doctor::Cause,
    files::{self, Fsync},
};
use netnode_docker::Listing;
use netnode_plan::{host::planner::Locals, records::NetworkId};
use tokio::{sync::watch, time::sleep};

use super::{
    read_networks,
    rows::{self, MAX_ROW_BYTES, Record},
};
use crate::{
    cluster::{
        StartError, network_lists,
        tables::{cluster_table, delete_if_present},
    },
    endpoints::Endpoints,
    runtime::{fallbacks::Fallback, state_dir::StateEntry, state_file::remove_file, tasks},
};

/// The interval at which failed writes are retried. The same check stops sharing containers with clients of the Docker
/// socket whose hosts have left the cluster.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

const SHARE: Fallback =
    Fallback::retried(Cause::Container, "share container labels with other hosts");
const ADVERTISE: Fallback =
    Fallback::retried(Cause::Container, "request container labels from other hosts");
const SAVE: Fallback = Fallback::note(
    Cause::Disk,
    "save the shared container labels",
    "proxies on other hosts lose their routes to this host for a moment when netnode restarts",
);

/// The values of this host's rows, by scope and container ID.
type Rows = BTreeMap<String, BTreeMap<String, String>>;

/// The state of the background task that shares this host's labelled containers with reverse proxies on other hosts.
pub(crate) struct Publisher {
    db: NetDb,
    readers: Table,
    reader_changes: Watch,
    file: PathBuf,
    /// The rows to publish, computed when Docker last provided a complete list of its containers.
    rows: Rows,
    saved: Rows,
    oversized: watch::Sender<BTreeSet<String>>,
}

impl Publisher {
    /// Republishes the container rows that were saved before the restart. Call this before restoring the endpoints,
    /// because that step drops every row that has not been rewritten since the restart.
    pub(crate) async fn restore(db: &NetDb, state_dir: &Path) -> Result<Self, StartError> {
        let (readers, file) = (
            cluster_table(db, network_lists::READERS).await?,
            state_dir.join(StateEntry::DockerShared),
        );
        let saved = fs::read(&file).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
        let saved: Rows = saved.unwrap_or_default();
        let publisher = Self {
            db: db.clone(),
            reader_changes: readers.watch().await?,
            readers,
            file,
            rows: saved.clone(),
            saved,
            oversized: watch::Sender::default(),
        };
        SHARE.check(publisher.write_rows().await);
        Ok(publisher)
    }

    pub(super) fn oversized(&self) -> watch::Receiver<BTreeSet<String>> {
        self.oversized.subscribe()
    }

    /// Runs until the node stops.
    pub(super) async fn run(
        &mut self,
        listing: &mut watch::Receiver<Listing>,
        endpoints: &Endpoints,
    ) -> Result<(), Stopped> {
        let mut local_state = endpoints.watch();
        loop {
            let lists = network_lists::read(&self.db, &self.readers).await?;
            let others = lists.iter().filter(|(node, _)| **node != self.db.id());
            let wanted: BTreeSet<NetworkId> = others.flat_map(|(_, list)| list).copied().collect();
            let locals = Arc::clone(&local_state.borrow_and_update().locals);
            let own = self.update_rows(&listing.borrow_and_update(), &locals, &wanted);
            let is_shared = SHARE.check(self.write_rows().await).is_some();
            if let Some(own) = &own {
                ADVERTISE.check(network_lists::write(&self.db, &self.readers, own).await);
            }
            self.save().await;
            let is_in_use = !lists.is_empty() || own.is_some_and(|own| !own.is_empty());
            let has_moved = local_state.wait_for(|state| !Arc::ptr_eq(&state.locals, &locals));
            tokio::select! {
                changed = listing.changed() => changed.map_err(|_| Stopped)?,
                event = self.reader_changes.next() => drop(event.ok_or(Stopped)?),
                changed = has_moved, if !wanted.is_empty() => drop(changed.map_err(|_| Stopped)?),
                () = sleep(CHECK_INTERVAL), if is_in_use || !is_shared => {}
            }
        }
    }

    /// Computes the rows that describe this host's labelled containers on the networks in `wanted`. Returns the
    /// networks that local containers watch through the read-only Docker socket, or `None` if Docker's container list
    /// is incomplete.
    fn update_rows(
        &mut self,
        listing: &Listing,
        locals: &Locals,
        wanted: &BTreeSet<NetworkId>,
    ) -> Option<BTreeSet<NetworkId>> {
        if !listing.is_complete() {
            self.rows.retain(|scope, _| scope.parse().is_ok_and(|id| wanted.contains(&id)));
            return None;
        }
        let on_wanted = locals.iter().filter(|(_, local)| wanted.contains(&local.network));
        let by_key: BTreeMap<_, _> =
            on_wanted.filter_map(|(id, it)| Some((it.key.as_ref()?, (*id, it.network)))).collect();
        let (mut rows, mut oversized) = (Rows::new(), BTreeSet::new());
        for (id, local) in listing.containers.iter().filter(|(_, it)| !it.is_copy) {
            let container = &local.description;
            let networks = listing.placement_of(local).networks.values();
            let endpoints = networks.filter_map(|on| by_key.get(on.endpoint_key.as_ref()?));
            let is_shared = container.is_up() && container.is_labelled() && !container.is_one_off();
            for &(endpoint, network) in endpoints.filter(|_| is_shared) {
                let value = serde_json::to_string(&Record { endpoint, container: &**container });
                if let Some(value) = value.ok().filter(|value| value.len() <= MAX_ROW_BYTES) {
                    rows.entry(network.to_string()).or_default().insert(id.clone(), value);
                } else {
                    oversized.insert(container.name.clone());
                }
            }
        }
        self.rows = rows;
        self.oversized.send_replace(oversized);
        Some(read_networks(listing))
    }

    /// Writes and deletes the rows that differ from the tables. One failure doesn't hold back the other rows.
    async fn write_rows(&self) -> Result<(), RowError> {
        let own = self.db.rows(Filter { owner: Some(self.db.id()), ..rows::filter() }).await?;
        if own.is_empty() && self.rows.is_empty() {
            return Ok(());
        }
        // Get this node's current generation, which changes at every restart. A row from an earlier generation must be
        // rewritten even if it is unchanged, or it expires.
        let generation = self.db.info().await?.node.member.generation;
        let mut changes = BTreeMap::<(&str, &[u8]), Option<&str>>::new();
        for (scope, rows) in &self.rows {
            changes
                .extend(rows.iter().map(|(id, value)| ((&**scope, id.as_bytes()), Some(&**value))));
        }
        for (scope, row) in &own {
            let key = (scope.as_str(), row.key());
            let wanted = changes.entry(key).or_default().map(str::as_bytes);
            if wanted == Some(row.value()) && row.version().writer.generation == generation {
                changes.remove(&key);
            }
        }
        let mut result = Ok(());
        for ((scope, id), value) in changes {
            let scope = self.db.network_unsynced(scope).await?;
            let Some(Ok(table)) = scope.map(|it| it.table(rows::TABLE, Lifetime::Owner)) else {
                continue;
            };
            result = result.and(match value {
                Some(value) => table.upsert(id, value.as_bytes().to_vec()).await.map(drop),
                None => delete_if_present(&table, id).await,
            });
        }
        result
    }

    async fn save(&mut self) {
        if self.saved == self.rows {
            return;
        }
        let (file, rows) = (self.file.clone(), self.rows.clone());
        let written = tasks::blocking(move || {
            if rows.is_empty() {
                remove_file(&file)?;
            } else {
                files::replace(&file, &serde_json::to_vec(&rows)?, Fsync::Never)?;
            }
            Ok::<_, std::io::Error>(rows)
        });
        if let Some(rows) = SAVE.check(written.await) {
            self.saved = rows;
        }
    }
}
