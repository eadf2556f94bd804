//! A scenario that is defined outside the simulator: `cargo run --release -p netdb-sim --example scenario`.
//!
//! One of two hosts loses power, and misses the deletion of a row. The row must not return with the host.

use std::{fs, io, time::Duration};

use netdb_sim::{
    broken::Outcome,
    page::{self, timeline::Recorder},
    report::{self, Report},
    scenario::Scenario,
    world::{Disk, Options, Stop, Table, World},
};

const POWER_CUT: Scenario = Scenario {
    name: "power-cut",
    about: "a row that is deleted while a host is off must stay deleted",
    nodes: 2,
    // The loss rate is in parts per million.
    tune: |options| options.link.loss = 20_000,
    run: power_cut,
};

fn power_cut(world: &mut World) -> Outcome {
    let flags = Table::cluster("shop", "flags");
    world.start()?;
    world.attach_all("shop")?;
    world.put(0, &flags, "sale", "on")?;
    world.settle(Duration::from_secs(30))?;

    world.stop(1, Stop::PowerOff)?;
    world.delete(0, &flags, "sale")?;
    let outage = Duration::from_secs(world.draws.between(1, 60));
    world.run_for(outage)?;
    world.restart(1, Disk::Kept)?;
    world.settle(Duration::from_mins(1))?;
    world.expect_row(1, &flags, "sale", false)
}

/// Runs the scenario with one seed. Returns its report, and an HTML page with its timeline.
pub(crate) fn run(seed: u64) -> (Report, String) {
    let options = Options::lan(seed, POWER_CUT.nodes);
    let recorder = Recorder::default();
    let replay = format!("run({seed})");
    let report = report::run(&POWER_CUT, options, Some(Box::new(recorder.clone())), replay);
    let page = page::html(POWER_CUT.name, POWER_CUT.about, &recorder.sections(&report));
    (report, page)
}

#[allow(clippy::print_stdout, reason = "the example prints its results")]
pub(crate) fn main() -> io::Result<()> {
    for seed in 1..=5 {
        let (report, page) = run(seed);
        if let Some(broken) = report.broken {
            fs::write("power-cut.html", page)?;
            return Err(io::Error::other(format!("seed {seed}: {broken}; see power-cut.html")));
        }
        println!("seed {seed}: every invariant held, trace {}", report.trace);
    }
    Ok(())
}
