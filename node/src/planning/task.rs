//! The event loop of the planning task, which replans when an input changes and distributes each new plan.

use std::{collections::BTreeSet, mem, sync::Arc, time::Duration};

use netdb::{NetDb, NodeId, Stopped};
use netnode_plan::{
    host::{
        mesh::IngressPorts,
        paths::Advice,
        planner::{Host, Planner},
        tunnels::Tunnels,
    },
    records::EndpointId,
};
use tokio::{
    sync::{mpsc, watch},
    time::{MissedTickBehavior, interval},
};

use super::{
    Command, Edit, MAX_COMMANDS, Programs, Shown, Stored, Survey,
    path_tests::PathTests,
    ports::{AGAIN, Ports},
    protection::Protection,
};
use crate::{
    drivers::reconciler::{self, Comparison, DesiredSender},
    kernel::Linux,
    members::{called, unnamed},
    tables::Tables,
};

pub(super) struct Planning {
    pub(super) planner: Planner,
    pub(super) db: NetDb,
    pub(super) tables: Tables,
    pub(super) commands: mpsc::Receiver<Command>,
    pub(super) shown: watch::Sender<Arc<Shown>>,
    pub(super) stored: Stored,
    pub(super) reconciler: Reconciler,
    pub(super) protection: Protection,
    pub(super) programs: watch::Receiver<Programs>,
    pub(super) paths: PathTests,
    pub(super) ports: Ports,
    pub(super) logged: Logged,
}

/// The channels to and from the reconciler task.
pub(super) struct Reconciler {
    /// The reconciler's inputs until it starts. Starting without a plan would remove everything from the
    /// kernel.
    unstarted: Option<(Linux, mpsc::Sender<Comparison>)>,
    /// Whether plans may be applied. After a restart, this waits for the rows of other nodes.
    begun: bool,
    /// The interval between two full comparisons.
    period: Duration,
    pub(super) wants: DesiredSender,
    reports: mpsc::Receiver<Comparison>,
    /// The most recent report.
    pub(super) last: Option<Comparison>,
}

/// Faults that have already been logged.
#[derive(Default)]
pub(super) struct Logged {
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
            begun: false,
            period,
            wants: DesiredSender::default(),
            reports,
            last: None,
        }
    }

    fn start_if_due(&mut self) {
        let begun = self.begun;
        let Some((kernel, reports)) = self.unstarted.take_if(|_| begun) else { return };
        tokio::spawn(reconciler::run(kernel, self.wants.subscribe(), self.period, move |report| {
            // Queue full: the next report supersedes this one.
            let _ = reports.try_send(report);
        }));
    }
}

impl Planning {
    /// Runs until the last client is dropped or the node stops.
    pub(super) async fn run(mut self) {
        self.take_tables();
        let mut commands = Vec::new();
        let mut again = interval(AGAIN);
        again.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let waits_for_ports = self.waits_for_ports();
            let tables = &mut self.tables;
            let went = tokio::select! {
                count = self.commands.recv_many(&mut commands, MAX_COMMANDS) => {
                    self.handle_commands(mem::take(&mut commands));
                    (count > 0).then_some(())
                }
                changed = tables.rows.changed() => changed.ok().map(|()| self.follow_tables()),
                changed = tables.services.changed() => changed.ok().map(|()| self.follow_tables()),
                changed = tables.catalog.changed() => changed.ok().map(|()| self.follow_tables()),
                Some(told) = self.reconciler.reports.recv() => {
                    self.reconciler.last = Some(told);
                    self.tell_entrances();
                    self.tell_states();
                    Some(())
                }
                Ok(()) = self.protection.progress.changed() => {
                    self.tell_states();
                    Some(())
                }
                Ok(()) = self.programs.changed() => {
                    self.tell_states();
                    Some(())
                }
                _ = again.tick(), if waits_for_ports => {
                    if self.retry_ports() { self.replan() } else { self.hold_ports(false) }
                    Some(())
                }
                Ok(()) = self.paths.faults.changed() => {
                    self.planner.handle_cut_off(self.paths.cut_off());
                    self.replan();
                    self.tell_degraded();
                    Some(())
                }
            };
            if went.is_none() || self.tell_conflicts().await.is_err() {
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
            Command::ShutIn(sandboxes) => {
                self.planner.handle_shut_in(sandboxes);
                self.replan();
            }
            Command::Plan(planned) => {
                self.replan();
                let _ = planned.send(());
            }
            Command::DockerPorts { ports, released } => {
                self.leave_to_docker(ports);
                let _ = released.send(());
            }
            Command::CompareRows { tunnels, reply } => {
                let _ = reply.send(self.planner.differing_rows(&tunnels));
            }
            // Every attach sends this command, but only the first has an effect.
            Command::Begin if self.reconciler.begun => {}
            Command::Begin => {
                self.reconciler.begun = true;
                self.follow_tables();
            }
            Command::Explain { services, reply } => {
                drop(reply.send(self.planner.explain(services)));
            }
            Command::Alone => {
                self.planner.handle_alone();
                self.replan();
            }
            Command::Met => {
                self.planner.handle_met();
                self.replan();
            }
            Command::Survey { survey, shown } => {
                let host = self.planner.host().clone();
                let Survey { underlay, further, routes, sources, foreign: links, setup, .. } =
                    survey;
                // The WireGuard link needs its firewall rules even on a host without endpoints.
                self.reconciler.begun |= setup.has_wireguard() && self.planner.locals().is_empty();
                self.planner.handle_setup(setup);
                let tunnels =
                    Tunnels { further, ..host.tunnels }.moved(underlay.from, routes, sources);
                self.planner.handle_host(Host { tunnels, uplink_mtu: underlay.mtu, links, ..host });
                self.replan();
                let _ = shown.send(());
            }
            Command::TestPaths { focus, reply } => drop(reply.send(self.paths.test_all(focus))),
            Command::Forwarding { result, shown } => {
                self.tell_forwarding(result);
                let _ = shown.send(());
            }
            Command::Heard => {
                self.planner.handle_heard();
                self.replan();
            }
        }
        None
    }

    fn follow_tables(&mut self) {
        self.take_tables();
        self.replan();
    }

    /// Passes the latest tables to the planner without marking them as seen, so that the loop still wakes up
    /// to replan.
    pub(super) fn take_tables(&mut self) {
        let Tables { catalog, services, rows, .. } = &self.tables;
        self.planner.handle_catalog(catalog.borrow().clone());
        self.planner.handle_services(services.borrow().clone());
        let rows = rows.borrow().clone();
        self.planner.handle_tables(&rows);
    }

    /// Computes and distributes a new plan if an input has changed.
    pub(super) fn replan(&mut self) {
        let begins = self.reconciler.begun && self.reconciler.unstarted.is_some();
        if !self.planner.is_stale() && !begins {
            self.hold_ports(false);
            return;
        }
        self.ports.busy = self.try_ports();
        self.ports.of_programs.update(&self.ports.busy, &self.tables.services.borrow());
        let plan = self.planner.plan(&self.ports.busy);
        self.ports.entrances.keep(&plan.mesh.entrances);
        let before = Arc::clone(&self.reconciler.wants.borrow());
        let is_new = before != plan.desired;
        if self.reconciler.begun && is_new {
            self.reconciler.wants.send_replace(Arc::clone(&plan.desired));
        }
        self.hold_ports(is_new);
        self.reconciler.start_if_due();
        let settled = self.is_settled();
        self.protect(settled);
        let plan = self.planner.latest();
        let news = Shown {
            locals: Arc::clone(self.planner.locals()),
            mtus: plan.mtus.clone(),
            setup: Arc::clone(self.planner.setup()),
            fit: Arc::clone(&plan.fit),
            tunnel_mtu: self.planner.host().tunnel_mtu(),
            left: self.planner.left().clone(),
            moved: plan.moved.clone(),
            namesakes: self.planner.namesakes(),
            hosted: plan.ports.given.clone(),
            program_ports: self.ports.of_programs.except_dockers(),
            mesh: plan.mesh.clone(),
            states: Arc::default(),
            entrances: IngressPorts::new(),
            settled: !is_new,
            paths: self.paths.found(&self.planner),
            desired: Arc::clone(&plan.desired),
            forwarding: Arc::clone(&self.shown.borrow().forwarding),
        };
        self.shown.send_modify(|shown| {
            let (states, settled) = (Arc::clone(&shown.states), shown.settled && news.settled);
            let entrances = shown.entrances.clone();
            *shown = Arc::new(Shown { states, settled, entrances, ..news });
        });
    }

    /// Logs new conflicts and path faults, after looking up the names of the hosts involved.
    async fn tell_conflicts(&mut self) -> Result<(), Stopped> {
        let others = |planner: &Planner| -> BTreeSet<NodeId> {
            planner.latest().rivals.values().flatten().map(|rival| rival.node).collect()
        };
        let mut nodes = others(&self.planner);
        nodes.extend(self.paths.faults.borrow().keys().map(|path| path.node));
        if nodes.iter().any(|node| !self.planner.host().names.contains_key(node)) {
            let members = self.db.members().await?;
            let known = members.iter().map(|info| (info.member.id, called(info)));
            let unknown = nodes.into_iter().map(|node| (node, unnamed(node)));
            let names = unknown.chain(known).collect();
            self.planner.handle_host(Host { names, ..self.planner.host().clone() });
            self.replan();
            self.tell_degraded();
        }
        let rivals = self.planner.latest().rivals.iter();
        let told: BTreeSet<(EndpointId, String)> = rivals
            .flat_map(|(id, of)| of.iter().map(|rival| (*id, self.planner.describe(rival))))
            .collect();
        for (id, why) in told.difference(&self.logged.conflicts) {
            let name = self.planner.locals().get(id).map(|local| local.name.to_string());
            tracing::warn!(endpoint = name, %id, "endpoint conflict: {why}");
        }
        self.logged.conflicts = told;
        self.log_paths();
        Ok(())
    }
}
