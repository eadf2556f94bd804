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
use lanes::Size;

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
    /// Run the quick test lanes, or all lanes with --long
    Test(lanes::Options),
    /// Try every way in with hostile bytes; needs the nightly compiler
    Fuzz(fuzz::Options),
    /// List everything public in the libraries, as docs/api.txt does
    Api(api::Options),
    /// Run the lanes that CI adds to `test`: checks, the data plane, engines, the virtual machine, an upgrade
    Ci(lanes::Options),
}

fn main() -> ExitCode {
    let outcome = match Cli::parse().command {
        Command::Demo(options) => demo::run(&options),
        Command::Dist(options) => dist::run(&options),
        Command::Bench(options) => bench::run(&options),
        Command::Api(options) => api::run(&options),
        Command::Fuzz(options) => fuzz::run(&options),
        Command::Soak(options) => soak::run(&options),
        Command::Test(options) => lanes::run(Size::Quick, &options),
        Command::Ci(options) => lanes::run(Size::Ci, &options),
    };
    match outcome {
        Ok(code) => code,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}
