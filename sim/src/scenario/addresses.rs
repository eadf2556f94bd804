//! Addresses of one subnet: all nodes allocate and release them during faults of every kind.

use std::time::Duration;

use netnode_plan::numbers::ring::{Requested, Space};

use super::Scenario;
use crate::{
    broken::Outcome,
    seed::MILLION,
    world::{Disk, Options, Stop, World, check::numbers::Numbers},
};

pub(super) const CHURN: Scenario = Scenario {
    name: "addresses",
    about: "nodes allocate and release addresses during crashes, partitions and loss; no duplicates may occur",
    nodes: 10,
    tune,
    run: churn,
};

pub(super) const FULL: Scenario = Scenario {
    name: "addresses-full",
    about: "a subnet is 99 % full; every free address must be allocated before requests are refused",
    nodes: 10,
    tune,
    run: run_full,
};

pub(super) const CROWD: Scenario = Scenario {
    name: "addresses-crowd",
    about: "many nodes share a 99 % full subnet during crashes, partitions and loss; no duplicates may occur",
    nodes: 25,
    tune,
    run: run_crowded,
};

const FAULT_PHASE: Duration = Duration::from_mins(3);
/// The length of the fault phase in a large cluster. It is short, because a thousand nodes are slow to simulate.
const CROWD_FAULT_PHASE: Duration = Duration::from_secs(30);
/// From this cluster size upwards, the subnet has only one address per host. This keeps the run affordable, because
/// every change to an address range is replicated to every node.
const LARGE_CLUSTER_HOSTS: usize = 400;
/// The time allowed to allocate 99 % of the addresses.
const FILL_TIMEOUT: Duration = Duration::from_mins(10);
const SETTLE_TIMEOUT: Duration = Duration::from_mins(20);

fn tune(options: &mut Options) {
    let mut draws = options.seed.stream("addresses links", 0);
    let lossy = u32::try_from(draws.below(2) * draws.below(100_000)).unwrap_or(0);
    options.link.loss = options.link.loss.max(lossy);
}

/// Creates an address space with `each` addresses per node, plus the network, gateway and broadcast addresses.
fn subnet(world: &World, each: u128) -> Outcome<Space> {
    let nodes = u128::try_from(world.hosts().len()).unwrap_or(1);
    let size = nodes * each + 3;
    Space::new(size, 0..size, [0, 1, size - 1])
        .map(Space::recycling)
        .map_err(|what| world.broken("script", what.to_string()))
}

pub(super) fn start(world: &mut World, each: u128) -> Outcome {
    world.start()?;
    distribute_space(world, each)
}

/// Creates a space and gives every node a part of it.
fn distribute_space(world: &mut World, each: u128) -> Outcome {
    let space = subnet(world, each)?;
    world.found_space(0, space)?;
    // Long enough for every node to make two attempts to acquire a range.
    world.run_for(Duration::from_secs(21))
}

fn churn(world: &mut World) -> Outcome {
    let loss = world.fabric.topology.link.loss;
    start(world, 24)?;
    let end = world.now() + FAULT_PHASE;
    while world.now() < end {
        let host = world.draws.index(world.hosts().len());
        step(world, host)?;
        world.run_for_between(0, 199_999)?;
    }
    recover(world, loss)?;
    count_ranges(world);
    Ok(())
}

/// Ends all faults and restarts every host that is down.
fn recover(world: &mut World, loss: u32) -> Outcome {
    world.heal();
    world.set_loss(loss);
    for host in 0..world.hosts().len() {
        revive(world, host)?;
    }
    let took = world.settle(SETTLE_TIMEOUT)?;
    world.figures.time("faults over, every address has a holder", took);
    Ok(())
}

fn step(world: &mut World, host: usize) -> Outcome {
    match world.draws.below(100) {
        0..50 => world.take_number(host, Requested::Any),
        50..56 => {
            let size = world.numbers.as_ref().map_or(1, |numbers| numbers.space().size());
            let n = world.draws.below(u64::try_from(size).unwrap_or(u64::MAX));
            world.take_number(host, Requested::Exact(n.into()))
        }
        56..80 => world.release_number(host).map(drop),
        80..84 if super::may_stop(world, host) => {
            let how = if world.draws.chance(MILLION / 2) { Stop::Kill } else { Stop::PowerOff };
            world.stop(host, how)
        }
        84..92 => revive(world, host),
        92..94 => {
            let [half, _] = world.halves();
            world.partition(&[half]);
            Ok(())
        }
        94..96 => {
            world.heal();
            Ok(())
        }
        96 => {
            let loss = u32::try_from(world.draws.below(200_000)).unwrap_or(0);
            world.set_loss(loss);
            Ok(())
        }
        97 => {
            let span = Duration::from_millis(world.draws.between(50, 8_000));
            world.pause(host, span);
            Ok(())
        }
        _ => Ok(()),
    }
}

fn revive(world: &mut World, host: usize) -> Outcome {
    if world.is_running(host) { Ok(()) } else { world.restart(host, Disk::Kept) }
}

fn run_full(world: &mut World) -> Outcome {
    start(world, 100)?;
    let hosts = world.hosts().len();
    let dynamic = world.numbers.as_ref().map_or(0, |numbers| numbers.space().dynamic());
    let dynamic = usize::try_from(dynamic).unwrap_or(0);
    // Allocates unevenly, so that some nodes need far more addresses than they initially hold.
    let used = |world: &World| world.numbers.as_ref().map_or(0, Numbers::used);
    while used(world) < dynamic * 99 / 100 {
        let most = hosts / 2 + 1;
        let among = if world.draws.chance(MILLION / 2) { most } else { hosts };
        let host = world.draws.index(among);
        world.take_number(host, Requested::Any)?;
        world.run_for_between(0, 20_000)?;
    }
    world.settle(SETTLE_TIMEOUT)?;
    count_ranges(world);
    // Allocates and releases addresses at random. Some allocations hit an exhausted subnet.
    for _ in 0..300 {
        let host = world.draws.index(hosts);
        if world.draws.chance(MILLION / 2) {
            world.take_number(host, Requested::Any)?;
        } else {
            world.release_number(host)?;
        }
        world.run_for_between(0, 1_000_000)?;
    }
    let took = world.settle(SETTLE_TIMEOUT)?;
    world.figures.time("changes over, every address has a holder", took);
    // Allocates until no address is left.
    world.run_for(Duration::from_mins(6))?;
    let left = dynamic - used(world);
    for n in 0..left + hosts {
        world.take_number(n % hosts, Requested::Any)?;
        world.run_for(Duration::from_secs(6))?;
    }
    if used(world) != dynamic {
        let what = format!("{} of {dynamic} are in use, and more were asked for", used(world));
        return Err(world.broken("one user per number", what));
    }
    world.settle(SETTLE_TIMEOUT).map(drop)
}

fn run_crowded(world: &mut World) -> Outcome {
    let loss = world.fabric.topology.link.loss;
    // Starts already converged, because joining is not under test here.
    world.start_settled(|_| "net".to_owned())?;
    let hosts = world.hosts().len();
    distribute_space(world, if hosts < LARGE_CLUSTER_HOSTS { 4 } else { 1 })?;
    fill(world, "99 % in use", 2_000)?;
    let end = world.now() + CROWD_FAULT_PHASE;
    while world.now() < end {
        let host = world.draws.index(world.hosts().len());
        step(world, host)?;
        // About a hundred steps a second, however many nodes there are.
        world.run_for_between(0, 19_999)?;
    }
    recover(world, loss)?;
    fill(world, "99 % in use again", 40_000)?;
    let took = world.settle(SETTLE_TIMEOUT)?;
    world.figures.time("full again, every address has a holder", took);
    count_ranges(world);
    Ok(())
}

/// Allocates addresses until 99 % are in use, with at most `pace_us` between allocations. Half of the nodes make most
/// of the allocations.
fn fill(world: &mut World, called: &'static str, pace_us: u64) -> Outcome {
    let hosts = world.hosts().len();
    let used = |world: &World| world.numbers.as_ref().map_or(0, Numbers::used);
    let dynamic = world.numbers.as_ref().map_or(0, |numbers| numbers.space().dynamic());
    let wanted = usize::try_from(dynamic).unwrap_or(0) * 99 / 100;
    let since = world.now();
    while used(world) < wanted {
        if world.now().since(since) > FILL_TIMEOUT {
            let what = format!("{} of {wanted} are in use after {FILL_TIMEOUT:?}", used(world));
            return Err(world.broken("share", what));
        }
        let among = if world.draws.chance(MILLION / 2) { hosts / 2 + 1 } else { hosts };
        let host = world.draws.index(among);
        world.take_number(host, Requested::Any)?;
        // Slow down when few addresses remain: they are scattered over many nodes, and released addresses are not
        // reusable immediately.
        let scarce = used(world) >= wanted * 9 / 10;
        world.run_for_between(0, if scarce { 200_000 } else { pace_us })?;
    }
    world.figures.time(called, world.now().since(since));
    Ok(())
}

fn count_ranges(world: &mut World) {
    let ring = world.host(0).and_then(|host| host.ring());
    let ranges = ring.map_or(0, |ring| ring.rows().count());
    world.figures.number("ranges", u64::try_from(ranges).unwrap_or(u64::MAX));
}
