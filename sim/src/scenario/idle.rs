//! The traffic of an idle cluster.

use std::time::Duration;

use super::{Scenario, calm};
use crate::{broken::Outcome, world::World};

pub(super) const SCENARIO: Scenario = Scenario {
    name: "idle",
    about: "measures the traffic of an idle cluster for five minutes; no node may be suspected",
    nodes: 50,
    tune: calm,
    run: |world| {
        world.start()?;
        measure(world)
    },
};

const RUN_TIME: Duration = Duration::from_mins(5);

/// Measures the traffic that the hosts send while no rows are written.
pub(super) fn measure(world: &mut World) -> Outcome {
    world.run_for(Duration::from_mins(1))?;
    let before = world.bytes_sent();
    world.run_for(RUN_TIME)?;
    let sent = world.bytes_sent() - before;
    let per_node = sent / RUN_TIME.as_secs() / world.hosts().len() as u64;
    world.figures.number("idle bytes per second and node", per_node);
    Ok(())
}
