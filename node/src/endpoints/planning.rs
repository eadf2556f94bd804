//! The task that follows the tables and the endpoints of this host, has a plan made of them, and hands it to the kernel's
//! reconciler, to IPsec, and to everybody who shows endpoints.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    net::IpAddr,
    sync::Arc,
};

use netdb::{NetDb, NodeId, Stopped};
use netnode_plan::{
    host::{
        desired::Desired,
        lb::Explained,
        mesh::IngressPorts,
        paths::Advice,
        planner::{Busy, Host, Locals, MeshPorts, OwnRow, Planner, State},
        policy::{Fit, HostSetup},
        publish::Published,
    },
    records::{EndpointId, NetworkId, ServiceId},
};
use tokio::{
    sync::{mpsc, oneshot, watch},
    time::{MissedTickBehavior, interval},
};

use super::{
    MAX_COMMANDS,
    edits::Edit,
    entrances::EntranceStore,
    external::Programs,
    path_tests::{PathFaults, PathTests},
    ports::{AGAIN, HeldPorts},
    program_ports::ProgramPorts,
    protection::Protection,
    store::{Resting, Store},
    survey::Survey,
};
use crate::{
    drivers::reconciler::{self, Comparison, DesiredSender, PERIOD},
    kernel::Linux,
    members::{called, unnamed},
    scopes::{Lease, Scopes},
    tables::Tables,
};

/// Requests to the task.
pub(super) enum Command {
    /// Adds or removes an endpoint.
    Edit(Edit),
    /// Plans what was removed.
    Plan(oneshot::Sender<()>),
    /// These sandboxes can't have a link on the gateway, and why.
    ShutIn(BTreeMap<String, String>),
    /// The rows of this host that differ from what it has.
    CompareRows { tunnels: Vec<IpAddr>, reply: oneshot::Sender<BTreeSet<OwnRow>> },
    /// From now on the kernel is changed.
    Begin,
    /// The host is like this.
    Survey { survey: Survey, shown: oneshot::Sender<()> },
    /// How the virtual addresses of these services are balanced here.
    Explain { services: Vec<ServiceId>, reply: oneshot::Sender<Vec<(ServiceId, Vec<Explained>)>> },
    /// No other node answers: they count as failed.
    Alone,
    /// Another node is up, or there is none: what it knows of these networks is here.
    Met,
    /// Test all paths to other hosts again; answers with their number.
    TestPaths(oneshot::Sender<usize>),
    /// The others have said what they have: what no row backs is stale from now on.
    Heard,
}

/// The reconciler of the kernel, until it is started.
pub(super) struct Reconciler {
    pub(super) kernel: Linux,
    pub(super) tell: mpsc::Sender<Comparison>,
}

impl Reconciler {
    fn start(self, wants: watch::Receiver<Arc<Desired>>) {
        let Self { kernel, tell } = self;
        tokio::spawn(reconciler::run(kernel, wants, PERIOD, move |told| {
            // Queue full: the next report supersedes this one.
            let _ = tell.try_send(told);
        }));
    }
}

/// The endpoints of this host, for the rest of the daemon.
#[derive(Clone, Debug, Default)]
pub(crate) struct Shown {
    pub(crate) locals: Arc<Locals>,
    /// Of endpoints that a report was about.
    pub(super) states: BTreeMap<EndpointId, State>,
    /// MTU of each overlay on this node, in bytes.
    pub(super) mtus: BTreeMap<NetworkId, u32>,
    /// Bytes of an inner packet that this node's underlay lets through a tunnel.
    pub(super) tunnel_mtu: u32,
    /// Whether the kernel is as it should be, as far as it can be.
    pub(super) settled: bool,
    /// Sandboxes that something of ours may still be in.
    pub(super) left: BTreeSet<String>,
    /// Endpoints of this host that another node has by now.
    pub(super) moved: BTreeMap<EndpointId, NodeId>,
    /// Endpoints of this host that share their name with one of another host, and with which.
    pub(super) namesakes: BTreeMap<EndpointId, String>,
    /// Ports of this host that lead to endpoints since their services publish them.
    pub(crate) hosted: BTreeMap<EndpointId, Vec<Published>>,
    /// Ports of services that a program of this host had first.
    pub(crate) program_ports: BTreeSet<Published>,
    /// Ports of the mesh.
    pub(crate) mesh: MeshPorts,
    /// Where others can hand connections to this host, since the kernel leads them on.
    pub(super) entrances: IngressPorts,
    /// Faults of paths to other hosts.
    pub(crate) paths: PathFaults,
    /// The host's own setup.
    pub(crate) setup: Arc<HostSetup>,
    /// How our links fit in with its routing rules.
    pub(crate) fit: Arc<Fit>,
}

impl Shown {
    /// Before anything was planned.
    pub(super) fn first(planner: &Planner, has_entrances: bool) -> Arc<Self> {
        let (locals, tunnel_mtu) = (Arc::clone(planner.locals()), planner.host().tunnel_mtu());
        // Others are told only what the kernel has had since this host last ran.
        let entrances = planner.latest().mesh.entrances.clone();
        let entrances = if has_entrances { entrances } else { IngressPorts::new() };
        Arc::new(Self { locals, tunnel_mtu, entrances, ..Self::default() })
    }
}

pub(super) struct Planning {
    pub(super) planner: Planner,
    pub(super) db: NetDb,
    pub(super) scopes: Scopes,
    pub(super) tables: Tables,
    pub(super) commands: mpsc::Receiver<Command>,
    pub(super) shown: watch::Sender<Arc<Shown>>,
    pub(super) store: Store,
    /// Addresses of endpoints that went a moment ago.
    pub(super) resting: Vec<Resting>,
    /// Keep the tables of the networks here that endpoints of this host are on.
    pub(super) leases: Vec<Lease>,
    /// Until the first plan: a reconciler that was told nothing would remove everything.
    pub(super) reconciler: Option<Reconciler>,
    /// The rows from before the start are here.
    pub(super) begun: bool,
    pub(super) wants: DesiredSender,
    pub(super) told: mpsc::Receiver<Comparison>,
    /// The reconciler's last report.
    pub(super) last: Option<Comparison>,
    pub(super) protection: Protection,
    /// Network drivers that are programs outside of netnode.
    pub(super) programs: watch::Receiver<Programs>,
    pub(super) paths: PathTests,
    /// Conflicts that were logged.
    pub(super) logged: BTreeSet<(EndpointId, String)>,
    /// What is wrong with paths, as it was logged.
    pub(super) logged_paths: Vec<Advice>,
    pub(super) ports: HeldPorts,
    /// Ports that can't be had at the moment.
    pub(super) busy: Busy,
    pub(super) program_ports: ProgramPorts,
    pub(super) entrances: EntranceStore,
}

impl Planning {
    /// Works until the last handle or the node is gone.
    pub(super) async fn run(mut self) {
        self.tables.catalog.mark_changed();
        self.tables.services.mark_changed();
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
                Some(told) = self.told.recv() => {
                    self.last = Some(told);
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

    /// Endpoints that come or go at the same time are saved together.
    fn handle_commands(&mut self, commands: Vec<Command>) {
        let mut edits = Vec::new();
        for command in commands {
            if !matches!(command, Command::Edit(_)) {
                self.edit(mem::take(&mut edits));
            }
            edits.extend(self.handle_command(command));
        }
        self.edit(edits);
    }

    /// Answers come when what was asked for is planned, and no longer shown as settled. An edit is returned.
    fn handle_command(&mut self, command: Command) -> Option<Edit> {
        // The asker may be gone by the time of the answer.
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
            Command::CompareRows { tunnels, reply } => {
                let _ = reply.send(self.planner.differing_rows(&tunnels));
            }
            // Not the first endpoint: plans reach the kernel already.
            Command::Begin if self.begun => {}
            Command::Begin => {
                self.begun = true;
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
                let Survey { underlay, routes, sources, foreign: links, setup, .. } = survey;
                self.planner.handle_setup(setup);
                let tunnels = host.tunnels.moved(underlay.from, routes, sources);
                self.planner.handle_host(Host { tunnels, uplink_mtu: underlay.mtu, links, ..host });
                self.replan();
                let _ = shown.send(());
            }
            Command::TestPaths(reply) => {
                let _ = reply.send(self.paths.test_all());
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

    /// Hands the planner the latest snapshots.
    pub(super) fn take_tables(&mut self) {
        let Tables { catalog, services, rows, .. } = &mut self.tables;
        if catalog.has_changed().unwrap_or(false) {
            self.planner.handle_catalog(catalog.borrow_and_update().clone());
        }
        if services.has_changed().unwrap_or(false) {
            self.planner.handle_services(services.borrow_and_update().clone());
        }
        let rows = rows.borrow_and_update().clone();
        self.planner.handle_tables(&rows);
    }

    /// Makes a new plan if there is reason to, and hands it on.
    pub(super) fn replan(&mut self) {
        let begins = self.begun && self.reconciler.is_some();
        if !self.planner.is_stale() && !begins {
            self.hold_ports(false);
            return;
        }
        self.busy = self.try_ports();
        self.program_ports.update(&self.busy, &self.tables.services.borrow());
        let plan = self.planner.plan(&self.busy);
        self.entrances.keep(&plan.mesh.entrances);
        let before = Arc::clone(&self.wants.borrow());
        let is_new = before != plan.desired;
        if self.begun && is_new {
            self.wants.send_replace(Arc::clone(&plan.desired));
        }
        self.hold_ports(is_new);
        if self.begun
            && let Some(reconciler) = self.reconciler.take()
        {
            reconciler.start(self.wants.subscribe());
        }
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
            program_ports: self.program_ports.all().clone(),
            mesh: plan.mesh.clone(),
            states: BTreeMap::new(),
            entrances: IngressPorts::new(),
            settled: !is_new,
            paths: self.paths.found(&self.planner),
        };
        self.shown.send_modify(|shown| {
            let (states, settled) = (shown.states.clone(), shown.settled && news.settled);
            let entrances = shown.entrances.clone();
            *shown = Arc::new(Shown { states, settled, entrances, ..news });
        });
    }

    /// Logs new conflicts and faults of paths, once it is known what people call the other hosts.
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
            .flat_map(|(id, of)| of.iter().map(|rival| (*id, self.planner.told(rival))))
            .collect();
        for (id, why) in told.difference(&self.logged) {
            let name = self.planner.locals().get(id).map(|local| local.name.to_string());
            tracing::warn!(endpoint = name, %id, "conflict: {why}");
        }
        self.logged = told;
        self.log_paths();
        Ok(())
    }
}
