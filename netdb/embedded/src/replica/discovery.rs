//! Periodically contacts the entries of a replica's peer list, and merges with any node there that is not yet known as
//! a live member.
//!
//! Each entry of the peer list has its own loop, so a slow lookup delays no other entry. The task must never keep the
//! node running after the application has dropped its handles.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::{Arc, Weak},
    time::Duration,
};

use futures_util::future::{join, join_all};
use netdb_core::node::{MemberState, Node};
use netdb_gossip_core::{
    identity::{Identity, Name, NodeId},
    token::Token,
};
use rand::seq::SliceRandom;
use tokio::{
    sync::oneshot,
    time::{Instant, sleep},
};

use super::peer::Peer;
use crate::{
    JoinAttemptError,
    clock::wall,
    db::{NetDb, Shared, Stopped},
    driver::Driver,
    entropy,
};

/// The delay after the first attempt to contact a peer. It doubles with each attempt.
const MIN_INTERVAL: Duration = Duration::from_millis(100);
/// The maximum delay between attempts to contact a peer.
const MAX_INTERVAL: Duration = Duration::from_secs(5);
/// The maximum number of addresses that are contacted in one attempt, if a peer's name resolves to several.
const MAX_CONTACTS: usize = 4;
/// Timeout for contacting one address.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long an address is assumed to lead to the member that last responded there. The address may be
/// reassigned, or belong to a load balancer.
const RESPONDER_TTL: Duration = Duration::from_secs(30);

/// The member that last responded at each address, and when. It may advertise a different address.
type Responders = BTreeMap<SocketAddr, (NodeId, Instant)>;

pub(super) struct Discovery {
    node: Weak<Shared>,
    identity: Identity,
    name: Name,
    token: Token,
}

/// Why an entry of the peer list was not reached.
#[derive(Debug, thiserror::Error)]
enum ContactError {
    #[error("failed to resolve the name: {0}")]
    Lookup(#[from] std::io::Error),
    #[error(
        "nothing is listening at {0}; check that the replica is running and that the port is correct"
    )]
    NotRunning(SocketAddr),
    #[error("{0} belongs to another cluster; check that all replicas have the same secret")]
    OtherSecret(SocketAddr),
    #[error(
        "{0} does not accept replicas; it is stopping, or was not started with the shared secret"
    )]
    NotAReplica(SocketAddr),
    #[error(transparent)]
    Join(JoinAttemptError),
    #[error(transparent)]
    Rejected(#[from] crate::JoinRejected),
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

impl Discovery {
    pub(super) fn new(db: &NetDb, token: Token) -> Self {
        let (identity, name) = (db.identity().clone(), db.name().clone());
        Self { node: Arc::downgrade(&db.shared), identity, name, token }
    }

    pub(super) async fn run(self, peers: Vec<Peer>, stopped: oneshot::Receiver<()>) {
        let contacts = join_all(peers.iter().map(|peer| self.follow(peer)));
        tokio::select! {
            // Check for the stop first, because a join request sent after this node announced its departure would admit
            // it again.
            biased;
            _ = stopped => {}
            _ = join(contacts, self.retire_replaced_members()) => {}
        }
    }

    async fn retire_replaced_members(&self) {
        while self.call(Driver::retire_replaced_members).await.is_ok() {
            sleep(MAX_INTERVAL).await;
        }
    }

    async fn follow(&self, peer: &Peer) -> Result<(), Stopped> {
        let (mut responders, mut interval) = (Responders::new(), MIN_INTERVAL);
        loop {
            let result = self.contact_unknown(peer, &mut responders).await;
            let peer = peer.text.clone();
            self.call(move |driver| report(driver, &peer, result)).await?;
            sleep(interval).await;
            interval = (interval * 2).min(MAX_INTERVAL);
        }
    }

    /// Contacts a random sample of the addresses of `peer` at which no live member is known.
    async fn contact_unknown(
        &self,
        peer: &Peer,
        responders: &mut Responders,
    ) -> Result<(), ContactError> {
        let mut addresses = peer.resolve().await?;
        let (own, members) =
            self.call(|driver| (driver.node.gossip().me().addr, driver.node.members())).await?;
        // Prefer addresses of this node's own IP version. A dual-stack name also has addresses of the other version, on
        // which the replicas may not listen.
        let is_own_family = |addr: &SocketAddr| addr.is_ipv4() == own.is_ipv4();
        if addresses.iter().any(is_own_family) {
            addresses.retain(is_own_family);
        }
        // Don't count a member as live until its name is known, because until then it is only assumed to be alive.
        let live =
            members.iter().filter(|info| info.state == MemberState::Alive && info.name.is_some());
        let (ids, known): (BTreeSet<_>, BTreeSet<_>) =
            live.map(|info| (info.member.id, info.member.addr)).unzip();
        responders.retain(|_, (node, at)| ids.contains(node) && at.elapsed() < RESPONDER_TTL);
        addresses.retain(|addr| !known.contains(addr) && !responders.contains_key(addr));
        addresses.shuffle(&mut entropy::system());
        addresses.truncate(MAX_CONTACTS);
        let responses = join_all(addresses.iter().map(|addr| self.merge_with(*addr, own))).await;
        let mut result = Ok(());
        for (addr, response) in addresses.into_iter().zip(responses) {
            match response {
                Ok(node) => drop(responders.insert(addr, (node, Instant::now()))),
                Err(error) => result = Err(error),
            }
        }
        result
    }

    async fn merge_with(&self, addr: SocketAddr, own: SocketAddr) -> Result<NodeId, ContactError> {
        let request = Node::join_request(&self.name, own, wall());
        let response =
            netdb_gossip::join_other(addr, &self.token, &self.identity, request, CONTACT_TIMEOUT);
        let welcome = response.await.map_err(|error| match error {
            JoinAttemptError::NothingListens(_) => ContactError::NotRunning(addr),
            JoinAttemptError::OtherCluster(_) => ContactError::OtherSecret(addr),
            JoinAttemptError::TokenUnknown => ContactError::NotAReplica(addr),
            other => ContactError::Join(other),
        })?;
        let Some(welcome) = welcome else { return Ok(self.identity.node_id()) };
        let merged = self.call(move |driver| driver.node.merge(driver.now(), &welcome));
        merged.await??.ok_or(ContactError::NotAReplica(addr))
    }

    async fn call<T: Send + 'static>(
        &self,
        call: impl FnOnce(&mut Driver) -> T + Send + 'static,
    ) -> Result<T, Stopped> {
        NetDb { shared: self.node.upgrade().ok_or(Stopped)? }.call(call).await
    }
}

/// Records the result of an attempt to contact `peer`. Only the first of consecutive failures is logged.
fn report(driver: &mut Driver, peer: &str, result: Result<(), ContactError>) {
    let Some(replica) = &mut driver.replica else { return };
    match result {
        Ok(()) => drop(replica.unreached.remove(peer)),
        Err(error) => {
            if replica.unreached.insert(peer.to_owned(), error.to_string()).is_none() {
                tracing::warn!(peer, %error, "failed to reach a peer; retrying");
            }
        }
    }
}
