//! `cargo xtask soak`: runs a cluster of real processes under writes and faults, for as long as
//! requested.
//!
//! In the end every node must hold exactly the acknowledged rows, memory and descriptors must not have
//! grown, and logs must be short. It always removes its processes and files. Must never need more
//! rights than a user has.

mod faults;
mod model;
mod vitals;

use std::{
    process::ExitCode,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use clap::Args;
use netdb_tests::{
    address::Addresses,
    agreement::wait_agreed,
    binaries::Binaries,
    cluster::Cluster,
    node::{FAST_DETECTION, Node},
};
use rand_chacha::{ChaCha8Rng, rand_core::SeedableRng};

use super::{Lane, Size, Verdict, inputs};
use crate::{interrupt::unless_interrupted, shell::Shell};
use faults::Faults;
use model::Model;
use vitals::Vitals;

const EXAMPLES: &str = "\
Examples:
  cargo xtask soak
  cargo xtask soak --minutes 60
  cargo xtask soak --minutes 2 --nodes 5 --seed 7";

/// The network of all rows.
const NETWORK: &str = "soak";
/// Retires old keys after a second. With the default of one minute, each rotation would have to wait for the previous
/// one.
const FLAGS: &[&str] = &["--key-retire-after", "1s"];
/// The time limit of the build: longer than any first build.
const BUILD_LIMIT: Duration = Duration::from_mins(30);
/// How often progress is printed.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(15);
/// The first measurement is taken after `1 / WARM_UP` of the run, by which time every queue and cache has been used.
const WARM_UP: u32 = 5;
/// The duration of the soak test when it runs as part of a long test run. `SHORT_SECONDS` is its duration in a short
/// run.
const LONG_MINUTES: u64 = 10;
const SHORT_SECONDS: u64 = 20;

#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Options {
    /// Duration of the test in minutes
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=1440))]
    minutes: u64,
    /// Number of nodes
    #[arg(long, value_name = "N", default_value_t = 25, value_parser = clap::value_parser!(u16).range(3..=100))]
    nodes: u16,
    /// The seed that decides all writes and faults
    #[arg(long, default_value_t = 1)]
    seed: u64,
}

pub(crate) const LANE: Lane = Lane {
    name: "soak",
    size: Size::Long,
    about: "25 real processes under writes, kills, restarts, pauses and key rotations",
    inputs: &[inputs::PROGRAMS],
    limit: Duration::from_mins(5),
    run: |shell| {
        let long = Duration::from_mins(LONG_MINUTES);
        let time = if shell.long() { long } else { Duration::from_secs(SHORT_SECONDS) };
        let plan = Plan { time, nodes: 25, seed: 1 };
        let binaries = shell.build_all()?;
        let runtime = tokio::runtime::Runtime::new().context("starting a runtime")?;
        runtime.block_on(soak(binaries, &plan))?;
        Ok(Verdict::Passed)
    },
};

/// The settings of a soak test.
struct Plan {
    time: Duration,
    nodes: usize,
    seed: u64,
}

/// Builds the programs and runs the test.
pub(crate) fn run(options: &Options) -> Result<ExitCode> {
    let binaries = Shell::new("soak", Instant::now() + BUILD_LIMIT, false).build_nodes()?;
    let plan = Plan {
        time: Duration::from_mins(options.minutes),
        nodes: options.nodes.into(),
        seed: options.seed,
    };
    let run = async { soak(binaries, &plan).await.map(|()| ExitCode::SUCCESS) };
    unless_interrupted(run, || {
        println!("\nInterrupted: every process was ended.");
    })
}

async fn soak(binaries: Binaries, plan: &Plan) -> Result<()> {
    println!("{} nodes join, seed {}.", plan.nodes, plan.seed);
    let mut cluster =
        Cluster::found(binaries, Addresses::apart(), &[FLAGS, FAST_DETECTION].concat()).await?;
    let result = stages(plan, &mut cluster).await;
    if result.is_err() {
        println!("\n{}", cluster.tails());
    }
    result
}

async fn stages(plan: &Plan, cluster: &mut Cluster) -> Result<()> {
    while cluster.nodes.len() < plan.nodes {
        cluster.grow().await?;
    }
    cluster.wait_whole().await?;
    let all: Vec<usize> = (0..plan.nodes).collect();
    cluster.attach(NETWORK, &all).await?;
    let mut rng = ChaCha8Rng::seed_from_u64(plan.seed);
    let mut model = Model::new(plan.nodes);
    let mut faults = Faults::default();
    let began = Instant::now();
    let mut before = None;
    let mut told = began;
    while began.elapsed() < plan.time {
        faults.step(cluster, &mut model, &mut rng).await?;
        model.write_some(cluster, &faults, &mut rng).await?;
        if before.is_none() && began.elapsed() > plan.time / WARM_UP {
            before = Some(Vitals::of(cluster, &faults)?);
        }
        if told.elapsed() > PROGRESS_INTERVAL {
            told = Instant::now();
            let left = plan.time.saturating_sub(began.elapsed());
            println!("{} writes, {faults}; {} s left", model.written(), left.as_secs());
        }
    }
    faults.end(cluster, &mut model).await?;
    let before = before.context("the time was too short to take vitals")?;
    verdict(cluster, &model, &faults, &before).await
}

/// Checks that every node holds exactly the acknowledged rows, and that resource usage has not grown.
async fn verdict(cluster: &Cluster, model: &Model, faults: &Faults, before: &Vitals) -> Result<()> {
    println!("{} writes, {faults}; all is quiet now.", model.written());
    cluster.wait_whole().await?;
    let nodes: Vec<&Node> = cluster.nodes.iter().collect();
    let agreed = wait_agreed(&nodes, NETWORK).await?;
    println!("every node holds {} rows, hash {}", agreed.entries, agreed.hash);
    model.check(&nodes).await?;
    println!("these are the rows that were acknowledged, in both tables");
    let after = Vitals::of(cluster, faults)?;
    println!("{:<28} {:>12} {:>12}", "", "before", "after");
    for (what, was, is) in before.beside(&after) {
        println!("{what:<28} {was:>12} {is:>12}");
    }
    let lines = vitals::log_lines(cluster);
    let allowed = vitals::lines_allowed(cluster.nodes.len(), faults.count());
    println!("{:<28} {:>12} {lines:>12}", "lines in all logs (limit)", allowed);
    ensure!(lines <= allowed, "the logs have {lines} lines, more than {allowed}");
    before.check(&after)
}
