//! Endpoints of sandboxes that have ended: withdrawn at once, as if they had been detached.
//!
//! A sandbox is a network namespace. Another namespace at the same path later is another sandbox, and left alone.

use std::{collections::BTreeSet, time::Duration};

use ipnet::IpNet;
use netdb::Lifetime;
use netnode_plan::{
    host::{
        links::HOST,
        planner::{Local, Locals},
    },
    records::{NetworkId, PEER_KEY, PEERS},
};
use tokio::time::{sleep, timeout};

use super::{DetachError, Endpoints, resolv_conf::put_file_back, sandboxes::SandboxError};
use crate::{
    kernel::{Ends, Hold},
    planning::Removed,
};

/// Period of looks whether sandboxes are still there, without a notice.
const PERIOD: Duration = Duration::from_secs(1);
/// Least pause between two looks: on some hosts mounts and processes come and go all the time.
const PAUSE: Duration = Duration::from_millis(50);

impl Endpoints {
    /// Withdraws endpoints of ended sandboxes, until the node stops.
    pub(super) async fn follow_sandboxes(self) {
        let mut ends = Ends::new(self.sandboxes.handles());
        while !self.planning.is_stopped() {
            self.let_go_of_ended().await;
            let Ok(told) = &mut ends else {
                sleep(PERIOD).await;
                continue;
            };
            match timeout(PERIOD, told.next()).await {
                Ok(Ok(())) => sleep(PAUSE).await,
                Ok(Err(error)) => ends = Err(error),
                Err(_) => {}
            }
        }
    }

    /// Opens the namespace at a path, and keeps it open as a sandbox. If it is held under another name that has ended,
    /// the endpoints of that name are withdrawn first: a new endpoint would go with them.
    pub(super) async fn live_sandbox_at(&self, path: &str) -> Result<Hold, SandboxError> {
        let sandbox = self.sandboxes.sandbox_at(path)?;
        if sandbox.name() == path || sandbox.name() == HOST {
            return Ok(sandbox);
        }
        let other_name = sandbox.name().to_owned();
        drop(sandbox);
        self.withdraw_ended(|local| local.netns == other_name).await;
        self.sandboxes.sandbox_at(path)
    }

    /// Withdraws the endpoints of all sandboxes that have ended, and releases the sandboxes that are not needed any more.
    pub(super) async fn let_go_of_ended(&self) {
        if self.sandboxes.handles().is_empty() && self.planning.locals().is_empty() {
            return;
        }
        // Without the lock: this looks at every sandbox, and an attach would wait for it.
        let Ok(there) = self.sandboxes.sandboxes_there(None).await else { return };
        self.withdraw_ended(|local| !there.contains(&local.netns)).await;
        self.sandboxes.release_unused(&there);
    }

    /// Looks at the sandboxes of these endpoints, and withdraws all endpoints of those that have ended. When this returns,
    /// their names, ports and addresses are free. Returns the number of withdrawals so far, by whichever task.
    pub(super) async fn withdraw_ended(&self, is_suspect: impl Fn(&Local) -> bool) -> u64 {
        // An attach waits here for a withdrawal that began before it.
        let mut count = self.sandboxes.lock_withdrawals().await;
        // Read before the look: endpoints that are attached meanwhile must not be judged by it.
        let locals = self.planning.locals();
        let suspects = locals.values().filter(|local| local.netns != HOST && is_suspect(local));
        let suspects: BTreeSet<String> = suspects.map(|local| local.netns.clone()).collect();
        if suspects.is_empty() {
            return *count;
        }
        let Ok(there) = self.sandboxes.sandboxes_there(Some(suspects.clone())).await else {
            return *count;
        };
        let gone = &suspects - &there;
        let ended = locals.filtered(|_, local| gone.contains(&local.netns));
        if ended.is_empty() {
            return *count;
        }
        if let Err(error) = self.let_go(&ended).await {
            tracing::warn!(
                "failed to remove endpoints whose network namespaces no longer exist: {error}"
            );
        }
        // Their paths may be wanted for new sandboxes.
        let locals = self.planning.locals();
        let is_used = |path: &str| locals.values().any(|local| local.netns == path);
        self.sandboxes.handles().release(|path| !gone.contains(path) || is_used(path));
        *count += 1;
        *count
    }

    async fn let_go(&self, ended: &Locals) -> Result<(), DetachError> {
        // A namespace without a path may still have processes: our links in it are removed first.
        let _held: Vec<_> =
            ended.values().map(|local| self.sandboxes.handles().keep(&local.netns)).collect();
        let mut left = Vec::new();
        let withdrawn = self.withdraw_all(ended, &mut left).await;
        if self.gate.is_open() {
            self.planning.followed().await;
        }
        self.addresses.give_back(left).await?;
        let networks: BTreeSet<NetworkId> = ended.values().map(|local| local.network).collect();
        for network in networks {
            self.rows.leave_later_if_unused(network);
        }
        withdrawn
    }

    /// Deletes all rows first, so that other nodes stop sending there. Notes addresses that nothing has any more, also of
    /// those that went before an error.
    async fn withdraw_all(
        &self,
        ended: &Locals,
        all_left: &mut Vec<(NetworkId, IpNet)>,
    ) -> Result<(), DetachError> {
        let _changing = self.gate.exclusive().await;
        for (id, local) in ended {
            if let Some(scope) = self.rows.scope(local.network).await? {
                // Rows that stay are found by the next comparison.
                let _ = self.rows.unpublish(&scope, *id).await;
            }
        }
        for (id, local) in ended {
            put_file_back(&self.planning, *id).await;
            let Some(Removed { left, .. }) = self.forget_ended(*id).await? else { continue };
            all_left.extend(left);
            let (name, sandbox) = (&local.name, &local.netns);
            tracing::info!(%name, endpoint = %id, sandbox, "removed an endpoint because its network namespace no \
                 longer exists");
            self.sandboxes.record_ended(local.network, name).await;
        }
        let networks: BTreeSet<NetworkId> = ended.values().map(|local| local.network).collect();
        for network in networks.into_iter().filter(|network| !self.planning.is_used(*network)) {
            if let Some(scope) = self.rows.scope(network).await? {
                let _ = scope.table(PEERS, Lifetime::Owner)?.delete(PEER_KEY).await;
            }
        }
        Ok(())
    }
}
