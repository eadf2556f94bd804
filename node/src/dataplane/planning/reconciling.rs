//! Starts the reconciler once there is a plan, and holds the channels to it.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use netnode_api::doctor::Cause;
use netnode_kernel::Linux;
use netnode_plan::{
    host::{desired::Desired, planner::Locals},
    records::EndpointId,
};
use tokio::{sync::mpsc, time::Instant};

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

/// The longest time for which new inputs wait for the reconciler's report on the current plan.
const MAX_HOLD: Duration = Duration::from_secs(2);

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
    /// Until when new inputs wait, unless the report on the current plan arrives first.
    hold: Option<Instant>,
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
            hold: None,
            last: None,
        }
    }

    /// Passes a new plan to the reconciler, and holds new inputs back until it has reported on that plan. They are then
    /// planned together. Without that, a steady stream of changes would outdate every report, and no caller would learn
    /// that its change is in effect.
    pub(super) fn send(&mut self, desired: Arc<Desired>) {
        self.desired.send_replace(desired);
        let is_running = self.unstarted.is_some() || self.desired.receiver_count() > 0;
        self.hold = is_running.then(|| Instant::now() + MAX_HOLD);
    }

    pub(super) fn handle_report(&mut self, report: Comparison) {
        self.hold.take_if(|_| Arc::ptr_eq(&report.wanted, &self.desired.borrow()));
        self.last = Some(report);
    }

    /// The time until which new inputs must wait, if they must.
    pub(super) fn holds_until(&self) -> Option<Instant> {
        self.hold.filter(|until| *until > Instant::now())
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
    let unknown = count_unknown(&first.found_endpoints, stored);
    if unknown > 0 {
        RESTORE_ENDPOINTS.fail(format!(
            "{} lacks {unknown} of the endpoints that had an interface",
            StateEntry::Endpoints
        ));
    }
}

/// A container's egress link keeps the ID of the endpoint for which it was created, even after that one is detached.
fn count_unknown(found: &BTreeSet<EndpointId>, stored: &Locals) -> usize {
    let links = stored.values().filter_map(|it| it.egress_link.as_ref()?.id);
    found.difference(&stored.keys().copied().chain(links).collect()).count()
}

#[cfg(test)]
mod tests {
    use netdb::Name;
    use netnode_plan::{
        host::planner::{EgressLink, Local},
        records::{LinkName, Mac, NetworkId},
    };

    use super::*;

    #[test]
    fn an_inherited_egress_link_is_not_a_lost_endpoint() {
        let [kept, detached, lost] = [1, 2, 3].map(|it| EndpointId([it; 16]));
        let (network, link, mac) =
            (NetworkId([1; 16]), LinkName::new("eth0").unwrap(), Mac([2; 6]));
        let egress = EgressLink::new(network, link.clone(), Vec::new(), mac);
        let local = Local {
            egress_link: Some(EgressLink { id: Some(detached), ..egress }),
            ..Local::new(network, Name::new("web").unwrap(), "/run/1".into(), link, Vec::new(), mac)
        };
        let stored = [(kept, local)].into_iter().collect();
        assert_eq!(count_unknown(&[kept, detached].into(), &stored), 0);
        assert_eq!(count_unknown(&[kept, lost].into(), &stored), 1);
    }
}
