//! A node restarts within a second and publishes the same rows: watchers on other nodes get no event.

use std::time::Duration;

use super::{Scenario, untuned, value};
use crate::{
    broken::Outcome,
    world::{Disk, Stop, Table, World},
};

pub(super) const SCENARIO: Scenario = Scenario {
    name: "restart",
    about: "a node restarts within a second and republishes 400 rows; other nodes must see no event",
    nodes: 10,
    tune: untuned,
    run,
};

const ROWS: usize = 400;

fn run(world: &mut World) -> Outcome {
    let table = Table::owner("net", "endpoints");
    world.start()?;
    world.attach_all("net")?;
    for n in 0..ROWS {
        world.put(1, &table, &format!("endpoint-{n}"), &value(n))?;
    }
    world.settle(Duration::from_secs(30))?;
    for how in [Stop::Terminate, Stop::Kill, Stop::Terminate, Stop::Kill] {
        restart_once(world, &table, how)?;
    }
    Ok(())
}

fn restart_once(world: &mut World, table: &Table, how: Stop) -> Outcome {
    let before = count_remote_events(world);
    world.stop(1, how)?;
    world.run_for_between(100_000, 900_000)?;
    world.restart(1, Disk::Kept)?;
    world.await_ready(1)?;
    for n in 0..ROWS {
        world.put(1, table, &format!("endpoint-{n}"), &value(n))?;
    }
    world.mark_complete(1, "net")?;
    let took = world.await_agreement("net", Duration::from_mins(1))?;
    world.figures.time("restarted, all agree", took);
    world.settle(Duration::from_mins(1))?;
    // Wait past the grace period for restarting nodes, because the node's rows must stay visible after it too.
    world.run_for(Duration::from_secs(15))?;
    let seen = count_remote_events(world) - before;
    let earlier = world.figures.numbers().get("events elsewhere").copied().unwrap_or(0);
    world.figures.number("events elsewhere", earlier + seen);
    if seen > 0 {
        return Err(
            world.broken("restart without events", format!("{how:?}: {seen} events elsewhere"))
        );
    }
    Ok(())
}

/// Counts the row events that watchers have received on all nodes except the restarted node. Events that only report a
/// change in the liveness of a row's owner are not counted.
fn count_remote_events(world: &World) -> u64 {
    let others = world.running().into_iter().filter(|host| *host != 1);
    others.filter_map(|host| world.view(host)).map(|view| view.changes("net")).sum()
}
