//! A scenario that measures the traffic per node while rows are written at a steady rate.

use std::time::Duration;

use super::{Scenario, calm, value};
use crate::{
    broken::Outcome,
    world::{Table, World},
};

pub(super) const SCENARIO: Scenario = Scenario {
    name: "steady",
    about: "measures the traffic overhead of 50 writes per second for 10 minutes",
    nodes: 100,
    tune: calm,
    run,
};

const PER_SECOND: u64 = 50;
const RUN_TIME: Duration = Duration::from_mins(10);
const IDLE: Duration = Duration::from_mins(1);
const KEY: &str = "endpoint-0000000";

fn run(world: &mut World) -> Outcome {
    let table = Table::owner("net", "endpoints");
    world.start_settled(|_| table.network.clone())?;
    world.run_for(IDLE)?;
    let before = world.bytes_sent();
    world.run_for(IDLE)?;
    let idle = (world.bytes_sent() - before) / IDLE.as_secs() * RUN_TIME.as_secs();

    let hosts = world.hosts().len();
    let writes = RUN_TIME.as_secs() * PER_SECOND;
    let before = world.bytes_sent();
    for n in 0..writes {
        let host = world.draws.index(hosts);
        let value = value(usize::try_from(n).unwrap_or(0));
        world.put(host, &table, KEY, &value)?;
        world.run_for(Duration::from_micros(1_000_000 / PER_SECOND))?;
    }
    let sent = world.bytes_sent() - before;
    let payload = writes * (KEY.len() + value(0).len()) as u64 * hosts as u64;
    let hundredths = sent * 100 / (payload + idle).max(1);
    world.figures.number("bytes sent per node over payload and idle, hundredths", hundredths);
    world.settle(Duration::from_mins(1)).map(|_| ())
}
