//! The event loop of the planning task, which replans when an input changes and distributes each new plan.

use std::{collections::BTreeSet, mem, sync::Arc, time::Duration};

use netdb::{NetDb, NodeId, Stopped};
use netnode_kernel::{Linux, supports};
use netnode_plan::{
    host::{
        firewall::Capability,
        mesh::IngressPorts,
        paths::Advice,
        planner::{Host, Planner, State},
        tunnels::Tunnels,
    },
    records::EndpointId,
};
use tokio::sync::{mpsc, watch};

use super::{
    Command, Edit, EndpointsSnapshot, ExternalDrivers, MAX_COMMANDS, StoredEndpoints, Survey,
    docker_gateway::GatewayWatch,
    encryption::IpsecClient,
    path_tests::PathTests,
    ports::{PORT_RETRY_INTERVAL, Ports},
};
use crate::{
    cluster::members::host_name,
    dataplane::reconciler::{self, Comparison, DesiredSender},
    networks::tables::Tables,
    runtime::{tasks, timers::ticks, watchdog::Heartbeat},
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

/// The channels to and from the reconciler task.
pub(super) struct Reconciler {
    /// The kernel handle and report channel for the reconciler, held here until it is started. It must not start before
    /// the first plan, or it would remove all of netnode's kernel state.
    unstarted: Option<(Linux, mpsc::Sender<Comparison>)>,
    /// Whether plans may be applied. After a restart, this waits for the rows of other nodes.
    is_enabled: bool,
    /// The interval between full scans of the kernel's state.
    period: Duration,
    pub(super) desired: DesiredSender,
    reports: mpsc::Receiver<Comparison>,
    /// The most recent report.
    pub(super) last: Option<Comparison>,
}

/// Faults that have already been logged.
#[derive(Default)]
pub(super) struct LoggedFaults {
    conflicts: BTreeSet<(EndpointId, String)>,
    pub(super) paths: Vec<Advice>,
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

    fn start_if_ready(&mut self) {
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

impl Planning {
    /// Runs until the last client is dropped or the node stops.
    pub(super) async fn run(mut self, heartbeat: Heartbeat) {
        self.load_tables();
        let mut commands = Vec::new();
        let mut port_retry = ticks(PORT_RETRY_INTERVAL);
        loop {
            let waits_for_ports = self.waits_for_ports();
            let tables = &mut self.tables;
            let running = tokio::select! {
                count = self.commands.recv_many(&mut commands, MAX_COMMANDS) => {
                    // A caller that has waited for path tests must find their results in the next snapshot.
                    if self.paths.faults.borrow_and_update().has_changed() {
                        self.follow_path_faults();
                        // An error means that the node is stopping, which the call below notices too.
                        let _ = self.log_conflicts().await;
                    }
                    self.handle_commands(mem::take(&mut commands));
                    (count > 0).then_some(())
                }
                never = heartbeat.respond() => match never {},
                changed = tables.rows.changed() => changed.ok().map(|()| self.follow_tables()),
                changed = tables.services.changed() => changed.ok().map(|()| self.follow_tables()),
                changed = tables.catalog.changed() => changed.ok().map(|()| self.follow_tables()),
                Some(report) = self.reconciler.reports.recv() => {
                    self.reconciler.last = Some(report);
                    self.publish_ingress_ports();
                    self.publish_states();
                    Some(())
                }
                Ok(()) = self.ipsec.progress.changed() => {
                    self.publish_states();
                    Some(())
                }
                Ok(()) = self.drivers.changed() => {
                    self.publish_states();
                    Some(())
                }
                () = self.docker_gateway.changed() => {
                    if self.docker_gateway.update(&mut self.planner) {
                        self.replan();
                    }
                    Some(())
                }
                _ = port_retry.tick(), if waits_for_ports => {
                    if self.retry_ports() { self.replan() } else { self.hold_ports(false) }
                    Some(())
                }
                Ok(()) = self.paths.faults.changed() => {
                    self.follow_path_faults();
                    Some(())
                }
            };
            if running.is_none() || self.log_conflicts().await.is_err() {
                return;
            }
        }
    }

    /// Handles a batch of commands, and saves all its edits together. Each caller waits for its reply, so the
    /// order within a batch does not matter.
    fn handle_commands(&mut self, commands: Vec<Command>) {
        let edits =
            commands.into_iter().filter_map(|command| self.handle_command(command)).collect();
        self.edit(edits);
    }

    /// Handles a command, or returns it for batching if it is an edit. Replies are sent after replanning, so
    /// that callers never see an outdated `settled` flag.
    fn handle_command(&mut self, command: Command) -> Option<Edit> {
        // Send errors are ignored, because the caller may have been cancelled.
        match command {
            Command::Edit(edit) => return Some(edit),
            Command::EgressErrors(sandboxes) => {
                self.planner.handle_shut_in(sandboxes);
                self.replan();
            }
            Command::Forwards(forwards) => {
                self.planner.handle_forwards(forwards);
                self.replan();
            }
            Command::Plan(planned) => {
                self.follow_tables();
                let _ = planned.send(());
            }
            Command::DockerPorts { ports, released } => {
                self.leave_to_docker(ports);
                let _ = released.send(());
            }
            Command::HandOverFailed { id, state, reply } => {
                self.fail_hand_over(id, state);
                let _ = reply.send(());
            }
            Command::CompareRows { tunnels, reply } => {
                let _ = reply.send(self.planner.differing_rows(&tunnels));
            }
            // Every attach sends this command, but only the first has an effect.
            Command::StartReconciling if self.reconciler.is_enabled => {}
            Command::StartReconciling => {
                self.reconciler.is_enabled = true;
                self.follow_tables();
            }
            Command::Explain { services, reply } => {
                drop(reply.send(self.planner.explain(services)));
            }
            Command::FailRecoveredBackends => {
                self.planner.handle_alone();
                self.replan();
            }
            Command::PeersReached => {
                self.planner.handle_first_rows();
                self.replan();
            }
            Command::ForgetRecoveredBackends => {
                self.planner.handle_met();
                self.replan();
            }
            Command::Survey { survey, reply } => {
                self.handle_survey(survey);
                let _ = reply.send(());
            }
            Command::Forwarding { result, reply } => {
                self.publish_forwarding(result);
                let _ = reply.send(());
            }
            Command::RowsComplete => {
                self.planner.handle_heard();
                self.replan();
            }
        }
        None
    }

    fn handle_survey(&mut self, survey: Survey) {
        let host = self.planner.host().clone();
        let Survey { underlay, further, routes, sources, foreign: links, setup, .. } = survey;
        // If WireGuard is in use and the host has no endpoints, start reconciling at once, because the WireGuard
        // interface needs its firewall rules regardless.
        self.reconciler.is_enabled |= setup.has_wireguard() && self.planner.locals().is_empty();
        self.planner.handle_setup(setup);
        let tunnels = Tunnels { further, ..host.tunnels }.moved(underlay.from, routes, sources);
        self.planner.handle_host(Host { tunnels, uplink_mtu: underlay.mtu, links, ..host });
        self.replan();
    }

    fn follow_path_faults(&mut self) {
        self.planner.handle_cut_off(self.paths.cut_off());
        self.replan();
        self.publish_path_faults();
    }

    fn follow_tables(&mut self) {
        self.load_tables();
        self.replan();
    }

    /// Passes the latest tables to the planner. The watch channels are not marked as seen, so the event loop still
    /// wakes up for the change and replans.
    pub(super) fn load_tables(&mut self) {
        let Tables { catalog, services, rows, .. } = &self.tables;
        self.planner.handle_catalog(catalog.borrow().clone());
        self.planner.handle_services(services.borrow().clone());
        let rows = rows.borrow().clone();
        self.planner.handle_tables(&rows);
    }

    fn fail_hand_over(&mut self, id: EndpointId, state: State) {
        // Reread the ports of Docker's gateway bridge before reporting the failure. The planner saves the current list
        // of ports with the failure, and that list must include the failed container's port.
        self.docker_gateway.invalidate();
        self.docker_gateway.update(&mut self.planner);
        self.planner.handle_failed_hand_over(id, state);
        self.publish_states();
        self.replan();
    }

    /// Computes and distributes a new plan if an input has changed.
    pub(super) fn replan(&mut self) {
        let begins = self.reconciler.is_enabled && self.reconciler.unstarted.is_some();
        if !self.planner.is_stale() && !begins {
            self.hold_ports(false);
            return;
        }
        self.ports.busy = self.probe_ports();
        self.ports.host_processes.update(&self.ports.busy, &self.tables.services.borrow());
        self.planner.plan(&self.ports.busy);
        if self.planner.needs_conntrack_labels() && !supports(Capability::Domains) {
            self.planner.handle_missing_conntrack_labels();
            self.planner.plan(&self.ports.busy);
        }
        // Only a plan shows whether the ports of Docker's gateway bridge are needed. If they are, and have changed,
        // plan again before anything is applied.
        if self.docker_gateway.update(&mut self.planner) {
            self.planner.plan(&self.ports.busy);
        }
        let plan = self.planner.latest();
        self.ports.entrances.save_if_new(&plan.mesh.entrances);
        let before = Arc::clone(&self.reconciler.desired.borrow());
        let is_new = before != plan.desired;
        if self.reconciler.is_enabled && is_new {
            self.reconciler.desired.send_replace(Arc::clone(&plan.desired));
        }
        self.hold_ports(is_new);
        self.reconciler.start_if_ready();
        let settled = self.is_settled();
        self.update_tunnels(settled);
        let plan = self.planner.latest();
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
            mesh: plan.mesh.clone(),
            states: Arc::default(),
            entrances: IngressPorts::new(),
            settled: !is_new,
            paths: self.paths.summary(&self.planner),
            desired: Arc::clone(&plan.desired),
            filter_error: self.snapshot.borrow().filter_error.clone(),
            flushes: self.snapshot.borrow().flushes,
            rejected: Arc::clone(&self.snapshot.borrow().rejected),
            forwarding: Arc::clone(&self.snapshot.borrow().forwarding),
        };
        self.snapshot.send_modify(|snapshot| {
            let (states, settled) =
                (Arc::clone(&snapshot.states), snapshot.settled && next.settled);
            let entrances = snapshot.entrances.clone();
            *snapshot = Arc::new(EndpointsSnapshot { states, settled, entrances, ..next });
        });
    }

    /// Logs new conflicts and path faults, after looking up the names of the hosts involved.
    async fn log_conflicts(&mut self) -> Result<(), Stopped> {
        let others = |planner: &Planner| -> BTreeSet<NodeId> {
            planner.latest().rivals.values().flatten().map(|rival| rival.node).collect()
        };
        let mut nodes = others(&self.planner);
        nodes.extend(self.paths.faults.borrow().keys().map(|path| path.node));
        if nodes.iter().any(|node| !self.planner.host().names.contains_key(node)) {
            let members = self.db.members().await?;
            let known = members.iter().map(|info| (info.member.id, host_name(info)));
            let unknown = nodes.into_iter().map(|node| (node, node.to_string()));
            let names = unknown.chain(known).collect();
            self.planner.handle_host(Host { names, ..self.planner.host().clone() });
            self.replan();
            self.publish_path_faults();
        }
        let rivals = self.planner.latest().rivals.iter();
        let current: BTreeSet<(EndpointId, String)> = rivals
            .flat_map(|(id, of)| of.iter().map(|rival| (*id, self.planner.describe(rival))))
            .collect();
        for (id, why) in current.difference(&self.logged.conflicts) {
            let name = self.planner.locals().get(id).map(|local| local.name.to_string());
            tracing::warn!(endpoint = name, %id, "endpoint conflict: {why}");
        }
        self.logged.conflicts = current;
        self.log_paths();
        Ok(())
    }
}
