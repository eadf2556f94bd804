//! Creates and deletes rows and networks, and keeps one host off while the tombstones expire. Afterwards no disk may
//! hold any trace of the deleted data.

use std::time::Duration;

use super::{Scenario, start_attached};
use crate::{
    broken::Outcome,
    world::{Disk, Stop, Table, World},
};

pub(super) const SCENARIO: Scenario = Scenario {
    name: "leftovers",
    about: "hosts are off while tombstones expire; deleted rows and networks must not remain on disk",
    nodes: 4,
    tune: |options| options.config.tombstone_life = TOMBSTONE_LIFE,
    run,
};

const TOMBSTONE_LIFE: Duration = Duration::from_secs(10);
const SETTLE_TIMEOUT: Duration = Duration::from_mins(1);
/// The name prefix of everything that the scenario deletes.
const DELETED_PREFIX: &str = "short-lived";

fn run(world: &mut World) -> Outcome {
    let table = Table::cluster("net", "jobs");
    start_attached(world)?;
    for host in 0..world.hosts().len().min(3) {
        for n in 0..10 {
            let name = format!("{DELETED_PREFIX}-{host}-{n}");
            world.attach(host, &name)?;
            world.put(host, &table, &name, "runs")?;
            world.delete(host, &table, &name)?;
            world.detach(host, &name)?;
        }
        world.settle(SETTLE_TIMEOUT)?;
        world.stop(host, Stop::Terminate)?;
        world.run_for(TOMBSTONE_LIFE * 2)?;
        world.restart(host, Disk::Kept)?;
        world.settle(SETTLE_TIMEOUT)?;
    }
    let left = |world: &World| {
        world.running().into_iter().find_map(|host| {
            let disk = world.fabric.disk(host);
            let keys = disk.iter().map(|(key, _)| String::from_utf8_lossy(key));
            let count = keys.filter(|key| key.contains(DELETED_PREFIX)).count();
            (count > 0).then(|| format!("n{host} stores {count} rows and networks that are gone"))
        })
    };
    // The tombstones are held until the last host has been back for two minutes.
    world.await_until("bounds", Duration::from_mins(3), left).map(drop)
}
