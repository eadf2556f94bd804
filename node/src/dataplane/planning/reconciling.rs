//! Starts the reconciler once there is a plan, and holds the channels to it.

use std::{sync::Arc, time::Duration};

use netnode_api::doctor::Cause;
use netnode_kernel::Linux;
use netnode_plan::host::planner::Locals;
use tokio::sync::mpsc;

use super::MAX_COMMANDS;
use crate::{
    dataplane::{
        reconcile::Report,
        reconciler::{self, Comparison, DesiredSender},
    },
    runtime::{fallbacks::Fallback, state_dir::StateEntry, tasks, watchdog::Heartbeat},
};

const RESTORE_ENDPOINTS: Fallback = Fallback::note(
    Cause::Endpoint,
    "restore all endpoints at startup",
    "netnode has removed those interfaces. Unless it was killed during a detach, the file was lost or is from a backup. \
     Restart or attach the containers that `netdbctl ps` doesn't list; the host's own endpoints return automatically",
);

/// The channels to and from the reconciler task.
pub(super) struct Reconciler {
    /// The kernel handle, the report channel and the endpoints from the disk, held here until the reconciler is started.
    /// It must not start before the first plan, or it would remove all of netnode's kernel state.
    unstarted: Option<(Linux, mpsc::Sender<Comparison>, Arc<Locals>)>,
    /// Whether plans may be applied. After a restart, this waits for the rows of other nodes.
    pub(super) is_enabled: bool,
    /// The interval between full scans of the kernel's state.
    period: Duration,
    pub(super) desired: DesiredSender,
    pub(super) reports: mpsc::Receiver<Comparison>,
    /// The most recent report.
    pub(super) last: Option<Comparison>,
}

impl Reconciler {
    /// If `kernel` is `None`, the reconciler never starts.
    pub(super) fn new(kernel: Option<Linux>, stored: Arc<Locals>, period: Duration) -> Self {
        let (report, reports) = mpsc::channel(MAX_COMMANDS);
        let unstarted = kernel.map(|kernel| (kernel, report, stored));
        Self {
            unstarted,
            is_enabled: false,
            period,
            desired: DesiredSender::default(),
            reports,
            last: None,
        }
    }

    /// Whether the reconciler may start, and waits only for a plan.
    pub(super) fn awaits_first_plan(&self) -> bool {
        self.is_enabled && self.unstarted.is_some()
    }

    pub(super) fn start_if_ready(&mut self) {
        let is_enabled = self.is_enabled;
        let Some((kernel, reports, stored)) = self.unstarted.take_if(|_| is_enabled) else {
            return;
        };
        let heartbeat = Heartbeat::register("the reconciler");
        let kernel = kernel.with_progress(Arc::clone(&heartbeat.progress));
        let mut stored = Some(stored);
        let report = move |comparison: Comparison| {
            if let Ok(first) = &comparison.report
                && let Some(stored) = stored.take()
            {
                report_unknown_endpoints(first, &stored);
            }
            // If the queue is full, the next report supersedes this one.
            let _ = reports.try_send(comparison);
        };
        let task =
            reconciler::run(kernel, self.desired.subscribe(), self.period, heartbeat, report);
        tasks::essential("the reconciler", task);
    }
}

/// Reports the endpoints whose interfaces the first comparison has removed, because the state file doesn't list them.
fn report_unknown_endpoints(first: &Report, stored: &Locals) {
    let unknown = first.found_endpoints.iter().filter(|id| stored.get(*id).is_none()).count();
    if unknown > 0 {
        RESTORE_ENDPOINTS.fail(format!(
            "{} lacks {unknown} of the endpoints that had an interface",
            StateEntry::Endpoints
        ));
    }
}
