//! The handle of a running node: cheap to clone, never blocks, holds no lock.
//!
//! Every call goes to the one task that owns the node, over a bounded channel; the caller waits for its
//! answer only. Must never keep any state of the node itself.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    path::PathBuf,
    sync::{Arc, atomic::AtomicU64},
    time::Duration,
};

use netdb_core::{
    config::InvalidConfig,
    entry::RowKey,
    node::{
        Farewell, KeysInfo, MemberInfo, NetworkInfo, NodeEvent, RotateError, TokenInfo,
        UpgradeError, VersionsInfo,
    },
    view::{Filter, Row},
};
use netdb_gossip_core::{
    identity::{ClusterId, Identity, Name, NodeId},
    packet::LAST_VERSION,
    time::Wall,
};
use tokio::{
    sync::{broadcast, mpsc, oneshot, watch},
    time::{Instant, sleep},
};

use crate::{
    Settings,
    address::detected,
    command::{Command, Reply, Stop},
    config::{ConfigError, is_reachable},
    driver::{Driver, MAX_WATCHES},
    events::Events,
    info::{Info, Stats},
    network::{AttachError, Network},
    storage::StorageError,
    watch::{Watch, WatchError},
};

/// The most rows in one page, so that no page keeps the node busy for long.
pub const MAX_PAGE: usize = 1024;

/// How long [`NetDb::token`] waits for the token that follows a leave.
const TOKEN_ROTATION_TIMEOUT: Duration = Duration::from_secs(5);

/// The node was stopped, through this handle or another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the database on this host has stopped")]
pub struct Stopped;

/// The stop was not clean. The node is stopped all the same.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StopError {
    /// Some changes that no caller was told are durable are not on disk. Peers that received them still
    /// hold them.
    #[error("the latest changes could not be saved to disk before stopping: {0}")]
    NotDurable(#[from] StorageError),
}

/// Why a change of the node's state did not succeed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChangeError<E: std::error::Error> {
    /// The node refused; nothing changed.
    #[error("{0}")]
    Refused(E),
    /// The change was made and peers may have it, but a crash would undo it here until it is on disk;
    /// the node keeps trying.
    #[error("the change was applied, but is not saved to disk yet: {0}")]
    NotDurable(StorageError),
    /// Nothing changed.
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

/// Why the new address was not advertised.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AdvertiseError {
    /// The address is not reachable; nothing changed.
    #[error(transparent)]
    Address(#[from] ConfigError),
    /// Nothing changed.
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

/// An error that can't occur: only the disk can make the operation fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Never {}

/// A running node. Clones share it. [`NetDb::stop`] ends it properly; when the last clone, [`Network`]
/// and [`Table`](crate::Table) is dropped, it ends without a farewell to the peers, as if its host had
/// failed.
#[derive(Clone, Debug)]
pub struct NetDb {
    pub(crate) shared: Arc<Shared>,
}

#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) commands: mpsc::Sender<Command>,
    /// Closed when the node has ended.
    pub(crate) ended: watch::Receiver<()>,
    pub(crate) id: NodeId,
    pub(crate) identity: Identity,
    pub(crate) name: Name,
    pub(crate) cluster: ClusterId,
    pub(crate) listen: SocketAddr,
    pub(crate) state_dir: PathBuf,
    /// The number of [`Table`](crate::Table)s made so far.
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

    /// This node's id.
    pub fn id(&self) -> NodeId {
        self.shared.id
    }

    /// This node's secret keys, for programs that sign what they publish. Signed messages have to begin with a label of
    /// the program's own: those of this crate begin with `netdb `.
    pub fn identity(&self) -> &Identity {
        &self.shared.identity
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

    /// Attaches to a network: from now on this node holds its tables. Fails if the node is attached
    /// already, even from an earlier run: attachments survive restarts.
    pub async fn attach(&self, network: &str) -> Result<Network, AttachError> {
        let name = Name::new(network)?;
        let wanted = name.clone();
        self.change(move |node, now| node.attach(now, &wanted)).await?;
        Ok(Network::new(self.clone(), name))
    }

    /// The handle of a network, attaching to it first if necessary: for programs that don't care
    /// whether they were attached before.
    pub async fn ensure_attached(&self, network: &str) -> Result<Network, AttachError> {
        match self.attach(network).await {
            Err(AttachError::Refused(netdb_core::node::AttachError::Attached(name))) => {
                Ok(Network::new(self.clone(), name))
            }
            other => other,
        }
    }

    /// The handle of a network, if this node is attached to it.
    pub async fn network(&self, network: &str) -> Result<Option<Network>, Stopped> {
        let Ok(name) = Name::new(network) else { return Ok(None) };
        let wanted = name.clone();
        let attached = self.call(move |driver| driver.is_attached(&wanted)).await?;
        Ok(attached.then(|| Network::new(self.clone(), name)))
    }

    /// The networks to which this node is attached, including the cluster network.
    pub async fn networks(&self) -> Result<Vec<NetworkInfo>, Stopped> {
        self.call(|driver| driver.node.networks()).await
    }

    /// Cluster time: the own clock plus the median clock offset of the live nodes.
    pub async fn cluster_time(&self) -> Result<Wall, Stopped> {
        self.call(|driver| driver.node.cluster_time(driver.now())).await
    }

    /// All networks of the cluster.
    pub async fn known_networks(&self) -> Result<KnownNetworks, Stopped> {
        self.call(|driver| driver.node.known_networks()).await
    }

    /// The nodes of the cluster as this one sees them, itself included.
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

    /// Advertises this address to the other nodes from now on, and keeps it. Only needed if the address
    /// can't be found on this host, as behind NAT; otherwise a changed address is detected
    /// automatically.
    pub async fn advertise(&self, address: SocketAddr) -> Result<(), AdvertiseError> {
        if !is_reachable(address) {
            return Err(ConfigError::Advertise(address).into());
        }
        Ok(self.call(move |driver| driver.advertise(address)).await?)
    }

    /// Undoes [`NetDb::advertise`]: advertises the source address of packets to `peers`, or else that of the default route,
    /// and detects its changes from now on.
    pub async fn advertise_towards(&self, peers: Vec<SocketAddr>) -> Result<(), AdvertiseError> {
        let local = self.local_addr();
        let address = detected(local, &peers)?;
        Ok(self.call(move |driver| driver.advertise_detected(address, local)).await?)
    }

    /// Announces this node at an address where a member may be that advertises another one. If one answers, the two
    /// are in contact again.
    pub async fn search(&self, at: SocketAddr) -> Result<(), Stopped> {
        self.call(move |driver| {
            let now = driver.now();
            driver.node.search(now, at);
        })
        .await
    }

    /// Advertises further addresses of this node, at most three, such as one in a private network; none by default. Other
    /// nodes prefer the first of them that answers, and fall back on the address that all can reach.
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

    /// The address that packets to each member take, where that is not the one that the member tells all others.
    pub async fn routes(&self) -> Result<BTreeMap<NodeId, SocketAddr>, Stopped> {
        let routes = |driver: &mut Driver| {
            let gossip = driver.node.gossip();
            let others = gossip.members().filter_map(|(member, _)| {
                let route = gossip.route(member.id)?;
                (route != member.addr).then_some((member.id, route))
            });
            others.collect()
        };
        self.call(routes).await
    }

    /// The source address of a node's last packet, whatever address that node tells.
    pub async fn source_of(&self, node: NodeId) -> Result<Option<SocketAddr>, Stopped> {
        self.call(move |driver| driver.node.gossip().source(node)).await
    }

    /// The address of another running node with this node's keys, because the state directory was
    /// copied, and whether this one stands aside for it, cut off from the cluster.
    pub async fn duplicate(&self) -> Result<Option<(SocketAddr, bool)>, Stopped> {
        self.call(|driver| driver.node.duplicate()).await
    }

    /// Members that did not admit this node when it last opened a stream to them, as none admits an
    /// evicted one. One that is stopping does so too, and one that has not heard yet that this node has
    /// joined.
    pub async fn refused_by(&self) -> Result<BTreeSet<NodeId>, Stopped> {
        self.call(|driver| driver.transport.refused_by()).await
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

    /// Live nodes that have not taken the newest key in time. The rotation goes on without them.
    pub async fn stragglers(&self) -> Result<Vec<NodeId>, Stopped> {
        self.call(|driver| driver.node.stragglers(driver.now())).await
    }

    /// Members that have sent this node a forged row within the last day. Nodes pass on only what they have checked, so these
    /// have forged it themselves.
    pub async fn forgers(&self) -> Result<Vec<NodeId>, Stopped> {
        self.call(|driver| driver.node.forgers(driver.now())).await
    }

    /// Starts a rotation of the cluster key. [`NetDb::keys`] shows its progress.
    pub async fn rotate_keys(&self) -> Result<(), ChangeError<RotateError>> {
        self.change(netdb_core::node::Node::rotate).await
    }

    /// The protocol version that the cluster follows, and the members that prevent the next one.
    pub async fn versions(&self) -> Result<VersionsInfo, Stopped> {
        self.call(|driver| driver.node.versions(driver.now())).await
    }

    /// The members and former members, and whether this node is with the majority.
    pub async fn roster(&self) -> Result<crate::Roster, Stopped> {
        self.call(|driver| driver.node.roster(driver.now())).await
    }

    /// Declares these nodes lost: while they are down, they count as nodes that left. Every node has to
    /// be told.
    pub async fn set_lost(&self, nodes: BTreeSet<NodeId>) -> Result<(), Stopped> {
        self.call(move |driver| driver.node.set_lost(nodes)).await
    }

    /// Moves the cluster to the highest protocol version that all live nodes speak. This also happens
    /// automatically once all nodes have spoken it for ten minutes. Absent nodes that don't speak it
    /// are left out until they are upgraded. This can't be undone. Returns that version.
    pub async fn finish_upgrade(&self) -> Result<u8, ChangeError<UpgradeError>> {
        match self.change(netdb_core::node::Node::finish_upgrade).await {
            // As every new cluster does.
            Err(ChangeError::Refused(UpgradeError::Finished(LAST_VERSION))) => Ok(LAST_VERSION),
            other => other,
        }
    }

    /// The token with which nodes join, or `None` if it has not reached this node yet, and while evictions are
    /// [split](Self::are_evictions_split). Anyone who has it can join. After a leave this waits five seconds for the new one.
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

    /// Replaces the token, with an optional expiry. The old one admits no further node once the change
    /// has spread; nodes that joined with it stay.
    pub async fn rotate_token(
        &self,
        expires: Option<Duration>,
    ) -> Result<TokenInfo, ChangeError<Never>> {
        self.change(move |node, now| Ok(node.rotate_token(now, expires).0)).await
    }

    /// All events of the node and its cluster from now on.
    pub async fn events(&self) -> Result<Events, Stopped> {
        let receiver: broadcast::Receiver<NodeEvent> =
            self.call(|driver| driver.events.subscribe()).await?;
        Ok(Events::new(receiver))
    }

    /// Watches rows: first the existing ones, then [`EventKind::SnapshotEnd`], then changes.
    ///
    /// [`EventKind::SnapshotEnd`]: crate::EventKind::SnapshotEnd
    pub async fn watch(&self, filter: Filter) -> Result<Watch, WatchError> {
        let events = self.call(move |driver| driver.watch(filter)).await?;
        events.map(Watch::new).ok_or(WatchError::TooMany(MAX_WATCHES))
    }

    /// All events of these watches of this node up to now, watch by watch: with them the reader has seen every write that
    /// was answered before the call. Not cancel-safe: events are lost if the future is dropped.
    pub async fn catch_up(&self, watches: &mut [Watch]) -> Result<Vec<crate::Event>, Stopped> {
        let ids: Vec<_> = watches.iter().map(|watch| watch.id).collect();
        let pending =
            move |driver: &mut Driver| ids.into_iter().map(|id| driver.drain_watch(id)).collect();
        let pending: Vec<_> = self.call(pending).await?;
        let mut all = Vec::new();
        for (watch, (sent, mut rest)) in watches.iter_mut().zip(pending) {
            // Later events may be in the channel by now.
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

    /// The rows after `after`, at most `limit` and never more than [`MAX_PAGE`]. Empty at the end.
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

    /// Applies new timings and limits, as far as they can change in a running node.
    pub async fn reload(&self, settings: Settings) -> Result<(), ChangeError<InvalidConfig>> {
        settings.validate().map_err(ChangeError::Refused)?;
        let reload = self.call(move |driver| {
            let now = driver.now();
            driver.node.reconfigure(now, settings);
        });
        Ok(reload.await?)
    }

    /// Leaves the cluster for good: the node's rows go, its admission ends, and its state directory can
    /// only be used for a new `init` or `join`. The others change the join token and the cluster's key.
    pub async fn leave(&self) -> Result<(), StopError> {
        self.stop(Farewell::Leaving).await
    }

    /// Stops the node: tells the peers why, waits at most a second for their confirmation, writes all
    /// pending changes, and closes everything. Afterwards port and state directory are free again.
    /// Stopping twice is not an error.
    pub async fn stop(&self, how: Farewell) -> Result<(), StopError> {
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
        self.call_later(move |driver, reply| {
            let _ = reply.send(call(driver));
        })
        .await
    }

    /// Runs a function on the node's task whose answer may come later.
    pub(crate) async fn call_later<T: Send + 'static>(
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
        self.call_later(move |driver, reply| {
            let refused = |node: &mut _, now| change(node, now).map_err(ChangeError::Refused);
            driver.change_durably(reply, refused, ChangeError::NotDurable);
        })
        .await?
    }
}
