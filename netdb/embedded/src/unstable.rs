//! The methods that only the netnode daemon needs. They exist with the feature `unstable`, and may change with any release.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{Ipv4Addr, SocketAddr},
};

use netdb_gossip_core::token::Token;
use tokio::sync::mpsc;

use crate::{
    AdvertiseError, BindError, ClusterId, Config, Identity, InitError, JoinError, JoinRejected,
    Joined, Joiner, JoinerQuestions, MAX_UNTAKEN, Name, NetDb, NodeId, OpenError, ParseTokenError,
    StateDirError, Stopped, TokenInfo, Watch,
    address::detect_address,
    driver::Driver,
    identity_file,
    init::{configured_cluster, init_in_background},
    open::load_state,
    state_dir::StateDir,
};

impl NetDb {
    /// Like [`NetDb::init`], for an application that keeps its own files in the state directory.
    ///
    /// `prepare` writes those files. It runs after the directory is known to belong to no cluster, and before
    /// the cluster state is written. After a crash, either the cluster and the files both exist, or the call
    /// can be repeated.
    #[doc(hidden)]
    pub async fn init_prepared(
        config: &Config,
        prepare: impl FnOnce() -> io::Result<()> + Send + 'static,
    ) -> Result<TokenInfo, InitError> {
        init_in_background(config, prepare).await
    }

    /// Like [`NetDb::is_member`], but returns the ID of the cluster.
    #[doc(hidden)]
    pub fn stored_cluster(config: &Config) -> Result<Option<ClusterId>, InitError> {
        configured_cluster(config)
    }

    /// Returns the cluster that issued a join token, even if the token has expired or has been replaced.
    #[doc(hidden)]
    pub fn cluster_of_token(token: &str) -> Result<ClusterId, ParseTokenError> {
        Ok(token.trim().parse::<Token>()?.cluster())
    }

    /// Like [`NetDb::join`], for a reinstalled host that replaces its former node `old`, given by name, ID or
    /// ID prefix. Also returns the old node's ID. If there is no such member, nothing is written.
    #[doc(hidden)]
    pub async fn join_replacing(
        config: &Config,
        token: &str,
        peers: &[SocketAddr],
        old: &str,
    ) -> Result<(Joined, NodeId), JoinError> {
        let joined = Self::join_prepared(config, token, peers, Some(old), |_| Ok(())).await;
        let (joined, replaced) = joined?;
        // A successful join with `old` set always returns the replaced node.
        replaced.map(|replaced| (joined, replaced)).ok_or_else(|| JoinRejected.into())
    }

    /// Like [`NetDb::join`], for an application that keeps its own files in the state directory. If `old` is
    /// given, the new node replaces that node.
    ///
    /// `prepare` receives the old node's ID and writes the files. It runs after the cluster has admitted this
    /// node, and before the cluster state is written. After a crash, either the membership and the files both
    /// exist, or the join can be repeated.
    #[doc(hidden)]
    pub async fn join_prepared(
        config: &Config,
        token: &str,
        peers: &[SocketAddr],
        old: Option<&str>,
        prepare: impl FnOnce(Option<NodeId>) -> io::Result<()> + Send + 'static,
    ) -> Result<(Joined, Option<NodeId>), JoinError> {
        Joiner::new(config, token).await?.join(peers, old, prepare).await
    }

    /// Reads the node ID from a state directory without starting the node.
    #[doc(hidden)]
    pub fn stored_id(state_dir: &std::path::Path) -> Result<Option<NodeId>, StateDirError> {
        let Some(dir) = StateDir::find(state_dir)? else { return Ok(None) };
        Ok(identity_file::load(&dir)?.map(|identity| identity.node_id()))
    }

    /// Like [`NetDb::open`], for a state directory that may be a copy. The node serves its local replica, but sends and
    /// accepts nothing until [`NetDb::end_hold`] is called.
    #[doc(hidden)]
    pub async fn open_held(config: Config) -> Result<Self, OpenError> {
        config.validate()?;
        let mut state = load_state(&config.state_dir).await?;
        state.is_held = true;
        Self::start(config, state, None, Vec::new()).await
    }

    /// Lets a node from [`NetDb::open_held`] take part in the cluster.
    #[doc(hidden)]
    pub async fn end_hold(&self) -> Result<(), Stopped> {
        self.call(|driver| driver.node.end_hold(driver.now())).await
    }

    /// Returns this node's secret keys, for applications that sign their own data. Prefix signed messages
    /// with your own domain label. This crate's labels start with `netdb `.
    #[doc(hidden)]
    pub fn identity(&self) -> &Identity {
        &self.shared.identity
    }

    /// Undoes [`NetDb::advertise`]: advertises the source address of packets to `peers`, or else that of the default route,
    /// and detects its changes from now on.
    #[doc(hidden)]
    pub async fn advertise_towards(&self, peers: Vec<SocketAddr>) -> Result<(), AdvertiseError> {
        let local = self.local_addr();
        let address = detect_address(local, &peers)?;
        Ok(self.call(move |driver| driver.advertise_detected(address, local)).await?)
    }

    /// If this node listens on one address, makes it also listen at `address`, and send from there to the subnet of
    /// `address`. The host need not have that address yet.
    #[doc(hidden)]
    pub async fn listen_in_subnet(
        &self,
        address: Ipv4Addr,
        prefix_len: u8,
    ) -> Result<Result<(), BindError>, Stopped> {
        self.call(move |driver| driver.transport.listen_in_subnet(address, prefix_len)).await
    }

    /// Sends an announcement of this node to the address `at`, in search of a member that is reachable there although
    /// it advertises a different address. A response restores contact with that member.
    #[doc(hidden)]
    pub async fn search(&self, at: SocketAddr) -> Result<(), Stopped> {
        self.call(move |driver| {
            let now = driver.now();
            driver.node.search(now, at);
        })
        .await
    }

    /// Like [`NetDb::search`], but also sends the row of `table` in the cluster network whose key is this node's ID.
    #[doc(hidden)]
    pub async fn search_with_row(
        &self,
        at: SocketAddr,
        table: &'static str,
    ) -> Result<(), Stopped> {
        self.call(move |driver| {
            let now = driver.now();
            driver.node.search(now, at);
            driver.node.present_row(now, at, table);
        })
        .await
    }

    /// Returns the destination address in use for each member that is not reached at its main advertised
    /// address.
    #[doc(hidden)]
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

    /// Returns the source address of the last packet from `node`, which may differ from its advertised
    /// address.
    #[doc(hidden)]
    pub async fn source_of(&self, node: NodeId) -> Result<Option<SocketAddr>, Stopped> {
        self.call(move |driver| driver.node.gossip().source(node)).await
    }

    /// Reports whether another running node has this node's keys, which happens when the state directory is
    /// copied.
    ///
    /// Returns the other node's address, and whether this node has fenced itself off from the cluster as a
    /// result.
    #[doc(hidden)]
    pub async fn duplicate(&self) -> Result<Option<(SocketAddr, bool)>, Stopped> {
        self.call(|driver| driver.node.duplicate()).await
    }

    /// Returns the members that rejected this node's last attempt to open a stream.
    ///
    /// All members reject an evicted node. A member also rejects streams while it is stopping, or before it
    /// learns that this node has joined.
    #[doc(hidden)]
    pub async fn refused_by(&self) -> Result<BTreeSet<NodeId>, Stopped> {
        self.call(|driver| driver.transport.refused_by()).await
    }

    /// Returns the live nodes that did not adopt the newest key in time. The rotation continues without them.
    #[doc(hidden)]
    pub async fn stragglers(&self) -> Result<Vec<NodeId>, Stopped> {
        self.call(|driver| driver.node.stragglers(driver.now())).await
    }

    /// Members that have sent this node a forged row within the last day. Nodes forward only verified rows,
    /// so the sender of a forged row is the forger.
    #[doc(hidden)]
    pub async fn forgers(&self) -> Result<Vec<NodeId>, Stopped> {
        self.call(|driver| driver.node.forgers(driver.now())).await
    }

    /// The members and former members, and whether this node is in the majority.
    #[doc(hidden)]
    pub async fn roster(&self) -> Result<crate::Roster, Stopped> {
        self.call(|driver| driver.node.roster(driver.now())).await
    }

    /// Declares these nodes permanently lost. While they are down, they are treated as if they had left the cluster.
    /// Call this on every node.
    #[doc(hidden)]
    pub async fn set_lost(&self, nodes: BTreeSet<NodeId>) -> Result<(), Stopped> {
        self.call(move |driver| driver.set_lost(nodes)).await
    }

    /// Drains the pending events of `watches`, which must belong to this node, and returns them grouped by
    /// watch. Afterwards the caller has seen every write that was acknowledged before the call.
    ///
    /// This method is not cancel-safe: events are lost if the future is dropped.
    #[doc(hidden)]
    pub async fn catch_up(&self, watches: &mut [Watch]) -> Result<Vec<crate::Event>, Stopped> {
        self.drain(watches).await
    }

    /// Returns all admitted nodes, with their names at the time of admission. Unlike
    /// [`members`](Self::members), this includes nodes that never started.
    #[doc(hidden)]
    pub async fn admitted(&self) -> Result<Vec<(NodeId, Name)>, Stopped> {
        self.call(|driver| driver.node.admitted()).await
    }

    /// Returns the members that `node` admitted.
    #[doc(hidden)]
    pub async fn let_in_by(&self, node: NodeId) -> Result<Vec<NodeId>, Stopped> {
        self.call(move |driver| driver.node.let_in_by(node)).await
    }

    /// Members that would ignore an eviction, since they don't [trust](Self::trust_authority) this node's authority.
    #[doc(hidden)]
    pub async fn not_obeying(&self) -> Result<Vec<NodeId>, Stopped> {
        self.call(|driver| driver.node.not_obeying()).await
    }

    /// Other members that report trusting an authority, in a cluster that was created without one.
    #[doc(hidden)]
    pub async fn obeying_any(&self) -> Result<Vec<NodeId>, Stopped> {
        self.call(|driver| driver.node.obeying_any()).await
    }

    /// The nodes that left and can still be evicted, with their names at the time of admission.
    #[doc(hidden)]
    pub async fn former_members(&self) -> Result<Vec<(NodeId, Name)>, Stopped> {
        self.call(|driver| driver.node.former_members()).await
    }

    /// Whether two sides of a partition evicted different nodes. Joins are refused until a node with the
    /// authority key has received both evictions and re-signed them, which happens automatically.
    #[doc(hidden)]
    pub async fn are_evictions_split(&self) -> Result<bool, Stopped> {
        self.call(|driver| driver.node.are_evictions_split()).await
    }

    /// Starts receiving the requests that joining nodes send with [`Joiner::ask`](crate::Joiner::ask).
    /// Replaces any previous receiver.
    #[doc(hidden)]
    pub async fn serve_joiners(&self) -> Result<JoinerQuestions, Stopped> {
        let (sender, queue) = mpsc::channel(MAX_UNTAKEN);
        self.call(move |driver| driver.joiners = Some(sender)).await?;
        Ok(JoinerQuestions(queue))
    }
}
