//! One host updates a row, and another host later deletes it without having seen the update. The hosts stay apart for
//! much longer than tombstones live, and the deletion must still win.

use std::time::Duration;

use super::{Scenario, start_attached};
use crate::{
    broken::Outcome,
    world::{Disk, Stop, Table, World},
};

pub(super) const SCENARIO: Scenario = Scenario {
    name: "later-deletion",
    about: "a deletion wins over an earlier write of a host that is away for longer than tombstones live",
    nodes: 4,
    tune: |options| options.config.tombstone_life = TOMBSTONE_LIFE,
    run,
};

const TOMBSTONE_LIFE: Duration = Duration::from_secs(10);
/// Longer than a host must be reachable to count as up to date.
const ABSENCE: Duration = Duration::from_secs(150);
const SETTLE_TIMEOUT: Duration = Duration::from_mins(2);

fn run(world: &mut World) -> Outcome {
    let table = Table::cluster("net", "services");
    start_attached(world)?;
    let count = world.hosts().len();
    let writer = world.draws.index(count);
    let deleter = (writer + 1) % count;
    world.put(writer, &table, "web", "first")?;
    world.settle(SETTLE_TIMEOUT)?;
    let uptime = ABSENCE * u32::from(world.draws.index(2) == 0);
    world.run_for(uptime)?;

    world.partition(&[vec![writer]]);
    world.put(writer, &table, "web", "unseen")?;
    // The simulated clocks differ by far less than this.
    world.run_for(Duration::from_secs(5))?;
    world.delete(deleter, &table, "web")?;
    let is_writer_off = world.draws.index(2) == 0;
    if is_writer_off {
        world.stop(writer, Stop::PowerOff)?;
    }
    world.run_for(ABSENCE)?;
    if world.draws.index(2) == 0 {
        world.stop(deleter, Stop::PowerOff)?;
        world.restart(deleter, Disk::Kept)?;
        world.run_for(ABSENCE)?;
    }

    // With more than two hosts, the others must carry the deletion while the deleting host is off.
    let is_deleter_off = count > 2 && world.draws.index(2) == 0;
    if is_deleter_off {
        world.stop(deleter, Stop::PowerOff)?;
    }
    world.heal();
    if is_writer_off {
        world.restart(writer, Disk::Kept)?;
    }
    world.await_converged(SETTLE_TIMEOUT)?;
    world.expect_row(writer, &table, "web", false)?;
    if is_deleter_off {
        world.restart(deleter, Disk::Kept)?;
    }
    Ok(())
}
