//! Limits the comparison of a tunnel or router, which has entries for every remote endpoint, to the changed entries.

use alloc::vec::Vec;
use core::net::IpAddr;

use crate::{
    cow_map::CowMap,
    host::links::{Kind, Link, Netns, SeenLink},
    records::Mac,
};

/// The keys of a link's forwarding and neighbour entries that differ between two plans.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ChangedEntries {
    remote: Vec<Mac>,
    local: Vec<Mac>,
    neighbours: Vec<IpAddr>,
}

impl ChangedEntries {
    /// Removes the unchanged entries from `link`. Returns `None`, and removes nothing, if the link itself may have to
    /// be changed or recreated, because the kernel then drops its entries.
    pub(super) fn narrow(at: &Netns, before: &Link, link: &mut Link) -> Option<Self> {
        let is_shared =
            matches!((&link.kind, at), (Kind::Vxlan { .. }, _) | (Kind::VethEnd, Netns::Host));
        (is_shared && without_entries(before) == without_entries(link)).then(|| Self {
            remote: keep_changed(&mut link.fdb_remote, &before.fdb_remote),
            local: keep_changed(&mut link.fdb_local, &before.fdb_local),
            neighbours: keep_changed(&mut link.neighbours, &before.neighbours),
        })
    }

    /// Copies an observed link with only the changed entries.
    pub(super) fn select(&self, link: &SeenLink) -> SeenLink {
        let remote = self.remote.iter().filter_map(|it| link.fdb_remote.get_key_value(it));
        let local = self.local.iter().filter(|it| link.fdb_local.contains(it));
        let neighbours = self.neighbours.iter().filter_map(|it| link.neighbours.get_key_value(it));
        SeenLink {
            fdb_remote: remote.map(|(mac, entry)| (*mac, *entry)).collect(),
            fdb_local: local.copied().collect(),
            neighbours: neighbours.map(|(address, entry)| (*address, *entry)).collect(),
            kind: link.kind.clone(),
            port_of: link.port_of.clone(),
            addresses: link.addresses.clone(),
            routes: link.routes.clone(),
            table_routes: link.table_routes.clone(),
            lost: link.lost.clone(),
            settings: link.settings.clone(),
            ..*link
        }
    }
}

fn without_entries(link: &Link) -> Link {
    let (fdb_remote, fdb_local, neighbours) = Default::default();
    Link { fdb_remote, fdb_local, neighbours, ..link.clone() }
}

/// Returns the keys that were added, changed or removed, and drops all others from `now`.
fn keep_changed<K: Copy + Ord, V: Copy + Eq>(
    now: &mut CowMap<K, V>,
    before: &CowMap<K, V>,
) -> Vec<K> {
    let keys: Vec<K> = now.differences(before).into_iter().map(|(key, ..)| *key).collect();
    *now = keys.iter().filter_map(|key| Some((*key, *now.get(key)?))).collect();
    keys
}
