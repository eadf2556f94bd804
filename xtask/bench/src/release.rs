//! `bench release`: compares the shipped build of the working tree with a release.
//!
//! The two builds take turns, so that other load on the machine affects both.

use std::{collections::BTreeMap, process::ExitCode};

use anyhow::{Context, Result, ensure};
use clap::Args;
use xtask::{
    figures::{percentile, table},
    lanes::upgrade::{LATEST_RELEASE, unpack},
    shell::root,
};

use super::{
    cluster::measure_programs,
    figure::Figure,
    programs::{Programs, build_shell},
    stages::Stage,
};

pub(super) const ABOUT: &str =
    "the working tree next to the latest release: writes, idle CPU and memory";

const STAGES: [Stage; 3] = [Stage::Idle, Stage::Create, Stage::Burst];
/// The rows of the comparison table, each as a metric and the percentile of its samples to compare.
const ROWS: [(Figure, usize); 10] = [
    (Figure::Create, 50),
    (Figure::Create, 99),
    (Figure::CreateCpu, 50),
    (Figure::Burst, 50),
    (Figure::BurstCpu, 50),
    (Figure::BurstBytes, 50),
    (Figure::IdleCpu, 50),
    (Figure::IdleBytes, 50),
    (Figure::IdleMemory, 50),
    (Figure::FullMemory, 50),
];

type Samples = BTreeMap<Figure, Vec<u64>>;

#[derive(Args)]
pub(crate) struct Options {
    /// The commit of a release, or a directory with its netnode and netdbctl
    #[arg(long, value_name = "RELEASE", default_value = LATEST_RELEASE)]
    against: String,
    /// The number of processes
    #[arg(long, default_value_t = 25, value_parser = clap::value_parser!(u16).range(2..=100))]
    nodes: u16,
    /// How often each build is measured; a round takes three minutes
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=20))]
    rounds: u16,
    #[command(flatten)]
    programs: Programs,
}

pub(super) fn run(options: &Options) -> Result<ExitCode> {
    let release = find_release(&options.against)?;
    options.programs.build()?;
    let (mut old, mut new) = (Samples::new(), Samples::new());
    for _ in 0..options.rounds {
        for (programs, samples) in [(&release, &mut old), (&options.programs, &mut new)] {
            let measured = measure_programs(programs.clone(), options.nodes, &STAGES);
            let (directory, failed) = (programs.directory(), measured.failed.join("; "));
            ensure!(failed.is_empty(), "failed to measure {}: {failed}", directory.display());
            for (figure, more) in measured.samples {
                samples.entry(figure).or_default().extend(more);
            }
        }
    }
    print!("{}", compare(&old, &new));
    Ok(ExitCode::SUCCESS)
}

fn find_release(name: &str) -> Result<Programs> {
    let named = root().join(name);
    let directory = if named.is_dir() { Some(named) } else { unpack(&build_shell(), name)? };
    let directory = directory.with_context(|| {
        format!(
            "the programs of release {name} were not found. Unpack its package with `dpkg -x PACKAGE DIR`, and pass \
             `--against DIR/usr/bin`"
        )
    })?;
    let release = Programs { given: Some(directory) };
    release.binaries().map(|_| release)
}

#[expect(clippy::cast_precision_loss, reason = "samples are far below 2^53")]
fn compare(old: &Samples, new: &Samples) -> String {
    let row = |(figure, percent): (Figure, usize)| {
        let value = |samples: &Samples| Some(percentile(samples.get(&figure)?, percent)? as f64);
        let (old, new, unit) = (value(old)?, value(new)?, figure.unit());
        let name = if percent == 50 { figure.words().to_owned() } else { format!("  p{percent}") };
        Some([name, unit.show(old), unit.show(new), format!("{:.2}", new / old)])
    };
    table(["median", ">release", ">working tree", ">ratio"], ROWS.into_iter().filter_map(row))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_comparison_ratio_exceeds_one_if_the_working_tree_is_slower_than_the_release() {
        let samples = |times: [u64; 3]| Samples::from([(Figure::Create, times.to_vec())]);
        let table = compare(&samples([100, 200, 800]), &samples([300, 300, 400]));
        let ratios: Vec<_> = table.lines().filter_map(|line| line.rsplit(' ').next()).collect();
        assert_eq!(ratios, ["ratio", "1.50", "0.50"]);
    }
}
