//! Path tests, which check that the overlay tunnels between hosts carry packets in both directions.
//!
//! Tunnels can fail even when gossip works: a firewall drops the packets, the path MTU is too small, or a
//! network card writes bad checksums. Each host therefore sends [packets](Packet) through the tunnel to every
//! host that shares an overlay with it, and that host echoes them. If echoes are missing, the sender asks
//! over gossip which packets arrived, which reveals the failing direction.
//!
//! New paths are tested promptly, in sequence. After that, one path is tested per [`PERIOD`], so the cost per
//! host does not grow with the cluster. Most routine tests are *brief*: they send one small packet.

mod loss;
mod packet;
#[cfg(test)]
mod tests;
mod trouble;

use alloc::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    vec::Vec,
};
use core::{net::IpAddr, time::Duration};

use netdb_core::records;
use netdb_gossip_core::{identity::NodeId, time::Time};
use serde::{Deserialize, Serialize};

pub use loss::LossTests;
pub use packet::{Frame, Packet, SUM_AT, SUM_FROM, mac_of};
pub use trouble::{Advice, Arrived, Cause, End, Remedy, Side, Trouble, Troubles};

use crate::{host::firewall::Barrier, records::NetworkId};

/// The delay between the starts of path tests that are due at the same time, so that they don't all start at once.
const TEST_SPACING: Duration = Duration::from_millis(50);
/// The delay before a new path is first tested, which gives the hosts at both ends time to create their tunnels.
const TUNNEL_SETUP_DELAY: Duration = Duration::from_secs(1);
/// The time to wait for echoes.
const ECHO_TIMEOUT: Duration = Duration::from_millis(200);
/// The number of times that unanswered test packets are sent before the peer is asked which of them arrived.
const MAX_ROUNDS: u32 = 3;
/// The time to wait for the peer to report which test packets it received.
const REPORT_TIMEOUT: Duration = Duration::from_secs(4);
/// The interval between routine tests. Each interval tests one working path and one faulty path.
pub const PERIOD: Duration = Duration::from_secs(10);
/// The number of brief tests of a working path between two tests with all packet sizes.
const BRIEF_TESTS: u32 = 29;
/// The number of other paths that are tested early when a path fails, because they may have the same fault.
const EXPEDITED_PATHS: usize = 4;
/// Maximum number of path tests run by other hosts for which this host remembers the packets that it received.
const MAX_PEER_TESTS: usize = 1024;
/// Rate limit for echoing test packets.
const MAX_ECHOES_PER_SECOND: u32 = 1000;
/// Maximum number of packet sizes that a peer may list when it asks which of its test packets arrived.
const MAX_SIZES: usize = 32;
/// Common underlay MTUs, which are probed to find the largest size that passes.
const COMMON_MTUS: [u16; 16] = [
    8951, 4000, 1492, 1480, 1476, 1460, 1450, 1440, 1430, 1420, 1412, 1400, 1380, 1350, 1300, 1280,
];

/// The route of overlay traffic from this host to one other host. Plain and encrypted overlays count as separate paths.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Path {
    /// The remote node.
    pub node: NodeId,
    /// Whether the tunnels are protected by IPsec.
    pub encrypted: bool,
}

/// The parameters for testing a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PathParams {
    /// An overlay that both hosts are on.
    pub network: NetworkId,
    /// The other host's tunnel address.
    pub tunnel: IpAddr,
    /// The network's MTU in bytes.
    pub mtu: u16,
    /// Bytes that the tunnel adds to an IP packet.
    pub overhead: u16,
}

/// I/O that the caller must perform.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// Send a frame through the tunnels of a network.
    Send(NetworkId, Frame),
    /// Ask the node at the far end of the path which test packets it received, by sending it these bytes. Pass the
    /// response to [`Paths::handle_answer`].
    Ask(Path, Vec<u8>),
}

/// The state of a path that does not work.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fault {
    /// The faults of both directions.
    pub troubles: Troubles,
    /// The remote host's description of its own end of the path: its firewalls, tunnel port and underlay interface.
    pub there: End,
}

/// Asks the peer which packets of a test have arrived.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct ReportRequest {
    network: NetworkId,
    nonce: u64,
    encrypted: bool,
    sizes: Vec<u16>,
}

/// A peer's response that lists which test packets it received. The encoded response continues with an [`End`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Report {
    arrived: Arrived,
    /// Always `None`. The encoding is positional, so the field stays until the protocol version changes.
    barrier: Option<Barrier>,
}

#[derive(Clone, Debug)]
struct PathState {
    params: PathParams,
    /// While a test of this path is running or scheduled, the time of its next step. Otherwise, the time at which the
    /// last test ended.
    due: Time,
    running: Option<RunningTest>,
    /// The number of brief tests that may still run before all packet sizes are tested again.
    brief_tests_left: u32,
    /// The faults found by the last test. They are reported only after a second test confirms them.
    unconfirmed_faults: Troubles,
    fault: Option<Fault>,
}

#[derive(Clone, Debug)]
struct RunningTest {
    nonce: u64,
    sizes: Vec<u16>,
    /// The number of times that the packets have been sent.
    rounds: u32,
    echoes: Arrived,
    report_requested: bool,
    answer: Option<(Arrived, End)>,
}

/// The state machine for one host's path tests.
///
/// After every call that takes `&mut self`, drain [`poll_output`](Self::poll_output), and then use
/// [`poll_timeout`](Self::poll_timeout) to schedule [`handle_timeout`](Self::handle_timeout).
#[derive(Debug)]
pub struct Paths {
    me: NodeId,
    tested: BTreeMap<Path, PathState>,
    due: BTreeSet<(Time, Path)>,
    /// The queues of working and of faulty paths that await a routine test, least recently tested first.
    idle: [BTreeSet<(Time, Path)>; 2],
    /// The time of the next routine tests.
    next_routine_test: Time,
    /// The interval between routine tests.
    period: Duration,
    /// The earliest time at which the next path test may start ahead of its routine schedule.
    next_expedited_test: Time,
    /// The test packets that this host received from other hosts, by sender and test nonce.
    peer_tests: BTreeMap<(NodeId, u64), Arrived>,
    /// The keys of `peer_tests` in insertion order, for eviction.
    peer_test_order: VecDeque<(NodeId, u64)>,
    /// The start of the one-second rate limit window, and the number of echoes sent in it.
    echo_window: (Time, u32),
    outputs: VecDeque<Output>,
    /// Paths that work, but whose last test had to retransmit packets.
    needed_retries: BTreeSet<Path>,
    /// Whether [`Paths::faults`] has changed since the last call of [`Paths::take_changed`].
    changed: bool,
}

impl Paths {
    /// Creates the state machine for the local node `me`, with no paths.
    pub fn new(me: NodeId) -> Self {
        Self {
            me,
            tested: BTreeMap::new(),
            due: BTreeSet::new(),
            idle: Default::default(),
            next_routine_test: Time::default(),
            period: PERIOD,
            next_expedited_test: Time::default(),
            peer_tests: BTreeMap::new(),
            peer_test_order: VecDeque::new(),
            echo_window: (Time::default(), 0),
            outputs: VecDeque::new(),
            needed_retries: BTreeSet::new(),
            changed: false,
        }
    }

    /// Overrides the interval between routine tests, which defaults to [`PERIOD`].
    #[must_use]
    pub fn with_period(self, period: Duration) -> Self {
        Self { period, ..self }
    }

    /// Returns the next pending output, if any.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// When to call [`handle_timeout`](Self::handle_timeout); `None` if there is nothing to test.
    pub fn poll_timeout(&self) -> Option<Time> {
        let waits = self.idle.iter().any(|idle| !idle.is_empty());
        let due = self.due.first().map(|(due, _)| *due);
        due.into_iter().chain(waits.then_some(self.next_routine_test)).min()
    }

    /// Whether a test is running, or is scheduled ahead of the routine tests.
    pub fn is_testing(&self) -> bool {
        !self.due.is_empty()
    }

    /// Whether [`Self::faults`] has changed since the last call.
    pub fn take_changed(&mut self) -> bool {
        core::mem::take(&mut self.changed)
    }

    /// Takes the paths that work but have lost a test packet since the last call, so that [`LossTests`] can measure
    /// them.
    pub fn take_retried(&mut self) -> BTreeSet<Path> {
        core::mem::take(&mut self.needed_retries)
    }

    /// The paths that don't work.
    pub fn faults(&self) -> impl Iterator<Item = (Path, &Fault)> {
        self.tested.iter().filter_map(|(path, tested)| Some((*path, tested.fault.as_ref()?)))
    }

    /// Replaces the set of paths to test.
    pub fn handle_paths(&mut self, now: Time, paths: &BTreeMap<Path, PathParams>) {
        let gone: Vec<Path> =
            self.tested.keys().filter(|path| !paths.contains_key(path)).copied().collect();
        for path in gone {
            if let Some(tested) = self.tested.remove(&path) {
                self.unschedule(&(tested.due, path));
                self.needed_retries.remove(&path);
                self.changed |= tested.fault.is_some();
            }
        }
        // Schedule the tests starting with the next node ID after this host's, so that not all hosts test the same host
        // simultaneously.
        let me = Path { node: self.me, encrypted: false };
        for (path, params) in paths.range(me..).chain(paths.range(..me)) {
            match self.tested.get_mut(path) {
                Some(tested) if tested.params == *params => continue,
                Some(tested) => (tested.params, tested.running) = (*params, None),
                None => {
                    let tested = PathState {
                        params: *params,
                        due: now,
                        running: None,
                        brief_tests_left: 0,
                        unconfirmed_faults: Troubles::default(),
                        fault: None,
                    };
                    self.tested.insert(*path, tested);
                }
            }
            // Delay the first test, because the peer may learn about this host and create its tunnel slightly later.
            self.test_soon(now + TUNNEL_SETUP_DELAY, *path);
        }
    }

    /// Tests all paths again, starting with the faulty paths.
    pub fn test_all(&mut self, now: Time) {
        let mut all: Vec<Path> = self.tested.keys().copied().collect();
        all.sort_by_key(|path| self.tested.get(path).is_none_or(|tested| tested.fault.is_none()));
        for path in all {
            self.test_soon(now, path);
        }
    }

    /// Clears the faults that report bad checksums on outbound packets, and retests those paths. Call this after a fix
    /// for the checksums has been applied on this host.
    pub fn handle_mended(&mut self, now: Time) {
        let is_damaged = |fault: &Fault| fault.troubles.to == Some(Trouble::Damaged);
        let damaged: Vec<Path> =
            self.faults().filter(|(_, f)| is_damaged(f)).map(|(p, _)| p).collect();
        for path in damaged {
            if let Some(tested) = self.tested.get_mut(&path) {
                (tested.fault, tested.unconfirmed_faults) = (None, Troubles::default());
            }
            self.test_soon(now, path);
        }
    }

    /// Advances the path tests that are due. `random` seeds the nonces of test packets, and must be unpredictable so
    /// that containers can't forge echoes.
    pub fn handle_timeout(&mut self, now: Time, random: u64) {
        if self.next_routine_test <= now {
            self.next_routine_test = now + self.period;
            let next = self.idle.iter().filter_map(|idle| idle.first()).map(|(_, path)| *path);
            next.collect::<Vec<_>>().into_iter().for_each(|path| self.schedule_step(path, now));
        }
        let due: Vec<Path> =
            self.due.iter().take_while(|(due, _)| *due <= now).map(|(_, path)| *path).collect();
        for (count, path) in (0_u64..).zip(due) {
            let nonce = random.wrapping_add(count.wrapping_mul(0x9e37_79b9_7f4a_7c15));
            self.advance_test(now, path, nonce);
        }
    }

    fn advance_test(&mut self, now: Time, path: Path, nonce: u64) {
        let Some(tested) = self.tested.get_mut(&path) else { return };
        let params = tested.params;
        let sizes = tested.next_packet_sizes();
        let running = tested.running.get_or_insert_with(|| RunningTest {
            nonce,
            sizes: Vec::new(),
            rounds: 0,
            echoes: Arrived::default(),
            report_requested: false,
            answer: None,
        });
        if running.rounds < MAX_ROUNDS {
            running.rounds += 1;
            running.sizes = sizes;
            let (nonce, sizes) = (running.nonce, running.sizes.clone());
            self.send_packets(params.network, path.node, nonce, &sizes, false);
            self.schedule_step(path, now + ECHO_TIMEOUT);
        } else if !running.report_requested {
            running.report_requested = true;
            let (nonce, sizes) = (running.nonce, running.sizes.clone());
            let question =
                ReportRequest { network: params.network, nonce, encrypted: path.encrypted, sizes };
            self.outputs.push_back(Output::Ask(path, records::encode(&question)));
            self.schedule_step(path, now + REPORT_TIMEOUT);
        } else {
            let found = running.answer.take().map(|(arrived, there)| {
                let judge = |arrived| Trouble::diagnose(&running.sizes, arrived, params.overhead);
                let troubles = Troubles { from: judge(&running.echoes), to: judge(&arrived) };
                Fault { troubles, there }
            });
            self.finish_test(now, path, found);
        }
    }

    /// Finishes a test. `found` is `None` if the test was inconclusive, because the peer is down or runs a
    /// release that doesn't echo packets.
    fn finish_test(&mut self, now: Time, path: Path, found: Option<Fault>) {
        let Some(tested) = self.tested.get_mut(&path) else { return };
        tested.running = None;
        let Some(found) = found else { return self.set_idle(now, path) };
        let had = tested.fault.as_ref().map_or_default(|fault| fault.troubles);
        if found.troubles.is_none() {
            tested.unconfirmed_faults = Troubles::default();
            self.changed |= tested.fault.take().is_some();
            return self.set_idle(now, path);
        }
        // Require a second test to confirm, because packets are also lost by chance or on an overloaded host.
        let is_certain = found.troubles.are_same_kind(had)
            || found.troubles.are_same_kind(tested.unconfirmed_faults);
        tested.unconfirmed_faults = found.troubles;
        if !is_certain {
            return self.test_soon(now, path);
        }
        let is_new = !found.troubles.are_same_kind(had);
        if tested.fault.as_ref() != Some(&found) {
            tested.fault = Some(found);
            self.changed = true;
        }
        self.set_idle(now, path);
        if is_new {
            self.expedite_others(now);
        }
    }

    /// After a path has failed, tests a few working paths ahead of schedule, because they may have the same fault.
    fn expedite_others(&mut self, now: Time) {
        let [working, _] = &self.idle;
        for (_, path) in working.iter().take(EXPEDITED_PATHS).copied().collect::<Vec<_>>() {
            self.test_soon(now, path);
        }
    }

    fn test_soon(&mut self, now: Time, path: Path) {
        let Some(tested) = self.tested.get_mut(&path) else { return };
        // Replace a brief test that is running, because it can't find every fault.
        tested.running.take_if(|running| running.sizes.len() == 1);
        if tested.running.is_some() {
            return;
        }
        tested.brief_tests_left = 0;
        let at = self.next_expedited_test.max(now);
        self.next_expedited_test = at + TEST_SPACING;
        self.schedule_step(path, at);
    }

    fn schedule_step(&mut self, path: Path, at: Time) {
        let Some(tested) = self.tested.get_mut(&path) else { return };
        let before = core::mem::replace(&mut tested.due, at);
        self.unschedule(&(before, path));
        self.due.insert((at, path));
    }

    /// Queues a path for its next routine test.
    fn set_idle(&mut self, now: Time, path: Path) {
        let Some(tested) = self.tested.get_mut(&path) else { return };
        let before = core::mem::replace(&mut tested.due, now);
        let [working, others] = &mut self.idle;
        let idle = if tested.fault.is_none() { working } else { others };
        idle.insert((now, path));
        self.due.remove(&(before, path));
    }

    fn unschedule(&mut self, at: &(Time, Path)) {
        self.due.remove(at);
        for idle in &mut self.idle {
            idle.remove(at);
        }
    }

    fn send_packets(
        &mut self,
        network: NetworkId,
        to: NodeId,
        nonce: u64,
        sizes: &[u16],
        is_back: bool,
    ) {
        for size in sizes {
            let packet = Packet { is_back, from: self.me, nonce, size: *size };
            self.outputs.push_back(Output::Send(network, packet.encode(to)));
        }
    }

    /// Handles a test packet or echo received through a network's tunnel. `is_intact` is whether its checksum
    /// was valid.
    pub fn handle_packet(
        &mut self,
        now: Time,
        network: NetworkId,
        packet: Packet,
        is_intact: bool,
    ) {
        let Packet { is_back, from, nonce, size } = packet;
        if is_back {
            self.handle_echo(now, packet, is_intact);
            return;
        }
        // Ignore test packets from unknown senders, because containers on the network could forge test packets with any
        // sender ID.
        if !self.is_peer(from) {
            return;
        }
        let arrived = self.peer_test_arrivals(from, nonce);
        arrived.record_packet(size, is_intact);
        if now.since(self.echo_window.0) >= Duration::from_secs(1) {
            self.echo_window = (now, 0);
        }
        if is_intact && self.echo_window.1 < MAX_ECHOES_PER_SECOND {
            self.echo_window.1 += 1;
            self.send_packets(network, from, nonce, &[size], true);
        }
    }

    fn is_peer(&self, node: NodeId) -> bool {
        [false, true]
            .iter()
            .any(|encrypted| self.tested.contains_key(&Path { node, encrypted: *encrypted }))
    }

    fn handle_echo(&mut self, now: Time, packet: Packet, is_intact: bool) {
        let paths = [false, true].map(|encrypted| Path { node: packet.from, encrypted });
        for path in paths {
            let Some(tested) = self.tested.get_mut(&path) else { continue };
            let Some(running) = tested.running.as_mut().filter(|r| r.nonce == packet.nonce) else {
                continue;
            };
            running.echoes.record_packet(packet.size, is_intact);
            // If every test packet was echoed, the path works, unless the peer has already been asked which packets it
            // received. After that request, the peer also echoes packets that it never received.
            let is_whole = running.sizes.iter().all(|size| running.echoes.intact.contains(size));
            if is_whole && !running.report_requested {
                self.needed_retries.extend((running.rounds > 1).then_some(path));
                let fault = Fault { troubles: Troubles::default(), there: End::default() };
                self.finish_test(now, path, Some(fault));
            }
        }
    }

    /// Returns the arrival record for a peer's test, creating it if necessary.
    fn peer_test_arrivals(&mut self, from: NodeId, nonce: u64) -> &mut Arrived {
        let test = (from, nonce);
        if !self.peer_tests.contains_key(&test) {
            self.peer_test_order.push_back(test);
            if self.peer_test_order.len() > MAX_PEER_TESTS
                && let Some(oldest) = self.peer_test_order.pop_front()
            {
                self.peer_tests.remove(&oldest);
            }
        }
        self.peer_tests.entry(test).or_default()
    }

    /// Decodes a peer's request to report which test packets arrived, and returns the network that the peer tested.
    /// This host can respond only if it has a tunnel on that network.
    pub fn network_asked(question: &[u8]) -> Option<NetworkId> {
        records::decode::<ReportRequest>(question).ok().map(|question| question.network)
    }

    /// Handles a peer's report request. Sends an echo for every packet of the peer's test, including lost packets, so
    /// that the peer can test the return direction separately.
    ///
    /// Returns whether the path is encrypted, and whether any packet is missing. If a packet is missing, the response
    /// should identify the local firewall that blocks it.
    pub fn handle_question(
        &mut self,
        now: Time,
        from: NodeId,
        question: &[u8],
    ) -> Option<(bool, bool)> {
        let question: ReportRequest = records::decode(question).ok()?;
        let path = Path { node: from, encrypted: question.encrypted };
        let mtu = self.tested.get(&path)?.params.mtu;
        if question.sizes.len() > MAX_SIZES {
            return None;
        }
        let mut sizes = question.sizes.clone();
        sizes.retain(|size| *size <= mtu);
        self.send_packets(question.network, from, question.nonce, &sizes, true);
        let arrived = self.peer_test_arrivals(from, question.nonce);
        let is_missing = question.sizes.iter().any(|size| !arrived.intact.contains(size));
        // A peer asks for a report only when it suspects a fault, so test the path from this host too.
        let is_news =
            |tested: &PathState| tested.fault.is_none() && tested.unconfirmed_faults.is_none();
        if self.tested.get(&path).is_some_and(is_news) {
            self.test_soon(now, path);
        }
        Some((question.encrypted, is_missing))
    }

    /// Builds the response that tells a peer which of its test packets arrived. Call this a short time after the
    /// request, because test packets may still be in flight.
    pub fn answer(&mut self, from: NodeId, question: &[u8], end: &End) -> Vec<u8> {
        let Ok(question) = records::decode::<ReportRequest>(question) else { return Vec::new() };
        let arrived = self.peer_test_arrivals(from, question.nonce).clone();
        records::encode_with(&Report { arrived, barrier: None }, end)
    }

    /// Handles a peer's report of which test packets it received. `answer` is `None` if the peer didn't respond.
    pub fn handle_answer(&mut self, now: Time, path: Path, answer: Option<&[u8]>) {
        let answer = answer.and_then(|bytes| records::decode_with::<Report, End>(bytes).ok());
        let answer = answer.and_then(|(report, end)| Some((report.arrived, end?)));
        let Some(tested) = self.tested.get_mut(&path) else { return };
        let Some(running) = tested.running.as_mut().filter(|running| running.report_requested)
        else {
            return;
        };
        running.answer =
            answer.filter(|(arrived, end)| arrived.intact.len() <= MAX_SIZES && end.is_sound());
        if running.answer.is_some() {
            self.schedule_step(path, now + ECHO_TIMEOUT);
        } else {
            self.finish_test(now, path, None);
        }
    }
}

impl Arrived {
    fn record_packet(&mut self, size: u16, is_intact: bool) {
        if !is_intact {
            self.damaged = true;
        } else if self.intact.len() < MAX_SIZES {
            self.intact.insert(size);
        }
    }
}

impl PathState {
    /// Chooses the packet sizes for the next round. A brief test becomes a full test if its packet is lost.
    ///
    /// A full test has two small packets, one of them without checksum offload, and one of the full MTU.
    /// Intermediate sizes are added if large packets were lost.
    fn next_packet_sizes(&mut self) -> Vec<u16> {
        let is_working = self.fault.is_none() && self.unconfirmed_faults.is_none();
        if is_working && self.running.is_none() && self.brief_tests_left > 0 {
            self.brief_tests_left -= 1;
            return [packet::MIN_SIZE + 1].into();
        }
        self.brief_tests_left = BRIEF_TESTS;
        let PathParams { mtu, overhead, .. } = self.params;
        let had = self.fault.as_ref().is_some_and(|fault| fault.troubles.has_mtu_fault());
        let between = COMMON_MTUS.iter().filter(|_| had || self.unconfirmed_faults.has_mtu_fault());
        let between = between.map(|size| size.saturating_sub(overhead));
        let between = between.filter(|size| (packet::MIN_SIZE + 2..mtu).contains(size));
        [packet::MIN_SIZE, packet::MIN_SIZE + 1, mtu].into_iter().chain(between).collect()
    }
}
