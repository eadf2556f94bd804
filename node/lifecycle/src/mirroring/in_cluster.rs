//! Decides which claims and cluster networks to remove.
//!
//! A network without claims need not be unused, because its row can arrive before them. Only a host that has had the
//! network, its creator, or a host that finds a departed host's claim removes it.

use alloc::{collections::BTreeSet, vec::Vec};

use netnode_api::{
    compose::PROJECT_LABEL,
    networks::{Network, RemovalIntent},
};

use super::{Snapshot, Step};
use crate::{
    cluster::Cluster,
    docker::{MANAGED_LABEL, wanted_name},
    ids::ClusterId,
    kept::is_kept,
    removal::{Need, needs},
    stored::{Role, StoredNetworks},
};

/// How long the creator of a network waits for its own Docker to use it. Docker requests a subnet first, and reveals the
/// network's name later.
const CLAIM_TIMEOUT_US: u64 = 60_000_000;

/// Whether the plugin created this network, and no host claims it.
pub fn is_unclaimed(cluster: &Cluster, network: &Network) -> bool {
    network.labels.contains_key(MANAGED_LABEL) && cluster.claims_of(&network.id).next().is_none()
}

/// The steps for a cluster network that this host's Docker no longer has.
pub fn release(cluster: &Cluster, stored: &StoredNetworks, id: &ClusterId) -> Vec<Step> {
    if is_kept(cluster, id) {
        return Vec::new();
    }
    let unclaim = cluster.has_own_claim(id).then(|| Step::Unclaim(id.clone(), cluster.own.clone()));
    let unused = cluster.network(id).filter(|it| is_unused(cluster, stored, it));
    unclaim.into_iter().chain(unused.map(|_| Step::RemoveFromCluster(id.clone()))).collect()
}

pub(super) fn steps(snapshot: &Snapshot<'_>) -> Vec<Step> {
    let Snapshot { cluster, stored, .. } = *snapshot;
    if !cluster.is_synced {
        return Vec::new();
    }
    // After a restore, Docker can have networks that the state lacks or lists as removed.
    let is_unrecorded = |name: &str| {
        let mut ours = snapshot.in_docker.iter().filter(|it| it.driver == snapshot.driver);
        ours.any(|it| !stored.networks.contains_key(&it.id) && wanted_name(&it.spec) == name)
    };
    let is_back = |id| cluster.network(id).is_some_and(|it| is_unrecorded(&it.name));
    let mut released: BTreeSet<_> = stored.removed.iter().filter(|id| !is_back(id)).collect();
    // The state can also have forgotten a claim, for a network that Docker lacks and will not get again.
    let own_claims = cluster
        .claims
        .iter()
        .filter(|it| it.host == cluster.own && !is_unrecorded(&wanted_name(&it.spec)));
    let claimed = own_claims.map(|it| &it.network);
    let is_left = |it: &Network| {
        it.labels.contains_key(PROJECT_LABEL) && !cluster.projects.takes_part(&it.id)
    };
    released.extend(claimed.filter(|id| {
        cluster.network(id).is_none_or(is_left) && stored.linked_to(id).next().is_none()
    }));
    let mut steps: Vec<_> =
        released.into_iter().flat_map(|id| release(cluster, stored, id)).collect();
    let unused = |id| {
        let network = cluster.network(id).filter(|_| !cluster.has_own_claim(id));
        network.filter(|it| is_unused(cluster, stored, it))
    };
    for claim in &cluster.departed_claims {
        // The claim stays until the network is gone, as the evidence that the network had a user.
        steps.push(match unused(&claim.network) {
            Some(_) => Step::RemoveFromCluster(claim.network.clone()),
            None => Step::Unclaim(claim.network.clone(), claim.host.clone()),
        });
    }
    for id in snapshot.created_here.difference(&stored.removed) {
        let is_old =
            |it: &Network| it.created_us.saturating_add(CLAIM_TIMEOUT_US) < snapshot.now_us;
        steps.extend(unused(id).is_some_and(is_old).then(|| Step::RemoveFromCluster(id.clone())));
    }
    steps
}

/// Whether it is worth asking the daemon to remove a network, once this host has released its own claim.
fn is_unused(cluster: &Cluster, stored: &StoredNetworks, network: &Network) -> bool {
    let own_claim = Need::Docker(cluster.own.clone());
    cluster.is_synced
        && needs(cluster, network, RemovalIntent::Unused).all(|it| it == own_claim)
        && stored.linked_to(&network.id).all(|it| it.role == Role::Mirror)
}
