//! Injects faults of every kind into half of the hosts, and checks that the healthy hosts are not declared failed.

use std::time::Duration;

use netdb_core::node::MemberState;

use super::{Scenario, start_attached, untuned};
use crate::{
    broken::Outcome,
    world::{Disk, Stop, World},
};

pub(super) const SCENARIO: Scenario = Scenario {
    name: "bystanders",
    about: "half of the hosts are killed, paused and disconnected; no other host may be declared failed",
    nodes: 12,
    tune: untuned,
    run,
};

const RUN_TIME: Duration = Duration::from_mins(10);
/// How long a dead host may still be seen as alive. This is generous, because the node responsible for probing it may
/// just have had a fault itself, in which case the Lifeguard extension of SWIM makes its probe interval up to nine
/// times as long.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(20);

fn run(world: &mut World) -> Outcome {
    start_attached(world)?;
    let healthy = world.hosts().len().div_ceil(2);
    let faulty = world.hosts().len() - healthy;
    let end = world.now() + RUN_TIME;
    while world.now() < end {
        let (host, other) = (healthy + world.draws.index(faulty), world.draws.index(healthy));
        inject_fault(world, host, other)?;
        check_false_positives(world, healthy)?;
    }
    world.heal();
    Ok(())
}

/// Causes a fault of `host` for a while; `other` is healthy.
fn inject_fault(world: &mut World, host: usize, other: usize) -> Outcome {
    let span = Duration::from_secs(world.draws.between(1, 30));
    match world.draws.below(6) {
        0 => return stop_and_restart(world, host, Stop::Kill, span),
        1 => return stop_and_restart(world, host, Stop::PowerOff, span),
        2 => world.pause(host, span),
        3 => world.partition(&[vec![host]]),
        4 => world.cut(host, other),
        _ => world.cut(other, host),
    }
    world.run_for(span)?;
    world.heal();
    world.run_for_between(0, 5_000_000)
}

fn stop_and_restart(world: &mut World, host: usize, how: Stop, span: Duration) -> Outcome {
    world.stop(host, how)?;
    world.await_until("failure detection", DETECTION_TIMEOUT, |world| {
        let id = world.host(host)?.id;
        let up = |(node, state)| node == id && state != MemberState::Failed;
        let mut healthy = 0..world.hosts().len().div_ceil(2);
        let observer =
            healthy.find(|o| world.node(*o).is_some_and(|node| node.states().any(up)))?;
        Some(format!("n{observer} takes n{host} for alive"))
    })?;
    world.run_for(span)?;
    world.restart(host, Disk::Kept)
}

/// Fails the run if a healthy host declared another healthy host failed.
fn check_false_positives(world: &World, healthy: usize) -> Outcome {
    let both = |(one, other): &(usize, usize)| *one < healthy && *other < healthy;
    match world.sightings().failed.keys().find(|pair| both(pair)) {
        None => Ok(()),
        Some((observer, subject)) => {
            let what =
                format!("n{observer} called n{subject} failed, and nothing was wrong with it");
            Err(world.broken("failure detection", what))
        }
    }
}
