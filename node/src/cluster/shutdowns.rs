//! Records that a host has stopped netnode in an orderly way, so that other hosts don't report its absence as a fault.
//!
//! A host writes its row as it stops, and deletes the row when it starts again. The rows are persistent, so they outlast a
//! restart of their reader.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicBool, Ordering},
    time::{Duration, UNIX_EPOCH},
};

use netdb::{MemberInfo, MemberState, NetDb, NodeId, RowError, Stopped};
use netnode_api::doctor::Cause;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::{
    clock,
    members::host_name_in,
    rpc,
    tables::{cluster_table, delete_if_present, text_by_node, watch_when_possible},
};
use crate::runtime::fallbacks::Fallback;

pub(crate) const TABLE: &str = "host-shutdowns";
const WITHDRAW: Fallback =
    Fallback::retried(Cause::Network, "follow the record of this host's last shutdown");
/// How long a host that is shutting down waits for the record of its shutdown to be written to disk.
const WRITE_TIMEOUT: Duration = Duration::from_secs(1);
/// The upper limit for a shutdown time: the start of the year 10,000, which RFC 3339 can't express.
const MAX_TIME_US: u64 = 253_402_300_800_000_000;

/// Whether this process has begun to stop. If so, the host's shutdown row is current, and must not be deleted as a
/// leftover of the previous run.
static IS_STOPPING: AtomicBool = AtomicBool::new(false);

/// The last shutdown of a host that is down.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Shutdown {
    /// The name of the host that shut down. It is stored here because a node that has restarted since the shutdown has
    /// no other way to learn it.
    pub(crate) name: netdb::Name,
    /// The time of the shutdown, in microseconds since the Unix epoch by cluster time.
    pub(crate) at_us: u64,
}

impl Shutdown {
    /// Formats the shutdown as "was shut down at TIME on DATE", to follow the host's name in a message.
    pub(crate) fn describe(&self) -> String {
        let time =
            humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_micros(self.at_us))
                .to_string();
        let [date, minute] = [0..10, 11..16].map(|part| time.get(part).unwrap_or_default());
        format!("was shut down at {minute} UTC on {date}")
    }
}

/// Records that this host is stopping. If that fails, the other hosts report it as they report a crash.
pub(crate) async fn record(db: &NetDb) {
    IS_STOPPING.store(true, Ordering::Relaxed);
    let write = async {
        let name = netdb::Name::new(&host_name_in(&db.members().await.ok()?, db.id())).ok()?;
        let row = rpc::to_json(&Shutdown { name, at_us: clock::now_us(db).await });
        cluster_table(db, TABLE).await.ok()?.upsert(db.id().0, row).await.ok()
    };
    if !matches!(timeout(WRITE_TIMEOUT, write).await, Ok(Some(_))) {
        tracing::warn!("failed to tell the other hosts that this host is shutting down");
    }
}

/// Deletes the row that marks this host as shut down, and keeps watching for that row until the node stops. If this
/// host's disk was restored from a backup, the row may arrive later from another host.
pub(crate) async fn withdraw(db: NetDb) -> Option<()> {
    let table = cluster_table(&db, TABLE).await.ok()?;
    let mut changes = watch_when_possible(&table, &db.id().0, WITHDRAW).await.ok()?;
    loop {
        if table.get_one(db.id().0).await.ok()?.is_some()
            && !IS_STOPPING.load(Ordering::Relaxed)
            && let Err(error) = delete_if_present(&table, &db.id().0).await
            && !matches!(
                error,
                RowError::Storage(_) | RowError::NotDurable { .. } | RowError::Stopped(_)
            )
        {
            tracing::warn!(%error, "failed to delete the record of this host's last shutdown");
        }
        changes.next().await?;
    }
}

/// The members whose netnode has stopped in an orderly way. Their hosts may still be running.
pub(crate) async fn list(
    db: &NetDb,
    members: &[MemberInfo],
) -> Result<BTreeMap<NodeId, Shutdown>, Stopped> {
    let is_down = |node| {
        members.iter().any(|it| {
            it.member.id == node
                && matches!(it.state, MemberState::Failed | MemberState::Restarting)
        })
    };
    let rows = text_by_node(&cluster_table(db, TABLE).await?)
        .await?
        .into_iter()
        .filter(|(node, _)| is_down(*node));
    let rows =
        rows.filter_map(|(node, text)| Some((node, rpc::from_json::<Shutdown>(text.as_bytes())?)));
    Ok(rows.filter(|(_, it)| it.at_us < MAX_TIME_US).collect())
}
