//! `bench cluster`: measures real processes at each packet loss rate, then runs the simulator and prints a
//! comparison.
//!
//! For each loss rate, xtask re-executes itself in a new network namespace.

use std::{
    fs,
    path::Path,
    process::{Command, ExitCode},
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use clap::Args;
use nix::sys::{prctl::set_pdeathsig, signal::Signal};
use xtask::{
    interrupt::unless_interrupted,
    netns, process,
    shell::{Shell, cargo, target_dir, xtask_path},
};

use super::{
    loopback::Wire,
    programs::{Programs, build_shell},
    simulated::{Simulations, simulate},
    stages::{
        Stage, {self},
    },
    table::{self, Run},
    testbed::{Measured, Testbed, progress},
};

pub(super) const ABOUT: &str =
    "real netnode processes on the loopback beside the simulator, without and with lost packets";

/// The time limit for the real clusters and the simulations, excluding the build.
const LIMIT: Duration = Duration::from_mins(10);
/// The part of the time limit that is reserved for the simulations.
const SIMULATION_BUDGET: Duration = Duration::from_secs(80);
/// The time reserved for shutting down after the last stage.
const SHUTDOWN_BUDGET: Duration = Duration::from_secs(10);
/// The argument that indicates to the child process that it has its own namespace.
const ISOLATED_ARG: &str = "apart";
/// The relative shares of the time budget for the run without packet loss and for each run with loss. The lossless run
/// gets more, because it has more to measure.
const LOSSLESS_SHARE: u32 = 3;
const LOSSY_SHARE: u32 = 2;

#[derive(Args, Default)]
pub(crate) struct Options {
    /// Number of netnode processes
    #[arg(long, default_value_t = 25, value_parser = clap::value_parser!(u16).range(2..=100))]
    nodes: u16,
    /// Packet loss rates in percent; each gets its own cluster
    #[arg(
        long,
        value_name = "P,P",
        value_delimiter = ',',
        default_values_t = [0, 5, 20],
        value_parser = clap::value_parser!(u8).range(0..=90)
    )]
    loss: Vec<u8>,
    /// Run only these stages, separated by commas [default: all, idle only without loss]
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    only: Vec<Stage>,
    /// Skip the simulator
    #[arg(long)]
    only_real: bool,
    #[command(flatten)]
    programs: Programs,
    /// Print the result as JSON; progress stays on standard error
    #[arg(long)]
    json: bool,
    /// Internal: the child process's result file, its time budget in seconds, and whether it has its own
    /// namespace
    #[arg(long, hide = true, num_args = 3, value_names = ["FILE", "SECONDS", "PLACE"])]
    inside: Vec<String>,
}

pub(super) fn run(options: &Options) -> Result<ExitCode> {
    if let [file, seconds, place] = options.inside.as_slice() {
        let budget = Duration::from_secs(seconds.parse().context("seconds")?);
        return inside(options, Path::new(file), budget, place == ISOLATED_ARG);
    }
    options.programs.build()?;
    if !options.only_real {
        build_shell().run(&mut cargo(["build", "--release", "--package=netdb-sim"]))?;
    }
    let began = Instant::now();
    let missing = netns::missing();
    let mut runs = Vec::new();
    for loss in &options.loss {
        let left = LIMIT.saturating_sub(SIMULATION_BUDGET).saturating_sub(began.elapsed());
        let measured = match &missing {
            Some(why) if *loss > 0 => Measured { failed: vec![why.clone()], ..Measured::default() },
            _ => real(options, *loss, share(options, runs.len(), left), missing.as_deref()),
        };
        runs.push(Run { loss: *loss, measured, simulations: Simulations::default() });
    }
    let shell = Shell::new("bench", began + LIMIT, false).aside();
    for run in runs.iter_mut().filter(|_| !options.only_real) {
        let figures = run.measured.samples.keys().copied();
        let nodes = usize::from(options.nodes);
        run.simulations = simulate(&shell, &target_dir().join("release"), figures, nodes, run.loss);
    }
    let text = if options.json {
        table::json(usize::from(options.nodes), &runs)?
    } else {
        table::table(usize::from(options.nodes), &runs)
    };
    println!("{text}");
    eprintln!("{:.0?} in all, without the build", began.elapsed());
    let failed = runs
        .iter()
        .any(|run| !run.measured.failed.is_empty() || !run.simulations.failed.is_empty());
    Ok(if failed { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

/// Runs some stages on a cluster of these programs, without packet loss.
pub(super) fn measure_programs(programs: Programs, nodes: u16, stages: &[Stage]) -> Measured {
    let options = Options { nodes, only: stages.to_vec(), programs, ..Options::default() };
    real(&options, 0, LIMIT, netns::missing().as_deref())
}

/// Returns how much of the remaining time budget `left` goes to the next benchmark run. There is one run per packet
/// loss rate, and `done` runs have finished.
fn share(options: &Options, done: usize, left: Duration) -> Duration {
    let weight = |loss: &u8| if *loss == 0 { LOSSLESS_SHARE } else { LOSSY_SHARE };
    let ahead = options.loss.get(done..).unwrap_or_default();
    let all: u32 = ahead.iter().map(weight).sum();
    left * ahead.first().map_or(0, weight) / all.max(1)
}

/// Measures one loss rate in a child process, in a network namespace if possible.
fn real(options: &Options, loss: u8, budget: Duration, missing: Option<&str>) -> Measured {
    eprintln!("\n{} nodes, {loss} % loss, at most {budget:.0?}", options.nodes);
    let file = target_dir().join("bench-real.json");
    let load = process::load();
    let measured = again(options, loss, budget, missing.is_none(), &file);
    let mut measured = measured.unwrap_or_else(|error| Measured {
        failed: vec![format!("{error:#}")],
        ..Measured::default()
    });
    if let (Some(before), Some(after)) = (load, process::load()) {
        let note = format!("load average of the machine {before} before, {after} after");
        measured.notes.push(note);
    }
    if let Some(why) = missing {
        measured.notes.push(format!("not in a namespace of its own: {why}"));
    }
    measured
}

fn again(
    options: &Options,
    loss: u8,
    budget: Duration,
    apart: bool,
    file: &Path,
) -> Result<Measured> {
    // Remove the result of an earlier run, if any.
    let _ = fs::remove_file(file);
    let program = xtask_path()?;
    let mut command = Command::new(&program);
    if apart {
        command = netns::enter();
        command.arg(program);
    }
    let (nodes, loss) = (options.nodes.to_string(), loss.to_string());
    let seconds = budget.saturating_sub(SHUTDOWN_BUDGET).as_secs().to_string();
    command.args(["bench", "cluster", "--nodes", &nodes, "--loss", &loss]);
    let place = if apart { ISOLATED_ARG } else { "here" };
    command.args(options.only.iter().flat_map(|stage| ["--only".to_owned(), stage.name()]));
    command.arg("--programs").arg(options.programs.directory());
    command.arg("--inside").arg(file).args([&seconds, place]);
    Shell::new("bench", Instant::now() + budget, false).aside().run(&mut command)?;
    let text = fs::read_to_string(file).context("reading what was measured")?;
    serde_json::from_str(&text).context("reading what was measured")
}

/// The entry point of the child process: measures, and writes the result to `file`.
fn inside(options: &Options, file: &Path, budget: Duration, apart: bool) -> Result<ExitCode> {
    let end = Instant::now() + budget;
    // Ends this process, and its nodes with it, if its parent is killed.
    set_pdeathsig(Signal::SIGTERM).context("asking to be told of the end of the parent")?;
    let loss = options.loss.first().copied().unwrap_or_default();
    let work = async {
        let measured = measure(options, loss, apart, end).await?;
        fs::write(file, serde_json::to_string(&measured)?)
            .with_context(|| format!("writing {}", file.display()))?;
        Ok(ExitCode::SUCCESS)
    };
    unless_interrupted(work, || progress("interrupted: every process was ended"))
}

async fn measure(options: &Options, loss: u8, apart: bool, end: Instant) -> Result<Measured> {
    let wire = if apart { Some(Wire::up().await?) } else { None };
    let binaries = options.programs.binaries()?;
    let testbed = Testbed::start(usize::from(options.nodes), binaries, wire).await?;
    stages::run(testbed, &stages::chosen(&options.only, loss), loss, end).await
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        options: Options,
    }

    fn parsed(words: &[&str]) -> Result<Options, clap::Error> {
        Line::try_parse_from([&["bench"], words].concat()).map(|line| line.options)
    }

    #[test]
    fn command_line_options_are_parsed_and_validated() {
        let plain = parsed(&[]).unwrap();
        assert_eq!((plain.nodes, plain.loss.as_slice()), (25, [0, 5, 20].as_slice()));
        let other = parsed(&["--nodes", "5", "--loss", "0,1", "--only", "kill,heal"]).unwrap();
        assert_eq!((other.nodes, other.loss.as_slice()), (5, [0, 1].as_slice()));
        assert_eq!(other.only, [Stage::Kill, Stage::Heal]);
        for wrong in [["--nodes", "1"], ["--loss", "91"], ["--only", "x"]] {
            assert!(parsed(&wrong).is_err(), "{wrong:?}");
        }
    }

    #[test]
    fn the_benchmarks_time_budget_is_split_among_the_loss_rates_still_to_measure() {
        let options = parsed(&["--loss", "0,5,20"]).unwrap();
        let left = Duration::from_secs(700);
        assert_eq!(share(&options, 0, left), Duration::from_mins(5));
        assert_eq!(share(&options, 1, left), Duration::from_secs(350));
        assert_eq!(share(&options, 2, left), left);
    }
}
