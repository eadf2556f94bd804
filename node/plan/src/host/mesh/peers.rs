//! Reads the state of routing mesh peers from the rows of the ingress network.

use alloc::collections::BTreeMap;

use netdb_gossip_core::identity::NodeId;

use super::{Peer, Rows};
use crate::tables;

/// Collects the rows in which a node advertises its routing mesh backends.
pub fn published_by(rows: &tables::Rows, node: NodeId) -> Rows {
    Rows {
        shares: rows.shares(node),
        announced: rows.entrances(node).map(|(id, record)| (id, record.clone())).collect(),
        host: rows.host(node).cloned().unwrap_or_default(),
    }
}

/// Reads the state of all routing mesh nodes from their rows. The local node (`own`) is omitted, because its in-memory
/// state is more recent than its rows.
pub fn peers(rows: &tables::Rows, own: NodeId) -> BTreeMap<NodeId, Peer<'_>> {
    let mut peers = BTreeMap::new();
    for ((node, _), endpoint, state) in rows.with_states().filter(|((node, _), ..)| *node != own) {
        peers.entry(node).or_insert_with(|| Peer {
            state,
            endpoint,
            host: rows.host(node).map_or(&[], |host| &host.addresses),
            shares: rows.shares(node),
            announced: rows.entrances(node).collect(),
        });
    }
    peers
}
