//! Decides how much of the kernel's state a reconciliation must read, and caches the rest.

use std::sync::Arc;

use netnode_kernel::{Kernel, KernelError};
use netnode_plan::host::{
    desired::Desired,
    links::Netns,
    reconcile::{Action, Plan},
};

use super::{Report, compare, order_actions};
use crate::dataplane::{
    filters::{FilterCache, FilterUpdate},
    view::KernelView,
};

/// Maximum number of sandboxes per periodic scan. A scan delays changes by about 1 ms per sandbox on a busy
/// machine.
pub(super) const SANDBOXES_PER_SCAN: usize = 10;

/// An incremental version of [`reconcile`](super::reconcile), which caches the kernel's state between calls instead of
/// rereading it.
#[derive(Debug, Default)]
pub struct Comparer {
    /// The state after the last reconciliation, if that converged.
    settled: Option<ConvergedState>,
    filter_cache: FilterCache,
    /// The sandbox at which the last periodic scan stopped.
    scan_cursor: Option<Netns>,
}

#[derive(Debug)]
struct ConvergedState {
    view: KernelView,
    wanted: Arc<Desired>,
    /// Whether all desired links exist.
    complete: bool,
}

impl Comparer {
    /// Reconciles after reading the complete kernel state.
    ///
    /// # Errors
    /// As [`reconcile`](super::reconcile).
    pub fn compare(
        &mut self,
        kernel: &mut impl Kernel,
        wanted: &Arc<Desired>,
    ) -> Result<Report, KernelError> {
        self.settled = None;
        let view = KernelView::read_all(kernel, wanted)?;
        let links = view.seen().values().flat_map(|links| links.values());
        let found_endpoints = links.filter_map(|link| link.mark?.endpoint).collect();
        Ok(Report { found_endpoints, ..self.compare_with(kernel, wanted, view)? })
    }

    /// If the host's rules include network policies, restores them immediately instead of waiting for the full
    /// comparison, because denied clients can connect while the rules are missing. Errors are left for that comparison
    /// to report.
    pub(crate) fn restore_policies(&mut self, kernel: &mut impl Kernel) {
        let Some(ConvergedState { view, wanted, .. }) = &self.settled else { return };
        if wanted.firewalls.host().is_some_and(|it| it.host_access.is_some())
            && let Ok(actions) =
                self.filter_cache.host.plan(kernel, &wanted.firewalls, view.seen(), false)
        {
            kernel.act(&actions);
        }
    }

    /// The number of times that another program has removed the host's rules.
    pub(crate) fn flushes(&self) -> u32 {
        self.filter_cache.host.removals
    }

    /// Reconciles after reading the shared namespaces and the next batch of sandboxes. Reads everything if
    /// the last call did not converge.
    ///
    /// # Errors
    /// As [`reconcile`](super::reconcile).
    pub fn patrol(
        &mut self,
        kernel: &mut impl Kernel,
        wanted: &Arc<Desired>,
    ) -> Result<Report, KernelError> {
        let Some(ConvergedState { mut view, .. }) = self.settled.take() else {
            return self.compare(kernel, wanted);
        };
        let after = self.scan_cursor.take();
        let mut rest = sandboxes(wanted).filter(|at| Some(*at) > after.as_ref());
        let batch: Vec<&Netns> = rest.by_ref().take(SANDBOXES_PER_SCAN).collect();
        // Wrap around after the last sandbox.
        self.scan_cursor = rest.next().and(batch.last()).map(|place| (*place).clone());
        view.set_desired(wanted, None);
        // Also scan the sandboxes that the cache lacks: they are outdated, or were missing and may have reappeared.
        let missing = wanted.links.keys().filter(|place| !view.seen().contains_key(place));
        let paths = batch.into_iter().chain(missing).filter_map(Netns::sandbox_path);
        let paths = paths.map(str::to_owned).collect();
        view.read_partial(kernel, paths)?;
        self.compare_with(kernel, wanted, view)
    }

    /// The number of calls to [`patrol`](Self::patrol) that cover all sandboxes.
    pub fn turns(wanted: &Desired) -> usize {
        sandboxes(wanted).count().div_ceil(SANDBOXES_PER_SCAN).max(1)
    }

    /// Reconciles after reading only the sandboxes whose desired state changed. Assumes that no other program
    /// has modified the rest.
    ///
    /// # Errors
    /// As [`reconcile`](super::reconcile).
    pub fn follow(
        &mut self,
        kernel: &mut impl Kernel,
        wanted: &Arc<Desired>,
    ) -> Result<Report, KernelError> {
        let Some(mut settled) = self.settled.take() else { return self.compare(kernel, wanted) };
        let before = settled.complete.then_some(&*settled.wanted);
        settled.view.set_desired(wanted, before);
        let plan = settled.view.plan(&wanted.links);
        let is_current = if let Some(mut steps) = self.plan_entries_only(&settled, wanted, &plan) {
            let actions = order_actions(plan.actions, &mut steps);
            let failures = kernel.act(&actions);
            self.filter_cache.record_applied(steps, &failures);
            let recorded = settled.view.record_attempt(kernel, (&actions, &failures), wanted);
            if failures.is_empty() && matches!(recorded, Ok(true)) {
                self.settled = Some(ConvergedState { wanted: Arc::clone(wanted), ..settled });
                return Ok(Report { steps: actions.len(), ..Report::default() });
            }
            recorded
        } else {
            settled.view.refresh(kernel, &plan)
        };
        // Cached objects may have disappeared without a notification. On failure, fall back to a full scan.
        if let Ok(true) = is_current
            && let Ok(report) = self.compare_with(kernel, wanted, settled.view)
        {
            return Ok(report);
        }
        self.compare(kernel, wanted)
    }

    fn compare_with(
        &mut self,
        kernel: &mut impl Kernel,
        wanted: &Arc<Desired>,
        view: KernelView,
    ) -> Result<Report, KernelError> {
        let (report, view) = compare(kernel, wanted, &mut self.filter_cache, view)?;
        if report.is_settled() && report.closed.is_none() {
            let (wanted, complete) = (Arc::clone(wanted), report.obstacles.is_empty());
            self.settled = Some(ConvergedState { view, wanted, complete });
        }
        Ok(report)
    }

    /// Returns the ruleset updates if the plan changes only forwarding and neighbour entries. This is the
    /// common case for remote endpoints, and needs no kernel reads.
    fn plan_entries_only(
        &self,
        settled: &ConvergedState,
        wanted: &Desired,
        plan: &Plan,
    ) -> Option<Vec<FilterUpdate>> {
        let alike = settled.wanted.policy == wanted.policy
            && settled.wanted.routing == wanted.routing
            && settled.complete
            && plan.obstacles.is_empty()
            && plan.actions.iter().all(Action::is_entry);
        alike
            .then(|| {
                self.filter_cache.plan_from_cache(&wanted.firewalls, &settled.wanted.firewalls)
            })
            .flatten()
    }
}

fn sandboxes(wanted: &Desired) -> impl Iterator<Item = &Netns> {
    wanted.links.keys().filter(|at| at.is_sandbox())
}
