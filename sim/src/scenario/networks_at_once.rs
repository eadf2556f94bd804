//! A scenario that creates networks on both sides of a partition, where no node can see the conflict and reject them.
//! If two networks share a VNI, or have overlapping addresses on one link, every host must mark the same network as
//! conflicting.

use std::time::Duration;

use netdb_core::node::CLUSTER_NETWORK;
use netnode_plan::{
    records::{Driver, NetworkId, NetworkOptions, NetworkRecord, Subnet},
    tables::catalog::Catalog,
};

use super::{Scenario, untuned};
use crate::{
    broken::Outcome,
    records::{read, written},
    seed::MILLION,
    world::{Table, World},
};

pub(super) const SCENARIO: Scenario = Scenario {
    name: "networks-at-once",
    about: "partitions create networks with the same VNI or subnet; all hosts must report the same conflicts",
    nodes: 5,
    tune: untuned,
    run,
};

const TABLE: &str = "made-networks";
const INVARIANT: &str = "claims of networks";

fn run(world: &mut World) -> Outcome {
    let table = Table::cluster(CLUSTER_NETWORK, TABLE);
    let key = |n: u64| format!("{n:0>16}");
    world.start()?;
    for round in 0..4 {
        let [half, _] = world.halves();
        world.partition(&[half]);
        for n in round * 6..(round + 1) * 6 {
            let host = world.draws.index(world.hosts().len());
            let record = network(world, host, n)?;
            world.put(host, &table, &key(n), &written(&record))?;
            world.run_for_between(0, 500_000)?;
        }
        let removed = world.draws.below(round * 6 + 1);
        world.try_delete(0, &table, &key(removed))?;
        world.heal();
        world.settle(Duration::from_mins(2))?;
        check(world)?;
    }
    Ok(())
}

fn network(world: &mut World, host: usize, n: u64) -> Outcome<NetworkRecord> {
    let prefix = format!("10.{}.0.0/{}", world.draws.below(3), world.draws.between(16, 24));
    let prefix = prefix.parse().map_err(|_| world.broken("script", "no prefix"))?;
    let vni = u32::try_from(world.draws.between(5_000, 5_003)).ok();
    let vni = vni.filter(|_| world.draws.chance(MILLION / 2));
    Ok(NetworkRecord {
        name: world.name(&format!("net-{n}"))?,
        driver: if vni.is_some() { Driver::Overlay } else { Driver::Macvlan },
        subnets: vec![Subnet::of(prefix)],
        options: NetworkOptions { vni, ..NetworkOptions::default() },
        created_us: world.fabric.clocks(host).wall.0,
    })
}

/// Builds a host's network catalogue, using a different row order for each host.
fn catalog(world: &World, host: usize) -> Outcome<Catalog> {
    let mut networks = Vec::new();
    let rows = world.rows_of(host, &world.name(CLUSTER_NETWORK)?);
    for row in rows.values().filter(|entry| &*entry.row.table == TABLE) {
        let network = row.key().try_into().ok().map(NetworkId).zip(read(row.value()));
        networks.push(network.ok_or_else(|| world.broken("script", "a row is no network"))?);
    }
    let first = host.min(networks.len());
    networks.rotate_left(first);
    Ok(Catalog::new(networks, []))
}

fn check(world: &World) -> Outcome {
    let all = catalog(world, 0)?;
    for host in world.running() {
        if !catalog(world, host)?.iter().eq(all.iter()) {
            return Err(world.broken(INVARIANT, format!("n0 and n{host} see other conflicts")));
        }
    }
    for (id, one) in all.iter() {
        let mut ready = all.iter().filter(|(of, other)| *of != id && other.conflicts.is_empty());
        let has_rival = ready.any(|(_, other)| collide(&one.record, &other.record));
        if has_rival == one.conflicts.is_empty() {
            let what =
                if has_rival { "collides with a ready one" } else { "has a needless conflict" };
            return Err(world.broken(INVARIANT, format!("{} {what}", one.record.name)));
        }
    }
    Ok(())
}

fn collide(one: &NetworkRecord, other: &NetworkRecord) -> bool {
    match (one.options.vni, other.options.vni) {
        (None, None) => one.subnets.iter().zip(&other.subnets).any(|(a, b)| a.overlaps(b)),
        (one, other) => one == other,
    }
}
