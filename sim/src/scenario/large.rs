//! A cluster of the largest planned size, with a write now and then and a few kills.

use std::time::Duration;

use super::{Scenario, untuned, value};
use crate::{
    broken::Outcome,
    world::{Disk, Stop, Table, World},
};

pub(super) const SCENARIO: Scenario = Scenario {
    name: "large",
    about: "10 networks of 100 rows run for 10 minutes with occasional writes and crashes",
    nodes: 1_000,
    tune: untuned,
    run,
};

const NETWORKS: usize = 10;
const ENTRIES: usize = 100;
/// The number of writes, at one per second. With the final idle phase, the run lasts ten minutes.
const WRITES: u64 = 560;
const WRITE_INTERVAL: Duration = Duration::from_secs(1);
/// The number of writes between two kills.
const WRITES_PER_KILL: u64 = 30;
/// How long a killed node is down.
const DOWNTIME: Duration = Duration::from_secs(5);

fn run(world: &mut World) -> Outcome {
    let hosts = world.hosts().len();
    let network = |host: usize| Table::owner(&format!("net-{}", host % NETWORKS), "endpoints");
    world.start_settled(|host| network(host).network)?;
    // Write a fixed number of rows to each network, regardless of the cluster size.
    for n in 0..NETWORKS * ENTRIES {
        let host = n % hosts;
        world.put(host, &network(host), &format!("endpoint-{n:07}"), &value(n))?;
    }
    world.settle(Duration::from_mins(2))?;
    for n in 1..=WRITES {
        world.run_for(WRITE_INTERVAL)?;
        let host = world.draws.index(hosts);
        let entry = world.draws.index(NETWORKS * ENTRIES);
        world.try_put(host, &network(host), &format!("endpoint-{entry:07}"), &value(entry))?;
        if n % WRITES_PER_KILL == 0 {
            let victim = world.draws.index(hosts);
            if world.is_running(victim) {
                world.stop(victim, Stop::Kill)?;
                let back = world.now() + DOWNTIME;
                world.at(back, move |world| world.restart(victim, Disk::Kept));
            }
        }
    }
    Ok(())
}
