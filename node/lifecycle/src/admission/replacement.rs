//! Replaces a cluster network when its Compose project is started again with other settings, if only WireGuard devices
//! or an unreachable host have kept the network alive. The new network takes over the devices and the subnets, so that
//! the devices' configuration files keep working.

use alloc::{
    collections::BTreeSet,
    string::{String, ToString},
    vec::Vec,
};

use ipnet::IpNet;
use netnode_api::{
    networks::{CreateNetwork, Network, REPLACES_LABEL, RemovalIntent},
    values::Driver,
};

use crate::{
    cluster::Cluster, docker::MANAGED_LABEL, ids::ClusterId, removal::needs, stored::StoredNetwork,
};

/// Returns the network to remove and its replacement, if the network `name` has other settings and no host uses it.
pub(super) fn plan(
    cluster: &Cluster,
    known: &StoredNetwork,
    name: &str,
) -> Option<(ClusterId, CreateNetwork)> {
    let mut managed = cluster.networks.iter().filter(|it| it.labels.contains_key(MANAGED_LABEL));
    let old = managed.find(|it| it.name == name && differs(known, it))?;
    if !is_replaceable(cluster, old) {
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

/// Whether this host's Docker has `removed` a network, and only an unreachable host keeps it in the cluster.
pub(super) fn is_leftover(
    cluster: &Cluster,
    removed: &BTreeSet<ClusterId>,
    with_devices: &BTreeSet<String>,
    network: &Network,
) -> bool {
    removed.contains(&*network.id)
        && is_replaceable(cluster, network)
        && !with_devices.contains(&network.name)
}

fn is_replaceable(cluster: &Cluster, network: &Network) -> bool {
    needs(cluster, network, RemovalIntent::Replaced).next().is_none()
}

/// The macvlan networks and routed overlays that are left over after their removal from Docker, and overlap the subnets
/// of a `new` network. Unlike other overlays, they can't share a subnet. The list is empty if a network that is in use
/// overlaps too.
pub fn blocking_leftovers<'a>(
    cluster: &'a Cluster,
    removed: &BTreeSet<ClusterId>,
    with_devices: &BTreeSet<String>,
    new: &CreateNetwork,
) -> Vec<&'a Network> {
    let overlaps = |old: IpNet| {
        let mut subnets = new.subnets.iter().filter_map(|it| it.parse::<IpNet>().ok());
        subnets.any(|it| it.contains(&old) || old.contains(&it))
    };
    let blocks = |it: &&Network| {
        let is_exclusive = match new.driver() {
            Some(Driver::Macvlan) => it.driver() == Some(Driver::Macvlan),
            _ => it.options.contains_key("routed"),
        };
        is_exclusive && it.name != new.name && it.prefixes().any(overlaps)
    };
    let blocking: Vec<_> = cluster.networks.iter().filter(blocks).collect();
    let can_be_freed = blocking.iter().all(|it| is_leftover(cluster, removed, with_devices, it));
    if can_be_freed { blocking } else { Vec::new() }
}

/// Whether the Docker network adds, changes or removes a setting of the cluster network. Omitted settings don't count
/// as removed if the Docker network selects that network explicitly by name.
fn differs(known: &StoredNetwork, network: &Network) -> bool {
    known.settings.check(network).is_err()
        || (known.name().is_none() && known.settings.omits_settings_of(network))
}
