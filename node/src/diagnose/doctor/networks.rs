//! Reports networks that were removed while in use, conflict with another network, or have quarantined
//! writes.

use netdb::{NetDb, NetworkInfo, Stopped};
use netnode_api::doctor::{Cause, Finding, Place};
use netnode_plan::{
    records::{Feature, INGRESS},
    tables::catalog::{Catalog, Claim, Scope},
};

use super::{fault, network_fault, warning, with_command};
use crate::{
    cluster::{compat, members::short_list},
    diagnose::Context,
    endpoints::Endpoints,
};

/// Returns a fault for each removed network that still has local endpoints.
pub(super) async fn check_removed_networks(context: &Context) -> Vec<Finding> {
    let (removed, mut containers) = (context.endpoints.on_removed_networks(), Vec::new());
    if let Some(docker) = context.docker.as_ref().filter(|_| !removed.is_empty()) {
        let (catalog, all) = (context.networks.catalog(), context.endpoints.list());
        let cut_off = all.iter().filter(|it| catalog.get(it.local.network).is_none());
        let keys: Vec<_> = cut_off.filter_map(|it| it.local.key.as_ref()).collect();
        containers = netnode_docker::running_containers(docker).await;
        containers.retain(|it| it.endpoints.values().any(|key| keys.contains(&key)));
    }
    let containers: Vec<_> = containers.into_iter().map(|it| it.name).collect();
    let finding = |(network, names): (String, Vec<String>)| {
        let names = short_list(names.into_iter());
        let what = format!(
            "this host still has endpoints ({names}) on network {network}, which was removed from the cluster, so \
             they have no connectivity on that network"
        );
        let fault = |advice| network_fault(Cause::Network, network, format!("{what}. {advice}"));
        if containers.is_empty() {
            return fault(
                "Recreate the network, then restart the containers or reattach the endpoints",
            );
        }
        let command = format!("docker restart {}", containers.join(" "));
        with_command(
            fault("Restarting a Docker container recreates its networks"),
            Place::Here,
            command,
        )
    };
    removed.into_iter().map(finding).collect()
}

/// Returns a fault for each duplicate VNI or subnet. A duplicate network name is a fault if this host uses the newer
/// network or the name is `ingress`, and otherwise a warning.
pub(super) fn conflicts(catalog: &Catalog, endpoints: &Endpoints) -> Vec<Finding> {
    let lost = catalog.iter().filter_map(|(id, _)| catalog.displaced(id));
    let namesakes = catalog.iter().filter(|(_, listed)| {
        let has_lost_name = listed.conflicts.iter().any(|it| matches!(it.claim, Claim::Name(_)));
        has_lost_name && listed.scope == Scope::Cluster
    });
    let namesakes = namesakes.map(|(id, listed)| {
        if listed.record.name.as_str() == INGRESS {
            let what = format!(
                "two networks are named {INGRESS}, and published ports do not work between hosts that use different \
                 ones. Hosts switch to the older network within 30 seconds unless they run an older release. If the \
                 fault persists, run `netdbctl network rm {}` and upgrade the hosts that it lists",
                id.short()
            );
            return network_fault(Cause::Network, INGRESS, what);
        }
        let (name, short) = (&listed.record.name, id.short());
        let what = format!(
            "two networks are named {name} because they were created on hosts that could not reach each other. \
             Containers on one network cannot reach containers on the other"
        );
        if !endpoints.is_used(id) {
            let advice = format!("Run `netdbctl network rm {short}`, which lists any hosts that still use the newer network");
            return warning(Cause::Network, format!("{what}. {advice}"));
        }
        let advice = format!(
            "This host uses the newer network. Run `docker compose down` and `docker compose up -d` in its project here. \
             Without Compose, detach its containers, run `netdbctl network rm {short}`, and attach them again"
        );
        network_fault(Cause::Network, name, format!("{what}. {advice}"))
    });
    lost.map(|lost| network_fault(Cause::Network, &lost.name, lost.to_string()))
        .chain(namesakes)
        .collect()
}

/// Warns about addresses that were allocated twice.
pub(super) fn address_conflicts(endpoints: &Endpoints) -> Vec<Finding> {
    let all = endpoints.addresses.conflict_warnings();
    all.into_iter().map(|what| warning(Cause::Network, what)).collect()
}

/// Reports routed networks that this host can't reach, and hosts that don't support them.
pub(super) async fn check_routed(context: &Context) -> Result<Vec<Finding>, Stopped> {
    let Context { db, networks, endpoints, .. } = context;
    let mut faults = Vec::new();
    for (name, why) in endpoints.router_errors() {
        let what = format!("failed to attach this host to routed network {name}: {why}");
        faults.push(network_fault(Cause::Network, name, what));
    }
    if networks.catalog().iter().any(|(_, listed)| listed.record.is_routed()) {
        let supported = compat::check(db, Feature::RoutedNetworks).await?;
        faults.extend(supported.err().map(|error| fault(Cause::Network, error.to_string())));
    }
    Ok(faults)
}

/// Returns a fault for each table replica that is holding back writes from other hosts, because their timestamps are in
/// the future.
pub(super) async fn quarantined_writes(db: &NetDb) -> Result<Vec<Finding>, Stopped> {
    let finding = |NetworkInfo { name, aside, .. }| {
        let what = format!(
            "network {name} is out of sync: {aside} update(s) are on hold because their timestamps are too far in \
             the future. Run `netdbctl debug` to see which host wrote them, and check that host's clock"
        );
        fault(Cause::Clock, what)
    };
    Ok(db.networks().await?.into_iter().filter(|network| network.aside > 0).map(finding).collect())
}
