//! Checks that a write with a future timestamp can't block later updates of its key.

use std::time::Duration;

use super::{Scenario, untuned, value};
use crate::{
    broken::Outcome,
    world::{Table, World},
};

pub(super) const FEW: Scenario = Scenario {
    name: "forged-future",
    about: "a node writes with a clock far ahead; 100 later updates by other nodes must still apply",
    nodes: 10,
    tune: untuned,
    run: |world| run(world, 10),
};

pub(super) const MANY: Scenario = Scenario {
    name: "forged-flood",
    about: "a node writes 100 keys with a clock far ahead; later updates must still apply",
    nodes: 10,
    tune: untuned,
    run: |world| run(world, 100),
};

const UPDATES: usize = 100;
/// The writer's clock error: too large for other nodes to accept its timestamps, but small enough to elapse
/// during the run.
const CLOCK_ERROR: Duration = Duration::from_mins(2);

fn run(world: &mut World, keys: usize) -> Outcome {
    let table = Table::cluster("net", "services");
    world.start()?;
    world.attach_all("net")?;
    for n in 0..keys {
        world.put(0, &table, &format!("service-{n}"), "before")?;
    }
    world.settle(Duration::from_secs(30))?;

    // Write immediately after the clock jump, before probes from peers can tell the node that its clock is wrong.
    world.jump_clock(1, CLOCK_ERROR, false);
    for n in 0..keys {
        world.put(1, &table, &format!("service-{n}"), "from the future")?;
    }
    world.run_for(Duration::from_secs(1))?;
    let mut seen = 0;
    let mut first_unseen = Ok(());
    for n in 0..UPDATES {
        let key = format!("service-{}", n % keys);
        let row = world.row_of(0, &table, &key)?;
        world.put(0, &table, &key, &value(n))?;
        world.time_write_but(&table, &row, &value(n), &[1])?;
        let shown =
            world.await_timed("a later update seen by all but the forger", Duration::from_secs(5));
        seen += u64::from(shown.is_ok());
        first_unseen = first_unseen.and(shown);
    }
    world.figures.number("later updates seen, of 100", seen);
    first_unseen?;

    // The future-dated write must still be replaceable once real time has passed its timestamp.
    world.run_for(CLOCK_ERROR + Duration::from_secs(10))?;
    world.settle(Duration::from_mins(1))?;
    for n in 0..keys {
        world.timed_put(2 % world.hosts().len(), &table, &format!("service-{n}"), "after")?;
    }
    world.await_timed("an update seen by all afterwards", Duration::from_secs(10))
}
