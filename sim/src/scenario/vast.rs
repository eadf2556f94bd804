//! A scenario that measures single writes and an idle minute in a cluster of ten thousand nodes, which is larger than
//! any real cluster.

use std::time::Duration;

use super::{Scenario, calm, value};
use crate::{
    broken::Outcome,
    world::{Options, Table, World},
};

pub(super) const SCENARIO: Scenario = Scenario {
    name: "vast",
    about: "measures single writes in a cluster of 10,000 fully simulated nodes",
    nodes: 10_000,
    tune,
    run,
};

const SAMPLES: usize = 200;

fn tune(options: &mut Options) {
    calm(options);
    options.watched = options.nodes;
}

fn run(world: &mut World) -> Outcome {
    let table = Table::owner("net", "endpoints");
    world.start_settled(|_| table.network.clone())?;
    for n in 0..SAMPLES {
        let writer = world.draws.index(world.hosts().len());
        world.timed_put(writer, &table, &format!("endpoint-{n:07}"), &value(n))?;
        world.await_timed("one write seen by all", Duration::from_secs(10))?;
    }
    world.run_for(Duration::from_mins(1))
}
