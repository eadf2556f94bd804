//! Starts and stops the DNS server of each sandbox.
//!
//! The sockets stay open while netnode restarts, so that queries are queued instead of failing; see
//! `handover`. A socket keeps its namespace alive, so it is closed as soon as the sandbox terminates.

use std::{
    collections::{BTreeMap, BTreeSet},
    io, mem,
    net::{IpAddr, SocketAddr, UdpSocket},
    os::fd::OwnedFd,
    sync::Arc,
    thread,
    time::Duration,
};

use futures_util::{StreamExt, stream};
use netnode_api::doctor::Cause;
use netnode_dns::{Access, Client, Forwarder, OpenSocket, wire::Via};
use netnode_kernel::{
    DnsSockets, ENGINE_RESOLVER, EngineGuard, Namespace, NamespaceId, Sandboxes as OpenSandboxes,
    connect_to_resolver, end_dns_redirect, guard_engine, is_dns_redirected, is_routed_to_host,
    open_dns_sockets, redirect_podman, reuse_dns_sockets,
};
use netnode_plan::{host::links::HOST, records::NetworkId};
use netnode_runtime::tasks::spawn_blocking;
use tokio::{
    runtime::Handle,
    sync::watch,
    task::AbortHandle,
    time::{Instant, timeout_at},
};

use super::{
    ServerStatuses, Settings,
    arrivals::EarlySockets,
    lookups::SandboxObserver,
    store::{NameStore, SandboxNames},
    worker::Worker,
};
use crate::{
    dataplane::planning::EndpointsSnapshot,
    endpoints::Endpoints,
    runtime::{
        dns_sockets,
        fallbacks::{self, Fallback},
        handover::{self, Claim, SavedSockets},
        systemd, tasks,
    },
};

/// How long a new server waits for its networks to sync before it answers. This is half of a client's
/// timeout.
pub(super) const SYNC_TIMEOUT: Duration = Duration::from_millis(2_500);
/// Number of retries while port 53 is still redirected to sockets that are being closed.
const REDIRECT_RETRIES: usize = 10;
/// Delay between attempts to redirect port 53, which is roughly the time needed to close the old sockets.
const REDIRECT_RETRY_DELAY: Duration = Duration::from_millis(20);
/// How long the DNS sockets inherited from the previous netnode process are kept open while no known sandbox claims
/// them. They keep queries from Docker's resolver, and clients don't wait any longer.
const SAVED_SOCKETS_TTL: Duration = Duration::from_secs(5);
/// Interval between checks of a redirect that no other program can change.
const OWNED_CHECK_INTERVAL: Duration = Duration::from_mins(5);

/// Maximum number of sandboxes whose sockets are opened concurrently. Each blocks a thread in the kernel.
const MAX_CONCURRENT_OPENS: usize = 4;

const SERVE: Fallback =
    Fallback::degraded("answer DNS queries", "netnode restarts the container's DNS server");
const REDIRECT: Fallback = Fallback::degraded(
    "redirect DNS port 53 in the container",
    "netnode occupies that port instead, and gets no queries if Docker's resolver has the same address. Use an IPv4 \
     `dns_listen` address, and a kernel with CONFIG_NFT_NAT",
);
const REDIRECT_NESTED: Fallback = Fallback::degraded(
    "install the DNS rules for nested containers",
    "kind and its pods cannot resolve netnode's names. Upgrade the kernel",
);
const REDIRECT_PODMAN: Fallback = Fallback::degraded(
    "redirect queries for Podman's resolver in the container",
    "some lookups of netnode's names fail. Use Linux 5.12 or newer with CONFIG_NFT_NAT, or disconnect the \
     container from Podman's own networks",
);
const TAKE_SOCKETS: Fallback = Fallback::note(
    Cause::Container,
    "take over the DNS sockets of the previous netnode process",
    "queries fail while netnode restarts. Run netnode with its systemd unit",
);
const RELEASE: Fallback = Fallback::note(
    Cause::Container,
    "remove the DNS rules of a detached container",
    "restart that container if it cannot resolve names",
);

/// Which networks each sandbox is on, by the path to its namespace.
pub(super) type Sandboxes = BTreeMap<String, Vec<NetworkId>>;

/// The running server of one sandbox, which stops when dropped.
#[derive(Debug)]
struct Server {
    namespace: Arc<Namespace>,
    names: Arc<SandboxNames>,
    task: AbortHandle,
    /// Duplicates of the listening sockets, and of the netlink socket that owns the port 53 redirect.
    files: Vec<OwnedFd>,
    /// When the redirect was last checked. `None` if it has no owner, and must therefore be checked every time.
    checked_at: Option<Instant>,
    /// Whether firewall rules block the container's access to Docker's embedded resolver. `None` until it is first set,
    /// because such rules may be left from before netnode restarted.
    guard: Option<Guard>,
    /// The addresses of Podman's resolver whose queries are redirected to this server. `None` until it is first set,
    /// because redirects may be left from before netnode restarted.
    podman_resolvers: Option<Vec<IpAddr>>,
}

impl Server {
    /// Whether queries still reach the server.
    fn is_serving(&mut self, at: SocketAddr) -> bool {
        if let Some(checked_at) = &mut self.checked_at {
            if checked_at.elapsed() < OWNED_CHECK_INTERVAL {
                return !self.task.is_finished();
            }
            *checked_at = Instant::now();
        }
        let redirect = self.files.get(2).and_then(|file| file.try_clone().ok());
        !self.task.is_finished() && redirect.is_none_or(|redirect| is_dns_redirected(redirect, at))
    }

    /// Removes the rules that would outlive the server.
    async fn remove_rules(&mut self, at: SocketAddr) -> io::Result<()> {
        self.set_guard(Guard::Open).await?;
        let Some(redirect) = self.files.get(2).map(OwnedFd::try_clone) else { return Ok(()) };
        spawn_blocking(move || end_dns_redirect(redirect?, at)).await?
    }

    /// Takes over the queries for these addresses of Podman's resolver.
    async fn redirect_podman(&mut self, at: SocketAddr, resolvers: Vec<IpAddr>) -> io::Result<()> {
        if self.podman_resolvers.as_ref() != Some(&resolvers)
            && let [udp, _tcp, redirect] = &*self.files
        {
            let port = UdpSocket::from(udp.try_clone()?).local_addr()?.port();
            let (redirect, wanted) = (redirect.try_clone()?, resolvers.clone());
            spawn_blocking(move || redirect_podman(redirect, (at, port), &wanted)).await??;
            self.podman_resolvers = Some(resolvers);
        }
        Ok(())
    }

    /// Blocks or unblocks Docker's resolver in the sandbox.
    async fn set_guard(&mut self, guard: Guard) -> io::Result<()> {
        if self.guard != Some(guard)
            && let [udp, _tcp, redirect @ ..] = &*self.files
        {
            let port = UdpSocket::from(udp.try_clone()?).local_addr()?.port();
            let redirect = redirect.first().map(OwnedFd::try_clone).transpose()?;
            let rules = EngineGuard { only_port: port, admits_own_queries: guard == Guard::Copy };
            let (netns, rules) =
                (Arc::clone(&self.namespace), (guard != Guard::Open).then_some(rules));
            spawn_blocking(move || guard_engine(&netns, redirect, rules)).await??;
            self.guard = Some(guard);
        }
        Ok(())
    }
}

/// Why a sandbox must not reach Docker's resolver.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Guard {
    Open,
    /// The resolver would answer with a hidden copy of a service.
    Copy,
    /// Egress rules limit the sandbox's names.
    Egress,
}

impl Drop for Server {
    fn drop(&mut self) {
        self.task.abort();
        // Closing blocks for several milliseconds while the kernel removes the redirect rules.
        let files = mem::take(&mut self.files);
        if let (false, Ok(runtime)) = (files.is_empty(), Handle::try_current()) {
            runtime.spawn_blocking(move || drop(files));
        }
    }
}

/// A sandbox that has no server yet.
struct PendingServer {
    path: String,
    networks: Vec<NetworkId>,
    namespace: Arc<Namespace>,
}

/// The sockets of a server, and copies of all their descriptors.
type OpenedSockets = (DnsSockets, Vec<OwnedFd>);

/// The DNS servers of all local sandboxes.
#[derive(Debug)]
pub(super) struct Servers {
    settings: Arc<Settings>,
    store: Arc<NameStore>,
    open_sandboxes: OpenSandboxes,
    local_state: watch::Receiver<Arc<EndpointsSnapshot>>,
    forwarder: Forwarder,
    worker: Worker,
    running: BTreeMap<String, Server>,
    /// Sockets inherited from the previous process, by sandbox name.
    saved: SavedSockets,
    saved_until: Instant,
    status_tx: watch::Sender<ServerStatuses>,
}

impl Servers {
    pub(super) fn new(
        settings: &Arc<Settings>,
        store: &Arc<NameStore>,
        endpoints: &Endpoints,
        forwarder: Forwarder,
        worker: Worker,
        status_tx: watch::Sender<ServerStatuses>,
        claim: Claim,
    ) -> Self {
        let mut saved = dns_sockets::take_inherited();
        saved.extend(TAKE_SOCKETS.check(claim.take()).unwrap_or_default());
        Self {
            settings: Arc::clone(settings),
            store: Arc::clone(store),
            open_sandboxes: endpoints.sandboxes(),
            local_state: endpoints.watch(),
            forwarder,
            worker,
            running: BTreeMap::new(),
            saved,
            saved_until: Instant::now() + SAVED_SOCKETS_TTL,
            status_tx,
        }
    }

    /// Starts a periodic check: closes the expired sockets of an earlier process, and returns the sandboxes that have or
    /// need a server.
    pub(super) fn start_check(&mut self, sandboxes: &Sandboxes) -> Vec<String> {
        if self.saved_until < Instant::now() || self.settings.listen.is_none() {
            for (name, _) in mem::take(&mut self.saved) {
                dns_sockets::remove(&name);
            }
        }
        let statuses = self.status_tx.borrow();
        let stale = statuses.keys().filter(|path| !sandboxes.contains_key(*path));
        sandboxes.keys().chain(stale).cloned().collect()
    }

    /// Starts, updates and stops the servers of `paths` to match `sandboxes`, and publishes their status.
    pub(super) async fn reconcile(&mut self, sandboxes: &Sandboxes, paths: &BTreeSet<String>) {
        let Some(at) = self.settings.listen else { return };
        let mut openings = Vec::new();
        for path in paths.iter().cloned() {
            let Some(networks) = sandboxes.get(&path) else {
                self.release(&path, at).await;
                self.status_tx.send_if_modified(|statuses| statuses.remove(&path).is_some());
                continue;
            };
            match self.update(&path, networks, at) {
                Ok(None) => self.update_guard(&path).await,
                Ok(Some(pending)) => {
                    let saved = self.saved.remove(&fd_store_name(pending.namespace.id()));
                    openings.push(pending.open(at, saved, self.store.arrivals.sockets(&path)));
                }
                Err(error) => {
                    self.release(&path, at).await;
                    self.publish_status(path, Err(describe_error(at, &error)));
                }
            }
        }
        let mut openings = stream::iter(openings).buffer_unordered(MAX_CONCURRENT_OPENS);
        while let Some((pending, opened)) = openings.next().await {
            let path = pending.path.clone();
            match opened.map(|opened| self.start(pending, opened, at)) {
                Ok(()) => self.update_guard(&path).await,
                Err(error) => self.publish_status(path, Err(describe_error(at, &error))),
            }
        }
    }

    /// Redirects the queries of Podman containers that are also on Podman's own networks.
    pub(super) async fn update_podman_redirects(&mut self) {
        let Some(at) = self.settings.listen else { return };
        for (path, resolvers) in self.store.podman_resolvers() {
            if let Some(server) = self.running.get_mut(&path) {
                REDIRECT_PODMAN.check_for(&path, server.redirect_podman(at, resolvers).await);
            }
        }
    }

    /// Blocks or unblocks the sandbox's access to Docker's embedded resolver. Then publishes the status of the sandbox's
    /// DNS server.
    async fn update_guard(&mut self, path: &str) {
        let Some(server) = self.running.get_mut(path) else { return };
        let (guard, risk) = if self.store.policies.limits_names(path) {
            (Guard::Egress, Some("bypass the egress rules"))
        } else if self.store.sees_copy(path) {
            (Guard::Copy, Some("reach a hidden copy while netnode is stopped"))
        } else {
            (Guard::Open, None)
        };
        let status = match server.set_guard(guard).await.err().zip(risk) {
            Some((error, risk)) => {
                Err(format!("DNS queries can {risk}: failed to block Docker's resolver: {error}"))
            }
            None => Ok(()),
        };
        self.publish_status(path.to_owned(), status);
    }

    /// Publishes the status of a sandbox's server, and logs the error if it is new.
    fn publish_status(&self, path: String, status: Result<(), String>) {
        self.status_tx.send_if_modified(|statuses| {
            let is_new = statuses.get(&path) != Some(&status);
            if let Some(why) = status.as_ref().err().filter(|_| is_new) {
                tracing::warn!(sandbox = path, "{why}");
            }
            statuses.insert(path, status);
            is_new
        });
    }

    /// If the sandbox has a working DNS server, updates that server's list of networks and returns `None`. Otherwise,
    /// returns the details needed to start a new server.
    fn update(
        &mut self,
        path: &str,
        networks: &[NetworkId],
        at: SocketAddr,
    ) -> io::Result<Option<PendingServer>> {
        let namespace = self.open_sandboxes.find(path)?;
        if let Some(server) = self.running.get_mut(path) {
            if server.namespace.id() == namespace.id() && server.is_serving(at) {
                SERVE.clear(path);
                server.names.set_networks(networks.to_vec());
                return Ok(None);
            }
            self.stop(path);
        }
        Ok(Some(PendingServer { path: path.to_owned(), networks: networks.to_vec(), namespace }))
    }

    /// Starts the server of a sandbox.
    fn start(&mut self, pending: PendingServer, (sockets, files): OpenedSockets, at: SocketAddr) {
        let PendingServer { path, networks, namespace: netns } = pending;
        let namespace = Arc::clone(&netns);
        // Each sandbox has its own seed, so that they don't all pick the same backend first.
        let order = namespace.id().seed();
        let names =
            SandboxNames::new(&self.store, &self.settings, (path.clone(), networks.clone()), order);
        let names = Arc::new(names);
        let observer =
            SandboxObserver { lookups: Arc::clone(&self.store.lookups), sandbox: path.clone() };
        let client = Client::new(Arc::clone(&names) as _, self.forwarder.clone())
            .with_observer(Arc::new(observer))
            .with_access(self.store.policies.subscribe(&path))
            .with_sandbox(
                socket_opener(netns, self.store.policies.subscribe(&path)),
                sockets.precede_engine(at).then_some(ENGINE_RESOLVER),
            );
        let checked_at = sockets.is_redirect_owned(at).then(Instant::now);
        let DnsSockets { udp, tcp, redirect, rejection } = sockets;
        REDIRECT.clear(&path);
        REDIRECT_NESTED.clear(&path);
        let fallback = if redirect.is_some() { REDIRECT_NESTED } else { REDIRECT };
        fallback.check_for(&path, rejection.map_or(Ok(()), Err));
        let (mut synced, mut local_state) = (self.store.synced(), self.local_state.clone());
        let is_docker =
            local_state.borrow().locals.values().any(|it| it.handed_over && it.netns == path);
        let (deadline, sandbox) = (Instant::now() + SYNC_TIMEOUT, path.clone());
        let _runtime = self.worker.runtime().enter();
        let task = tasks::job("a container's DNS server", async move {
            // Wait for the networks' tables to synchronise before answering. Until then, queries would get SERVFAIL,
            // which some clients don't retry.
            let all = synced.wait_for(|synced| networks.iter().all(|on| synced.contains(on)));
            let _ = timeout_at(deadline, all).await;
            if is_docker {
                // Also wait until the container's load balancing rules are installed. Docker starts the container
                // without waiting for them, and a virtual IP in a DNS answer would be unreachable until then.
                let before = local_state.borrow().settlements;
                let applied = local_state.wait_for(|state| state.has_settled_since(before));
                let _ = timeout_at(deadline, applied).await;
            }
            SERVE.check_for(&sandbox, client.serve(udp, tcp).await);
        });
        let server = Server {
            namespace,
            names,
            task: task.abort_handle(),
            files,
            checked_at,
            guard: None,
            podman_resolvers: None,
        };
        self.running.insert(path, server);
    }

    /// Stops all servers, and keeps their sockets open for the next netnode process.
    pub(super) async fn hand_over(&mut self) {
        let servers = mem::take(&mut self.running).into_values();
        let sockets: SavedSockets = servers
            .map(|mut server| (fd_store_name(server.namespace.id()), mem::take(&mut server.files)))
            .collect();
        if systemd::is_managed() {
            return;
        }
        let settings = Arc::clone(&self.settings);
        let saved = spawn_blocking(move || handover::save(&settings.handover_file, &sockets)).await;
        if let Err(error) = saved.map_err(io::Error::other).flatten() {
            tracing::info!(%error, "container DNS is unavailable until netnode starts again");
        }
    }

    /// Stops the server of a detached sandbox, which may keep running on Docker's networks.
    async fn release(&mut self, path: &str, at: SocketAddr) {
        if let Some(server) = self.running.get_mut(path) {
            RELEASE.check(server.remove_rules(at).await);
        }
        self.stop(path);
        fallbacks::forget(path);
    }

    /// Stops a sandbox's server, and removes its sockets from the service manager's descriptor store.
    fn stop(&mut self, path: &str) {
        if let Some(server) = self.running.remove(path) {
            dns_sockets::remove(&fd_store_name(server.namespace.id()));
        }
    }
}

impl PendingServer {
    async fn open(
        self,
        at: SocketAddr,
        saved: Option<Vec<OwnedFd>>,
        early: Option<Arc<EarlySockets>>,
    ) -> (Self, io::Result<OpenedSockets>) {
        let netns = Arc::clone(&self.namespace);
        let opened = spawn_blocking(move || {
            let saved = early.and_then(|it| it.take()).or(saved);
            open(&netns, at, &fd_store_name(netns.id()), saved)
        });
        (self, opened.await.map_err(io::Error::other).flatten())
    }
}

/// Returns the function that opens sockets for a sandbox's upstream queries. The host blocks port 53 for a sandbox with
/// egress rules, so such a query is sent from the host's namespace instead, provided that the sandbox would have routed
/// it to the host.
pub(super) fn socket_opener(netns: Arc<Namespace>, access: watch::Receiver<Access>) -> OpenSocket {
    Arc::new(move |to, via| {
        let is_restricted = matches!(*access.borrow(), Access::Restricted(_));
        if is_restricted && is_routed_to_host(&netns, to)? {
            return connect_to_resolver(&Namespace::open(HOST)?, to, via == Via::Tcp);
        }
        connect_to_resolver(&netns, to, via == Via::Tcp)
    })
}

/// The name of a sandbox's sockets in the service manager's descriptor store.
pub(super) fn fd_store_name(namespace: NamespaceId) -> String {
    format!("{}{:x}", dns_sockets::PREFIX, namespace.seed())
}

/// Reuses inherited sockets, or opens new sockets and stores them with the service manager.
pub(super) fn open(
    netns: &Namespace,
    at: SocketAddr,
    name: &str,
    saved: Option<Vec<OwnedFd>>,
) -> io::Result<OpenedSockets> {
    let with_copies = |sockets: DnsSockets| {
        let copies = sockets.files().into_iter().map(|file| file.try_clone_to_owned());
        let copies: Vec<OwnedFd> = copies.collect::<io::Result<_>>()?;
        Ok((sockets, copies))
    };
    if let Some(saved) = saved {
        match reuse_dns_sockets(netns, at, saved) {
            Ok(Some(again)) => return with_copies(again),
            Ok(None) => {
                tracing::debug!(name, "closing saved DNS sockets that are no longer needed");
            }
            Err(error) => tracing::warn!(name, %error, "failed to reuse saved DNS sockets"),
        }
    }
    // Make systemd close its copies of the old sockets first. Port 53 stays redirected to those sockets for as long as
    // any copy is open.
    dns_sockets::remove(name);
    let mut tries = REDIRECT_RETRIES;
    let opened = loop {
        match open_dns_sockets(netns, at) {
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy && tries > 0 => {
                tries -= 1;
                thread::sleep(REDIRECT_RETRY_DELAY);
            }
            opened => break opened?,
        }
    };
    dns_sockets::store(name, &opened.files())?;
    with_copies(opened)
}

fn describe_error(at: SocketAddr, error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::AddrInUse | io::ErrorKind::ResourceBusy => format!(
            "DNS is unavailable because another process is listening on {at} in the container; stop that process, or \
             start netnode with a different --dns-listen address"
        ),
        io::ErrorKind::NotFound => {
            "DNS is unavailable because the network namespace no longer exists".to_owned()
        }
        _ => format!("DNS is unavailable: failed to listen on {at} in the container: {error}"),
    }
}
