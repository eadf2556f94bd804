//! Detects that other members reject this host. An evicted host is never notified, so it can only infer its
//! eviction from these rejections.

use std::time::Duration;

use netdb::{Info, MemberInfo, MemberState, NetDb, Stopped};
use netnode_api::doctor::Cause;
use tokio::time::sleep;

use super::reach::PING_TOPIC;
use crate::cluster::members::{host_list, host_name};

/// If this host is isolated, returns the names of the members that rejected its periodic connection attempts (see
/// [`watch`]).
pub(crate) async fn refused_by(
    db: &NetDb,
    info: &Info,
    members: &[MemberInfo],
) -> Result<Option<String>, Stopped> {
    if !info.node.isolated {
        return Ok(None);
    }
    rejecting_hosts(db, members.iter().filter(|info| info.state != MemberState::Left)).await
}

/// Returns the names of the `members` that rejected this host's latest attempt to open a stream to them.
pub(super) async fn rejecting_hosts<'a>(
    db: &NetDb,
    members: impl Iterator<Item = &'a MemberInfo>,
) -> Result<Option<String>, Stopped> {
    let refused_by = db.refused_by().await?;
    let refusing = members.filter(|info| refused_by.contains(&info.member.id));
    let refusing: Vec<String> = refusing.map(host_name).collect();
    Ok((!refusing.is_empty()).then(|| host_list(refusing.into_iter())))
}

/// Builds the message for a host that `hosts` reject.
pub(super) fn describe(hosts: &str) -> String {
    // The advice must be harmless whether this host was really evicted, or the rejecting hosts just have an outdated
    // member list.
    format!(
        "this host is isolated: it was rejected by {hosts} as an unknown host. On whichever host was offline or was \
         restored from a backup, run `netnode join ADDRESS` with the other host's token and address. That \
         command also reports whether the host was evicted"
    )
}

/// While this host is isolated, probes the members in turn and logs when they start rejecting it.
pub(crate) async fn watch(db: NetDb, period: Duration) {
    let (mut was_refused, mut tried) = (false, 0);
    while let (Ok(info), Ok(members)) = (db.info().await, db.members().await) {
        let others = members.iter().filter(|other| other.member.id != db.id());
        if info.node.isolated
            && let Some(other) = others.cycle().nth(tried)
        {
            tried = (tried + 1) % members.len();
            // The response is irrelevant. The request only tests whether a stream can be opened.
            let _ = db.ask_privately(other.member.id, PING_TOPIC, Vec::new()).await;
        }
        let Ok(refusing) = refused_by(&db, &info, &members).await else { return };
        if let Some(hosts) = refusing.as_deref().filter(|_| !was_refused) {
            tracing::warn!(cause = Cause::CutOff.name(), "{}", describe(hosts));
        }
        was_refused = refusing.is_some();
        sleep(period).await;
    }
}
