//! Reconnects a member that has lost contact with its cluster, because its peers changed their addresses or
//! are all unknown to it.
//!
//! The member sends an ordinary join request with its own identity, so nodes of every release answer it.

use std::net::SocketAddr;

use netdb_core::node::Node;
use netdb_gossip_core::{identity::NodeId, token::Token};

use crate::{
    address,
    clock::wall,
    db::NetDb,
    join::{JoinError, ask, request_from_application},
    reply::Stopped,
};

/// Why a member failed to rejoin its cluster.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RejoinError {
    /// The token is malformed or of another cluster, or no member accepted it.
    #[error(transparent)]
    Join(#[from] JoinError),
    /// The node that answered was evicted or has left.
    #[error(
        "the host at that address was evicted or has left the cluster; specify a host that is still in the cluster"
    )]
    FormerMember,
    /// All of the given peer addresses belong to this node.
    #[error(
        "that is this host's own address; specify another host, or run the command on the disconnected host"
    )]
    OwnAddress,
    /// This node is not running.
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

/// Uses a join token to reconnect a running member to its own cluster.
#[derive(Debug)]
pub struct Rejoiner {
    db: NetDb,
    token: Token,
}

impl NetDb {
    /// Prepares to join this node's own cluster again. A token of another cluster is refused with
    /// [`JoinError::AlreadyMember`].
    #[doc(hidden)]
    pub fn rejoiner(&self, token: &str) -> Result<Rejoiner, JoinError> {
        let token: Token = token.trim().parse()?;
        if token.cluster() != self.cluster() {
            return Err(JoinError::AlreadyMember(self.shared.state_dir.display().to_string()));
        }
        Ok(Rejoiner { db: self.clone(), token })
    }

    /// Returns the source address of packets that seem to come from this cluster, although this node knows neither
    /// their sender nor their key. If no other member responds, this node's state is probably out of date, and
    /// [`NetDb::rejoiner`] repairs that.
    #[doc(hidden)]
    pub async fn unknown_sender(&self) -> Result<Option<SocketAddr>, Stopped> {
        self.call(|driver| driver.node.unknown_sender(driver.now())).await
    }
}

impl Rejoiner {
    /// Sends a request to the application on `peer`, as [`Joiner::ask`](crate::Joiner::ask) does.
    pub async fn ask(&self, peer: SocketAddr, body: &[u8]) -> Result<Option<Vec<u8>>, JoinError> {
        request_from_application(&self.token, self.db.identity(), peer, body).await
    }

    /// Fetches the cluster's keys, members and addresses from the first of `peers` that responds, and returns
    /// that member. This node keeps its identity and its tables, which then synchronize as after a partition.
    pub async fn join(&self, peers: &[SocketAddr]) -> Result<NodeId, RejoinError> {
        let (db, address) = (&self.db, self.db.info().await?.node.member.addr);
        let is_own = |peer: &SocketAddr| {
            let (listen, at) = (db.local_addr(), peer.ip());
            let is_local = at.is_loopback() || address::source(*peer) == Some(at);
            let is_heard = at == listen.ip() || (is_local && listen.ip().is_unspecified());
            *peer == address || (is_heard && peer.port() == listen.port())
        };
        let others: Vec<SocketAddr> = peers.iter().copied().filter(|peer| !is_own(peer)).collect();
        if others.is_empty() && !peers.is_empty() {
            return Err(RejoinError::OwnAddress);
        }
        let request = || Node::join_request(db.name(), address, wall());
        let welcome = ask(&self.token, db.identity(), &others, request).await?;
        let rejoined = db.call(move |driver| {
            let now = driver.now();
            driver.node.rejoin(now, &welcome)
        });
        rejoined.await?.map_err(JoinError::from)?.ok_or(RejoinError::FormerMember)
    }
}
