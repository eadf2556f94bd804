//! Makes a starting container's first queries wait until its DNS server can answer them.
//!
//! A container runtime starts the process without waiting for netnode to find the interfaces in the sandbox. Until
//! then, Docker's resolver would get the queries. It doesn't know the names on other hosts, and ignores egress rules.
//! The server's sockets are therefore opened before the process starts, and the kernel queues the queries. The server
//! then holds them until it knows all networks of the container.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    os::fd::OwnedFd,
    path::PathBuf,
    sync::{Arc, Mutex},
    time::Duration,
};

use netnode_api::{doctor::Cause, endpoints::PrepareContainer};
use netnode_kernel::{ENGINE_RESOLVER, Namespace, OpenGate, Sandboxes, open_sandbox};
use netnode_plan::{
    host::{
        links::HOST,
        planner::{Local, Locals},
    },
    records::{EndpointId, NetworkId},
};
use netnode_runtime::lock;
use tokio::{sync::watch, time::Instant};

use super::{
    Dns,
    servers::{self, SYNC_TIMEOUT},
};
use crate::{
    dataplane::planning::EndpointsSnapshot,
    runtime::{dns_sockets, fallbacks::Fallback, tasks},
};

/// The time that a runtime has to move an interface into its sandbox. Afterwards, queries no longer wait for it.
const ARRIVAL_TIMEOUT: Duration = Duration::from_mins(1);

const PAUSE_RUNTIME: Fallback = Fallback::note(
    Cause::Container,
    "make Docker wait for a starting container's DNS server",
    "a container's first DNS queries can fail on a busy host. Upgrade to Docker 28 or newer",
);

/// The sandboxes into which a runtime is about to move interfaces.
#[derive(Debug, Default)]
pub(super) struct Arrivals {
    by_path: Mutex<BTreeMap<String, Arrival>>,
    /// Pauses a runtime that creates the namespace only after its last request.
    gate: OpenGate,
}

#[derive(Debug)]
struct Arrival {
    endpoints: BTreeMap<EndpointId, Awaited>,
    sockets: Arc<EarlySockets>,
}

#[derive(Debug)]
struct Awaited {
    /// The time at which queries stop waiting for the endpoint.
    until: Instant,
    /// The snapshot's `settlements` when the endpoint was first seen in its sandbox.
    arrived: Option<u64>,
}

/// The sockets of a server that has yet to start. All methods block.
#[derive(Debug, Default)]
pub(super) struct EarlySockets(Mutex<SocketsState>);

#[derive(Debug, Default)]
enum SocketsState {
    #[default]
    Wanted,
    /// The sockets, and their name in the service manager's descriptor store.
    Open(Vec<OwnedFd>, String),
    Done,
}

impl Dns {
    /// Makes the queries of a container wait for an endpoint that its runtime is about to move there.
    pub(crate) async fn expect_endpoint(&self, id: EndpointId, container: &PrepareContainer) {
        let (path, locals) = (container.netns.clone(), self.local_state.borrow().locals.clone());
        // A running container keeps getting answers for the networks that it already has.
        if self.settings.listen != Some(ENGINE_RESOLVER)
            || !locals.get(&id).is_some_and(Local::is_waiting)
            || self.store.is_described(&path)
        {
            return;
        }
        let (sockets, sandboxes) = (self.store.arrivals.add(&path, id), self.sandboxes.clone());
        let open = move || sockets.open(&path, |it| has_server(it, &sandboxes, &locals));
        let folders = Vec::from_iter(container.folders.iter().map(PathBuf::from));
        let gate = self.store.arrivals.gate.clone();
        tasks::blocking(move || {
            if !open() && !folders.is_empty() {
                PAUSE_RUNTIME.check(gate.add(folders, open));
            }
        })
        .await;
    }
}

impl Arrivals {
    /// Whether a sandbox's queries have to wait for one of its endpoints.
    pub(super) fn is_waiting(&self, path: &str) -> bool {
        lock(&self.by_path).contains_key(path)
    }

    pub(super) fn sockets(&self, path: &str) -> Option<Arc<EarlySockets>> {
        lock(&self.by_path).get(path).map(|it| Arc::clone(&it.sockets))
    }

    /// Stops waiting for the endpoints that are ready, gone or overdue. The servers know the endpoints in `served`.
    pub(super) fn update(
        &self,
        served: &Locals,
        state: &watch::Receiver<Arc<EndpointsSnapshot>>,
        synced: &BTreeSet<NetworkId>,
    ) {
        let mut all = lock(&self.by_path);
        // Read the snapshot under the lock, so that it contains every endpoint that has been added.
        let (state, now) = (state.borrow().clone(), Instant::now());
        let is_awaited = |id: &EndpointId, Awaited { until, arrived }: &mut Awaited| {
            if let Some(local) = served.get(id).filter(|it| !it.is_waiting()) {
                // A virtual IP is unreachable until the kernel has its rules.
                let has_rules = state.has_settled_since(*arrived.get_or_insert(state.settlements));
                let is_ready = has_rules && synced.contains(&local.network);
                *until = if is_ready { now } else { (*until).min(now + SYNC_TIMEOUT) };
            }
            now < *until && state.locals.contains_key(id)
        };
        let ended = all.extract_if(.., |_, arrival| {
            arrival.endpoints.retain(is_awaited);
            arrival.endpoints.is_empty()
        });
        for (_, Arrival { sockets, .. }) in ended {
            tasks::job("closing unused DNS sockets", tasks::blocking(move || sockets.close()));
        }
    }

    fn add(&self, path: &str, id: EndpointId) -> Arc<EarlySockets> {
        let mut all = lock(&self.by_path);
        let new = || Arrival { endpoints: BTreeMap::new(), sockets: Arc::default() };
        let arrival = all.entry(path.to_owned()).or_insert_with(new);
        arrival
            .endpoints
            .insert(id, Awaited { until: Instant::now() + ARRIVAL_TIMEOUT, arrived: None });
        Arc::clone(&arrival.sockets)
    }
}

impl EarlySockets {
    /// Hands the sockets to the server.
    pub(super) fn take(&self) -> Option<Vec<OwnedFd>> {
        let SocketsState::Open(files, _) = self.finish() else { return None };
        Some(files)
    }

    /// Opens the sockets if they are needed. Returns `false` if the namespace doesn't exist yet.
    fn open(&self, path: &str, has_server: impl Fn(&Namespace) -> bool) -> bool {
        let mut state = lock(&self.0);
        if matches!(*state, SocketsState::Wanted) {
            let Ok(namespace) = open_sandbox(path) else { return false };
            let name = servers::fd_store_name(namespace.id());
            // After an error, the server tries again and reports the result.
            let opened = (!namespace.is_hosts() && !has_server(&namespace))
                .then(|| servers::open(&namespace, ENGINE_RESOLVER, &name, None).ok());
            *state = opened
                .flatten()
                .map_or(SocketsState::Done, |(_, files)| SocketsState::Open(files, name));
        }
        true
    }

    fn close(&self) {
        if let SocketsState::Open(_, name) = self.finish() {
            dns_sockets::remove(&name);
        }
    }

    fn finish(&self) -> SocketsState {
        mem::replace(&mut lock(&self.0), SocketsState::Done)
    }
}

/// Whether a namespace already has an endpoint, possibly under another path.
fn has_server(namespace: &Namespace, sandboxes: &Sandboxes, locals: &Locals) -> bool {
    let mut attached = locals.values().filter(|it| it.netns != HOST);
    attached.any(|it| sandboxes.find(&it.netns).is_ok_and(|it| it.id() == namespace.id()))
}
