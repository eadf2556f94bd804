//! A scenario with a partition during which more rows are deleted than tombstones are kept. No deleted row may reappear,
//! and no live row may be lost.

use std::{collections::BTreeSet, time::Duration};

use super::{Scenario, value};
use crate::{
    broken::Outcome,
    world::{Options, Table, World},
};

pub(super) const SCENARIO: Scenario = Scenario {
    name: "long-partition",
    about: "a partition outlasts the tombstones while both sides change the same keys",
    nodes: 10,
    tune,
    run,
};

/// The lifetime of tombstones here; the partition lasts longer.
const TOMBSTONE_LIFE: Duration = Duration::from_secs(20);
const PARTITION_TIME: Duration = Duration::from_secs(90);
/// The number of keys for each tested combination of deletes and overwrites, such as `deleted-both`.
const KEYS: usize = 5;

fn tune(options: &mut Options) {
    options.config.tombstone_life = TOMBSTONE_LIFE;
    // Otherwise the tombstones would be held for the other side.
    options.config.max_tombstones = 1;
}

fn run(world: &mut World) -> Outcome {
    let table = Table::cluster("net", "services");
    world.forgets_tombstones = true;
    world.start()?;
    world.attach_all("net")?;
    let key = |case: &str, n: usize| format!("{case}-{n}");
    let cases = [
        "deleted-here",
        "deleted-both",
        "deleted-overwritten",
        "overwritten-both",
        "overwritten-deleted",
        "renewed",
    ];
    for n in 0..KEYS {
        for case in cases {
            world.put(0, &table, &key(case, n), "before")?;
        }
    }
    world.settle(Duration::from_secs(30))?;

    let [near, far] = world.halves();
    let (Some(&here), Some(&there)) = (near.first(), far.first()) else { return Ok(()) };
    world.partition(&[near]);
    world.run_for(Duration::from_secs(5))?;
    for n in 0..KEYS {
        world.delete(here, &table, &key("deleted-here", n))?;
        world.delete(here, &table, &key("deleted-both", n))?;
        world.delete(there, &table, &key("deleted-both", n))?;
        world.delete(here, &table, &key("deleted-overwritten", n))?;
        world.put(there, &table, &key("deleted-overwritten", n), "there")?;
        world.put(here, &table, &key("overwritten-both", n), "here")?;
        world.put(there, &table, &key("overwritten-both", n), "there")?;
        world.put(here, &table, &key("overwritten-deleted", n), "here")?;
        world.delete(there, &table, &key("overwritten-deleted", n))?;
        world.delete(here, &table, &key("renewed", n))?;
        world.put(here, &table, &key("created-both", n), "here")?;
        world.put(there, &table, &key("created-both", n), "there")?;
        world.put(there, &table, &key("passing", n), "there")?;
        world.run_for(Duration::from_millis(200))?;
        world.put(here, &table, &key("renewed", n), &value(n))?;
        world.delete(there, &table, &key("passing", n))?;
    }
    world.run_for(PARTITION_TIME)?;
    world.heal();
    let healed = world.now();
    world.await_converged(Duration::from_mins(1))?;
    let took = world.now().since(healed);
    world.figures.time("healed, all agree", took);

    let gone = ["deleted-here", "deleted-both", "passing"];
    let revived = count_resurrected(world, &table, &gone)?;
    world.figures.number("deleted rows alive again", revived);
    for case in gone {
        (0..KEYS).try_for_each(|n| world.expect_row(there, &table, &key(case, n), false))?;
    }
    let alive = [
        "renewed",
        "created-both",
        "deleted-overwritten",
        "overwritten-both",
        "overwritten-deleted",
    ];
    for case in alive {
        (0..KEYS).try_for_each(|n| world.expect_row(there, &table, &key(case, n), true))?;
    }
    Ok(())
}

/// Counts the rows that should be deleted but are visible on some host. `cases` lists the key prefixes of those rows.
fn count_resurrected(world: &World, table: &Table, cases: &[&str]) -> Outcome<u64> {
    let network = world.name("net")?;
    let mut alive = BTreeSet::new();
    for host in world.running() {
        let rows = world.rows_of(host, &network);
        for (case, n) in cases.iter().flat_map(|case| (0..KEYS).map(move |n| (case, n))) {
            let row = world.row_of(host, table, &format!("{case}-{n}"))?;
            if rows.contains_key(&row) {
                alive.insert(row);
            }
        }
    }
    Ok(alive.len() as u64)
}
