//! Too many hosts are down: this host can't exchange address ranges, or the others may give it up.

use netdb::{MemberInfo, MemberState, NetDb, Stopped};
use netnode_api::doctor::{Cause, Finding};
use netnode_plan::numbers::{ring::Ring, spaces::SpaceId};

use super::{fault, warning};
use crate::{
    ipam::Ipam,
    members::{called, in_short},
};

const HOUR_US: u64 = 3_600_000_000;

/// A finding if the hosts that are down may know more about address ranges than this host, or may be the majority.
pub(crate) async fn minority(
    db: &NetDb,
    ipam: &Ipam,
    members: &[MemberInfo],
) -> Result<Option<Finding>, Stopped> {
    let failed = members.iter().filter(|info| info.state == MemberState::Failed);
    let failed: Vec<String> = failed.map(called).collect();
    if failed.is_empty() {
        return Ok(None);
    }
    let failed = in_short(failed.into_iter());
    let help = "If the missing hosts are down for good, run `netdbctl ipam reclaim --failed`";
    let what = if !ipam.is_trusted() {
        if ipam.of_rings(vec![SpaceId::Vni], Ring::holdings).await? == [Some(0)] {
            let what = format!(
                "this host has no address ranges yet, and gets none without {failed}, so its containers don't start. \
                 Start one of those hosts for a moment"
            );
            return Ok(Some(fault(Cause::Down, format!("{what}. {help}"))));
        }
        format!(
            "this host can't check its address ranges without {failed}. Containers still start, with addresses from those \
             ranges. If this host was restored from a backup or has been cut off for days, another host may use the same \
             addresses; that is repaired when the hosts meet"
        )
    } else if let Some(ends) = db.roster().await?.lease_ends {
        let hours = ends.0.saturating_sub(db.cluster_time().await?.0).div_ceil(HOUR_US);
        format!(
            "this host is in the minority without {failed}. Containers still start. If those hosts are running, they may \
             take over this host's address ranges in {hours} h (give_up_after)"
        )
    } else {
        return Ok(None);
    };
    Ok(Some(warning(Cause::Down, format!("{what}. {help}"))))
}
