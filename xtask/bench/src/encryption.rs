//! `bench encryption`: compares container traffic through netnode's userspace tunnel with wireguard-go.
//!
//! Each contender has two hosts of its own, and the contenders take turns, so that a change in the machine's speed
//! affects all of them. This program runs itself again in namespaces of its own, so it does not change the machine.

mod pair;
mod wireguard_go;

use std::{process::ExitCode, time::Duration};

use anyhow::{Context, Result};
use clap::Args;
use netdb_tests::namespaces::Namespaces;
use tokio::runtime::Runtime;
use xtask::{netns, tools};

use self::pair::{Pair, Sample};
use super::{
    lines::{self, Line, Unit},
    programs::{Programs, build_shell},
};

pub(super) const ABOUT: &str =
    "container traffic through the userspace tunnel, beside wireguard-go";

/// The time limit, excluding the build.
const LIMIT: Duration = Duration::from_mins(20);

#[derive(Args)]
pub(crate) struct Options {
    /// Number of turns for each contender
    #[arg(long, default_value_t = 9, value_parser = clap::value_parser!(u16).range(1..=25))]
    rounds: u16,
    /// Seconds of TCP streaming in each turn
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u64).range(1..=10))]
    seconds: u64,
    #[command(flatten)]
    programs: Programs,
    /// Print the result as JSON; progress stays on standard error
    #[arg(long)]
    json: bool,
    /// Internal: this is the child process in the new namespaces
    #[arg(long, hide = true)]
    apart: bool,
}

/// The samples of each contender, with one sample for each round.
#[derive(Default)]
struct Samples {
    netnode: Vec<Sample>,
    go_vxlan: Vec<Sample>,
    go_plain: Vec<Sample>,
    unencrypted: Vec<Sample>,
}

pub(super) fn run(options: &Options) -> Result<ExitCode> {
    if options.apart {
        let samples = Runtime::new().context("starting a runtime")?.block_on(measure(options))?;
        let lines = samples.lines();
        println!("{}", if options.json { lines::json(&lines)? } else { lines::table(&lines) });
        return Ok(ExitCode::SUCCESS);
    }
    if let Some(why) = netns::missing() {
        eprintln!("SKIPPED: {why}");
        return Ok(ExitCode::FAILURE);
    }
    tools::encryption_benchmark(&build_shell())?;
    options.programs.build()?;
    netns::again(LIMIT)
}

async fn measure(options: &Options) -> Result<Samples> {
    let (namespaces, binaries) = (Namespaces::new()?, options.programs.binaries()?);
    let wireguard_go = tools::encryption_benchmark(&build_shell())?;
    let [mut netnode, mut go_vxlan, mut go_plain, mut unencrypted] = [
        Pair::new(&namespaces, "netnode")?,
        Pair::new(&namespaces, "go-vxlan")?,
        Pair::new(&namespaces, "go-plain")?,
        Pair::new(&namespaces, "unencrypted")?,
    ];
    netnode.add_encrypted_overlay(&namespaces, &binaries).await?;
    go_vxlan.add_wireguard_go(&wireguard_go).await?;
    go_vxlan.add_unencrypted_overlay(&namespaces, &binaries).await?;
    go_plain.add_wireguard_go(&wireguard_go).await?;
    unencrypted.add_unencrypted_overlay(&namespaces, &binaries).await?;
    let (mut samples, time) = (Samples::default(), Duration::from_secs(options.seconds));
    for round in 1..=options.rounds {
        eprintln!("round {round} of {}", options.rounds);
        samples.netnode.push(netnode.measure(time)?);
        samples.go_vxlan.push(go_vxlan.measure(time)?);
        samples.go_plain.push(go_plain.measure(time)?);
        samples.unencrypted.push(unencrypted.measure(time)?);
    }
    Ok(samples)
}

impl Samples {
    fn lines(&self) -> Vec<Line> {
        let Self { netnode, go_vxlan, go_plain, unencrypted } = self;
        let line = |what, samples: &[Sample], (unit, figure): Figure| {
            Line::new(what, unit, &samples.iter().map(figure).collect::<Vec<_>>())
        };
        // Each ratio compares two samples of the same round.
        let ratio = |what, others: &[Sample], (_, figure): Figure| {
            let ratios = netnode.iter().zip(others).map(|(own, other)| figure(own) / figure(other));
            Line::new(what, Unit::Share, &ratios.collect::<Vec<_>>())
        };
        vec![
            line("bytes per CPU second, netnode", netnode, EFFICIENCY),
            line("bytes per CPU second, wireguard-go with VXLAN", go_vxlan, EFFICIENCY),
            line("bytes per CPU second, wireguard-go with plain TCP", go_plain, EFFICIENCY),
            line("bytes per CPU second, unencrypted VXLAN", unencrypted, EFFICIENCY),
            ratio("bytes per CPU second ÷ wireguard-go with VXLAN", go_vxlan, EFFICIENCY)
                .at_least(4.0),
            ratio("bytes per CPU second ÷ wireguard-go with plain TCP", go_plain, EFFICIENCY)
                .at_least(2.0),
            line("TCP, netnode", netnode, RATE),
            line("TCP, wireguard-go with VXLAN", go_vxlan, RATE),
            line("TCP, wireguard-go with plain TCP", go_plain, RATE),
            line("TCP, unencrypted VXLAN", unencrypted, RATE),
            line("round trip, netnode", netnode, ROUND_TRIP),
            line("round trip, wireguard-go with VXLAN", go_vxlan, ROUND_TRIP),
            line("round trip, wireguard-go with plain TCP", go_plain, ROUND_TRIP),
            line("round trip, unencrypted VXLAN", unencrypted, ROUND_TRIP),
            ratio("round trip ÷ wireguard-go with VXLAN", go_vxlan, ROUND_TRIP).aim(0.6),
            line("resident memory, netnode-tunnel", netnode, MEMORY).aim(12e6),
            line("resident memory, wireguard-go with VXLAN", go_vxlan, MEMORY),
            line("resident memory, wireguard-go with plain TCP", go_plain, MEMORY),
        ]
    }
}

/// A figure's unit, and how to read the figure from a sample.
type Figure = (Unit, fn(&Sample) -> f64);

const EFFICIENCY: Figure = (Unit::Bytes, |sample| sample.bytes_per_cpu_second);
const RATE: Figure = (Unit::Gigabits, |sample| sample.gigabits_per_second);
const ROUND_TRIP: Figure = (Unit::Microseconds, |sample| sample.round_trip_us);
const MEMORY: Figure = (Unit::Bytes, |sample| sample.tunnel_resident_bytes);
