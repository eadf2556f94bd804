//! The twin test: one Compose stack runs twice on a host with systemd, on Docker's bridge and on netnode. After each
//! outage of a seeded sequence, the stack on netnode must do everything that its twin does.
//!
//! `$NETDB_SEED` and `$NETDB_STEPS` select one sequence. `$NETDB_BINARIES` selects other programs, such as a release's.

mod checks;
mod rounds;
mod site;

use std::{env, path::Path, thread, time::Duration};

use anyhow::{Context, Result, anyhow, ensure};
use netdb_tests::binaries::Binaries;

use self::site::Site;
use super::{Lane, Size, Verdict, inputs};
use crate::{shell::Shell, tools};

pub(super) const LANE: Lane = Lane {
    name: "twin",
    size: Size::Ci,
    about: "a stack on netnode recovers from outages like its twin on Docker's bridge, with real systemd; needs root",
    inputs: &[inputs::PROGRAMS],
    limit: Duration::from_mins(15),
    run,
};

/// The seed and the number of rounds in CI.
const SHORT_RUN: (u64, usize) = (1, 3);
const LONG_RUN_SEEDS: u64 = 10;
/// The number of seeds that run concurrently. They mostly wait for Docker's timeouts.
const MAX_CONCURRENT_SEEDS: usize = 5;

fn run(shell: &Shell) -> Result<Verdict> {
    let files = tools::namespaces(shell).and_then(|()| tools::debian_root::docker_host(shell));
    let files = match files {
        Ok(files) => files,
        Err(why) => return Ok(Verdict::Skipped(format!("{why:#}"))),
    };
    let programs = match env::var_os("NETDB_BINARIES") {
        Some(directory) => Binaries::within(directory.as_ref())?,
        None => shell.build_nodes()?,
    };
    let steps = env::var("NETDB_STEPS").map_or(Ok(usize::MAX), |text| text.parse())?;
    let runs = match env::var("NETDB_SEED") {
        Ok(seed) => vec![(seed.parse().context("parsing NETDB_SEED")?, steps)],
        Err(_) if shell.long() => (1..=LONG_RUN_SEEDS).map(|seed| (seed, steps)).collect(),
        Err(_) => vec![SHORT_RUN],
    };
    let mut failed = Vec::new();
    for batch in runs.chunks(MAX_CONCURRENT_SEEDS) {
        thread::scope(|scope| {
            let (files, programs) = (&files, &programs);
            // Each site moves its thread into new namespaces.
            let spawn =
                |&(seed, steps)| (seed, scope.spawn(move || play(files, programs, seed, steps)));
            for (seed, thread) in batch.iter().map(spawn).collect::<Vec<_>>() {
                match thread.join().map_err(|_| anyhow!("the test panicked")).flatten() {
                    Ok(()) => println!("seed {seed}: passed"),
                    Err(error) => {
                        println!("seed {seed}: FAILED: {error:#}");
                        failed.push(seed);
                    }
                }
            }
        });
    }
    ensure!(failed.is_empty(), "the seeds {failed:?} failed; set NETDB_SEED to repeat a seed");
    Ok(Verdict::Passed)
}

fn play(files: &Path, programs: &Binaries, seed: u64, steps: usize) -> Result<()> {
    let mut site = Site::start(files, programs, seed)?;
    checks::recovers(&site).context("before the first outage")?;
    for round in rounds::sequence(seed).into_iter().take(steps) {
        println!("seed {seed}: {round:?}");
        let played = round.play(&mut site).with_context(|| format!("{round:?}"));
        played.inspect_err(|error| println!("seed {seed}: {error:#}\n{}", site.describe()))?;
    }
    checks::stopped_docker_stays_stopped(&site.a)?;
    checks::docker_may_bind_its_own_socket(&site.a)
}
