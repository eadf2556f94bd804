//! Tests the invariant checks by sabotaging simulated nodes: each fault must be detected and attributed to the right
//! invariant.
// Test helpers may panic, but clippy allows `expect` only in functions that are marked as tests.
#![allow(clippy::expect_used)]

use std::time::Duration;

use netdb_sim::{
    broken::Outcome,
    records::written,
    world::{Disk, Options, Sabotage, Stop, Table, World},
};
use netnode_plan::{
    numbers::ring::{Requested, Space},
    records::{EndpointRecord, Mac, NetworkId},
};

const SETTLE_TIMEOUT: Duration = Duration::from_secs(20);

/// A small cluster with a few rows of both lifetimes.
fn cluster(seed: u64) -> Outcome<World> {
    let mut world = World::new(Options::lan(seed, 5));
    world.start()?;
    world.attach_all("net")?;
    for host in world.running() {
        world.put(host, &services(), &format!("service-{host}"), "here")?;
        world.put(host, &Table::owner("net", "endpoints"), &format!("endpoint-{host}"), "here")?;
    }
    world.settle(SETTLE_TIMEOUT)?;
    Ok(world)
}

fn services() -> Table {
    Table::cluster("net", "services")
}

/// Writes one more row, and waits until the cluster has converged.
fn write(world: &mut World, key: &str) -> Outcome {
    world.put(1, &services(), key, "row")?;
    world.settle(SETTLE_TIMEOUT).map(drop)
}

/// Runs `script` on a healthy cluster, and returns the name of the invariant that it violates.
fn broken(script: impl FnOnce(&mut World) -> Outcome) -> &'static str {
    let mut world = cluster(1).expect("nothing is wrong yet");
    script(&mut world).expect_err("a check must notice").invariant
}

#[test]
fn a_run_without_sabotage_violates_no_invariant() {
    let mut world = cluster(1).expect("nothing is wrong");
    write(&mut world, "one-more").expect("nothing is wrong");
}

#[test]
fn a_node_that_receives_nothing_is_detected() {
    let invariant = broken(|world| {
        world.sabotage(2, Sabotage::Deaf);
        write(world, "unheard")
    });
    assert!(["convergence", "membership"].contains(&invariant), "{invariant}");
}

#[test]
fn the_checks_detect_a_healthy_node_being_declared_failed() {
    let invariant = broken(|world| {
        world.sabotage(2, Sabotage::Deaf);
        world.run_for(Duration::from_mins(3))
    });
    assert_eq!(invariant, "failure detection");
}

#[test]
fn the_checks_detect_a_dns_name_missing_on_one_node() {
    let invariant = broken(|world| {
        let network = NetworkId([7; 16]);
        world.attach_all(&network.to_string())?;
        world.sabotage(3, Sabotage::DropsRow(b"000".to_vec()));
        let record = EndpointRecord {
            network,
            name: world.name("api")?,
            aliases: Vec::new(),
            addresses: "10.0.0.1/24".parse().into_iter().collect(),
            mac: Mac([2, 0, 0, 0, 0, 1]),
            netns: String::new(),
            tunnels: Vec::new(),
            moves: 0,
            mtu: 1450,
            backend: None,
        };
        let table = Table::owner(&network.to_string(), "endpoints");
        world.put(1, &table, "0000000000000001", &written(&record))?;
        world.run_for(SETTLE_TIMEOUT * 4)
    });
    assert_eq!(invariant, "names");
}

#[test]
fn the_checks_detect_a_row_missing_on_one_node() {
    let invariant = broken(|world| {
        world.sabotage(3, Sabotage::DropsRow(b"dropped".to_vec()));
        write(world, "dropped")
    });
    assert_eq!(invariant, "agreement of views");
}

#[test]
fn the_checks_detect_an_acknowledged_write_missing_on_all_nodes() {
    let invariant = broken(|world| {
        for host in world.running() {
            world.sabotage(host, Sabotage::DropsRow(b"dropped".to_vec()));
        }
        write(world, "dropped")
    });
    assert_eq!(invariant, "no acknowledged write lost");
}

#[test]
fn the_periodic_checks_detect_a_node_losing_a_row_that_it_wrote() {
    let invariant = broken(|world| {
        world.sabotage(1, Sabotage::DropsRow(b"endpoint".to_vec()));
        world.run_for(Duration::from_secs(6))
    });
    assert_eq!(invariant, "no acknowledged write lost");
}

#[test]
fn the_checks_detect_two_different_values_with_the_same_write_id() {
    let invariant = broken(|world| {
        world.sabotage(0, Sabotage::Alters);
        write(world, "altered")
    });
    assert_eq!(invariant, "one write per dot");
}

#[test]
fn an_endless_loop_that_never_advances_simulated_time_is_detected() {
    fn again(world: &mut World) {
        world.at(world.now(), |world| {
            again(world);
            Ok(())
        });
    }
    let invariant = broken(|world| {
        again(world);
        world.run_for(SETTLE_TIMEOUT)
    });
    assert_eq!(invariant, "bounds");
}

#[test]
fn the_checks_detect_a_watch_event_delivered_twice() {
    let invariant = broken(|world| {
        world.sabotage(0, Sabotage::RepeatsEvents);
        write(world, "twice")
    });
    assert_eq!(invariant, "event order");
}

#[test]
fn the_checks_detect_a_deleted_row_that_reappears() {
    let invariant = broken(|world| {
        world.sabotage(0, Sabotage::Revives);
        world.delete(1, &services(), "service-1")?;
        world.settle(SETTLE_TIMEOUT).map(drop)
    });
    assert_eq!(invariant, "nothing deleted returns");
}

#[test]
fn disks_that_silently_drop_commits_are_detected() {
    let invariant = broken(|world| {
        for host in world.running() {
            world.sabotage(host, Sabotage::ForgetsCommits);
        }
        world.put(1, &services(), "forgotten", "row")?;
        world.settle(SETTLE_TIMEOUT)?;
        for host in world.running() {
            world.stop(host, Stop::PowerOff)?;
        }
        for host in 0..world.hosts().len() {
            world.restart(host, Disk::Kept)?;
        }
        world.settle(Duration::from_mins(1)).map(drop)
    });
    assert_eq!(invariant, "no acknowledged write lost");
}

#[test]
fn the_checks_detect_an_address_allocated_twice() {
    let invariant = broken(|world| {
        world.found_space(0, Space::plain(64).expect("there are numbers"))?;
        world.run_for(Duration::from_secs(21))?;
        world.take_number(1, Requested::Exact(5))?;
        world.run_for(Duration::from_secs(1))?;
        world.sabotage(1, Sabotage::ForgetsGiven);
        world.stop(1, Stop::Kill)?;
        world.restart(1, Disk::Kept)?;
        // The restarted host has forgotten that it allocated the number 5. Wait until the other nodes consider that
        // number free too, so that it can be allocated a second time.
        world.run_for(Duration::from_mins(3))?;
        world.take_number(1, Requested::Exact(5))?;
        world.run_for(Duration::from_secs(6))
    });
    assert_eq!(invariant, "one user per number");
}
