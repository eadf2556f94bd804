//! Scenarios: scripts of a few lines. Each file has one, or several that share their steps; [`all`]
//! lists them.
//!
//! To add one: copy a short file, give it a name and a line that says what must hold, and add it to
//! `LISTED`. A scenario only acts and waits: the invariants that hold in every run are checked without
//! it.

mod address_reuse;
mod addresses;
mod all_restart;
mod attach;
mod away;
mod blind;
mod burst;
mod busy_restart;
mod bystanders;
mod churn;
mod clock_jumps;
mod clock_skew;
mod cold_start;
mod concurrent;
mod containers;
mod create;
mod evictions;
mod forged_future;
mod forgeries;
mod forgotten;
mod founder;
mod half_off;
mod holders;
mod idle;
mod join_populated;
mod kill;
mod large;
mod later_deletion;
mod leave;
mod leftovers;
mod lifecycle;
mod long_absence;
mod long_partition;
mod lost_push;
mod moves;
mod names;
mod networks_at_once;
mod obstruction;
mod old_disk;
mod partition;
mod pauses;
mod restart;
mod rolling;
mod rotation;
mod routers;
mod shared_names;
mod slow;
mod spot;
mod start_alone;
mod steady;
mod vast;

use std::time::Duration;

pub use self::lifecycle::story;
use crate::{
    broken::Outcome,
    world::{Options, World},
};

/// A named script of actions and faults, with its default settings.
#[derive(Clone, Copy)]
pub struct Scenario {
    /// The name on the command line.
    pub name: &'static str,
    /// The one-line description that `list` prints.
    pub about: &'static str,
    /// The default number of hosts.
    pub nodes: usize,
    /// Changes the settings before the world is made.
    pub tune: fn(&mut Options),
    /// The script. Afterwards the cluster must settle without intervention.
    pub run: fn(&mut World) -> Outcome,
}

/// The minimum number of hosts. Some scenarios need more: see [`check_size`].
pub const FEWEST: usize = 2;
/// The cluster sizes at which a single failure leaves at most one pair of hosts.
pub const SMALL_SIZES: [usize; 2] = [2, 3];

/// The scenarios that `list` prints and the standard suite runs.
const LISTED: &[Scenario] = &[
    create::CREATE,
    create::UPDATE,
    create::DELETE,
    burst::BURST,
    burst::ALL_WRITE,
    attach::JOIN,
    attach::WRITE,
    attach::LEAVE,
    join_populated::JOIN,
    kill::SCENARIO,
    blind::KILL,
    blind::CUT,
    lost_push::SCENARIO,
    restart::SCENARIO,
    busy_restart::SCENARIO,
    rolling::SCENARIO,
    all_restart::SCENARIO,
    cold_start::SCENARIO,
    start_alone::SCENARIO,
    leave::SCENARIO,
    partition::SCENARIO,
    long_partition::SCENARIO,
    later_deletion::SCENARIO,
    forgotten::SCENARIO,
    concurrent::SCENARIO,
    forged_future::FEW,
    forged_future::MANY,
    clock_skew::SKEW,
    clock_skew::OFF,
    clock_jumps::AHEAD,
    clock_jumps::JUMPS,
    leftovers::SCENARIO,
    networks_at_once::SCENARIO,
    rotation::LOAD,
    rotation::ASLEEP,
    rotation::APART,
    old_disk::SCENARIO,
    slow::SCENARIO,
    idle::SCENARIO,
    join_populated::IDLE,
    steady::SCENARIO,
    large::SCENARIO,
    vast::SCENARIO,
    pauses::SCENARIO,
    bystanders::SCENARIO,
    addresses::CHURN,
    addresses::FULL,
    addresses::CROWD,
    address_reuse::SCENARIO,
    away::SCENARIO,
    away::ROOMY,
    long_absence::MINORITY,
    long_absence::MOVED,
    spot::WEEKS,
    founder::SCENARIO,
    half_off::SCENARIO,
    evictions::SCENARIO,
    obstruction::SCENARIO,
    forgeries::SCENARIO,
    routers::SCENARIO,
    moves::SCENARIO,
    names::SCENARIO,
    shared_names::SCENARIO,
    containers::SCENARIO,
    lifecycle::SCENARIO,
    lifecycle::REMOVAL,
    holders::SCENARIO,
    churn::SCENARIO,
];

/// The scenarios that need more than [`FEWEST`] hosts, each with its minimum and the reason.
const MINIMUMS: [(Scenario, usize, &str); 10] = [
    (blind::CUT, 3, "a third host must relay around the cut"),
    (bystanders::SCENARIO, 3, "two hosts must stay healthy while another fails"),
    (half_off::SCENARIO, 4, "two hosts must be off while two others run"),
    (long_absence::MINORITY, 3, "only a majority can expire a host"),
    (obstruction::SCENARIO, 3, "it has an honest, a malicious and a former member"),
    (spot::WEEKS, 4, "spot instances join three permanent hosts"),
    (spot::YEAR, 4, "spot instances join three permanent hosts"),
    (routers::IDLE, 4, "it measures hosts behind NAT beside three public hosts"),
    (large::SCENARIO, 4, "it is the large-cluster variant of `churn`"),
    (vast::SCENARIO, 4, "it is the large-cluster variant of `create`"),
];

/// Checks that a built-in scenario can run with `nodes` hosts.
///
/// # Errors
/// A message that says how many hosts the scenario needs, and why.
pub fn check_size(scenario: &Scenario, nodes: usize) -> Result<(), String> {
    let name = scenario.name;
    match MINIMUMS.iter().find(|(listed, fewest, _)| listed.name == name && nodes < *fewest) {
        Some((_, fewest, reason)) => {
            Err(format!("scenario {name} needs at least {fewest} hosts, because {reason}"))
        }
        None => Ok(()),
    }
}

/// All scenarios, in the order in which they are listed.
pub fn all() -> Vec<Scenario> {
    LISTED.to_vec()
}

/// Finds a scenario by name, including the long-running scenarios that [`all`] omits.
pub fn named(name: &str) -> Option<Scenario> {
    all().into_iter().chain([spot::YEAR, routers::IDLE]).find(|scenario| scenario.name == name)
}

/// A `tune` function that leaves the options unchanged.
fn untuned(_: &mut Options) {}

/// A `tune` function for fault-free scenarios, in which no node may be suspected.
fn calm(options: &mut Options) {
    options.calm = true;
}

/// Starts every host, attaches it to `net`, and waits until the cluster is at rest.
fn start_attached(world: &mut World) -> Outcome {
    world.start()?;
    world.attach_all("net")?;
    world.settle(Duration::from_secs(30)).map(drop)
}

/// Whether a random fault may stop `host`. Two hosts stay up so that replication continues, except in a small cluster,
/// where a host is often alone.
fn may_stop(world: &World, host: usize) -> bool {
    let survivors = if SMALL_SIZES.contains(&world.hosts().len()) { 1 } else { 2 };
    world.is_running(host) && world.running().len() > survivors
}

/// Returns a 100-byte value that is unique to `n`.
fn value(n: usize) -> String {
    format!("{n:0>100}")
}

/// Returns an 84-byte value, so that a row with a 16-byte key totals 100 bytes.
fn short_value(n: usize) -> String {
    format!("{n:0>84}")
}

/// A random key of 16 bytes, like an endpoint's key: prefix compression saves nothing on it.
fn random_key(world: &mut World) -> String {
    format!("{:016x}", world.draws.any())
}
