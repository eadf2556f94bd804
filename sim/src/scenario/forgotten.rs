//! A scenario with a partition that lasts about as long as a failed node stays in the member list. When the partition
//! heals, only some nodes have removed the nodes on the other side.

use std::time::Duration;

use super::{Scenario, value};
use crate::{
    broken::Outcome,
    world::{Options, Table, World},
};

pub(super) const SCENARIO: Scenario = Scenario {
    name: "forgotten",
    about: "nodes return just as the others start to forget them; all rows must reappear",
    nodes: 10,
    tune,
    run,
};

/// How long a failed node stays in the member list in this scenario. This is the lowest value that the setting allows.
const RETENTION: Duration = Duration::from_mins(1);
/// The maximum time, beyond `RETENTION`, until every node has detected a failure and removed the failed node.
const REMOVAL_DELAY: Duration = Duration::from_secs(20);
const ROUNDS: usize = 4;

fn tune(options: &mut Options) {
    options.config.purge_failed_after = RETENTION;
}

fn run(world: &mut World) -> Outcome {
    let table = Table::owner("net", "endpoints");
    world.start()?;
    world.attach_all("net")?;
    for host in 0..world.hosts().len() {
        world.put(host, &table, &format!("endpoint-{host}"), &value(host))?;
    }
    world.settle(Duration::from_secs(30))?;
    for _ in 0..ROUNDS {
        let [mut few, _] = world.halves();
        few.truncate(world.draws.index(few.len()) + 1);
        world.partition(&[few]);
        world.run_for(RETENTION)?;
        let most = u64::try_from(REMOVAL_DELAY.as_micros()).unwrap_or(u64::MAX);
        world.run_for_between(0, most)?;
        world.heal();
        let took = world.await_converged(Duration::from_mins(1))?;
        world.figures.time("healed, all agree", took);
    }
    Ok(())
}
