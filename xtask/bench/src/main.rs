//! `cargo xtask bench NAME`: measures, and prints one table that compares the figures with their
//! targets.
//!
//! Progress goes to standard error, the table (or JSON) to standard output. Only the benchmarks that start
//! Docker need root.

mod anchors;
mod bridge;
mod cluster;
mod commands;
mod core;
mod dataplane;
mod deploy;
mod discovery;
mod dns;
mod docs;
mod encryption;
mod engines;
mod figure;
mod idle;
mod lines;
mod loopback;
mod moves;
mod policies;
mod programs;
mod release;
mod scale;
mod services;
mod simulated;
mod stages;
mod table;
mod testbed;
mod unit;
mod watchers;

use std::process::ExitCode;

use anyhow::Result;
use clap::{Args, Parser, Subcommand};

const EXAMPLES: &str = "\
Examples:
  cargo xtask bench --list
  cargo xtask bench bridge --rounds 30
  cargo xtask bench cluster
  cargo xtask bench cluster --nodes 5 --loss 0
  cargo xtask bench cluster --loss 20 --only burst
  cargo xtask bench cluster --json > cluster.json
  cargo xtask bench commands
  cargo xtask bench commands --situations large --only 'service ls' --seed 7
  cargo xtask bench core
  cargo xtask bench dataplane
  cargo xtask bench dataplane --rounds 20 --seconds 1
  cargo xtask bench dataplane --swarm
  cargo xtask bench deploy
  cargo xtask bench discovery
  cargo xtask bench dns
  cargo xtask bench dns --rounds 0 --changes 200
  cargo xtask bench docs --only cluster,dns
  cargo xtask bench encryption
  cargo xtask bench engines
  cargo xtask bench idle
  cargo xtask bench move --rounds 5
  cargo xtask bench policies
  cargo xtask bench release
  cargo xtask bench scale
  cargo xtask bench services";

/// `cargo xtask` passes all its arguments to this program.
#[derive(Parser)]
#[command(bin_name = "cargo xtask")]
enum Cli {
    /// Run a benchmark
    Bench(Options),
}

#[derive(Args)]
#[command(
    after_help = EXAMPLES,
    args_conflicts_with_subcommands = true,
    arg_required_else_help = true
)]
struct Options {
    /// List the benchmarks without running them
    #[arg(long)]
    list: bool,
    #[command(subcommand)]
    what: Option<Benchmark>,
}

#[derive(Subcommand)]
enum Benchmark {
    /// Compare one host with Docker's bridge: starting and removing a container, a published port, outbound TCP
    #[command(after_help = EXAMPLES)]
    Bridge(engines::Options),
    /// Compare real netnode processes with the simulator, with and without packet loss
    #[command(after_help = EXAMPLES)]
    Cluster(cluster::Options),
    /// Time every command and API route: at two sizes, with a host off, and beside Docker's bridge
    #[command(after_help = EXAMPLES)]
    Commands(commands::Options),
    /// Measure single-node costs: writes, packets, commits, memory
    #[command(after_help = EXAMPLES)]
    Core(core::Options),
    /// Measure attach time, latency and throughput of containers on three hosts
    #[command(after_help = EXAMPLES)]
    Dataplane(dataplane::Options),
    /// Compare `netdbctl compose up` on two hosts with `docker compose up` of the whole stack on one
    #[command(after_help = EXAMPLES)]
    Deploy(engines::Options),
    /// Measure how soon Traefik routes to a container on another host, compared with Traefik on one Docker
    #[command(after_help = EXAMPLES)]
    Discovery(engines::Options),
    /// Compare DNS lookups under load with unbound and dnsmasq, and measure how fast changes propagate
    #[command(after_help = EXAMPLES)]
    Dns(dns::Options),
    /// Run all benchmarks, and regenerate the tables in the README and the manual
    #[command(after_help = EXAMPLES)]
    Docs(docs::Options),
    /// Compare container traffic through the userspace tunnel with wireguard-go: CPU time, throughput, latency, memory
    #[command(after_help = EXAMPLES)]
    Encryption(encryption::Options),
    /// Measure how soon new Docker containers are resolvable and reachable, compared with Swarm
    #[command(after_help = EXAMPLES)]
    Engines(engines::Options),
    /// Measure small clusters: idle costs compared with Swarm and Serf, external names, the loss of a host
    #[command(after_help = EXAMPLES)]
    Idle(idle::Options),
    /// Compare the copy of `netdbctl compose move` with `tar | ssh tar`, for one large file and for many small files
    #[command(after_help = EXAMPLES)]
    Move(engines::Options),
    /// Measure network policies: the cost of a connection and of rule updates, compared with no rules
    #[command(after_help = EXAMPLES)]
    Policies(policies::Options),
    /// Compare the working tree with the latest release
    #[command(after_help = EXAMPLES)]
    Release(release::Options),
    /// Measure one host in a generated network of up to 10,000 endpoints on 500 hosts
    #[command(after_help = EXAMPLES)]
    Scale(scale::Options),
    /// Measure load balancing: rule updates, connections to a virtual IP, time until a new backend is used
    #[command(after_help = EXAMPLES)]
    Services(services::Options),
}

fn main() -> ExitCode {
    let Cli::Bench(options) = Cli::parse();
    xtask::exit_code(run(&options))
}

fn run(options: &Options) -> Result<ExitCode> {
    match &options.what {
        Some(Benchmark::Bridge(options)) => engines::run(options, bridge::measure),
        Some(Benchmark::Cluster(options)) => cluster::run(options),
        Some(Benchmark::Commands(options)) => commands::run(options),
        Some(Benchmark::Core(options)) => core::run(options),
        Some(Benchmark::Dataplane(options)) => dataplane::run(options),
        Some(Benchmark::Deploy(options)) => deploy::run(options),
        Some(Benchmark::Discovery(options)) => engines::run(options, discovery::measure),
        Some(Benchmark::Dns(options)) => dns::run(options),
        Some(Benchmark::Docs(options)) => docs::run(options),
        Some(Benchmark::Encryption(options)) => encryption::run(options),
        Some(Benchmark::Engines(options)) => engines::run(options, engines::measure),
        Some(Benchmark::Idle(options)) => idle::run(options),
        Some(Benchmark::Move(options)) => moves::run(options),
        Some(Benchmark::Policies(options)) => policies::run(options),
        Some(Benchmark::Release(options)) => release::run(options),
        Some(Benchmark::Scale(options)) => scale::run(options),
        Some(Benchmark::Services(options)) => services::run(options),
        None => {
            println!("{:<10} {}", "bridge", bridge::ABOUT);
            println!("{:<10} {}", "cluster", cluster::ABOUT);
            println!("{:<10} {}", "commands", commands::ABOUT);
            println!("{:<10} {}", "core", core::ABOUT);
            println!("{:<10} {}", "dataplane", dataplane::ABOUT);
            println!("{:<10} {}", "deploy", deploy::ABOUT);
            println!("{:<10} {}", "discovery", discovery::ABOUT);
            println!("{:<10} {}", "dns", dns::ABOUT);
            println!("{:<10} {}", "docs", docs::ABOUT);
            println!("{:<10} {}", "encryption", encryption::ABOUT);
            println!("{:<10} {}", "engines", engines::ABOUT);
            println!("{:<10} {}", "idle", idle::ABOUT);
            println!("{:<10} {}", "move", moves::ABOUT);
            println!("{:<10} {}", "policies", policies::ABOUT);
            println!("{:<10} {}", "release", release::ABOUT);
            println!("{:<10} {}", "scale", scale::ABOUT);
            println!("{:<10} {}", "services", services::ABOUT);
            Ok(ExitCode::SUCCESS)
        }
    }
}
