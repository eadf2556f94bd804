//! Lists the problems of a running node, for an application's health check.
//!
//! A health check reads only local state, and must never wait for a peer.

use std::net::SocketAddr;

use crate::{
    MemberState, Name, NetDb, Stopped, StorageError, StorageState,
    driver::{Driver, PeerError, is_live},
};

/// A problem that [`NetDb::health`] found.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum HealthProblem {
    /// The node has lost all other members, or is a replica that has not caught up with any peer yet.
    #[error("this node is not in sync with any peer, so its tables may be incomplete")]
    Alone,
    /// This entry of a replica's peer list was not reached.
    #[error("peer {0}: {1}")]
    Peer(String, PeerError),
    /// This member has failed or was shut down, and no live member has its name.
    #[error("member {0} is down or unreachable")]
    MemberDown(Name),
    /// This network's rows are still being fetched.
    #[error("network {0} is not in sync yet; if this persists, check that TCP is allowed")]
    NotSynced(Name),
    /// Another live member has this node's name or advertised address.
    #[error("another member has this node's name or address; set `name` or `advertise`")]
    Conflict,
    /// The node at this address has the same keys as this node.
    #[error("the node at {0} has this node's identity; don't run copies of a state directory")]
    Duplicate(SocketAddr),
    /// Changes can't be written to disk. The node keeps retrying.
    #[error(transparent)]
    Storage(StorageError),
    /// A member has been away for so long, or so many `Cluster` rows were deleted meanwhile, that this node has
    /// forgotten some of the deletions. See the [guarantees](crate#guarantees).
    #[error(
        "member {member} may have missed deletions in network {network} that this node has forgotten; if the member \
         returns, deleted rows that it changed while it was cut off reappear"
    )]
    MissedDeletions {
        /// The network of the deleted rows.
        network: Name,
        /// The name of the member that has been away longest, or else its ID.
        member: String,
    },
    /// This network is too large for this node's limits, so the node lacks some of its rows and may never get in sync.
    #[error(
        "network {0} exceeds this node's size limit, so rows of other nodes are missing; raise `max_entries` and \
         `max_bytes` to the values of the other nodes"
    )]
    TooLarge(Name),
}

impl NetDb {
    /// Lists this node's current problems. The list is empty if the node is healthy.
    ///
    /// Log the problems or show them on a status page. Don't fail a liveness or readiness probe for every problem,
    /// because one stopped replica is reported by all others, and the first replica of a cluster is always alone.
    pub async fn health(&self) -> Result<Vec<HealthProblem>, Stopped> {
        self.call(|driver| problems(driver)).await
    }
}

fn problems(driver: &Driver) -> Vec<HealthProblem> {
    let (node, mut problems) = (&driver.node, Vec::new());
    if node.is_isolated() || driver.awaits_first_peer() {
        problems.push(HealthProblem::Alone);
    }
    let unreached = driver.replica.iter().flat_map(|replica| replica.unreached.clone());
    problems.extend(unreached.map(|(peer, error)| HealthProblem::Peer(peer, error)));
    let members = node.members();
    for info in &members {
        let is_replaced = || members.iter().any(|other| is_live(other) && other.name == info.name);
        if info.state == MemberState::Failed && !is_replaced() {
            problems.extend(info.name.clone().map(HealthProblem::MemberDown));
        } else if info.conflict && info.member.id == node.gossip().me().id {
            problems.push(HealthProblem::Conflict);
        }
    }
    let too_large = node.overflowing_networks(driver.now());
    let behind =
        node.networks().into_iter().filter(|it| !it.synced && !too_large.contains(&it.name));
    problems.extend(behind.map(|info| HealthProblem::NotSynced(info.name)));
    problems.extend(too_large.into_iter().map(HealthProblem::TooLarge));
    problems.extend(node.duplicate().map(|(addr, _)| HealthProblem::Duplicate(addr)));
    if let StorageState::Failing { error, .. } = driver.disk.state() {
        problems.push(HealthProblem::Storage(error));
    }
    for (network, id) in node.missed_deletions() {
        let name = members.iter().find(|it| it.member.id == id).and_then(|it| it.name.as_ref());
        let member = name.map_or_else(|| id.to_string(), Name::to_string);
        problems.push(HealthProblem::MissedDeletions { network, member });
    }
    problems
}
