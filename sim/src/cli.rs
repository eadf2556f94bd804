//! The command line, which selects the scenarios to run and the output format. It makes no decisions inside a
//! simulation.

mod anchors;
mod numbers;
mod out;
mod page;
mod pages;
mod pool;
mod progress;
mod run;
mod settings;
mod sweep;

use std::fmt::Write as _;

use std::process::ExitCode;

use clap::{Args, Parser, Subcommand, ValueEnum};
use netdb_sim::{
    scenario::{self, Scenario},
    world::{self, Options},
};

const EXAMPLES: &str = "\
Examples:
  netdb-sim list
  netdb-sim run --scenario create --nodes 25
  netdb-sim replay --scenario kill --seed 3 --only n4 --from 60 --until 65 > kill.trace
  netdb-sim sweep --scenario churn --seeds 100 --nodes 5,10,25
  netdb-sim report --out report.html";
const RUN_EXAMPLES: &str = "\
Examples:
  netdb-sim run --scenario create --nodes 25
  netdb-sim run --scenario create --nodes 25 --links wan
  netdb-sim run --scenario churn --nodes 25 --seed 7 --loss 5 --page run.html";
const REPLAY_EXAMPLES: &str = "\
Examples:
  netdb-sim replay --scenario churn --nodes 5 --seed 65 > churn.trace
  netdb-sim replay --scenario kill --seed 3 --only n4 --from 60 --until 65";
const SWEEP_EXAMPLES: &str = "\
Examples:
  netdb-sim sweep --scenario churn --seeds 100 --nodes 5,10,25 --losses 0,5,20
  netdb-sim sweep --scenario all --nodes 10 --seeds 10 --json
  netdb-sim sweep --scenario create --set fanout=6 --csv > fanout-6.csv
  netdb-sim sweep --suite standard
  netdb-sim sweep --suite anchors --quick
  netdb-sim sweep --suite anchors --rows kill,partition";
const REPORT_EXAMPLES: &str = "\
Examples:
  netdb-sim report --out report.html
  netdb-sim report --scenario kill --seed 3 --nodes 10,50 --seeds 5
  netdb-sim report --links zones --loss 2 --set fanout=4";

/// Simulate netdb clusters deterministically, in virtual time
#[derive(Parser)]
#[command(name = "netdb-sim", version, after_help = EXAMPLES)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run one scenario with one seed; the same command always gives the same trace hash
    #[command(after_help = RUN_EXAMPLES)]
    Run(run::Run),
    /// Run one scenario and print every event to standard output; the report goes to standard error
    #[command(after_help = REPLAY_EXAMPLES)]
    Replay(run::Replay),
    /// Run scenarios over many seeds and sizes, or a suite, on all cores
    #[command(after_help = SWEEP_EXAMPLES)]
    Sweep(sweep::Options),
    /// Write a page with plots: convergence, spread, traffic, the timeline of a run
    #[command(after_help = REPORT_EXAMPLES)]
    Report(page::Options),
    /// Print steps of the scenario `lifecycle` and the predicted states as JSON, for a replay on real Docker
    Story {
        /// The random seed
        #[arg(long, default_value_t = 1)]
        seed: u64,
        /// Number of hosts
        #[arg(long, value_name = "N", default_value_t = 2, value_parser = numbers::hosts)]
        nodes: usize,
    },
    /// List the scenarios
    List,
}

/// The options for the network of a run.
#[derive(Args, Clone, Debug, PartialEq)]
struct Network {
    /// Datagrams lost, in percent
    #[arg(long, value_name = "P", default_value_t = 0.0, value_parser = numbers::percent, allow_negative_numbers = true)]
    loss: f64,
    /// One-way delay in milliseconds, with 20 % jitter. With zones or regions, it applies only
    /// within each [default: set by --links, 1 in a LAN]
    #[arg(long, value_name = "MS", value_parser = numbers::delay, allow_negative_numbers = true)]
    delay: Option<f64>,
    /// The network between the hosts
    #[arg(long, default_value = "lan")]
    links: Links,
    /// A setting of every node, such as `fanout=5` or `suspicion=2s`; can be given several times
    #[arg(long, value_name = "NAME=VALUE")]
    set: Vec<settings::Setting>,
}

/// The distances between hosts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
enum Links {
    /// One LAN: 1 ms one way, 1 Gbit/s
    #[default]
    Lan,
    /// Three zones of a region: 0.25 ms within one, 1 to 2 ms between them
    Zones,
    /// Five regions, up to 130 ms apart, 100 Mbit/s, with the settings for a WAN
    Wan,
}

impl Links {
    /// The settings of a run on such links.
    fn options(self, seed: u64, nodes: usize) -> Options {
        match self {
            Self::Lan => Options::lan(seed, nodes),
            Self::Zones => Options::multi_zone(seed, nodes),
            Self::Wan => Options::wan(seed, nodes),
        }
    }

    fn name(self) -> String {
        self.to_possible_value().map_or_default(|value| value.get_name().to_owned())
    }
}

impl Default for Network {
    /// A LAN on which nothing goes wrong.
    fn default() -> Self {
        Self { loss: 0.0, delay: None, links: Links::Lan, set: Vec::new() }
    }
}

/// The maximum number of nodes with a watcher. In larger runs, latency is measured on these nodes only.
const MAX_WATCHED: usize = 2_000;

impl Network {
    /// The settings of a run.
    fn options(&self, seed: u64, nodes: usize) -> Options {
        let mut options = self.links.options(seed, nodes);
        options.watched = options.watched.max(nodes.min(MAX_WATCHED));
        if let Some(delay) = self.delay {
            let delay = std::time::Duration::from_secs_f64(delay / 1000.0);
            options.link = world::link::Link::with_delay(delay);
        }
        options.link.loss = self.loss_ppm();
        for setting in &self.set {
            // The setting was validated when the command line was parsed.
            let _ = setting.apply(&mut options.config);
        }
        options
    }

    /// The datagram loss rate, in parts per million.
    fn loss_ppm(&self) -> u32 {
        let share = std::time::Duration::from_secs_f64(self.loss / 100.0);
        u32::try_from(share.as_micros()).unwrap_or(0)
    }

    /// Formats these options as command-line arguments.
    fn arguments(&self) -> String {
        let mut text = String::new();
        if self.loss > 0.0 {
            let _ = write!(text, " --loss {}", self.loss);
        }
        if let Some(delay) = self.delay {
            let _ = write!(text, " --delay {delay}");
        }
        if self.links != Links::default() {
            let _ = write!(text, " --links {}", self.links.name());
        }
        for setting in &self.set {
            let _ = write!(text, " --set {setting}");
        }
        text
    }

    fn replay(&self, scenario: &Scenario, nodes: usize, seed: u64) -> String {
        let name = scenario.name;
        format!(
            "cargo run --release -p netdb-sim -- replay --scenario {name} --nodes {nodes} --seed {seed}{}",
            self.arguments()
        )
    }
}

/// Runs the command line. Exits with 0 if every invariant held, 1 if one broke, 2 if the run was not
/// possible or its result could not be printed.
pub(crate) fn main() -> ExitCode {
    let ended = match Cli::parse().command {
        Command::Run(options) => run::run(&options),
        Command::Replay(options) => run::replay(&options),
        Command::Sweep(options) => sweep::main(&options),
        Command::Report(options) => page::main(&options),
        Command::Story { seed, nodes } => story(Options::lan(seed, nodes)),
        Command::List => list(),
    };
    if out::is_truncated() { ExitCode::from(2) } else { ended }
}

fn story(options: Options) -> ExitCode {
    match scenario::story::tell(options) {
        Ok(story) => {
            out::line(format_args!("{}", serde_json::json!(story)));
            ExitCode::SUCCESS
        }
        Err(broken) => {
            out::error(format_args!("{broken}"));
            ExitCode::FAILURE
        }
    }
}

fn list() -> ExitCode {
    let all = scenario::all();
    let width = all.iter().map(|scenario| scenario.name.len()).max().unwrap_or(0);
    for Scenario { name, about, .. } in all {
        out::line(format_args!("{name:<width$}  {about}"));
    }
    ExitCode::SUCCESS
}

/// Looks up a scenario by name; `all` selects every scenario.
fn named(name: &str) -> Option<Vec<Scenario>> {
    if name == "all" { Some(scenario::all()) } else { Some(vec![scenario::named(name)?]) }
}

fn unknown_scenario(name: &str) -> ExitCode {
    let known: Vec<&str> = scenario::all().iter().map(|scenario| scenario.name).collect();
    report_error(&format!("unknown scenario {name:?}; the scenarios are: {}", known.join(", ")))
}

/// Prints an error message and returns exit code 2.
fn report_error(what: &str) -> ExitCode {
    out::error(format_args!("error: {what}"));
    ExitCode::from(2)
}
