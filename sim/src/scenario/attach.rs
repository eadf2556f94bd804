//! Nodes attach to a network and detach from it, one at a time, while the others go on.

use std::time::Duration;

use super::{Scenario, calm, value};
use crate::{
    broken::Outcome,
    world::{Table, World},
};

pub(super) const JOIN: Scenario = Scenario {
    name: "join-network",
    about: "measures how long a node takes to synchronise after attaching to a small network",
    nodes: 10,
    tune: calm,
    run: join,
};

pub(super) const WRITE: Scenario = Scenario {
    name: "write-after-join",
    about: "measures how long a write takes to spread when its node has just attached",
    nodes: 10,
    tune: calm,
    run: write,
};

pub(super) const LEAVE: Scenario = Scenario {
    name: "leave-network",
    about: "measures how long a node's rows take to disappear after it detaches",
    nodes: 10,
    tune: calm,
    run: leave,
};

const SAMPLES: usize = 200;
const WAIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Attaches all hosts but the last one; each of them writes a row.
fn prepare(world: &mut World) -> Outcome<(Table, usize)> {
    let table = Table::owner("net", "endpoints");
    world.start()?;
    let last = world.hosts().len() - 1;
    for host in 0..last {
        world.attach(host, "net")?;
        world.put(host, &table, "endpoint-0000000", &value(host))?;
    }
    world.settle(Duration::from_secs(30))?;
    Ok((table, last))
}

/// Detaches a random host other than `joined`, and returns it as the next host to attach.
fn detach_random_host(world: &mut World, joined: usize) -> Outcome<usize> {
    let others = world.hosts().len() - 1;
    let host = (joined + 1 + world.draws.index(others)) % world.hosts().len();
    wait_randomly(world)?;
    world.detach(host, "net")?;
    wait_randomly(world)?;
    Ok(host)
}

fn wait_randomly(world: &mut World) -> Outcome {
    world.run_for_between(10_000, 1_000_000)
}

fn join(world: &mut World) -> Outcome {
    let (table, mut host) = prepare(world)?;
    for _ in 0..SAMPLES {
        world.attach(host, "net")?;
        let took = world.await_agreement("net", WAIT_TIMEOUT)?;
        world.figures.time("attached and in sync", took);
        world.put(host, &table, "endpoint-0000000", &value(host))?;
        host = detach_random_host(world, host)?;
    }
    Ok(())
}

fn write(world: &mut World) -> Outcome {
    let (table, mut host) = prepare(world)?;
    for n in 0..SAMPLES {
        world.attach(host, "net")?;
        world.timed_put(host, &table, "endpoint-0000000", &value(n))?;
        world.await_timed("written after joining, seen by all", WAIT_TIMEOUT)?;
        host = detach_random_host(world, host)?;
    }
    Ok(())
}

fn leave(world: &mut World) -> Outcome {
    let (table, mut host) = prepare(world)?;
    for n in 0..SAMPLES * 2 {
        world.attach(host, "net")?;
        world.timed_put(host, &table, "endpoint-0000000", &value(n))?;
        world.await_timed("attached, a row seen by all", WAIT_TIMEOUT)?;
        wait_randomly(world)?;
        let joined = host;
        host = (host + 1 + world.draws.index(world.hosts().len() - 1)) % world.hosts().len();
        let row = world.row_of(host, &table, "endpoint-0000000")?;
        if n % 2 == 0 {
            world.detach(host, "net")?;
            world.time_gone_everywhere(&table, &row)?;
            world.await_timed("rows gone from all views", WAIT_TIMEOUT)?;
        } else {
            // Write just before another host detaches, while the writer still relies on that host to forward the write.
            world.put(joined, &table, "endpoint-0000001", &value(n))?;
            world.detach(host, "net")?;
            let row = world.row_of(joined, &table, "endpoint-0000001")?;
            world.time_write(&table, &row, &value(n))?;
            world.await_timed("written while a node detaches, seen by all", WAIT_TIMEOUT)?;
        }
        wait_randomly(world)?;
    }
    Ok(())
}
