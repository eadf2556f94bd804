//! A day of process pauses, as caused by garbage collection or frozen machines. Short pauses must not be
//! treated as failures.

use std::{collections::BTreeMap, time::Duration};

use super::{Scenario, value};
use crate::{
    broken::Outcome,
    world::{Options, Sightings, Table, World},
};

pub(super) const SCENARIO: Scenario = Scenario {
    name: "pauses",
    about: "nodes pause during 24 h with 1 % loss; a 2 s pause must not fail a node, and a 10 s pause only once",
    nodes: 100,
    tune,
    run,
};

const HOURS: u64 = 24;
const MINUTES: u64 = 60;
const SHORT_PAUSE: Duration = Duration::from_secs(2);
const LONG_PAUSE: Duration = Duration::from_secs(10);
/// A packet loss of 1 %, in parts per million.
const LOSS: u32 = 10_000;
const KEY: &str = "endpoint-0000000";

fn tune(options: &mut Options) {
    options.link.loss = options.link.loss.max(LOSS);
}

#[derive(Default)]
struct PauseCounts {
    removed_by_short: u64,
    long: u64,
    removed_by_long: u64,
}

fn run(world: &mut World) -> Outcome {
    let table = Table::owner("net", "endpoints");
    world.start()?;
    world.attach_all("net")?;
    for host in world.running() {
        world.put(host, &table, KEY, &value(host))?;
    }
    world.settle(Duration::from_secs(30))?;
    let mut count = PauseCounts::default();
    for _ in 0..HOURS {
        for minute in 0..MINUTES {
            let minute_ends = world.now() + Duration::from_mins(1);
            if minute == MINUTES / 2 {
                run_long_pause(world, &table, &mut count)?;
            } else {
                run_short_pause(world, &mut count)?;
            }
            world.run_until(minute_ends)?;
        }
    }
    world.figures.number("removed by a short pause", count.removed_by_short);
    world.figures.number("long pauses", count.long);
    world.figures.number("removed by a long pause", count.removed_by_long);
    Ok(())
}

/// Pauses a random host briefly, and increments `count.removed_by_short` if any host is declared failed within the next
/// 50 s.
fn run_short_pause(world: &mut World, count: &mut PauseCounts) -> Outcome {
    let before = world.sightings().failed.clone();
    let host = world.draws.index(world.hosts().len());
    world.pause(host, SHORT_PAUSE);
    world.run_for(Duration::from_secs(50))?;
    count.removed_by_short += u64::from(world.sightings().failed != before);
    Ok(())
}

/// Pauses a host long enough to be declared failed. The pause counts as correctly detected if every other
/// node reports exactly one failure and one recovery, and no other host is declared failed.
fn run_long_pause(world: &mut World, table: &Table, count: &mut PauseCounts) -> Outcome {
    let before = world.sightings().clone();
    let host = world.draws.index(world.hosts().len());
    let row = world.row_of(host, table, KEY)?;
    world.pause(host, LONG_PAUSE);
    world.run_for(LONG_PAUSE)?;
    world.time_write_but(table, &row, &value(host), &[host])?;
    world.await_timed("awake, its rows visible again", Duration::from_secs(30))?;
    world.run_for(Duration::from_secs(20))?;
    count.long += 1;
    let observers: Vec<usize> = (0..world.hosts().len()).filter(|other| *other != host).collect();
    let once = |of: fn(&Sightings) -> &BTreeMap<(usize, usize), u64>| {
        let seen =
            |sightings, observer: usize| of(sightings).get(&(observer, host)).copied().unwrap_or(0);
        observers.iter().all(|o| seen(world.sightings(), *o) == seen(&before, *o) + 1)
    };
    let mistaken = |sightings: &Sightings| -> u64 {
        sightings.failed.iter().filter(|(pair, _)| pair.1 != host).map(|(_, times)| times).sum()
    };
    let others_stay = mistaken(world.sightings()) == mistaken(&before);
    count.removed_by_long += u64::from(others_stay && once(|s| &s.failed) && once(|s| &s.returned));
    Ok(())
}
