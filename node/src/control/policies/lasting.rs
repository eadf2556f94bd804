//! Carries network policy rules over when Docker removes and recreates a network, and records an event whenever rules
//! had to be restored.

use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};

use netdb::{HealthProblem, WriteError};
use netnode_api::{
    doctor::Cause,
    hosts::{Action, Kind},
};
use tokio::time::sleep;

use crate::{cluster::clock, control::Control, runtime::fallbacks::Fallback};

const RESTORE: Fallback =
    Fallback::retried(Cause::Network, "restore the policy rules of a recreated network");

/// How long a host waits before it copies the policy rules saved from a removed network to a new network with the same
/// name. There is no wait if the new network is younger than this delay.
///
/// A host that was offline may learn of the new network before it learns that another host has already restored the
/// rules, and that the user has perhaps deleted them since.
const SYNC_DELAY: Duration = Duration::from_secs(3);
/// The time that a resumed host gets to catch up with its peers, or to notice that they are unreachable.
const RESUME_DELAY: Duration = Duration::from_secs(15);

/// Restores the policy rules of recreated networks, until the node stops.
///
/// When Docker removes a network, its rules are saved under the network's name. The host that recreates the network
/// normally restores them. This task does so if that host runs an older release, or had not received the saved rules
/// yet.
pub(in crate::control) async fn restore_kept_rules(control: Arc<Control>) -> Option<()> {
    let (mut catalog, mut kept) =
        (control.networks.watch(), control.networks.watch_kept_rules().await?);
    // Rules from before the restart wait until this host is in sync, because the user may have deleted them elsewhere.
    let mut stale = control.networks.orphaned_rules(None);
    let is_behind = |it: &_| matches!(it, HealthProblem::Alone | HealthProblem::NotSynced(_));
    loop {
        let now_us = clock::now_us(&control.db).await;
        let is_new =
            |created_us: u64| Duration::from_micros(now_us.abs_diff(created_us)) < SYNC_DELAY;
        let mut is_done = RESTORE.check(control.restore_rules(is_new).await);
        while is_done != Some(true) || !control.networks.orphaned_rules(None).is_empty() {
            if !control.db.health().await.ok()?.iter().any(is_behind) {
                stale.clear();
            }
            // Some rules refer to a network that no longer exists. Wait before saving them for a future network of that
            // name, because their deletion may not have been replicated to this host yet.
            let orphans = &control.networks.orphaned_rules(None) - &stale;
            let began = SystemTime::now();
            sleep(SYNC_DELAY).await;
            if began.elapsed().is_ok_and(|it| it > 2 * SYNC_DELAY) {
                // The host was suspended, and may have missed a deletion just as during a restart.
                stale.extend(orphans);
                sleep(RESUME_DELAY).await;
                continue;
            }
            RESTORE.check(control.networks.keep_orphaned_rules(orphans).await);
            is_done = RESTORE.check(control.restore_rules(|_| true).await);
        }
        tokio::select! {
            changed = catalog.changed() => changed.ok()?,
            event = kept.next() => drop(event?),
        }
    }
}

/// Records an event whenever another program has removed the host's rules. Runs until the node stops.
pub(in crate::control) async fn record_flushes(control: Arc<Control>) -> Option<()> {
    let mut snapshots = control.endpoints.watch();
    loop {
        let before = snapshots.borrow().flushes;
        snapshots.wait_for(|it| it.flushes != before).await.map(drop).ok()?;
        let what =
            "rules were removed by another program, as by `nft flush ruleset`, and were restored";
        control.record_event((Kind::Cluster, "firewall", None), Action::Other, what).await;
    }
}

impl Control {
    /// Moves the policy rules saved from removed networks to the new networks with the same names. Skips a network if
    /// `is_due` returns `false` for its creation time, and then returns `false`.
    async fn restore_rules(&self, is_due: impl Fn(u64) -> bool) -> Result<bool, WriteError> {
        let mut is_done = true;
        for (name, rules) in self.networks.kept_rules().await? {
            let Some((id, record)) = self.networks.heir(&name) else { continue };
            if is_due(record.created_us) {
                let count = self.networks.copy_kept_rules(id, &record).await?;
                self.networks.remove_kept_rules(&name, |it| rules.contains(it)).await?;
                self.record_restored(&name, count).await;
            } else {
                is_done = false;
            }
        }
        Ok(is_done)
    }

    pub(in crate::control) async fn record_restored(&self, network: &str, count: usize) {
        if count > 0 {
            let what =
                format!("got the policy rules of the previous network with its name ({count})");
            self.record_network_event(network, &what).await;
        }
    }
}
