//! The additional state of a node that was opened as a [replica](crate::NetDb::open_replica).

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};

use netdb_core::node::{MemberInfo, MemberState};
use netdb_gossip_core::{identity::NodeId, token::Token};
use tokio::sync::oneshot;

use super::Driver;
use crate::{Name, NetworkInfo, ip_version::IpVersion};

/// Why an entry of a replica's peer list was not reached. The replica keeps retrying.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PeerError {
    /// The lookup failed with this message from the resolver.
    #[error("{0}; check that the peer is running, and in Kubernetes use a headless service's name")]
    Lookup(String),
    /// The TCP port is closed.
    #[error(
        "nothing is listening at {0}; check that the replica is running and that the port is correct"
    )]
    NotRunning(SocketAddr),
    /// The TCP connection timed out, or there is no route.
    #[error("failed to connect to {0} ({1}); check that the host is up and allows TCP and UDP")]
    Unreachable(SocketAddr, std::io::ErrorKind),
    /// The peer accepts this replica over TCP, but doesn't become a live member.
    #[error(
        "{addr} answers TCP, but not UDP at its advertised address {advertised}; allow or publish the UDP \
         port on both replicas, and set `advertise` behind a port mapping"
    )]
    NoUdp {
        /// The address from the peer list.
        addr: SocketAddr,
        /// The address at which the peer expects packets.
        advertised: SocketAddr,
    },
    /// This replica listens at this loopback or IPv4 address, but the peer is remote or has only IPv6.
    #[error("this replica listens at {0}, which the peer can't reach; set `listen` to [::]:{port}", port = .0.port())]
    ListenAddress(SocketAddr),
    /// The peer has a different secret.
    #[error("{0} belongs to another cluster; check that all replicas have the same secret")]
    OtherSecret(SocketAddr),
    /// The program at this address is not a running replica.
    #[error(
        "{0} does not accept replicas; it is stopping, or was not started with the shared secret"
    )]
    NotAReplica(SocketAddr),
    /// Any other failure, with its message.
    #[error("{0}")]
    Other(String),
}

pub(crate) struct ReplicaState {
    /// The token derived from the shared secret. It is accepted in addition to the cluster's join token.
    pub(super) token: Token,
    /// See [`NetDb::unreached_peers`](crate::NetDb::unreached_peers).
    pub(crate) unreached: BTreeMap<String, PeerError>,
    /// The entries of the peer list whose first contact has not ended yet.
    untried: BTreeSet<String>,
    /// `None` if the listening address determines the IP version.
    pub(crate) ip_version: Option<IpVersion>,
    /// Whether the replica started as the only member despite its peer list, and has not caught up with a peer since.
    awaits_first_peer: bool,
    /// The nodes that the application declared lost.
    lost: BTreeSet<NodeId>,
    /// The failed members that count as replaced, because a live member has the same name.
    replaced: BTreeSet<NodeId>,
    /// Dropping this ends the discovery task.
    _discovery: oneshot::Sender<()>,
}

impl ReplicaState {
    pub(crate) fn new(
        token: Token,
        ip_version: Option<IpVersion>,
        discovery: oneshot::Sender<()>,
    ) -> Self {
        let (unreached, untried, lost, replaced) = Default::default();
        Self {
            token,
            unreached,
            untried,
            ip_version,
            lost,
            replaced,
            awaits_first_peer: false,
            _discovery: discovery,
        }
    }
}

/// Whether a member is known to be alive. Until its name has arrived, it is only assumed to be alive.
pub(crate) fn is_live(info: &MemberInfo) -> bool {
    info.state == MemberState::Alive && info.name.is_some()
}

impl Driver {
    /// Makes a replica without other members report that it is alone. The core reports that only if it knows members. A
    /// replica whose peer list is empty is the first one, and waits for nobody.
    pub(crate) fn expect_peers(&mut self, peers: BTreeSet<String>) {
        if peers.is_empty() {
            return self.node.mark_established();
        }
        let Some(replica) = &mut self.replica else { return };
        replica.untried = peers;
        let members = self.node.states().filter(|(_, state)| *state != MemberState::Left);
        replica.awaits_first_peer = members.count() <= 1;
        self.review_expected_merge();
    }

    pub(crate) fn mark_caught_up(&mut self) {
        let Some(replica) = &mut self.replica else { return };
        replica.awaits_first_peer = false;
        self.review_expected_merge();
    }

    /// Records the result of the latest attempt to contact an entry of the peer list. Returns the previous error.
    pub(crate) fn set_peer_error(
        &mut self,
        peer: &str,
        error: Option<PeerError>,
    ) -> Option<PeerError> {
        let ReplicaState { unreached, untried, .. } = self.replica.as_mut()?;
        untried.remove(peer);
        let previous = unreached.remove(peer);
        unreached.extend(error.map(|error| (peer.to_owned(), error)));
        self.review_expected_merge();
        previous
    }

    /// The number of other members, if all of them are live and every entry of a replica's peer list has been reached.
    pub(crate) fn peer_count_if_all_are_present(&self) -> Option<usize> {
        let mut replica = self.replica.iter();
        let is_list_reached = replica.all(|it| it.untried.is_empty() && it.unreached.is_empty());
        let live: BTreeSet<NodeId> =
            self.node.members().into_iter().filter(is_live).map(|it| it.member.id).collect();
        // After a merge, the roster lists the other group before the member list does.
        let mut roster = self.node.roster(self.now()).nodes.into_iter();
        let is_complete =
            roster.all(|(id, it)| live.contains(&id) || it.has_left || it.is_given_up);
        (is_list_reached && is_complete).then(|| live.len().saturating_sub(1))
    }

    /// A peer that was not reached may belong to a group that this replica has never met.
    fn review_expected_merge(&mut self) {
        let Some(replica) = &self.replica else { return };
        self.node.set_expects_merge(replica.awaits_first_peer || !replica.unreached.is_empty());
    }

    pub(crate) fn awaits_first_peer(&self) -> bool {
        self.replica.as_ref().is_some_and(|replica| replica.awaits_first_peer)
    }

    pub(crate) fn network(&self, name: &Name) -> Option<NetworkInfo> {
        self.node.network(name).map(|info| self.with_alone(info))
    }

    pub(crate) fn networks(&self) -> Vec<NetworkInfo> {
        self.node.networks().into_iter().map(|info| self.with_alone(info)).collect()
    }

    fn with_alone(&self, info: NetworkInfo) -> NetworkInfo {
        NetworkInfo { alone: info.alone || self.awaits_first_peer(), ..info }
    }

    #[cfg(feature = "unstable")]
    pub(crate) fn set_lost(&mut self, mut nodes: BTreeSet<NodeId>) {
        if let Some(replica) = &mut self.replica {
            replica.lost.clone_from(&nodes);
            nodes.extend(&replica.replaced);
        }
        self.node.set_lost(nodes);
    }

    /// Declares a failed member lost if a live member has its name, which means that the replica restarted with a new
    /// ID. After a crash loop, the old IDs would otherwise outnumber the live members, and no majority could ever
    /// remove them.
    pub(crate) fn retire_replaced_members(&mut self) {
        let Some(replica) = &mut self.replica else { return };
        let members = self.node.members();
        let in_state = |state| members.iter().filter(move |info| info.state == state);
        let mut live_names = BTreeSet::new();
        for info in in_state(MemberState::Alive) {
            live_names.extend(&info.name);
            replica.replaced.remove(&info.member.id);
        }
        let replaced = in_state(MemberState::Failed)
            .filter(|info| info.name.as_ref().is_some_and(|name| live_names.contains(name)));
        replica.replaced.extend(replaced.map(|info| info.member.id));
        if !replica.replaced.is_empty() {
            let admitted = self.node.admitted().into_iter().map(|(node, _)| node);
            replica.replaced = admitted.filter(|node| replica.replaced.contains(node)).collect();
        }
        self.node.set_lost(&replica.lost | &replica.replaced);
    }
}
