//! The steps to the wanted packet filters.

use alloc::{collections::BTreeMap, vec::Vec};

use super::Action;
use crate::host::{
    firewall::{Seen, Wanted, edits},
    links,
};

/// The steps to take, given the links of each namespace. After them, another comparison gives none. A namespace that
/// can't be read doesn't exist yet, or no longer.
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
