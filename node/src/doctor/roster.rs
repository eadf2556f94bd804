//! Too many hosts are down: none of them is given up, and this one may be given up by them.

use netdb::{MemberInfo, MemberState, NetDb, Stopped};
use netnode_api::doctor::{Cause, Finding};

use super::{fault, warning};
use crate::members::{called, in_short};

const HOUR_US: u64 = 3_600_000_000;

/// A finding if the hosts that are down may be the majority.
pub(crate) async fn minority(
    db: &NetDb,
    members: &[MemberInfo],
) -> Result<Option<Finding>, Stopped> {
    let roster = db.roster().await?;
    let failed = members.iter().filter(|info| info.state == MemberState::Failed);
    let failed: Vec<String> = failed.map(called).collect();
    let Some(ends) = roster.lease_ends.filter(|_| !failed.is_empty()) else { return Ok(None) };
    let minority = format!("this host is in the minority without {}", in_short(failed.into_iter()));
    let help = "Bring them back; if they are down for good, run `netdbctl ipam reclaim --failed`";
    let finding = if roster.is_fenced {
        let what = "it gives no addresses, since they may have taken over its ranges";
        fault(Cause::CutOff, format!("{minority}: {what}. {help}"))
    } else {
        let hours = ends.0.saturating_sub(db.cluster_time().await?.0).div_ceil(HOUR_US);
        let what = format!("within {hours} h it stops giving addresses (give_up_after)");
        warning(Cause::Down, format!("{minority}: {what}. {help}"))
    };
    Ok(Some(finding))
}
