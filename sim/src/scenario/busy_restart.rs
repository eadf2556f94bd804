//! A scenario in which a node restarts while its peers write 5,000 rows per second, so that two replicas are never
//! equal. The node must get in sync anyway, but not before it holds what its peers held at its start.

use std::{collections::BTreeSet, time::Duration};

use netdb_core::{entry::Dot, view::Filter};

use super::{Scenario, start_attached, value};
use crate::{
    broken::Outcome,
    world::{Disk, Options, Stop, Table, World},
};

pub(super) const SCENARIO: Scenario = Scenario {
    name: "busy-restart",
    about: "a node restarts during 5,000 writes per second; it must get in sync, and not too early",
    nodes: 4,
    tune,
    run,
};

/// The host that restarts. Host 0 writes the sessions, and all other hosts write the counter.
const RESTARTED: usize = 1;
/// The number of rows in each table.
const ROWS: usize = 200;
/// The number of services that are deleted, and of services that are changed, while the host is off.
const MISSED: usize = 10;
const SYNC_TIMEOUT: Duration = Duration::from_secs(10);

/// The sessions' tombstones displace those of the services, so the restarted node receives no tombstone for them.
fn tune(options: &mut Options) {
    options.config.max_tombstones = 1_000;
}

fn run(world: &mut World) -> Outcome {
    let services = Table::cluster("net", "services");
    start_attached(world)?;
    for n in 0..ROWS {
        world.put(0, &services, &format!("service-{n}"), &value(n))?;
        world.put(0, &Table::owner("net", "sessions"), &format!("session-{n}"), "")?;
    }
    let mut load = Load::default();
    for (round, how) in [Stop::Terminate, Stop::Kill].into_iter().enumerate() {
        world.settle(Duration::from_mins(1))?;
        world.stop(RESTARTED, how)?;
        for n in round * MISSED..(round + 1) * MISSED {
            world.delete(0, &services, &format!("service-{n}"))?;
            world.put(0, &services, &format!("service-{}", ROWS - 1 - n), "changed")?;
        }
        for _ in 0..world.draws.below(1_000) {
            load.run_millisecond(world)?;
        }
        restart_under_load(world, &mut load)?;
    }
    Ok(())
}

fn restart_under_load(world: &mut World, load: &mut Load) -> Outcome {
    let (network, since) = (world.name("net")?, world.now());
    let sessions = versions(world, 0, "sessions")?;
    world.restart(RESTARTED, Disk::Kept)?;
    while !world.node(RESTARTED).is_some_and(|node| node.is_synced(&network)) {
        if world.now().since(since) >= SYNC_TIMEOUT {
            let what = format!("n{RESTARTED} is not in sync after {SYNC_TIMEOUT:?}");
            return Err(world.broken("sync under load", what));
        }
        load.run_millisecond(world)?;
    }
    let took = world.now().since(since);
    world.figures.time("restarted, in sync", took);
    let unchanged = &sessions & &versions(world, 0, "sessions")?;
    let held = versions(world, RESTARTED, "sessions")?;
    if !held.is_superset(&unchanged) || held.first() < sessions.first() {
        return Err(world.broken("sync under load", format!("n{RESTARTED} has outdated sessions")));
    }
    if versions(world, RESTARTED, "services")? != versions(world, 0, "services")? {
        return Err(world.broken("sync under load", format!("n{RESTARTED} has outdated services")));
    }
    Ok(())
}

/// The versions of the rows that a host holds in a table.
fn versions(world: &World, host: usize, table: &str) -> Outcome<BTreeSet<Dot>> {
    let filter =
        Filter { table: Some(world.name(table)?), include_failed: true, ..Filter::default() };
    let rows = world.node(host).map_or_default(|node| node.rows(&filter));
    Ok(rows.iter().map(|(_, row)| row.version()).collect())
}

/// The writes of the hosts that keep running.
#[derive(Default)]
struct Load {
    /// The number of the oldest session.
    oldest: usize,
}

impl Load {
    /// Makes five writes: two sessions are replaced, and a random host overwrites a counter that all hosts share.
    fn run_millisecond(&mut self, world: &mut World) -> Outcome {
        let sessions = Table::owner("net", "sessions");
        for _ in 0..2 {
            world.delete(0, &sessions, &format!("session-{}", self.oldest))?;
            world.put(0, &sessions, &format!("session-{}", self.oldest + ROWS), "")?;
            self.oldest += 1;
        }
        let host = Some(world.draws.index(world.hosts().len())).filter(|host| *host != RESTARTED);
        let counters = Table::cluster("net", "counters");
        world.put(host.unwrap_or(0), &counters, "requests", &self.oldest.to_string())?;
        world.run_for(Duration::from_millis(1))
    }
}
