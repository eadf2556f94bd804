//! `cargo xtask COMMAND`: the commands that developers, the README and CI share.
//!
//! xtask runs other programs and reports their results. No shipped program may depend on it at run time.

mod advisories;
mod api;
mod bench;
mod demo;
mod dist;
mod figures;
mod fuzz;
mod interrupt;
mod lanes;
mod parallel;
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
    /// Build the Debian package, the RPM, the tarball, the image and manifest for Kubernetes, and their checksums
    Dist(dist::Options),
    /// Run a benchmark
    Bench(bench::Options),
    /// Run a cluster of real nodes under writes, kills, restarts, pauses and key rotations
    Soak(soak::Options),
    /// Run the quick test lanes, or all lanes with --long
    Test(lanes::Options),
    /// Fuzz the code that handles untrusted input; needs the nightly compiler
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
