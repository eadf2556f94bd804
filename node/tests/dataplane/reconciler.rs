//! Runs the reconciler's loop on a real kernel with a paused clock, to show which changes trigger a comparison.
//!
//! The kernel queues a notification before the command that caused it exits. A paused clock only advances when the runtime
//! has polled its sockets and no comparison is running. So the outcome does not depend on the speed of the machine.

use std::{
    sync::{
        Arc,
        mpsc::{Receiver, sync_channel},
    },
    time::Duration,
};

use netnode::dataplane::reconciler::{self, DesiredSender, REPAIR_DELAY};
use netnode_kernel::Linux;
use netnode_plan::host::desired::Desired;
use tokio::{
    runtime::{Builder, Runtime},
    sync::watch,
    task::JoinHandle,
    time::sleep,
};

/// The number of repair delays to wait on the paused clock before concluding that no reconciliation was triggered.
const DELAYS: usize = 100;

/// A reconciler that only runs during calls of its methods.
pub(crate) struct SteppedReconciler {
    runtime: Runtime,
    task: JoinHandle<()>,
    desired: DesiredSender,
    steps: Receiver<usize>,
}

impl SteppedReconciler {
    pub(crate) fn start(kernel: Linux, desired: Desired) -> Self {
        let runtime =
            Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
        let (desired, receiver) = watch::channel(Arc::new(desired));
        let (report, steps) = sync_channel(DELAYS);
        // The periodic comparison must not be mistaken for a reaction to a change.
        let period = Duration::from_hours(1);
        let task = runtime.spawn(reconciler::run(
            kernel,
            receiver,
            period,
            reconciler::Heartbeat::default(),
            move |comparison| {
                report.try_send(comparison.report.unwrap().steps).unwrap();
            },
        ));
        Self { runtime, task, desired, steps }
    }

    /// The number of steps in the next comparison, or `None` if nothing has triggered a comparison.
    pub(crate) fn next_comparison(&self) -> Option<usize> {
        (0..DELAYS).find_map(|_| {
            self.runtime.block_on(async { sleep(REPAIR_DELAY).await });
            self.steps.try_recv().ok()
        })
    }

    /// Ends the loop, and fails if it has panicked.
    pub(crate) fn stop(self) {
        drop(self.desired);
        self.runtime.block_on(self.task).unwrap();
    }
}
