//! The endpoints of this host: sandboxes attached to networks, and their rows for other nodes.
//!
//! | module | what it owns |
//! | --- | --- |
//! | `aliases` | rows with the aliases that an endpoint's own row can't hold |
//! | `attach` | attaching: addresses, rows, waiting for the kernel |
//! | `change` | changes to an endpoint that works |
//! | `detach` | detaching, in an order that loses nothing |
//! | `ended` | endpoints of sandboxes that have ended |
//! | `docker_ports` | ports of services that Docker publishes on this host |
//! | `external` | requests of network drivers that are programs outside of netnode |
//! | `flows` | who talks to whom, counted while somebody asks |
//! | `forwarding` | tests of the host's other firewalls |
//! | `gateway` | links of containers on the host's gateway, for egress from overlays |
//! | `given_away` | endpoints whose addresses went to others while this host was away |
//! | `mesh` | this node's part in the routing mesh |
//! | `moves` | endpoints that move between hosts |
//! | `numbers` | addresses as numbers of the allocator |
//! | `own_rows` | rows of this host, kept as what it has |
//! | `removed` | endpoints that outlast their network |
//! | `resolv_conf` | the resolver file of a sandbox |
//! | `sandboxes` | the sandbox at a path, and names of interfaces in it |
//! | `serving` | backends: health, draining |
//! | `survey` | when the host is read again, and rows that follow its address |
//! | `wire` | addresses in use on the wire of a macvlan |
//!
//! [`planning`] stores them, and has the kernel follow.

mod aliases;
mod attach;
mod change;
mod detach;
mod docker_ports;
mod ended;
mod external;
mod flows;
mod forwarding;
mod gateway;
mod given_away;
mod mesh;
mod moves;
mod numbers;
mod own_rows;
mod removed;
mod resolv_conf;
mod sandboxes;
mod serving;
mod survey;
mod wire;

use std::{collections::BTreeSet, io, net::IpAddr, sync::Arc, time::Duration};

use netdb::{Name, NetDb, NodeId, OwnerState, Stopped};
use netnode_plan::{
    host::{
        lb::Explained,
        paths::{Advice, Cause},
        planner::{Local, Locals, State},
        publish::Published,
    },
    records::{EndpointId, NetworkId, ServiceId},
    tables::{Rows, catalog::Scope},
};
use tokio::{
    sync::{Mutex, RwLock, mpsc, oneshot, watch},
    task,
    time::sleep,
};

pub(crate) use attach::{AttachError, Wish};
pub(crate) use change::Changes as EndpointChanges;
pub(crate) use detach::DetachError;
use ended::SandboxHandles;
pub(crate) use external::Serving;
use flows::Flows;
pub(crate) use moves::GoneError;
pub(crate) use serving::{ServeError, Served, Service};

use crate::{
    kernel::missing_features,
    networks::Networks,
    planning::{
        self, Command, Programs, Shown, Stored,
        history::History,
        ports::{self, HeldPorts},
        store::{Resting, Store},
    },
    scopes::{self, Scopes, VisitError},
    services::Services,
    settings::{Settings, Timings},
    state_file::StateFileError,
};

/// Period in which an isolated node looks for others.
const ISOLATED_PERIOD: Duration = Duration::from_secs(1);
/// How long it takes until a fault of a path is certain, with each further path, and the longest wait for that.
const TEST: Duration = Duration::from_secs(4);
const TEST_OF_ONE: Duration = Duration::from_millis(50);
const MAX_TEST: Duration = Duration::from_secs(10);

/// Why there are no endpoints.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StartError {
    #[error(transparent)]
    Store(#[from] StateFileError),
    #[error(transparent)]
    Planning(#[from] planning::StartError),
    #[error(transparent)]
    Stopped(#[from] Stopped),
    #[error("failed to open the network namespaces of containers: {0}")]
    Sandboxes(#[from] io::Error),
}

/// The endpoints of this host. Clones share it.
#[derive(Clone, Debug)]
pub(crate) struct Endpoints {
    db: NetDb,
    networks: Networks,
    services: Services,
    commands: mpsc::Sender<Command>,
    shown: watch::Receiver<Arc<Shown>>,
    /// Why the kernel can't be changed, if so.
    kernel: Result<(), Arc<io::Error>>,
    /// Whether the endpoints from before the start have their addresses and rows again.
    ready: watch::Receiver<bool>,
    /// Held while endpoints and their rows change together. New endpoints are stored and others withdrawn side by side, with
    /// the shared lock.
    changing: Arc<RwLock<()>>,
    /// Held during a test of forwarding, so that an older result never replaces a newer one.
    testing: Arc<Mutex<()>>,
    scopes: Scopes,
    held: SandboxHandles,
    flows: Flows,
    programs: watch::Sender<Programs>,
    ports: HeldPorts,
    given_away: given_away::Reports,
    history: watch::Receiver<History>,
    /// Further addresses of this host.
    further: watch::Receiver<Vec<IpAddr>>,
    timings: Timings,
}

/// An endpoint as this host sees it.
#[derive(Clone, Debug)]
pub(crate) struct Endpoint {
    pub(crate) id: EndpointId,
    pub(crate) local: Local,
    /// Ports of this host that lead to it because its service publishes them.
    pub(crate) hosted: Vec<Published>,
    pub(crate) state: State,
    /// Another endpoint of its network that has the same name.
    pub(crate) namesake: Option<String>,
    /// Hosts that it can't talk to, or not well, and what to do; ports that the kernel can't publish.
    pub(crate) degraded: Vec<String>,
    /// MTU in bytes, if known.
    pub(crate) mtu: Option<u32>,
}

impl Endpoints {
    /// Starts with the endpoints from when this host last ran.
    pub(crate) async fn start(
        db: &NetDb,
        networks: &Networks,
        services: &Services,
        scopes: &Scopes,
        settings: &Settings,
        further: watch::Receiver<Vec<IpAddr>>,
    ) -> Result<Self, StartError> {
        let state_dir = &settings.state_dir;
        let store = Store::new(state_dir, settings.address_rest);
        let (locals, resting) = store.load().map(|(all, resting)| (Arc::new(all), resting))?;
        let held = SandboxHandles::again(Arc::clone(&locals)).await?;
        let history = store.history.subscribe();
        let stored = Stored::new(store, &locals, resting.clone(), scopes);
        let planning =
            planning::start(db, networks.tables(), settings, &held.sandboxes, (&locals, stored));
        let planning::Handle { commands, shown, kernel, programs, ports } = planning.await?;
        let (get_ready, ready) = watch::channel(false);
        let (db, changing, scopes) = (db.clone(), Arc::default(), scopes.clone());
        let endpoints = Self {
            db,
            networks: networks.clone(),
            services: services.clone(),
            commands,
            shown,
            kernel,
            ready,
            changing,
            testing: Arc::default(),
            scopes,
            flows: Flows::new(state_dir, held.sandboxes.clone()),
            programs,
            held,
            ports,
            given_away: given_away::Reports::default(),
            history,
            further,
            timings: settings.timings(),
        };
        endpoints.clone().begin(locals, resting, get_ready);
        Ok(endpoints)
    }

    /// Starts the tasks that run until the node stops.
    fn begin(self, locals: Arc<Locals>, resting: Vec<Resting>, ready: watch::Sender<bool>) {
        tokio::spawn(tell_lacks());
        tokio::spawn(self.clone().follow_moves());
        tokio::spawn(self.clone().yield_addresses());
        tokio::spawn(self.clone().end_drains());
        tokio::spawn(self.clone().take_part());
        tokio::spawn(self.clone().keep_egress());
        tokio::spawn(self.clone().keep_published());
        tokio::spawn(self.clone().keep_forwarding_tested());
        tokio::spawn(async move { self.restore(locals, resting, &ready).await });
    }

    /// All endpoints of this host.
    pub(crate) fn list(&self) -> Vec<Endpoint> {
        self.select(|_, _| true)
    }

    /// Those that `is_wanted` selects.
    pub(crate) fn select(&self, is_wanted: impl Fn(EndpointId, &Local) -> bool) -> Vec<Endpoint> {
        let shown = self.shown.borrow().clone();
        let selected = shown.locals.iter().filter(|(id, local)| is_wanted(**id, local));
        selected.map(|(id, local)| self.of_shown(&shown, *id, local)).collect()
    }

    /// Those in one sandbox.
    fn in_sandbox(&self, sandbox: &str) -> Vec<Endpoint> {
        self.select(|_, local| local.netns == sandbox)
    }

    /// All endpoints of this host as they are stored.
    fn locals(&self) -> Arc<Locals> {
        Arc::clone(&self.shown.borrow().locals)
    }

    /// Whether an endpoint may have a fault, as of now. Costs less than [`Self::get`].
    pub(crate) fn may_be_faulty(&self) -> impl Fn(EndpointId, &Local) -> bool + use<> {
        let shown = self.shown.borrow().clone();
        let failed = shown.states.iter();
        let failed =
            failed.filter(|(_, state)| matches!(state, State::Conflict(_) | State::Error(_)));
        let faulty = failed.map(|(id, _)| id).chain(shown.paths.degraded.keys());
        let faulty: BTreeSet<EndpointId> = faulty.copied().collect();
        move |id, local| {
            faulty.contains(&id)
                || ports::lacking(&local.published).is_some()
                || forwarding::describe_block(&shown, local).is_some()
        }
    }

    fn of_shown(&self, shown: &Shown, id: EndpointId, local: &Local) -> Endpoint {
        let endpoint = of_shown(shown, id, local);
        let state = self.held.unpublished.state(id, endpoint.state);
        Endpoint { state, ..endpoint }
    }

    /// All endpoints of this host, now and whenever they change.
    pub(crate) fn watch(&self) -> watch::Receiver<Arc<Shown>> {
        self.shown.clone()
    }

    pub(crate) fn get(&self, id: EndpointId) -> Option<Endpoint> {
        let shown = self.shown.borrow().clone();
        shown.locals.get(&id).map(|local| self.of_shown(&shown, id, local))
    }

    /// The nodes that are up and have endpoints on a network.
    pub(crate) async fn nodes_on(
        &self,
        network: NetworkId,
    ) -> Result<BTreeSet<NodeId>, VisitError> {
        let here = self.is_used(network).then(|| self.db.id());
        let scope = scopes::name_of(network)?;
        let known = self.db.known_networks().await?;
        if !known.iter().any(|(name, nodes)| *name == scope && *nodes > 0) {
            return Ok(here.into_iter().collect());
        }
        let tables = self.scopes.visit(network, self.networks.tables().latest()).await??;
        let rows = tables.of(network).into_iter().flat_map(Rows::with_states);
        let alive = rows.filter(|(.., state)| *state != OwnerState::Failed);
        Ok(alive.map(|((node, _), ..)| node).chain(here).collect())
    }

    /// How the virtual addresses of services are balanced here.
    pub(crate) async fn explain(
        &self,
        services: Vec<ServiceId>,
    ) -> Result<Vec<(ServiceId, Vec<Explained>)>, Stopped> {
        let (reply, answer) = oneshot::channel();
        let asked = Command::Explain { services, reply };
        self.commands.send(asked).await.map_err(|_| Stopped)?;
        answer.await.map_err(|_| Stopped)
    }

    /// How many other hosts packets get lost on the way to or from, by cause.
    pub(crate) fn path_faults(&self) -> [(Cause, usize); Cause::ALL.len()] {
        let shown = self.shown.borrow();
        Cause::ALL.map(|cause| (cause, shown.paths.counts.get(&cause).copied().unwrap_or_default()))
    }

    /// What is wrong with the paths to other hosts, as far as their regular tests have found.
    pub(crate) fn path_advice(&self) -> Vec<Advice> {
        self.shown.borrow().paths.advice.clone()
    }

    /// The hosts that packets of containers don't get to, or don't come from.
    pub(crate) fn cut_off(&self) -> BTreeSet<NodeId> {
        self.shown.borrow().paths.cut_off.clone()
    }

    /// The hosts to which the path has a fault, though small packets pass.
    pub(crate) fn impaired(&self) -> BTreeSet<NodeId> {
        let paths = &self.shown.borrow().paths;
        &paths.faulty - &paths.cut_off
    }

    /// Tests the paths to other hosts again. Returns their number. Packet loss
    /// is measured for a few, those to `focus` first.
    pub(crate) async fn test_paths(&self, focus: BTreeSet<NodeId>) -> Result<usize, Stopped> {
        let (reply, count) = oneshot::channel();
        self.commands.send(Command::TestPaths { focus, reply }).await.map_err(|_| Stopped)?;
        let count = count.await.map_err(|_| Stopped)?;
        if count > 0 {
            let more = TEST_OF_ONE.saturating_mul(u32::try_from(count).unwrap_or(u32::MAX));
            sleep((TEST + more).min(MAX_TEST)).await;
        }
        Ok(count)
    }

    /// What this host has to let in for plain overlays, and for encrypted ones.
    pub(crate) fn tunnel_openings(&self) -> [Vec<netnode_plan::host::firewall::Opening>; 2] {
        self.shown.borrow().paths.openings.clone()
    }

    /// Addresses of this host beside the one that all others can reach.
    pub(crate) fn further_addresses(&self) -> Vec<IpAddr> {
        self.further.borrow().clone()
    }

    /// Whether the cluster has any services.
    pub(crate) fn has_services(&self) -> bool {
        self.services.all().iter().next().is_some()
    }

    /// Whether an endpoint of this host is on a network.
    pub(crate) fn is_used(&self, network: NetworkId) -> bool {
        self.shown.borrow().locals.values().any(|local| local.is_on(network))
    }

    /// Whether a network exists on this host only, so that other nodes need no rows of it.
    fn is_own(&self, network: NetworkId) -> bool {
        self.networks.catalog().get(network).is_some_and(|listed| listed.scope == Scope::Local)
    }

    /// The endpoint of this host with a name on a network.
    pub(crate) fn find(&self, network: NetworkId, name: &Name) -> Option<EndpointId> {
        let shown = self.shown.borrow().clone();
        let mut all = shown.locals.iter();
        let found = all.find(|(_, local)| local.network == network && local.name == *name);
        found.map(|(id, _)| *id)
    }

    /// Publishes the endpoints from before the start. The kernel is changed only once the rows of their networks are
    /// here, so that traffic goes on.
    async fn restore(
        &self,
        locals: Arc<Locals>,
        resting: Vec<Resting>,
        ready: &watch::Sender<bool>,
    ) {
        let networks: BTreeSet<NetworkId> = locals.values().flat_map(Local::networks).collect();
        let of_resting = resting.iter().map(|one| one.network);
        // All at once: the other nodes drop rows that are not published again soon after a start.
        if self
            .networks
            .wait_shown(&networks.iter().copied().chain(of_resting).collect())
            .await
            .is_err()
        {
            return;
        }
        let in_use = locals.values().flat_map(Local::all_addresses);
        // Addresses that were given back just before the last end are still not to be given again.
        let resting: Vec<_> = resting.iter().map(|one| (one.network, one.address)).collect();
        let kept = self.keep_all(in_use.chain(resting.iter().copied())).await;
        if kept.is_err() || self.give_back_unused(resting).await.is_err() {
            return;
        }
        let mut fixed: Vec<_> = self.history.borrow().fixed().collect();
        fixed.extend(locals.values().flat_map(|it| it.fixed.iter().map(|at| (it.network, *at))));
        if self.keep_fixed(fixed).await.is_err() {
            return;
        }
        let surveyed = self.survey().await;
        self.let_go_of_ended().await;
        if !locals.is_empty() {
            self.say_again().await;
        }
        if self.leave_unused().await.is_err() {
            return;
        }
        ready.send_replace(true);
        tokio::spawn(self.clone().keep_surveyed(surveyed));
        tokio::spawn(self.clone().follow_sandboxes());
        if locals.is_empty() {
            return;
        }
        for network in networks.into_iter().filter(|network| !self.is_own(*network)) {
            self.scopes.wait_synced(network).await;
        }
        // Errors mean that the node is stopping.
        let _ = self.networks.tables().latest().await;
        let _ = self.commands.send(Command::Begin).await;
        if self.met_others().await.is_ok() {
            let _ = self.commands.send(Command::Met).await;
            sleep(self.timings.rows_complete_after).await;
            let _ = self.commands.send(Command::Heard).await;
        }
    }

    /// Leaves the scopes of networks whose last endpoint went just before the last end.
    async fn leave_unused(&self) -> Result<(), Stopped> {
        for scope in self.db.networks().await? {
            if let Ok(network) = scope.name.as_str().parse() {
                self.scopes.leave_if_idle(network).await;
            }
        }
        Ok(())
    }

    /// Waits until another node is up, if there are others.
    async fn met_others(&self) -> Result<(), Stopped> {
        let mut waiting = Some(self.timings.alone_after);
        while self.db.info().await?.node.isolated {
            waiting = waiting.map(|left| left.saturating_sub(ISOLATED_PERIOD));
            if waiting.take_if(|left| left.is_zero()).is_some() {
                self.commands.send(Command::Alone).await.map_err(|_| Stopped)?;
            }
            sleep(ISOLATED_PERIOD).await;
        }
        Ok(())
    }
}

/// Warns once of missing kernel features. Without the privileges to find out, an attach reports them.
async fn tell_lacks() {
    if let Ok(Ok(missing)) = task::spawn_blocking(missing_features).await {
        for feature in missing {
            tracing::warn!("{feature}");
        }
    }
}

fn of_shown(shown: &Shown, id: EndpointId, local: &Local) -> Endpoint {
    let state = shown.states.get(&id).cloned();
    let state = state.unwrap_or_else(|| State::Pending("network setup has not started yet".into()));
    let mtu = shown.mtus.get(&local.network).copied();
    let hosted = shown.hosted.get(&id).cloned().unwrap_or_default();
    let namesake = shown.namesakes.get(&id).cloned();
    let mut degraded = shown.paths.degraded.get(&id).cloned().unwrap_or_default();
    degraded.extend(ports::lacking(&local.published));
    degraded.extend(forwarding::describe_block(shown, local));
    Endpoint { id, local: local.clone(), hosted, state, namesake, degraded, mtu }
}
