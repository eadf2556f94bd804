//! Hundreds of generated hosts in one task, which share one replica.
//!
//! Each host has its own keys, sockets and gossip core, so membership and failure detection are real. Packets between
//! generated hosts stay in memory. A host stores only the rows that it signs. It passes the daemon's table messages to the
//! *hub*, a complete node with all rows, and sends the hub's responses back under its own name.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    net::{Ipv4Addr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use anyhow::{Context, Result};
use netdb_core::{
    config::Config,
    entry::{Entry, RowKey},
    node::{CLUSTER_NETWORK, Node, Operation, Output, Setup, Write},
    records::{self, ADMITTED, AdmittedRecord},
    view::Filter,
    wire::{self, BatchBuilder, Message, Push},
};
use netdb_gossip::{Incoming, Limits, Transport};
use netdb_gossip_core::{
    gossip::{self, Gossip, Member, MemberState},
    identity::{ClusterId, Identity, Name, NodeId, PublicIdentity},
    time::{Now, Time, Wall, micros},
    token::Token,
};
use rand::{Rng, rand_core::UnwrapErr, rngs::SysRng};
use tokio::{
    sync::{Mutex, mpsc},
    task::JoinSet,
    time::timeout,
};

/// The addresses of the generated hosts (RFC 2544).
pub(super) const PREFIX: &str = "198.18.0.0/16";
const HUB: SocketAddr = address(60_000);
const TIMER_RESOLUTION: Duration = Duration::from_millis(2);
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);
/// The capacity of the queue from all sockets. Their readers wait while it is full.
const MAX_INPUTS: usize = 1024;

/// The hosts' monotonic time. It slows down while the CPU is short, because hosts with late timers detect no failures.
static CLOCK_US: AtomicU64 = AtomicU64::new(0);
const MAX_TIMER_DELAY: Duration = Duration::from_millis(20);

type Input = (SocketAddr, Incoming);

pub(super) struct Generator {
    hub: Node,
    cluster: ClusterId,
    daemon: Member,
    hosts: BTreeMap<SocketAddr, Host>,
    keys: BTreeMap<NodeId, PublicIdentity>,
    transports: BTreeMap<SocketAddr, Transport>,
    timers: BTreeSet<(Time, SocketAddr)>,
    /// The hosts that may have outputs.
    pending: VecDeque<SocketAddr>,
    inputs: mpsc::Sender<Input>,
    readers: JoinSet<()>,
}

struct Host {
    gossip: Gossip,
    /// A node without peers, which numbers and signs the host's writes.
    writer: Node,
}

pub(super) const fn address(host: u32) -> SocketAddr {
    let first = Ipv4Addr::new(198, 18, 0, 1).to_bits();
    SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::from_bits(first + host)), 7940)
}

impl Generator {
    /// Joins the hub to the daemon's cluster. The generator runs until it is dropped.
    pub(super) async fn join(daemon: SocketAddr, token: &str) -> Result<Arc<Mutex<Self>>> {
        let token: Token = token.parse()?;
        let (identity, name) = (Identity::generate(&mut UnwrapErr(SysRng)), Name::new("hub")?);
        let request = Node::join_request(&name, HUB, now().wall);
        let welcome = netdb_gossip::join(daemon, &token, &identity, request, JOIN_TIMEOUT).await?;
        let mut hub = start_node(&identity, name, HUB, &welcome)?;
        hub.rejoin(now(), &welcome)?;
        let daemon = *hub.gossip().members().next().context("the hub has no peer")?.0;
        let (inputs, mut queue) = mpsc::channel(MAX_INPUTS);
        let (hosts, keys, transports, timers, pending, readers) = Default::default();
        let cluster = token.cluster();
        let mut generator = Self {
            hub,
            cluster,
            daemon,
            hosts,
            keys,
            transports,
            timers,
            pending,
            inputs,
            readers,
        };
        generator.listen(HUB, identity)?;
        let generator = Arc::new(Mutex::new(generator));
        let weak = Arc::downgrade(&generator);
        tokio::spawn(async move {
            let mut last_step = Instant::now();
            while let Some(generator) = weak.upgrade() {
                let mut inputs = Vec::new();
                let is_due =
                    generator.lock().await.timers.first().is_some_and(|it| it.0 <= now().mono);
                if is_due && queue.is_empty() {
                    tokio::task::yield_now().await;
                } else {
                    let _ =
                        timeout(TIMER_RESOLUTION, queue.recv_many(&mut inputs, MAX_INPUTS)).await;
                }
                let elapsed = std::mem::replace(&mut last_step, Instant::now()).elapsed();
                generator.lock().await.step(elapsed, inputs);
            }
        });
        Ok(generator)
    }

    pub(super) fn hub(&mut self) -> &mut Node {
        &mut self.hub
    }

    /// Adds hosts that already know each other, and are attached to `network`.
    pub(super) fn add_hosts(&mut self, count: u32, network: &Name) -> Result<()> {
        let cluster = Name::new(CLUSTER_NETWORK)?;
        let mut writers = Vec::new();
        for host in 0..count {
            let identity = Identity::generate(&mut UnwrapErr(SysRng));
            let name = Name::new(&format!("host{host}"))?;
            let request = Node::join_request(&name, address(host), now().wall);
            let welcome = self.hub.admit_alone(now(), &identity.public(), &request)?;
            let mut writer = start_node(&identity, name, address(host), &welcome)?;
            writer.attach(now(), network)?;
            writer.mark_complete(now(), network)?;
            writer.send_in_bulk(now(), &cluster);
            writers.push((identity, writer));
        }
        self.hub.send_in_bulk(now(), &cluster);
        for entry in
            entries(&self.hub, &Filter { table: Some(Name::new(ADMITTED)?), ..Filter::default() })
        {
            let record: AdmittedRecord = records::decode(entry.value())?;
            self.keys.insert(record.identity.node_id(), record.identity);
        }
        for (identity, writer) in &writers {
            let mut rows = entries(writer, &Filter::default());
            rows.retain(|entry| entry.dot.writer.node == identity.node_id());
            let mut received = writer.received(&cluster);
            received.retain(|(writer, _)| writer.node == identity.node_id());
            self.hub.learn(now(), &[*writer.gossip().me()], &cluster, &rows, &received);
        }
        for (identity, writer) in writers {
            let member = *writer.gossip().me();
            let gossip = self.start_gossip(identity.clone(), member);
            self.listen(member.addr, identity)?;
            self.hosts.insert(member.addr, Host { gossip, writer });
            self.pending.push_back(member.addr);
        }
        Ok(())
    }

    /// Switches a host off without notice.
    pub(super) fn remove_host(&mut self, host: u32) {
        self.hosts.remove(&address(host));
        self.transports.remove(&address(host));
    }

    /// Signs a host's write and stores it in the hub. Returns the message for [`Self::send_to_daemon`].
    ///
    /// The signature of a deletion doesn't cover the host's other rows, so another write must follow it.
    pub(super) fn write(&mut self, host: u32, write: &Write) -> Result<Vec<u8>> {
        let writer = &mut self.hosts.get_mut(&address(host)).context("the host is off")?.writer;
        let (id, network) = (writer.gossip().me().id, write.network.clone());
        let receipt = writer.write(now(), write)?;
        writer.send_in_bulk(now(), &network);
        let entry = if write.operation == Operation::Delete {
            let row = RowKey::of(&write.table, write.lifetime, &write.key, id);
            let entry = Arc::new(Entry::new(row, receipt.version(), receipt.at, None));
            writer.sign_for(&network, &entry);
            entry
        } else {
            let (table, prefix) = (Some(write.table.clone()), write.key.clone());
            entries(writer, &Filter { table, prefix, ..Filter::default() })
                .pop()
                .context("the written row is missing")?
        };
        let mut batch = BatchBuilder::new(0);
        batch.add(&entry, Duration::ZERO);
        let push =
            wire::encode(&Message::Push(Push { network, span: None, batch: batch.finish() }));
        self.hub.handle_stream(now(), id, &push);
        Ok(push)
    }

    /// Sends a table message from a host. As in a real cluster, comparisons repair a loss.
    pub(super) fn send_to_daemon(&mut self, from: SocketAddr, message: Vec<u8>) {
        let Some((host, transport)) = self.hosts.get_mut(&from).zip(self.transports.get(&from))
        else {
            return;
        };
        if message.len() > host.gossip.max_frame() {
            let _ = transport.send_stream(self.daemon.id, self.daemon.addr, message);
        } else {
            let _ = host.gossip.send(now(), self.daemon.id, message.into(), 0, true);
            self.pending.push_back(from);
        }
    }

    fn start_gossip(&self, identity: Identity, member: Member) -> Gossip {
        let setup = gossip::Setup {
            config: Config::lan().gossip,
            cluster: self.cluster,
            member,
            keyring: self.hub.gossip().keyring().clone(),
            seed: UnwrapErr(SysRng).next_u64(),
            entropy: Box::new(UnwrapErr(SysRng)),
        };
        let mut gossip = Gossip::new(setup, now());
        gossip.follow_version(now(), self.hub.protocol_version());
        gossip.take_over(now(), self.hub.gossip());
        // Loads the copied members into the failure detector now, which would otherwise stall all hosts at once later.
        gossip.contact(now(), &[(*self.hub.gossip().me(), MemberState::Alive)]);
        // Key agreement between all pairs of generated hosts would take most of the CPU time.
        let real = [self.daemon.id, self.hub.gossip().me().id];
        gossip.set_agreement(Box::new(move |keys| {
            if real.contains(&keys.node_id()) { identity.agree(keys) } else { Some([1; 32].into()) }
        }));
        gossip
    }

    fn listen(&mut self, listen: SocketAddr, identity: Identity) -> Result<()> {
        let (cluster, limits) = (self.cluster, Limits::default());
        let (transport, mut inbox) =
            Transport::bind(netdb_gossip::Config { listen, identity, cluster, limits })?;
        self.transports.insert(listen, transport);
        let inputs = self.inputs.clone();
        self.readers.spawn(async move {
            while let Some(incoming) = inbox.recv().await {
                let _ = inputs.send((listen, incoming)).await;
            }
        });
        Ok(())
    }

    fn step(&mut self, elapsed: Duration, inputs: Vec<Input>) {
        let limit = self.timers.first().map_or(now().mono, |(due, _)| *due) + MAX_TIMER_DELAY;
        CLOCK_US.fetch_max((now().mono + elapsed).min(limit).0, Ordering::Relaxed);
        for (to, incoming) in inputs {
            match incoming {
                Incoming::Packet { from, bytes } => self.deliver(from, to, bytes),
                Incoming::Stream { message, .. } => self.pass_to_hub(to, message),
                Incoming::Admission { identity, reply } => {
                    let _ = reply.send(self.hub.is_admitted(&identity));
                }
                _ => {}
            }
        }
        self.drain();
        let began = Instant::now();
        if self.hub.poll_timeout().is_some_and(|due| due <= now().mono) {
            self.hub.handle_timeout(now());
            self.drain();
        }
        // The daemon's packets must not wait for the timers of all hosts.
        while let Some(&(due, at)) = self.timers.first()
            && due <= now().mono
            && began.elapsed() < TIMER_RESOLUTION
        {
            self.timers.pop_first();
            if let Some(host) = self.hosts.get_mut(&at) {
                host.gossip.handle_timeout(now());
                self.pending.push_back(at);
                self.drain();
            }
        }
    }

    fn drain(&mut self) {
        loop {
            while let Some(at) = self.pending.pop_front() {
                self.drain_host(at);
            }
            let Some(output) = self.hub.poll_output(now()) else { return };
            match output {
                Output::Packet { to, bytes } => self.deliver(HUB, to, bytes),
                Output::Stream { to, addr, message } if to == self.daemon.id => {
                    let _ = self.transports.get(&HUB).map(|hub| hub.send_stream(to, addr, message));
                }
                Output::Stream { addr, message, .. } => self.pass_to_daemon(addr, message),
                Output::Commit { id, .. } => self.hub.handle_committed(now(), id),
                Output::Request { from, id, .. } => self.hub.respond(now(), from, id, None),
                _ => {}
            }
        }
    }

    fn drain_host(&mut self, at: SocketAddr) {
        while let Some(Host { gossip, .. }) = self.hosts.get_mut(&at) {
            match gossip.poll_output(now()) {
                Some(gossip::Output::Packet { to, bytes }) => self.deliver(at, to, bytes),
                Some(gossip::Output::Received { from, frame }) if from == self.daemon.id => {
                    self.pass_to_hub(at, frame);
                }
                Some(gossip::Output::Received { frame, .. }) => self.pass_to_daemon(at, frame),
                Some(gossip::Output::KeysWanted { of, .. }) => {
                    if let Some(keys) = self.keys.get(&of) {
                        gossip.meet(now(), keys);
                    }
                }
                Some(_) => {}
                None => return self.timers.extend(gossip.poll_timeout().map(|due| (due, at))),
            }
        }
    }

    fn deliver(&mut self, from: SocketAddr, to: SocketAddr, mut packet: Vec<u8>) {
        if to == HUB {
            self.hub.handle_packet(now(), from, &mut packet);
        } else if let Some(host) = self.hosts.get_mut(&to) {
            host.gossip.handle_packet(now(), from, &mut packet);
            self.pending.push_back(to);
        } else if let Some(transport) =
            self.transports.get(&from).filter(|_| to == self.daemon.addr)
        {
            transport.send_packet(to, &packet);
        }
    }

    fn pass_to_hub(&mut self, via: SocketAddr, mut message: Vec<u8>) {
        if let Ok(Message::Push(push)) = wire::decode(&message) {
            message = wire::encode(&Message::Push(Push { span: None, ..push }));
        }
        let from = self.hosts.get(&via).map_or(self.daemon.id, |host| host.gossip.me().id);
        self.hub.handle_stream(now(), from, &message);
    }

    fn pass_to_daemon(&mut self, via: SocketAddr, message: Vec<u8>) {
        if !matches!(wire::decode(&message), Ok(Message::Push(_))) {
            self.send_to_daemon(via, message);
        }
    }
}

fn entries(node: &Node, filter: &Filter) -> Vec<Arc<Entry>> {
    node.rows(filter).into_iter().map(|(_, row)| row.entry).collect()
}

fn start_node(identity: &Identity, name: Name, addr: SocketAddr, welcome: &[u8]) -> Result<Node> {
    let ops = Node::adopt(welcome, now().wall)?.ops;
    let disk: BTreeMap<_, _> = ops.into_iter().filter_map(|op| Some((op.key, op.value?))).collect();
    let setup = Setup {
        config: Config::lan(),
        identity: identity.clone(),
        name,
        addr,
        seed: UnwrapErr(SysRng).next_u64(),
        entropy: Box::new(UnwrapErr(SysRng)),
        disk: disk.into_iter().collect(),
    };
    let mut node = Node::start(setup, now())?;
    while let Some(output) = node.poll_output(now()) {
        if let Output::Commit { id, .. } = output {
            node.handle_committed(now(), id);
        }
    }
    Ok(node)
}

pub(super) fn now() -> Now {
    let wall = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Now { mono: Time(CLOCK_US.load(Ordering::Relaxed)), wall: Wall(micros(wall)) }
}
