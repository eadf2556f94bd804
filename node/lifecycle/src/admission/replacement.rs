//! Replaces a cluster network when its Compose project is started again with other settings, if only WireGuard devices
//! or an unreachable host have kept the network alive. The new network takes over the devices and the subnets, so that
//! the devices' configuration files keep working.

use alloc::string::ToString;

use netnode_api::networks::{CreateNetwork, Network, REPLACES_LABEL};

use crate::{cluster::Cluster, docker::MANAGED_LABEL, ids::ClusterId, stored::StoredNetwork};

/// Returns the network to remove and its replacement, if the network `name` has other settings and no host uses it.
pub(super) fn plan(
    cluster: &Cluster,
    known: &StoredNetwork,
    name: &str,
) -> Option<(ClusterId, CreateNetwork)> {
    let mut managed = cluster.networks.iter().filter(|it| it.labels.contains_key(MANAGED_LABEL));
    let old = managed.find(|it| it.name == name && differs(known, it))?;
    if cluster.has_own_claim(&old.id) || cluster.is_used_by_others(&old.id) {
        return None;
    }
    let mut new = CreateNetwork { name: name.into(), compare: true, ..known.settings.clone() };
    let original = old.labels.get(REPLACES_LABEL).unwrap_or(&old.id);
    new.labels.insert(REPLACES_LABEL.into(), original.clone());
    if new.subnets.is_empty() {
        let subnets = old.prefixes().filter(|it| new.ipv6 || it.addr().is_ipv4());
        new.subnets = subnets.map(|it| it.to_string()).collect();
    }
    Some((old.id.as_str().into(), new))
}

/// Whether the Docker network adds, changes or removes a setting of the cluster network. Omitted settings don't count
/// as removed if the Docker network selects that network explicitly by name.
fn differs(known: &StoredNetwork, network: &Network) -> bool {
    known.settings.check(network).is_err()
        || (known.name().is_none() && known.settings.omits_settings_of(network))
}
