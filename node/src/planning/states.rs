//! Updates the snapshot between plans. Endpoint states combine the plan, the reconciler's latest report and
//! the progress of IPsec.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use netnode_plan::host::{
    links::Netns,
    planner::{Local, State},
};

use super::{Forwarding, Shown, outcome::state_of, task::Planning};
use crate::drivers::{reconcile::Report, reconciler::Comparison};

impl Planning {
    /// The name of the external driver of an endpoint's network, if any.
    fn driver_of(&self, local: &Local) -> Option<&str> {
        let on = self.planner.catalog().get(local.network)?;
        on.record.program()
    }

    /// Whether an endpoint is on a non-internal bridge, and therefore needs IP forwarding.
    fn leads_out(&self, local: &Local) -> bool {
        let catalog = self.planner.catalog();
        let mut records = local.networks().filter_map(|on| Some(&catalog.get(on)?.record));
        records.any(|on| on.driver.is_routed() && !on.options.internal)
    }

    /// The report on the present plan, if there is one yet.
    fn report(&self) -> Option<&Comparison> {
        self.reconciler
            .last
            .as_ref()
            .filter(|told| Arc::ptr_eq(&told.wanted, &self.reconciler.wants.borrow()))
    }

    /// Whether the kernel fully matches the current plan.
    pub(super) fn is_settled(&self) -> bool {
        self.report().is_some_and(|told| told.report.as_ref().is_ok_and(Report::is_settled))
    }

    /// Passes the tunnels of the current plan to the IPsec driver and the path tests.
    pub(super) fn protect(&self, settled: bool) {
        self.protection.protect(&self.planner, settled);
        self.paths.test(&self.planner, settled, &self.protection.progress.borrow().apart);
    }

    /// Updates the path faults in the snapshot.
    pub(super) fn tell_degraded(&self) {
        let paths = self.paths.found(&self.planner);
        self.shown.send_if_modified(|shown| {
            let is_new = shown.paths != paths;
            if is_new {
                *shown = Arc::new(Shown { paths, ..Shown::clone(shown) });
            }
            is_new
        });
    }

    /// Updates the result of the forwarding tests in the snapshot.
    pub(super) fn tell_forwarding(&self, forwarding: Arc<Forwarding>) {
        self.shown.send_if_modified(|shown| {
            let is_new = shown.forwarding != forwarding;
            if is_new {
                *shown = Arc::new(Shown { forwarding, ..Shown::clone(shown) });
            }
            is_new
        });
    }

    /// Logs new and resolved path faults.
    pub(super) fn log_paths(&mut self) {
        let advice = self.shown.borrow().paths.advice.clone();
        for news in advice.iter().filter(|advice| !self.logged.paths.contains(advice)) {
            tracing::warn!(cause = news.cause.name(), "{news}");
        }
        for over in self.logged.paths.iter().filter(|before| !advice.contains(before)) {
            tracing::info!(cause = over.cause.name(), "fault resolved: {}", over.what);
        }
        self.logged.paths = advice;
    }

    /// Updates the snapshot with the ingress ports that the kernel forwards. Other nodes use a port as soon
    /// as it is advertised, so advertising it earlier would cause refused connections.
    pub(super) fn tell_entrances(&self) {
        let Some(Comparison { wanted, report: Ok(report) }) = &self.reconciler.last else { return };
        let host = wanted.firewalls.get(&Netns::Host).filter(|_| report.is_at_its_end());
        let Some(host) = host else { return };
        let fronts = host.published.keys().filter(|front| host.is_entrance(front));
        let led: BTreeSet<_> = fronts.map(|front| (front.protocol, front.port)).collect();
        let mut entrances = self.planner.latest().mesh.entrances.clone();
        entrances.retain(|target, port| led.contains(&(target.protocol, *port)));
        self.shown.send_if_modified(|shown| {
            let is_new = shown.entrances != entrances;
            if is_new {
                *shown = Arc::new(Shown { entrances, ..Shown::clone(shown) });
            }
            is_new
        });
    }

    /// Updates the endpoint states in the snapshot, if the reconciler has reported on the current plan.
    pub(super) fn tell_states(&mut self) {
        self.protect(self.is_settled());
        let programs = self.programs.borrow_and_update().clone();
        let Some(told) = self.report() else { return };
        let sealed = self.protection.faults(&self.planner);
        let faults = &self.planner.latest().faults;
        let mut states = Vec::new();
        for (id, local) in self.planner.locals().iter() {
            let fault = sealed.get(id).or_else(|| faults.get(id));
            let state = match (&told.report, fault) {
                (_, Some(fault)) => fault.clone(),
                (_, None) if let Some(driver) = self.driver_of(local) => {
                    programs.state_of(*id, driver)
                }
                (Err(error), None) => State::Error(error.to_string()),
                (Ok(Report { closed: Some(error), .. }), None) if self.leads_out(local) => {
                    let help = "to enable forwarding on all interfaces, run `sysctl -w net.ipv4.ip_forward=1`";
                    State::Error(format!("{error}; {help}"))
                }
                (Ok(report), None) => state_of(&told.wanted, report, *id, local),
            };
            states.push((*id, state));
        }
        let states = Arc::new(BTreeMap::from_iter(states));
        let settled = told.report.as_ref().is_ok_and(Report::is_at_its_end);
        if self.is_settled() {
            self.planner.handle_settled();
        }
        let left = self.planner.left().clone();
        self.shown.send_modify(|shown| {
            *shown = Arc::new(Shown { states, settled, left, ..Shown::clone(shown) });
        });
    }
}
