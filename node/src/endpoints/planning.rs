//! The task that follows the tables and the endpoints of this host, has a plan made of them, and hands it to the kernel's
//! reconciler, to IPsec, and to everybody who shows endpoints.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    net::IpAddr,
    sync::Arc,
};

use futures_util::FutureExt;
use ipnet::IpNet;
use netdb::{Event, NetDb, NetworkRow, NodeId, Stopped};
use netnode_plan::{
    catalog::Catalog,
    desired::Desired,
    host_setup::HostSetup,
    lb::Explained,
    mesh::IngressPorts,
    overlay::Holder,
    paths::Advice,
    planner::{
        Busy, Host, Local, Locals, MeshPorts, OwnRow, Planner, State, Taken, WayOut, settle,
    },
    policy::Fit,
    publish::Published,
    records::{EndpointId, NetworkId, ServiceId},
    spaces::SpaceId,
    tables::{Change, Rows},
    used_numbers::{Changes, UsedNumbers},
};
use tokio::{
    sync::{mpsc, oneshot, watch},
    time::{MissedTickBehavior, interval},
};

use super::{
    entrances::EntranceStore,
    external::Programs,
    path_tests::{PathFaults, PathTests},
    ports::{AGAIN, HeldPorts},
    program_ports::ProgramPorts,
    protection::Protection,
    store::{Resting, Store},
    survey::Survey,
    watches::Watches,
};
use crate::{
    drivers::reconciler::{self, Comparison, DesiredSender, PERIOD},
    ipam::{Ipam, Source},
    kernel::Linux,
    members::{called, unnamed},
    networks::Networks,
    scopes::{self, Lease, Scopes},
    state_file::StateFileError,
};

/// Why an endpoint was not added.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AddError {
    #[error(transparent)]
    File(#[from] StateFileError),
    #[error(transparent)]
    Taken(#[from] Taken),
}

/// Requests to the task.
pub(super) enum Command {
    /// Adds an endpoint, or replaces what was known of it. Answers with addresses that nothing has any more.
    Add {
        id: EndpointId,
        local: Box<Local>,
        reply: oneshot::Sender<Result<Vec<(NetworkId, IpNet)>, AddError>>,
    },
    /// Removes an endpoint from the disk. Its container may need this link on the gateway then. The plan follows with
    /// [`Self::Plan`].
    Remove {
        id: EndpointId,
        link: Option<Box<WayOut>>,
        reply: oneshot::Sender<Result<Option<Removed>, StateFileError>>,
    },
    /// Plans what was removed.
    Plan(oneshot::Sender<()>),
    /// These sandboxes can't have a link on the gateway, and why.
    ShutIn(BTreeMap<String, String>),
    /// The rows of this host that differ from what it has.
    CompareRows { tunnels: Vec<IpAddr>, reply: oneshot::Sender<BTreeSet<OwnRow>> },
    /// From now on the kernel is changed; these rows are known.
    Begin(Vec<NetworkRow>),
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

/// An endpoint that was removed.
pub(super) struct Removed {
    pub(super) local: Local,
    /// Addresses that nothing has any more.
    pub(super) left: Vec<(NetworkId, IpNet)>,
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

/// Handles on the rest of the daemon.
pub(super) struct Surroundings {
    pub(super) db: NetDb,
    pub(super) ipam: Ipam,
    pub(super) scopes: Scopes,
}

impl Surroundings {
    pub(super) fn new(db: &NetDb, networks: &Networks, scopes: &Scopes) -> Self {
        Self { db: db.clone(), ipam: networks.ipam().clone(), scopes: scopes.clone() }
    }
}

pub(super) struct Planning {
    pub(super) planner: Planner,
    pub(super) around: Surroundings,
    pub(super) watches: Watches,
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
    /// Addresses in use, by the rows of endpoints.
    pub(super) used: UsedNumbers<(NetworkId, Holder)>,
    /// Changes to them that the allocator has not heard of yet.
    pub(super) changes: Changes,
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
        self.planner.handle_services(self.watches.services.borrow_and_update().clone());
        let catalog = self.watches.catalog.borrow_and_update().clone();
        self.handle_catalog(&catalog);
        let mut again = interval(AGAIN);
        again.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let waits_for_ports = self.waits_for_ports();
            let watches = &mut self.watches;
            let went = tokio::select! {
                command = self.commands.recv() => command.map(|command| self.obey(command)),
                event = watches.endpoints.next() => event.map(|event| self.handle_rows(event)),
                event = watches.aliases.next() => event.map(|event| self.handle_rows(event)),
                event = watches.peers.next() => event.map(|event| self.handle_rows(event)),
                event = watches.shares.next() => event.map(|event| self.handle_rows(event)),
                event = watches.entrances.next() => event.map(|event| self.handle_rows(event)),
                event = watches.hosts.next() => event.map(|event| self.handle_rows(event)),
                changed = watches.services.changed() => {
                    let services = watches.services.borrow_and_update().clone();
                    self.planner.handle_services(services);
                    self.replan();
                    changed.ok()
                }
                changed = watches.catalog.changed() => {
                    let catalog = watches.catalog.borrow_and_update().clone();
                    self.handle_catalog(&catalog);
                    self.replan();
                    changed.ok()
                }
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
            let told = async {
                self.tell_users().await?;
                self.tell_conflicts().await
            };
            if went.is_none() || told.await.is_err() {
                return;
            }
        }
    }

    /// Answers come when what was asked for is planned, and no longer shown as settled.
    fn obey(&mut self, command: Command) {
        // The asker may be gone by the time of the answer.
        match command {
            Command::Add { id, local, reply } => {
                let done = self.add(id, *local);
                self.replan();
                drop(reply.send(done));
            }
            Command::Remove { id, link, reply } => {
                drop(reply.send(self.remove(id, link.map(|link| *link))));
            }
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
            Command::Begin(rows) if self.begun && rows.is_empty() => {}
            Command::Begin(rows) => {
                for (network, row) in &rows {
                    self.handle_row(Change::of_row(network, row).map(|(change, _)| change));
                }
                self.begun = true;
                self.replan();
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
    }

    /// The egress of containers is settled in the same step, whatever the caller knew of it.
    fn add(
        &mut self,
        id: EndpointId,
        mut local: Local,
    ) -> Result<Vec<(NetworkId, IpNet)>, AddError> {
        let mut locals = Locals::clone(self.planner.locals());
        let before = locals.remove(&id);
        let (catalog, sandbox) = (Arc::clone(self.planner.catalog()), local.sandbox.clone());
        let mut spare = None;
        let mut left = match before {
            Some(before) if before.sandbox == sandbox => {
                local.default_route = before.default_route;
                if before.way_out.is_some() && before.way_out != local.way_out {
                    spare = mem::replace(&mut local.way_out, before.way_out);
                }
                Vec::new()
            }
            Some(before) => {
                (local.default_route, local.way_out) = (false, None);
                let link = before.way_out.map(|link| (id, link));
                settle(&mut locals, &before.sandbox, &catalog, link)
            }
            None => Vec::new(),
        };
        self.planner.check(id, &Local { way_out: None, ..local.clone() })?;
        locals.insert(id, local);
        left.extend(settle(&mut locals, &sandbox, &catalog, spare.map(|link| (id, link))));
        let left: Vec<_> = left.iter().flat_map(WayOut::all_addresses).collect();
        self.replace(locals, &left)?;
        Ok(left)
    }

    fn remove(
        &mut self,
        id: EndpointId,
        link: Option<WayOut>,
    ) -> Result<Option<Removed>, StateFileError> {
        let mut locals = Locals::clone(self.planner.locals());
        let Some(mut local) = locals.remove(&id) else { return Ok(None) };
        let links = [local.way_out.take(), link].into_iter().flatten().map(|link| (id, link));
        let left = settle(&mut locals, &local.sandbox, self.planner.catalog(), links);
        let mut left: Vec<_> = left.iter().flat_map(WayOut::all_addresses).collect();
        left.extend(local.all_addresses());
        self.replace(locals, &left)?;
        Ok(Some(Removed { local, left }))
    }

    /// On disk first. Nothing has the addresses in `left` any more.
    fn replace(
        &mut self,
        locals: Locals,
        left: &[(NetworkId, IpNet)],
    ) -> Result<(), StateFileError> {
        let mut resting = self.resting.clone();
        self.store.wake(&mut resting);
        resting.extend(Resting::from_now(left));
        self.store.save(&locals, self.planner.locals(), &resting)?;
        self.resting = resting;
        let networks: BTreeSet<NetworkId> = locals.values().flat_map(Local::networks).collect();
        let scopes = &self.around.scopes;
        self.leases = networks.into_iter().map(|network| scopes.lease(network)).collect();
        self.planner.handle_locals(Arc::new(locals));
        Ok(())
    }

    /// Events that came together are planned for together.
    fn handle_rows(&mut self, event: Event) {
        let mut changed = false;
        let mut next = Some(event);
        while let Some(event) = next {
            changed |= self.handle_row(scopes::change(&event));
            next = self.waiting();
        }
        if changed {
            self.replan();
        }
    }

    /// An event that is there already. After many of them there is none for once: tokio lets other tasks go on.
    fn waiting(&mut self) -> Option<Event> {
        let Watches { endpoints, aliases, peers, shares, entrances, hosts, .. } = &mut self.watches;
        let mut all = [endpoints, aliases, peers, shares, entrances, hosts].into_iter();
        all.find_map(|watch| watch.next().now_or_never().flatten())
    }

    /// Whether the row makes a difference.
    fn handle_row(&mut self, change: Option<Change>) -> bool {
        let Some(change) = change else { return false };
        let endpoint = match &change {
            Change::Endpoint(network, place, _) => Some((*network, *place)),
            _ => None,
        };
        let changed = self.planner.handle_change(change);
        if let Some((network, place)) = endpoint.filter(|_| changed) {
            self.note_users(network, place);
        }
        changed
    }

    fn handle_catalog(&mut self, catalog: &Arc<Catalog>) {
        let before = Arc::clone(self.planner.catalog());
        self.planner.handle_catalog(Arc::clone(catalog));
        for (network, _, now) in catalog.changes_since(&before) {
            let rows = self.planner.tables().of(network).into_iter().flat_map(Rows::records);
            let places: Vec<Holder> = rows.map(|(place, _)| *place).collect();
            for place in places {
                self.note_users(network, place);
            }
            // The allocator may have opened its spaces anew, and knows no users then.
            let subnets = now.map(|now| now.record.subnets.as_slice()).unwrap_or_default();
            for (place, _) in (0..).zip(subnets) {
                let space = SpaceId::Subnet(network, place);
                let users = self.used.of_space(space);
                if !users.is_empty() {
                    self.changes.entry(space).or_default().extend(users);
                }
            }
        }
    }

    /// Notes the addresses of an endpoint. On a network that is not known it has none.
    fn note_users(&mut self, network: NetworkId, place: Holder) {
        let row = self.planner.tables().of(network).and_then(|rows| rows.endpoint(place));
        let listed = self.planner.catalog().get(network);
        let row = row.zip(listed).map(|((record, _), listed)| {
            (place.0, listed.numbers(network, record.addresses.iter().map(IpNet::addr)))
        });
        self.used.handle_row((network, place), row, &mut self.changes);
    }

    /// Tells the allocator which addresses endpoints use.
    async fn tell_users(&mut self) -> Result<(), Stopped> {
        for (space, changes) in mem::take(&mut self.changes) {
            self.around.ipam.change_users(space, Source::Endpoints, changes).await?;
        }
        Ok(())
    }

    /// Makes a new plan if there is reason to, and hands it on.
    fn replan(&mut self) {
        let begins = self.begun && self.reconciler.is_some();
        if !self.planner.is_stale() && !begins {
            self.hold_ports(false);
            return;
        }
        self.busy = self.try_ports();
        self.program_ports.update(&self.busy, &self.watches.services.borrow());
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
            let members = self.around.db.members().await?;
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
