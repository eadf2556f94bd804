//! The table of labelled containers. A host has one `Owner` row for each such container in the scope of each network that
//! has a reader on another host. The key is the container's ID, and the value is JSON.
//!
//! A row has no addresses. It names one of its owner's endpoints, whose row supplies the addresses and the owner's state.

use std::{collections::BTreeMap, sync::Arc};

use netdb::{Dot, Filter, Lifetime, Name, NetDb, NodeId, Stopped};
use netnode_docker::discovery::Description;
use netnode_plan::records::{EndpointId, NetworkId};
use serde::{Deserialize, Serialize};

use crate::runtime::fallbacks::INVALID_ROW;

pub(crate) const TABLE: &str = "docker-containers";
/// The size limit of a row, most of which is labels.
pub(crate) const MAX_ROW_BYTES: usize = 32 * 1024;
const CONTAINER_ID_LEN: usize = 64;

/// The description of one labelled container, as a host shares it in the replicated table.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Record<C = Arc<Description>> {
    pub(super) endpoint: EndpointId,
    pub(super) container: C,
}

/// The owner, container ID and network of a row.
type RowId = (NodeId, String, NetworkId);

/// The labelled containers that other hosts have shared, decoded from their table rows. The record is `None` if a row
/// could not be decoded.
#[derive(Debug, Default)]
pub(super) struct RemoteRows(BTreeMap<RowId, (Dot, Option<Record>)>);

/// Selects the table's rows in all scopes.
pub(super) fn filter() -> Filter {
    let (table, lifetime) = (Name::new(TABLE).ok(), Some(Lifetime::Owner));
    Filter { table, lifetime, include_failed: true, ..Filter::default() }
}

impl RemoteRows {
    /// Reads the rows again, and decodes those that have changed.
    pub(super) async fn refresh(&mut self, db: &NetDb) -> Result<(), Stopped> {
        let rows = db.rows(filter()).await?;
        let mut before = std::mem::take(&mut self.0);
        for (scope, row) in rows {
            let owner = row.owner().filter(|owner| *owner != db.id());
            let Some((owner, network)) = owner.zip(scope.as_str().parse().ok()) else { continue };
            let id = (owner, String::from_utf8_lossy(row.key()).into_owned(), network);
            let known = before.remove(&id).filter(|(version, _)| *version == row.version());
            let decoded = known.unwrap_or_else(|| {
                let report = |why| INVALID_ROW.fail(format!("{why} (table {TABLE})"));
                (row.version(), decode(row.key(), row.value()).map_err(report).ok())
            });
            self.0.insert(id, decoded);
        }
        Ok(())
    }

    /// The valid rows. The rows of one container are adjacent.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&RowId, &Record)> {
        self.0.iter().filter_map(|(id, (_, record))| Some((id, record.as_ref()?)))
    }
}

fn decode(key: &[u8], value: &[u8]) -> Result<Record, &'static str> {
    if key.len() != CONTAINER_ID_LEN || !key.iter().all(u8::is_ascii_hexdigit) {
        return Err("invalid container ID");
    }
    if value.len() > MAX_ROW_BYTES {
        return Err("the row exceeds the size limit");
    }
    let Record::<Description> { endpoint, container } =
        serde_json::from_slice(value).map_err(|_| "malformed container")?;
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte);
    let name = &container.name;
    if name.is_empty() || !name.bytes().all(is_allowed) {
        return Err("invalid container name");
    }
    Ok(Record { endpoint, container: Arc::new(container) })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn shared_container_rows_with_a_bad_name_id_size_or_json_are_rejected() {
        let row = |name: &str, label: &str| {
            let container = json!({ "name": name, "labels": { "traefik.a": label }, "later": 1 });
            json!({ "endpoint": EndpointId([1; 16]), "container": container }).to_string()
        };
        let id = [b'a'; CONTAINER_ID_LEN];
        assert_eq!(decode(&id, row("web", "").as_bytes()).unwrap().container.name, "web");
        for value in
            [row("", ""), row("a/b", ""), row("web", &"x".repeat(MAX_ROW_BYTES)), "[".into()]
        {
            assert!(decode(&id, value.as_bytes()).is_err());
        }
        assert!(decode(b"../version", row("web", "").as_bytes()).is_err());
    }
}
