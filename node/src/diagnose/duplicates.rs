//! Warns on every node when a node runs twice because its state directory was copied to a second host.

use std::{fmt::Display, net::SocketAddr, time::Duration};

use netdb::{Events, EventsError, MemberInfo, NetDb, NodeEvent, NodeId, Stopped};
use tokio::time::timeout_at;

use crate::{
    cluster::tables::{cluster_table, text_by_node},
    runtime::timers::next_poll,
};

/// The cluster-wide table that maps a node ID to the address of its duplicate.
pub(crate) const TABLE: &str = "duplicates";

/// Logs any duplicate of this node, and publishes its address for as long as it runs.
pub(crate) async fn watch(db: NetDb, period: Duration) {
    let Ok(mut events) = db.events().await else { return };
    let mut logged = None;
    while let Ok(found) = db.duplicate().await {
        if found != logged
            && let Ok(info) = db.info().await
        {
            let (name, id, at) = (info.node.name.as_str(), db.id(), info.node.member.addr);
            match found {
                Some((other, true)) => tracing::warn!("{}", copy_warning(name, at, other)),
                Some((other, false)) => tracing::warn!("{}", original_warning(name, id, at, other)),
                None => tracing::info!("the duplicate of this host is no longer running"),
            }
            logged = found;
        }
        // Of the two running copies of the node, only the copy that stays in the cluster publishes the row. The copy
        // that has withdrawn (`is_fenced`) does not.
        let found = found.filter(|(_, is_fenced)| !is_fenced);
        if publish(&db, found.map(|(other, _)| other.to_string())).await.is_err() {
            return;
        }
        // The event only wakes the loop, and the next iteration reads the current state.
        let _ = timeout_at(next_poll(period), wait_for_copy(&mut events)).await;
    }
}

/// Waits until a duplicate is detected or the node stops.
async fn wait_for_copy(events: &mut Events) {
    loop {
        match events.next().await {
            Ok(NodeEvent::Conflict { nodes: [one, other], .. }) if one == other => return,
            Err(EventsError::Stopped(_)) => return,
            _ => {}
        }
    }
}

async fn publish(db: &NetDb, found: Option<String>) -> Result<(), Stopped> {
    let (table, own) = (cluster_table(db, TABLE).await?, db.id());
    let published =
        text_by_node(&table).await?.into_iter().find(|(node, _)| *node == own).map(|(_, at)| at);
    if found == published {
        return Ok(());
    }
    let written = match found {
        Some(at) => table.upsert(own.0, at.into_bytes()).await.map(drop),
        None => table.delete(own.0).await.map(drop),
    };
    if let Err(error) = written {
        tracing::debug!("failed to notify other hosts of the duplicate host; will retry: {error}");
    }
    Ok(())
}

/// Returns a status warning for each node that is running twice.
pub(crate) async fn warnings(db: &NetDb, members: &[MemberInfo]) -> Result<Vec<String>, Stopped> {
    let known = |node: NodeId| members.iter().find(|info| info.member.id == node);
    let name = |info: &MemberInfo| info.name.as_ref().map_or("-".to_owned(), ToString::to_string);
    if let Some((other, true)) = db.duplicate().await? {
        let own = known(db.id()).map(|info| copy_warning(&name(info), info.member.addr, other));
        return Ok(own.into_iter().collect());
    }
    let all = text_by_node(&cluster_table(db, TABLE).await?).await?.into_iter();
    let warnings = all.filter_map(|(node, at)| {
        let info = known(node)?;
        Some(original_warning(&name(info), node, info.member.addr, at))
    });
    Ok(warnings.collect())
}

fn copy_warning(name: &str, at: SocketAddr, other: SocketAddr) -> String {
    format!(
        "{name} is running twice from copies of the same state directory: on this machine ({at}) and at {other}. \
         This machine is excluded from the cluster. To keep both machines, stop netnode on this machine, move its \
         state directory elsewhere, and join again. To replace the other machine, stop netnode on it, then restart \
         netnode on this machine"
    )
}

fn original_warning(name: &str, node: NodeId, at: SocketAddr, other: impl Display) -> String {
    format!(
        "{name} ({node}) is running twice: at {at}, and at {other} from a copy of its state directory. The copy is \
         excluded from the cluster. On the machine with the copy, stop netnode, move the state directory elsewhere, \
         and join again"
    )
}
