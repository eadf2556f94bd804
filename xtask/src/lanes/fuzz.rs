//! `cargo xtask fuzz [TARGET]...`: builds the fuzz targets, runs each for a while, and prints one table.
//!
//! Failing inputs stay in Cargo's target directory, and are tried first in the next run until they are fixed. A target
//! that did not run must never be reported as clean.

mod report;

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    process::{Command, ExitCode, Stdio},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail};
use clap::Args;

use super::{Lane, Size, Verdict, inputs, refuse_unknown};
use crate::{
    parallel,
    shell::{Shell, cargo, output, root, target_dir},
    tools,
};
use report::Row;

/// The fuzzing lane. If this machine can't fuzz, the lane fails instead of being skipped.
pub(crate) const LANE: Lane = Lane {
    name: "fuzz",
    size: Size::Long,
    about: "hostile bytes: every fuzz target is built and run",
    inputs: &[inputs::PROGRAMS, inputs::FUZZ_TARGETS],
    limit: Duration::from_mins(30),
    run: |shell| {
        // A short run uses a fixed seed, so that an unrelated change never fails by chance. It also builds without
        // optimisation and the address sanitizer, because building with them takes ten minutes.
        let search = if shell.long() {
            Search { time: LONG, seed: None, thorough: true }
        } else {
            Search { time: SHORT, seed: Some(1), thorough: false }
        };
        let rows = all(shell, &targets()?, &search)?;
        print!("{}", report::table(&rows));
        match rows.iter().filter(|row| !row.is_clean()).count() {
            0 => Ok(Verdict::Passed),
            found => bail!("{found} of {} targets failed", rows.len()),
        }
    },
};

/// The time limit of the build: longer than any first build.
const BUILD_LIMIT: Duration = Duration::from_mins(40);
/// The additional time that a target may take to start and end.
const GRACE: Duration = Duration::from_mins(2);
/// The default fuzzing time per target.
const SHORT: Duration = Duration::from_secs(5);
/// The fuzzing time per target in a long run.
const LONG: Duration = Duration::from_mins(5);

/// The feature that enables the targets: without it they are not built, and need no C++ compiler.
pub(crate) const FEATURE: &str = "netdb-fuzz/libfuzzer";

/// The maximum time to process one input, in seconds. A slower input counts as a failure.
const TIMEOUT_S: u32 = 20;
/// The fuzzer's memory limit for the whole process, in MiB; `PIECE_MIB` limits a single allocation. Exceeding either
/// counts as a failure. Only builds with the address sanitizer check single allocations. The largest allocation that
/// netnode's own limits allow is 4 MiB, for decoding one message; the corpus and libFuzzer's tables need most of the
/// rest.
const MEMORY_MIB: u32 = 2048;
const PIECE_MIB: u32 = 32;

/// Repeats the flags of `.cargo/config.toml`, because cargo-fuzz's own flags would replace them.
const RUSTFLAGS: &str = "--cfg poly1305_backend=\"soft\"";

const EXAMPLES: &str = "\
Examples:
  cargo xtask fuzz --list
  cargo xtask fuzz
  cargo xtask fuzz laws --minutes 30
  cargo xtask fuzz state --replay target/fuzz/found/state/crash-1234
  cargo xtask fuzz --json > fuzz.json";

#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Options {
    /// Run only these targets
    #[arg(value_name = "TARGET")]
    only: Vec<String>,
    /// How long each target is run; five seconds by default
    #[arg(long, value_name = "N", value_parser = minutes)]
    minutes: Option<Duration>,
    /// Seed for libFuzzer, to repeat an earlier run [default: random]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    seed: Option<u32>,
    /// Run the target once, on this input
    #[arg(long, value_name = "FILE")]
    replay: Option<PathBuf>,
    /// List the targets without running them
    #[arg(long)]
    list: bool,
    /// Print the result as JSON; progress stays on standard error
    #[arg(long)]
    json: bool,
}

/// The settings of a fuzzing run.
struct Search {
    /// The fuzzing time per target.
    time: Duration,
    /// The seed of libFuzzer; `None` for a random one.
    seed: Option<u32>,
    /// Whether to build with optimisation, the address sanitizer and coverage of dependencies.
    thorough: bool,
}

/// A fuzz target, defined by a file in `fuzz/targets`.
struct Target {
    name: String,
    about: String,
}

fn minutes(text: &str) -> Result<Duration, String> {
    let expected = || "expected a number of minutes, a second at least".to_owned();
    let minutes: f64 = text.parse().map_err(|_| expected())?;
    let time = Duration::try_from_secs_f64(minutes * 60.0).map_err(|_| expected())?;
    if time < Duration::from_secs(1) { Err(expected()) } else { Ok(time) }
}

pub(crate) fn run(options: &Options) -> Result<ExitCode> {
    let targets = chosen(targets()?, &options.only)?;
    if options.list {
        for Target { name, about } in &targets {
            println!("{name:<10} {about}");
        }
        return Ok(ExitCode::SUCCESS);
    }
    let time = options.minutes.unwrap_or(SHORT);
    let count = u32::try_from(targets.len())?;
    let shell = Shell::new(LANE.name, Instant::now() + BUILD_LIMIT + (time + GRACE) * count, false);
    let shell = if options.json { shell.aside() } else { shell };
    if let Some(input) = &options.replay {
        return replay(&shell, &targets, input);
    }
    let rows = all(&shell, &targets, &Search { time, seed: options.seed, thorough: true })?;
    print!("{}", if options.json { report::json(&rows)? } else { report::table(&rows) });
    let clean = rows.iter().all(Row::is_clean);
    Ok(if clean { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// All targets, each with the first sentence of its documentation.
fn targets() -> Result<Vec<Target>> {
    let directory = root().join("fuzz/targets");
    let mut targets = Vec::new();
    for entry in fs::read_dir(&directory).context("reading fuzz/targets")? {
        let path = entry?.path();
        let Some(name) = path.file_stem().and_then(|stem| stem.to_str()) else { continue };
        let text = fs::read_to_string(&path)?;
        let lines = text.lines().map_while(|line| line.strip_prefix("//!"));
        let about: String = lines.collect();
        let about = about.split_once(". ").map_or(about.as_str(), |(first, _)| first);
        let about = about.trim().trim_end_matches('.').to_owned();
        targets.push(Target { name: name.to_owned(), about });
    }
    targets.sort_by(|one, other| one.name.cmp(&other.name));
    Ok(targets)
}

fn chosen(targets: Vec<Target>, only: &[String]) -> Result<Vec<Target>> {
    refuse_unknown("target", targets.iter().map(|target| target.name.as_str()), only)?;
    let wanted = |target: &Target| only.is_empty() || only.contains(&target.name);
    Ok(targets.into_iter().filter(wanted).collect())
}

/// Builds the targets and runs them in parallel, one per core.
fn all(shell: &Shell, targets: &[Target], search: &Search) -> Result<Vec<Row>> {
    let built = if search.thorough { build(shell, targets)? } else { build_quick(shell, targets)? };
    parallel::map(targets, |target| one(shell, &built, target, search)).into_iter().collect()
}

/// Builds the targets for a long search; returns the directory of the programs.
fn build(shell: &Shell, targets: &[Target]) -> Result<PathBuf> {
    let host = output(Command::new("rustc").arg("--print=host-tuple"))?;
    tools::cpp()?;
    tools::cargo_fuzz(shell)?;
    let directory = target_dir().join("fuzz");
    let mut build = cargo(["fuzz", "build", "--fuzz-dir", "fuzz", "--release"]);
    // The flag for AddressSanitizer is unstable, but the stable toolchain ships its runtime.
    build.env("RUSTC_BOOTSTRAP", "1");
    build.args(["--features", FEATURE, "--target-dir"]).arg(&directory);
    build.env("RUSTFLAGS", RUSTFLAGS).env("CARGO_PROFILE_RELEASE_LTO", "off");
    if let [target] = targets {
        build.arg(&target.name);
    }
    shell.run(&mut build)?;
    Ok(directory.join(host.trim()).join("release"))
}

/// Builds the targets for a short search: uses the compiler and the dependencies of all other lanes, so
/// that only our own crates are built.
fn build_quick(shell: &Shell, targets: &[Target]) -> Result<PathBuf> {
    tools::cpp()?;
    let mut build = cargo(["build", "--workspace", "--features", FEATURE]);
    for target in targets {
        build.args(["--bin", &target.name]);
    }
    build.env("RUSTC_WORKSPACE_WRAPPER", root().join("fuzz/covered"));
    shell.run(&mut build)?;
    Ok(target_dir().join("debug"))
}

fn one(shell: &Shell, built: &Path, target: &Target, search: &Search) -> Result<Row> {
    let name = &target.name;
    let place = |what: &str| target_dir().join("fuzz").join(what).join(name);
    let (found, log) = (place("found"), place("log"));
    for fresh in [place("seeds"), place("scratch"), log.clone()] {
        // Remove the files of an earlier run, if any.
        let _ = fs::remove_dir_all(fresh);
    }
    for directory in [&place("corpus"), &place("seeds"), &place("scratch"), &found, &log] {
        fs::create_dir_all(directory)?;
    }
    let log = log.join("output");
    let mut fuzz = Command::new(built.join(name));
    fuzz.arg(format!("-max_total_time={}", search.time.as_secs()))
        // libFuzzer takes 0 as a random seed.
        .arg(format!("-seed={}", search.seed.unwrap_or(0)))
        .arg(format!("-timeout={TIMEOUT_S}"))
        .arg(format!("-rss_limit_mb={MEMORY_MIB}"))
        .arg(format!("-malloc_limit_mb={PIECE_MIB}"))
        .args(["-print_final_stats=1", "-dict=fuzz/extremes.dict"])
        .arg(format!("-artifact_prefix={}/", found.display()))
        .args([place("corpus"), place("seeds"), found.clone()])
        .env("NETDB_FUZZ_SEEDS", place("seeds"))
        .env("TMPDIR", place("scratch"))
        .env("RUST_BACKTRACE", "0")
        .stdout(Stdio::null())
        .stderr(File::create(&log)?);
    let ended = shell.run(&mut fuzz);
    let said = String::from_utf8_lossy(&fs::read(&log)?).into_owned();
    Ok(Row::read(name, &said, ended.err().map(|error| format!("{error:#}")), &found, &log))
}

fn replay(shell: &Shell, targets: &[Target], input: &Path) -> Result<ExitCode> {
    let [target] = targets else { bail!("name the one target that the input is for") };
    let input = input.canonicalize().with_context(|| format!("there is no {}", input.display()))?;
    let built = build(shell, targets)?;
    let mut once = Command::new(built.join(&target.name));
    once.arg(format!("-timeout={TIMEOUT_S}"))
        .arg(format!("-malloc_limit_mb={PIECE_MIB}"))
        .arg(input);
    shell.run(&mut once)?;
    Ok(ExitCode::SUCCESS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_fuzz_target_is_in_the_manifest_and_has_a_description() {
        let manifest = fs::read_to_string(root().join("fuzz/Cargo.toml")).unwrap();
        let targets = targets().unwrap();
        for Target { name, about } in &targets {
            assert!(manifest.contains(&format!("path = \"targets/{name}.rs\"")), "{name}");
            assert!(!about.is_empty(), "{name}");
        }
        assert_eq!(manifest.matches("[[bin]]").count(), targets.len());
    }

    #[test]
    fn the_minutes_option_accepts_fractions_and_rejects_invalid_values() {
        assert_eq!(minutes("0.25"), Ok(Duration::from_secs(15)));
        for wrong in ["", "x", "0", "-1", "NaN", "1e40"] {
            assert!(minutes(wrong).is_err(), "{wrong}");
        }
    }
}
