//! Measures the latency of single writes during a bulk load. Three nodes write 20,000 rows each as fast as they can,
//! and one of them also writes a single row every 5 ms. All nodes run in this process, on the loopback interface.
//!
//! Prints one line for each round, and one for all rounds: `cargo bench --package netdb-embedded --bench mixed --
//! NODES`.

#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "a figure of what failed is none")]

use std::time::{Duration, Instant};

use netdb::{Config, Lifetime, Name, NetDb, Network, Settings, Table};
use tokio::{task::JoinSet, time::sleep};

const WRITERS: usize = 3;
const ROWS: usize = 20_000;
/// The number of writes that each writer keeps in flight, which is the same as in `netdbctl table load`.
const IN_FLIGHT: usize = 256;
const ROUNDS: usize = 5;
const BETWEEN: Duration = Duration::from_millis(5);

#[tokio::main]
async fn main() {
    // Use the first numeric argument as the node count, skipping the `--bench` flag that Cargo adds.
    let count = std::env::args().find_map(|word| word.parse().ok()).unwrap_or(WRITERS).max(WRITERS);
    let folder = tempfile::tempdir().unwrap();
    let config = |nth: usize| {
        let name = format!("n{nth}");
        let local = Config::local(folder.path().join(&name), Name::new(&name).unwrap());
        Config { settings: Settings::lan(), ..local }
    };
    let mut nodes = vec![NetDb::open_or_init(config(0)).await.unwrap()];
    let token = nodes[0].token().await.unwrap().unwrap().text;
    for nth in 1..count {
        nodes.push(
            NetDb::open_or_join(config(nth), &token, &[nodes[0].local_addr()]).await.unwrap(),
        );
    }
    let mut rounds = Vec::new();
    for round in 0..ROUNDS {
        let mut networks = Vec::new();
        for node in &nodes {
            networks.push(node.ensure_attached(&format!("round-{round}")).await.unwrap());
        }
        sleep(Duration::from_secs(2)).await;
        let measured = measure(&nodes, &networks, &format!("round-{round}")).await;
        report(&format!("round {round}"), std::slice::from_ref(&measured));
        rounds.push(measured);
    }
    // Also report all rounds together, because one round has fewer than 100 single-row writes, which is too few for a
    // 99th percentile.
    report("single rows", &rounds);
}

struct Round {
    singles: Vec<Duration>,
    all_rows: Duration,
    frames_lost: u64,
}

fn report(label: &str, rounds: &[Round]) {
    let percentile = |mut times: Vec<Duration>, percent: usize| {
        times.sort_unstable();
        times[(times.len() - 1) * percent / 100].as_secs_f64()
    };
    let singles: Vec<_> = rounds.iter().flat_map(|round| round.singles.clone()).collect();
    let [p50, p99] = [50, 99].map(|percent| percentile(singles.clone(), percent) * 1e3);
    let all = percentile(rounds.iter().map(|round| round.all_rows).collect(), 50);
    let (count, lost) = (singles.len(), rounds.iter().map(|round| round.frames_lost).sum::<u64>());
    println!(
        "{label}: p50 {p50:.1} ms, p99 {p99:.1} ms of {count} rows; all rows everywhere after {all:.2} s; {lost} frames lost"
    );
}

async fn measure(nodes: &[NetDb], networks: &[Network], name: &str) -> Round {
    let table = |node: usize, name| networks[node].table(name, Lifetime::Owner).unwrap();
    let (lost, began) = (frames_lost(nodes).await, Instant::now());
    let mut writers: JoinSet<()> =
        (0..WRITERS).map(|node| write_bulk(table(node, "bulk"))).collect();
    let (singles, mut seen) =
        (table(0, "single"), table(nodes.len() - 1, "single").watch().await.unwrap());
    let mut times = Vec::new();
    while !writers.is_empty() || !hold(nodes, name, WRITERS * ROWS + times.len()).await {
        let (key, written) = (times.len().to_string(), Instant::now());
        singles.upsert(&key, "").await.unwrap();
        while seen
            .next()
            .await
            .unwrap()
            .kind
            .entry()
            .is_none_or(|entry| *entry.row.key != *key.as_bytes())
        {}
        times.push(written.elapsed());
        sleep(BETWEEN).await;
        while writers.try_join_next().is_some() {}
    }
    Round {
        singles: times,
        all_rows: began.elapsed(),
        frames_lost: frames_lost(nodes).await - lost,
    }
}

async fn write_bulk(table: Table) {
    let write = |lane: usize| {
        let table = table.clone();
        async move {
            for row in (lane..ROWS).step_by(IN_FLIGHT) {
                table.upsert(format!("{row:016}"), [7; 100]).await.unwrap();
            }
        }
    };
    (0..IN_FLIGHT).map(write).collect::<JoinSet<()>>().join_all().await;
}

/// Whether all nodes store `rows` rows of the network.
async fn hold(nodes: &[NetDb], name: &str, rows: usize) -> bool {
    for node in nodes {
        let networks = node.networks().await.unwrap();
        if !networks.iter().any(|network| network.name.as_str() == name && network.entries >= rows)
        {
            return false;
        }
    }
    true
}

/// Counts the frames that the nodes stopped retransmitting, plus the messages that they could not send, for example
/// because a queue was full.
async fn frames_lost(nodes: &[NetDb]) -> u64 {
    let mut lost = 0;
    for node in nodes {
        let stats = node.stats().await.unwrap();
        lost += stats.gossip.link.frames_lost + stats.node.unsent;
    }
    lost
}
