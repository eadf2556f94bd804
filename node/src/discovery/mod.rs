//! The driver behind the read-only Docker API, which shows a proxy the labelled containers of all hosts.
//! A *reader* is a container that mounts this API's socket.
//!
//! | module | purpose |
//! | --- | --- |
//! | `rows` | the table of labelled containers |
//! | `publisher` | the task that writes this host's rows |
//! | `viewer` | the task that builds each reader's view from the rows and from this host's containers |
//! | `forwards` | passes the addresses of containers that have just gone to the load balancer |
//! | `client` | identifies the process behind a connection |
//! | `socket` | keeps the socket's file valid across restarts |
//!
//! [`netnode_docker::discovery`] decides what readers see, and `control/docker_api.rs` handles their requests.

mod client;
mod forwards;
mod publisher;
mod rows;
mod socket;
mod viewer;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    sync::Arc,
    time::Instant,
};

use netdb::NetDb;
use netnode_docker::{
    Listing,
    discovery::{LocalNetwork, View},
};
use netnode_plan::records::NetworkId;
use tokio::sync::watch;

use crate::{
    cluster::StartError,
    endpoints::Endpoints,
    networks::Networks,
    runtime::{handover::Claim, tasks},
};
pub(crate) use client::Client;
pub(crate) use publisher::Publisher;
pub(crate) use rows::{MAX_ROW_BYTES, TABLE};
pub(crate) use socket::{ApiSocket, path_beside};
use viewer::Viewer;

/// The container lists that the read-only Docker API serves to its clients at one point in time.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Snapshot {
    /// The containers that each reader (a container that mounts the read-only Docker socket) may see, by the reader's
    /// container ID.
    readers: BTreeMap<String, Arc<View>>,
    /// The container list for a process on the host. It covers the networks of all readers.
    combined: Arc<View>,
    pub(crate) networks: Arc<BTreeMap<String, LocalNetwork>>,
}

/// A cloneable handle to the driver.
#[derive(Clone, Debug)]
pub(crate) struct Discovery {
    /// The current container lists. `None` while they may be incomplete, because an incomplete list would make a
    /// reverse proxy delete the routes to the missing containers.
    pub(crate) snapshot: watch::Receiver<Option<Arc<Snapshot>>>,
    /// The IDs of the containers that have subscribed to Docker events through the read-only socket.
    pub(crate) followers: watch::Sender<BTreeSet<String>>,
    /// The last client that was refused because it could not be identified, and the time of its request.
    pub(crate) refused: watch::Sender<Option<(Client, Instant)>>,
    /// The names of the local containers whose rows exceed [`MAX_ROW_BYTES`].
    pub(crate) oversized: watch::Receiver<BTreeSet<String>>,
    /// The listening socket, or the reason why it could not be opened.
    pub(crate) socket: Result<Arc<ApiSocket>, String>,
}

impl Discovery {
    /// Starts the driver's tasks, which run until the node stops.
    pub(crate) async fn start(
        db: &NetDb,
        publisher: Publisher,
        (networks, endpoints): (&Networks, &Endpoints),
        docker: &netnode_docker::Config,
        state_dir: &Path,
        socket: Claim,
    ) -> Result<Self, StartError> {
        let socket =
            ApiSocket::open(&docker.api, state_dir, socket).map(Arc::new).map_err(|error| {
                let why = format!("failed to open the socket {}: {error}", docker.api.display());
                tracing::warn!("{why}");
                why
            });
        let (followers, oversized) = (watch::Sender::default(), publisher.oversized());
        let (sender, snapshot) = watch::channel(None);
        let channels = (docker.inventory.subscribe(), followers.clone(), sender);
        let viewer = Viewer::new(db, networks.tables(), endpoints, channels).await?;
        tasks::restartable("the container viewer", viewer, |it| Box::pin(it.run()));
        let state = (publisher, docker.inventory.subscribe(), endpoints.clone());
        tasks::restartable("the container publisher", state, |(it, listing, endpoints)| {
            Box::pin(it.run(listing, endpoints))
        });
        Ok(Self { snapshot, followers, refused: watch::Sender::default(), oversized, socket })
    }
}

impl Snapshot {
    /// Returns the ID of the reader that a client runs in.
    pub(crate) fn reader_of(&self, client: &Client) -> Option<&String> {
        self.readers.keys().find(|id| client.is_in(id))
    }

    /// Returns the containers that a client may see, or `None` if it is neither in a reader nor on the host.
    pub(crate) fn view_for(&self, client: &Client) -> Option<&Arc<View>> {
        let own = self.reader_of(client).and_then(|id| self.readers.get(id));
        own.or(client.is_on_host.then_some(&self.combined))
    }

    /// Iterates over the container lists that are served, one for each container that mounts the socket.
    pub(crate) fn views(&self) -> impl Iterator<Item = &View> {
        self.readers.values().map(|view| &**view)
    }
}

/// The cluster network behind a Docker network.
pub(crate) fn cluster_network(listing: &Listing, name: &str) -> Option<NetworkId> {
    listing.networks.get(name)?.cluster_id.as_ref()?.parse().ok()
}

/// Returns the cluster networks that are watched by a local container through the read-only Docker socket.
fn read_networks(listing: &Listing) -> BTreeSet<NetworkId> {
    let names = listing.readers().flat_map(|(_, reader)| listing.networks_read_by(reader));
    names.filter_map(|name| cluster_network(listing, name)).collect()
}
