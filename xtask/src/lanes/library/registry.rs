//! Builds the registry example as an outside crate, runs it, and checks that a simulated cluster finds a planted bug.

use std::{
    fs::{self, File},
    process::Command,
};

use anyhow::{Context, Result, ensure};
use tempfile::TempDir;

use super::{program, within};
use crate::shell::{Shell, cargo, root, target_dir};

const EXAMPLE: &str = "netdb/embedded/examples/sharded_registry.rs";
const TESTS: &str = include_str!("registry/tests.rs");
/// A line of the test's worker. Without it, a replica keeps the shards that it took over during an outage.
const RELEASE_SHARDS: &str = "owned.clear();";

pub(super) fn check(shell: &Shell, url: &str) -> Result<()> {
    let source = format!("git = '{url}'");
    let testing =
        format!("[dev-dependencies]\nnetdb-embedded = {{ features = ['testing'], {source} }}\n");
    let program = program(Some(&source), &testing)?;
    let (main, tests) = (program.path().join("src/main.rs"), program.path().join("src/tests.rs"));
    fs::write(main, fs::read_to_string(root().join(EXAMPLE))? + "#[cfg(test)]\nmod tests;\n")?;
    fs::write(&tests, TESTS)?;
    shell.run(within(&program, &mut cargo(["build"])))?;
    run_example(shell, &program)?;
    shell.run(within(&program, &mut cargo(["test"])).env_remove("NETDB_SEED"))?;

    fs::write(&tests, TESTS.replace(RELEASE_SHARDS, ""))?;
    let found = failure(shell, &program, cargo(["test"]).env_remove("NETDB_SEED"))?;
    let (_, seed) = found.split_once("NETDB_SEED=").context("the test printed no seed")?;
    let replayed = failure(shell, &program, cargo(["test"]).env("NETDB_SEED", seed))?;
    ensure!(replayed == found, "seed {seed} did not replay:\n{found}\n{replayed}");
    println!("The planted bug was found and replayed:\n{found}");
    Ok(())
}

/// Runs one replica on real sockets. The example never exits, so it is ended after ten seconds.
fn run_example(shell: &Shell, program: &TempDir) -> Result<()> {
    let mut example = Command::new("timeout");
    example.arg("10").arg(target_dir().join("library/debug/embedder")).arg("dark-mode=true");
    example.envs([("NAME", "a"), ("LISTEN", "127.0.0.1:0"), ("URL", "http://a"), ("PEERS", "")]);
    example.env("SECRET", "an-example-that-is-not-a-real-secret");
    let output = output_of_failure(shell, program, &mut example)?;
    ensure!(output.contains("shards [0, 1, 2,"), "the registry took no shards:\n{output}");
    Ok(())
}

/// Runs a test that must find a shard with two owners. Returns the lines that name the shard and the seed.
fn failure(shell: &Shell, program: &TempDir, test: &mut Command) -> Result<String> {
    let output = output_of_failure(shell, program, within(program, test))?;
    let line = |text| {
        let line = output.lines().find(|line| line.contains(text));
        line.with_context(|| format!("the output of the test lacks {text:?}:\n{output}"))
    };
    Ok(format!("{}\n{}", line("has 2 owners")?, line("NETDB_SEED=")?))
}

fn output_of_failure(shell: &Shell, program: &TempDir, command: &mut Command) -> Result<String> {
    let log = program.path().join("output");
    let result = shell.run(command.stdout(File::create(&log)?));
    ensure!(result.is_err(), "{command:?} was expected to fail, but succeeded");
    Ok(fs::read_to_string(log)?)
}
