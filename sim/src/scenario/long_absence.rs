//! Address allocation when hosts are partitioned for longer than rows, members and keys are retained.

use std::time::Duration;

use netnode_plan::numbers::ring::Requested;

use super::{Scenario, addresses};
use crate::{
    broken::Outcome,
    seed::MILLION,
    world::{Disk, Options, Stop, World},
};

pub(super) const MINORITY: Scenario = Scenario {
    name: "addresses-given-up",
    about: "a minority is disconnected until it expires; it must keep allocating, and reconnect later",
    nodes: 5,
    tune,
    run: run_minority,
};

pub(super) const MOVED: Scenario = Scenario {
    name: "addresses-moved",
    about: "a host receives addresses and is disconnected while all others restart; no duplicates may occur",
    nodes: 4,
    tune,
    run: run_moved_address,
};

const RETENTION: Duration = Duration::from_mins(1);
const MEMBER_EXPIRY: Duration = Duration::from_mins(8);
/// The number of addresses in the pool per host, kept small so that the scenario can exhaust the pool.
const ADDRESSES_PER_HOST: u128 = 4;

fn tune(options: &mut Options) {
    let config = &mut options.config;
    (config.purge_failed_after, config.gossip.forget_down_after) = (RETENTION, RETENTION);
    (config.give_up_after, config.key_rotation) = (Some(MEMBER_EXPIRY), Some(RETENTION * 3));
}

fn run_minority(world: &mut World) -> Outcome {
    addresses::start(world, ADDRESSES_PER_HOST)?;
    for restarts in [false, true] {
        let mut few = world.running();
        world.draws.shuffle(&mut few);
        let most = few.split_off((few.len() - 1) / 2);
        world.partition(std::slice::from_ref(&few));
        world.run_for(RETENTION * 3)?;
        if let ([lost, _, ..], [admin, ..]) = (few.as_slice(), most.as_slice())
            && world.reclaim(*admin, &[*lost])?
        {
            return Err(
                world.broken("takeover", "it waits for no host that failed with the lost one")
            );
        }
        if restarts {
            restart_all(world, &few)?;
        }
        if exhaust_addresses(world, &few)? == 0 {
            return Err(world.broken("share", "a minority got no address"));
        }
        release_all(world)?;
        world.run_for(MEMBER_EXPIRY)?;
        world.mark_outdated(&few);
        let (used, all) =
            (exhaust_addresses(world, &most)?, ADDRESSES_PER_HOST * world.hosts().len() as u128);
        if used as u128 != all {
            return Err(world.broken("takeover", format!("the majority got {used} of {all}")));
        }
        exhaust_addresses(world, &few)?;
        world.heal();
        exhaust_addresses(world, &few)?;
        world.settle(Duration::from_mins(2))?;
        world.end_duplicates()?;
        release_all(world)?;
        world.run_for(RETENTION * 2)?;
    }
    Ok(())
}

fn run_moved_address(world: &mut World) -> Outcome {
    addresses::start(world, ADDRESSES_PER_HOST)?;
    let hosts = world.hosts().len();
    for (old, new, is_down) in [(0, 1, false), (2 % hosts, 3 % hosts, true)] {
        world.take_number(old, Requested::Any)?;
        world.run_for(Duration::from_secs(6))?;
        let given = world.host(old).and_then(|host| host.given.first().copied());
        let n = given.ok_or_else(|| world.broken("share", format!("n{old} got no address")))?;
        if is_down {
            world.stop(old, Stop::PowerOff)?;
        }
        world.move_number(n, old, new)?;
        if is_down && hosts == 2 {
            // No third host can tell the old host about the move, so the two hosts must meet before the partition.
            world.restart(old, Disk::Kept)?;
            world.settle(Duration::from_mins(1))?;
        }
        world.run_for_between(0, 15_000_000)?;
        world.partition(&[vec![new]]);
        let others: Vec<usize> = (0..world.hosts().len()).filter(|host| *host != new).collect();
        if is_down || world.draws.chance(MILLION / 2) {
            restart_all(world, &others)?;
        }
        world.run_for(RETENTION * 3)?;
        exhaust_addresses(world, &others)?;
        world.heal();
        world.await_until("transfer", Duration::from_mins(3), |world| {
            let holder = world.host(old)?.ring()?.holder_of(n).and_then(|id| world.index_of(id));
            (holder != Some(new)).then(|| format!("{n} is held by {holder:?}"))
        })?;
        release_all(world)?;
        world.run_for(RETENTION)?;
    }
    Ok(())
}

fn restart_all(world: &mut World, hosts: &[usize]) -> Outcome {
    hosts.iter().try_for_each(|host| world.stop(*host, Stop::Kill))?;
    hosts.iter().try_for_each(|host| world.restart(*host, Disk::Kept))
}

/// Makes `hosts` request more addresses than the pool has. Returns the total number of addresses that these hosts hold
/// afterwards.
fn exhaust_addresses(world: &mut World, hosts: &[usize]) -> Outcome<usize> {
    let asks = usize::try_from(ADDRESSES_PER_HOST).unwrap_or(0) * world.hosts().len() * 2;
    for host in hosts.iter().cycle().take(asks) {
        world.take_number(*host, Requested::Any)?;
        world.run_for(Duration::from_millis(500))?;
    }
    world.run_for(Duration::from_secs(6))?;
    Ok(hosts.iter().filter_map(|host| world.host(*host)).map(|host| host.given.len()).sum())
}

fn release_all(world: &mut World) -> Outcome {
    for host in world.running() {
        while world.release_number(host)? {}
    }
    Ok(())
}
