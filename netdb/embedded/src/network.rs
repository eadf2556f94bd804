//! [`Network`], the handle to a replication scope that the node is attached to, and the entry point to its
//! tables.

use std::{collections::BTreeMap, time::Duration};

use netdb_core::{
    entry::Lifetime,
    node::{AttachError as Refused, CLUSTER_NETWORK, MemberInfo, MemberState, NetworkInfo},
    rendezvous,
};
use netdb_gossip_core::{
    identity::{Name, NameError, NodeId},
    time::Wall,
};
use tokio::time::{sleep, timeout};

use crate::{
    catch_up::{CATCH_UP_INTERVAL, Witnesses},
    db::{ChangeError, NetDb},
    driver::{SyncError, is_live},
    reply::Stopped,
    storage::StorageError,
    table::Table,
};

/// How long an attachment waits for a first peer, or for further rows.
const ATTACH_TIMEOUT: Duration = Duration::from_mins(1);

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
    /// A new node has reached no peer that has the network within a minute, although an absent peer may have it. The
    /// value has the reason for each entry of a replica's peer list that failed. Other new nodes without rows don't
    /// count as such peers. The node stays attached, and goes on looking for its peers.
    #[error(
        "this new node has reached no peer that has the network's rows, and an absent peer may hold them; check the \
         peer list and start the peers, or call `NetDb::start_alone` if this node is the first{}",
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
    /// | is new, and only absent peers may have the network | fails after a minute with [`AttachError::NoPeer`] |
    /// | can't fetch the rows from a running peer | fails after a minute with [`AttachError::NotSynced`] |
    ///
    /// Attachments survive restarts. This method is cancel-safe.
    pub async fn attach(&self, network: &str) -> Result<Network, AttachError> {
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
            Some(network) => network.synced().await.map(Some),
            None => Ok(None),
        }
    }

    /// Declares this node the first one with any rows, so that [`attach`](Self::attach) doesn't wait for a peer, now or
    /// after a restart. Call it only if no other node has rows, for example when the operator passes a flag. Otherwise this
    /// node's defaults overwrite the cluster's values when the two meet.
    pub async fn start_alone(&self) -> Result<(), AttachError> {
        self.mark_established().await
    }

    async fn mark_established(&self) -> Result<(), AttachError> {
        let changed = self.change(|node, _| {
            node.mark_established();
            Ok::<_, Refused>(())
        });
        Ok(changed.await?)
    }

    async fn is_newcomer(&self) -> Result<bool, Stopped> {
        self.call(|driver| driver.node.is_newcomer()).await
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
            if let Ok(waited) = timeout(ATTACH_TIMEOUT, self.wait_for_rows()).await {
                return waited.map(|()| self);
            }
            let rows = self.row_count().await?;
            if rows > most_rows {
                most_rows = rows;
            } else if self.db.is_newcomer().await? && self.lacks_source().await? {
                return Err(AttachError::NoPeer(self.db.unreached_peers().await?));
            } else {
                return Err(AttachError::NotSynced(self.name));
            }
        }
    }

    /// A node without peers counts as in sync, so a new node also compares its rows with a peer's.
    async fn wait_for_rows(&self) -> Result<(), AttachError> {
        let since = self.db.cluster_time().await?;
        loop {
            self.wait_synced().await.map_err(|error| match error {
                SyncError::NotAttached(name) => Refused::NotAttached(name).into(),
                SyncError::Stopped(stopped) => AttachError::Stopped(stopped),
            })?;
            if !self.db.is_newcomer().await? {
                return Ok(());
            }
            if self.matches_one_peer(since).await? || self.matches_all_peers(since).await? {
                return self.db.mark_established().await;
            }
            sleep(CATCH_UP_INTERVAL).await;
        }
    }

    /// An empty network on another new node proves nothing, because that node may be waiting for the same rows.
    async fn matches_one_peer(&self, since: Wall) -> Result<bool, Stopped> {
        let witnesses =
            if self.has_received_writes().await? { Witnesses::Any } else { Witnesses::Established };
        // The peer may fail during the comparison.
        Ok(self.can_learn_rows().await?
            && self.db.has_caught_up(1, witnesses, since).await?
            && self.can_learn_rows().await?)
    }

    /// Whether no peer is missing, and all peers have the same rows. A cluster of new nodes starts in this way.
    async fn matches_all_peers(&self, since: Wall) -> Result<bool, Stopped> {
        let peer_count = || self.db.call(|driver| driver.peer_count_if_all_are_present());
        let Some(count) = peer_count().await? else { return Ok(false) };
        Ok(self.db.has_caught_up(count, Witnesses::Any, since).await?
            && peer_count().await? == Some(count))
    }

    /// Whether no live peer has rows that this node could fetch.
    async fn lacks_source(&self) -> Result<bool, Stopped> {
        let Some(info) = self.info().await? else { return Ok(true) };
        Ok(info.peers == 0 || (info.synced && !self.has_received_writes().await?))
    }

    async fn has_received_writes(&self) -> Result<bool, Stopped> {
        let name = self.name.clone();
        let writers = self.db.call(move |driver| driver.node.received(&name)).await?;
        Ok(writers.iter().any(|(writer, _)| writer.node != self.db.id()))
    }

    /// Whether a live peer has the network, or no member is absent that could have it.
    async fn can_learn_rows(&self) -> Result<bool, Stopped> {
        let is_accounted_for = |it: &MemberInfo| is_live(it) || it.state == MemberState::Left;
        let has_peer = self.info().await?.is_some_and(|info| info.peers > 0);
        Ok(has_peer || self.db.members().await?.iter().all(is_accounted_for))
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
