//! Scenarios for the rotation of the cluster key: under load, with a node that misses the whole rotation, and on both
//! sides of a partition.

use std::time::Duration;

use netdb_core::node::RotationStep;

use super::{Scenario, untuned, value};
use crate::{
    broken::Outcome,
    world::{Options, Table, World},
};

pub(super) const LOAD: Scenario = Scenario {
    name: "rotation",
    about: "the key is rotated twice under load; no write may be lost and no node locked out",
    nodes: 10,
    tune: untuned,
    run: rotate_under_load,
};

pub(super) const ASLEEP: Scenario = Scenario {
    name: "rotation-asleep",
    about: "a node misses two key rotations; it must recover soon after it returns",
    nodes: 10,
    tune: shorten_key_retention,
    run: rotate_during_pause,
};

pub(super) const APART: Scenario = Scenario {
    name: "rotation-apart",
    about: "both halves of a partition rotate the key; they must reconnect afterwards",
    nodes: 10,
    tune: shorten_key_retention,
    run: rotate_during_partition,
};

/// How long a node keeps an old cluster key after a rotation. The time is short, so that an absent node's key expires
/// before the node returns.
const KEY_RETENTION: Duration = Duration::from_secs(5);
const ROTATION_TIMEOUT: Duration = Duration::from_mins(1);

fn shorten_key_retention(options: &mut Options) {
    options.config.key_retire_after = KEY_RETENTION;
}

fn prepare(world: &mut World) -> Outcome<Table> {
    let table = Table::owner("net", "endpoints");
    world.start()?;
    world.attach_all("net")?;
    for host in world.running() {
        world.put(host, &table, "endpoint-0", &value(host))?;
    }
    world.settle(Duration::from_secs(30))?;
    Ok(table)
}

fn rotate_under_load(world: &mut World) -> Outcome {
    let table = prepare(world)?;
    for _ in 0..2 {
        let before = world.now();
        rotate(world, 0)?;
        let mut n = 0;
        while let Some(what) = unfinished_rotation(world, &[]) {
            let hosts = world.running();
            let host = world.draws.pick(&hosts).copied().unwrap_or(0);
            world.timed_put(host, &table, &format!("endpoint-{}", n % 50), &value(n))?;
            world.await_timed("a write seen by all meanwhile", Duration::from_secs(10))?;
            world.run_for(Duration::from_millis(10))?;
            n += 1;
            if world.now().since(before) > ROTATION_TIMEOUT * 4 {
                return Err(world.broken("keyring", format!("the rotation does not end: {what}")));
            }
        }
        let took = world.now().since(before);
        world.figures.time("rotated on all", took);
    }
    Ok(())
}

fn rotate_during_pause(world: &mut World) -> Outcome {
    let table = prepare(world)?;
    let sleeper = world.hosts().len() - 1;
    let wakes = world.now() + ROTATION_TIMEOUT * 3;
    world.pause(sleeper, ROTATION_TIMEOUT * 3);
    world.run_for(Duration::from_secs(10))?;
    for _ in 0..2 {
        rotate(world, 0)?;
        world.await_until("keyring", ROTATION_TIMEOUT, |world| {
            unfinished_rotation(world, &[sleeper])
        })?;
    }
    world.run_until(wakes)?;
    world.timed_put(0, &table, "endpoint-1", "read this")?;
    world.await_timed("awake, a write read", Duration::from_secs(30))
}

fn rotate_during_partition(world: &mut World) -> Outcome {
    prepare(world)?;
    let [near, far] = world.halves();
    world.partition(core::slice::from_ref(&near));
    world.run_for(Duration::from_secs(15))?;
    for (side, other) in [(&near, &far), (&far, &near)] {
        let Some(&host) = side.first() else { return Ok(()) };
        rotate(world, host)?;
        world
            .await_until("keyring", ROTATION_TIMEOUT, |world| unfinished_rotation(world, other))?;
    }
    world.run_for(KEY_RETENTION * 3)?;
    world.heal();
    let healed = world.now();
    world.settle(Duration::from_mins(2))?;
    let took = world.now().since(healed);
    world.figures.time("healed, one key on all", took);
    Ok(())
}

fn rotate(world: &mut World, host: usize) -> Outcome {
    let done = world.on(host, netdb_core::node::Node::rotate)?;
    done.map_err(|what| world.broken("keyring", format!("n{host}: {what}")))?;
    // Allow time for the node's keyring record to reach the other nodes, so that they see that the rotation has begun.
    world.run_for(Duration::from_millis(200))
}

/// Returns a description of a running node that has not finished its key rotation, if there is one. Ignores the hosts
/// in `except`.
fn unfinished_rotation(world: &World, except: &[usize]) -> Option<String> {
    let hosts = world.running().into_iter().filter(|host| !except.contains(host));
    hosts.into_iter().find_map(|host| match world.node(host)?.keys().rotation {
        RotationStep::Idle => None,
        step => Some(format!("n{host} is at {step:?}")),
    })
}
