//! Access to cluster-wide tables, for the components that use them directly.

use std::time::Duration;

use netdb::{
    CLUSTER_NETWORK, Filter, Lifetime, Name, NetDb, NodeId, Row, RowError, Stopped, Table, Watch,
    WatchError,
};
use tokio::time::sleep;

use crate::runtime::fallbacks::Fallback;

const WATCH_RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// Opens a persistent table of the whole cluster. `name` must be a valid table name.
pub(crate) async fn cluster_table(db: &NetDb, name: &'static str) -> Result<Table, Stopped> {
    let network = db.network_unsynced(CLUSTER_NETWORK).await?.ok_or(Stopped)?;
    network.table(name, Lifetime::Cluster).map_err(|_| Stopped)
}

/// Watches the rows whose keys begin with `prefix`. While the limit of open watches is reached, reports that through
/// `fallback`, and tries again.
pub(crate) async fn watch_when_possible(
    table: &Table,
    prefix: &[u8],
    fallback: Fallback,
) -> Result<Watch, Stopped> {
    loop {
        match table.watch_prefix(prefix).await {
            Err(WatchError::Stopped(stopped)) => return Err(stopped),
            watched => match fallback.check(watched) {
                Some(changes) => return Ok(changes),
                None => sleep(WATCH_RETRY_INTERVAL).await,
            },
        }
    }
}

/// Selects the rows whose keys begin with `prefix` in a table of the cluster network. `table` must be a valid name.
pub(crate) fn cluster_filter(table: &'static str, lifetime: Lifetime, prefix: &str) -> Filter {
    let (network, table) = (Name::new(CLUSTER_NETWORK).ok(), Name::new(table).ok());
    Filter { network, table, lifetime: Some(lifetime), prefix: prefix.into(), ..Filter::default() }
}

/// Reads a table that maps node IDs to text.
pub(crate) async fn text_by_node(table: &Table) -> Result<Vec<(NodeId, String)>, Stopped> {
    let of_row = |Row { entry, .. }: Row| {
        let node = NodeId((*entry.row.key).try_into().ok()?);
        Some((node, String::from_utf8_lossy(entry.value.as_ref()?).into_owned()))
    };
    Ok(table.list(b"").await?.into_iter().filter_map(of_row).collect())
}

/// Deletes a `Cluster` row or this host's `Owner` row, which may be gone already.
pub(crate) async fn delete_if_present(table: &Table, key: &[u8]) -> Result<(), RowError> {
    table.own().delete_if_present(key).await.map(drop)
}
