//! Faults of networks: removed with endpoints of this host on them, in conflict, or with writes set aside.

use netdb::NetworkInfo;
use netnode_api::doctor::{Cause, Finding};
use netnode_plan::{
    records::INGRESS,
    tables::catalog::{Catalog, Claim, Scope},
};

use super::{fault, warning};
use crate::{endpoints::Endpoints, members::in_short};

/// A fault for each network that is gone and has endpoints here.
pub(super) fn removed(endpoints: &Endpoints) -> Vec<Finding> {
    let told = |(network, names): (String, Vec<String>)| {
        let names = in_short(names.into_iter());
        let what = format!(
            "network {network} was removed from the cluster, with endpoints of this host on it: {names}. They reach \
             nobody there. Create it again, and restart their containers, or detach them and attach them anew"
        );
        fault(Cause::Network, what)
    };
    endpoints.on_removed_networks().into_iter().map(told).collect()
}

/// A fault for each network whose VNI or subnet another one has, and a warning for each whose name another one has.
pub(super) fn conflicts(catalog: &Catalog) -> Vec<Finding> {
    let lost = catalog.iter().filter_map(|(id, _)| catalog.displaced(id));
    let namesakes = catalog.iter().filter(|(_, listed)| {
        let has_lost_name = listed.conflicts.iter().any(|it| matches!(it.claim, Claim::Name(_)));
        has_lost_name && listed.scope == Scope::Cluster
    });
    let namesakes = namesakes.map(|(id, listed)| {
        if listed.record.name.as_str() == INGRESS {
            let what = format!(
                "two networks are called {INGRESS}, and published ports don't work between hosts that are on different \
                 ones. Hosts leave the newer one within half a minute, unless they run an earlier release: upgrade the \
                 hosts that `netdbctl network rm {}` names",
                id.short()
            );
            return fault(Cause::Network, what);
        }
        let what = format!(
            "two networks are called {}, because hosts created them while they were apart. Containers on one don't reach \
             those on the other. Move the containers of the newer one, then run `netdbctl network rm {}`",
            listed.record.name,
            id.short()
        );
        warning(Cause::Network, what)
    });
    lost.map(|lost| fault(Cause::Network, lost.to_string())).chain(namesakes).collect()
}

/// A fault for each copy that doesn't show all writes that it received.
pub(crate) fn set_aside(networks: &[NetworkInfo]) -> impl Iterator<Item = Finding> {
    networks.iter().filter(|network| network.aside > 0).map(|NetworkInfo { name, aside, .. }| {
        let what = format!(
            "network {name} is not in sync: {aside} writes are stamped too far ahead and set aside; `netdbctl debug` \
             names their writer"
        );
        fault(Cause::Clock, what)
    })
}
