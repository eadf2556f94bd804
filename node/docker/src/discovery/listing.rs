//! This host's containers and networks, which the plugin keeps in memory for the daemon.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::Path,
    sync::Arc,
    time::SystemTime,
};

use tokio::sync::watch;

use super::{Description, Placement, labels};
use crate::{
    engine::{self, EngineNetwork},
    names::DISCOVER_LABEL,
};

/// The contents of this host's Docker.
#[derive(Clone, Debug, Default)]
pub struct Listing {
    /// All containers by ID, whatever their state.
    pub containers: BTreeMap<String, LocalContainer>,
    /// All networks by name.
    pub networks: Arc<BTreeMap<String, LocalNetwork>>,
    /// The containers that have not been inspected since connecting to Docker; `None` until Docker has listed them.
    uninspected: Option<BTreeSet<String>>,
    has_networks: bool,
}

/// A container of this host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalContainer {
    /// The name, state and labels.
    pub description: Arc<Description>,
    /// The networks and addresses.
    pub placement: Arc<Placement>,
    /// Whether the container mounts the socket of the read-only Docker API.
    pub is_reader: bool,
    /// Whether the container mounts Docker's socket or the read-only socket.
    has_socket: bool,
    /// The ID and start time of the main process, if the container is running.
    pub process: Option<(u32, SystemTime)>,
}

/// A network of this host's Docker.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LocalNetwork {
    /// Docker's ID.
    pub id: String,
    /// The ID of the cluster network, if the network is one of netnode's that spans hosts.
    pub cluster_id: Option<String>,
    pub(super) driver: String,
    pub(super) is_internal: bool,
    pub(super) labels: BTreeMap<String, String>,
}

/// A shared handle to the listing.
#[derive(Clone, Debug, Default)]
pub struct SharedListing(watch::Sender<Listing>);

impl Listing {
    /// Whether the listing is current. After a restart of Docker, an old address may belong to another container.
    pub fn is_complete(&self) -> bool {
        self.has_networks && self.uninspected.as_ref().is_some_and(BTreeSet::is_empty)
    }

    /// The containers that mount the socket of the read-only Docker API, by ID.
    pub fn readers(&self) -> impl Iterator<Item = (&String, &LocalContainer)> {
        self.containers.iter().filter(|(_, container)| container.is_reader)
    }

    /// The networks and addresses of a container. If it shares another container's network namespace, returns the other
    /// container's networks and addresses.
    pub fn placement_of<'a>(&'a self, container: &'a LocalContainer) -> &'a Placement {
        let owner = container.placement.mode.strip_prefix("container:");
        &owner.and_then(|id| self.containers.get(id)).unwrap_or(container).placement
    }

    /// The program name of the reverse proxy that a running container needs. Returns `None` if another container may be
    /// that proxy, because it mounts a Docker socket and shares a network with the container.
    pub fn proxy_needed_by(&self, container: &LocalContainer) -> Option<&'static str> {
        let it = &container.description;
        let proxy = labels::wanted_proxy(it).filter(|_| it.is_running() && !it.is_one_off())?;
        let others = self.containers.values().filter(|it| it.has_socket && *it != container);
        let mut served = others.flat_map(|other| self.placement_of(other).networks.keys());
        let own = &self.placement_of(container).networks;
        (!served.any(|name| own.contains_key(name))).then_some(proxy)
    }

    /// The names of the networks on which `reader`, a client of the read-only API, sees the containers of other hosts.
    pub fn networks_read_by<'a>(&'a self, reader: &'a LocalContainer) -> BTreeSet<&'a str> {
        reader.chosen_networks().unwrap_or_else(|| {
            self.placement_of(reader).networks.keys().map(String::as_str).collect()
        })
    }
}

impl LocalContainer {
    /// The networks that the container's `netnode.discover` label names, if it has that label.
    pub fn chosen_networks(&self) -> Option<BTreeSet<&str>> {
        let names = self.description.labels.get(DISCOVER_LABEL)?.split(',').map(str::trim);
        Some(names.filter(|name| !name.is_empty()).collect())
    }

    /// Builds a container's entry. `is_ours` returns whether netnode manages the Docker network with the given ID.
    pub(crate) fn new(
        container: &engine::Container,
        socket: &Path,
        is_stopping: bool,
        is_ours: impl Fn(&str) -> bool,
    ) -> Self {
        let placement = Placement::local(container, is_ours);
        // Show a container as stopping only if it has a netnode endpoint. For other containers, the plugin doesn't
        // remember the stop signal until the container exits.
        let has_endpoint = placement.networks.values().any(|on| on.endpoint_key.is_some());
        let started_at = humantime::parse_rfc3339(&container.state.started_at).ok();
        Self {
            description: Arc::new(Description::new(container, is_stopping && has_endpoint)),
            placement: Arc::new(placement),
            is_reader: container.mounts.iter().any(|it| gives_access(it.source.as_ref(), socket)),
            has_socket: container.mounts.iter().any(|it| it.source.ends_with("/docker.sock")),
            process: Some(container.state.pid).filter(|pid| *pid != 0).zip(started_at),
        }
    }
}

/// Whether a mount with this `source` exposes the API socket or its directory to a container, possibly through a
/// symlink such as `/var/run`. Symlinks are resolved only if the file name matches, because other sources may be on a
/// file system that hangs.
fn gives_access(source: &Path, socket: &Path) -> bool {
    let is_same = |ours: &Path| {
        let resolved = fs::canonicalize(source).ok();
        resolved.is_some() && resolved == fs::canonicalize(ours).ok()
    };
    let mut paths = socket.ancestors().take(2);
    paths.any(|ours| source == ours || (source.file_name() == ours.file_name() && is_same(ours)))
}

impl SharedListing {
    /// Subscribes to changes.
    pub fn subscribe(&self) -> watch::Receiver<Listing> {
        self.0.subscribe()
    }

    /// Replaces a container; `None` removes it.
    pub(crate) fn put(&self, id: &str, container: Option<LocalContainer>) {
        self.0.send_if_modified(|listing| {
            let is_new = listing.containers.remove(id) != container;
            listing.containers.extend(container.map(|it| (id.to_owned(), it)));
            is_new
        });
        self.mark_inspected(id);
    }

    /// Adds a new container, unless a more recent entry already exists.
    pub(crate) fn add(&self, id: &str, container: LocalContainer) {
        self.0.send_modify(|listing| {
            listing.containers.entry(id.to_owned()).or_insert(container);
        });
    }

    /// Marks a container as inspected, even if the inspection failed. Otherwise the listing would stay incomplete,
    /// which would hide all other containers.
    pub(crate) fn mark_inspected(&self, id: &str) {
        self.0.send_if_modified(|listing| {
            listing.uninspected.as_mut().is_some_and(|ids| ids.remove(id) && ids.is_empty())
        });
    }

    /// Starts a full refresh of the listing from the container IDs that Docker reports. Returns the IDs to inspect,
    /// which also include previously listed containers, because these containers may have been removed.
    pub(crate) fn begin_resync(&self, mut ids: BTreeSet<String>) -> BTreeSet<String> {
        self.0.send_modify(|listing| {
            ids.extend(listing.containers.keys().cloned());
            listing.uninspected.get_or_insert_with(|| ids.clone());
        });
        ids
    }

    /// Replaces the networks. `cluster_id` takes a Docker network ID.
    pub(crate) fn set_networks(
        &self,
        all: &[EngineNetwork],
        cluster_id: impl Fn(&str) -> Option<String>,
    ) {
        let networks = all.iter().map(|EngineNetwork { id, driver, spec, .. }| {
            let network = LocalNetwork {
                id: id.clone(),
                cluster_id: cluster_id(id),
                driver: driver.clone(),
                is_internal: spec.internal,
                labels: spec.labels.clone(),
            };
            (spec.name.clone(), network)
        });
        let networks = Arc::new(networks.collect());
        self.0.send_if_modified(|listing| {
            let is_new = !listing.has_networks || listing.networks != networks;
            (listing.networks, listing.has_networks) = (networks, true);
            is_new
        });
    }

    /// Discards everything, because events are missed while Docker is disconnected.
    pub(crate) fn clear(&self) {
        self.0.send_replace(Listing::default());
    }
}
