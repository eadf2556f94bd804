//! One run of one scenario, from its settings to its results.

use std::{
    collections::BTreeMap,
    panic::{self, AssertUnwindSafe},
    time::Duration,
};

use serde::Serialize;

use crate::{
    broken::{Broken, Outcome},
    figures::{Figures, Summary},
    scenario::Scenario,
    trace::Reader,
    world::{
        Options, World,
        check::bounds::{QUIET_DIFFERENCES, quiet_limit},
    },
};

/// The time allowed for the cluster to converge after the scenario.
const SETTLE_TIMEOUT: Duration = Duration::from_mins(2);
/// The length of the idle phase after convergence, which verifies the idle traffic limit.
const IDLE_TIME: Duration = Duration::from_secs(40);
/// The final part of the idle phase, during which traffic is measured.
const TRAFFIC_WINDOW: Duration = Duration::from_secs(20);

/// The results of one run.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// The scenario's name.
    pub scenario: &'static str,
    /// The number of hosts.
    pub nodes: usize,
    /// The seed that reproduces the run.
    pub seed: u64,
    /// Whether every invariant held.
    pub ok: bool,
    /// A description of the invariant violation, if any.
    pub broken: Option<String>,
    /// The state of every host when an invariant broke, if any did.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub hosts: Vec<String>,
    /// The command that replays the run.
    pub replay: String,
    /// The hash of the trace, which is identical for runs with the same seed.
    pub trace: String,
    /// Whether the cluster started already converged, without individual joins.
    pub settled: bool,
    /// Virtual time at the end, in microseconds.
    pub virtual_us: u64,
    /// Events in the trace.
    pub events: u64,
    /// Datagrams sent.
    pub datagrams: u64,
    /// Bytes sent, datagrams and streams.
    pub bytes: u64,
    /// Measured times, as percentiles.
    pub times: BTreeMap<String, Summary>,
    /// Other measured numbers.
    pub numbers: BTreeMap<String, u64>,
    /// The samples behind `times`.
    #[serde(skip)]
    pub figures: Figures,
}

/// Runs a scenario with these settings; `reader` gets its trace, if given.
pub fn run(
    scenario: &Scenario,
    mut options: Options,
    reader: Option<Box<dyn Reader>>,
    replay: String,
) -> Report {
    (scenario.tune)(&mut options);
    let (seed, nodes) = (options.seed.0, options.nodes);
    let mut world = World::new(options);
    if let Some(reader) = reader {
        world.fabric.trace.show_to(reader);
    }
    // A panic in a core is reported like any broken invariant, with the seed that replays it.
    let result = panic::catch_unwind(AssertUnwindSafe(|| run_to_end(scenario, &mut world)));
    let broken = match result {
        Ok(Ok(())) => None,
        Ok(Err(broken)) => Some(broken),
        Err(panic) => Some(panic_to_error(&world, panic.as_ref())),
    };
    if let Some(broken) = &broken {
        let text = broken.to_string();
        world.note(format_args!("BROKEN    {text}"));
    }
    let broken_now = broken.is_some();
    let traffic = (0..nodes).map(|host| world.fabric.traffic(host).datagrams);
    Report {
        scenario: scenario.name,
        nodes,
        seed,
        ok: broken.is_none(),
        broken: broken.map(|broken| broken.to_string()),
        hosts: if broken_now { world.describe() } else { Vec::new() },
        replay,
        trace: format!("{:016x}", world.fabric.trace.hash()),
        settled: world.settled,
        virtual_us: world.now().0,
        events: world.fabric.trace.events(),
        datagrams: traffic.sum(),
        bytes: world.bytes_sent(),
        times: world.figures.summaries(),
        numbers: world.figures.numbers().clone(),
        figures: world.figures,
    }
}

fn run_to_end(scenario: &Scenario, world: &mut World) -> Outcome {
    (scenario.run)(world)?;
    world.settle(SETTLE_TIMEOUT)?;
    world.run_for(IDLE_TIME.saturating_sub(TRAFFIC_WINDOW))?;
    let before = world.bytes_sent();
    let differences_before: Vec<u64> = differences(world).collect();
    world.run_for(TRAFFIC_WINDOW)?;
    let live = world.running().len().max(1) as u64;
    let rate = (world.bytes_sent() - before) / TRAFFIC_WINDOW.as_secs() / live;
    world.figures.number("at rest, bytes per second and node", rate);
    let limit = quiet_limit(world.options());
    if rate > limit {
        let what = format!("{rate} bytes per second and node at rest, limit {limit}");
        return Err(world.broken("bounds", what));
    }
    for (host, (after, before)) in differences(world).zip(differences_before).enumerate() {
        let count = after.saturating_sub(before);
        if count > QUIET_DIFFERENCES {
            let what =
                format!("n{host} found {count} differences at rest, limit {QUIET_DIFFERENCES}");
            return Err(world.broken("bounds", what));
        }
    }
    world.settle(Duration::from_secs(10)).map(|_| ())
}

/// The number of differences that each host's comparisons have found since its start.
fn differences(world: &World) -> impl Iterator<Item = u64> {
    (0..world.hosts().len()).map(|host| world.node(host).map_or(0, |node| node.stats().differences))
}

fn panic_to_error(world: &World, panic: &(dyn std::any::Any + Send)) -> Broken {
    let text = panic.downcast_ref::<String>().cloned();
    let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
    world.broken("no panic", text.unwrap_or_default())
}
