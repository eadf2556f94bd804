//! Reads the tables of `netdbctl compose`.

use netdb::{NetDb, NodeId, Stopped};
use netnode_api::compose::{HostRow, Instance, OnHost, Projects};
use netnode_plan::records::LOST;
use serde::de::DeserializeOwned;

use super::tables::{cluster_table, text_by_node};

/// A removed or replaced host has no placement, but still holds its services.
pub(crate) async fn read(db: &NetDb) -> Result<Projects, Stopped> {
    let mut all = Projects {
        participants: records(db).await?,
        instances: records(db).await?,
        label_uses: records_in(db, Instance::LABEL_TABLE).await?,
        placements: records(db).await?,
        pins: records(db).await?,
        pin_uses: records(db).await?,
        ..Projects::default()
    };
    all.placements.retain(|it| !it.is_lost);
    all.restore_decisions(&records(db).await?);
    all.restore_originals();
    Ok(all)
}

/// Skips the rows of hosts that have left or were evicted, and rows that can't be decoded. A host that has expired
/// still counts, because it may only be switched off.
pub(crate) async fn records<T: HostRow + DeserializeOwned>(
    db: &NetDb,
) -> Result<Vec<OnHost<T>>, Stopped> {
    records_in(db, T::TABLE).await
}

async fn records_in<T: DeserializeOwned>(
    db: &NetDb,
    table: &'static str,
) -> Result<Vec<OnHost<T>>, Stopped> {
    let rows = cluster_table(db, table).await?.list("").await?;
    if rows.is_empty() {
        return Ok(Vec::new());
    }
    let (admitted, roster, members) =
        (db.admitted().await?, db.roster().await?, db.members().await?);
    let lost = if roster.nodes.values().any(|it| it.is_given_up) {
        text_by_node(&cluster_table(db, LOST).await?).await?.into_iter().map(|it| it.0).collect()
    } else {
        Vec::new()
    };
    let decode = |key: &[u8], value: &[u8]| {
        let node: NodeId = str::from_utf8(key).ok()?.rsplit_once('/')?.1.parse().ok()?;
        let state = roster.nodes.get(&node).copied().unwrap_or_default();
        let (_, first_name) = admitted.iter().find(|(id, _)| *id == node && !state.has_left)?;
        let name = members.iter().find(|it| it.member.id == node).and_then(|it| it.name.as_ref());
        Some(OnHost {
            host_id: node.to_string(),
            host: name.unwrap_or(first_name).to_string(),
            is_self: node == db.id(),
            is_expired: state.is_given_up,
            is_lost: state.is_given_up && lost.contains(&node),
            record: serde_json::from_slice(value).ok()?,
        })
    };
    Ok(rows.iter().filter_map(|row| decode(row.key(), row.value())).collect())
}
