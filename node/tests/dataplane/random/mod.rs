//! Random steps on real hosts: containers and hosts join and leave networks, netnode is killed meanwhile, hosts are cut
//! off. After convergence, packets must get where they are to get, and nowhere else.
//!
//! | module | what it owns |
//! | --- | --- |
//! | `steps` | what can happen, and the steps of a seed |
//! | `site` | the hosts, the containers, and how a step is taken |
//! | `intruder` | attacks that must fail after every step |
//! | `laws` | the invariants of a converged cluster |
//! | `life` | a second test, with power cuts, damaged files and new LANs on two hosts |
//!
//! `NETDB_SEED=N` runs the steps of that seed alone, `NETDB_STEPS=N` that many of them. What happens between two
//! processes differs from run to run, so a failure may need several.

mod intruder;
mod laws;
mod life;
mod site;
mod steps;

use std::{env, time::SystemTime};

use netdb_tests::{blocking::use_fast_detection, effort::few_or_many};

use self::{
    site::Site,
    steps::{How, Member, Net, Step, drawn},
};

/// The number of steps between invariant checks.
const STEPS_PER_CHECK: usize = 2;
/// The seed of the normal run.
const SEED: u64 = 1;

/// Runs the steps, and checks the invariants after each batch.
fn run(test: &str, told: &str, steps: &[Step], at_once: usize) {
    use_fast_detection();
    let Some(mut site) = Site::new(test) else { return };
    site.log(told);
    for (nth, step) in (1..).zip(steps) {
        site.take(step);
        site.assert_attacks_fail();
        if nth % at_once == 0 || nth == steps.len() {
            site.until_lawful();
            site.assert_attacks_fail();
        }
    }
}

pub(crate) fn number(variable: &str) -> Option<u64> {
    env::var(variable).ok()?.parse().ok()
}

/// A long run starts at a new seed each time.
fn first_seed() -> u64 {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap().as_secs();
    number("NETDB_SEED").unwrap_or(if few_or_many(0, 1) == 0 { SEED } else { now })
}

#[test]
fn packets_reach_only_intended_containers_after_random_attaches_crashes_and_partitions() {
    let count = number("NETDB_STEPS").and_then(|count| usize::try_from(count).ok());
    let count = count.unwrap_or_else(|| few_or_many(10, 60));
    let runs = if number("NETDB_SEED").is_some() { 1 } else { few_or_many(1, 20) };
    for seed in (first_seed()..).take(runs) {
        let told = format!("replay: NETDB_SEED={seed} NETDB_STEPS={count}");
        run(
            "packets_reach_only_intended_containers_after_random_attaches_crashes_and_partitions",
            &told,
            &drawn(seed, count),
            STEPS_PER_CHECK,
        );
    }
}

/// The first container of each host.
const ONE: Member = Member(3);
const TWO: Member = Member(4);
const THREE: Member = Member(5);

const PLAIN: How = How { service: None, publishes: false, gw_priority: 0 };

fn serving(service: &'static str) -> How {
    How { service: Some(service), ..PLAIN }
}

#[test]
fn two_services_share_a_port_on_different_addresses() {
    let steps = [
        Step::Toggle(THREE, Net::Red, serving("red-at")),
        Step::Toggle(Member(8), Net::Blue, serving("blue-at")),
    ];
    run("two_services_share_a_port_on_different_addresses", "", &steps, 2);
}

#[test]
fn two_services_share_a_port_on_different_ip_versions() {
    let steps = [
        Step::Toggle(TWO, Net::Red, serving("red-v4")),
        Step::Toggle(THREE, Net::Blue, serving("blue-v6")),
    ];
    run("two_services_share_a_port_on_different_ip_versions", "", &steps, 2);
}

#[test]
fn a_host_attached_to_a_network_does_not_forward_outside_traffic_into_it() {
    let steps = [
        Step::Toggle(ONE, Net::Red, PLAIN),
        Step::Toggle(TWO, Net::Blue, PLAIN),
        Step::Toggle(THREE, Net::Inner, PLAIN),
        Step::Toggle(Member(0), Net::Blue, PLAIN),
        Step::Toggle(Member(0), Net::Inner, PLAIN),
    ];
    run("a_host_attached_to_a_network_does_not_forward_outside_traffic_into_it", "", &steps, 5);
}

#[test]
fn attaching_a_host_exposes_the_networks_virtual_ips_only_to_that_host() {
    let steps = [
        Step::Toggle(ONE, Net::Red, PLAIN),
        Step::Toggle(Member(6), Net::Blue, serving("blue-at")),
        Step::Toggle(TWO, Net::Blue, serving("blue-v6")),
        Step::Toggle(Member(0), Net::Blue, PLAIN),
    ];
    run("attaching_a_host_exposes_the_networks_virtual_ips_only_to_that_host", "", &steps, 4);
}

#[test]
fn a_published_port_stays_open_whichever_network_provides_the_default_route() {
    let steps = [
        Step::Service("blue-at"),
        Step::Toggle(TWO, Net::Red, How { publishes: true, ..serving("red-at") }),
        Step::Toggle(TWO, Net::Blue, How { gw_priority: 1, ..PLAIN }),
        Step::Toggle(TWO, Net::Side, How { gw_priority: 2, ..PLAIN }),
    ];
    run("a_published_port_stays_open_whichever_network_provides_the_default_route", "", &steps, 1);
}

#[test]
fn container_keeps_egress_across_rapid_network_changes() {
    let mut steps = vec![Step::Toggle(ONE, Net::Red, PLAIN)];
    for pause_ms in (0..16).step_by(2) {
        let to = if pause_ms % 4 == 0 { Net::Blue } else { Net::Red };
        steps.push(Step::MoveTo(ONE, vec![(to, PLAIN)], pause_ms));
    }
    let all = [Net::Red, Net::Blue, Net::Side].map(|net| (net, PLAIN));
    steps.push(Step::MoveTo(TWO, all.to_vec(), 0));
    run("container_keeps_egress_across_rapid_network_changes", "", &steps, 1);
}

#[test]
fn container_keeps_egress_when_netnode_is_killed_mid_change() {
    let mut steps = Vec::new();
    for after_ms in (0..24).step_by(6) {
        steps.push(Step::MoveTo(ONE, vec![(Net::Red, PLAIN)], 0));
        steps.push(Step::Toggle(ONE, Net::Blue, PLAIN));
        steps.push(Step::KillDuring(ONE, Net::Red, PLAIN, after_ms));
    }
    run("container_keeps_egress_when_netnode_is_killed_mid_change", "", &steps, 3);
}

#[test]
fn a_host_that_restarts_while_partitioned_load_balances_across_its_local_backends() {
    let steps = [
        Step::Toggle(ONE, Net::Red, serving("red-at")),
        Step::Toggle(Member(6), Net::Red, serving("red-at")),
        Step::CutOff(0),
        Step::Restart(0),
        Step::Toggle(Member(6), Net::Red, PLAIN),
    ];
    run(
        "a_host_that_restarts_while_partitioned_load_balances_across_its_local_backends",
        "",
        &steps,
        5,
    );
}
