//! Decides whether to merge two cluster networks that hosts created under one name while they could not reach each
//! other. A merge removes the newer network, and links its Docker network to the older one.
//!
//! A merge must never touch a running container, separate containers, or give one name two sets of data. In those cases
//! the networks stay apart, and `doctor` lets the user choose.

use netnode_api::networks::Network;

use crate::{
    admission::foreign_project, cluster::Cluster, docker::MANAGED_LABEL, stored::StoredNetwork,
};

/// Two networks with one name and the same settings, of which no other host has used the newer one.
#[derive(Clone, Copy, Debug)]
pub struct Pair<'a> {
    /// The network to remove.
    pub newer: &'a Network,
    /// The network to use instead.
    pub older: &'a Network,
}

/// The users of a [`Pair`].
#[derive(Clone, Copy, Debug)]
pub struct Users {
    /// The stopped containers that this host has on the newer network.
    pub local: LocalContainers,
    /// Whether a container runs on the newer network, on any host.
    pub has_endpoints: bool,
    /// Whether either network has policy rules or published ports that don't come from labels. A merge would lose them,
    /// or apply them to other containers.
    pub has_manual_settings: bool,
}

/// The containers that a merge would move.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LocalContainers {
    /// There are none.
    None,
    /// No container would share its name with other data or another program.
    Compatible,
    /// At least one container would.
    Conflicting,
}

/// The networks that could be merged for a Docker network, depending on their [`Users`].
pub fn candidate<'a>(cluster: &'a Cluster, known: &StoredNetwork) -> Option<Pair<'a>> {
    let managed = |it: &&Network| it.labels.contains_key(MANAGED_LABEL);
    let newer = cluster.network(known.cluster_id()?).filter(managed)?;
    let older = cluster.network(&newer.older_namesake()?.as_str().into()).filter(managed)?;
    let settings = &known.settings;
    // If Docker knows the subnets, it keeps requesting addresses from them.
    let is_alike = settings.subnets.is_empty()
        && settings.check(older).is_ok()
        && !settings.omits_settings_of(older);
    let is_free = !cluster.is_used_by_others(&newer.id)
        && foreign_project(cluster, known, &newer.name).is_none();
    (is_alike && is_free).then_some(Pair { newer, older })
}

/// Whether a [`candidate`] with these users can be merged.
pub fn is_safe(cluster: &Cluster, users: Users) -> bool {
    let can_move = match users.local {
        LocalContainers::None => true,
        // Before the first sync, the rows about the older network's containers may be missing.
        LocalContainers::Compatible => cluster.is_synced,
        LocalContainers::Conflicting => false,
    };
    can_move && !users.has_endpoints && !users.has_manual_settings
}
