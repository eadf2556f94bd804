//! `cargo xtask COMMAND`: the commands that developers, the README and CI share.
//!
//! It starts other programs and reports on them. It must never contain product code: nothing that is
//! shipped may need it at run time.

mod advisories;
mod api;
mod bench;
mod demo;
mod dist;
mod figures;
mod fuzz;
mod interrupt;
mod lanes;
mod process;
mod shell;
mod soak;
mod tools;

use std::process::ExitCode;

use clap::{Parser, Subcommand};

#[derive(Parser)]
#[command(
    name = "cargo xtask",
    bin_name = "cargo xtask",
    about = "Shows, tests and checks this tree"
)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run real nodes: five that join, converge, rotate keys, fail and return; three with containers
    Demo(demo::Options),
    /// Pack what hosts install: a package for Debian and a tarball
    Dist(dist::Options),
    /// Measure real nodes, beside the figures of the simulator
    Bench(bench::Options),
    /// Run a cluster of real nodes under writes, kills, restarts, pauses and key rotations
    Soak(soak::Options),
    /// Run every test lane
    Test(lanes::Options),
    /// Try every way in with hostile bytes; needs the nightly compiler
    Fuzz(fuzz::Options),
    /// List everything public in the libraries, as docs/api.txt does
    Api,
    /// Run what CI runs: format, lints, dependencies, documentation, every test lane, the public API, hostile bytes
    Ci(lanes::Options),
}

fn main() -> ExitCode {
    let outcome = match Cli::parse().command {
        Command::Demo(options) => demo::run(&options),
        Command::Dist(options) => dist::run(&options),
        Command::Bench(options) => bench::run(&options),
        Command::Api => api::run(),
        Command::Fuzz(options) => fuzz::run(&options),
        Command::Soak(options) => soak::run(&options),
        Command::Test(options) => {
            let long = [lanes::newest::LANE, lanes::upgrade::LANE];
            let long: &[_] = if options.with_long_lanes() { &long } else { &[] };
            lanes::run(&[lanes::suites::LANES, long].concat(), &options, false)
        }
        Command::Ci(options) => {
            let lanes = [lanes::checks::LANES, lanes::suites::LANES, &[api::LANE, fuzz::LANE]];
            lanes::run(&lanes.concat(), &options, true)
        }
    };
    match outcome {
        Ok(code) => code,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}
