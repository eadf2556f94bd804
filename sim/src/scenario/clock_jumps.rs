//! Clocks that jump by hours or months, both ways: every node shows every row, and neither the token
//! nor a key outlives its interval.

use std::time::Duration;

use netdb_core::node::TOKEN_LASTS;

use super::{Scenario, untuned};
use crate::{
    broken::Outcome,
    seed::MILLION,
    world::{Disk, Stop, Table, World},
};

pub(super) const AHEAD: Scenario = Scenario {
    name: "clock-ahead",
    about: "the first node's clock is ahead, then corrected; rows must spread, and tokens and keys expire on time",
    nodes: 4,
    tune: untuned,
    run: run_clock_ahead,
};

pub(super) const JUMPS: Scenario = Scenario {
    name: "clock-jumps",
    about: "clocks jump by up to 300 days during joins and restarts; all nodes must show the last write",
    nodes: 4,
    tune: untuned,
    run: run_clock_jumps,
};

const ROWS: usize = 100;
const ROUNDS: usize = 12;
const SETTLE_TIMEOUT: Duration = Duration::from_mins(2);

fn random_jump(world: &mut World) -> Duration {
    let most = if world.draws.chance(MILLION / 2) { 12 } else { 300 * 24 };
    Duration::from_hours(world.draws.between(1, most))
}

fn run_clock_ahead(world: &mut World) -> Outcome {
    let (table, by) = (Table::cluster("net", "services"), random_jump(world));
    world.jump_clock(0, by, false);
    world.start_some(1)?;
    world.attach(0, "net")?;
    for n in 0..ROWS {
        world.put(0, &table, &format!("service-{n}"), "ahead")?;
    }
    world.settle(SETTLE_TIMEOUT)?;
    let key = |world: &World| world.node(0).map(|node| node.gossip().keyring().primary().id());
    let first = key(world);
    world.jump_clock(0, by, true);
    if world.draws.chance(MILLION / 2) {
        restart(world, 0)?;
    } else {
        world.run_for(Duration::from_mins(1))?;
    }
    for host in 1..world.hosts().len() {
        join(world, host)?;
    }
    world.settle(SETTLE_TIMEOUT)?;
    world.await_until("deadlines", SETTLE_TIMEOUT, |world| {
        let latest = world.fabric.clocks(0).wall + TOKEN_LASTS;
        let expiry = |host| world.node(host)?.token()?.expires;
        let late = world.running().into_iter().find(|host| expiry(*host) > Some(latest));
        let token = late.map(|host| format!("the token lasts more than a day on n{host}"));
        token.or_else(|| (key(world) == first).then(|| "the first key is in use".into()))
    })?;
    Ok(())
}

fn run_clock_jumps(world: &mut World) -> Outcome {
    let table = Table::cluster("net", "services");
    // Start with only two hosts, so that no majority can decide which clock is wrong.
    world.start_some(2)?;
    world.on(0, |node, now| node.rotate_token(now, None))?;
    world.attach(0, "net")?;
    world.attach(1, "net")?;
    world.settle(SETTLE_TIMEOUT)?;
    let mut hosts = 2;
    for round in 0..ROUNDS {
        let (host, by) = (world.draws.index(hosts), random_jump(world));
        let back = world.draws.chance(MILLION / 2);
        world.jump_clock(host, by, back);
        if world.draws.chance(MILLION / 3) {
            restart(world, host)?;
        }
        for writer in [host, world.draws.index(hosts)] {
            let key = format!("service-{}", world.draws.below(5));
            if world.draws.chance(MILLION / 4) {
                world.try_delete(writer, &table, &key)?;
            } else {
                world.put(writer, &table, &key, &format!("{round} by {writer}"))?;
            }
            world.run_for_between(0, 5_000_000)?;
            world.settle(SETTLE_TIMEOUT)?;
        }
        if world.draws.chance(MILLION / 2) {
            world.jump_clock(host, by, !back);
        }
        while round == ROUNDS / 2 && hosts < world.hosts().len() {
            join(world, hosts)?;
            hosts += 1;
        }
        world.settle(SETTLE_TIMEOUT)?;
    }
    // Keep running, because the last clock jump may trigger a key rotation once the nodes detect it.
    world.run_for(SETTLE_TIMEOUT * 2)
}

fn join(world: &mut World, host: usize) -> Outcome {
    world.join(host, 0)?;
    world.await_ready(host)?;
    world.attach(host, "net")
}

fn restart(world: &mut World, host: usize) -> Outcome {
    world.stop(host, Stop::Terminate)?;
    world.restart(host, Disk::Kept)?;
    world.await_ready(host)
}
