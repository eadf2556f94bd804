//! The event loop of the planning task, which replans when an input changes and distributes each new plan.

use std::{mem, sync::Arc};

use netdb::NetDb;
use netnode_kernel::supports;
use netnode_plan::host::{firewall::Capability, planner::Planner};
use tokio::{
    sync::{mpsc, watch},
    time::timeout_at,
};

use super::{
    Command, EndpointsSnapshot, ExternalDrivers, MAX_COMMANDS, StoredEndpoints,
    docker_gateway::GatewayWatch,
    encryption::IpsecClient,
    fault_log::LoggedFaults,
    path_tests::PathTests,
    ports::{PORT_RETRY_INTERVAL, Ports},
    reconciling::Reconciler,
};
use crate::{
    dataplane::reconciler::Comparison,
    networks::tables::Tables,
    runtime::{timers::ticks, watchdog::Heartbeat},
};

pub(super) struct Planning {
    pub(super) planner: Planner,
    pub(super) db: NetDb,
    pub(super) tables: Tables,
    pub(super) commands: mpsc::Receiver<Command>,
    pub(super) snapshot: watch::Sender<Arc<EndpointsSnapshot>>,
    pub(super) stored: StoredEndpoints,
    pub(super) reconciler: Reconciler,
    pub(super) ipsec: IpsecClient,
    pub(super) drivers: watch::Receiver<ExternalDrivers>,
    pub(super) paths: PathTests,
    pub(super) ports: Ports,
    pub(super) docker_gateway: GatewayWatch,
    pub(super) logged: LoggedFaults,
}

impl Planning {
    /// Runs until the last client is dropped or the node stops.
    pub(super) async fn run(mut self, heartbeat: Heartbeat) {
        self.load_tables();
        let mut commands = Vec::new();
        let mut port_retry = ticks(PORT_RETRY_INTERVAL);
        loop {
            while let Some(until) = self.reconciler.holds_until() {
                if let Ok(Some(report)) = timeout_at(until, self.reconciler.reports.recv()).await {
                    self.handle_report(report);
                } else {
                    break;
                }
            }
            let waits_for_ports = self.waits_for_ports();
            let tables = &mut self.tables;
            tokio::select! {
                count = self.commands.recv_many(&mut commands, MAX_COMMANDS) => {
                    // A caller that has waited for path tests must find their results in the next snapshot.
                    if self.paths.faults.borrow_and_update().has_changed() {
                        self.follow_path_faults();
                        // An error means that the node is stopping, which the call below notices too.
                        let _ = self.log_conflicts().await;
                    }
                    self.handle_commands(mem::take(&mut commands));
                    if count == 0 { return }
                }
                never = heartbeat.respond() => match never {},
                changed = tables.rows.changed() => if changed.is_ok() { self.follow_tables() } else { return },
                changed = tables.services.changed() => if changed.is_ok() { self.follow_tables() } else { return },
                changed = tables.catalog.changed() => if changed.is_ok() { self.follow_tables() } else { return },
                changed = tables.away.changed() => if changed.is_ok() { self.follow_tables() } else { return },
                Some(report) = self.reconciler.reports.recv() => self.handle_report(report),
                Ok(()) = self.ipsec.progress.changed() => self.publish_states(),
                Ok(()) = self.ports.rules.changed() => self.follow_tables(),
                Ok(()) = self.drivers.changed() => self.publish_states(),
                () = self.docker_gateway.changed() => {
                    if self.docker_gateway.update(&mut self.planner) {
                        self.replan();
                    }
                }
                _ = port_retry.tick(), if waits_for_ports => {
                    if self.retry_ports() { self.replan() } else { self.hold_ports(false) }
                }
                Ok(()) = self.paths.faults.changed() => self.follow_path_faults(),
            }
            if self.log_conflicts().await.is_err() {
                return;
            }
        }
    }

    fn handle_report(&mut self, report: Comparison) {
        self.reconciler.handle_report(report);
        self.publish_ingress_ports();
        self.publish_states();
    }

    fn follow_path_faults(&mut self) {
        self.planner.handle_cut_off(self.paths.cut_off());
        self.replan();
        self.publish_path_faults();
    }

    pub(super) fn follow_tables(&mut self) {
        self.load_tables();
        self.replan();
    }

    /// Passes the latest tables to the planner. The watch channels are not marked as seen, so the event loop still
    /// wakes up for the change and replans.
    pub(super) fn load_tables(&mut self) {
        let Tables { catalog, services, rows, away, .. } = &self.tables;
        self.planner.handle_port_rules(self.ports.rules.borrow().clone());
        self.planner.handle_away(away.borrow().clone());
        self.planner.handle_catalog(catalog.borrow().clone());
        self.planner.handle_services(services.borrow().clone());
        let rows = rows.borrow().clone();
        self.planner.handle_tables(&rows);
    }

    /// Computes and distributes a new plan if an input has changed.
    pub(super) fn replan(&mut self) {
        if !self.planner.is_stale() && !self.reconciler.awaits_first_plan() {
            self.hold_ports(false);
            return;
        }
        self.ports.busy = self.probe_ports();
        self.ports.host_processes.update(&self.ports.busy, &self.tables.services.borrow());
        self.planner.plan(&self.ports.busy);
        // Only a plan shows whether conntrack labels and the ports of Docker's gateway bridge are needed. If either
        // differs from the planner's assumption, plan again before anything is applied.
        let lacks_labels = self.planner.needs_conntrack_labels() && !supports(Capability::Domains);
        if lacks_labels {
            self.planner.handle_missing_conntrack_labels();
        }
        if self.docker_gateway.update(&mut self.planner) || lacks_labels {
            self.planner.plan(&self.ports.busy);
        }
        let plan = self.planner.latest();
        self.ports.entrances.save_if_new(&plan.mesh.entrances);
        let before = Arc::clone(&self.reconciler.desired.borrow());
        let is_new = before != plan.desired;
        if self.reconciler.is_enabled && is_new {
            self.reconciler.send(Arc::clone(&plan.desired));
        }
        self.hold_ports(is_new);
        self.reconciler.start_if_ready();
        let settled = self.is_settled();
        self.update_tunnels(settled);
        self.publish_plan(is_new);
    }

    /// Replaces the parts of the snapshot that come from the plan. `is_new` means that the kernel has to change.
    fn publish_plan(&self, is_new: bool) {
        let (plan, before) = (self.planner.latest(), Arc::clone(&self.snapshot.borrow()));
        let next = EndpointsSnapshot {
            locals: Arc::clone(self.planner.locals()),
            mtus: plan.mtus.clone(),
            setup: Arc::clone(self.planner.setup()),
            fit: Arc::clone(&plan.fit),
            tunnel_mtu: self.planner.host().tunnel_mtu(),
            left: self.planner.left().clone(),
            moved: plan.moved.clone(),
            namesakes: self.planner.namesakes(),
            hosted: plan.ports.given.clone(),
            process_ports: self.ports.host_processes.without_docker_ports(),
            withheld_ports: self.ports.host_processes.withheld().cloned().collect(),
            mesh: plan.mesh.clone(),
            settled: before.settled && !is_new,
            settlements: before.settlements,
            paths: self.paths.summary(&self.planner),
            desired: Arc::clone(&plan.desired),
            states: Arc::clone(&before.states),
            filter_error: before.filter_error.clone(),
            rejected: Arc::clone(&before.rejected),
            flushes: before.flushes,
            entrances: before.entrances.clone(),
            forwarding: Arc::clone(&before.forwarding),
        };
        self.snapshot.send_replace(Arc::new(next));
    }
}
