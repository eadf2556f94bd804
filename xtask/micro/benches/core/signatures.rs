//! Benchmarks signed writes between two nodes. The number of bytes sent is printed to standard error.

use std::time::{Duration, Instant};

use criterion::Criterion;
use netdb_core::{
    config::Config,
    node::{Node, Operation, Output, Setup},
};
use netdb_gossip_core::identity::{ClusterId, Identity};
use rand_chacha::{ChaCha20Rng, rand_core::SeedableRng};

use crate::tables::{at, name, network, write};

/// Number of rows in one bulk write.
const BULK: u32 = 100;
/// The number of distinct keys that the benchmark cycles through.
const KEYS: u32 = 10_000;
/// Interval between rounds, which exceeds the write batching delay.
const STEP_US: u64 = 2_000;

pub(crate) fn measure(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("signatures");
    for (kind, rows) in [("single", 1), ("bulk", BULK)] {
        let mut pair = Pair::start();
        let bytes = (0..100).map(|_| pair.round(rows).1).sum::<usize>();
        let each = f64::from(u32::try_from(bytes).unwrap()) / f64::from(100 * rows);
        eprintln!("signatures/{kind}-signed: {each:.1} bytes for a row");
        for (side, index) in [("writer", 0), ("receiver", 1)] {
            group.bench_function(format!("{kind}-signed-{side}"), |bencher| {
                bencher.iter_custom(|rounds| {
                    (0..rounds).filter_map(|_| pair.round(rows).0.get(index).copied()).sum()
                });
            });
        }
    }
    group.finish();
}

/// A writer and a receiver on a link without delay.
struct Pair {
    nodes: Vec<(Node, Identity)>,
    now_us: u64,
    written: u32,
}

impl Pair {
    fn start() -> Self {
        let mut pair = Self { nodes: Vec::new(), now_us: 0, written: 0 };
        for index in 0..2_u8 {
            let mut entropy = ChaCha20Rng::seed_from_u64(index.into());
            let identity = Identity::generate(&mut entropy);
            let (now, name, addr) =
                (at(pair.now_us), name(&format!("n{index}")), ([10, 0, 0, index + 1], 7946).into());
            let ops = match pair.nodes.first_mut() {
                None => Node::found(
                    ClusterId([7; 16]),
                    &mut entropy,
                    &identity.public(),
                    &name,
                    now.wall,
                ),
                Some((first, _)) => {
                    let welcome = first.admit(
                        now,
                        &identity.public(),
                        &Node::join_request(&name, addr, now.wall),
                    );
                    Node::adopt(&welcome.unwrap(), now.wall).unwrap().ops
                }
            };
            let disk = ops.into_iter().filter_map(|op| Some((op.key, op.value?))).collect();
            let (config, entropy) = (Config::lan(), Box::new(entropy));
            let setup =
                Setup { config, identity: identity.clone(), name, addr, seed: 1, entropy, disk };
            pair.nodes.push((Node::start(setup, now).unwrap(), identity));
            pair.settle();
        }
        for (node, _) in &mut pair.nodes {
            node.attach(at(pair.now_us), &network()).unwrap();
        }
        pair.settle();
        assert!(pair.nodes.iter().all(|(node, _)| node.peers(&network()).len() == 2));
        pair
    }

    fn settle(&mut self) {
        for _ in 0..1_000 {
            self.round(0);
        }
    }

    /// Writes rows and delivers the resulting messages. Returns each node's processing time, and the bytes
    /// that the writer sent.
    fn round(&mut self, rows: u32) -> ([Duration; 2], usize) {
        self.now_us += STEP_US;
        let (now, mut times, mut sent) = (at(self.now_us), [Duration::ZERO; 2], 0);
        let writes =
            (self.written..self.written + rows).map(|n| write(n % KEYS, Operation::Upsert));
        let mut writes: Vec<_> = writes.collect();
        self.written = (self.written + rows) % KEYS;
        let (mut inbox, mut silent) = (Vec::new(), 0);
        while silent < 2 {
            for (index, ((node, identity), time)) in
                self.nodes.iter_mut().zip(&mut times).enumerate()
            {
                let (begun, from) = (Instant::now(), (node.info().member.addr, identity.node_id()));
                for ((addr, id), output) in inbox.drain(..) {
                    match output {
                        Output::Packet { mut bytes, .. } => {
                            node.handle_packet(now, addr, &mut bytes);
                        }
                        Output::Stream { message, .. } => node.handle_stream(now, id, &message),
                        _ => {}
                    }
                }
                let is_bulk = writes.len() > 1;
                for write in writes.drain(..) {
                    node.write(now, &write).unwrap();
                }
                if is_bulk {
                    node.send_in_bulk(now, &network());
                }
                node.handle_timeout(now);
                while let Some(output) = node.poll_output(now) {
                    match &output {
                        Output::Commit { id, .. } => node.handle_committed(now, *id),
                        Output::Packet { bytes, .. } | Output::Stream { message: bytes, .. }
                            if index == 0 =>
                        {
                            sent += bytes.len();
                        }
                        _ => {}
                    }
                    inbox.push((from, output));
                }
                *time += begun.elapsed();
                silent = if inbox.is_empty() { silent + 1 } else { 0 };
            }
        }
        (times, sent)
    }
}
