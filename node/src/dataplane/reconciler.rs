//! The reconciler's loop: compares the kernel with the desired state soon after either changes, and periodically.

use std::{sync::Arc, time::Duration};

use netnode_kernel::{Changed, Kernel, KernelError};
use netnode_plan::host::desired::Desired;
use tokio::{
    sync::watch,
    time::{self, Instant},
};

use super::{
    reconcile::{Comparer, Report},
    rejections::Rejections,
};
use crate::runtime::tasks;
pub use crate::runtime::watchdog::Heartbeat;

/// Minimum ratio of idle time to scan time, which slows the periodic scans down if they are expensive.
const IDLE_TO_SCAN_RATIO: u32 = 100;
/// Upper bound on the pause that results from [`IDLE_TO_SCAN_RATIO`].
const MAX_PAUSE: Duration = Duration::from_mins(1);
/// Periodic scans become more frequent if they would otherwise take longer than this to cover all sandboxes.
const MAX_ROUND_TIME: Duration = Duration::from_mins(2);
/// The base delay for exponential backoff after a reconciliation that did not converge. The cause is often temporary:
/// for example, a VNI stays in use briefly after its namespace is deleted.
pub const RETRY: Duration = Duration::from_millis(50);
/// The delay before a new desired state is applied, which combines a burst of changes.
pub const DEBOUNCE: Duration = Duration::from_millis(1);

/// Minimum delay before a full repair. It limits the load if another program keeps reverting our changes.
pub const REPAIR_DELAY: Duration = Duration::from_millis(10);

/// Sends the desired state. Only the latest matters, so a slow kernel never makes a queue grow.
pub type DesiredSender = watch::Sender<Arc<Desired>>;

/// The outcome of one reconciliation of the kernel with the desired state.
#[derive(Debug)]
pub struct Comparison {
    /// The desired state at the start of the comparison.
    pub wanted: Arc<Desired>,
    /// The result, or the error that prevented reading the kernel.
    pub report: Result<Report, KernelError>,
    /// The number of times so far that another program has removed the host's rules.
    pub flushes: u32,
}

/// How much kernel state a comparison reads.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Scan {
    /// Everything, at startup or after another program has changed more than the host's rules.
    All,
    /// The shared namespaces and the next batch of sandboxes.
    NextBatch,
    /// Only the sandboxes whose desired state changed.
    Changed,
}

impl Scan {
    /// The scan that repairs a change by another program.
    fn after(changed: Changed) -> Self {
        match changed {
            // Docker edits the host's rules for each of its networks, which must not cost a read of every sandbox.
            Changed::HostRules => Self::NextBatch,
            Changed::Anything => Self::All,
        }
    }
}

/// Reconciles until the sender of `wants` is dropped, and passes each outcome to `report`.
pub async fn run<K: Kernel + 'static>(
    kernel: K,
    mut wants: watch::Receiver<Arc<Desired>>,
    period: Duration,
    heartbeat: Heartbeat,
    mut report: impl FnMut(Comparison) + Send + 'static,
) {
    let mut kernel = Some((kernel, Comparer::default(), Rejections::new(period)));
    let (mut retry, mut scan, mut last_scan, mut scan_interval) =
        (RETRY, Scan::All, Instant::now(), period);
    while let Some((mut working, mut comparer, mut rejections)) = kernel.take() {
        let (wanted, began) = (Arc::clone(&wants.borrow_and_update()), Instant::now());
        // System calls to the kernel block, so they run on a thread that serves no other tasks.
        let done = tasks::blocking(move || {
            let scan = match scan {
                Scan::All => Comparer::compare,
                Scan::NextBatch => Comparer::patrol,
                Scan::Changed => Comparer::follow,
            };
            let report = rejections.reconcile((&mut working, &mut comparer), &wanted, scan);
            let comparison = Comparison { wanted, report, flushes: comparer.flushes() };
            (working, comparer, rejections, comparison)
        });
        let (mut back, mut comparer, rejections, comparison) = done.await;
        if scan != Scan::Changed {
            last_scan = Instant::now();
        }
        // No actions were applied, so the elapsed time is the cost of the scan alone.
        if scan == Scan::NextBatch
            && comparison.report.as_ref().is_ok_and(|report| report.steps == 0)
        {
            let turns = u32::try_from(Comparer::turns(&comparison.wanted)).unwrap_or(u32::MAX);
            scan_interval = began
                .elapsed()
                .saturating_mul(IDLE_TO_SCAN_RATIO)
                .min(MAX_PAUSE)
                .max(period.min(MAX_ROUND_TIME / turns));
        }
        let pause = if comparison.report.as_ref().is_ok_and(Report::is_settled) {
            retry = RETRY;
            // Incremental comparisons don't postpone the next periodic scan.
            scan_interval.saturating_sub(last_scan.elapsed())
        } else {
            retry = retry.saturating_mul(2);
            retry.min(period)
        };
        report(comparison);
        scan = tokio::select! {
            changed = wants.changed() => match changed {
                Ok(()) => {
                    time::sleep(DEBOUNCE).await;
                    // A steady stream of changes must not starve the periodic scan.
                    if last_scan.elapsed() >= scan_interval { Scan::NextBatch } else { Scan::Changed }
                }
                Err(_) => return,
            },
            changed = back.changed_by_others() => {
                (back, comparer) = restore_policies(back, comparer).await;
                time::sleep(REPAIR_DELAY).await;
                Scan::after(changed)
            }
            () = time::sleep(pause) => Scan::NextBatch,
            never = heartbeat.respond() => match never {},
        };
        kernel = Some((back, comparer, rejections));
    }
}

async fn restore_policies<K: Kernel + 'static>(
    mut kernel: K,
    mut comparer: Comparer,
) -> (K, Comparer) {
    tasks::blocking(move || {
        comparer.restore_policies(&mut kernel);
        (kernel, comparer)
    })
    .await
}

#[cfg(test)]
mod tests {
    use netnode_plan::{
        host::links::{Kind, Link, Links, Mark, Netns, Wanted},
        records::{EndpointId, LinkName, NetworkId},
    };
    use tokio::sync::mpsc;

    use super::*;
    use crate::fake_kernel::Fake;

    #[tokio::test(start_paused = true)]
    async fn reconciler_runs_on_changes_and_on_the_timer() {
        let (wants, receiver) = watch::channel(Arc::default());
        let (sender, mut outcome) = mpsc::channel(8);
        let running = tokio::spawn(run(
            Fake::default(),
            receiver,
            Duration::from_secs(10),
            Heartbeat::default(),
            move |outcome| {
                let _ = sender.try_send(outcome.report.unwrap());
            },
        ));
        assert_eq!(outcome.recv().await.unwrap().steps, 0);
        let network = NetworkId([1; 16]);
        let bridge = Link::new(Mark::network(network), Kind::Bridge, 1450);
        let links = Links::from([(LinkName::new("br0").unwrap(), bridge)]);
        let links = Wanted::from([(Netns::Network(network), links)]);
        wants.send_replace(Arc::new(links.into()));
        let report = outcome.recv().await.unwrap();
        assert!(report.is_settled() && report.steps > 0 && report.failures.is_empty());
        // Without changes, the timer triggers the next scan.
        assert_eq!(outcome.recv().await.unwrap().steps, 0);
        drop(wants);
        running.await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_foreign_change_to_the_hosts_rules_causes_no_scan_of_all_sandboxes() {
        for (changed, is_full) in [(Changed::HostRules, false), (Changed::Anything, true)] {
            let mark = Mark::endpoint(NetworkId([1; 16]), EndpointId([1; 16]));
            let bridge = Link::new(mark, Kind::Bridge, 1450);
            let links = Links::from([(LinkName::new("br0").unwrap(), bridge)]);
            let wanted = Arc::new(Wanted::from([(Netns::Host, links)]).into());
            let (wants, receiver) = watch::channel(wanted);
            let (sender, mut reports) = mpsc::channel(8);
            let kernel = Fake { notification: Some(changed), ..Fake::default() };
            let period = Duration::from_secs(10);
            let reconciler = run(kernel, receiver, period, Heartbeat::default(), move |it| {
                let _ = sender.try_send(it.report.unwrap());
            });
            let running = tokio::spawn(reconciler);
            assert!(reports.recv().await.unwrap().is_settled());
            let repair = time::timeout(period / 2, reports.recv()).await.unwrap().unwrap();
            // Only a full scan lists the endpoints that it has found.
            assert_eq!(repair.found_endpoints.len(), usize::from(is_full));
            drop(wants);
            running.await.unwrap();
        }
    }
}
