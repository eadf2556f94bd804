//! Computes one nftables transaction for each namespace whose packet filter differs from the desired state.

use alloc::{collections::BTreeMap, vec::Vec};

use super::Action;
use crate::host::{
    firewall::{Seen, Wanted, edits},
    links,
};

/// Returns the actions that turn `seen` into `wanted`, given the links of each namespace. Namespaces that
/// couldn't be read are skipped, because they don't currently exist.
pub fn plan_filters(wanted: &Wanted, seen: &Seen, links: &links::Seen) -> Vec<Action> {
    let mut actions = Vec::new();
    let none = BTreeMap::new();
    for (at, firewall) in wanted {
        let Some(there) = seen.get(at) else { continue };
        let edits =
            edits(&firewall.with_tunnel_hosts(links), there, links.get(at).unwrap_or(&none));
        if !edits.is_empty() {
            let (at, generation) = (at.clone(), there.generation);
            actions.push(Action::Filter { at, generation, edits });
        }
    }
    actions
}
