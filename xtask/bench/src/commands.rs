//! `bench commands`: times the commands and API routes that users call, on clusters with the default configuration.
//!
//! `commands/rows.toml` lists the commands. Each situation has its own cluster in its own namespaces, so the machine is
//! not changed. A command that fails unexpectedly must never be timed: it ends the benchmark.

mod goals;
mod lab;
mod meter;
mod report;
mod results;
mod rows;
mod runner;
mod shape;
mod situation;
mod workload;

use std::{
    env,
    process::{Command, ExitCode},
    time::{Duration, Instant, SystemTime},
};

use anyhow::{Result, ensure};
use clap::{Args, ValueEnum};
use rand::seq::SliceRandom;
use tokio::{runtime::Builder, time::sleep};
use xtask::shell::{Shell, xtask_path};

use self::{
    lab::Lab,
    meter::Cpu,
    results::{Measured, Results},
    rows::{Group, Table},
    runner::Runner,
    shape::{Draws, Shape},
    situation::Situation,
};
use super::{deploy::prepare_debian, lines, programs::Programs, unit};

pub(super) const ABOUT: &str =
    "every command and API route: at two sizes, with a host off, and beside Docker's bridge";

/// The time limit, excluding the build. It allows for many rounds on a busy machine.
const LIMIT: Duration = Duration::from_hours(2);
/// The name under which `--only` selects the idle rate.
const IDLE_ROW: &str = "idle";
/// The daemons compare their tables more often for a while after a change, so the idle rate is measured after a delay.
const IDLE_DELAY: Duration = Duration::from_secs(10);
/// The window for the idle rate that is subtracted from the rows.
const IDLE_WINDOW: Duration = Duration::from_secs(8);
/// The window for idle rates that are compared. Each must contain the tasks that run only once a minute.
const COMPARED_IDLE_WINDOW: Duration = Duration::from_mins(1);

#[derive(Args)]
pub(crate) struct Options {
    /// Measure only these situations [default: all]
    #[arg(long, value_name = "NAME,NAME", value_delimiter = ',')]
    situations: Vec<Situation>,
    /// Measure only the rows whose name or routes contain this text, with the rows that they depend on (can be
    /// repeated)
    #[arg(long, value_name = "TEXT")]
    only: Vec<String>,
    /// Number of rounds to measure; slow rows, and changes while a host is off, get a third of them, and noisy rows more
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=100))]
    rounds: u16,
    /// Seed for the names, the shape of the cluster and the order of the rows [default: from the clock]
    #[arg(long)]
    seed: Option<u64>,
    #[command(flatten)]
    programs: Programs,
    /// Print the result as JSON; progress stays on standard error
    #[arg(long)]
    json: bool,
    /// Internal: this is the child process, and the programs are already built
    #[arg(long, hide = true)]
    apart: bool,
}

pub(super) fn run(options: &Options) -> Result<ExitCode> {
    let table = Table::load()?;
    let situations = options.situations(&table);
    ensure!(!situations.is_empty(), "no row matches in these situations; see {}", rows::PATH);
    if options.apart {
        return measure_all(options, &table, &situations).map(|()| ExitCode::SUCCESS);
    }
    options.programs.build()?;
    let mut again = Command::new(xtask_path()?);
    again.args(env::args_os().skip(1)).arg("--apart");
    again.envs(unit::environment(unit::PACKAGED.as_ref())?);
    again.env("NETDB_BINARIES", options.programs.directory());
    prepare_debian(&mut again)?;
    Shell::new("bench", Instant::now() + LIMIT, false).aside().run(&mut again)?;
    Ok(ExitCode::SUCCESS)
}

fn measure_all(options: &Options, table: &Table, situations: &[Situation]) -> Result<()> {
    let seed = options.seed.unwrap_or(SystemTime::UNIX_EPOCH.elapsed()?.subsec_micros().into());
    eprintln!("To repeat this run, pass --seed {seed}.");
    // The runtime's threads must be in the namespaces in which the hosts are created.
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let mut results = Results::new();
    for &situation in situations {
        let began = Instant::now();
        let measured = runtime.block_on(measure(options, table, situation, seed));
        let context = format!("the situation {situation} failed with --seed {seed}");
        results.insert(situation, measured.map_err(|error| error.context(context))?);
        eprintln!("The situation {situation} took {:.0?}.", began.elapsed());
    }
    let goals = goals::lines(&results);
    if options.json {
        println!("{}", lines::json(&[goals, report::lines(&results)].concat())?);
    } else {
        println!("{}\n{}\nSeed: {seed}", report::table(table, &results), lines::table(&goals));
    }
    Ok(())
}

async fn measure(
    options: &Options,
    table: &Table,
    situation: Situation,
    seed: u64,
) -> Result<Measured> {
    eprintln!("Starting the hosts of the situation {situation}.");
    let mut draws = Draws::new(seed);
    let shape = Shape::draw(situation.size(), &mut draws);
    let mut lab = Lab::start().await?;
    let variables = workload::create(&lab, &shape).await?;
    lab.add_empty_hosts(situation.empty_hosts()).await?;
    let mut measured = Measured::default();
    let mut window = IDLE_WINDOW;
    if situation.is_host_off() {
        if options.selects(IDLE_ROW) {
            window = COMPARED_IDLE_WINDOW;
            measured.idle_with_all_up = Some(idle_rate(&lab, window).await?);
        }
        lab.power_off_third_host().await?;
    }
    measured.idle = idle_rate(&lab, window).await?;

    let mut groups: Vec<&Group> = options.groups(table, situation).collect();
    groups.shuffle(draws.generator());
    groups.sort_by_key(|group| group.late);
    let mut runner = Runner::new(&mut lab, &variables, &table.functions, draws, &mut measured);
    for group in groups {
        runner.run(group, group.rounds(situation, options.rounds)).await?;
    }
    Ok(measured)
}

async fn idle_rate(lab: &Lab, window: Duration) -> Result<Cpu> {
    sleep(IDLE_DELAY).await;
    Ok(lab.meter()?.rate(window).await)
}

impl Options {
    /// The chosen situations in which there is something to measure.
    fn situations(&self, table: &Table) -> Vec<Situation> {
        let is_chosen = |it: &Situation| self.situations.is_empty() || self.situations.contains(it);
        let has_rows = |it: &Situation| {
            self.groups(table, *it).next().is_some() || it.is_host_off() && self.selects(IDLE_ROW)
        };
        Situation::value_variants().iter().copied().filter(is_chosen).filter(has_rows).collect()
    }

    fn groups<'a>(&self, table: &'a Table, at: Situation) -> impl Iterator<Item = &'a Group> {
        table.groups.iter().filter(move |group| {
            group.situations.contains(&at)
                && group.rows().any(|row| self.selects(row.name()) || self.selects(&row.routes))
        })
    }

    fn selects(&self, text: &str) -> bool {
        self.only.is_empty() || self.only.iter().any(|only| text.contains(only))
    }
}
