//! Runs tests with cargo-nextest, one process per test. `tests/nextest.toml` controls which tests run
//! concurrently.

use std::{env, ffi::OsStr, num::NonZero, process::Command, thread};

use anyhow::Result;
use rustix::fs::{StatVfsMountFlags, statvfs};

use super::{Verdict, quick};
use crate::{
    shell::{Shell, cargo},
    tools,
};

/// The number of nextest scheduling slots per core. A test that mostly waits takes one slot, and a CPU-bound test takes
/// three.
const SLOTS_PER_CORE: usize = 3;
/// The maximum number of cores to use for tests. It is capped because all tests share the kernel's neighbour table, and
/// keep their files in the same memory.
const MAX_CORES: usize = 8;
/// The number of cases of each property test in a quick run and in a long run. `.ci/run` sets 256.
const QUICK_PROPERTY_CASES: &str = "32";
const LONG_PROPERTY_CASES: &str = "4096";
/// A tmpfs for the temporary files of tests, and the free space that it must have.
const MEMORY_DIRECTORY: &str = "/dev/shm";
const MIN_FREE_BYTES: u64 = 1 << 30;

/// Runs the tests that a filterset of nextest selects.
pub(super) fn run(shell: &Shell, filter: &str) -> Result<Verdict> {
    shell.run(&mut command(shell, filter)?)?;
    Ok(Verdict::Passed)
}

/// Like [`run`], but builds only the targets of the quick lanes.
pub(super) fn run_quick(shell: &Shell, filter: &str) -> Result<Verdict> {
    let mut nextest = without_build(shell, filter)?;
    if !shell.long() && env::var_os("PROPTEST_CASES").is_none() {
        nextest.env("PROPTEST_CASES", QUICK_PROPERTY_CASES);
    }
    shell.run(nextest.args(quick::build(shell)?))?;
    Ok(Verdict::Passed)
}

/// Builds everything, and returns the command that runs these tests.
pub(super) fn command(shell: &Shell, filter: &str) -> Result<Command> {
    shell.build_all()?;
    without_build(shell, filter)
}

fn without_build(shell: &Shell, filter: &str) -> Result<Command> {
    selecting(shell, &["--workspace", "--filterset", filter])
}

/// Returns the command that runs the tests that these options of nextest select.
pub(super) fn selecting(shell: &Shell, options: &[impl AsRef<OsStr>]) -> Result<Command> {
    tools::cargo_nextest(shell)?;
    let slots =
        thread::available_parallelism().map_or(2, NonZero::get).min(MAX_CORES) * SLOTS_PER_CORE;
    let mut nextest = cargo(["nextest", "run", "--config-file", "tests/nextest.toml"]);
    nextest.arg(format!("--test-threads={slots}")).args(options);
    if shell.long() {
        // Long runs use a random seed for property tests. Other runs use the fixed seed in `.cargo/config.toml`.
        let seed = getrandom::u64()?.to_string();
        println!(
            "to replay a property test: PROPTEST_CASES={LONG_PROPERTY_CASES} PROPTEST_RNG_SEED={seed}"
        );
        nextest.arg("--profile=long").env("NETDB_LONG", "1");
        nextest.env("PROPTEST_CASES", LONG_PROPERTY_CASES).env("PROPTEST_RNG_SEED", seed);
    } else if env::var_os("TMPDIR").is_none() && is_usable(MEMORY_DIRECTORY) {
        // Keep temporary files in memory, because daemons wait for `fsync`, which a busy disk can stall for seconds.
        // Long runs use the real disk.
        nextest.env("TMPDIR", MEMORY_DIRECTORY);
    }
    Ok(nextest)
}

/// Whether a directory has room for the files of tests, and allows programs in it to run.
fn is_usable(directory: &str) -> bool {
    statvfs(directory).is_ok_and(|found| {
        let free_bytes = found.f_bavail.saturating_mul(found.f_frsize);
        free_bytes >= MIN_FREE_BYTES
            && !found.f_flag.intersects(StatVfsMountFlags::NOEXEC | StatVfsMountFlags::RDONLY)
    })
}
