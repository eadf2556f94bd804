//! [`Network`], the handle to a replication scope that the node is attached to, and the entry point to its
//! tables.

use std::{collections::BTreeMap, time::Duration};

use netdb_core::{
    entry::Lifetime,
    node::{AttachError as Refused, CLUSTER_NETWORK, NetworkInfo},
    rendezvous,
};
use netdb_gossip_core::identity::{Name, NameError, NodeId};
use tokio::time::{Instant, sleep, timeout};

use crate::{
    db::{ChangeError, NetDb},
    driver::SyncError,
    reply::Stopped,
    storage::StorageError,
    table::Table,
};

/// How long an attachment waits for a first peer, or for further rows.
const ATTACH_TIMEOUT: Duration = Duration::from_mins(1);
/// The delay between checks for the first peer.
const FIRST_PEER_INTERVAL: Duration = Duration::from_millis(20);

/// An error from [`NetDb::attach`], [`Network::detach`] or [`Network::mark_complete`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AttachError {
    /// The name is not valid for a network; nothing changed.
    #[error("invalid network name: {0}")]
    Name(NameError),
    /// The node rejected the operation. Nothing changed.
    #[error(transparent)]
    Refused(#[from] Refused),
    /// The change was made, but a crash would undo it until it is on disk; the node keeps trying.
    #[error("the change was applied, but is not saved to disk yet: {0}")]
    NotDurable(StorageError),
    /// A new node has reached none of its peers within a minute. The value has the reason for each entry of a replica's
    /// peer list that failed. The node is not attached, and goes on looking for its peers.
    #[error(
        "this new node has not reached any peer, and peers may hold rows; check the peer list and that a peer is \
         running, or call `NetDb::start_alone` if this node is the first{}",
        .0.iter().map(|(peer, why)| format!("; {peer}: {why}")).collect::<Vec<_>>().concat()
    )]
    NoPeer(BTreeMap<String, String>),
    /// A running peer has the network, but none of its rows have arrived for a minute. The node stays attached, and
    /// keeps trying.
    #[error(
        "failed to fetch the rows of network {0} from a running peer; check that the nodes can reach each other \
         directly over TCP and UDP"
    )]
    NotSynced(Name),
    /// The node has stopped. Nothing changed.
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

impl From<NameError> for AttachError {
    fn from(error: NameError) -> Self {
        Self::Name(error)
    }
}

impl From<ChangeError<Refused>> for AttachError {
    fn from(error: ChangeError<Refused>) -> Self {
        match error {
            ChangeError::Refused(refused) => Self::Refused(refused),
            ChangeError::NotDurable(error) => Self::NotDurable(error),
            ChangeError::Stopped(stopped) => Self::Stopped(stopped),
        }
    }
}

/// A handle to a network. The node was attached when the handle was created, but may have detached since.
#[derive(Clone, Debug)]
pub struct Network {
    db: NetDb,
    name: Name,
}

impl NetDb {
    /// Attaches to a network unless the node is attached already, and waits until it has the network's rows. You can
    /// therefore act on the first read.
    ///
    /// | The node | This call |
    /// | --- | --- |
    /// | reaches a peer | returns when it has [caught up](Network::wait_synced) |
    /// | has met its peers before, and all are off | returns after about 12 seconds, with the stored rows |
    /// | is new, and reaches no peer | fails after a minute with [`AttachError::NoPeer`] |
    /// | can't fetch the rows from a running peer | fails after a minute with [`AttachError::NotSynced`] |
    ///
    /// Attachments survive restarts. This method is cancel-safe.
    pub async fn attach(&self, network: &str) -> Result<Network, AttachError> {
        Name::new(network)?;
        self.meet_first_peer().await?;
        self.attach_unsynced(network).await?.synced().await
    }

    /// The same as [`attach`](Self::attach).
    pub async fn ensure_attached(&self, network: &str) -> Result<Network, AttachError> {
        self.attach(network).await
    }

    /// Like [`attach`](Self::attach), but doesn't wait for the rows. Until [`Network::wait_synced`] returns, reads and
    /// conditions may miss rows that the peers have.
    pub async fn attach_unsynced(&self, network: &str) -> Result<Network, AttachError> {
        let name = Name::new(network)?;
        let wanted = name.clone();
        match self.change(move |node, now| node.attach(now, &wanted)).await {
            Ok(()) | Err(ChangeError::Refused(Refused::Attached(_))) => {
                Ok(Network::new(self.clone(), name))
            }
            Err(error) => Err(error.into()),
        }
    }

    /// The handle of a network, if this node is attached to it. Waits for its rows as [`attach`](Self::attach) does.
    pub async fn network(&self, network: &str) -> Result<Option<Network>, AttachError> {
        match self.network_unsynced(network).await? {
            Some(network) => {
                self.meet_first_peer().await?;
                network.synced().await.map(Some)
            }
            None => Ok(None),
        }
    }

    /// Waits until a node that is new to the cluster knows which networks its peers have.
    async fn meet_first_peer(&self) -> Result<(), AttachError> {
        let deadline = Instant::now() + ATTACH_TIMEOUT;
        while self.call(|driver| driver.node.is_newcomer()).await? {
            if Instant::now() >= deadline {
                return Err(AttachError::NoPeer(self.unreached_peers().await?));
            }
            sleep(FIRST_PEER_INTERVAL).await;
        }
        Ok(())
    }

    /// Like [`network`](Self::network), but doesn't wait for the rows.
    pub async fn network_unsynced(&self, network: &str) -> Result<Option<Network>, Stopped> {
        let Ok(name) = Name::new(network) else { return Ok(None) };
        let wanted = name.clone();
        let attached = self.call(move |driver| driver.is_attached(&wanted)).await?;
        Ok(attached.then(|| Network::new(self.clone(), name)))
    }
}

impl Network {
    fn new(db: NetDb, name: Name) -> Self {
        Self { db, name }
    }

    /// Waits for the rows as long as they keep arriving.
    async fn synced(self) -> Result<Self, AttachError> {
        let mut most_rows = self.row_count().await?;
        loop {
            match timeout(ATTACH_TIMEOUT, self.wait_synced()).await {
                Ok(Ok(())) => return Ok(self),
                Ok(Err(SyncError::NotAttached(name))) => {
                    return Err(Refused::NotAttached(name).into());
                }
                Ok(Err(SyncError::Stopped(stopped))) => return Err(stopped.into()),
                Err(_) => {}
            }
            let rows = self.row_count().await?;
            if rows <= most_rows {
                return Err(AttachError::NotSynced(self.name));
            }
            most_rows = rows;
        }
    }

    async fn row_count(&self) -> Result<usize, Stopped> {
        Ok(self.info().await?.map_or(0, |info| info.entries + info.tombstones))
    }

    /// The network's name.
    pub fn name(&self) -> &Name {
        &self.name
    }

    /// Whether this is the built-in cluster network, to which every node is attached.
    pub fn is_cluster(&self) -> bool {
        self.name.as_str() == CLUSTER_NETWORK
    }

    /// Returns a handle to a table. Tables exist implicitly. Tables with the same name and different
    /// lifetimes are distinct.
    pub fn table(&self, name: &str, lifetime: Lifetime) -> Result<Table, NameError> {
        Ok(Table::new(self.db.clone(), self.name.clone(), Name::new(name)?, lifetime))
    }

    /// The state of the network on this node; `None` if the node has left it.
    pub async fn info(&self) -> Result<Option<NetworkInfo>, Stopped> {
        let name = self.name.clone();
        self.db.call(move |driver| driver.network(&name)).await
    }

    /// The live nodes attached to the network, this one included.
    pub async fn peers(&self) -> Result<Vec<NodeId>, Stopped> {
        let name = self.name.clone();
        self.db.call(move |driver| driver.node.peers(&name)).await
    }

    /// Selects a coordinator for `key` among the [`peers`](Self::peers), by rendezvous hashing. This is a
    /// hint, not a lock: nodes that see different peers may get different answers.
    ///
    /// For sharding, use `Mirror::owner_of` instead. This hint can select any attached node, changes without an event
    /// when a node attaches, and moves keys when a node restarts with a new ID.
    pub async fn leader_hint(&self, key: impl AsRef<[u8]>) -> Result<Option<NodeId>, Stopped> {
        Ok(rendezvous::winner(key.as_ref(), self.peers().await?))
    }

    /// Waits until this node has caught up since it started or attached, or finds that it has no peers. It then holds
    /// the rows that a peer held at that time, or newer versions, and no row that the peer had deleted. Later writes may
    /// still be in transit. [`NetDb::attach`] includes this wait.
    ///
    /// This method has no timeout. If it doesn't return, [`NetDb::health`] gives the reason.
    pub async fn wait_synced(&self) -> Result<(), SyncError> {
        let name = self.name.clone();
        self.db.call_with_reply(move |driver, reply| driver.wait_synced(name, reply)).await?
    }

    /// Marks this node's `Owner` rows in this network as complete after a restart: older rows that were not
    /// written again are removed now. Without this call they are removed after
    /// [`Settings::replace_after`](crate::Settings::replace_after).
    ///
    /// Until then, the older rows are visible only on nodes that never saw this node fail. This node itself sees them
    /// only after a recent stop with [`Farewell::Restarting`](crate::Farewell::Restarting).
    pub async fn mark_complete(&self) -> Result<(), AttachError> {
        let name = self.name.clone();
        let result = self.db.call(move |driver| {
            let now = driver.now();
            driver.node.mark_complete(now, &name)
        });
        Ok(result.await??)
    }

    /// Detaches from the network. This node's `Owner` rows are removed, and its copy of the tables is
    /// dropped.
    pub async fn detach(self) -> Result<(), AttachError> {
        let name = self.name;
        let detached = self.db.call_with_reply(move |driver, reply| {
            let change = |node: &mut netdb_core::node::Node, now| {
                node.detach(now, &name).map_err(AttachError::Refused)
            };
            driver.change_durably(reply, change, AttachError::NotDurable);
            if !driver.is_attached(&name) {
                driver.handle_detach(&name);
            }
        });
        detached.await?
    }
}
