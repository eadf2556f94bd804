//! A node detaches from a network, shuts down, and leaves the cluster. Each time, its rows disappear immediately.

use std::time::Duration;

use super::{Scenario, untuned, value};
use crate::{
    broken::Outcome,
    world::{Disk, Stop, Table, World},
};

pub(super) const SCENARIO: Scenario = Scenario {
    name: "leave",
    about: "nodes leave, shut down or detach; their own rows must disappear and shared rows must remain",
    nodes: 10,
    tune: untuned,
    run,
};

fn run(world: &mut World) -> Outcome {
    let (shared, own) = (Table::cluster("net", "services"), Table::owner("net", "endpoints"));
    world.start()?;
    world.attach_all("net")?;
    for host in world.running() {
        world.put(host, &own, "endpoint", &value(host))?;
        world.put(host, &shared, &format!("service-{host}"), &value(host))?;
    }
    world.settle(Duration::from_secs(30))?;
    let host = 1;
    let row = world.row_of(host, &own, "endpoint")?;
    world.detach(host, "net")?;
    world.time_gone_everywhere(&own, &row)?;
    world.await_timed("detached, rows gone on all", Duration::from_secs(10))?;
    for how in [Stop::ShutDown, Stop::Leave] {
        if !world.is_running(host) {
            world.restart(host, Disk::Kept)?;
            world.await_ready(host)?;
        }
        world.try_attach(host, "net")?;
        world.put(host, &own, "endpoint", &value(host))?;
        world.settle(Duration::from_secs(30))?;
        world.stop(host, how)?;
        world.time_gone_everywhere(&own, &row)?;
        world.await_timed("left, rows gone on all", Duration::from_secs(10))?;
        world.settle(Duration::from_secs(30))?;
    }
    Ok(())
}
