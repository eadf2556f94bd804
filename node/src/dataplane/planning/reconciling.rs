//! Starts the reconciler once there is a plan, and holds the channels to it.

use std::{sync::Arc, time::Duration};

use netnode_kernel::Linux;
use tokio::sync::mpsc;

use super::MAX_COMMANDS;
use crate::{
    dataplane::reconciler::{self, Comparison, DesiredSender},
    runtime::{tasks, watchdog::Heartbeat},
};

/// The channels to and from the reconciler task.
pub(super) struct Reconciler {
    /// The kernel handle and report channel for the reconciler, held here until it is started. It must not start before
    /// the first plan, or it would remove all of netnode's kernel state.
    unstarted: Option<(Linux, mpsc::Sender<Comparison>)>,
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
    pub(super) fn new(kernel: Option<Linux>, period: Duration) -> Self {
        let (report, reports) = mpsc::channel(MAX_COMMANDS);
        let unstarted = kernel.map(|kernel| (kernel, report));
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
        let Some((kernel, reports)) = self.unstarted.take_if(|_| is_enabled) else { return };
        let heartbeat = Heartbeat::register("the reconciler");
        let kernel = kernel.with_progress(Arc::clone(&heartbeat.progress));
        // If the queue is full, the next report supersedes this one.
        let report = move |report| _ = reports.try_send(report);
        let task =
            reconciler::run(kernel, self.desired.subscribe(), self.period, heartbeat, report);
        tasks::essential("the reconciler", task);
    }
}
