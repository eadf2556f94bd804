//! `bench idle`: measures what small clusters cost while nothing changes, and how soon they react to a lost host.
//!
//! Most of the time is spent waiting, so each measurement has its own cluster, and the clusters run side by side.
//! They run in their own namespaces, so the machine is not changed.

mod containers;
mod docker;
mod failover;
mod serf;
mod site;

use std::{
    env,
    path::PathBuf,
    process::{Command, ExitCode},
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use clap::Args;
use netdb_tests::{command, engines::check_and_isolate};
use tokio::{runtime::Builder, time::sleep, try_join};
use xtask::{
    process,
    shell::{Shell, xtask_path},
};

use self::{
    containers::{BusyHost, EmptiedHost},
    docker::DockerHosts,
    failover::Failover,
    serf::SerfHosts,
};
use super::{
    lines::{self, Line},
    programs::Programs,
    unit,
};

pub(super) const ABOUT: &str =
    "small clusters: idle costs beside swarm and Serf, external names, and the loss of a host";

/// The time limit, excluding the build.
const LIMIT: Duration = Duration::from_mins(15);
/// How long traffic and CPU time are counted. Swarm and Serf synchronize every 30 seconds, so this is a multiple.
const WINDOW: Duration = Duration::from_secs(90);

#[derive(Args)]
pub(crate) struct Options {
    #[command(flatten)]
    programs: Programs,
    /// Run netnode with the environment of this systemd unit (absolute, or from the root of the tree)
    #[arg(long, value_name = "FILE", default_value = unit::PACKAGED)]
    unit: PathBuf,
    /// Print the result as JSON; progress stays on standard error
    #[arg(long)]
    json: bool,
    /// Internal: this is the child process, and the programs are already built
    #[arg(long, hide = true)]
    apart: bool,
}

pub(super) fn run(options: &Options) -> Result<ExitCode> {
    if options.apart {
        check_and_isolate().map_err(anyhow::Error::msg)?;
        // The runtime's threads must be in the namespaces in which the hosts are created.
        let lines = Builder::new_current_thread().enable_all().build()?.block_on(measure())?;
        println!("{}", if options.json { lines::json(&lines)? } else { lines::table(&lines) });
        return Ok(ExitCode::SUCCESS);
    }
    for tool in ["serf", "strace"] {
        let version = Command::new(tool).arg("--version").output();
        version.with_context(|| format!("failed to run {tool}; install the package `{tool}`"))?;
    }
    let mut again = Command::new(xtask_path()?);
    again.args(env::args_os().skip(1)).arg("--apart").envs(unit::environment(&options.unit)?);
    again.env("NETDB_BINARIES", options.programs.directory());
    options.programs.build()?;
    Shell::new("bench", Instant::now() + LIMIT, false).aside().run(&mut again)?;
    Ok(ExitCode::SUCCESS)
}

async fn measure() -> Result<Vec<Line>> {
    // Hide the machine's own container engines from the daemons.
    let mut mount = Command::new("mount");
    mount.args(["-t", "tmpfs", "tmpfs", "/run"]);
    command::run(&mut mount.into()).await?.succeeded()?;
    eprintln!("Starting Docker hosts, and resolving external names.");
    let docker = DockerHosts::start().await?;
    let mut lines = vec![docker.external_names().await?];
    eprintln!("Attaching and removing containers.");
    let emptied = EmptiedHost::start().await?;
    let busy = BusyHost::start().await?;
    let (two, three) = (Failover::start(2).await?, Failover::start(3).await?);
    let serf = SerfHosts::start().await?;

    // The other clusters settle meanwhile. strace slows a daemon down, so CPU time is measured afterwards.
    eprintln!("Cutting off hosts, and counting system calls.");
    let (two, three, calls) = try_join!(
        two.measure("cut off → marked as failed, 2 hosts", "cut off → virtual IP works, 2 hosts"),
        three.measure("cut off → marked as failed, 3 hosts", "cut off → virtual IP works, 3 hosts"),
        busy.system_calls(),
    )?;
    lines.extend(two.into_iter().chain(three));
    eprintln!("Measuring idle hosts for {WINDOW:?}.");
    let (traffic, costs, cpu) = try_join!(docker.traffic(), serf.costs(), busy.cpu())?;
    lines.extend(costs.into_iter().chain([traffic, calls, cpu]).chain(emptied.memory()?));
    Ok(lines)
}

/// The mean CPU use of hosts during the next [`WINDOW`], in millionths of one core.
async fn cpu_share(hosts: &[Vec<u32>]) -> Result<f64> {
    rate(|| per_host(hosts, |pid| Ok(process::cpu(pid)?.as_micros().try_into()?))).await
}

/// Adds up a value for the processes of each host, and returns the mean of the hosts.
fn per_host(hosts: &[Vec<u32>], value: impl Fn(u32) -> Result<u64>) -> Result<f64> {
    mean(hosts, |pids| pids.iter().copied().map(&value).sum())
}

/// The increase of a counter per second during the next [`WINDOW`].
async fn rate(counter: impl Fn() -> Result<f64>) -> Result<f64> {
    let (before, began) = (counter()?, Instant::now());
    sleep(WINDOW).await;
    Ok((counter()? - before) / began.elapsed().as_secs_f64())
}

#[expect(clippy::cast_precision_loss, reason = "far below 2^53")]
fn mean<T>(items: &[T], value: impl Fn(&T) -> Result<u64>) -> Result<f64> {
    Ok(items.iter().map(value).sum::<Result<u64>>()? as f64 / items.len() as f64)
}
