//! Checks that, after convergence, all nodes list the same rows and owner states under any filter.

use std::sync::Arc;

use netdb_core::view::{Filter, Row};
use netdb_gossip_core::identity::Name;

use super::{Check, convergence::networks, find, replay::show};
use crate::world::World;

/// Compares the rows that nodes list.
pub struct Agreement;

impl Check for Agreement {
    fn name(&self) -> &'static str {
        "agreement of views"
    }

    fn pending(&self, world: &World) -> Option<String> {
        // Compare listings that include the rows of failed nodes. If these agree, the listings without such rows agree
        // too.
        networks(world).iter().find_map(|name| find_difference(world, name, true))
    }
}

/// The first difference between the rows that two hosts show of a network. The rows of failed nodes are compared only
/// if `include_failed` is set.
pub(super) fn find_difference(world: &World, name: &Name, include_failed: bool) -> Option<String> {
    let filter = Filter { network: Some(name.clone()), include_failed, ..Filter::default() };
    let hosts = world.attached(name);
    let (one, others) = hosts.split_first()?;
    let expected = world.list(*one, &filter);
    find(others, |host| {
        if world.shares_view(*one, host, name) {
            return None;
        }
        let rows = world.list(host, &filter);
        let same = |(here, there): (&ListedRow, &ListedRow)| {
            here.1.entry == there.1.entry && here.1.owner_state == there.1.owner_state
        };
        if rows.len() == expected.len() && expected.iter().zip(&rows).all(same) {
            return None;
        }
        let [here, there] = describe_differing_row(&expected, &rows);
        let (here_count, there_count) = (expected.len(), rows.len());
        Some(format!(
            "{name}: n{one} shows {here_count} rows, {here}; n{host} {there_count}, {there}"
        ))
    })
}

type ListedRow = (Arc<Name>, Row);

/// Finds a row that differs between two listings, and describes both versions.
fn describe_differing_row(one: &[ListedRow], other: &[ListedRow]) -> [String; 2] {
    let words = |rows: &[ListedRow], row: &Row| {
        let found = rows.iter().find(|(_, listed)| listed.entry.row == row.entry.row);
        found.map_or_else(
            || "not this one".into(),
            |(_, row)| format!("{} {:?}", show(&row.entry), row.owner_state),
        )
    };
    let all = one.iter().chain(other).map(|(_, row)| row);
    let pairs = all.map(|row| [words(one, row), words(other, row)]);
    pairs.into_iter().find(|[here, there]| here != there).unwrap_or_default()
}
