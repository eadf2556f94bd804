//! `sweep`: scenarios × sizes × seeds, or a suite, on all cores.

use std::{collections::BTreeMap, process::ExitCode, time::Duration};

use clap::{Args, ValueEnum};
use netdb_sim::{
    figures::Figures,
    scenario::{self, Scenario},
    seed,
    suite::standard::{self, Run},
    world::RARE_STATES,
};

use super::{
    Network, anchors, named, numbers,
    out::{self, To},
    pool::{self, Done, Job},
    progress::Progress,
    report_error, unknown_scenario,
};

/// The default number of seeds.
const SEEDS: u64 = 100;

#[derive(Args)]
pub(super) struct Options {
    /// The scenario to run, or `all`
    #[arg(long, default_value = "churn", conflicts_with = "suite")]
    scenario: String,
    /// A fixed set of runs
    #[arg(long)]
    suite: Option<Suite>,
    /// Number of seeds; an upper limit for the anchors suite [default: 100, or 1,000 for the standard suite]
    #[arg(long, value_parser = numbers::one_or_more::<u64>)]
    pub(super) seeds: Option<u64>,
    /// The first seed
    #[arg(long, default_value_t = 1)]
    pub(super) first: u64,
    /// Cluster sizes, separated by commas [default: the scenario's own]
    #[arg(long, value_name = "N,N", value_delimiter = ',', value_parser = numbers::hosts, conflicts_with = "suite")]
    nodes: Vec<usize>,
    /// Loss rates in percent, separated by commas; each rate is run with each size
    #[arg(long, value_name = "P,P", value_delimiter = ',', value_parser = numbers::percent, allow_negative_numbers = true, conflicts_with_all = ["suite", "loss"])]
    losses: Vec<f64>,
    /// Number of parallel runs [default: one per core]
    #[arg(long, value_parser = numbers::one_or_more::<usize>)]
    pub(super) jobs: Option<usize>,
    /// Run each seed twice and compare the traces
    #[arg(long)]
    pub(super) twice: bool,
    #[command(flatten)]
    network: Network,
    /// Print one report per run (anchors: one row) as a line of JSON
    #[arg(long)]
    pub(super) json: bool,
    /// Print the figures of each run as CSV
    #[arg(long, conflicts_with_all = ["json", "suite"])]
    csv: bool,
    #[command(flatten)]
    pub(super) of_suites: OfSuites,
}

/// The options that only suites have.
#[derive(Args)]
pub(super) struct OfSuites {
    /// Run only part of a suite, which takes about a minute on two cores
    #[arg(long)]
    pub(super) quick: bool,
    /// Run only the anchors whose section, label or scenario contains one of these comma-separated texts
    #[arg(long, value_name = "TEXT,TEXT", value_delimiter = ',')]
    pub(super) rows: Vec<String>,
    /// Skip rows and scenarios with more nodes than this
    #[arg(long, value_name = "N")]
    pub(super) largest: Option<usize>,
    /// Write the table of anchors into this page; skipped rows keep their values
    #[arg(long, value_name = "PAGE", conflicts_with = "quick")]
    pub(super) markdown: Option<std::path::PathBuf>,
}

impl OfSuites {
    /// Whether any option that requires `--suite anchors` is set.
    fn has_anchor_options(&self) -> bool {
        !self.rows.is_empty() || self.markdown.is_some()
    }

    /// Whether any of these options is set.
    fn is_any_set(&self) -> bool {
        self.quick || self.largest.is_some() || self.has_anchor_options()
    }
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Suite {
    /// Performance targets, compared with other systems; fails if a target is missed
    Anchors,
    /// Churn over sizes and losses, and each other scenario with its own size, two and three hosts
    Standard,
}

pub(super) fn main(options: &Options) -> ExitCode {
    match options.suite {
        Some(Suite::Anchors) if options.network != Network::default() => report_error(
            "--suite anchors defines its own links; remove --loss, --delay and --links",
        ),
        Some(Suite::Standard) if options.network.loss > 0.0 => {
            report_error("--suite standard defines its own loss rates; remove --loss")
        }
        Some(Suite::Anchors) => anchors::main(options),
        Some(Suite::Standard) if options.of_suites.has_anchor_options() => {
            report_error("--rows and --markdown require --suite anchors")
        }
        Some(Suite::Standard) => {
            let (seeds, largest) = if options.of_suites.quick {
                (standard::QUICK_SEEDS, standard::QUICK_NODES)
            } else {
                (standard::SEEDS, usize::MAX)
            };
            let seeds = options.seeds.unwrap_or(seeds);
            let largest = options.of_suites.largest.unwrap_or(largest);
            let runs = standard::runs(options.first, seeds, largest);
            sweep(options, &runs.iter().map(|run| suite_job(options, run)).collect::<Vec<_>>())
        }
        None if options.of_suites.is_any_set() => {
            report_error("--quick, --rows, --largest and --markdown require --suite")
        }
        None => {
            let Some(scenarios) = named(&options.scenario) else {
                return unknown_scenario(&options.scenario);
            };
            match jobs(options, &scenarios) {
                Ok(jobs) => sweep(options, &jobs),
                Err(what) => report_error(&what),
            }
        }
    }
}

fn suite_job(options: &Options, run: &Run) -> Job {
    let network = Network { loss: run.loss.into(), ..options.network.clone() };
    let (scenario, nodes, seed) = (run.scenario, run.nodes, run.seed);
    Job { scenario, nodes, seed, network, twice: options.twice }
}

/// Lists the runs of a sweep. Too few hosts are an error for a single scenario, and are skipped among several.
fn jobs(options: &Options, scenarios: &[Scenario]) -> Result<Vec<Job>, String> {
    let one = [options.network.loss];
    let losses = if options.losses.is_empty() { &one[..] } else { &options.losses };
    let networks: Vec<Network> =
        losses.iter().map(|loss| Network { loss: *loss, ..options.network.clone() }).collect();
    let mut jobs = Vec::new();
    for scenario in scenarios {
        let own = [scenario.nodes];
        let requested = if options.nodes.is_empty() { &own[..] } else { &options.nodes };
        let mut sizes = Vec::new();
        for &nodes in requested {
            match scenario::check_size(scenario, nodes) {
                Ok(()) => sizes.push(nodes),
                Err(what) if scenarios.len() == 1 => return Err(what),
                Err(what) => out::error(format_args!("skipped with {nodes} hosts: {what}")),
            }
        }
        for (nodes, network) in
            sizes.iter().flat_map(|nodes| networks.iter().map(move |of| (*nodes, of)))
        {
            let seeds = options.seeds.unwrap_or(SEEDS);
            let twice = options.twice;
            jobs.extend(seed::seeds(options.first, seeds).map(|seed| Job {
                scenario: *scenario,
                nodes,
                seed,
                network: network.clone(),
                twice,
            }));
        }
    }
    Ok(jobs)
}

/// The results of all runs with one scenario, size and loss.
#[derive(Default)]
struct Total {
    runs: usize,
    failed: usize,
    figures: Figures,
    /// The sum of nodes × virtual seconds over all runs.
    node_seconds: f64,
    took: Duration,
}

impl Total {
    fn add(&mut self, Done { report, took, .. }: &Done) {
        self.runs += 1;
        self.failed += usize::from(!report.ok);
        self.figures.merge(&report.figures);
        let nodes = u32::try_from(report.nodes).unwrap_or(u32::MAX);
        let span = Duration::from_micros(report.virtual_us);
        self.node_seconds += f64::from(nodes) * span.as_secs_f64();
        self.took += *took;
    }

    /// Core time per node and virtual second.
    fn cost(&self) -> Duration {
        Duration::try_from_secs_f64(self.took.as_secs_f64() / self.node_seconds).unwrap_or_default()
    }
}

/// Returns the rarely exercised situations, such as a takeover or a tombstone expiry, that occurred in none of the
/// runs.
fn unreached<'a>(totals: impl Iterator<Item = &'a Total>) -> Vec<&'static str> {
    let counted: Vec<_> = totals.flat_map(|it| it.figures.numbers().keys()).collect();
    RARE_STATES.into_iter().filter(|state| counted.iter().all(|it| it != state)).collect()
}

fn sweep(options: &Options, jobs: &[Job]) -> ExitCode {
    let mut totals: BTreeMap<(&str, usize, u32, String), Total> = BTreeMap::new();
    let mut progress = Progress::new(jobs.len());
    if options.csv {
        out::line(format_args!("{}", out::CSV));
    }
    pool::run(jobs, options.jobs, |done| {
        let report = &done.report;
        if let Some(Job { network, .. }) = jobs.get(done.index) {
            let which = (report.scenario, report.nodes, network.loss_ppm(), network.arguments());
            totals.entry(which).or_default().add(&done);
            if options.csv {
                out::csv(To::Output, report, &network.arguments());
            }
        }
        if options.json {
            let text = serde_json::to_string(report).unwrap_or_default();
            out::line(format_args!("{text}"));
        }
        progress.done(report);
    });
    progress.clear();
    if !options.json && !options.csv {
        for ((name, nodes, _, network), total) in &totals {
            let (runs, failed) = (total.runs, total.failed);
            out::line(format_args!(
                "{name} · {nodes} nodes{network} · {runs} runs · {failed} failed"
            ));
            out::figures(To::Output, &total.figures.summaries(), total.figures.numbers());
            let cost = total.cost().as_micros();
            let what = "of a core, per node and virtual second";
            out::line(format_args!("  {what:<46} {cost} µs"));
        }
    }
    progress.finish();
    let is_long = options.suite.is_some() && !options.of_suites.quick && options.seeds.is_none();
    let missed = if is_long { unreached(totals.values()) } else { Vec::new() };
    for state in &missed {
        out::error(format_args!(
            "no run reached \"{state}\"; adjust the scenarios that are meant to"
        ));
    }
    if progress.is_clean() && missed.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_multi_seed_sweep_lists_the_rare_protocol_situations_that_no_run_exercised() {
        let [missed, reached @ ..] = RARE_STATES;
        let totals = reached.map(|state| {
            let mut total = Total::default();
            total.figures.count(state);
            total
        });
        assert_eq!(unreached(totals.iter()), [missed]);
    }
}
