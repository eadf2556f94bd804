//! `cargo xtask demo`: a narrated, timed tour with five nodes on the loopback interface, then containers on
//! three hosts, then Docker on two hosts.
//!
//! The demo succeeds only if the checks of every stage pass. It always removes its processes and files, and
//! must never require root.

mod balance;
mod dump;
mod engines;
mod failure;
mod hosts;
mod live;
mod members;
mod names;
mod networks;
mod report;
mod restart;
mod rotation;
mod services;
mod spread;
mod stage;

use std::{
    path::PathBuf,
    process::ExitCode,
    time::{Duration, Instant},
};

use anyhow::{Result, bail};
use clap::Args;
use netdb_tests::{
    address::Addresses, agreement::wait_agreed, binaries::Binaries, node::FAST_DETECTION,
};

use tokio::task::block_in_place;

use crate::{interrupt::unless_interrupted, netns, shell::Shell, tools};
use report::Report;
use stage::Stage;

/// The time limit of the build: longer than any first build.
const BUILD_LIMIT: Duration = Duration::from_mins(30);
/// Retires old keys after a second. The default of one minute, which protects packets in flight, is too long for a
/// demo.
const FLAGS: &[&str] = &["--key-retire-after", "1s"];
/// The closing message of a successful demo.
const NEXT: &str = "\
Nothing of this is left on the machine. Next, on real hosts:
   cargo xtask dist           builds the package
   docs/getting-started.md    connects two hosts with Docker Compose
   docs/README.md             lists all pages of the manual";

#[derive(Args)]
pub(crate) struct Options {
    /// Skip the container stages, for machines that don't allow network namespaces
    #[arg(long)]
    no_containers: bool,
    /// Internal: run as the child process in the new namespaces, and add the results to this file
    #[arg(long, hide = true, value_name = "FILE")]
    apart: Option<PathBuf>,
}

/// Builds the programs and runs the demo.
pub(crate) fn run(options: &Options) -> Result<ExitCode> {
    if let Some(file) = &options.apart {
        return hosts::apart(file);
    }
    let shell = Shell::new("demo", Instant::now() + BUILD_LIMIT, false);
    if !options.no_containers {
        ready_for_containers(&shell)?;
    }
    let services = services::read()?;
    println!("Building netnode and netdbctl: the first time, that takes some minutes.");
    let binaries = shell.build_nodes()?;
    unless_interrupted(show(binaries, services, &shell, options), || {
        println!("\nInterrupted: every process was ended.");
    })
}

/// Checks for missing tools before the long build, not after it.
fn ready_for_containers(shell: &Shell) -> Result<()> {
    tools::demo(shell)?;
    if let Some(why) = netns::missing() {
        bail!("{why}.\nWithout containers: `cargo xtask demo --no-containers`");
    }
    Ok(())
}

/// Runs every stage, then says what to do next.
async fn show(
    binaries: Binaries,
    services: services::Services,
    shell: &Shell,
    options: &Options,
) -> Result<ExitCode> {
    let started = Instant::now();
    let mut report = Report::default();
    let flags = [FLAGS, FAST_DETECTION].concat();
    let cluster = members::join(binaries, Addresses::plain(), &flags, &mut report).await?;
    let mut stage = Stage::new(cluster, services, report);
    let result = stages(&mut stage).await;
    if result.is_err() {
        println!("\n{}", stage.cluster.tails());
    }
    let mut report = stage.close();
    let result = if options.no_containers {
        result
    } else {
        result.and_then(|()| block_in_place(|| hosts::show(shell, &mut report)))
    };
    report.summary(started.elapsed());
    result?;
    if !report.all_held() {
        return Ok(ExitCode::FAILURE);
    }
    println!("\n{NEXT}");
    Ok(ExitCode::SUCCESS)
}

async fn stages(stage: &mut Stage) -> Result<()> {
    networks::attach_and_load(stage).await?;
    spread::measure(stage).await?;
    rotation::under_load(stage).await?;
    restart::unnoticed(stage).await?;
    failure::and_return(stage).await?;
    dump::from_a_reader(stage).await?;
    converged_at_the_end(stage).await
}

/// Checks that all members of each network hold the same rows at the end of the demo.
async fn converged_at_the_end(stage: &mut Stage) -> Result<()> {
    stage.report.begin("At the end");
    let _pause = stage.live.pause().await;
    for network in stage::NETWORKS {
        let view = wait_agreed(&stage.members_of(network), network.name).await?;
        let detail = format!("{} rows, hash {}", view.entries, view.hash);
        stage.report.held(&format!("{} is the same on every member", network.name), &detail);
    }
    Ok(())
}

/// `close` stops the background writers before it drops the cluster that they use.
impl Stage {
    fn close(self) -> Report {
        let Self { cluster, live, report, .. } = self;
        drop(live);
        drop(cluster);
        report
    }
}
