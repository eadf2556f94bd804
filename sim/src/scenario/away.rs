//! Some hosts are away while others take over their addresses and allocate them again. They come back
//! partitioned from the others, some from an old copy of their disk.

use std::time::Duration;

use netnode_plan::numbers::ring::Requested;

use super::{Scenario, addresses, untuned};
use crate::{
    broken::Outcome,
    seed::MILLION,
    world::{Disk, Stop, World, check::numbers::NAME},
};

pub(super) const SCENARIO: Scenario = Scenario {
    name: "addresses-away",
    about: "disconnected hosts start after their addresses were reused; duplicates must end when they reconnect",
    nodes: 5,
    tune: untuned,
    run,
};

pub(super) const ROOMY: Scenario = Scenario {
    name: "addresses-alone",
    about: "a reclaimed host allocates while disconnected; no duplicates may occur while addresses are free",
    nodes: 3,
    tune: untuned,
    run: run_roomy,
};

const ROUNDS: usize = 2;
/// Few addresses per host, so that the others can use them up.
const ADDRESSES_PER_HOST: u128 = 6;

fn run(world: &mut World) -> Outcome {
    addresses::start(world, ADDRESSES_PER_HOST)?;
    for _ in 0..ROUNDS {
        let away = pick_absent_hosts(world);
        for host in &away {
            if world.draws.chance(MILLION / 2) {
                world.copy_disk(*host);
            }
        }
        churn(world, Duration::from_secs(5), 500)?;
        for host in &away {
            let how = if world.draws.chance(MILLION / 2) { Stop::Kill } else { Stop::PowerOff };
            world.stop(*host, how)?;
        }
        take_over(world, &away)?;
        restart_partitioned(world, &away)?;
    }
    world.heal();
    world.settle(Duration::from_mins(20)).map(drop)
}

fn run_roomy(world: &mut World) -> Outcome {
    addresses::start(world, 64)?;
    let away = world.draws.index(world.hosts().len());
    world.stop(away, Stop::PowerOff)?;
    let admin = world.running().first().copied().unwrap_or(0);
    world.run_for(Duration::from_mins(1))?;
    if !world.reclaim(admin, &[away])? {
        return Err(world.broken("takeover", format!("n{admin} can't take over from n{away}")));
    }
    world.run_for(Duration::from_mins(3))?;
    // Restart the host that took over the absent host's ranges. Although it has merged them with its own ranges, it
    // must still allocate the taken-over addresses last.
    world.stop(admin, Stop::Kill)?;
    world.restart(admin, Disk::Kept)?;
    world.partition(&[vec![away]]);
    world.restart(away, Disk::Kept)?;
    for _ in 0..10 {
        world.take_number(away, Requested::Any)?;
    }
    world.run_for(Duration::from_secs(10))?;
    let used = world.host(away).map_or(0, |host| host.given.len());
    if used != 10 {
        return Err(world.broken("share", format!("n{away} got {used} of 10 addresses")));
    }
    // Allocate often enough for the allocators to wrap around to the first address, and check that no address is given
    // out twice.
    for host in world.running().into_iter().filter(|host| *host != away).cycle().take(400) {
        world.take_number(host, Requested::Any)?;
        world.run_for(Duration::from_secs(2))?;
        if world.numbers.as_ref().is_some_and(|numbers| numbers.duplicates() > 0) {
            return Err(world.broken(NAME, format!("n{host} allocated an address of n{away}")));
        }
        world.release_number(host)?;
    }
    world.heal();
    world.settle(Duration::from_mins(20)).map(drop)
}

/// Picks one or two random hosts, but never all hosts.
fn pick_absent_hosts(world: &mut World) -> Vec<usize> {
    let mut hosts: Vec<usize> = (0..world.hosts().len()).collect();
    world.draws.shuffle(&mut hosts);
    hosts.truncate((world.draws.index(2) + 1).min(hosts.len() - 1));
    hosts
}

/// Allocates and releases addresses on random hosts for `span`, at most `pace_ms` apart.
fn churn(world: &mut World, span: Duration, pace_ms: u64) -> Outcome {
    let end = world.now() + span;
    while world.now() < end {
        let host = world.draws.index(world.hosts().len());
        if world.draws.chance(MILLION * 2 / 3) {
            world.take_number(host, Requested::Any)?;
        } else {
            world.release_number(host)?;
        }
        world.run_for_between(0, pace_ms * 1_000)?;
    }
    Ok(())
}

/// The remaining hosts take over the addresses of the `away` hosts and use them up. In some runs a
/// host is partitioned meanwhile.
fn take_over(world: &mut World, away: &[usize]) -> Outcome {
    let there = world.running();
    let admin = there.get(world.draws.index(there.len())).copied().unwrap_or(0);
    let since = world.now();
    while !world.reclaim(admin, away)? {
        if world.now().since(since) > Duration::from_mins(1) {
            return Err(world.broken("takeover", format!("n{admin} can't take over from {away:?}")));
        }
        world.run_for(Duration::from_secs(1))?;
    }
    if world.draws.chance(MILLION / 2) {
        let cut = there.get(world.draws.index(there.len())).copied().unwrap_or(0);
        world.partition(&[vec![cut]]);
        churn(world, Duration::from_secs(10), 500)?;
        world.heal();
    }
    churn(world, Duration::from_secs(50), 1_000)?;
    for host in there.iter().cycle().take(60) {
        world.take_number(*host, Requested::Any)?;
        world.run_for_between(0, 100_000)?;
    }
    Ok(())
}

/// Restarts the `away` hosts in a partition, together or separately, and allocates on them before and after
/// the partition heals.
fn restart_partitioned(world: &mut World, away: &[usize]) -> Outcome {
    let together = world.draws.chance(MILLION / 2);
    let alone = || away.iter().map(|host| vec![*host]).collect();
    world.partition(&if together { vec![away.to_vec()] } else { alone() });
    for host in away {
        let has_copy = world.host(*host).is_some_and(|host| host.copy.is_some());
        let old = has_copy && world.draws.chance(MILLION / 2);
        world.restart(*host, if old { Disk::Older } else { Disk::Kept })?;
    }
    let apart = Duration::from_millis(world.draws.between(0, 20_000));
    keep_allocating(world, away, apart)?;
    world.heal();
    keep_allocating(world, away, Duration::from_secs(6))?;
    // Releases some addresses, so that the next round has free ones.
    for host in world.running().into_iter().cycle().take(20) {
        world.release_number(host)?;
    }
    churn(world, Duration::from_mins(2), 5_000)?;
    world.end_duplicates()
}

fn keep_allocating(world: &mut World, hosts: &[usize], span: Duration) -> Outcome {
    let end = world.now() + span;
    while world.now() < end {
        for host in hosts {
            world.take_number(*host, Requested::Any)?;
        }
        world.run_for_between(0, 400_000)?;
    }
    Ok(())
}
