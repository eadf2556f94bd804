//! Keeps the [redirects](netnode_plan::host::redirects) of Docker containers up to date, with one task per container.
//!
//! A program chooses the interface for a multicast group when it joins the group, so the routes must exist before the
//! container's process starts. The task therefore starts before the endpoint's new sandbox is stored, and follows the
//! kernel's notifications while Docker adds the other interfaces. Docker never waits for the task.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::IpAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

use netnode_docker::{Index, Inventory};
use netnode_kernel::{Namespace, RedirectSockets, SandboxChanges};
use netnode_plan::{
    host::{
        links::{Exit, HOST, Mark},
        planner::{Local, Locals},
        redirects::{Container, OverlayEndpoint, PortRedirect, RedirectRoutes, Redirects},
    },
    records::{EndpointId, Protocol},
    tables::catalog::Catalog,
};
use netnode_runtime::lock;
use tokio::{sync::watch, time::sleep};

use super::Endpoints;
use crate::runtime::{fallbacks::Fallback, tasks};

/// The delay of the first check after a change. Later checks, which restore flushed NAT rules, become less frequent.
const FIRST_CHECK: Duration = Duration::from_secs(2);
const MAX_CHECK_INTERVAL: Duration = Duration::from_mins(1);
const CHECK_BACKOFF: u32 = 4;
/// The kernel's notifications are followed until the interval between checks exceeds this value.
const MAX_NOTIFIED_INTERVAL: Duration = Duration::from_secs(10);

const REDIRECT: Fallback = Fallback::degraded(
    "redirect the container's multicast and its connections to the network's gateway",
    "use `host-gateway` to reach the host, and name the interface for multicast",
);

/// The state that the redirect tasks share with the rest of the daemon.
#[derive(Debug, Default)]
pub(crate) struct Redirector {
    /// The sandboxes that interfaces have been moved into, until they are stored with the endpoints.
    arrivals: watch::Sender<BTreeMap<EndpointId, String>>,
    /// The installed redirects, by sandbox.
    installed: Mutex<BTreeMap<String, Redirects>>,
}

/// Announces an endpoint's new sandbox for as long as it exists.
pub(super) struct Arrival<'a>(&'a Redirector, EndpointId);

/// Everything whose change requires a container's redirects to be checked.
#[derive(Clone, Default, PartialEq, Eq)]
struct Inputs {
    container: Container,
    /// All of the container's endpoints and Docker networks, which may add or remove interfaces.
    endpoints: BTreeSet<EndpointId>,
    networks: Vec<String>,
}

impl Redirector {
    /// The host's address that a sandbox's connections to a gateway address are translated to.
    pub(crate) fn host_behind(&self, sandbox: &str, gateway: IpAddr) -> Option<IpAddr> {
        lock(&self.installed).get(sandbox)?.gateways.get(&gateway).copied()
    }

    /// The translation of a sandbox's published TCP ports.
    pub(crate) fn ports(&self, sandbox: &str) -> Option<PortRedirect> {
        lock(&self.installed).get(sandbox)?.ports.clone()
    }

    pub(super) fn announce(&self, id: EndpointId, sandbox: &str) -> Arrival<'_> {
        self.arrivals.send_modify(|all| drop(all.insert(id, sandbox.to_owned())));
        Arrival(self, id)
    }
}

impl Drop for Arrival<'_> {
    fn drop(&mut self) {
        self.0.arrivals.send_modify(|all| drop(all.remove(&self.1)));
    }
}

impl Endpoints {
    /// Spawns the task that maintains the redirects of Docker's containers.
    pub(crate) fn redirect_containers(&self, inventory: Inventory) {
        let handles = (self.clone(), inventory);
        tasks::stateless("the redirects of containers", &handles, |(it, of)| it.dispatch(of));
    }

    /// Passes each container's inputs to its task, until the node stops.
    async fn dispatch(self, inventory: Inventory) -> Option<()> {
        self.gate.wait_open().await.ok()?;
        let (mut snapshot, mut listing) = (self.planning.watch(), inventory.subscribe());
        let (mut catalog, mut arrivals) =
            (self.networks.watch(), self.redirector.arrivals.subscribe());
        let (mut running, mut is_first) = (BTreeMap::<String, watch::Sender<Inputs>>::new(), true);
        loop {
            // Read the arrivals first, because an arrival ends only after its sandbox has been stored.
            let arrived = arrivals.borrow_and_update().clone();
            let locals = self.planning.locals();
            let all = inputs(&locals, &arrived, &self.networks.catalog(), &inventory.read());
            // A task that gets empty inputs removes the redirects. It ends when its sender is dropped.
            for (_, task) in running.extract_if(.., |path, _| !all.contains_key(path.as_str())) {
                task.send_replace(Inputs::default());
            }
            for (path, now) in all {
                if let Some(task) = running.get(path) {
                    task.send_if_modified(|known| std::mem::replace(known, now) != *known);
                } else if let Ok(sandbox) = self.sandboxes.handles().find(path) {
                    let (sender, receiver) = watch::channel(now);
                    let routes = (!is_first).then(RedirectRoutes::new);
                    let redirector = Arc::clone(&self.redirector);
                    let task = Task { redirector, path: path.to_owned(), sandbox, routes };
                    tasks::job("the redirects of a container", task.run(receiver));
                    running.insert(path.to_owned(), sender);
                }
            }
            is_first = false;
            tokio::select! {
                it = snapshot.wait_for(|it| !Arc::ptr_eq(&it.locals, &locals)) => drop(it.ok()?),
                it = listing.changed() => it.ok()?,
                it = catalog.changed() => it.ok()?,
                it = arrivals.changed() => it.ok()?,
            }
        }
    }
}

/// Collects the inputs of each container that may need redirects.
fn inputs<'a>(
    locals: &'a Locals,
    arrived: &'a BTreeMap<EndpointId, String>,
    catalog: &Catalog,
    docker: &Index,
) -> BTreeMap<&'a str, Inputs> {
    let mut containers = BTreeMap::<&str, Vec<(EndpointId, &Local)>>::new();
    for (id, local) in locals.iter() {
        let path = arrived.get(id).unwrap_or(&local.netns);
        containers.entry(path).or_default().push((*id, local));
    }
    containers.remove(HOST);
    containers.retain(|_, all| all.iter().all(|(_, it)| it.has_redirects || !it.handed_over));
    let all = containers.into_iter().map(|(path, all)| (path, inputs_of(all, catalog, docker)));
    all.filter(|(_, inputs)| !inputs.container.overlays.is_empty()).collect()
}

fn inputs_of(mut all: Vec<(EndpointId, &Local)>, catalog: &Catalog, docker: &Index) -> Inputs {
    let keys = || all.iter().filter_map(|(_, local)| local.key.as_deref());
    let known = keys().find(|key| !docker.networks_beside(key).is_empty());
    let networks = known.map_or_default(|key| docker.networks_beside(key));
    let ports = known.map(|key| {
        let published = docker.other_paths(key).0.iter().map(|range| &range.0);
        let tcp = published.filter(|it| it.front.protocol == Protocol::Tcp);
        let last = |first: u16, count: u16| first.saturating_add(count.saturating_sub(1));
        let ranges: BTreeSet<_> = tcp.map(|it| (it.to, last(it.to, it.front.count))).collect();
        ranges.into_iter().map(|(first, last)| first..=last).collect()
    });
    // Docker describes a container only after its start. Until then, sort as Docker does without `gw_priority`.
    all.sort_by_cached_key(|(_, local)| {
        let rank = networks.iter().position(|on| on.endpoint_key == local.key);
        let name = catalog.get(local.network).map(|it| it.record.name.to_string());
        (rank.unwrap_or(usize::MAX), local.addresses.len() < 2, name)
    });
    let overlay = |(id, local): &(EndpointId, &Local)| {
        let record = &catalog.get(local.network)?.record;
        (local.handed_over && record.needs_gateway_link() && !record.options.internal).then(|| {
            let is_near = |at: &IpAddr| local.addresses.iter().any(|net| net.contains(at));
            OverlayEndpoint {
                mark: Mark::endpoint(local.network, *id),
                addresses: local.addresses.iter().map(ipnet::IpNet::addr).collect(),
                gateways: record
                    .subnets
                    .iter()
                    .filter_map(|it| it.gateway)
                    .filter(is_near)
                    .collect(),
            }
        })
    };
    let mut exits = all.iter().filter_map(|(_, local)| local.egress_link.as_ref());
    let ipv6_exit = exits.find(|link| link.exit != Exit::Replies).map(|link| link.network);
    Inputs {
        container: Container {
            overlays: all.iter().filter_map(overlay).collect(),
            ipv6_exit,
            ports,
        },
        endpoints: all.iter().map(|(id, _)| *id).collect(),
        networks: networks.iter().map(|on| on.network_id.clone()).collect(),
    }
}

/// Maintains the redirects of one container.
struct Task {
    redirector: Arc<Redirector>,
    path: String,
    sandbox: Arc<Namespace>,
    /// The routes that were last installed. `None` if an earlier netnode process may have installed some.
    routes: Option<RedirectRoutes>,
}

impl Task {
    /// Runs until the sender of `inputs` is dropped, and leaves the last redirects in place.
    async fn run(mut self, mut inputs: watch::Receiver<Inputs>) {
        let (mut interval, mut changes) = (FIRST_CHECK, None);
        loop {
            if interval > MAX_NOTIFIED_INTERVAL {
                changes = None;
            } else if changes.is_none() {
                // Without notifications, the periodic checks find the new interfaces.
                changes = SandboxChanges::new(&self.sandbox).ok();
            }
            let container = inputs.borrow_and_update().container.clone();
            let result;
            (result, self) = tasks::blocking(move || (self.install(&container), self)).await;
            // An interface may vanish while it is being configured, so report only an error that persists.
            if result.is_ok() || interval > FIRST_CHECK {
                REDIRECT.check_for(&self.path, result);
            }
            tokio::select! {
                received = inputs.changed() => match received {
                    Ok(()) => interval = FIRST_CHECK,
                    Err(_) => break,
                },
                () = SandboxChanges::next_if_available(changes.as_ref()) => {}
                () = sleep(interval) => interval = MAX_CHECK_INTERVAL.min(interval * CHECK_BACKOFF),
            }
        }
        REDIRECT.clear(&self.path);
        lock(&self.redirector.installed).remove(&self.path);
    }

    /// Brings the container's redirects up to date. Blocks the thread.
    fn install(&mut self, container: &Container) -> io::Result<()> {
        let mut sockets = RedirectSockets::open(&self.sandbox)?;
        let links = sockets.links()?;
        let mut wanted = container.redirects(&links);
        if self.routes.as_ref() != Some(&wanted.routes) {
            sockets.route(&links, &wanted.routes, self.routes.as_ref())?;
            self.routes = Some(wanted.routes.clone());
        }
        sockets.translate_gateways(&wanted.gateways)?;
        // Keep the rules for the ports while Docker hasn't described the container, as after a restart of netnode.
        if (container.ports.is_some() || container.overlays.is_empty())
            && let Err(error) = sockets.translate_ports(wanted.ports.as_ref())
        {
            // Few servers need these rules, and `doctor` reports each published port that then refuses connections.
            tracing::debug!(sandbox = self.path, %error, "failed to redirect published ports");
            wanted.ports = None;
        }
        lock(&self.redirector.installed).insert(self.path.clone(), wanted);
        Ok(())
    }
}
