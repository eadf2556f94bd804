//! Tests writes during a fault that is not yet detected: the nodes that should forward a write are killed, or a link is
//! cut in one direction.

use std::time::Duration;

use super::{Scenario, start_attached, untuned, value};
use crate::{
    broken::Outcome,
    world::{Stop, Table, World},
};

pub(super) const KILL: Scenario = Scenario {
    name: "kill-writes",
    about: "5 % of the nodes fail together; writes in the next 2 s must still spread quickly",
    nodes: 100,
    tune: untuned,
    run: kill,
};

pub(super) const CUT: Scenario = Scenario {
    name: "one-way-cut",
    about: "one node can't send to another; its writes must still spread quickly",
    nodes: 100,
    tune: untuned,
    run: cut,
};

const SAMPLES: usize = 200;
/// How long writes go on after the kill.
const WRITE_PHASE: Duration = Duration::from_secs(2);
/// The number of cuts, one after the other, with writes during each.
const CUTS: usize = 20;
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

fn write_on_random_host(world: &mut World, table: &Table, n: usize) -> Outcome {
    let hosts = world.running();
    let host = world.draws.pick(&hosts).copied().unwrap_or(0);
    world.timed_put(host, table, &format!("endpoint-{n:07}"), &value(n))
}

fn kill(world: &mut World) -> Outcome {
    let table = Table::owner("net", "endpoints");
    start_attached(world)?;
    let mut hosts = world.running();
    world.draws.shuffle(&mut hosts);
    hosts.truncate((hosts.len() / 20).max(1));
    for host in hosts {
        world.stop(host, Stop::PowerOff)?;
    }
    for n in 0..SAMPLES {
        write_on_random_host(world, &table, n)?;
        world.run_for(WRITE_PHASE / u32::try_from(SAMPLES).unwrap_or(1))?;
    }
    world.await_timed("written after a kill, seen by all survivors", WAIT_TIMEOUT)
}

fn cut(world: &mut World) -> Outcome {
    let table = Table::owner("net", "endpoints");
    start_attached(world)?;
    for round in 0..CUTS {
        let mut hosts = world.running();
        world.draws.shuffle(&mut hosts);
        let &[low, high, ..] = hosts.as_slice() else { return Ok(()) };
        let (low, high) = (low.min(high), low.max(high));
        // Alternates the direction: from the lower index to the higher one, then the other way round.
        let (from, to) = if round % 2 == 0 { (low, high) } else { (high, low) };
        world.cut(from, to);
        for n in 0..SAMPLES / CUTS {
            write_on_random_host(world, &table, round * SAMPLES / CUTS + n)?;
            world.run_for_between(1, 400_000)?;
        }
        world.await_timed("written under a one-way cut, seen by all", WAIT_TIMEOUT)?;
        world.heal();
        world.run_for(Duration::from_secs(5))?;
    }
    Ok(())
}
