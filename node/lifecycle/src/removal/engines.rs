//! Finds the container engines and commands that need a network, whether or not it has endpoints. They keep the Docker
//! plugin from removing the network. The user can remove it anyway, once their hosts have responded.

use netnode_api::{
    compose::PROJECT_LABEL,
    networks::{Network, RemovalIntent},
};

use super::{Evidence, Refusal};
use crate::{cluster::Cluster, docker::MANAGED_LABEL, ids::HostId, kept::is_kept};

/// A reason why the Docker plugin must leave a network in the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Need {
    /// The user created the network with `netdbctl`, and so decides on its removal.
    Manual,
    /// The user has run `netdbctl network keep`.
    Kept,
    /// Docker on the given host has created or used the network, and still has it.
    Docker(HostId),
    /// The given host takes part in the network's project of `netdbctl compose`.
    Project(HostId),
    /// Podman on the given host has used the network.
    Podman(HostId),
}

impl Need {
    /// The host that can start a container on the network at any time, even before it learns of a removal.
    pub(super) fn into_host(self) -> Option<HostId> {
        match self {
            Self::Manual | Self::Kept => None,
            Self::Docker(host) | Self::Project(host) | Self::Podman(host) => Some(host),
        }
    }
}

/// Lists everything that needs a network, according to this host's replica.
pub(crate) fn needs<'a>(
    cluster: &'a Cluster,
    network: &'a Network,
    intent: RemovalIntent,
) -> impl Iterator<Item = Need> + 'a {
    // Only `netdbctl compose` may change the settings of a project's network.
    let is_for_docker = network.labels.contains_key(MANAGED_LABEL)
        || (intent == RemovalIntent::Unused && network.labels.contains_key(PROJECT_LABEL));
    let claims = cluster.claims_of(&network.id).map(|it| Need::Docker(it.host.clone()));
    let participants = cluster.projects.users_of(&network.id);
    let on_podman = cluster.on_podman.iter().filter(|it| it.0 == network.id);
    (!is_for_docker)
        .then_some(Need::Manual)
        .into_iter()
        .chain(is_kept(cluster, &network.id).then_some(Need::Kept))
        .chain(claims)
        .chain(participants.map(|it| Need::Project(it.host_id.as_str().into())))
        .chain(on_podman.map(|it| Need::Podman(it.1.clone())))
}

pub(super) fn refusal(evidence: &Evidence<'_>, intent: RemovalIntent) -> Option<Refusal> {
    if intent == RemovalIntent::Requested {
        return None;
    }
    let need = needs(evidence.cluster, evidence.network, intent).next();
    // Before a sync, the rows of the network's users may be missing.
    need.map(Refusal::Needed).or((!evidence.cluster.is_synced).then_some(Refusal::NotSynced))
}
