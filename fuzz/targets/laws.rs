//! Fuzzes replication: three nodes write, restart, are partitioned and receive hostile packets on a lossy network,
//! which then heals. In the end, all nodes must agree, no deleted row may reappear, and no acknowledged write may be
//! lost.
#![no_main]
#![allow(clippy::expect_used, clippy::indexing_slicing)]

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::OnceLock,
    time::Duration,
};

use libfuzzer_sys::fuzz_target;
use netdb_core::{
    config::Config,
    entry::{Dot, Lifetime},
    node::{Node, Operation, Write},
    view::{Filter, Row},
    wire,
};
use netdb_fuzz::{
    cluster::{Cluster, Host, Impairments, NETWORK, name},
    script::{self, Script},
    seeds,
};
use netdb_gossip_core::time::Time;

const NODES: u8 = 3;
/// The lifetime of tombstones: short, so that they expire or are held during a run.
const TOMBSTONE_LIFE: Duration = Duration::from_secs(4);
/// How long the nodes may take to converge on the same rows after the network faults have ended.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_mins(2);

/// The operation codes of script steps. A step's data bytes select the node, key or duration.
const PUT: u8 = 0;
const DELETE: u8 = 1;
const OWN: u8 = 2;
const DISOWN: u8 = 3;
const CUT: u8 = 4;
const MEND: u8 = 5;
const WAIT: u8 = 6;
const RESTART: u8 = 7;
const IMPAIR: u8 = 8;
const REPLAY: u8 = 9;
const GARBLE: u8 = 10;
const RAW: u8 = 11;
const STREAM: u8 = 12;
const KINDS: u8 = 13;

fuzz_target!(init: seeds::plant(seeds), |input: &[u8]| {
    let mut run = Run::begin();
    for (operation, about) in Script::new(input) {
        run.step(operation % KINDS, about);
    }
    run.heal();
    run.judge();
});

fn config() -> Config {
    Config { tombstone_life: TOMBSTONE_LIFE, ..Config::lan() }
}

/// The saved state of a three-node cluster, from which every fuzz run starts. The state is created only once.
fn past() -> &'static (Vec<Host>, Time) {
    static PAST: OnceLock<(Vec<Host>, Time)> = OnceLock::new();
    PAST.get_or_init(|| {
        let cluster = Cluster::formed(NODES, &config());
        (cluster.hosts, cluster.now)
    })
}

/// The nodes, and the writes that they accepted.
struct Run {
    cluster: Cluster,
    /// All writes of `Cluster` rows, by key. The flag is `false` for a delete.
    writes: BTreeMap<u8, BTreeMap<Dot, bool>>,
    /// Writes that were overwritten by a node that had already received them, and so must not win.
    replaced: BTreeSet<Dot>,
    /// The expected values of the `Owner` rows (rows that belong to the node that wrote them), by node index and key.
    owned: BTreeMap<(usize, u8), Vec<u8>>,
    written: u32,
}

impl Run {
    fn begin() -> Self {
        let (hosts, end) = past();
        let mut cluster = Cluster::of(hosts.clone(), &config(), *end + Duration::from_secs(2));
        for index in 0..hosts.len() {
            cluster.start(index);
        }
        Self {
            cluster,
            writes: BTreeMap::new(),
            replaced: BTreeSet::new(),
            owned: BTreeMap::new(),
            written: 0,
        }
    }

    fn step(&mut self, operation: u8, mut about: &[u8]) {
        let first = script::byte(&mut about);
        let node = usize::from(first % NODES);
        match operation {
            PUT => self.write(node, script::byte(&mut about) % 4, Operation::Upsert),
            DELETE => self.write(node, script::byte(&mut about) % 4, Operation::Delete),
            OWN => self.own(node, script::byte(&mut about) % 4, Operation::Upsert),
            DISOWN => self.own(node, script::byte(&mut about) % 4, Operation::Delete),
            CUT => {
                let others = (0..usize::from(NODES)).filter(|other| *other != node);
                self.cluster.cut.extend(others.flat_map(|other| [(node, other), (other, node)]));
            }
            MEND => self.cluster.cut.retain(|(one, other)| *one != node && *other != node),
            WAIT => {
                let ms = u64::from(first) << (script::byte(&mut about) % 9);
                self.cluster.run(Duration::from_millis(ms));
            }
            RESTART => self.restart(node),
            IMPAIR => {
                let (twice, late) = (script::byte(&mut about), script::byte(&mut about));
                self.cluster.impairments = Impairments { loss: first / 2, twice, late };
            }
            _ => self.attack(operation, node, about),
        }
    }

    /// Sends hostile input to `node`: a replayed, corrupted or random packet from an attacker without the cluster key,
    /// or an undecodable stream message from a member.
    fn attack(&mut self, operation: u8, node: usize, mut about: &[u8]) {
        let nth = script::byte(&mut about).into();
        match operation {
            REPLAY | GARBLE => {
                let Some((from, mut bytes)) = self.cluster.past(nth) else { return };
                if operation == GARBLE {
                    garble(&mut bytes, about);
                }
                self.cluster.inject(node, from, bytes);
            }
            RAW => {
                let from = self.cluster.hosts[nth % usize::from(NODES)].addr;
                self.cluster.inject(node, from, about.to_vec());
            }
            STREAM if wire::decode(about).is_err() => {
                let from = self.cluster.id(nth % usize::from(NODES));
                self.cluster.call(node, |node, now| node.handle_stream(now, from, about));
            }
            _ => {}
        }
    }

    fn restart(&mut self, node: usize) {
        self.cluster.stop(node);
        // Generations are based on Unix seconds, so wait a second for the clock to yield a higher generation.
        self.cluster.run(Duration::from_millis(1100));
        self.cluster.start(node);
        self.owned.retain(|(owner, _), _| *owner != node);
    }

    fn ask(
        &mut self,
        node: usize,
        lifetime: Lifetime,
        key: u8,
        operation: Operation,
    ) -> Option<Dot> {
        self.written += 1;
        let write = Write {
            network: name(NETWORK),
            table: name("t"),
            lifetime,
            key: vec![key],
            operation,
            value: self.written.to_be_bytes().as_slice().into(),
        };
        Some(self.cluster.call(node, |node, now| node.write(now, &write))?.ok()?.version())
    }

    fn write(&mut self, node: usize, key: u8, operation: Operation) {
        let known = self.cluster.node(node).map(|node| node.received(&name(NETWORK)));
        let known: BTreeMap<_, _> = known.unwrap_or_default().into_iter().collect();
        let Some(dot) = self.ask(node, Lifetime::Cluster, key, operation) else { return };
        let writes = self.writes.entry(key).or_default();
        let covered =
            |dot: &Dot| known.get(&dot.writer).is_some_and(|through| dot.sequence <= *through);
        self.replaced.extend(writes.keys().copied().filter(covered));
        writes.insert(dot, operation != Operation::Delete);
    }

    fn own(&mut self, node: usize, key: u8, operation: Operation) {
        if self.ask(node, Lifetime::Owner, key, operation).is_none() {
            return;
        }
        match operation {
            Operation::Delete => self.owned.remove(&(node, key)),
            _ => self.owned.insert((node, key), self.written.to_be_bytes().to_vec()),
        };
    }

    fn heal(&mut self) {
        self.cluster.cut.clear();
        self.cluster.impairments = Impairments::default();
        for index in 0..usize::from(NODES) {
            let whole =
                self.cluster.call(index, |node, now| node.mark_complete(now, &name(NETWORK)));
            whole.expect("all are on").expect("all are attached");
        }
        let healed = self
            .cluster
            .until(CONVERGENCE_TIMEOUT, |cluster| cluster.is_whole() && cluster.agree());
        assert!(healed, "they do not come to agree");
        self.cluster.run(Duration::from_secs(5));
    }

    fn judge(&self) {
        assert!(self.cluster.agree(), "agreement lasts");
        assert_eq!(self.cluster.reborn, 0, "nobody had another's past");
        let nodes = (0..usize::from(NODES)).filter_map(|index| self.cluster.node(index));
        for node in nodes {
            assert_eq!(
                self.owned_as_seen(node),
                self.owned,
                "each node's own rows are as it left them"
            );
            let standing = standing(node);
            for (key, writes) in &self.writes {
                let mut heads = writes.iter().filter(|(dot, _)| !self.replaced.contains(dot));
                match standing.get(key) {
                    Some(dot) => {
                        let is_head = heads.any(|(head, live)| head == dot && *live);
                        assert!(is_head, "row {key} came back: {dot:?}");
                    }
                    None => assert!(heads.any(|(_, live)| !live), "row {key} was lost"),
                }
            }
        }
    }

    fn owned_as_seen(&self, node: &Node) -> BTreeMap<(usize, u8), Vec<u8>> {
        let row = |row: &Row| {
            let mut owners = 0..usize::from(NODES);
            let owner = owners.find(|index| self.cluster.id(*index) == row.entry.row.owner)?;
            Some(((owner, *row.entry.row.key.first()?), row.entry.value.as_ref()?.to_vec()))
        };
        rows(node, Lifetime::Owner).iter().filter_map(row).collect()
    }
}

/// The ID (dot) of the winning write of each `Cluster` row on this node, by key.
fn standing(node: &Node) -> BTreeMap<u8, Dot> {
    let row = |row: &Row| Some((*row.entry.row.key.first()?, row.entry.dot));
    rows(node, Lifetime::Cluster).iter().filter_map(row).collect()
}

fn rows(node: &Node, lifetime: Lifetime) -> Vec<Row> {
    let network = Some(name(NETWORK));
    let filter = Filter { network, lifetime: Some(lifetime), ..Filter::default() };
    node.rows(&filter).into_iter().map(|(_, row)| row).collect()
}

/// Changes a byte, truncates, or appends.
fn garble(bytes: &mut Vec<u8>, mut about: &[u8]) {
    let at = usize::from(script::byte(&mut about));
    match bytes.get_mut(at) {
        Some(byte) if about.first().is_some_and(|by| *by != 0) => *byte ^= about[0],
        Some(_) => bytes.truncate(at),
        None => bytes.extend(about),
    }
}

/// Seed inputs: sequences of operations that are known to be difficult for replication.
fn seeds() -> Vec<Vec<u8>> {
    let courses: [&[(u8, &[u8])]; 8] = [
        // One node writes a row, a second node deletes it, and a third node writes it again.
        &[(PUT, &[0, 1]), (WAIT, &[200, 0]), (DELETE, &[1, 1]), (WAIT, &[200, 0]), (PUT, &[2, 1])],
        // Concurrent writes on both sides of a network partition.
        &[
            (CUT, &[0]),
            (PUT, &[0, 1]),
            (PUT, &[1, 1]),
            (DELETE, &[1, 1]),
            (WAIT, &[250, 5]),
            (MEND, &[0]),
        ],
        // A row is deleted during a partition that lasts longer than the lifetime of tombstones.
        &[(PUT, &[0, 1]), (WAIT, &[200, 2]), (CUT, &[2]), (DELETE, &[0, 1]), (WAIT, &[250, 7])],
        // A node restarts, rewrites one of its two `Owner` rows, and is then partitioned.
        &[
            (OWN, &[0, 1]),
            (OWN, &[0, 2]),
            (WAIT, &[100, 1]),
            (RESTART, &[0]),
            (OWN, &[0, 1]),
            (CUT, &[0]),
        ],
        // The writer restarts before any other node has received its write.
        &[
            (CUT, &[1]),
            (PUT, &[1, 3]),
            (RESTART, &[1]),
            (DELETE, &[0, 3]),
            (MEND, &[1]),
            (PUT, &[2, 3]),
        ],
        // Writes and deletes on a network that loses, duplicates and delays packets.
        &[
            (IMPAIR, &[120, 60, 200]),
            (PUT, &[0, 0]),
            (OWN, &[1, 0]),
            (DISOWN, &[1, 0]),
            (DELETE, &[2, 0]),
            (WAIT, &[250, 4]),
            (PUT, &[1, 0]),
        ],
        // Replayed packets from before a restart.
        &[
            (PUT, &[0, 1]),
            (WAIT, &[50, 1]),
            (RESTART, &[0]),
            (REPLAY, &[1, 60]),
            (REPLAY, &[2, 50]),
        ],
        // Corrupted packets, a random packet and an invalid stream message, followed by a write.
        &[
            (GARBLE, &[0, 40, 45, 9]),
            (GARBLE, &[1, 30, 200, 0]),
            (RAW, &[2, 0, 1, 1, 2, 3, 4]),
            (STREAM, &[1, 0, 1, 99, 0]),
            (OWN, &[2, 2]),
        ],
    ];
    courses.into_iter().map(|course| script::write(course.iter().copied())).collect()
}
