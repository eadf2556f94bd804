//! A scenario that attaches a new node to a network with many rows, and measures the idle traffic of such a network.

use std::time::Duration;

use super::{Scenario, calm, idle, random_key, short_value};
use crate::{
    broken::Outcome,
    world::{Table, World},
};

pub(super) const JOIN: Scenario = Scenario {
    name: "join-populated-network",
    about: "a fresh node attaches to a network of 10,000 rows of 100 bytes",
    nodes: 25,
    tune: calm,
    run: join,
};

pub(super) const IDLE: Scenario = Scenario {
    name: "idle-populated",
    about: "measures the traffic of an idle network with 10,000 rows for five minutes",
    nodes: 25,
    tune: calm,
    run: |world| {
        let hosts = world.hosts().len();
        populate(world, hosts)?;
        idle::measure(world)
    },
};

const ROWS: usize = 10_000;

/// Attaches the first `hosts` hosts to a network, and writes `ROWS` rows, spread evenly over those hosts.
fn populate(world: &mut World, hosts: usize) -> Outcome {
    let table = Table::owner("net", "endpoints");
    world.start()?;
    for host in 0..hosts {
        world.attach(host, "net")?;
    }
    world.settle(Duration::from_secs(30))?;
    for n in 0..ROWS {
        let key = random_key(world);
        world.put(n % hosts, &table, &key, &short_value(n))?;
        if n % 500 == 499 {
            world.run_for(Duration::from_millis(50))?;
        }
    }
    world.settle(Duration::from_mins(1)).map(|_| ())
}

fn join(world: &mut World) -> Outcome {
    let last = world.hosts().len() - 1;
    populate(world, last)?;
    let before = world.bytes_sent();
    world.attach(last, "net")?;
    let took = world.await_agreement("net", Duration::from_secs(30))?;
    world.figures.time("fresh node in sync", took);
    let sent = world.bytes_sent() - before;
    world.figures.number("bytes sent in all", sent);
    Ok(())
}
