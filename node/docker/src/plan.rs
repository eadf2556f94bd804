//! Plans which networks to create or remove so that Docker mirrors the cluster. This module does no I/O.
//!
//! A host *claims* a network that its user created or its containers used. The claim is a row with the Docker
//! configuration, which other hosts copy. A cluster network that the plugin created is removed with its last
//! claim. A network of `netdbctl compose` is mirrored only where that command has run, and again after a prune.

use netnode_api::{
    compose::{PROJECT_LABEL, Projects},
    networks::Network,
};

use crate::{
    engine::{EngineNetwork, Spec},
    networks::{
        MANAGED_LABEL, PROVISIONAL_PREFIX, cluster_name, differences, for_older_engine,
        is_cluster_wide, portable_spec, to_docker_spec, with_subnets,
    },
    state::{StoredNetwork, StoredState},
};

/// How long a new cluster network is kept before any host has recorded that it uses (claims) the network. The creating
/// host can do so only after Docker has revealed the network's name.
const CLAIM_TIMEOUT_US: u64 = 60_000_000;
/// The routing mesh's network, which is never mirrored.
const INGRESS: &str = "ingress";

/// A record that a host's Docker Engine uses a cluster network.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Claim {
    /// The cluster's id of the network.
    pub(crate) network: String,
    /// The ID of the claiming node.
    pub(crate) node: String,
    pub(crate) spec: Spec,
}

/// The input to [`steps`].
#[derive(Debug)]
pub(crate) struct Snapshot<'a> {
    pub(crate) cluster: &'a [Network],
    pub(crate) claims: &'a [Claim],
    pub(crate) projects: &'a Projects,
    pub(crate) engine: &'a [EngineNetwork],
    pub(crate) stored: &'a StoredState,
    /// The plugin's driver name in Docker.
    pub(crate) driver: &'a str,
    /// This node's id.
    pub(crate) own: &'a str,
    pub(crate) now_us: u64,
}

/// A reconciliation step. `id` is a Docker network ID, and `network` is a cluster network ID.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Step {
    /// Register a Docker network in the cluster, now that its name is known.
    Settle { id: String },
    /// Clean up after a Docker network that was removed while netnode was down.
    Forget { id: String },
    /// Record in the cluster that this host's Docker uses a network, along with the network's Docker configuration.
    Claim { network: String, spec: Spec },
    /// Create a missing Docker network.
    Create { network: String, spec: Spec },
    /// Remove a Docker network that is a duplicate or no longer exists in the cluster.
    Remove { id: String },
    /// Link a Docker network to the older cluster network with the same name, if that is safe.
    Merge { id: String },
    /// Remove a cluster network that no host's Docker uses.
    Drop { network: String },
}

impl Step {
    /// The Docker name of the step's network, or else its ID.
    pub(crate) fn network_name<'a>(&'a self, engine: &'a [EngineNetwork]) -> &'a str {
        match self {
            Self::Claim { spec, .. } | Self::Create { spec, .. } => &spec.name,
            Self::Settle { id }
            | Self::Forget { id }
            | Self::Remove { id }
            | Self::Merge { id }
            | Self::Drop { network: id } => {
                engine.iter().find(|it| it.id == *id).map_or(id, |it| &it.spec.name)
            }
        }
    }
}

/// Plans one round of steps. Applying them can make more steps necessary.
pub(crate) fn steps(snapshot: &Snapshot<'_>) -> Vec<Step> {
    let mut steps = Vec::new();
    let in_cluster = |id: &str| snapshot.cluster.iter().find(|network| network.id == id);
    for (id, known) in &snapshot.stored.networks {
        let Some(in_docker) = snapshot.engine.iter().find(|in_docker| in_docker.id == *id) else {
            if known.listed {
                steps.push(Step::Forget { id: id.clone() });
            }
            continue;
        };
        let Some(network) = &known.network else {
            steps.push(Step::Settle { id: id.clone() });
            continue;
        };
        let has_left_project =
            known.followed && known.has_project() && !snapshot.projects.takes_part(network);
        if in_cluster(network).is_none()
            || is_duplicate(snapshot, known, in_docker)
            || has_left_project
        {
            steps.push(Step::Remove { id: id.clone() });
            continue;
        }
        let is_own = |claim: &Claim| claim.network == *network && claim.node == snapshot.own;
        if !known.followed && !snapshot.claims.iter().any(is_own) {
            let spec = portable_spec(in_docker.spec.clone());
            steps.push(Step::Claim { network: network.clone(), spec });
        }
        if in_cluster(network).is_some_and(|it| it.older_namesake().is_some()) {
            steps.push(Step::Merge { id: id.clone() });
        }
    }
    steps.extend(snapshot.cluster.iter().filter_map(|network| create_or_drop(snapshot, network)));
    steps
}

/// Whether this Docker network is a copy that netnode created from the cluster while the user was creating a network
/// with the same name. Older Docker versions allow the duplicate name, and then refuse to start containers because it
/// is ambiguous.
fn is_duplicate(snapshot: &Snapshot<'_>, known: &StoredNetwork, in_docker: &EngineNetwork) -> bool {
    let is_users = |other: &EngineNetwork| {
        let stored = snapshot.stored.networks.get(&other.id);
        other.spec.name == in_docker.spec.name
            && stored.is_some_and(|stored| !stored.followed && stored.network == known.network)
    };
    known.followed && snapshot.engine.iter().any(is_users)
}

fn create_or_drop(snapshot: &Snapshot<'_>, network: &Network) -> Option<Step> {
    let mut claims = snapshot.claims.iter().filter(|claim| claim.network == network.id).peekable();
    let for_engines = network.labels.contains_key(MANAGED_LABEL);
    let id = network.id.clone();
    if claims.peek().is_none() && for_engines {
        // No host has recorded that it uses this network. Remove it only after a grace period, because the creator's
        // record (its claim), which also carries the network's name and labels, may still be in transit.
        let is_old = network.created_us.saturating_add(CLAIM_TIMEOUT_US) < snapshot.now_us;
        return is_old.then_some(Step::Drop { network: id });
    }
    let can_be = is_cluster_wide(network)
        && network.name != INGRESS
        && !network.options.contains_key("routed")
        && !network.name.starts_with(PROVISIONAL_PREFIX)
        && network.older_namesake().is_none();
    let is_wanted = if network.labels.contains_key(PROJECT_LABEL) {
        snapshot.projects.takes_part(&id)
    } else {
        !snapshot.stored.removed.contains(&id)
    };
    if !can_be || !is_wanted {
        return None;
    }
    // Create the Docker network from the configuration that another host has published, but only if that configuration
    // matches the cluster network's settings.
    let claim = claims.find(|claim| differences(&claim.spec, network, snapshot.driver).is_empty());
    let spec = claim.map(|claim| with_subnets(claim.spec.clone(), network, snapshot.driver));
    let spec = spec.unwrap_or_else(|| to_docker_spec(network, snapshot.driver));
    let is_older = snapshot.engine.iter().all(|in_docker| in_docker.spec.enable_v4.is_none());
    let spec = if is_older { for_older_engine(spec) } else { spec };
    let mut known = snapshot.stored.networks.iter();
    let is_known = known.any(|(docker_id, known)| {
        let in_docker = snapshot.engine.iter().find(|in_docker| in_docker.id == *docker_id);
        let is_it = match (&known.network, in_docker) {
            (Some(other), _) => *other == id,
            (None, Some(in_docker)) => cluster_name(&in_docker.spec.name) == network.name,
            // The user is creating a Docker network whose name Docker hasn't revealed yet. It may turn out to be this
            // cluster network, so don't create a local copy yet.
            (None, None) => true,
        };
        is_it || known.definition.name == network.name
    });
    let is_taken = snapshot.engine.iter().any(|in_docker| in_docker.spec.name == spec.name);
    (!is_known && !is_taken).then_some(Step::Create { network: id, spec })
}

#[cfg(test)]
mod tests;
