//! Builds the container list that each client of the read-only Docker API sees, from this host's containers and those
//! that other hosts have shared.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, SystemTime},
};

use futures_util::FutureExt;
use ipnet::IpNet;
use netdb::{NetDb, NodeId, OwnerState, Stopped, Watch};
use netnode_docker::{
    Listing,
    discovery::{Attachment, Container, Placement, View},
};
use netnode_plan::{host::planner::seen_as, records::NetworkId};
use tokio::{
    sync::watch,
    time::{Instant, sleep_until},
};

use super::{
    Snapshot, cluster_network,
    forwards::Forwarder,
    read_networks,
    rows::{self, Record, RemoteRows},
};
use crate::{
    cluster::{StartError, members::host_name},
    endpoints::Endpoints,
    networks::tables::Tables,
};

/// After the daemon starts, how long requests from an already running proxy are delayed while the container lists of
/// other hosts arrive.
const SYNC_TIMEOUT: Duration = Duration::from_secs(10);
const SYNC_POLL_INTERVAL: Duration = Duration::from_millis(100);

type Channels = (
    watch::Receiver<Listing>,
    watch::Sender<BTreeSet<String>>,
    watch::Sender<Option<Arc<Snapshot>>>,
);

/// The state of the background task that builds the container list for each client of the read-only Docker API.
pub(super) struct Viewer {
    db: NetDb,
    tables: Tables,
    endpoints: Endpoints,
    listing: watch::Receiver<Listing>,
    snapshot: watch::Sender<Option<Arc<Snapshot>>>,
    row_changes: Watch,
    rows: RemoteRows,
    forwarder: Forwarder,
    /// The time at which the daemon started. Reset to `None` once the container lists of other hosts have arrived.
    started: Option<(Instant, SystemTime)>,
}

/// The data from which the container lists of all clients are built in one update.
struct Inputs<'a> {
    listing: &'a Listing,
    names: BTreeMap<NodeId, Arc<str>>,
    cut_off: &'a BTreeSet<NodeId>,
}

impl Viewer {
    pub(super) async fn new(
        db: &NetDb,
        tables: &Tables,
        endpoints: &Endpoints,
        (listing, followers, snapshot): Channels,
    ) -> Result<Self, StartError> {
        Ok(Self {
            db: db.clone(),
            tables: tables.clone(),
            endpoints: endpoints.clone(),
            listing,
            snapshot,
            row_changes: db.watch(rows::filter()).await?,
            rows: RemoteRows::default(),
            forwarder: Forwarder::new(endpoints, followers),
            started: Some((Instant::now(), SystemTime::now())),
        })
    }

    /// Runs until the node stops.
    pub(super) async fn run(&mut self) -> Result<(), Stopped> {
        let mut local_state = self.endpoints.watch();
        loop {
            let listing = self.listing.borrow_and_update().clone();
            let cut_off = local_state.borrow_and_update().paths.cut_off.clone();
            let read = read_networks(&listing);
            let is_ready = listing.is_complete() && !self.awaits_rows(&listing, &read).await?;
            self.tables.rows.mark_unchanged();
            let mut snapshot = None;
            if is_ready {
                snapshot = Some(Arc::new(self.build(&listing, &read, &cut_off).await?));
            }
            let mut deadline = self.forwarder.update(&listing, snapshot.as_ref()).await?;
            self.snapshot.send_if_modified(|last| std::mem::replace(last, snapshot) != *last);
            if listing.is_complete() && !is_ready {
                deadline = Some(Instant::now() + SYNC_POLL_INTERVAL);
            }
            let paths = local_state.wait_for(|state| state.paths.cut_off != cut_off);
            let reads = !read.is_empty();
            tokio::select! {
                changed = self.listing.changed() => changed.map_err(|_| Stopped)?,
                changed = self.tables.rows.changed(), if reads => changed.map_err(|_| Stopped)?,
                changed = paths, if reads => drop(changed.map_err(|_| Stopped)?),
                event = self.row_changes.next(), if reads => drop(event.ok_or(Stopped)?),
                () = sleep_until(deadline.unwrap_or_else(Instant::now)), if deadline.is_some() => {}
            }
            while self.row_changes.next().now_or_never().flatten().is_some() {}
        }
    }

    /// Whether to delay API responses until the other hosts' containers are known. A reverse proxy that was running
    /// before the daemon started would otherwise drop its routes to those containers. A proxy that started later, as
    /// after a boot, has no routes to lose, and shouldn't wait for a host that is switched off.
    async fn awaits_rows(
        &mut self,
        listing: &Listing,
        read: &BTreeSet<NetworkId>,
    ) -> Result<bool, Stopped> {
        let Some((started, started_at)) = self.started else { return Ok(false) };
        let mut processes = listing.readers().filter_map(|(_, reader)| reader.process);
        if processes.any(|(_, since)| since < started_at)
            && started.elapsed() < SYNC_TIMEOUT
            && self.db.roster().await?.nodes.len() > 1
        {
            let mut scopes = self.db.networks().await?;
            scopes.retain(|it| it.name.as_str().parse().is_ok_and(|id| read.contains(&id)));
            if scopes.iter().any(|it| !it.synced || it.peers == 0) {
                return Ok(true);
            }
        }
        self.tables.latest().await?;
        self.started = None;
        Ok(false)
    }

    async fn build(
        &mut self,
        listing: &Listing,
        read: &BTreeSet<NetworkId>,
        cut_off: &BTreeSet<NodeId>,
    ) -> Result<Snapshot, Stopped> {
        let mut names = BTreeMap::new();
        if read.is_empty() {
            self.rows = RemoteRows::default();
        } else {
            self.rows.refresh(&self.db).await?;
            let members = self.db.members().await?;
            names.extend(members.iter().map(|it| (it.member.id, host_name(it).into())));
        }
        let inputs = Inputs { listing, names, cut_off };
        let mut views = BTreeMap::new();
        let mut view_of = |networks: BTreeSet<_>| {
            let networks =
                networks.into_iter().filter_map(|it| Some((cluster_network(listing, it)?, it)));
            let entry = views.entry(networks.collect());
            Arc::clone(entry.or_insert_with_key(|networks| Arc::new(self.view(&inputs, networks))))
        };
        let readers = || listing.readers().map(|(id, it)| (id, listing.networks_read_by(it)));
        Ok(Snapshot {
            combined: view_of(readers().flat_map(|(_, networks)| networks).collect()),
            readers: readers().map(|(id, networks)| (id.clone(), view_of(networks))).collect(),
            networks: Arc::clone(&listing.networks),
        })
    }

    /// Builds the container list for a client that watches `networks`, which maps each network's ID to its name in
    /// Docker.
    fn view(&self, inputs: &Inputs<'_>, networks: &BTreeMap<NetworkId, &str>) -> View {
        let host: Arc<str> = self.db.name().as_str().into();
        let locals = inputs.listing.containers.iter().filter(|(_, it)| !it.is_copy);
        let locals = locals.map(|(id, local)| Container {
            id: id.clone(),
            host: Arc::clone(&host),
            is_local: true,
            is_suspected: false,
            description: Arc::clone(&local.description),
            placement: Arc::clone(&local.placement),
        });
        let mut all: Vec<Container> = locals.collect();
        let mut ids: BTreeSet<&str> =
            inputs.listing.containers.keys().map(String::as_str).collect();
        let rows: Vec<_> =
            self.rows.iter().filter(|((.., on), _)| networks.contains_key(on)).collect();
        for rows in rows.chunk_by(|(one, _), (other, _)| (one.0, &one.1) == (other.0, &other.1)) {
            let Some(((node, id, _), record)) = rows.first() else { continue };
            let (mut attachments, mut is_suspected) = (BTreeMap::new(), false);
            for ((.., network), record) in rows {
                let found = networks.get(network).zip(self.locate(*network, *node, record));
                let Some((name, (mut attachment, state))) = found else { continue };
                let in_docker = inputs.listing.networks.get(*name);
                attachment.network_id = in_docker.map_or_default(|it| it.id.clone());
                attachments.insert((*name).to_owned(), attachment);
                is_suspected |= seen_as(inputs.cut_off, *node, state) == OwnerState::Suspect;
            }
            if !attachments.is_empty() {
                // Make a duplicate container ID unique by prefixing the node ID. Hosts that were cloned from one disk
                // image have the same container IDs.
                let id = if ids.insert(id) { id.clone() } else { format!("{node}{id}") };
                all.push(Container {
                    id,
                    host: inputs.names.get(node).cloned().unwrap_or_else(|| node.short().into()),
                    is_local: false,
                    is_suspected,
                    description: Arc::clone(&record.container),
                    placement: Arc::new(Placement::remote(attachments)),
                });
            }
        }
        View::new(all)
    }

    /// Returns the IP addresses of a container on another host, and the state of that host. Returns nothing if the
    /// container's endpoint has ended or failed. Addresses outside the network's subnets are ignored, because they
    /// could direct the proxy to something on this host.
    fn locate(
        &self,
        network: NetworkId,
        node: NodeId,
        record: &Record,
    ) -> Option<(Attachment, OwnerState)> {
        let (rows, catalog) = (self.tables.rows.borrow(), self.tables.catalog.borrow());
        let (endpoint, state) = rows.of(network)?.endpoint((node, record.endpoint))?;
        let subnets = &catalog.get(network)?.record.subnets;
        let addresses = endpoint.addresses.iter().map(IpNet::addr);
        let addresses = addresses.filter(|at| subnets.iter().any(|it| it.prefix.contains(at)));
        let attachment = Attachment { addresses: addresses.collect(), ..Attachment::default() };
        (state.is_visible() && !attachment.addresses.is_empty()).then_some((attachment, state))
    }
}
