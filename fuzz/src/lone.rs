//! Runs one node of a two-node cluster. The fuzzer plays the second node, an admitted member that may send anything.
//!
//! For any input, the real node must stay within its limits, answer queries, and be able to restart from its disk.

use std::{sync::OnceLock, time::Duration};

use netdb_core::{
    config::Config,
    node::{MAX_STREAM_MESSAGE, Node, NodeInfo, Operation, Output, Write},
    view::Filter,
};
use netdb_gossip_core::{
    identity::{Generation, NodeId},
    packet::{Agreed, ClusterTag, Draft, MAX_MTU, SharedKey},
    time::{Now, Time},
};

use crate::cluster::{CLUSTER, Cluster, Host, NETWORK, at, entropy, name};

/// How long the node keeps running after the last fuzz input.
const DRAIN_TIME: Duration = Duration::from_secs(5);
/// The frame type code of a reliable frame, which the receiver must acknowledge.
const ACKED: u8 = 5;

/// The saved state of a stopped two-node cluster, from which every fuzz run starts.
pub struct Past {
    /// The host of the node under test.
    pub host: Host,
    /// The peer, played by the fuzzer.
    pub peer: Host,
    /// The virtual time at which both nodes stopped.
    pub end: Time,
    /// The peer's generation (a number that increases with each start of a node) when the two nodes stopped.
    pub generation: Generation,
    /// The secret from which the two nodes derive the key of their packets.
    secret: Agreed,
}

/// The initial state for every input, created once.
pub fn past() -> &'static Past {
    static PAST: OnceLock<Past> = OnceLock::new();
    PAST.get_or_init(|| {
        let mut cluster = Cluster::formed(2, &Config::lan());
        for (index, key) in [(0, "here"), (1, "there")] {
            for lifetime in
                [netdb_core::entry::Lifetime::Owner, netdb_core::entry::Lifetime::Cluster]
            {
                let write = Write {
                    network: name(NETWORK),
                    table: name("t"),
                    lifetime,
                    key: key.into(),
                    operation: Operation::Create,
                    value: key.as_bytes().into(),
                };
                let written = cluster.call(index, |node, now| node.write(now, &write));
                written.expect("running").expect("written");
            }
        }
        cluster.run(Duration::from_secs(20));
        let generation = cluster.node(1).expect("running").info().member.generation;
        let mut hosts = cluster.hosts.into_iter();
        let (host, peer) = (hosts.next().expect("one"), hosts.next().expect("two"));
        let secret = peer.identity.agree(&host.identity.public()).expect("real keys");
        Past { host, peer, end: cluster.now, generation, secret }
    })
}

/// The running node under test, together with its simulated disk.
pub struct Lone {
    node: Node,
    host: Host,
    config: Config,
    now: Time,
    number: u64,
}

impl Lone {
    /// Starts the node under test from its saved, undamaged disk.
    pub fn start() -> Self {
        let past = past();
        Self::start_from(past.host.clone(), past.end + Duration::from_secs(2)).expect("a real disk")
    }

    /// Starts a node from a disk that may be damaged.
    ///
    /// # Errors
    /// If the node refuses the disk.
    pub fn start_from(host: Host, now: Time) -> Result<Self, netdb_core::node::StartError> {
        let config = Config::lan();
        let node = Node::start(host.setup(&config, 0), at(now))?;
        let mut lone = Self { node, host, config, now, number: 1 };
        lone.drain();
        Ok(lone)
    }

    /// Calls the node, checks its outputs and carries them out.
    pub fn call<T>(&mut self, call: impl FnOnce(&mut Node, Now) -> T) -> T {
        let result = call(&mut self.node, at(self.now));
        self.drain();
        result
    }

    /// Delivers a stream message from the peer.
    pub fn hear(&mut self, message: &[u8]) {
        self.call(|node, now| node.handle_stream(now, past().peer.identity.node_id(), message));
    }

    /// Delivers a message from the fuzzed peer in a UDP packet instead of on a stream. Does nothing if the message is
    /// too large for a packet.
    pub fn hear_framed(&mut self, message: &[u8]) {
        let (me, peer) = (self.id(), past().peer.identity.node_id());
        let mut draft = Draft::new(MAX_MTU, peer, past().generation, self.number);
        self.number += 1;
        if draft.push(ACKED, message) {
            let key =
                SharedKey::derive(self.node.gossip().keyring().primary(), &past().secret, me, peer);
            let tag = ClusterTag::of(CLUSTER);
            let mut packet = draft.seal_between(&key, tag, me, &mut entropy(self.number));
            self.call(|node, now| node.handle_packet(now, past().peer.addr, &mut packet));
        }
    }

    /// Advances the time and handles all timeouts.
    pub fn wait(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            let due = self.node.poll_timeout().unwrap_or(end);
            self.now = self.now.max(due.min(end));
            self.call(Node::handle_timeout);
        }
    }

    /// The node.
    pub fn node(&self) -> &Node {
        &self.node
    }

    /// The node's ID.
    pub fn id(&self) -> NodeId {
        self.host.identity.node_id()
    }

    /// Reads all of the node's public views, and then restarts the node from its disk under a new generation.
    ///
    /// # Panics
    /// If it can't start from its own disk.
    pub fn end(mut self) -> NodeInfo {
        self.wait(DRAIN_TIME);
        self.look();
        let Self { node, host, config, now, .. } = self;
        let before = node.info();
        drop(node);
        let start = at(now + Duration::from_secs(2));
        let again = Node::start(host.setup(&config, 1), start);
        let again = again.expect("it starts from what it wrote").info();
        assert!(again.member.generation > before.member.generation, "generations grow");
        before
    }

    fn look(&self) {
        let node = &self.node;
        let filter = Filter { include_failed: true, ..Filter::default() };
        let held = node.rows(&filter).len() + node.members().len() + node.keys().keys.len();
        let known = node.known_networks().len() + node.peers(&name(NETWORK)).len();
        let shown =
            format!("{:?} {:?} {:?}", node.networks(), node.stats(), node.token().is_some());
        assert!(held > 0 && known < usize::MAX && !shown.is_empty());
    }

    fn drain(&mut self) {
        while let Some(output) = self.node.poll_output(at(self.now)) {
            match output {
                Output::Commit { id, ops } => {
                    for op in ops {
                        match op.value {
                            Some(value) => self.host.disk.insert(op.key, value),
                            None => self.host.disk.remove(&op.key),
                        };
                    }
                    self.node.handle_committed(at(self.now), id);
                }
                Output::Packet { bytes, .. } => assert!(bytes.len() <= MAX_MTU),
                Output::Stream { message, .. } => assert!(message.len() <= MAX_STREAM_MESSAGE),
                Output::Event(_)
                | Output::Disconnect { .. }
                | Output::Answer { .. }
                | Output::Response { .. } => {}
                Output::Request { from, id, body, .. } => {
                    self.node.respond(at(self.now), from, id, Some(body));
                }
            }
        }
    }
}
