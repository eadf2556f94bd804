//! All live attached nodes are in sync and hold the same rows.

use std::collections::BTreeMap;

use netdb_core::{entry::Writer, node::CLUSTER_NETWORK};
use netdb_gossip_core::identity::Name;

use super::{Check, agreement};
use crate::world::World;

/// Compares each network's table hash across nodes.
pub struct Convergence;

impl Check for Convergence {
    fn name(&self) -> &'static str {
        "convergence"
    }

    fn pending(&self, world: &World) -> Option<String> {
        networks(world).iter().find_map(|name| find_hash_mismatch(world, name))
    }
}

/// Describes the first difference between the stored rows, or else the visible rows, of two nodes.
pub fn difference(world: &World) -> Option<String> {
    let names = networks(world);
    let held = names.iter().find_map(|name| find_hash_mismatch(world, name));
    held.or_else(|| names.iter().find_map(|name| agreement::find_difference(world, name, false)))
}

/// Returns the names of all networks in the simulation, starting with the built-in cluster network.
pub(super) fn networks(world: &World) -> Vec<Name> {
    let mut names: Vec<Name> = Name::new(CLUSTER_NETWORK).into_iter().collect();
    names.extend(world.networks());
    names
}

fn find_hash_mismatch(world: &World, name: &Name) -> Option<String> {
    let mut first = None;
    for host in world.attached(name) {
        let Some(info) = world.network_info(host, name) else {
            return Some(format!("n{host} does not know that it is attached to {name}"));
        };
        if !info.synced {
            let differs = describe_sync_gap(world, name, host);
            return Some(format!("n{host} is not in sync in {name}{differs}"));
        }
        let (one, hash, entries) = *first.get_or_insert((host, info.hash, info.entries));
        if hash != info.hash {
            return Some(format!(
                "{name}: n{one} holds {entries} rows (hash {hash:016x}), n{host} {} ({:016x}){}",
                info.entries,
                info.hash,
                describe_differing_row(world, name, one, host)
            ));
        }
    }
    None
}

/// Describes a writer from which a host and one of its peers have received different numbers of writes.
fn describe_sync_gap(world: &World, name: &Name, host: usize) -> String {
    let of = |host: usize| -> BTreeMap<Writer, u64> {
        world.node(host).map_or_default(|node| node.received(name)).into_iter().collect()
    };
    let own = of(host);
    for other in world.attached(name).into_iter().filter(|other| *other != host) {
        let theirs = of(other);
        let differs = |writer: &&Writer| own.get(*writer) != theirs.get(*writer);
        if let Some(writer) = own.keys().chain(theirs.keys()).find(differs) {
            let (own, theirs) = (own.get(writer), theirs.get(writer));
            return format!("; of {writer:?} it received {own:?}, n{other} {theirs:?}");
        }
    }
    String::new()
}

/// Describes a row that differs between two nodes.
fn describe_differing_row(world: &World, name: &Name, one: usize, other: usize) -> String {
    let (one_rows, other_rows) = (world.held_rows(one, name), world.held_rows(other, name));
    let keys = one_rows.keys().chain(other_rows.keys());
    for key in keys {
        let (left, right) = (one_rows.get(key), other_rows.get(key));
        if left != right {
            let words = |entry: Option<&std::sync::Arc<netdb_core::entry::Entry>>| {
                entry.map_or_else(|| "nothing".into(), |entry| super::replay::show(entry))
            };
            return format!("; n{one} has {}, n{other} has {}", words(left), words(right));
        }
    }
    "; the rows shown are equal".into()
}
