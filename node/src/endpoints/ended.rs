//! Detects sandboxes that have ended, and immediately withdraws their endpoints as if they had been detached.
//!
//! A sandbox is one specific network namespace. A namespace that later appears at the same path is a
//! different sandbox, and is not touched.

use std::{collections::BTreeSet, time::Duration};

use ipnet::IpNet;
use netnode_api::doctor::Cause;
use netnode_kernel::{Ends, Hold};
use netnode_plan::{
    host::{
        links::HOST,
        planner::{Local, Locals},
    },
    records::NetworkId,
};
use tokio::time::{Instant, sleep, timeout_at};

use super::{DetachError, Endpoints, resolv_conf::restore_unless_shared, sandboxes::SandboxError};
use crate::{
    dataplane::planning::Removed,
    runtime::{fallbacks::Fallback, timers::next_poll},
};

const DETACH: Fallback = Fallback::note(
    Cause::Endpoint,
    "remove endpoints whose network namespaces no longer exist",
    "their names and addresses may stay in use",
);

/// Interval between checks of the sandboxes whose end the kernel does not report.
const SANDBOX_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between checks of all sandboxes when no notification arrives.
const FULL_CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// Minimum delay between a change of the mount table and the resulting check for deleted network namespaces. The actual
/// delay grows with the number of endpoints, as does the cost of that check.
const MOUNT_DELAY: Duration = Duration::from_millis(50);
const MOUNT_DELAY_PER_ENDPOINT: Duration = Duration::from_micros(500);

impl Endpoints {
    /// Withdraws endpoints of ended sandboxes, until the node stops.
    pub(super) async fn follow_sandboxes(self) {
        let mut ends = Ends::new(self.sandboxes.handles());
        // These sandboxes existed at the last check, and no notification has arrived since.
        let mut existing = BTreeSet::<String>::new();
        let mut full_check_at = Instant::now();
        while !self.planning.is_stopped() {
            if ends.is_err() || full_check_at <= Instant::now() {
                full_check_at = Instant::now() + FULL_CHECK_INTERVAL;
                existing.clear();
            }
            existing.retain(|path| self.sandboxes.handles().is_watched(path));
            self.clean_up_except(&mut existing).await;
            let Ok(notifications) = &mut ends else {
                sleep(SANDBOX_POLL_INTERVAL).await;
                continue;
            };
            let count = u32::try_from(self.planning.locals().len()).unwrap_or(u32::MAX);
            let delay =
                (MOUNT_DELAY_PER_ENDPOINT * count).clamp(MOUNT_DELAY, SANDBOX_POLL_INTERVAL / 2);
            let poll = next_poll(SANDBOX_POLL_INTERVAL);
            match timeout_at(poll, notifications.next(delay)).await {
                Ok(Ok(())) => existing.clear(),
                Ok(Err(error)) => ends = Err(error),
                Err(_) => {}
            }
        }
    }

    /// Opens the network namespace at `path` for a new endpoint. If netnode already knows this namespace under an older
    /// path that no longer exists, first withdraws the endpoints of that path. Otherwise, their later cleanup would
    /// remove the new endpoint too.
    pub(super) async fn open_live_sandbox(&self, path: &str) -> Result<Hold, SandboxError> {
        let sandbox = self.sandboxes.open(path)?;
        if sandbox.name() == path || sandbox.name() == HOST {
            return Ok(sandbox);
        }
        let other_name = sandbox.name().to_owned();
        drop(sandbox);
        self.withdraw_ended(|local| local.netns == other_name).await;
        self.sandboxes.open(path)
    }

    /// Withdraws the endpoints of all sandboxes that have ended, and releases the sandboxes that are not needed any more.
    pub(super) async fn clean_up_ended(&self) {
        self.clean_up_except(&mut BTreeSet::new()).await;
    }

    /// Like [`Self::clean_up_ended`], but assumes that the sandboxes in `existing` have not ended. Adds the other
    /// sandboxes that still exist.
    async fn clean_up_except(&self, existing: &mut BTreeSet<String>) {
        if self.sandboxes.handles().is_empty() && self.planning.locals().is_empty() {
            return;
        }
        // Scan without the lock, so that attaches need not wait while every sandbox is checked.
        let skipped = existing.clone();
        let scan = self.sandboxes.existing(move |path| !skipped.contains(path));
        let Ok(found) = scan.await else { return };
        existing.extend(found);
        self.withdraw_ended(|local| !existing.contains(&local.netns)).await;
        self.sandboxes.release_unused(existing);
    }

    /// Checks the sandbox of each endpoint that matches `is_suspect`. If a sandbox no longer exists, removes all of its
    /// endpoints. On return, the names, ports and addresses of the removed endpoints are free.
    ///
    /// Returns a counter of all such cleanups so far, including cleanups by other tasks.
    pub(super) async fn withdraw_ended(&self, is_suspect: impl Fn(&Local) -> bool) -> u64 {
        // Taking the lock makes an attach wait for any withdrawal that is already in progress.
        let mut count = self.sandboxes.lock_withdrawals().await;
        // Take the snapshot before the scan, whose result does not apply to endpoints that are attached in
        // the meantime.
        let locals = self.planning.locals();
        let suspects = locals.values().filter(|local| local.netns != HOST && is_suspect(local));
        let suspects: BTreeSet<String> = suspects.map(|local| local.netns.clone()).collect();
        if suspects.is_empty() {
            return *count;
        }
        let selected = suspects.clone();
        let Ok(existing) = self.sandboxes.existing(move |path| selected.contains(path)).await
        else {
            return *count;
        };
        let gone = &suspects - &existing;
        let ended = locals.filtered(|_, local| gone.contains(&local.netns));
        if ended.is_empty() {
            return *count;
        }
        DETACH.check(self.detach_ended(&ended).await);
        // Close the handles of the ended sandboxes, so that new sandboxes can be attached under the same paths.
        let locals = self.planning.locals();
        let is_used = |path: &str| locals.values().any(|local| local.netns == path);
        self.sandboxes.handles().release(|path| !gone.contains(path) || is_used(path));
        *count += 1;
        *count
    }

    async fn detach_ended(&self, ended: &Locals) -> Result<(), DetachError> {
        // Keep the namespaces open until netnode's links are removed from them. Processes may still be running in a
        // namespace whose path has been deleted.
        let _held: Vec<_> =
            ended.values().map(|local| self.sandboxes.handles().keep(&local.netns)).collect();
        let mut freed = Vec::new();
        let withdrawn = self.withdraw_all(ended, &mut freed).await;
        if self.gate.is_open() {
            self.planning.wait_reconciled().await;
        }
        self.addresses.release(freed).await?;
        let networks: BTreeSet<NetworkId> = ended.values().map(|local| local.network).collect();
        for network in networks {
            self.rows.leave_later_if_unused(network);
        }
        withdrawn
    }

    /// Removes the `ended` endpoints. All rows are deleted first, so that other nodes stop sending. Freed
    /// addresses are appended to `all_freed`, even if a later step fails.
    async fn withdraw_all(
        &self,
        ended: &Locals,
        all_freed: &mut Vec<(NetworkId, IpNet)>,
    ) -> Result<(), DetachError> {
        let _changing = self.gate.exclusive().await;
        for (id, local) in ended {
            if let Some(scope) = self.rows.scope(local.network).await? {
                // Ignore a failure here. The periodic check of this host's rows deletes any that are left over.
                let _ = self.rows.unpublish(&scope, *id).await;
            }
        }
        for (id, local) in ended {
            restore_unless_shared(&self.planning, *id).await;
            let Some(Removed { freed, .. }) = self.remove_ended(*id).await? else { continue };
            all_freed.extend(freed);
            let (name, sandbox) = (&local.name, &local.netns);
            tracing::info!(%name, endpoint = %id, sandbox, "removed an endpoint because its network namespace no \
                 longer exists");
            self.sandboxes.record_ended(local.network, name).await;
        }
        let networks: BTreeSet<NetworkId> = ended.values().map(|local| local.network).collect();
        for network in networks {
            if let Some(scope) = self.rows.scope(network).await? {
                self.rows.unpublish_host_if_unused(&scope, network).await;
            }
        }
        Ok(())
    }
}
