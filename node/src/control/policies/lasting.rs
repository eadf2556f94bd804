//! Keeps rules in force when Docker recreates a network, and records an event when rules had to be restored.

use std::{sync::Arc, time::Duration};

use netdb::WriteError;
use netnode_api::{
    doctor::Cause,
    hosts::{Action, Kind},
};
use tokio::time::sleep;

use crate::{cluster::clock, control::Control, runtime::fallbacks::Fallback};

const RESTORE: Fallback =
    Fallback::retried(Cause::Network, "restore the policy rules of a recreated network");

/// The delay before a host restores the kept rules of a network, unless the network is newer than this delay. A host
/// that was offline may receive a network's row before it learns that the rules were already restored, and perhaps
/// removed again.
const SYNC_DELAY: Duration = Duration::from_secs(3);

/// When Docker removes a network, its rules are kept by network name. This task copies them to a recreated network
/// whose creator did not, because that host runs an older release or had not received the rules yet. Runs until the
/// node stops.
pub(in crate::control) async fn restore_kept_rules(control: Arc<Control>) -> Option<()> {
    let (mut catalog, mut kept) =
        (control.networks.watch(), control.networks.watch_kept_rules().await?);
    loop {
        let now_us = clock::now_us(&control.db).await;
        let is_new =
            |created_us: u64| Duration::from_micros(now_us.abs_diff(created_us)) < SYNC_DELAY;
        let mut is_done = RESTORE.check(control.restore_rules(is_new).await);
        while is_done != Some(true) || !control.networks.orphaned_rules().await.ok()?.is_empty() {
            // Wait before keeping rules whose network is gone, because their deletion may still be on its way.
            let orphans = control.networks.orphaned_rules().await.ok()?;
            sleep(SYNC_DELAY).await;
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
    /// Moves the rules kept from removed networks to the new networks with the same names. `is_due` selects the
    /// networks by creation time. Returns `false` if any network was skipped.
    async fn restore_rules(&self, is_due: impl Fn(u64) -> bool) -> Result<bool, WriteError> {
        let mut is_done = true;
        for (id, record) in self.networks.heirs_of_kept_rules().await? {
            if is_due(record.created_us) {
                let count = self.networks.copy_kept_rules(id, &record).await?;
                self.networks.remove_kept_rules(record.name.as_str(), |_| true).await?;
                self.record_restored(record.name.as_str(), count).await;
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
            self.record_event((Kind::Network, network, None), Action::Other, &what).await;
        }
    }
}
