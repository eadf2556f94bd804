//! Persistent tables in which each host publishes a list of network IDs. A host's list survives restarts, and stays
//! valid until the host leaves the cluster or expires.

use std::collections::{BTreeMap, BTreeSet};

use netdb::{NetDb, NodeId, Row, RowError, Stopped, Table};
use netnode_plan::records::NetworkId;

use super::tables::delete_if_present;

/// The table in which each host lists the networks on which a local container uses the read-only Docker API.
pub(crate) const READERS: &str = "docker-readers";
/// The table in which each host lists the networks on which it has no containers, but only endpoints for the
/// `host_access` setting or for devices such as laptops and phones.
pub(crate) const HOST_ONLY: &str = "host-only";
/// The table in which each host lists the networks that Docker has created, and on which the host has other endpoints.
pub(crate) const OUTSIDE_DOCKER: &str = "outside-docker";
/// The number of IDs that fit into a row.
const MAX_NETWORKS: usize = 4096;

/// Reads the lists of all current members.
pub(crate) async fn read(
    db: &NetDb,
    table: &Table,
) -> Result<BTreeMap<NodeId, BTreeSet<NetworkId>>, Stopped> {
    let rows = table.list(b"").await?;
    if rows.is_empty() {
        return Ok(BTreeMap::new());
    }
    let roster = db.roster().await?;
    let lists = rows.iter().filter_map(|row| {
        let node = NodeId(row.key().try_into().ok()?);
        let entry = roster.nodes.get(&node)?;
        (!entry.has_left && !entry.is_given_up).then(|| (node, decode(row)))
    });
    Ok(lists.collect())
}

/// Replaces this host's list, unless it is unchanged.
pub(crate) async fn write(
    db: &NetDb,
    table: &Table,
    networks: &BTreeSet<NetworkId>,
) -> Result<(), RowError> {
    let value: Vec<u8> = networks.iter().take(MAX_NETWORKS).flat_map(|id| id.0).collect();
    let key = db.id().0;
    match table.get_one(key).await? {
        row if row.as_ref().map_or(&[][..], Row::value) == value => Ok(()),
        _ if value.is_empty() => delete_if_present(table, &key).await,
        _ => table.upsert(key, value).await.map(drop),
    }
}

fn decode(row: &Row) -> BTreeSet<NetworkId> {
    row.value().as_chunks().0.iter().copied().map(NetworkId).collect()
}
