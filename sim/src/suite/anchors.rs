//! Performance targets, with the results of other implementations for comparison.
//!
//! All times are virtual, with a one-way latency of 1 ms ± 0.2 ms. The other implementations were measured in the same
//! way. Where a source gives "median / longest", each row uses the value that matches its statistic.

use super::{
    Aim, Bench, Peer, Row, SAMPLES,
    Statistic::{self, Max, Number, P50, P99},
    value::Unit,
};

const MS: u64 = 1_000;
const S: u64 = 1_000_000;
const MB: u64 = 1_000_000;

const fn bench(
    scenario: &'static str,
    nodes: usize,
    loss: u32,
    seeds: u64,
    quick: u64,
    cost: u32,
) -> Bench {
    Bench { cost, scenario, nodes, loss, seeds, quick }
}

const fn row(
    what: (&'static str, &'static str),
    bench: Bench,
    (figure, statistic): (&'static str, Statistic),
    aim: Aim,
    networkdb: Peer,
    chitchat: Peer,
) -> Row {
    let least = match statistic {
        Number(_) => 1,
        _ => SAMPLES,
    };
    let (section, label) = what;
    Row { section, label, bench, figure, statistic, aim, least, networkdb, chitchat }
}

const fn most(value: u64) -> Aim {
    Aim::AtMost(value)
}

const fn is(value: u64) -> Peer {
    Peer::Measured(value)
}

const NONE: Peer = Peer::Unknown;

const CREATE_10: Bench = bench("create", 10, 0, 5, 1, 1);
const CREATE_25: Bench = bench("create", 25, 0, 5, 1, 1);
const CREATE_100: Bench = bench("create", 100, 0, 5, 1, 5);
const CREATE_1000: Bench = bench("create", 1_000, 0, 1, 0, 900);
const VAST: Bench = bench("vast", 10_000, 0, 1, 0, 400);
const LOSSY_25: Bench = bench("create", 25, 20, 10, 2, 1);
const LOSSY_100: Bench = bench("create", 100, 20, 5, 1, 8);
const BURST: Bench = bench("burst", 25, 0, 200, 1, 4);
const ALL_WRITE: Bench = bench("all-write", 25, 0, 200, 1, 4);
const JOIN: Bench = bench("join-populated-network", 25, 0, 200, 1, 9);
const KILL: Bench = bench("kill", 25, 0, 70, 4, 1);
const KILL_WRITES: Bench = bench("kill-writes", 100, 0, 3, 1, 7);
const ONE_WAY_CUT: Bench = bench("one-way-cut", 100, 0, 3, 1, 6);
const LOST_PUSH: Bench = bench("lost-push", 1_000, 0, 2, 0, 300);
const RESTART: Bench = bench("restart", 10, 0, 10, 1, 1);
const PARTITION: Bench = bench("partition", 25, 0, 200, 12, 1);
const CONCURRENT: Bench = bench("concurrent", 10, 0, 10, 1, 1);
const LONG_PARTITION: Bench = bench("long-partition", 10, 0, 10, 1, 1);
const FORGED: Bench = bench("forged-future", 10, 0, 10, 1, 1);
const ASLEEP: Bench = bench("rotation-asleep", 10, 0, 200, 10, 1);
const IDLE: Bench = bench("idle", 50, 0, 3, 1, 2);
const IDLE_POPULATED: Bench = bench("idle-populated", 25, 0, 3, 1, 9);
const STEADY: Bench = bench("steady", 1_000, 0, 1, 0, 2_000);
const PAUSES: Bench = bench("pauses", 100, 0, 1, 0, 1_200);

const SEEN: (&str, Statistic) = ("one write seen by all", P99);
const SEEN_P50: (&str, Statistic) = ("one write seen by all", P50);
const COPIES: (&str, Statistic) =
    ("payload copies sent per node, hundredths", Number(Unit::Hundredths));
const BYTES: (&str, Statistic) = ("bytes sent in all", Number(Unit::Bytes));
const HELD: (&str, Statistic) = ("all rows held by all", Max);
const IDLE_RATE: (&str, Statistic) = ("idle bytes per second and node", Number(Unit::Rate));

const WRITE: &str = "One write reaches all nodes";
const PAYLOAD: &str = "Copies of a write sent per node";
const ONE_WRITER: &str = "10,000 entries of 100 bytes from one node, 25 nodes";
const ALL_WRITERS: &str = "25 nodes write 400 entries each";
const NEW_NODE: &str = "A new node fetches 10,000 entries, 25 nodes";
const NODE_KILLED: &str = "One of 25 nodes is killed";
const UNDETECTED_FAULT: &str = "Write latency during an undetected fault, 100 nodes";
const LOST: &str = "All copies of a push are lost, 3 of 1,000 nodes attached";
const PARTITIONED: &str = "Convergence after a 60 s partition into halves, 25 nodes";
const CORRECTNESS: &str = "Correctness";
const TRAFFIC: &str = "Bytes sent per node";
const DAY_OF_PAUSES: &str = "24 hours of pauses, 100 nodes, 1 % loss";

/// The rows of the results table, in display order.
pub const ROWS: &[Row] = &[
    row((WRITE, "10 nodes, p99"), CREATE_10, SEEN, most(4 * MS), is(539 * MS), is(300 * MS)),
    row((WRITE, "25 nodes, p99"), CREATE_25, SEEN, most(5 * MS), is(672 * MS), is(391 * MS)),
    row((WRITE, "100 nodes, p99"), CREATE_100, SEEN, most(7 * MS), is(961 * MS), is(470 * MS)),
    row((WRITE, "1,000 nodes, p99"), CREATE_1000, SEEN, most(12 * MS), NONE, NONE),
    row((WRITE, "10,000 nodes, p99"), VAST, SEEN, most(20 * MS), NONE, NONE),
    row((WRITE, "25, 20 % loss, p50"), LOSSY_25, SEEN_P50, most(15 * MS), is(566 * MS), NONE),
    row((WRITE, "25, 20 % loss, p99"), LOSSY_25, SEEN, most(150 * MS), is(890 * MS), NONE),
    row((WRITE, "100, 20 % loss, p50"), LOSSY_100, SEEN_P50, most(25 * MS), is(842 * MS), NONE),
    row((WRITE, "100, 20 % loss, p99"), LOSSY_100, SEEN, most(200 * MS), is(1_196 * MS), NONE),
    row((PAYLOAD, "25 nodes"), CREATE_25, COPIES, most(150), is(2_400), NONE),
    row((PAYLOAD, "100 nodes"), CREATE_100, COPIES, most(150), is(3_600), NONE),
    row((PAYLOAD, "25, 20 % loss"), LOSSY_25, COPIES, most(250), NONE, NONE),
    row((PAYLOAD, "100, 20 % loss"), LOSSY_100, COPIES, most(250), NONE, NONE),
    row((ONE_WRITER, "replicated, max"), BURST, HELD, most(S / 2), is(98 * S), is(2_100 * MS)),
    row((ONE_WRITER, "total bytes"), BURST, BYTES, most(33 * MB), is(163 * MB), is(29 * MB)),
    row((ALL_WRITERS, "replicated, max"), ALL_WRITE, HELD, most(S / 2), is(86 * S), is(800 * MS)),
    row((ALL_WRITERS, "total bytes"), ALL_WRITE, BYTES, most(33 * MB), is(199 * MB), is(24 * MB)),
    row(
        (NEW_NODE, "in sync, max"),
        JOIN,
        ("fresh node in sync", Max),
        most(S / 10),
        is(600 * MS),
        is(1_100 * MS),
    ),
    row((NEW_NODE, "total bytes"), JOIN, BYTES, most(1_200_000), is(88 * MB), is(2_800_000)),
    row(
        (NODE_KILLED, "suspected on all, p50"),
        KILL,
        ("killed, suspected on all", P50),
        most(1_500 * MS),
        NONE,
        NONE,
    ),
    row(
        (NODE_KILLED, "suspected on all, max"),
        KILL,
        ("killed, suspected on all", Max),
        most(2_500 * MS),
        NONE,
        NONE,
    ),
    row(
        (NODE_KILLED, "hidden on all, p50"),
        KILL,
        ("killed, hidden on all", P50),
        most(3 * S),
        is(7_400 * MS),
        is(1_550 * MS),
    ),
    row(
        (NODE_KILLED, "hidden on all, max"),
        KILL,
        ("killed, hidden on all", Max),
        most(5 * S),
        is(9_400 * MS),
        is(1_630 * MS),
    ),
    row(
        (NODE_KILLED, "visible on return, p50"),
        KILL,
        ("back, a row visible on all", P50),
        most(S / 5),
        is(6_100 * MS),
        NONE,
    ),
    row(
        (NODE_KILLED, "visible on return, max"),
        KILL,
        ("back, a row visible on all", Max),
        most(S),
        is(6_700 * MS),
        NONE,
    ),
    row(
        (UNDETECTED_FAULT, "5 nodes dead, p99"),
        KILL_WRITES,
        ("written after a kill, seen by all survivors", P99),
        most(S / 10),
        NONE,
        NONE,
    ),
    row(
        (UNDETECTED_FAULT, "one-way cut, p99"),
        ONE_WAY_CUT,
        ("written under a one-way cut, seen by all", P99),
        most(S / 10),
        NONE,
        NONE,
    ),
    row(
        (LOST, "repaired, p50"),
        LOST_PUSH,
        ("a push lost everywhere, repaired", P50),
        most(2 * S),
        NONE,
        NONE,
    ),
    row(
        (LOST, "repaired, max"),
        LOST_PUSH,
        ("a push lost everywhere, repaired", Max),
        most(5 * S),
        NONE,
        NONE,
    ),
    row(
        (PARTITIONED, "p50"),
        PARTITION,
        ("healed, all agree", P50),
        most(2 * S),
        is(16_400 * MS),
        NONE,
    ),
    row((PARTITIONED, "max"), PARTITION, ("healed, all agree", Max), most(5 * S), is(30 * S), NONE),
    row(
        (CORRECTNESS, "events on quick restart"),
        RESTART,
        ("events elsewhere", Number(Unit::Count)),
        most(0),
        Peer::Words("all"),
        NONE,
    ),
    row(
        (CORRECTNESS, "unresolved conflicts"),
        CONCURRENT,
        ("keys that never agree", Number(Unit::Count)),
        most(0),
        is(64),
        NONE,
    ),
    row(
        (CORRECTNESS, "resurrected rows"),
        LONG_PARTITION,
        ("deleted rows alive again", Number(Unit::Count)),
        most(0),
        Peer::Words("3 of 5"),
        NONE,
    ),
    row(
        (CORRECTNESS, "updates after a forgery"),
        FORGED,
        ("later updates seen, of 100", Number(Unit::Count)),
        Aim::AtLeast(100),
        Peer::Words("19 to 64"),
        NONE,
    ),
    row(
        (CORRECTNESS, "2 missed rotations, max"),
        ASLEEP,
        ("awake, a write read", Max),
        most(2 * S),
        is(87 * S),
        NONE,
    ),
    row((TRAFFIC, "idle, 50 nodes"), IDLE, IDLE_RATE, most(400), is(166), is(72_700)),
    row(
        (TRAFFIC, "idle, 10,000 entries, 25"),
        IDLE_POPULATED,
        IDLE_RATE,
        most(450),
        is(111_000),
        is(36_700),
    ),
    row(
        (TRAFFIC, "overhead, 1,000 nodes"),
        STEADY,
        ("bytes sent per node over payload and idle, hundredths", Number(Unit::Hundredths)),
        most(200),
        NONE,
        NONE,
    ),
    row(
        (DAY_OF_PAUSES, "removed by a 2 s pause"),
        PAUSES,
        ("removed by a short pause", Number(Unit::Count)),
        most(0),
        NONE,
        NONE,
    ),
    row(
        (DAY_OF_PAUSES, "removed by a 10 s pause"),
        PAUSES,
        ("removed by a long pause", Number(Unit::Count)),
        Aim::AsManyAs("long pauses"),
        NONE,
        NONE,
    ),
    // The scenario makes one long pause per hour, so a simulated day yields only 24 samples.
    Row {
        least: 24,
        ..row(
            (DAY_OF_PAUSES, "visible on resume, max"),
            PAUSES,
            ("awake, its rows visible again", Max),
            most(S),
            NONE,
            NONE,
        )
    },
];

/// Returns the benchmarks needed for these rows of the results table, without duplicates and with the fastest first.
pub fn benches<'a>(rows: impl IntoIterator<Item = &'a Row>) -> Vec<Bench> {
    let mut benches: Vec<Bench> = rows.into_iter().map(|row| row.bench).collect();
    benches.sort_unstable();
    benches.dedup();
    benches
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::suite::table::{INDENT, LABEL};

    #[test]
    fn benchmark_labels_are_unique_and_fit_the_results_table() {
        let names: BTreeSet<_> = ROWS.iter().map(|row| (row.section, row.label)).collect();
        assert_eq!(names.len(), ROWS.len());
        for row in ROWS {
            assert!(row.label.chars().count() <= LABEL - INDENT, "{}", row.label);
            assert!(!row.section.contains('|') && !row.label.contains('|'), "{}", row.label);
        }
    }

    #[test]
    fn benchmark_targets_are_grouped_by_report_section() {
        let mut sections: Vec<_> = ROWS.iter().map(|row| row.section).collect();
        sections.dedup();
        let different: BTreeSet<_> = sections.iter().collect();
        assert_eq!(different.len(), sections.len());
    }

    #[test]
    fn a_benchmark_used_by_several_performance_targets_runs_only_once() {
        let benches = benches(ROWS);
        let worlds: BTreeSet<_> =
            benches.iter().map(|bench| (bench.scenario, bench.nodes, bench.loss)).collect();
        assert_eq!(worlds.len(), benches.len());
        assert!(benches.windows(2).all(|pair| pair[0].cost <= pair[1].cost), "cheap ones first");
        assert!(benches.iter().all(|bench| bench.seeds > 0 && bench.quick <= bench.seeds));
    }

    #[test]
    fn the_quick_benchmarks_are_estimated_to_take_30_to_90_seconds() {
        let cost: u64 = benches(ROWS).iter().map(|bench| u64::from(bench.cost) * bench.quick).sum();
        assert!((30..=90).contains(&cost), "{cost} s");
    }
}
