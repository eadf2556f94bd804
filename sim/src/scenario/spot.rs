//! Spot instances: day after day, hosts join, allocate addresses and die without leaving, and no operator
//! intervenes.
//!
//! A day is scaled down to minutes, as are the settings measured in days. No protocol step is skipped.

use std::time::Duration;

use netdb_core::{node::CLUSTER_NETWORK, records::SEALED_KEYS, view::Filter};
use netnode_plan::numbers::ring::{Requested, Ring, Space};

use super::Scenario;
use crate::{
    broken::Outcome,
    world::{Disk, Options, Stop, World},
};

pub(super) const WEEKS: Scenario = Scenario {
    name: "spot",
    about: "hosts are lost daily; new hosts must get unique addresses and state must stay bounded (also: spot-year)",
    nodes: PERMANENT_HOSTS + 2,
    tune: |options| {
        tune(options, 1);
        options.config.max_members = 20;
    },
    run: |world| run(world, 1, 80),
};

/// A year in which 50 spot instances join and die every day, with the default limit on cluster members.
pub(super) const YEAR: Scenario = Scenario {
    name: "spot-year",
    nodes: PERMANENT_HOSTS + 5,
    tune: |options| tune(options, 10),
    run: |world| run(world, 10, 365),
    ..WEEKS
};

/// The number of hosts that are not spot instances; they have the lowest indices. The last of them is sometimes
/// switched off for so long that its membership expires.
const PERMANENT_HOSTS: usize = 3;
const EXPIRING_HOST: usize = PERMANENT_HOSTS - 1;
/// The lifetime of each batch of spot instances.
const LIFETIME: Duration = Duration::from_mins(1);
const CONTAINERS: usize = 3;
/// The size of a subnet from the default pool.
const ADDRESSES: u128 = 4096;
const METRICS: [&str; 5] = ["ranges", "rows", "writers", "bytes on disk", "copies of a key"];

fn tune(options: &mut Options, lives_per_day: u32) {
    let (config, day) = (&mut options.config, LIFETIME * lives_per_day);
    (config.purge_failed_after, config.gossip.forget_down_after) = (day, day);
    config.give_up_after = Some(day * 3);
    config.key_rotation = Some((day / 2).max(LIFETIME * 2));
    (config.key_retire_after, config.tombstone_life) = (LIFETIME / 4, LIFETIME / 2);
    // Scale down the maximum interval between reconnection attempts too, so that a dead host is contacted at least as
    // often per simulated day as it would be per real day.
    config.gossip.announce_down_max = day / 2;
    options.watched = 1;
}

fn run(world: &mut World, lives_per_day: u32, days: usize) -> Outcome {
    world.forgets_tombstones = true;
    world.start()?;
    let space = Space::plain(ADDRESSES).map_err(|what| world.broken("script", what.to_string()))?;
    world.found_space(0, space.recycling())?;
    // Create a join token that never expires, as an autoscaler would need.
    world.on(0, |node, now| node.rotate_token(now, None))?;
    let mut sizes = Vec::new();
    for day in 0..days {
        match day % 20 {
            10 => world.stop(EXPIRING_HOST, Stop::PowerOff)?,
            15 => world.restart(EXPIRING_HOST, Disk::Kept)?,
            19 => {
                world.stop(0, Stop::Terminate)?;
                world.restart(0, Disk::Kept)?;
            }
            _ => {}
        }
        (0..lives_per_day).try_for_each(|_| replace_instances(world))?;
        sizes.push(measure(world)?);
    }
    check_bounded(world, &sizes)?;
    // Wait until the last spot instances expire and other hosts take over their address ranges.
    world.run_for(LIFETIME * (3 * lives_per_day + 3))?;
    let holders = world.host(0).and_then(|host| host.ring()).map(|ring| ring.usage().holders);
    match holders.unwrap_or_default().into_keys().find(|node| world.index_of(*node).is_none()) {
        Some(dead) => Err(world.broken("takeover", format!("{dead} is dead, and holds addresses"))),
        None => Ok(()),
    }
}

/// Replaces all spot instances, and checks that the new instances get addresses within their lifetime.
fn replace_instances(world: &mut World) -> Outcome {
    let (spots, end) = (PERMANENT_HOSTS..world.hosts().len(), world.now() + LIFETIME);
    world.run_for(Duration::from_secs(5))?;
    spots.clone().try_for_each(|host| world.stop(host, Stop::PowerOff))?;
    world.run_for(Duration::from_secs(8))?;
    for host in spots.clone() {
        world.replace_machine(host)?;
        world.figures.count("machines");
    }
    let lacks = |world: &World, host| world.host(host).is_none_or(|h| h.given.len() < CONTAINERS);
    while world.now() < end {
        world.run_for(Duration::from_secs(1))?;
        for host in spots.clone() {
            let is_ready = world.host(host).and_then(|h| h.ring()).is_some_and(Ring::is_synced);
            if is_ready && lacks(world, host) {
                world.take_number(host, Requested::Any)?;
            }
        }
    }
    match spots.into_iter().find(|host| lacks(world, *host)) {
        Some(host) => Err(world.broken("share", format!("the new n{host} got too few addresses"))),
        None => Ok(()),
    }
}

/// Measures the quantities named in [`METRICS`] on the first host.
fn measure(world: &mut World) -> Outcome<[usize; METRICS.len()]> {
    let disk = world.fabric.disk(0).iter().map(|(key, value)| key.len() + value.len()).sum();
    let cluster = world.name(CLUSTER_NETWORK)?;
    let sealed = Filter { table: Some(world.name(SEALED_KEYS)?), ..Filter::default() };
    let ranges = world.host(0).and_then(|host| host.ring()).map_or(0, |ring| ring.rows().count());
    world.on(0, |node, _| {
        let rows = node.network(&cluster).map_or(0, |info| info.entries + info.tombstones);
        let prefix = node.gossip().keyring().primary().id().0.to_vec();
        let copies = node.rows(&Filter { prefix, ..sealed }).len();
        [ranges, rows, node.received(&cluster).len(), disk, copies]
    })
}

/// Checks that state stays bounded. Linear growth would double each peak from the first half of the run to
/// the second.
fn check_bounded(world: &mut World, sizes: &[[usize; METRICS.len()]]) -> Outcome {
    let (early, late) = sizes.split_at(sizes.len() / 2);
    for (place, what) in METRICS.into_iter().enumerate() {
        let peak = |days: &[[usize; METRICS.len()]]| {
            days.iter().filter_map(|day| day.get(place)).max().copied()
        };
        let (early, late) = (peak(early).unwrap_or(0), peak(late).unwrap_or(0));
        world.figures.number(&format!("most {what}, first half"), early as u64);
        world.figures.number(&format!("most {what}, second half"), late as u64);
        if late > early + early / 3 + 2 * world.hosts().len() {
            return Err(world.broken("bounds", format!("{what} grew from {early} to {late}")));
        }
    }
    Ok(())
}
