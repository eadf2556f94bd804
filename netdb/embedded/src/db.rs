//! [`NetDb`], the handle through which applications use a running node.
//!
//! Each call is sent over a bounded channel to the task that owns the node, and waits only for its own
//! response. The handle is cheap to clone, takes no locks, and must not cache node state.

use std::{
    net::SocketAddr,
    panic::AssertUnwindSafe,
    path::PathBuf,
    sync::{Arc, atomic::AtomicU64},
    time::Duration,
};

use netdb_core::{
    config::InvalidConfig,
    entry::RowKey,
    node::{
        Farewell, KeysInfo, MemberInfo, NetworkInfo, RotateError, TokenInfo, UpgradeError,
        VersionsInfo,
    },
    view::{Filter, Row},
};
use netdb_gossip_core::{
    identity::{ClusterId, Identity, Name, NodeId},
    packet::LAST_VERSION,
    time::Wall,
};
use tokio::{
    runtime::Handle,
    sync::{mpsc, oneshot, watch},
    time::{Instant, sleep},
};

use crate::{
    Settings,
    config::is_in_memory,
    config::{ConfigError, is_reachable},
    driver::{Command, Driver, MAX_WATCHES, Stop},
    events::Events,
    info::{Info, Stats},
    reply::{Reply, Stopped},
    storage::StorageError,
    watch::{Watch, WatchError},
};

/// Maximum number of rows in one page, so that no page keeps the node busy for long.
pub const MAX_PAGE: usize = 1024;

/// How long [`NetDb::token`] waits for the join token to be rotated after a node has left.
const TOKEN_ROTATION_TIMEOUT: Duration = Duration::from_secs(5);

/// An error during shutdown. The node has stopped regardless.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StopError {
    /// Some unacknowledged changes were not saved to disk. Peers that received these changes still store
    /// them.
    #[error("the latest changes could not be saved to disk before stopping: {0}")]
    NotDurable(StorageError),
}

impl From<StorageError> for StopError {
    fn from(error: StorageError) -> Self {
        Self::NotDurable(error)
    }
}

/// Why a change of the node's state did not succeed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChangeError<E: std::error::Error> {
    /// The node rejected the change. Nothing changed.
    #[error("{0}")]
    Refused(E),
    /// The change was applied and may have reached peers, but is not on disk yet, so a crash would undo it
    /// locally. The node keeps retrying the disk write.
    #[error("the change was applied, but is not saved to disk yet: {0}")]
    NotDurable(StorageError),
    /// The node has stopped. Nothing changed.
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

/// Why the new address was not advertised.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AdvertiseError {
    /// The address is invalid or could not be detected. Nothing changed.
    #[error(transparent)]
    Address(#[from] ConfigError),
    /// The node has stopped. Nothing changed.
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

/// An uninhabited error type, for changes that the node never rejects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Never {}

/// A handle to a running node. Clones refer to the same node.
///
/// Call [`NetDb::stop`] to shut down gracefully. If the last clone, [`Network`](crate::Network),
/// [`Table`](crate::Table) and mirror are dropped instead, the node stops without notifying its peers, which treat it
/// as failed. That stop finishes in the background, and opening the same directory or port again waits for it.
///
/// The main methods are:
///
/// - **Start and stop:** [`open_replica`](Self::open_replica), [`open_or_init`](Self::open_or_init),
///   [`open_or_join`](Self::open_or_join), [`stop`](Self::stop), [`leave`](Self::leave)
/// - **Use tables:** [`attach`](Self::attach), [`networks`](Self::networks), [`rows`](Self::rows),
///   [`watch`](Self::watch)
/// - **Identify nodes:** [`id`](Self::id), [`name`](Self::name), [`members`](Self::members),
///   [`name_of`](Self::name_of), [`events`](Self::events)
/// - **Monitor the node:** [`health`](Self::health), [`wait_for_peers`](Self::wait_for_peers), [`info`](Self::info),
///   [`stats`](Self::stats)
/// - **Send requests to a node:** [`ask`](Self::ask), [`ask_privately`](Self::ask_privately), [`serve`](Self::serve)
/// - **Control access:** [`token`](Self::token), [`rotate_token`](Self::rotate_token),
///   [`rotate_keys`](Self::rotate_keys), [`evict`](Self::evict), [`authority`](Self::authority)
/// - **Change settings:** [`advertise`](Self::advertise), [`reload`](Self::reload)
#[derive(Clone, Debug)]
pub struct NetDb {
    pub(crate) shared: Arc<Shared>,
}

#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) commands: mpsc::Sender<Command>,
    /// A channel that closes when the node's task exits.
    pub(crate) ended: watch::Receiver<()>,
    /// The runtime of the node's task. Older releases of tokio don't mark the handle as unwind-safe.
    pub(crate) runtime: AssertUnwindSafe<Handle>,
    pub(crate) id: NodeId,
    pub(crate) identity: Identity,
    pub(crate) name: Name,
    pub(crate) cluster: ClusterId,
    pub(crate) listen: SocketAddr,
    pub(crate) state_dir: PathBuf,
    /// A counter that gives each new [`Table`](crate::Table) handle an ID, by which queued writes are scheduled fairly
    /// between handles.
    pub(crate) writers: AtomicU64,
}

/// Networks with at least one attached node, with the number of attached nodes.
pub type KnownNetworks = Vec<(Name, usize)>;

/// A row with its network.
pub type NetworkRow = (Arc<Name>, Row);

impl NetDb {
    pub(crate) fn new(shared: Shared) -> Self {
        Self { shared: Arc::new(shared) }
    }

    /// This node's ID.
    pub fn id(&self) -> NodeId {
        self.shared.id
    }

    /// This node's name.
    pub fn name(&self) -> &Name {
        &self.shared.name
    }

    /// The name of a node, if it is known here.
    pub async fn name_of(&self, node: NodeId) -> Result<Option<Name>, Stopped> {
        let members = self.members().await?;
        Ok(members.into_iter().find(|info| info.member.id == node).and_then(|info| info.name))
    }

    /// The cluster that the node belongs to.
    pub fn cluster(&self) -> ClusterId {
        self.shared.cluster
    }

    /// The address to which the node's sockets are bound.
    pub fn local_addr(&self) -> SocketAddr {
        self.shared.listen
    }

    /// The networks to which this node is attached, including the cluster network.
    pub async fn networks(&self) -> Result<Vec<NetworkInfo>, Stopped> {
        self.call(|driver| driver.networks()).await
    }

    /// Cluster time: the local clock plus the median clock offset of the live nodes.
    pub async fn cluster_time(&self) -> Result<Wall, Stopped> {
        self.call(|driver| driver.node.cluster_time(driver.now())).await
    }

    /// All networks of the cluster.
    pub async fn known_networks(&self) -> Result<KnownNetworks, Stopped> {
        self.call(|driver| driver.node.known_networks()).await
    }

    /// Returns this node's view of the cluster members, including itself.
    pub async fn members(&self) -> Result<Vec<MemberInfo>, Stopped> {
        self.call(|driver| driver.node.members()).await
    }

    /// A summary of this node, with the state of its storage.
    pub async fn info(&self) -> Result<Info, Stopped> {
        let (listen, state_dir) = (self.shared.listen, self.shared.state_dir.clone());
        self.call(move |driver| Info {
            node: driver.node.info(),
            listen,
            state_dir,
            storage: driver.disk.state(),
        })
        .await
    }

    /// Advertises this address to the other nodes from now on, and disables address detection. Only needed if
    /// the address can't be found on this host, as behind NAT; otherwise a changed address is detected
    /// automatically.
    pub async fn advertise(&self, address: SocketAddr) -> Result<(), AdvertiseError> {
        if !is_reachable(address) {
            return Err(ConfigError::Advertise(address).into());
        }
        Ok(self.call(move |driver| driver.advertise(address)).await?)
    }

    /// Advertises up to three additional addresses, for example in a private network. There are none by
    /// default. Peers use the first additional address that responds, and fall back to the main advertised
    /// address.
    pub async fn advertise_further(&self, further: Vec<SocketAddr>) -> Result<(), AdvertiseError> {
        if let Some(wrong) = further.iter().find(|address| !is_reachable(**address)) {
            return Err(ConfigError::Advertise(*wrong).into());
        }
        let advertise = move |driver: &mut Driver| {
            let now = driver.now();
            driver.node.set_further_addresses(now, further);
        };
        Ok(self.call(advertise).await?)
    }

    /// Counters since the node was opened.
    pub async fn stats(&self) -> Result<Stats, Stopped> {
        self.call(|driver| Stats {
            node: driver.node.stats().clone(),
            gossip: driver.node.gossip().stats(),
            transport: driver.transport.stats(),
            storage: driver.disk.stats(),
            watches: driver.open_watches(),
            queues: driver.queues(),
        })
        .await
    }

    /// The cluster's keys, and the progress of a rotation.
    pub async fn keys(&self) -> Result<KeysInfo, Stopped> {
        self.call(|driver| driver.node.keys()).await
    }

    /// Starts a rotation of the cluster key. [`NetDb::keys`] shows its progress.
    pub async fn rotate_keys(&self) -> Result<(), ChangeError<RotateError>> {
        self.change(netdb_core::node::Node::rotate).await
    }

    /// Returns the cluster's protocol version, and the members that block an upgrade.
    pub async fn versions(&self) -> Result<VersionsInfo, Stopped> {
        self.call(|driver| driver.node.versions(driver.now())).await
    }

    /// Moves the cluster to the highest protocol version that all live nodes support. This also happens
    /// automatically once all nodes have supported it for ten minutes. Absent nodes that don't support it are
    /// left out until they are upgraded. This can't be undone. Returns that version.
    pub async fn finish_upgrade(&self) -> Result<u8, ChangeError<UpgradeError>> {
        match self.change(netdb_core::node::Node::finish_upgrade).await {
            // New clusters start at the latest protocol version, so having nothing to upgrade is not an error.
            Err(ChangeError::Refused(UpgradeError::Finished(LAST_VERSION))) => Ok(LAST_VERSION),
            other => other,
        }
    }

    /// Returns the join token. Anyone who has the token can join the cluster.
    ///
    /// Returns `None` if the token has not reached this node yet, or while the evictions from two sides of a
    /// partition are not merged yet. After a node has left, waits up to five seconds for the
    /// replacement token.
    pub async fn token(&self) -> Result<Option<TokenInfo>, Stopped> {
        let end = Instant::now() + TOKEN_ROTATION_TIMEOUT;
        while self.call(|driver| driver.node.is_token_exposed()).await? {
            if Instant::now() >= end {
                return Ok(None);
            }
            sleep(TOKEN_ROTATION_TIMEOUT / 100).await;
        }
        self.call(|driver| driver.node.token()).await
    }

    /// Replaces the join token, with an optional expiry. The old token stops working once the change has
    /// propagated. Nodes that already joined are unaffected.
    pub async fn rotate_token(
        &self,
        expires: Option<Duration>,
    ) -> Result<TokenInfo, ChangeError<Never>> {
        self.change(move |node, now| Ok(node.rotate_token(now, expires).0)).await
    }

    /// Subscribes to future events of the node and its cluster.
    pub async fn events(&self) -> Result<Events, Stopped> {
        self.call(|driver| driver.events.subscribe()).await.map(Events::new)
    }

    /// Watches rows: first the existing ones, then [`EventKind::SnapshotEnd`], then changes.
    ///
    /// [`EventKind::SnapshotEnd`]: crate::EventKind::SnapshotEnd
    pub async fn watch(&self, filter: Filter) -> Result<Watch, WatchError> {
        let events = self.call(move |driver| driver.watch(filter)).await?;
        events.map(Watch::new).ok_or(WatchError::TooMany(MAX_WATCHES))
    }

    #[cfg(any(feature = "json", feature = "unstable"))]
    pub(crate) async fn drain(&self, watches: &mut [Watch]) -> Result<Vec<crate::Event>, Stopped> {
        let ids: Vec<_> = watches.iter().map(|watch| watch.id).collect();
        let pending =
            move |driver: &mut Driver| ids.into_iter().map(|id| driver.drain_watch(id)).collect();
        let pending: Vec<_> = self.call(pending).await?;
        let mut all = Vec::new();
        for (watch, (sent, mut rest)) in watches.iter_mut().zip(pending) {
            // Read the channel only until the watch has received `sent` events in total. Any further events in the
            // channel are newer than the events in `rest`, and would be returned out of order.
            all.extend(watch.take_until(sent));
            all.append(&mut rest);
        }
        Ok(all)
    }

    /// All selected rows, sorted by network, table, key and owner. They are fetched page by page, so a
    /// row that changes meanwhile appears as it was at some moment during the call.
    pub async fn rows(&self, filter: Filter) -> Result<Vec<NetworkRow>, Stopped> {
        let mut rows: Vec<NetworkRow> = Vec::new();
        loop {
            let after = rows.last().map(|(network, row)| (&**network, &row.entry.row));
            let mut page = self.rows_page(&filter, after, MAX_PAGE).await?;
            if page.is_empty() {
                return Ok(rows);
            }
            rows.append(&mut page);
        }
    }

    /// Returns the next page of rows following `after`, with at most `limit` rows, capped at [`MAX_PAGE`]. An
    /// empty page marks the end.
    pub async fn rows_page(
        &self,
        filter: &Filter,
        after: Option<(&Name, &RowKey)>,
        limit: usize,
    ) -> Result<Vec<NetworkRow>, Stopped> {
        let filter = filter.clone();
        let after = after.map(|(network, row)| (network.clone(), row.clone()));
        self.call(move |driver| {
            let after = after.as_ref().map(|(network, row)| (network, row));
            driver.node.rows_page(&filter, after, limit.min(MAX_PAGE))
        })
        .await
    }

    /// Applies those settings that can be changed without a restart.
    pub async fn reload(&self, settings: Settings) -> Result<(), ChangeError<InvalidConfig>> {
        settings.validate().map_err(ChangeError::Refused)?;
        let reload = self.call(move |driver| {
            let now = driver.now();
            driver.node.reconfigure(now, settings);
        });
        Ok(reload.await?)
    }

    /// Leaves the cluster permanently. The node's rows are removed, its admission ends, and its state
    /// directory can only be used for a new `init` or `join`. The remaining members rotate the join token and
    /// the cluster key.
    ///
    /// Like [`NetDb::stop`], this call continues in the background if you cancel it.
    pub async fn leave(&self) -> Result<(), StopError> {
        self.stop(Farewell::Leaving).await
    }

    /// Stops the node: announces the reason to its peers, waits at most a second for their confirmation,
    /// writes all pending changes, and closes everything. Afterwards port and state directory are free again.
    /// Stopping twice is not an error.
    ///
    /// This normally takes a few round trips. Peers that have failed or announced their own stop are not waited
    /// for, but a peer whose failure is not detected yet is.
    ///
    /// An [in-memory](crate::Config::IN_MEMORY) node first waits up to five seconds until a peer has its
    /// `Cluster` writes in each network that it attached. If no peer confirms them, it logs a warning and stops.
    ///
    /// # Cancellation
    ///
    /// Once the future has been polled, the node stops even if you drop the future, for example in a timeout. Only
    /// the result is lost, and a disk error is still logged. Call `stop` again to wait until the node has stopped.
    /// If the runtime ends before then, the effect is that of a crash.
    pub async fn stop(&self, how: Farewell) -> Result<(), StopError> {
        let stopping = self.shared.runtime.spawn(self.clone().stop_and_wait(how));
        // The task is cancelled only when the runtime ends, which also ends the node.
        stopping.await.unwrap_or(Ok(()))
    }

    async fn stop_and_wait(self, how: Farewell) -> Result<(), StopError> {
        if is_in_memory(&self.shared.state_dir) {
            Box::pin(self.hand_over_writes()).await;
        }
        let (reply, answer) = oneshot::channel();
        let stop = Stop { how: Some(how), reply: Some(reply) };
        let sent = self.shared.commands.send(Command::Stop(stop)).await.is_ok();
        let result = if sent { answer.await.ok() } else { None };
        // Nothing is ever sent on this channel; it closes when the node has ended.
        let _ = self.shared.ended.clone().changed().await;
        Ok(result.unwrap_or(Ok(()))?)
    }

    /// Runs a function on the node's task.
    pub(crate) async fn call<T: Send + 'static>(
        &self,
        call: impl FnOnce(&mut Driver) -> T + Send + 'static,
    ) -> Result<T, Stopped> {
        self.call_with_reply(move |driver, reply| {
            let _ = reply.send(call(driver));
        })
        .await
    }

    /// Runs a function on the node's task, passing it a reply channel so that it can respond later.
    pub(crate) async fn call_with_reply<T: Send + 'static>(
        &self,
        ask: impl FnOnce(&mut Driver, Reply<T>) + Send + 'static,
    ) -> Result<T, Stopped> {
        let (reply, answer) = oneshot::channel();
        let call = Box::new(move |driver: &mut Driver| ask(driver, reply));
        self.shared.commands.send(Command::Call(call)).await.map_err(|_| Stopped)?;
        answer.await.map_err(|_| Stopped)
    }

    /// Changes the node's state and waits until that is durable.
    pub(crate) async fn change<T, E>(
        &self,
        change: impl FnOnce(&mut netdb_core::node::Node, netdb_gossip_core::time::Now) -> Result<T, E>
        + Send
        + 'static,
    ) -> Result<T, ChangeError<E>>
    where
        T: Send + 'static,
        E: std::error::Error + Send + 'static,
    {
        self.call_with_reply(move |driver, reply| {
            let refused = |node: &mut _, now| change(node, now).map_err(ChangeError::Refused);
            driver.change_durably(reply, refused, ChangeError::NotDurable);
        })
        .await?
    }
}
