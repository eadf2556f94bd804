//! Tests of members that stay down. They count as members until a majority declares them dead, and only the oldest
//! former members are forgotten.

use alloc::format;
use core::time::Duration;

use super::net::{Net, name};
use crate::{
    node::{CLUSTER_NETWORK, MemberState, Node, Roster},
    records,
};

const MINUTE: Duration = Duration::from_secs(60);
const GIVEN_UP: Duration = Duration::from_mins(5);

fn cluster(count: usize) -> Net {
    let mut net = Net::with(count, |config| {
        (config.purge_failed_after, config.gossip.forget_down_after) = (MINUTE, MINUTE);
        (config.give_up_after, config.max_members) = (Some(GIVEN_UP), 10);
        config.tombstone_life = MINUTE;
    });
    net.run(Duration::from_secs(4));
    net
}

fn roster(net: &Net, host: usize) -> Roster {
    net.node(host).roster(net.now())
}

fn is_given_up(net: &Net, host: usize) -> bool {
    roster(net, 0).nodes[&net.id(host)].is_given_up
}

fn cut(net: &mut Net, few: &[usize], most: &[usize]) {
    net.cut = few.iter().flat_map(|a| most.iter().flat_map(|b| [(*a, *b), (*b, *a)])).collect();
}

#[test]
fn a_failed_member_stays_listed_until_it_is_declared_dead_and_can_still_return() {
    let mut net = cluster(3);
    net.hosts[2].node = None;
    net.run(MINUTE * 3);
    net.add(3);
    net.run(MINUTE / 2);
    for host in [0, 3] {
        let dead = net.node(host).members().into_iter().find(|m| m.member.id == net.id(2)).unwrap();
        assert_eq!((dead.name, dead.state), (Some(name("n2")), MemberState::Failed));
    }
    net.run(MINUTE * 3);
    assert!(is_given_up(&net, 2));
    assert_eq!(net.node(0).members().len(), 3);
    net.call(0, Node::rotate).unwrap();
    assert_eq!(net.node(0).record_rows(records::SEALED_KEYS).len(), 3);
    net.run(MINUTE * 2);
    net.start(2);
    net.run(MINUTE);
    assert!(net.agree() && net.node(0).live().count() == 4);
    assert!(net.node(0).record_rows(records::ABSENT).is_empty());
}

#[test]
fn two_hosts_keep_the_majority_while_the_others_fail_one_by_one() {
    let mut net = cluster(6);
    for host in 2..6 {
        net.hosts[host].node = None;
        net.run(MINUTE / 2);
    }
    (0..2).for_each(|host| net.start(host));
    net.run(MINUTE / 2);
    assert!(roster(&net, 0).has_majority && net.node(0).is_fully_synced(&name(CLUSTER_NETWORK)));
    net.run(GIVEN_UP);
    assert!((2..6).all(|host| is_given_up(&net, host)));
}

#[test]
fn a_minority_partition_gains_no_majority_by_joins_and_is_fenced_before_declared_dead() {
    let mut net = cluster(7);
    cut(&mut net, &[5, 6, 7], &[0, 1, 2, 3, 4]);
    net.run(MINUTE * 3);
    net.add_through(7, 5);
    (5..7).for_each(|host| net.start(host));
    net.run(MINUTE);
    assert!((5..8).all(|host| !roster(&net, host).has_majority));
    assert!(!net.node(5).is_fully_synced(&name(CLUSTER_NETWORK)));
    net.run(MINUTE);
    assert!(roster(&net, 5).is_fenced && !is_given_up(&net, 5));
    net.run(GIVEN_UP);
    assert!(is_given_up(&net, 5) && net.node(5).record_rows(records::ABSENT).is_empty());
    net.cut.clear();
    net.run(MINUTE * 2);
    assert!(net.agree() && (0..8).all(|host| !roster(&net, host).is_fenced));
}

#[test]
fn a_joining_node_learns_of_failed_members_however_soon_after_their_failure_it_joins() {
    let delays = (0..6_000).step_by(500).chain([20_000]).map(Duration::from_millis);
    for (delay, restarts_first) in delays.flat_map(|delay| [(delay, true), (delay, false)]) {
        let mut net = cluster(3);
        net.hosts[1..].iter_mut().for_each(|host| host.node = None);
        // A restart loses the rows of the dead members.
        if restarts_first {
            net.start(0);
        }
        net.run(delay);
        net.add(3);
        // The joiner starts too late to hear the gossip about the failures.
        net.hosts[3].node = None;
        if !restarts_first {
            net.start(0);
        }
        net.run(MINUTE / 4);
        net.start(3);
        net.run(MINUTE / 2);
        for host in [0, 3] {
            let case = format!("n{host}, joined after {delay:?}, restart first: {restarts_first}");
            assert_eq!(net.node(host).members().len(), 4, "{case}");
            assert!(!net.node(host).is_fully_synced(&name(CLUSTER_NETWORK)), "{case}");
        }
    }
}

#[test]
fn no_host_is_declared_dead_or_fenced_when_the_cluster_splits_into_equal_halves() {
    let mut net = cluster(4);
    cut(&mut net, &[2, 3], &[0, 1]);
    net.run(GIVEN_UP * 2);
    assert!(!is_given_up(&net, 2) && (0..4).all(|host| !roster(&net, host).is_fenced));
    net.cut.clear();
    net.until(MINUTE, |net| net.node(0).live().count() == 4);
}

#[test]
fn clock_jumps_neither_hasten_nor_prevent_declaring_a_failed_host_dead() {
    for days in [300, -300] {
        let mut net = cluster(3);
        net.hosts[2].node = None;
        net.run(MINUTE);
        net.hosts.iter_mut().for_each(|host| host.skew = days * 86_400_000_000);
        net.run(MINUTE * 2);
        assert!(!is_given_up(&net, 2));
        net.run(GIVEN_UP * 2);
        assert!(is_given_up(&net, 2));
    }
}

#[test]
fn the_state_stored_about_former_members_is_bounded() {
    let mut net = cluster(2);
    let mut most = 0;
    for host in 2..130 {
        net.add(host);
        net.run(Duration::from_secs(5));
        net.call(host, |node, now| node.rotate_token(now, None));
        net.run(Duration::from_secs(1));
        net.hosts[host].node = None;
        net.run(MINUTE);
        if host % 20 == 0 {
            net.start(1);
        }
        most = most.max(net.hosts[1].disk.keys().filter(|key| key[0] == b'w').count());
    }
    assert!(roster(&net, 1).nodes.len() <= 10 + net.node(1).max_former_members());
    assert!(most < 100, "{most} writers on disk");
    assert_eq!(net.node(0).stats().admissions_restored, 0);
}

#[test]
fn a_host_suspended_long_enough_to_be_declared_dead_is_fenced_until_it_has_synced() {
    let mut net = cluster(3);
    net.run(MINUTE);
    let asleep = net.hosts[2].node.take();
    net.run(GIVEN_UP * 2);
    cut(&mut net, &[2], &[0, 1]);
    net.hosts[2].node = asleep;
    for _ in 0..60 {
        assert!(roster(&net, 2).is_fenced);
        net.run(Duration::from_secs(1));
    }
    net.cut.clear();
    net.until(MINUTE * 2, |net| !roster(net, 2).is_fenced);
}

#[test]
fn a_failed_host_is_not_declared_dead_before_its_own_configured_timeout() {
    let mut net = cluster(3);
    let patient = crate::config::Config { give_up_after: Some(GIVEN_UP * 2), ..net.config.clone() };
    net.call(2, |node, now| node.reconfigure(now, patient));
    net.run(Duration::from_secs(2));
    net.hosts[2].node = None;
    assert!(net.until(GIVEN_UP * 3, |net| is_given_up(net, 2)) > GIVEN_UP * 2);
}

#[test]
fn partitions_that_declared_each_other_dead_merge_again() {
    let mut net = cluster(3);
    cut(&mut net, &[2], &[0, 1]);
    net.run(MINUTE * 3);
    let lost = [net.id(0), net.id(1)].into();
    net.call(2, |node, _| node.set_lost(lost));
    net.run(GIVEN_UP);
    net.cut.clear();
    net.until(MINUTE * 2, |net| net.node(0).live().count() == 3 && net.agree());
}
