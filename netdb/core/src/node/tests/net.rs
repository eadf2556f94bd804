//! A test harness that runs a few nodes in virtual time, with simulated disks, one-millisecond links and partitions.

use alloc::{
    boxed::Box,
    collections::{BTreeMap, BTreeSet, VecDeque},
    format,
    string::String,
    sync::Arc,
    vec::Vec,
};
use core::{net::SocketAddr, ops::Range, time::Duration};

use netdb_gossip_core::{
    identity::{ClusterId, Identity, Name, NodeId},
    packet::LAST_VERSION,
    time::{Now, Time, Wall},
};

use chacha20::ChaCha8Rng;
use proptest::test_runner::Config as ProptestConfig;
use rand::SeedableRng;

use crate::{
    config::Config,
    entry::{Dot, Entry, Lifetime},
    node::*,
    records,
    view::Filter,
    wire::Unpacked,
};

pub(super) const DELAY: Duration = Duration::from_millis(1);
const EPOCH: u64 = 1_700_000_000_000_000;

/// Packets to this address reach all hosts.
pub(super) const EVERYBODY: SocketAddr =
    SocketAddr::new(core::net::IpAddr::V4(core::net::Ipv4Addr::new(10, 0, 0, 255)), 7946);

/// A protocol version that exists only in tests. Its formats are those of the last real version.
pub(super) const NEXT_VERSION: u8 = LAST_VERSION + 1;

/// How a cluster began.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Origin {
    /// The cluster has always signed its rows.
    Signed,
    /// The founder started from a disk with unsigned rows.
    Migrated,
}

pub(super) const ORIGINS: [Origin; 2] = [Origin::Signed, Origin::Migrated];

#[derive(Clone)]
enum Arrival {
    Packet { from: SocketAddr, bytes: Vec<u8> },
    Stream { from: NodeId, message: Vec<u8> },
}

pub(super) struct Host {
    pub(super) identity: Identity,
    pub(super) addr: SocketAddr,
    pub(super) name: Name,
    pub(super) disk: BTreeMap<Vec<u8>, Vec<u8>>,
    pub(super) node: Option<Node>,
    pub(super) events: Vec<NodeEvent>,
    /// The incoming requests and the responses that the node has output.
    pub(super) told: Vec<Output>,
    /// The peers whose streams this host's node has closed.
    pub(super) disconnected: BTreeSet<NodeId>,
    /// The offset of this host's wall clock from the true time, in microseconds.
    pub(super) skew: i64,
    /// The highest protocol version that this host's simulated release supports.
    pub(super) speaks: u8,
}

impl Host {
    /// A host whose node has not started.
    pub(super) fn new(
        identity: Identity,
        addr: SocketAddr,
        name: Name,
        disk: BTreeMap<Vec<u8>, Vec<u8>>,
    ) -> Self {
        let (events, told) = (Vec::new(), Vec::new());
        let (disconnected, speaks) = (BTreeSet::new(), LAST_VERSION);
        Self { identity, addr, name, disk, node: None, events, told, disconnected, skew: 0, speaks }
    }

    /// Stops the node, and turns its disk into one that protocol version 1 would have written: it has no signatures, no
    /// signing record and no version row. The cluster's origin must be [`Origin::Signed`], whose writers are unmarked.
    pub(super) fn write_old_disk(&mut self) {
        self.node = None;
        let table = records::PROTOCOL.as_bytes();
        self.disk.retain(|key, _| {
            !matches!(key[0], b's' | b'n' | b'z') && !key.windows(table.len()).any(|it| it == table)
        });
    }
}

pub(super) struct Net {
    pub(super) now: Time,
    pub(super) hosts: Vec<Host>,
    wire: BTreeMap<(Time, u64), (usize, Arrival)>,
    sequence: u64,
    /// The number of packets and stream messages that were sent, and their bytes.
    pub(super) messages_sent: u64,
    pub(super) bytes_sent: u64,
    pub(super) cut: BTreeSet<(usize, usize)>,
    /// How long a packet takes.
    pub(super) packet_delay: Duration,
    /// How long a stream message takes.
    pub(super) stream_delay: Duration,
    /// Hosts that no stream reaches.
    pub(super) no_streams: BTreeSet<usize>,
    /// Hosts that accept no streams, but receive on the streams that they have opened.
    pub(super) firewalled: BTreeSet<usize>,
    /// The `(from, to)` pairs of hosts for which `from` has opened a stream to `to`.
    pub(super) dialled: BTreeSet<(usize, usize)>,
    /// Every address that anything was sent to.
    pub(super) contacted: BTreeSet<SocketAddr>,
    pub(super) config: Config,
    /// The random seed for the nodes that are started next.
    pub(super) seed: u64,
    origin: Origin,
}

pub(super) fn entropy(seed: u64) -> ChaCha8Rng {
    ChaCha8Rng::seed_from_u64(seed)
}

/// The proptest settings for whole-cluster tests. Each case is slow, so only a fifth of the usual number is run.
pub(super) fn lives() -> ProptestConfig {
    let usual = ProptestConfig::default();
    ProptestConfig { cases: usual.cases / 5, ..usual }
}

pub(super) fn name(text: &str) -> Name {
    Name::new(text).unwrap()
}

impl Net {
    /// `count` nodes that joined through the first one and know each other.
    pub(super) fn new(count: usize) -> Self {
        Self::with(count, |_| {})
    }

    /// Like `new`, with changed settings.
    pub(super) fn with(count: usize, settings: impl FnOnce(&mut Config)) -> Self {
        Self::of(Origin::Signed, count, settings)
    }

    /// Like `with`, for a cluster of either origin.
    pub(super) fn of(origin: Origin, count: usize, settings: impl FnOnce(&mut Config)) -> Self {
        let mut net = Self {
            origin,
            now: Time(1_000_000),
            hosts: Vec::new(),
            wire: BTreeMap::new(),
            sequence: 0,
            messages_sent: 0,
            bytes_sent: 0,
            cut: BTreeSet::new(),
            packet_delay: DELAY,
            stream_delay: DELAY * 3,
            no_streams: BTreeSet::new(),
            firewalled: BTreeSet::new(),
            dialled: BTreeSet::new(),
            contacted: BTreeSet::new(),
            config: Config::lan(),
            seed: 0,
        };
        settings(&mut net.config);
        for index in 0..count {
            net.add(index);
            net.run(Duration::from_millis(200));
        }
        net.until(Duration::from_secs(10), |net| {
            (0..count).all(|i| net.node(i).peers(&name(CLUSTER_NETWORK)).len() == count)
        });
        net
    }

    pub(super) fn now(&self) -> Now {
        Now { mono: self.now, wall: Wall(EPOCH + self.now.0) }
    }

    /// The clocks of one host.
    pub(super) fn clocks(&self, index: usize) -> Now {
        let Now { mono, wall } = self.now();
        Now { mono, wall: wall.offset_by(self.hosts[index].skew) }
    }

    pub(super) fn add(&mut self, index: usize) {
        self.add_through(index, 0);
    }

    /// Adds host `index`, which joins through the existing host `member`.
    pub(super) fn add_through(&mut self, index: usize, member: usize) {
        let identity = Identity::generate(&mut entropy(1000 + index as u64));
        let addr = SocketAddr::from(([10, 0, 0, u8::try_from(index).unwrap() + 1], 7946));
        let name = name(&format!("n{index}"));
        let now = self.now();
        let ops = if index == 0 {
            let cluster = ClusterId([7; 16]);
            Node::found(cluster, &mut entropy(1), &identity.public(), &name, now.wall)
        } else {
            let request = Node::join_request(&name, addr, now.wall);
            let there = self.clocks(member);
            let host = self.hosts[member].node.as_mut().unwrap();
            let welcome = host.admit(there, &identity.public(), &request).unwrap();
            self.drain(member);
            Node::adopt(&welcome, now.wall).unwrap().ops
        };
        let disk = ops.into_iter().map(|op| (op.key, op.value.unwrap())).collect();
        self.hosts.push(Host::new(identity, addr, name, disk));
        if index == 0 && self.origin == Origin::Migrated {
            self.hosts[0].write_old_disk();
        }
        self.start(index);
    }

    pub(super) fn start(&mut self, index: usize) {
        self.hosts[index].node = Some(self.boot(index));
        self.drain(index);
    }

    /// Creates a host's node from its disk, without carrying out its first commit.
    pub(super) fn boot(&self, index: usize) -> Node {
        let now = self.clocks(index);
        let host = &self.hosts[index];
        let setup = Setup {
            config: self.config.clone(),
            identity: host.identity.clone(),
            name: host.name.clone(),
            addr: host.addr,
            seed: self.seed + index as u64,
            entropy: Box::new(entropy(99 + index as u64)),
            disk: host.disk.clone().into_iter().collect(),
        };
        let mut node = Node::start(setup, now).unwrap();
        node.versions = Versions::new(host.speaks);
        node.env.gossip.set_last_version(host.speaks);
        node
    }

    /// Restarts every host with a release that supports [`NEXT_VERSION`], and waits until they know that of each other.
    pub(super) fn install_next_release(&mut self) {
        for index in 0..self.hosts.len() {
            self.hosts[index].speaks = NEXT_VERSION;
            self.start(index);
            self.run(Duration::from_secs(2));
        }
        self.until(Duration::from_secs(30), |net| {
            (0..net.hosts.len()).all(|index| net.node(index).versions(net.now()).behind.is_empty())
        });
    }

    pub(super) fn node(&self, index: usize) -> &Node {
        self.hosts[index].node.as_ref().unwrap()
    }

    pub(super) fn id(&self, index: usize) -> NodeId {
        self.hosts[index].identity.node_id()
    }

    /// The winning write of each row in the test's table.
    pub(super) fn dots(&self, index: usize) -> BTreeMap<String, Dot> {
        let filter = Filter { network: Some(name("net")), ..Filter::default() };
        let rows = self.node(index).rows(&filter).into_iter();
        rows.map(|(_, r)| (String::from_utf8(r.entry.row.key.to_vec()).unwrap(), r.entry.dot))
            .collect()
    }

    /// Calls a node and processes its outputs.
    pub(super) fn call<T>(&mut self, index: usize, call: impl FnOnce(&mut Node, Now) -> T) -> T {
        let now = self.clocks(index);
        let result = call(self.hosts[index].node.as_mut().unwrap(), now);
        self.drain(index);
        result
    }

    pub(super) fn drain(&mut self, index: usize) {
        let now = self.clocks(index);
        let host = &mut self.hosts[index];
        let Some(node) = host.node.as_mut() else { return };
        let mut out = VecDeque::new();
        let mut commits = Vec::new();
        loop {
            while let Some(output) = node.poll_output(now) {
                match output {
                    Output::Commit { id, ops } => {
                        for op in ops {
                            match op.value {
                                Some(value) => host.disk.insert(op.key, value),
                                None => host.disk.remove(&op.key),
                            };
                        }
                        commits.push(id);
                    }
                    Output::Event(event) => host.events.push(event),
                    Output::Request { .. } | Output::Response { .. } => host.told.push(output),
                    Output::Disconnect { peer } => drop(host.disconnected.insert(peer)),
                    other => out.push_back(other),
                }
            }
            let Some(id) = commits.pop() else { break };
            node.handle_committed(now, id);
        }
        let (from, id) = (host.addr, host.identity.node_id());
        for output in out {
            let (to, delay, arrival) = match output {
                Output::Packet { to, bytes } => {
                    (to, self.packet_delay, Arrival::Packet { from, bytes })
                }
                Output::Stream { addr, message, .. } => {
                    (addr, self.stream_delay, Arrival::Stream { from: id, message })
                }
                _ => continue,
            };
            self.contacted.insert(to);
            let (Arrival::Packet { bytes, .. } | Arrival::Stream { message: bytes, .. }) = &arrival;
            self.messages_sent += 1;
            self.bytes_sent += bytes.len() as u64;
            for target in 0..self.hosts.len() {
                let is_there =
                    self.hosts[target].addr == to || (to == EVERYBODY && target != index);
                let is_stream = matches!(arrival, Arrival::Stream { .. });
                let is_closed =
                    self.firewalled.contains(&target) && !self.dialled.contains(&(target, index));
                let is_barred = is_stream && (is_closed || self.no_streams.contains(&target));
                if is_there && !is_barred && !self.cut.contains(&(index, target)) {
                    self.dialled.extend(is_stream.then_some((index, target)));
                    self.sequence += 1;
                    let arrival = (target, arrival.clone());
                    self.wire.insert((self.now + delay, self.sequence), arrival);
                }
            }
        }
    }

    /// Advances to the next event, at most until `end`.
    pub(super) fn step(&mut self, end: Time) {
        let timers = self.hosts.iter().map(|h| h.node.as_ref().and_then(Node::poll_timeout));
        let due = timers.flatten().min();
        let arrival = self.wire.first_key_value().map(|((at, _), _)| *at);
        let next = [due, arrival, Some(end)].into_iter().flatten().min().unwrap();
        self.now = self.now.max(next);
        while let Some(entry) = self.wire.first_entry().filter(|e| e.key().0 <= self.now) {
            let (target, arrival) = entry.remove();
            if self.hosts[target].node.is_some() {
                self.call(target, |node, now| match arrival {
                    Arrival::Packet { from, mut bytes } => {
                        node.handle_packet(now, from, &mut bytes);
                    }
                    Arrival::Stream { from, message } => node.handle_stream(now, from, &message),
                });
            }
        }
        for index in 0..self.hosts.len() {
            let due = self.hosts[index].node.as_ref().and_then(Node::poll_timeout);
            if due.is_some_and(|at| at <= self.now) {
                self.call(index, Node::handle_timeout);
            }
        }
    }

    pub(super) fn run(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            self.step(end);
        }
    }

    /// Runs until a condition holds; returns how long that took.
    pub(super) fn until(&mut self, limit: Duration, holds: impl Fn(&Self) -> bool) -> Duration {
        let start = self.now;
        while !holds(self) {
            assert!(self.now < start + limit, "not within {limit:?}");
            self.step(start + limit);
        }
        self.now.since(start)
    }

    pub(super) fn write(
        &mut self,
        index: usize,
        lifetime: Lifetime,
        key: &str,
        operation: Operation,
        value: &[u8],
    ) -> Result<Receipt, WriteError> {
        let write = Write {
            network: name("net"),
            table: name("t"),
            lifetime,
            key: key.as_bytes().to_vec(),
            operation,
            value: value.into(),
        };
        self.call(index, |node, now| node.write(now, &write))
    }

    /// Writes one row of 100 bytes for each of these numbers, and sends them in bulk.
    pub(super) fn write_in_bulk(&mut self, index: usize, lifetime: Lifetime, numbers: Range<u32>) {
        self.call(index, |node, now| {
            for number in numbers {
                let write = Write {
                    network: name("net"),
                    table: name("t"),
                    lifetime,
                    key: format!("row-{number:012}").into_bytes(),
                    operation: Operation::Upsert,
                    value: [1; 100].into(),
                };
                node.write(now, &write).unwrap();
            }
            node.send_in_bulk(now, &name("net"));
        });
    }

    pub(super) fn values(&self, index: usize) -> Vec<(Vec<u8>, Vec<u8>)> {
        let filter = Filter { network: Some(name("net")), ..Filter::default() };
        let rows = self.node(index).rows(&filter).into_iter();
        rows.map(|(_, row)| (row.entry.row.key.to_vec(), row.entry.value.clone().unwrap().to_vec()))
            .collect()
    }

    /// The rows of another node that a node holds.
    pub(super) fn owned(&self, index: usize, owner: usize) -> Vec<Arc<Entry>> {
        let network = self.node(index).store.get(&name("net")).unwrap();
        network.replica.owned_by(self.id(owner)).cloned().collect()
    }

    /// Delivers rows to node `index`, as if a peer with outdated state had sent them.
    pub(super) fn tell(&mut self, index: usize, rows: &[Arc<Entry>]) {
        self.call(index, |node, now| {
            let network = node.store.get_mut(&name("net")).unwrap();
            let (name, digest) = (Arc::clone(&network.name), network.replica.digest_mut());
            for entry in rows {
                digest.revive(&entry.dot.writer);
            }
            let unpacked = |entry| Unpacked { entry, age: Duration::ZERO };
            let from = rows[0].dot.writer.node;
            node.handle_rows(now, from, &name, rows.iter().cloned().map(unpacked).collect());
        });
    }

    pub(super) fn attach_all(&mut self) {
        for index in 0..self.hosts.len() {
            self.call(index, |node, now| node.attach(now, &name("net"))).unwrap();
        }
        let all = self.hosts.len();
        self.until(Duration::from_secs(5), |net| {
            (0..all).all(|i| {
                net.node(i).is_synced(&name("net")) && net.node(i).peers(&name("net")).len() == all
            })
        });
    }

    pub(super) fn agree(&self) -> bool {
        let infos = |host: &Host| {
            let node = host.node.as_ref()?;
            Some(node.networks().into_iter().map(|n| (n.name, n.hash)).collect::<Vec<_>>())
        };
        let mut all = self.hosts.iter().filter_map(infos);
        let first = all.next().unwrap();
        all.all(|other| other == first)
    }

    pub(super) fn poll(&mut self, index: usize, watch: WatchId) -> Vec<Event> {
        let node = self.hosts[index].node.as_mut().unwrap();
        core::iter::from_fn(|| node.poll_watch(watch)).collect()
    }
}
