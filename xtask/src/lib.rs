//! `cargo xtask COMMAND`: the commands that developers, the README and CI share.
//!
//! xtask runs other programs and reports their results. No shipped program may depend on it at run time.

mod advisories;
mod arch;
mod demo;
pub mod dist;
pub mod figures;
pub mod interrupt;
pub mod lanes;
pub mod netns;
mod parallel;
pub mod process;
pub mod shell;
mod targets;
pub mod tools;

// These only select features, as `Cargo.toml` explains.
use {either as _, regex_automata as _, tracing_core as _};

use std::{ffi::OsString, os::unix::process::CommandExt, process::ExitCode, time::Instant};

use anyhow::{Context, Result};
use clap::{Parser, Subcommand};
use lanes::{Size, api, fuzz, package, soak};
use shell::{Shell, target_dir};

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
    #[command(disable_help_flag = true)]
    Bench {
        #[arg(allow_hyphen_values = true, trailing_var_arg = true)]
        arguments: Vec<OsString>,
    },
    /// Run a cluster of real nodes under writes, kills, restarts, pauses and key rotations
    Soak(soak::Options),
    /// Run the quick test lanes, or all lanes with --long
    Test(lanes::Options),
    /// Run the tests whose names contain FILTER, with an incremental build of only their targets
    One(lanes::one::Options),
    /// Fuzz the code that handles untrusted input
    Fuzz(fuzz::Options),
    /// List the public items of the library, as docs/api.txt does
    Api,
    /// Run the lanes that CI adds to `test`: checks, the data plane, engines, the virtual machine, an upgrade
    Ci(lanes::Options),
}

/// Runs the command that the arguments name.
pub fn run() -> Result<ExitCode> {
    match Cli::parse().command {
        Command::Demo(options) => demo::run(&options),
        Command::Dist(dist::Options { package: Some(file), from, .. }) => {
            package::try_file(&file, from.as_deref())
        }
        Command::Dist(options) => dist::run(&options),
        Command::Bench { arguments } => bench(&arguments),
        Command::Api => api::run(),
        Command::Fuzz(options) => fuzz::run(&options),
        Command::Soak(options) => soak::run(&options),
        Command::Test(options) => lanes::run(Size::Quick, &options),
        Command::One(options) => lanes::one::run(&options),
        Command::Ci(options) => lanes::run(Size::Ci, &options),
    }
}

/// Prints the error of a failed command, and returns the exit code.
pub fn exit_code(outcome: Result<ExitCode>) -> ExitCode {
    match outcome {
        Ok(code) => code,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Builds and runs the benchmarks. They are a separate program, so that the demo and the tests don't wait for them.
fn bench(arguments: &[OsString]) -> Result<ExitCode> {
    let shell = Shell::new("bench", Instant::now() + dist::BUILD_LIMIT, false).aside();
    shell.run(&mut shell::cargo(["build", "--workspace", "--bin=xtask-bench"]))?;
    let program = target_dir().join("debug/xtask-bench");
    let error = std::process::Command::new(&program).arg("bench").args(arguments).exec();
    Err(error).with_context(|| format!("starting {}", program.display()))
}
