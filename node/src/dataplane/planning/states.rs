//! Updates the snapshot between plans. Endpoint states combine the plan, the reconciler's latest report and
//! the progress of IPsec.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use netnode_plan::host::planner::{Local, State};

use super::{EndpointsSnapshot, Forwarding, outcome::state_of, task::Planning};
use crate::dataplane::{reconcile::Report, reconciler::Comparison};

impl Planning {
    /// The name of the external driver of an endpoint's network, if any.
    fn driver_of(&self, local: &Local) -> Option<&str> {
        let on = self.planner.catalog().get(local.network)?;
        on.record.program()
    }

    /// Whether an endpoint is on a routed overlay or a non-internal bridge, and therefore needs IP forwarding.
    fn needs_forwarding(&self, local: &Local) -> bool {
        let catalog = self.planner.catalog();
        let mut records = local.networks().filter_map(|on| Some(&catalog.get(on)?.record));
        records.any(|on| on.is_routed() || (on.driver.is_bridge() && !on.options.internal))
    }

    /// Returns the reconciler's latest report, if it covers the current plan.
    fn report(&self) -> Option<&Comparison> {
        self.reconciler
            .last
            .as_ref()
            .filter(|comparison| Arc::ptr_eq(&comparison.wanted, &self.reconciler.desired.borrow()))
    }

    /// Whether the kernel fully matches the current plan.
    pub(super) fn is_settled(&self) -> bool {
        self.report()
            .is_some_and(|comparison| comparison.report.as_ref().is_ok_and(Report::is_settled))
    }

    /// Passes the tunnels of the current plan to the IPsec driver and the path tests.
    pub(super) fn update_tunnels(&self, settled: bool) {
        self.ipsec.update_tunnels(&self.planner, settled);
        self.paths.test(&self.planner, settled, &self.ipsec.progress.borrow().missing_keys);
    }

    /// Updates the path faults in the snapshot.
    pub(super) fn publish_path_faults(&self) {
        let paths = self.paths.summary(&self.planner);
        if self.snapshot.borrow().paths != paths {
            self.update_snapshot(|snapshot| snapshot.paths = paths);
        }
    }

    /// Updates the result of the forwarding tests in the snapshot.
    pub(super) fn publish_forwarding(&self, forwarding: Arc<Forwarding>) {
        if self.snapshot.borrow().forwarding != forwarding {
            self.update_snapshot(|snapshot| snapshot.forwarding = forwarding);
        }
    }

    /// Updates the snapshot with the ingress ports that the kernel forwards. Other nodes use a port as soon
    /// as it is advertised, so advertising it earlier would cause refused connections.
    pub(super) fn publish_ingress_ports(&self) {
        let Some(Comparison { wanted, report: Ok(report), .. }) = &self.reconciler.last else {
            return;
        };
        let host = wanted.firewalls.host().filter(|_| report.is_at_its_end());
        let Some(host) = host else { return };
        let fronts = host.published.keys().filter(|front| host.is_entrance(front));
        let forwarded: BTreeSet<_> = fronts.map(|front| (front.protocol, front.port)).collect();
        let mut entrances = self.planner.latest().mesh.entrances.clone();
        entrances.retain(|target, port| forwarded.contains(&(target.protocol, *port)));
        if self.snapshot.borrow().entrances != entrances {
            self.update_snapshot(|snapshot| snapshot.entrances = entrances);
        }
    }

    /// Publishes a changed snapshot. Readers keep the snapshots that they already hold.
    fn update_snapshot(&self, change: impl FnOnce(&mut EndpointsSnapshot)) {
        self.snapshot.send_modify(|snapshot| change(Arc::make_mut(snapshot)));
    }

    /// Updates the endpoint states in the snapshot, if the reconciler has reported on the current plan.
    pub(super) fn publish_states(&mut self) {
        self.update_tunnels(self.is_settled());
        let drivers = self.drivers.borrow_and_update().clone();
        let Some(comparison) = self.report() else { return };
        let ipsec_faults = self.ipsec.faults(&self.planner);
        let faults = &self.planner.latest().faults;
        let mut states = Vec::new();
        for (id, local) in self.planner.locals().iter() {
            let fault = ipsec_faults.get(id).or_else(|| faults.get(id));
            let fault = fault.or_else(|| self.planner.failed_hand_over(*id));
            let state = match (&comparison.report, fault, self.driver_of(local)) {
                (_, Some(fault), _) => fault.clone(),
                (_, None, Some(driver)) => drivers.state_of(*id, driver),
                (Err(error), ..) => State::Error(error.to_string()),
                (Ok(Report { closed: Some(error), .. }), ..) if self.needs_forwarding(local) => {
                    let help = "to enable forwarding on all interfaces, run `sysctl -w net.ipv4.ip_forward=1`";
                    State::Error(format!("{error}; {help}"))
                }
                (Ok(report), ..) => state_of(&comparison.wanted, report, *id, local),
            };
            states.push((*id, state));
        }
        let states = Arc::new(BTreeMap::from_iter(states));
        let settled = comparison.report.as_ref().is_ok_and(Report::is_at_its_end);
        let report = comparison.report.as_ref().ok();
        let filter_error = report.and_then(Report::filter_error);
        let (flushes, before) = (comparison.flushes, Arc::clone(&self.snapshot.borrow().rejected));
        let rejected = report.map_or_else(|| Arc::clone(&before), |it| it.rejected.clone().into());
        for ((at, _), why) in rejected.iter().filter(|(key, _)| !before.contains_key(key)) {
            tracing::warn!(%at, "{why}");
        }
        if self.is_settled() {
            self.planner.handle_settled();
        }
        let left = self.planner.left().clone();
        self.update_snapshot(|snapshot| {
            snapshot.states = states;
            snapshot.settled = settled;
            snapshot.settlements += u64::from(settled);
            snapshot.filter_error = filter_error;
            snapshot.rejected = rejected;
            snapshot.flushes = flushes;
            snapshot.left = left;
        });
    }
}
