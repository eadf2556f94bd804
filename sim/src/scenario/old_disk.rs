//! A scenario in which a node starts from an older copy of its disk. The node must choose a generation (restart
//! counter) that it has not used before, and must not corrupt the cluster's rows.

use std::time::Duration;

use super::{Scenario, untuned, value};
use crate::{
    broken::Outcome,
    world::{Disk, Stop, Table, World},
};

pub(super) const SCENARIO: Scenario = Scenario {
    name: "old-disk",
    about: "a node starts from an old copy of its disk; no deleted row may return and no row be lost",
    nodes: 10,
    tune: untuned,
    run,
};

const ROWS: usize = 50;

fn run(world: &mut World) -> Outcome {
    let (shared, own) = (Table::cluster("net", "services"), Table::owner("net", "endpoints"));
    world.start()?;
    world.attach_all("net")?;
    for n in 0..ROWS {
        world.put(1, &shared, &format!("service-{n}"), &value(n))?;
        world.put(1, &own, &format!("endpoint-{n}"), &value(n))?;
    }
    world.settle(Duration::from_secs(30))?;
    // The rows can spread faster than the disk commits the attachment.
    world.await_until("commit", Duration::from_secs(5), |world| {
        world.fabric.disk_is_behind(1).then(|| "n1 has pending commits".to_owned())
    })?;
    world.copy_disk(1);
    let other = 2 % world.hosts().len();
    for n in 0..ROWS / 2 {
        world.delete(1, &shared, &format!("service-{n}"))?;
        world.put(1, &shared, &format!("service-{}", n + ROWS), &value(n))?;
        world.put(other, &shared, &format!("service-{}", n + ROWS / 2), "replaced")?;
    }
    world.settle(Duration::from_secs(30))?;
    world.stop(1, Stop::Kill)?;
    // Restart either immediately, while peers still consider the node alive, or after 20 s, when they have declared it
    // failed.
    let away = world.draws.below(2) * 20_000;
    world.run_for(Duration::from_millis(100 + away))?;
    world.restart(1, Disk::Older)?;
    world.await_ready(1)?;
    for n in 0..ROWS {
        world.put(1, &own, &format!("endpoint-{n}"), &value(n))?;
        world.put(1, &shared, &format!("late-{n}"), &value(n))?;
    }
    world.mark_complete(1, "net")?;
    let back = world.now();
    world.settle(Duration::from_mins(1))?;
    let took = world.now().since(back);
    world.figures.time("back, all agree", took);
    for n in 0..ROWS / 2 {
        world.expect_row(1, &shared, &format!("service-{n}"), false)?;
        world.expect_row(1, &shared, &format!("service-{}", n + ROWS), true)?;
    }
    Ok(())
}
