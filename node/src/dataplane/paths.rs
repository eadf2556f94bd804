//! Tests the overlay paths to other hosts. This module performs the I/O for [`netnode_plan::host::paths`].

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    net::IpAddr,
    sync::Arc,
    time::Duration,
};

use netdb::{AskError, NetDb, NodeId, Request, Requests, ServeError};
use netnode_api::doctor::Cause;
use netnode_kernel::{Freshness, PathSocket, PathSockets, host_nets, peer_at};
use netnode_plan::{
    host::{
        firewall::Opening,
        paths::{self, End, LossTests, Output, Packet, Path, PathParams, Paths, Trouble, Troubles},
    },
    numbers::ring::Time,
    records::NetworkId,
};
use netnode_runtime::tasks::spawn_blocking;
use tokio::{
    sync::{mpsc, oneshot, watch},
    task::{AbortHandle, JoinSet},
    time::{Instant, sleep, sleep_until, timeout},
};

use super::firewall::{self, Senders};
use crate::runtime::{fallbacks::Fallback, tasks};

const OPEN: Fallback =
    Fallback::retried(Cause::Network, "start the tests of the paths to other hosts");

/// The request topic for path tests.
const TOPIC: &str = "paths";
/// Delay before responding to a request, because test packets may still be in flight.
const RESPONSE_DELAY: Duration = Duration::from_millis(100);
/// Delay before retrying a socket that failed to open.
const SOCKET_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Capacity of the channel for received packets. Additional packets are queued in the kernel.
const PACKET_QUEUE_LEN: usize = 256;
/// Maximum number of pending requests in each direction.
const MAX_PENDING_REQUESTS: usize = 64;

/// The time needed to confirm a path fault: a base time plus a time per path, up to a maximum.
const TEST_BASE_TIME: Duration = Duration::from_secs(4);
const TEST_TIME_PER_PATH: Duration = Duration::from_millis(50);
const MAX_TEST_TIME: Duration = Duration::from_secs(10);
/// How long a test waits for the tunnel entries of a host that has just joined a network.
const NEW_PATH_TIMEOUT: Duration = Duration::from_secs(3);

/// Requests tests from the path test task.
#[derive(Clone, Debug)]
pub(crate) struct PathTestClient {
    targets: watch::Receiver<TestTargets>,
    retests: mpsc::Sender<Retest>,
}

/// A request to test all paths again.
struct Retest {
    focus: BTreeSet<Path>,
    /// Dropped once the results have been published.
    done: oneshot::Sender<()>,
}

impl PathTestClient {
    /// Retests all paths, waits for the results, and returns the tested paths. Packet loss is measured on only a few
    /// paths, starting with those in `focus`.
    pub(crate) async fn test_all(mut self, focus: BTreeSet<Path>) -> Vec<Path> {
        let is_complete = |it: &TestTargets| {
            !it.has_pending_paths && focus.iter().all(|path| it.paths_to_test.contains_key(path))
        };
        let _ = timeout(NEW_PATH_TIMEOUT, self.targets.wait_for(is_complete)).await;
        let paths: Vec<Path> = self.targets.borrow().paths_to_test.keys().copied().collect();
        let more =
            TEST_TIME_PER_PATH.saturating_mul(u32::try_from(paths.len()).unwrap_or(u32::MAX));
        let (done, ended) = oneshot::channel();
        if self.retests.send(Retest { focus, done }).await.is_ok() {
            // The test of a host that doesn't respond takes longer, and has no result.
            let _ = timeout((TEST_BASE_TIME + more).min(MAX_TEST_TIME), ended).await;
        }
        paths
    }
}

/// The paths to test, as published by the planning task.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct TestTargets {
    /// The paths to other hosts.
    pub(crate) paths_to_test: Arc<BTreeMap<Path, PathParams>>,
    /// Whether more paths are planned, which the reconciler has not confirmed yet.
    pub(crate) has_pending_paths: bool,
    /// The overlays that this host is on. Peers may send test packets over any of them.
    pub(crate) networks: BTreeSet<NetworkId>,
    /// The traffic that firewalls must accept for plain and for encrypted overlays, in that order.
    pub(crate) openings: [Vec<Opening>; 2],
    /// The source address of this host's tunnels.
    pub(crate) source: Option<IpAddr>,
}

impl TestTargets {
    /// Removes the networks and paths that are not in `current`, because they may not be in the kernel yet.
    pub(crate) fn defer_additions(&mut self, current: &Self) {
        let is_current = |path: &Path| current.paths_to_test.contains_key(path);
        self.has_pending_paths = !self.paths_to_test.keys().all(is_current);
        self.networks.retain(|network| current.networks.contains(network));
        Arc::make_mut(&mut self.paths_to_test).retain(|path, _| is_current(path));
    }
}

/// A path that does not work.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Fault {
    /// The symptoms that the tests detected.
    pub(crate) found: paths::Fault,
    /// Diagnostics for the local end of the path.
    pub(crate) here: End,
    /// The percentage of packets that don't come back, if that is the only fault.
    pub(crate) loss_percent: Option<u16>,
}

/// The fault of each failing overlay path.
pub(crate) type Faults = BTreeMap<Path, Fault>;

/// The result of reading a network's test socket: the network's ID, the test packet, and whether its checksum was
/// valid. `None` in place of the packet means that the socket failed.
type ReceivedPacket = (NetworkId, Option<(Packet, bool)>);

/// Spawns the path test task, which runs until the sender of `targets` is dropped.
pub(crate) async fn start(
    db: &NetDb,
    sockets: Option<PathSockets>,
    targets: watch::Receiver<TestTargets>,
    period: Duration,
) -> Result<(watch::Receiver<Arc<Faults>>, PathTestClient), ServeError> {
    let requests = db.serve(TOPIC).await?;
    let (faults, faults_rx) = watch::channel(Arc::default());
    let (packets, received) = mpsc::channel(PACKET_QUEUE_LEN);
    let (sender, retests) = mpsc::channel(MAX_PENDING_REQUESTS);
    let client = PathTestClient { targets: targets.clone(), retests: sender };
    let tests = PathTester {
        db: db.clone(),
        paths: Paths::new(db.id()).with_period(period),
        losses: LossTests::new(db.id(), period),
        targets,
        faults,
        sockets: sockets.map(Arc::new),
        open: BTreeMap::new(),
        last_open_attempt: Instant::now(),
        no_offload: false,
        retests,
        waiting: Vec::new(),
        packets,
        pending_requests: JoinSet::new(),
        pending_responses: JoinSet::new(),
        started: Instant::now(),
    };
    tasks::restartable(
        "the path tester",
        (tests, requests, received),
        |(it, requests, received)| Box::pin(it.run(requests, received)),
    );
    Ok((faults_rx, client))
}

struct PathTester {
    db: NetDb,
    paths: Paths,
    losses: LossTests,
    targets: watch::Receiver<TestTargets>,
    faults: watch::Sender<Arc<Faults>>,
    /// Opens the test sockets. `None` if this process cannot access the kernel, which disables the tests.
    sockets: Option<Arc<PathSockets>>,
    open: BTreeMap<NetworkId, Socket>,
    /// The time of the last attempt to open missing sockets.
    last_open_attempt: Instant,
    /// Whether checksum offload is disabled on tunnels, because the network card computes wrong checksums.
    no_offload: bool,
    retests: mpsc::Receiver<Retest>,
    /// The callers that wait for the running tests.
    waiting: Vec<oneshot::Sender<()>>,
    packets: mpsc::Sender<ReceivedPacket>,
    pending_requests: JoinSet<(Path, Result<Vec<u8>, AskError>)>,
    pending_responses: JoinSet<(Request, End)>,
    started: Instant,
}

/// An open socket, and the task that receives from it.
struct Socket {
    socket: Arc<PathSocket>,
    receive_task: AbortHandle,
}

impl Drop for Socket {
    fn drop(&mut self) {
        self.receive_task.abort();
    }
}

impl PathTester {
    async fn run(
        &mut self,
        requests: &mut Requests,
        received: &mut mpsc::Receiver<ReceivedPacket>,
    ) {
        loop {
            let due = self.paths.poll_timeout().into_iter().chain(self.losses.poll_timeout()).min();
            let due = due.map(|at| self.started + Duration::from_micros(at.0));
            let retry = self.lacks_socket().then(|| self.last_open_attempt + SOCKET_RETRY_DELAY);
            let next = due.into_iter().chain(retry).min();
            tokio::select! {
                // Handle received packets before timeouts, which would count them as lost.
                biased;
                changed = self.targets.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    self.open_sockets().await;
                }
                Some((network, packet)) = received.recv() => match packet {
                    Some((packet, is_intact)) => {
                        self.losses.handle_packet(packet);
                        self.paths.handle_packet(self.now(), network, packet, is_intact);
                    }
                    // The network's links are being recreated, for example after the host's address changed.
                    None => drop(self.open.remove(&network)),
                },
                Some(retest) = self.retests.recv() => self.retest(retest).await,
                request = requests.next() => match request {
                    Some(request) => self.handle_request(request),
                    None => return,
                },
                Some(Ok((request, end))) = self.pending_responses.join_next() => {
                    let answer = self.paths.answer(request.from(), request.body(), &end);
                    // Answering fails only if the node is stopping.
                    let _ = request.answer(answer).await;
                }
                Some(Ok((path, answer))) = self.pending_requests.join_next() => {
                    let answer = answer.ok();
                    self.paths.handle_answer(self.now(), path, answer.as_deref());
                }
                () = sleep_until(next.unwrap_or_else(Instant::now)), if next.is_some() => {
                    if self.lacks_socket() {
                        self.open_sockets().await;
                    }
                    self.paths.handle_timeout(self.now(), random());
                    for (network, frame) in self.losses.handle_timeout(self.now()) {
                        self.send(network, &frame);
                    }
                }
            }
            self.drain_outputs();
            let retried = self.paths.take_retried();
            self.measure_loss(retried);
            if self.paths.take_changed() | self.losses.take_changed() {
                self.disable_faulty_offload().await;
                self.publish_faults().await;
            }
            if !self.paths.is_testing() && !self.losses.is_measuring(self.now()) {
                self.waiting.clear();
            }
        }
    }

    fn now(&self) -> Time {
        Time(u64::try_from(self.started.elapsed().as_micros()).unwrap_or(u64::MAX))
    }

    fn lacks_socket(&self) -> bool {
        let is_whole = self.open.len() >= self.targets.borrow().networks.len();
        self.sockets.is_some() && !is_whole
    }

    /// Keeps one socket open for each network, and schedules tests for the networks' paths.
    async fn open_sockets(&mut self) {
        let Some(sockets) = self.sockets.clone() else { return };
        let TestTargets { mut paths_to_test, networks, .. } =
            self.targets.borrow_and_update().clone();
        self.open.retain(|network, _| networks.contains(network));
        let missing: Vec<NetworkId> =
            networks.into_iter().filter(|network| !self.open.contains_key(network)).collect();
        let mut no_offload = self.no_offload;
        // Entering a namespace blocks, so this runs on the blocking thread pool.
        let open = move || {
            // The offload setting of existing tunnels survives a restart of netnode.
            no_offload |=
                missing.iter().any(|network| matches!(sockets.has_offload(*network), Ok(false)));
            let open = |network| {
                // Open the socket before disabling checksum offload. If the tunnel is recreated after that, which
                // enables offload again, the socket fails, so the change is noticed.
                let socket = sockets.open(network);
                if no_offload && socket.is_ok() {
                    stop_offload(&sockets, network);
                }
                (network, socket)
            };
            (no_offload, missing.into_iter().map(open).collect::<Vec<_>>())
        };
        let (no_offload, opened) = spawn_blocking(open).await.unwrap_or_default();
        self.no_offload |= no_offload;
        let mut result = Ok(());
        for (network, opened) in opened {
            match opened {
                Ok(socket) => drop(self.open.insert(network, self.spawn_receiver(network, socket))),
                Err(error) => result = Err(error),
            }
        }
        OPEN.check(result);
        self.last_open_attempt = Instant::now();
        Arc::make_mut(&mut paths_to_test)
            .retain(|_, params| self.open.contains_key(&params.network));
        self.paths.handle_paths(self.now(), &paths_to_test);
        self.losses.handle_paths(&paths_to_test);
    }

    async fn retest(&mut self, Retest { focus, done }: Retest) {
        self.open_sockets().await;
        // Describe the known faults again, because the user may have just changed this host's firewall.
        self.publish_faults().await;
        self.paths.test_all(self.now());
        let mut paths: Vec<Path> = self.targets.borrow().paths_to_test.keys().copied().collect();
        paths.sort_by_key(|path| !focus.contains(path));
        self.measure_loss(paths);
        self.waiting.retain(|it| !it.is_closed());
        self.waiting.push(done);
    }

    fn measure_loss(&mut self, paths: impl IntoIterator<Item = Path>) {
        for path in paths {
            let params = self.targets.borrow().paths_to_test.get(&path).copied();
            if let Some(params) = params {
                self.losses.measure(self.now(), path, &params, random());
            }
        }
    }

    fn spawn_receiver(&self, network: NetworkId, socket: PathSocket) -> Socket {
        let socket = Arc::new(socket);
        let handles = (Arc::clone(&socket), self.packets.clone());
        let receive = move |(from, packets): (Arc<PathSocket>, mpsc::Sender<_>)| async move {
            while let Ok(packet) = from.receive().await {
                if packets.send((network, Some(packet))).await.is_err() {
                    return;
                }
            }
            // An error means that the node is stopping.
            let _ = packets.send((network, None)).await;
        };
        let receive_task = tasks::stateless("a path test's receiver", &handles, receive);
        Socket { socket, receive_task: receive_task.abort_handle() }
    }

    fn handle_request(&mut self, request: Request) {
        let (from, now) = (request.from(), self.now());
        let network = Paths::network_asked(request.body());
        if network.is_none_or(|network| !self.open.contains_key(&network)) {
            return;
        }
        let question = self.paths.handle_question(now, from, request.body());
        // Ignoring a request is safe, because the peer infers no fault from a missing response.
        let Some((encrypted, is_missing)) = question else { return };
        if self.pending_responses.len() < MAX_PENDING_REQUESTS {
            let targets = self.targets.borrow().clone();
            self.pending_responses.spawn(async move {
                sleep(RESPONSE_DELAY).await;
                (
                    request,
                    diagnose_local_end(targets, Path { node: from, encrypted }, is_missing).await,
                )
            });
        }
    }

    fn drain_outputs(&mut self) {
        while let Some(output) = self.paths.poll_output() {
            match output {
                Output::Send(network, frame) => self.send(network, &frame),
                Output::Ask(path, question) => self.send_request(path, question),
            }
        }
    }

    fn send(&self, network: NetworkId, frame: &paths::Frame) {
        if let Some(Socket { socket, .. }) = self.open.get(&network)
            && let Err(error) = socket.send(frame)
        {
            tracing::debug!(%network, "failed to send a test packet: {error}");
        }
    }

    fn send_request(&mut self, path: Path, question: Vec<u8>) {
        let db = self.db.clone();
        let ask = async move |node: NodeId| db.ask(node, TOPIC, question).await;
        if self.pending_requests.len() < MAX_PENDING_REQUESTS {
            self.pending_requests.spawn(async move { (path, ask(path.node).await) });
        }
    }

    /// Disables checksum offload if outgoing packets arrive corrupted, and repeats the tests.
    async fn disable_faulty_offload(&mut self) {
        let is_damaged = |fault: &paths::Fault| fault.troubles.to == Some(Trouble::Damaged);
        let Some(sockets) = self.sockets.clone().filter(|_| !self.no_offload) else { return };
        if !self.paths.faults().any(|(_, fault)| is_damaged(fault)) {
            return;
        }
        tracing::warn!(
            "this host's network card produces invalid checksums for tunnel traffic; disabling checksum offload on \
             the tunnels"
        );
        self.no_offload = true;
        let networks: Vec<NetworkId> = self.open.keys().copied().collect();
        let all = move || networks.into_iter().for_each(|network| stop_offload(&sockets, network));
        // An error means that the closure panicked.
        let _ = spawn_blocking(all).await;
        self.paths.handle_mended(self.now());
    }

    async fn publish_faults(&self) {
        let found: Vec<_> =
            self.paths.faults().map(|(path, found)| (path, found.clone())).collect();
        let kind = |path: Path, found: &paths::Fault| {
            (path.encrypted, found.troubles.from == Some(Trouble::Silent))
        };
        // Paths with the same symptom have the same local diagnostics, so compute them once.
        let (mut ends, mut faults) = (BTreeMap::new(), Faults::new());
        for (path, found) in found {
            let kind = kind(path, &found);
            if let Entry::Vacant(entry) = ends.entry(kind) {
                let targets = self.targets.borrow().clone();
                entry.insert(diagnose_local_end(targets, path, kind.1).await);
            }
            let here = ends.get(&kind).cloned().unwrap_or_default();
            faults.insert(path, Fault { found, here, loss_percent: None });
        }
        for (path, percent) in self.losses.losses() {
            let found = paths::Fault { troubles: Troubles::default(), there: End::default() };
            let fault = Fault { found, here: End::default(), loss_percent: Some(*percent) };
            faults.entry(*path).or_insert(fault);
        }
        self.faults.send_replace(Arc::new(faults));
    }
}

fn stop_offload(sockets: &PathSockets, network: NetworkId) {
    if let Err(error) = sockets.stop_offload(network) {
        tracing::warn!(%network, "failed to disable checksum offload on the network's tunnels: {error}");
    }
}

/// Collects diagnostics for the local end of a path. If inbound packets are missing, looks for a firewall
/// that drops them.
async fn diagnose_local_end(targets: TestTargets, path: Path, is_missing: bool) -> End {
    let TestTargets { openings: [plain, sealed], paths_to_test, source, .. } = targets;
    let openings = if path.encrypted { sealed } else { plain };
    let sender = paths_to_test.get(&path).map(|params| params.tunnel).filter(|_| is_missing);
    let look = move || {
        let sender = Senders::Members(sender.and_then(peer_at).into_iter().collect());
        let closed = firewall::closed(&sender, &openings, Freshness::Recent).unwrap_or_default();
        let barriers =
            closed.iter().find_map(|(_, dropper)| dropper.barrier()).into_iter().collect();
        let port = openings.iter().find_map(|opening| match opening {
            Opening::Udp(port) => Some(*port),
            Opening::Tcp(_) | Opening::Esp => None,
        });
        let mut addresses = host_nets().map_or_default(|nets| nets.addresses).into_iter();
        let link = addresses.find(|(_, net)| Some(net.addr()) == source).map(|(link, _)| link);
        End { barriers, is_guess: false, port, link }
    };
    spawn_blocking(look).await.unwrap_or_default()
}

/// Returns a random number, or zero if `getrandom` fails, in which case the node cannot work anyway.
fn random() -> u64 {
    getrandom::u64().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    const PATH: Path = Path { node: NodeId([2; 16]), encrypted: false };

    /// Requests a test while the only path is deferred for `delay`, and returns the tested paths.
    async fn test_deferred_path(delay: Duration) -> Vec<Path> {
        let (network, tunnel) = (NetworkId([1; 16]), [192, 0, 2, 2].into());
        let params = PathParams { network, tunnel, mtu: 1450, overhead: 50 };
        let paths_to_test = Arc::new([(PATH, params)].into());
        let planned = TestTargets { paths_to_test, ..TestTargets::default() };
        let mut deferred = planned.clone();
        deferred.defer_additions(&TestTargets::default());
        let (sender, targets) = watch::channel(deferred);
        let client = PathTestClient { targets, retests: mpsc::channel(1).0 };
        let reconcile = async {
            sleep(delay).await;
            sender.send_replace(planned);
        };
        tokio::join!(client.test_all(BTreeSet::new()), reconcile).0
    }

    #[tokio::test(start_paused = true)]
    async fn a_requested_test_waits_for_a_new_tunnel_until_the_timeout() {
        assert_eq!(test_deferred_path(NEW_PATH_TIMEOUT / 2).await, [PATH]);
        assert_eq!(test_deferred_path(NEW_PATH_TIMEOUT * 2).await, []);
    }
}
