//! Faults of networks: removed with endpoints of this host on them, in conflict, or with writes set aside.

use netdb::NetworkInfo;
use netnode_api::doctor::{Cause, Finding};
use netnode_plan::tables::catalog::Catalog;

use super::fault;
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

/// A fault for each network whose VNI or subnet another one has.
pub(super) fn conflicts(catalog: &Catalog) -> Vec<Finding> {
    let lost = catalog.iter().filter_map(|(id, _)| catalog.displaced(id));
    lost.map(|lost| fault(Cause::Network, lost.to_string())).collect()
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
