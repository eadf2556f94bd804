//! `bench scale`: one real daemon with 20 containers, in an IPv4 overlay whose other hosts are generated.
//!
//! The daemon, its kernel, the signatures, the gossip packets and failure detection are real. These parts are not:
//!
//! - Generated hosts have no tunnels or containers, so path tests and probes of containers get no response.
//! - They serve no requests and own no address ranges.
//! - They send each write directly to the daemon, which never has to forward it.
//! - They are all behind one router without delay or loss, and share the machine's cores with the daemon.
//!   With 500 hosts, the times for lost hosts and for the burst therefore include the generator's own work. The hosts' clock
//!   stands still while the generator is behind, so the times by that clock omit most of this work.

mod hosts;
mod model;
mod stages;

use std::{collections::BTreeMap, path::Path, process::ExitCode, time::Duration};

use anyhow::{Context, Result};
use clap::{Args, value_parser};
use netdb_tests::{hosts::Hosts, namespaces::by_hand};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::runtime::Runtime;
use xtask::netns;

use self::{
    hosts::PREFIX,
    stages::{Figure, Run},
};
use super::{
    lines::{
        Line, Unit, {self},
    },
    programs::Programs,
};

pub(super) const ABOUT: &str =
    "one host in a network of up to 10,000 endpoints: joining, changes, lost hosts, a restart";

/// The time limit, excluding the build.
const LIMIT: Duration = Duration::from_mins(10);
const ROUTER: &str = "192.0.2.254";
const JOIN: &str = "join";
const JOIN_MEMORY: &str = "join, memory";
const CHANGE_CPU: &str = "remote start or stop, CPU";
const TENTH_LOST: &str = "a tenth of the hosts lost";
/// The number of endpoints that the targets are for.
const TARGET_SIZE: u32 = 10_000;

#[derive(Args)]
pub(crate) struct Options {
    /// Numbers of remote endpoints. There is a host for every 20, and a service for every 10
    #[arg(long, value_name = "N,N", value_delimiter = ',', default_value = "100,1000,10000", value_parser = value_parser!(u32).range(100..=20_000))]
    endpoints: Vec<u32>,
    #[command(flatten)]
    programs: Programs,
    /// Print the result as JSON; progress stays on standard error
    #[arg(long)]
    json: bool,
    /// Internal: this is the child process in the new namespaces
    #[arg(long, hide = true)]
    apart: bool,
}

pub(super) fn run(options: &Options) -> Result<ExitCode> {
    if options.apart {
        return apart(options);
    }
    if let Some(why) = netns::missing() {
        eprintln!("SKIPPED: {why}");
        return Ok(ExitCode::FAILURE);
    }
    options.programs.build()?;
    netns::again(LIMIT)
}

fn apart(options: &Options) -> Result<ExitCode> {
    // Each generated host has two sockets.
    let files = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files })?;
    let mut hosts = Hosts::dual_stack(0)?;
    let router = Path::new("/proc/self/ns/net");
    by_hand(router, "ip link set lo up")?;
    by_hand(router, &format!("ip address add {ROUTER}/24 dev switch"))?;
    by_hand(router, &format!("ip route add local {PREFIX} dev lo"))?;
    let mut figures = BTreeMap::new();
    for size in &options.endpoints {
        eprintln!("{size} endpoints");
        let host = hosts.add()?;
        by_hand(&host.namespace, &format!("ip route add {PREFIX} via {ROUTER}"))?;
        // Dropping the runtime closes the generator's sockets before the next size needs their addresses.
        Runtime::new().context("starting a runtime")?.block_on(async {
            let mut run = Run::start(options.programs.binaries()?, &host, *size).await?;
            let result = run.measure(&hosts.namespaces).await;
            if result.is_err() {
                eprintln!("{}", run.cluster.tails());
            }
            figures.insert(*size, run.figures);
            result
        })?;
    }
    let lines = report(&figures);
    println!("{}", if options.json { lines::json(&lines)? } else { lines::table(&lines) });
    Ok(ExitCode::SUCCESS)
}

fn report(figures: &BTreeMap<u32, Vec<Figure>>) -> Vec<Line> {
    let (mut lines, mut medians) = (Vec::new(), BTreeMap::new());
    for (size, figures) in figures {
        for (what, unit, samples) in figures {
            let line = Line::new(format!("{size}: {what}").leak(), *unit, samples);
            medians.insert((*size, what.as_str()), line.median);
            lines.push(match (*size, what.as_str()) {
                (TARGET_SIZE, JOIN) => line.aim(2e6),
                (TARGET_SIZE, JOIN_MEMORY) => line.aim(f64::from(60 << 20)),
                _ => line,
            });
        }
    }
    for (label, what, size, target) in [
        ("remote start or stop, 10000 over 100", CHANGE_CPU, 100, 1.5),
        ("join, 10000 over 1000", JOIN, 1_000, 12.0),
        ("a tenth of the hosts lost, 10000 over 1000", TENTH_LOST, 1_000, 1.3),
    ] {
        if let Some((large, small)) =
            medians.get(&(TARGET_SIZE, what)).zip(medians.get(&(size, what)))
        {
            lines.push(Line::new(label, Unit::Share, &[large / small]).aim(target));
        }
    }
    lines
}
