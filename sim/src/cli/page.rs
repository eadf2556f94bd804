//! `report`: makes a page with plots, and runs the scenarios that it shows.

use std::{collections::BTreeSet, fs, path::PathBuf, process::ExitCode};

use clap::Args;
use netdb_sim::{
    figures::Figures,
    page::{self, Section, spread, timeline::Recorder},
    plot::{Axis, Plot, Point, Series, Style, distribution, float},
    report::{self, Report},
    scenario,
    suite::value::Unit,
};

use super::{
    Network, numbers, out,
    pool::{self, Done, Job},
    progress::Progress,
    report_error, unknown_scenario,
};

/// The packet loss for the lossy-network plots, in percent.
const HIGH_LOSS_PERCENT: f64 = 20.0;
const CREATE: &str = "create";
const LATENCY_FIGURE: &str = "one write seen by all";
const IDLE: &str = "idle";
const IDLE_RATE: &str = "idle bytes per second and node";
/// The bytes per second and node that an idle `NetworkDB` sends, by number of nodes.
const IDLE_NETWORKDB: [Point; 2] = [(50.0, 166.0), (200.0, 202.0)];

#[derive(Args)]
pub(super) struct Options {
    /// The page to write
    #[arg(long, value_name = "PAGE", default_value = "report.html")]
    out: PathBuf,
    /// Also write the plots to this directory, as SVG
    #[arg(long, value_name = "FOLDER")]
    pictures: Option<PathBuf>,
    /// The run whose timeline and traffic are shown
    #[arg(long, default_value = "churn")]
    scenario: String,
    /// The seed of that run, and the first seed of the comparison runs
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Cluster sizes to compare, separated by commas
    #[arg(long, value_name = "N,N", value_delimiter = ',', default_value = "10,25,100", value_parser = numbers::hosts)]
    nodes: Vec<usize>,
    /// Number of seeds for each size
    #[arg(long, default_value_t = 3, value_parser = numbers::one_or_more::<u64>)]
    seeds: u64,
    /// Number of parallel runs [default: one per core]
    #[arg(long, value_parser = numbers::one_or_more::<usize>)]
    jobs: Option<usize>,
    #[command(flatten)]
    network: Network,
}

impl Options {
    /// The loss rates to compare, in percent: the requested rate, or else zero and a high rate.
    fn losses(&self) -> Vec<f64> {
        if self.network.loss > 0.0 { vec![self.network.loss] } else { vec![0.0, HIGH_LOSS_PERCENT] }
    }

    fn network(&self, loss: f64) -> Network {
        Network { loss, ..self.network.clone() }
    }
}

/// The finished runs for the plots that compare cluster sizes.
type Runs = Vec<(Job, Report)>;

pub(super) fn main(options: &Options) -> ExitCode {
    let Some(scenario) = scenario::named(&options.scenario) else {
        return unknown_scenario(&options.scenario);
    };
    if let Err(what) = can_write(options) {
        return report_error(&what);
    }
    let runs = measure(options);
    let (seed, network, recorder) = (options.seed, &options.network, Recorder::default());
    let settings = network.options(seed, scenario.nodes);
    let command = network.replay(&scenario, scenario.nodes, seed);
    let run = report::run(&scenario, settings, Some(Box::new(recorder.clone())), command);
    let by_loss =
        options.losses().into_iter().map(|loss| convergence_section(options, &runs, loss));
    let by_size: Vec<_> =
        by_loss.chain([spread_section(options), idle_section(options, &runs)]).collect();
    if let Err(what) = write(options, &by_size, &recorder.sections(&run)) {
        return report_error(&what);
    }
    let mut code = ExitCode::SUCCESS;
    for report in runs.iter().map(|(_, report)| report).chain([&run]) {
        if let Some(what) = &report.broken {
            out::error(format_args!("BROKEN: {what}\nreplay: {}", report.replay));
            code = ExitCode::FAILURE;
        }
    }
    code
}

/// Checks that the output paths are writable, so that an error shows before minutes of runs.
fn can_write(options: &Options) -> Result<(), String> {
    out::can_write(&options.out)?;
    let Some(folder) = &options.pictures else { return Ok(()) };
    fs::create_dir_all(folder).map_err(|what| format!("{}: {what}", folder.display()))
}

fn write(options: &Options, by_size: &[Section], of_run: &[Section]) -> Result<(), String> {
    let mut network = options.network.arguments();
    if network.is_empty() {
        network = " of 1 ms ± 0.2 ms one way and gigabit ports".into();
    }
    let about = format!(
        "Measured in virtual time with netdb-sim {}, network{network}: {} seeds from {} on. The same \
         seeds give the same page.",
        env!("CARGO_PKG_VERSION"),
        options.seeds,
        options.seed,
    );
    let all = [by_size, of_run].concat();
    out::file(&options.out, &page::html("netdb: convergence in the simulator", &about, &all))?;
    let Some(folder) = &options.pictures else { return Ok(()) };
    by_size.iter().try_for_each(|section| {
        out::file(&folder.join(format!("convergence-{}.svg", section.id)), &section.svg_file())
    })
}

fn measure(options: &Options) -> Runs {
    let mut jobs = Vec::new();
    let mut add = |name: &str, nodes: usize, loss: f64, seeds: u64| {
        let Some(scenario) = scenario::named(name) else { return };
        for seed in options.seed..options.seed.saturating_add(seeds) {
            jobs.push(Job { scenario, nodes, seed, network: options.network(loss), twice: false });
        }
    };
    for &nodes in &options.nodes {
        for loss in options.losses() {
            add(CREATE, nodes, loss, options.seeds);
        }
        add(IDLE, nodes, options.network.loss, 1);
    }
    let mut runs = Runs::new();
    let mut progress = Progress::new(jobs.len());
    pool::run(&jobs, options.jobs, |Done { index, report, .. }| {
        progress.done(&report);
        runs.extend(jobs.get(index).map(|job| (job.clone(), report)));
    });
    progress.clear();
    runs
}

/// The figures of all seeds of a scenario, size and network.
fn merged_figures(runs: &Runs, scenario: &str, nodes: usize, network: &Network) -> Figures {
    let mut figures = Figures::default();
    for (job, report) in runs {
        if (job.scenario.name, job.nodes, job.network.loss_ppm())
            == (scenario, nodes, network.loss_ppm())
        {
            figures.merge(&report.figures);
        }
    }
    figures
}

fn convergence_section(options: &Options, runs: &Runs, loss: f64) -> Section {
    let (mut series, mut rows) = (Vec::new(), Vec::new());
    for &nodes in &options.nodes {
        let figures = merged_figures(runs, CREATE, nodes, &options.network(loss));
        let name = format!("{nodes} nodes");
        if let Some(all) = figures.summary(LATENCY_FIGURE) {
            let times = [all.p50_us, all.p90_us, all.p99_us, all.max_us];
            let times = times.map(|us| Unit::Time.show(us));
            rows.push([name.clone(), all.count.to_string()].into_iter().chain(times).collect());
        }
        series.push((name, distribution(figures.samples(LATENCY_FIGURE))));
    }
    let times = points(&series).map(|point| point.0);
    let (id, title, x, description) = if loss > options.network.loss {
        (
            "times-lossy",
            format!("The same while {loss} % of all datagrams are lost"),
            Axis::logarithmic("milliseconds, logarithmic", times),
            "NetworkDB's median is 566 ms with 25 nodes, 842 ms with 100.",
        )
    } else {
        (
            "times",
            "How long until every node sees a write".to_owned(),
            Axis::from_zero("milliseconds", times),
            "Single writes by random nodes; the share of them that all nodes have seen after some time. \
             NetworkDB's median is 304 ms with 10 nodes, 457 ms with 25, 671 ms with 100.",
        )
    };
    let plot = Plot::chart(&x, &Axis::from_zero("% of writes", [100.0]), Style::Steps, &series);
    let head = &["", "writes", "p50", "p90", "p99", "longest"];
    Section { id, title, description: description.into(), plot, head, rows }
}

/// Plots the propagation of an update for each cluster size, and for the largest size at the second loss
/// rate.
fn spread_section(options: &Options) -> Section {
    let (mut series, mut rows) = (Vec::new(), Vec::new());
    let by_size = options.nodes.iter().map(|nodes| (nodes, options.network.loss));
    let lossy = options.nodes.iter().max().zip(options.losses().get(1).copied());
    for (&nodes, loss) in by_size.chain(lossy) {
        let times = match spread::measure(options.network(loss).options(options.seed, nodes)) {
            Ok(times) => times,
            Err(broken) => {
                out::error(format_args!("the spread of an update with {nodes} nodes: {broken}"));
                continue;
            }
        };
        let loss = if loss > 0.0 { format!(", {loss} % loss") } else { String::new() };
        let name = format!("{nodes} nodes{loss}");
        let [half, all] = [times.get(times.len() / 2), times.last()]
            .map(|us| us.map_or_else(String::new, |us| Unit::Time.show(*us)));
        rows.push(vec![name.clone(), times.len().to_string(), half, all]);
        series.push((name, distribution(&times)));
    }
    let x = Axis::from_zero("milliseconds", points(&series).map(|point| point.0));
    let description = "The nodes that have seen one update after some time; of 21 updates the one of medium length.";
    Section {
        id: "spread",
        title: "How one update spreads".into(),
        description: description.into(),
        plot: Plot::chart(&x, &Axis::from_zero("% of nodes", [100.0]), Style::Steps, &series),
        head: &["", "nodes", "half of them", "all of them"],
        rows,
    }
}

fn idle_section(options: &Options, runs: &Runs) -> Section {
    let (mut ours, mut rows) = (Vec::new(), Vec::new());
    for &nodes in BTreeSet::from_iter(&options.nodes) {
        if let Some(rate) = merged_figures(runs, IDLE, nodes, &options.network).lowest(IDLE_RATE) {
            ours.push((float(nodes as u64), float(rate)));
            rows.push(vec![nodes.to_string(), format!("{rate} B/s")]);
        }
    }
    let series = [("here".into(), ours), ("NetworkDB".into(), IDLE_NETWORKDB.to_vec())];
    let x = Axis::logarithmic("nodes, logarithmic", points(&series).map(|point| point.0));
    let y = Axis::from_zero("bytes per second and node", points(&series).map(|point| point.1));
    let description =
        "Bytes per second and node while nothing happens, with headers of IP and UDP.";
    Section {
        id: "idle",
        title: "What an idle node sends".into(),
        description: description.into(),
        plot: Plot::chart(&x, &y, Style::Dots, &series),
        head: &["nodes", "here"],
        rows,
    }
}

fn points(series: &[Series]) -> impl Iterator<Item = &Point> {
    series.iter().flat_map(|(_, points)| points)
}
