//! The order in which a sandbox's networks are searched for a name.
//!
//! The order must not depend on the order of attachment, which a container engine may change at each start.

use alloc::vec::Vec;
use core::cmp::Reverse;

use crate::{records::NetworkId, tables::catalog::Catalog};

/// Sorts the networks of a sandbox's endpoints, each given with its gateway priority: the highest priority first, then
/// by name. Removed networks come last.
pub fn lookup_order(mut endpoints: Vec<(NetworkId, i32)>, catalog: &Catalog) -> Vec<NetworkId> {
    endpoints.sort_by_key(|(network, priority)| {
        let name = catalog.get(*network).map(|listed| listed.record.name.as_str());
        (name.is_none(), Reverse(*priority), name, *network)
    });
    let mut networks = Vec::new();
    for (network, _) in endpoints {
        if !networks.contains(&network) {
            networks.push(network);
        }
    }
    networks
}
