//! A scenario in which the host that created an address pool dies at a random moment, followed by other hosts. The
//! remaining hosts must still be able to allocate addresses.

use std::time::Duration;

use netnode_plan::numbers::ring::{Requested, Space};

use super::{Scenario, untuned};
use crate::{
    broken::Outcome,
    seed::MILLION,
    world::{Disk, Stop, World},
};

pub(super) const SCENARIO: Scenario = Scenario {
    name: "addresses-founder",
    about: "the host that created a subnet dies; allocation must succeed while other hosts have free addresses",
    nodes: 6,
    tune: untuned,
    run,
};

/// The time allowed for every host to acquire a range of the address pool that has free addresses.
const DISTRIBUTION_TIME: Duration = Duration::from_mins(1);

fn run(world: &mut World) -> Outcome {
    world.start()?;
    let hosts = u128::try_from(world.hosts().len()).unwrap_or(1);
    // Choose the pool size at random, from fewer addresses than hosts up to 2^64 addresses per host.
    let each = [1, 4, 40, 1 << 64].get(world.draws.index(4)).copied().unwrap_or(1);
    let size = (hosts * each).saturating_sub(1);
    let space = Space::plain(size).map_err(|what| world.broken("script", what.to_string()))?;
    world.found_space(0, space)?;
    let long = world.draws.chance(MILLION / 2);
    world.run_for_between(0, if long { 90_000_000 } else { 3_000_000 })?;
    if long && each > 1 {
        world.run_for(DISTRIBUTION_TIME)?;
        let poor = world.running().into_iter().find(|host| world.free_numbers(*host) == 0);
        if let Some(host) = poor {
            return Err(world.broken("share", format!("n{host} can give nothing on its own")));
        }
    }
    let mut order: Vec<usize> = (1..world.hosts().len()).collect();
    world.draws.shuffle(&mut order);
    // Stops the founder first, then the others until one is left.
    for host in [0].into_iter().chain(order).take(world.hosts().len() - 1) {
        let how = [Stop::Kill, Stop::PowerOff, Stop::Terminate];
        let how = how.get(world.draws.index(3)).copied().unwrap_or(Stop::Kill);
        world.stop(host, how)?;
        for _ in 0..world.draws.index(8) {
            let running = world.running();
            let host = running.get(world.draws.index(running.len())).copied().unwrap_or(0);
            world.take_number(host, Requested::Any)?;
            world.run_for_between(0, 2_000_000)?;
            world.refused_in_vain()?;
        }
    }
    for host in 0..world.hosts().len() {
        if !world.is_running(host) {
            world.restart(host, Disk::Kept)?;
        }
    }
    world.settle(Duration::from_mins(20)).map(drop)
}
