//! Warns when so many hosts are down that this host cannot transfer address ranges, or when it is cut off from a
//! majority of hosts that may eventually take over its ranges. Also warns about a host that has missed too many
//! deletions.

use netdb::{HealthProblem, MemberState, NetDb, Stopped};
use netnode_api::doctor::{Cause, Finding};
use netnode_plan::numbers::{ring::Ring, spaces::SpaceId};

use super::{Inputs, fault, warning};
use crate::cluster::{
    members::{host_list, host_name},
    shutdowns,
};

const HOUR_US: u64 = 3_600_000_000;

/// Returns a finding if unreachable hosts prevent this host from verifying its address ranges, or leave it in
/// a minority.
pub(super) async fn check_minority(inputs: &Inputs<'_>) -> Result<Option<Finding>, Stopped> {
    let (db, ipam) = (&inputs.context.db, inputs.context.networks.ipam());
    let failed: Vec<_> =
        inputs.members.iter().filter(|info| info.state == MemberState::Failed).collect();
    if failed.is_empty() {
        return Ok(None);
    }
    // Don't suggest reclaiming addresses if all failed hosts were shut down cleanly. They are expected to return, and
    // would lose their addresses.
    let shut_down = shutdowns::list(db, &inputs.members).await?;
    let help = if failed.iter().all(|it| shut_down.contains_key(&it.member.id)) {
        ""
    } else {
        ". If a host will never return, run `netdbctl ipam reclaim HOST`"
    };
    let failed = host_list(failed.into_iter().map(host_name));
    let what = if !ipam.is_trusted() {
        if ipam.map_rings(vec![SpaceId::Vni], Ring::holdings).await? == [Some(0)] {
            let what = format!(
                "containers cannot start because this host has no address ranges yet and cannot reach {failed} to \
                 obtain any. Bring one of the unreachable hosts online briefly"
            );
            return Ok(Some(fault(Cause::Down, format!("{what}{help}"))));
        }
        format!(
            "this host cannot reach {failed} to verify its address ranges. Containers can still start and get \
             addresses from those ranges. If this host was restored from a backup or has been disconnected for days, \
             another host may be using the same addresses; netnode resolves such conflicts when the hosts reconnect"
        )
    } else if let Some(hours) = expiry_warning(db).await? {
        format!(
            "this host cannot reach {failed}, which leaves it in a minority of the cluster. Containers can still \
             start. If the unreachable hosts are still running, they may take over this host's address ranges in \
             {hours} h (see the `host_expiry` setting)"
        )
    } else {
        return Ok(None);
    };
    Ok(Some(warning(Cause::Down, format!("{what}{help}"))))
}

/// Returns a note if this host has forgotten deletions that an absent host has not received.
pub(super) async fn check_missed_deletions(db: &NetDb) -> Result<Option<Finding>, Stopped> {
    Ok(db.health().await?.into_iter().find_map(|problem| {
        let HealthProblem::MissedDeletions { member, .. } = problem else { return None };
        let what = format!(
            "host {member} may have missed deletions that this host has forgotten, because they were too old or too \
             many. A removed service or row reappears if that host changed it while it was cut off, so check `netdbctl \
             service ls` when the host returns. If it will never return, run `netdbctl ipam reclaim {member}`"
        );
        Some(warning(Cause::Down, what))
    }))
}

/// Returns the hours until the majority may take over this host's address ranges, if a warning is due.
async fn expiry_warning(db: &NetDb) -> Result<Option<u64>, Stopped> {
    let (roster, now) = (db.roster().await?, db.cluster_time().await?.0);
    let latest_failure = roster.nodes.values().filter_map(|entry| entry.down_since).max();
    let outage_us = latest_failure.map_or(u64::MAX, |since| now.saturating_sub(since.0));
    Ok(roster.lease_ends.and_then(|ends| hours_to_report(outage_us, ends.0.saturating_sub(now))))
}

/// Returns the hours left until the other hosts may take over this host's address ranges, or `None` if it is too early
/// to warn. Most outages are just reboots, so there is no warning in the first hour unless the takeover is imminent.
fn hours_to_report(outage_us: u64, remaining_us: u64) -> Option<u64> {
    (outage_us >= HOUR_US || remaining_us <= HOUR_US).then(|| remaining_us.div_ceil(HOUR_US))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_isolated_host_warns_about_losing_its_address_ranges_after_an_hour_or_if_imminent() {
        assert_eq!(hours_to_report(HOUR_US - 1, 63 * HOUR_US), None);
        assert_eq!(hours_to_report(HOUR_US, 62 * HOUR_US), Some(62));
        assert_eq!(hours_to_report(0, HOUR_US / 2), Some(1));
    }
}
