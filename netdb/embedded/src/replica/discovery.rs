//! Periodically contacts the entries of a replica's peer list, and merges with any node there that is not yet known as
//! a live member.
//!
//! Each entry of the peer list has its own loop, so a slow lookup delays no other entry. The task must never keep the
//! node running after the application has dropped its handles.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::ErrorKind,
    mem::discriminant,
    net::{IpAddr, SocketAddr},
    sync::{Arc, Weak},
    time::Duration,
};

use futures_util::future::{join_all, join3};
use netdb_core::node::Node;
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
    address::ipv6_wildcard,
    catch_up::{CATCH_UP_INTERVAL, Witnesses},
    clock::wall,
    db::{NetDb, Shared},
    driver::{Driver, PeerError, is_live},
    entropy,
    ip_version::preferred_address,
    reply::Stopped,
};

/// The delay after the first attempt to contact a peer. It doubles with each attempt.
pub(crate) const MIN_INTERVAL: Duration = Duration::from_millis(100);
/// The maximum delay between attempts to contact a peer.
pub(crate) const MAX_INTERVAL: Duration = Duration::from_secs(5);
/// The maximum number of addresses that are contacted in one attempt, if a peer's name resolves to several.
const MAX_CONTACTS: usize = 4;
/// Timeout for contacting one address.
pub(crate) const CONTACT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long an address is assumed to lead to the member that last responded there. The address may be
/// reassigned, or belong to a load balancer.
const RESPONDER_TTL: Duration = Duration::from_secs(30);
/// How long a peer may answer TCP without becoming a live member, before UDP is reported as blocked.
const UDP_TIMEOUT: Duration = Duration::from_secs(5);

/// The results of earlier contacts with the addresses of one peer list entry.
#[derive(Default)]
struct Contacts {
    /// The member that last responded at each address, and when. It may advertise a different address.
    responders: BTreeMap<SocketAddr, (NodeId, Instant)>,
    /// Since when each address has answered TCP although its node is not a live member.
    tcp_only: BTreeMap<SocketAddr, Instant>,
}

pub(super) struct Discovery {
    node: Weak<Shared>,
    identity: Identity,
    name: Name,
    token: Token,
    listen: SocketAddr,
}

impl Discovery {
    pub(super) fn new(db: &NetDb, token: Token) -> Self {
        let (identity, name) = (db.shared.identity.clone(), db.name().clone());
        Self { node: Arc::downgrade(&db.shared), identity, name, token, listen: db.local_addr() }
    }

    pub(super) async fn run(self, peers: Vec<Peer>, stopped: oneshot::Receiver<()>) {
        let contacts = join_all(peers.iter().map(|peer| self.follow(peer)));
        tokio::select! {
            // Check for the stop first, because a join request sent after this node announced its departure would admit
            // it again.
            biased;
            _ = stopped => {}
            _ = join3(contacts, catch_up(&self.node), self.review_periodically()) => {}
        }
    }

    async fn review_periodically(&self) {
        let review = |driver: &mut Driver| {
            driver.retire_replaced_members();
            driver.review_ip_version();
        };
        while self.call(review).await.is_ok() {
            sleep(MAX_INTERVAL).await;
        }
    }

    async fn follow(&self, peer: &Peer) -> Result<(), Stopped> {
        let (mut contacts, mut interval) = (Contacts::default(), MIN_INTERVAL);
        loop {
            let result = self.contact_unknown(peer, &mut contacts).await;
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
        Contacts { responders, tcp_only }: &mut Contacts,
    ) -> Result<(), PeerError> {
        let mut addresses =
            peer.resolve().await.map_err(|error| PeerError::Lookup(error.to_string()))?;
        let listen = self.adapt_ip_version(peer, &addresses).await.map_err(other)?;
        let view = self.call(|driver| (driver.node.gossip().me().addr, driver.node.members()));
        let (own, members) = view.await.map_err(other)?;
        // Prefer addresses of this node's own IP version. A dual-stack name also has addresses of the other version, on
        // which the replicas may not listen.
        let is_own_family = |addr: &SocketAddr| addr.is_ipv4() == own.is_ipv4();
        if addresses.iter().any(is_own_family) {
            addresses.retain(is_own_family);
        }
        let live = members.iter().filter(|info| is_live(info));
        let (ids, known): (BTreeSet<_>, BTreeSet<_>) =
            live.map(|info| (info.member.id, info.member.addr)).unzip();
        responders.retain(|_, (node, at)| ids.contains(node) && at.elapsed() < RESPONDER_TTL);
        addresses.retain(|addr| !known.contains(addr) && !responders.contains_key(addr));
        tcp_only.retain(|addr, _| addresses.contains(addr));
        addresses.shuffle(&mut entropy::system());
        addresses.truncate(MAX_CONTACTS);
        // Sort the sample, so that the reported error doesn't change at random.
        addresses.sort_unstable();
        let responses = join_all(addresses.iter().map(|addr| self.merge_with(*addr, own))).await;
        let mut result = Ok(());
        for (addr, response) in addresses.into_iter().zip(responses) {
            let since = tcp_only.remove(&addr).unwrap_or_else(Instant::now);
            match response {
                Ok(node) if ids.contains(&node) => {
                    responders.insert(addr, (node, Instant::now()));
                }
                Ok(node) => {
                    tcp_only.insert(addr, since);
                    if since.elapsed() >= UDP_TIMEOUT {
                        let known = members.iter().find(|info| info.member.id == node);
                        let advertised = known.map_or(addr, |info| info.member.addr);
                        result = Err(PeerError::NoUdp { addr, advertised });
                    }
                }
                Err(error) => result = Err(error),
            }
        }
        if let Err(PeerError::NotRunning(addr) | PeerError::NoUdp { addr, .. }) = result
            && !can_receive(listen.ip(), addr.ip().to_canonical())
        {
            return Err(PeerError::ListenAddress(self.listen));
        }
        result
    }

    /// Lets the node choose its IP version with the new addresses of `peer`. Returns the effective listening address.
    async fn adapt_ip_version(
        &self,
        peer: &Peer,
        addresses: &[SocketAddr],
    ) -> Result<SocketAddr, Stopped> {
        let (peer, address, listen) =
            (peer.text.clone(), preferred_address(addresses), self.listen);
        self.call(move |driver| {
            let version = driver.replica.as_mut().and_then(|it| it.ip_version.as_mut());
            let Some(version) = version else { return listen };
            version.set_peer(&peer, address);
            driver.review_ip_version();
            if driver.transport.listens_on_ipv6() { ipv6_wildcard(listen) } else { listen }
        })
        .await
    }

    async fn merge_with(&self, addr: SocketAddr, own: SocketAddr) -> Result<NodeId, PeerError> {
        let request = Node::join_request(&self.name, own, wall());
        let response =
            netdb_gossip::join_other(addr, &self.token, &self.identity, request, CONTACT_TIMEOUT);
        let welcome = response.await.map_err(|error| match error {
            JoinAttemptError::NothingListens(_) => PeerError::NotRunning(addr),
            JoinAttemptError::OtherCluster(_) => PeerError::OtherSecret(addr),
            JoinAttemptError::TokenUnknown | JoinAttemptError::NotNetnode(_) => {
                PeerError::NotAReplica(addr)
            }
            JoinAttemptError::NotReached(_) => PeerError::Unreachable(addr, ErrorKind::TimedOut),
            JoinAttemptError::Connect { error, .. } => PeerError::Unreachable(addr, error.kind()),
            error => other(error),
        })?;
        let Some(welcome) = welcome else { return Ok(self.identity.node_id()) };
        let merged = self.call(move |driver| driver.node.merge(driver.now(), &welcome));
        merged.await.map_err(other)?.map_err(other)?.ok_or(PeerError::NotAReplica(addr))
    }

    async fn call<T: Send + 'static>(
        &self,
        call: impl FnOnce(&mut Driver) -> T + Send + 'static,
    ) -> Result<T, Stopped> {
        handle(&self.node)?.call(call).await
    }
}

/// Clears the `alone` flag even if the application never waits for peers.
pub(crate) async fn catch_up(node: &Weak<Shared>) -> Result<(), Stopped> {
    while handle(node)?.call(|driver| driver.awaits_first_peer()).await? {
        let since = handle(node)?.cluster_time().await?;
        sleep(CATCH_UP_INTERVAL).await;
        handle(node)?.has_caught_up(1, Witnesses::Any, since).await?;
    }
    Ok(())
}

/// A handle to the node, unless the application has dropped all of its own.
pub(crate) fn handle(node: &Weak<Shared>) -> Result<NetDb, Stopped> {
    Ok(NetDb { shared: node.upgrade().ok_or(Stopped)? })
}

/// Whether a socket that is bound to `own` can receive packets from the host `peer`.
fn can_receive(own: IpAddr, peer: IpAddr) -> bool {
    peer.is_loopback() || (!own.is_loopback() && (own.is_ipv6() || peer.is_ipv4()))
}

fn other(error: impl std::error::Error) -> PeerError {
    PeerError::Other(error.to_string())
}

/// Records the result of an attempt to contact `peer`. Consecutive failures of one kind are logged only once.
fn report(driver: &mut Driver, peer: &str, result: Result<(), PeerError>) {
    let previous = driver.set_peer_error(peer, result.clone().err());
    if let Err(error) = result
        && previous.as_ref().map(discriminant) != Some(discriminant(&error))
    {
        tracing::warn!(peer, %error, "failed to reach a peer; retrying");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_listening_address_is_blamed_only_if_the_peer_cannot_reach_it() {
        let can = |own: &str, peer: &str| can_receive(own.parse().unwrap(), peer.parse().unwrap());
        assert!(!can("0.0.0.0", "fd00::2") && !can("127.0.0.1", "10.0.0.2"));
        assert!(can("0.0.0.0", "10.0.0.2") && can("::", "10.0.0.2") && can("::", "fd00::2"));
        assert!(can("127.0.0.1", "127.0.0.2"));
    }
}
