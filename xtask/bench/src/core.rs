//! `bench core`: measures single-node operations with Criterion, and compares the results with their targets.

use std::{
    fs::{self, File},
    process::{Command, ExitCode},
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use clap::Args;
use serde::{Deserialize, Serialize};
use xtask::{
    figures::{
        Unit, {self},
    },
    shell::{Shell, cargo, target_dir},
};

pub(super) const ABOUT: &str = "the cost of one node's work: writes, packets, commits, memory";

/// The time limit, with the build of all dependencies.
const LIMIT: Duration = Duration::from_mins(40);
/// The numbers of rows for which memory is measured.
const ROWS: [&str; 2] = ["100000", "1000000"];

#[derive(Args)]
pub(crate) struct Options {
    /// Measure for a tenth of the time: the figures are rougher
    #[arg(long)]
    quick: bool,
    /// Print the result as JSON; progress stays on standard error
    #[arg(long)]
    json: bool,
}

/// A Criterion benchmark and its target.
struct Timed {
    /// Criterion's ID, as `group/name`.
    id: &'static str,
    words: &'static str,
    /// The number of operations in one Criterion iteration.
    each: f64,
    aim: Target,
}

/// The limit for a figure.
#[derive(Clone, Copy)]
enum Target {
    None,
    /// The maximum time in nanoseconds.
    Nanos(f64),
    /// The maximum ratio to the time of the named benchmark.
    Times(f64, &'static str),
}

const fn timed(id: &'static str, words: &'static str, each: f64, aim: Target) -> Timed {
    Timed { id, words, each, aim }
}

const BARE: &str = "packet/bare-cipher";

const TIMED: &[Timed] = &[
    timed("write/create", "create a row, no watches", 1.0, Target::Nanos(1_500.0)),
    timed("write/update", "update a row, no watches", 1.0, Target::Nanos(1_500.0)),
    timed("write/get", "look one of 10,000 rows up", 1.0, Target::None),
    timed("received/merged", "merge a received row", 1.0, Target::Nanos(2_000.0)),
    timed("received/taken", "take a message of 10 in, per row", 10.0, Target::Nanos(2_000.0)),
    timed("watched/1", "update told to 1 watch", 1.0, Target::None),
    timed("watched/10", "update told to 10 watches", 1.0, Target::None),
    timed("watched/100", "update told to 100 watches", 1.0, Target::None),
    timed("packet/seal-open", "seal and open 1,400 bytes", 1.0, Target::Times(1.2, BARE)),
    timed(BARE, "the same with the bare cipher", 1.0, Target::None),
    timed("message/encode", "encode a message of 10 rows", 1.0, Target::None),
    timed("message/decode", "decode it", 1.0, Target::None),
    timed(
        "signatures/single-signed-writer",
        "a single write, signed: its writer",
        1.0,
        Target::None,
    ),
    timed(
        "signatures/single-signed-receiver",
        "a single write, signed: a receiver",
        1.0,
        Target::None,
    ),
    timed(
        "signatures/bulk-signed-writer",
        "a row in bulk, signed: its writer",
        100.0,
        Target::None,
    ),
    timed(
        "signatures/bulk-signed-receiver",
        "a row in bulk, signed: a receiver",
        100.0,
        Target::None,
    ),
    timed("commit/one-writer", "acknowledged Cluster write, alone", 1.0, Target::None),
    timed("commit/64-writers", "the same, 64 callers at once", 1.0, Target::None),
];

/// The maximum memory overhead per row in bytes, excluding key and value.
const MAX_ROW_OVERHEAD_BYTES: u64 = 250;

/// One line of the table.
#[derive(Serialize)]
struct Figure {
    what: String,
    measured: f64,
    unit: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    aim: Option<f64>,
}

/// Criterion's result file.
#[derive(Deserialize)]
struct Estimates {
    median: Estimate,
}

#[derive(Deserialize)]
struct Estimate {
    point_estimate: f64,
}

/// The output of the memory benchmark.
#[derive(Deserialize)]
struct Memory {
    beyond_key_and_value: u64,
}

pub(super) fn run(options: &Options) -> Result<ExitCode> {
    let shell = Shell::new("bench", Instant::now() + LIMIT, false).aside();
    let mut bench =
        cargo(["bench", "--package", "netdb-microbench", "--bench", "core", "--", "--noplot"]);
    if options.quick {
        bench.args(["--warm-up-time", "0.3", "--measurement-time", "0.5"]);
    }
    shell.run(redirect_to_stderr(&mut bench)?)?;
    let mut figures = Vec::new();
    for timed in TIMED {
        figures.push(figure(timed)?);
    }
    for rows in ROWS {
        figures.push(memory(&shell, rows)?);
    }
    let missed = figures.iter().any(|figure| !figure.is_held());
    if options.json {
        println!("{}", serde_json::to_string_pretty(&figures)?);
    } else {
        println!("{}", table(&figures));
    }
    Ok(if missed { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

fn figure(timed: &Timed) -> Result<Figure> {
    let measured = median(timed.id)? / timed.each;
    let aim = match timed.aim {
        Target::None => None,
        Target::Nanos(nanos) => Some(nanos),
        Target::Times(most, other) => Some(most * median(other)?),
    };
    Ok(Figure { what: timed.words.to_owned(), measured, unit: "ns", aim })
}

/// Reads the median time of one iteration of the Criterion benchmark `id`, in nanoseconds.
fn median(id: &str) -> Result<f64> {
    let path = target_dir().join("criterion").join(id).join("new/estimates.json");
    let text = fs::read_to_string(&path).with_context(|| format!("reading {}", path.display()))?;
    let estimates: Estimates = serde_json::from_str(&text).context("reading an estimate")?;
    Ok(estimates.median.point_estimate)
}

fn memory(shell: &Shell, rows: &str) -> Result<Figure> {
    let told = target_dir().join("bench-memory.json");
    let output = File::create(&told).with_context(|| format!("creating {}", told.display()))?;
    let mut bench =
        cargo(["bench", "--quiet", "--package", "netdb-embedded", "--bench", "memory", "--"]);
    shell.run(bench.arg(rows).stdout(output))?;
    let memory: Memory = serde_json::from_str(&fs::read_to_string(&told)?)
        .context("reading what the memory benchmark printed")?;
    Ok(Figure {
        what: format!("memory of a row beyond key and value, {rows} rows"),
        measured: exact(memory.beyond_key_and_value),
        unit: "bytes",
        aim: Some(exact(MAX_ROW_OVERHEAD_BYTES)),
    })
}

/// Sends a command's output to standard error: standard output is only for the result.
fn redirect_to_stderr(command: &mut Command) -> Result<&mut Command> {
    use std::os::fd::AsFd;
    let error = std::io::stderr().as_fd().try_clone_to_owned()?;
    Ok(command.stdout(error))
}

#[expect(clippy::cast_precision_loss, reason = "far below 2^53")]
fn exact(bytes: u64) -> f64 {
    bytes as f64
}

impl Figure {
    fn is_held(&self) -> bool {
        self.aim.is_none_or(|aim| self.measured <= aim)
    }
}

fn table(figures: &[Figure]) -> String {
    let cells = |figure: &Figure| {
        let Figure { what, measured, unit, aim } = figure;
        let aimed = aim.map_or_else(String::new, |aim| shown(aim, unit));
        let held = if figure.is_held() { "" } else { "  MISSED" };
        let ratio = aim.map_or_else(String::new, |aim| format!("{:.2}{held}", measured / aim));
        [what.clone(), shown(*measured, unit), aimed, ratio]
    };
    let head = ["what", ">measured", ">aim", "ratio"];
    figures::table(head, figures.iter().map(cells)).trim_end().to_owned()
}

pub(super) fn shown(figure: f64, unit: &str) -> String {
    match unit {
        "ns" if figure >= 1e3 => Unit::Microseconds.show(figure / 1e3),
        _ => format!("{figure:.0} {unit}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missed_performance_target_is_marked_in_the_results_table() {
        let figure = |measured, aim| Figure { what: "x".into(), measured, unit: "ns", aim };
        let figures = [figure(1_000.0, Some(500.0)), figure(1.0, Some(2.0)), figure(2e6, None)];
        assert_eq!(figures.each_ref().map(Figure::is_held), [false, true, true]);
        let text = table(&figures);
        let lines: Vec<&str> = text.lines().collect();
        assert!(lines[1].ends_with("1.00 µs  500 ns  2.00  MISSED"), "{text}");
        assert!(lines[2].ends_with("0.50") && lines[3].ends_with("2.00 ms"), "{text}");
    }

    #[test]
    fn every_target_defined_as_a_ratio_to_another_benchmark_names_an_existing_one() {
        for timed in TIMED {
            if let Target::Times(_, other) = timed.aim {
                assert!(TIMED.iter().any(|timed| timed.id == other), "{other}");
            }
        }
    }
}
