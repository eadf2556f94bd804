//! A deletion wins over an earlier write that the deleting node never saw, however long the writer is away.

use alloc::format;

use super::*;
use crate::replica::{MAX_HELD, MAX_HOLD_TIME};

const LIFE: Duration = Duration::from_secs(20);
/// Longer than a member needs to count as up to date, plus one lifetime of a tombstone.
const LONG: Duration = Duration::from_secs(180);

/// A cluster in which all nodes have the row `k`, and are known to be up to date.
fn cluster(count: usize, settings: impl FnOnce(&mut Config)) -> Net {
    let mut net = Net::with(count, |config| {
        config.tombstone_life = LIFE;
        settings(config);
    });
    net.attach_all();
    net.write(0, Lifetime::Cluster, "k", Operation::Create, b"first").unwrap();
    net.run(LONG);
    net
}

/// Node 1 updates the row while it runs alone. Then node 0 deletes the row while it runs alone.
fn update_and_delete_apart(net: &mut Net) {
    for (host, operation) in [(1, Operation::Update), (0, Operation::Delete)] {
        net.hosts.iter_mut().for_each(|host| host.node = None);
        net.start(host);
        net.run(Duration::from_secs(5));
        net.write(host, Lifetime::Cluster, "k", operation, b"unseen").unwrap();
        net.run(LONG);
    }
}

fn tombstones(net: &Net, host: usize) -> usize {
    net.node(host).store.get(&name("net")).unwrap().replica.tombstones()
}

fn missed(net: &Net) -> Vec<(Name, NodeId)> {
    net.node(0).missed_deletions()
}

#[test]
fn a_deletion_wins_over_an_unseen_write_of_a_member_that_was_away_for_long() {
    let mut net = cluster(2, |_| {});
    update_and_delete_apart(&mut net);
    net.start(0);
    net.run(LONG);
    net.start(1);
    net.run(LONG);
    for host in 0..2 {
        assert_eq!((net.values(host).len(), tombstones(&net, host)), (0, 0), "node {host}");
    }
    assert!(net.agree() && missed(&net).is_empty());
}

#[test]
fn a_third_node_carries_a_deletion_between_members_that_never_meet() {
    let mut net = cluster(3, |_| {});
    update_and_delete_apart(&mut net);
    net.start(2);
    net.run(LONG);
    net.hosts[0].node = None;
    net.run(LONG);
    assert_eq!(tombstones(&net, 2), 1);
    net.start(1);
    net.run(LONG);
    assert!(net.values(1).is_empty() && net.values(2).is_empty());
}

#[test]
fn a_node_with_a_shorter_tombstone_life_carries_a_deletion_too() {
    let mut net = cluster(3, |config| config.tombstone_life = LONG * 10);
    update_and_delete_apart(&mut net);
    net.config.tombstone_life = LIFE;
    net.start(2);
    net.run(LONG);
    assert_eq!(tombstones(&net, 2), 1);
}

#[test]
fn a_tombstone_expires_once_each_member_has_been_back_even_if_they_never_meet() {
    let mut net = cluster(3, |_| {});
    (net.hosts[1].node, net.hosts[2].node) = (None, None);
    net.write(0, Lifetime::Cluster, "k", Operation::Delete, b"").unwrap();
    for host in [1, 2] {
        net.run(LONG);
        assert_eq!(tombstones(&net, 0), 1);
        net.start(host);
        net.run(LONG);
        net.hosts[host].node = None;
    }
    assert_eq!(tombstones(&net, 0), 0);
}

#[test]
fn a_tombstone_is_held_for_a_member_that_is_alive_but_cannot_sync() {
    for is_restarted in [false, true] {
        let mut net = cluster(2, |_| {});
        update_and_delete_apart(&mut net);
        // These rows make the transfers in both directions too large for a packet.
        for (host, key) in [(0, "large-0"), (1, "large-1")] {
            net.hosts.iter_mut().for_each(|host| host.node = None);
            net.start(host);
            net.write(host, Lifetime::Cluster, key, Operation::Create, &[1; 10_000]).unwrap();
        }
        net.no_streams.extend([0, 1]);
        net.hosts[1].node = None;
        net.start(0);
        net.run(if is_restarted { Duration::ZERO } else { LONG });
        net.start(1);
        net.run(LONG * 2);
        net.no_streams.clear();
        net.run(LONG);
        for host in 0..2 {
            assert!(net.dots(host).keys().eq(["large-0", "large-1"]), "node {host}");
            assert_eq!(tombstones(&net, host), 0);
        }
    }
}

#[test]
fn a_node_gets_in_sync_while_it_holds_a_tombstone_that_its_peer_has_purged() {
    // With many writers, the comparison takes more steps, and ends on the other node.
    for writers in [1, 30] {
        let mut net = cluster(2, |_| {});
        for key in (0..writers).map(|n| format!("row-{n}")) {
            net.write(1, Lifetime::Cluster, &key, Operation::Create, b"v").unwrap();
            net.start(1);
            net.run(Duration::from_secs(2));
        }
        net.start(0);
        net.run(LONG);
        net.write(0, Lifetime::Cluster, "k", Operation::Delete, b"").unwrap();
        // A node that has just started holds every tombstone.
        for _ in 0..10 {
            net.run(LIFE);
            net.start(0);
        }
        assert_eq!([0, 1].map(|host| tombstones(&net, host)), [1, 0]);
        net.until(Duration::from_secs(2), |net| net.node(0).networks().iter().all(|it| it.synced));
        net.run(LONG);
        assert_eq!(tombstones(&net, 0), 0);
    }
}

#[test]
fn comparisons_back_off_while_only_one_node_holds_a_tombstone() {
    for writers in [1, 30] {
        let mut net = cluster(3, |_| {});
        for key in (0..writers).map(|n| format!("row-{n}")) {
            net.write(1, Lifetime::Cluster, &key, Operation::Create, b"v").unwrap();
            net.start(1);
            net.run(Duration::from_secs(2));
        }
        net.start(0);
        net.run(LONG);
        net.write(0, Lifetime::Cluster, "k", Operation::Delete, b"").unwrap();
        for _ in 0..10 {
            net.run(LIFE);
            net.start(0);
        }
        // Node 0 can't know that node 2 has the deletion, and holds the tombstone until node 2 returns.
        net.hosts[2].node = None;
        net.run(LONG);
        let compares = |net: &Net| net.node(0).stats().compares + net.node(1).stats().compares;
        let before = compares(&net);
        net.run(net.config.compare_interval_max * 10);
        assert_eq!([0, 1].map(|host| tombstones(&net, host)), [1, 0]);
        // Two nodes compare two networks, at intervals that jitter shortens by up to an eighth.
        let count = compares(&net) - before;
        assert!(count <= 2 * 2 * 12, "{count} comparisons with {writers} writers");
    }
}

/// Returns three nodes, of which node 2 has updated the row unseen, was switched off and has expired.
fn cluster_with_expired_member(max_tombstones: usize) -> Net {
    let mut net = cluster(3, |config| {
        (config.give_up_after, config.max_tombstones) = (Some(LONG), max_tombstones);
    });
    net.cut.extend([(2, 0), (2, 1)]);
    net.write(2, Lifetime::Cluster, "k", Operation::Update, b"unseen").unwrap();
    net.hosts[2].node = None;
    net.cut.clear();
    net.run(LONG * 2);
    assert_eq!(net.node(0).members.current_members().count(), 2);
    net
}

#[test]
fn a_deletion_wins_over_an_unseen_write_of_a_member_that_has_expired() {
    let mut net = cluster_with_expired_member(100);
    net.write(0, Lifetime::Cluster, "k", Operation::Delete, b"").unwrap();
    net.run(LONG * 2);
    net.start(2);
    net.run(LONG * 2);
    for host in 0..3 {
        assert_eq!((net.values(host).len(), tombstones(&net, host)), (0, 0), "node {host}");
    }
}

#[test]
fn an_expired_member_leaves_half_of_the_limit_to_other_members_and_is_not_reported() {
    let mut net = cluster_with_expired_member(10);
    for key in (0..8).map(|n| format!("row-{n}")) {
        net.write(0, Lifetime::Cluster, &key, Operation::Create, b"v").unwrap();
        net.write(0, Lifetime::Cluster, &key, Operation::Delete, b"").unwrap();
    }
    net.run(LONG);
    assert!(tombstones(&net, 0) == 5 && missed(&net).is_empty());
}

#[test]
fn no_tombstone_is_held_for_a_member_that_was_declared_lost() {
    let mut net = cluster(2, |_| {});
    update_and_delete_apart(&mut net);
    let lost = [net.id(1)].into();
    net.call(0, |node, _| node.set_lost(lost));
    net.run(LIFE * 2);
    assert!(tombstones(&net, 0) == 0 && missed(&net).is_empty());
}

#[test]
fn the_time_limit_purges_a_held_tombstone_and_is_reported_until_the_member_returns() {
    let mut net = cluster(2, |_| {});
    update_and_delete_apart(&mut net);
    assert!(missed(&net).is_empty());
    for host in &mut net.hosts {
        host.skew = MAX_HOLD_TIME.as_micros().try_into().unwrap();
    }
    net.run(LIFE * 2);
    assert_eq!((tombstones(&net, 0), missed(&net)), (0, [(name("net"), net.id(1))].into()));
    net.start(0);
    net.run(LONG);
    assert_eq!(missed(&net), [(name("net"), net.id(1))], "the report survives a restart");
    net.start(1);
    net.run(LONG);
    assert!(net.agree() && missed(&net).is_empty());
    net.hosts[1].node = None;
    net.start(0);
    net.run(LONG);
    assert!(missed(&net).is_empty());
}

#[test]
fn the_count_limits_purge_tombstones_without_refusing_a_write_and_are_reported() {
    for (limit, kept) in [(3, 3), (usize::MAX, MAX_HELD)] {
        let mut net = cluster(2, |config| config.max_tombstones = limit);
        net.hosts[1].node = None;
        for key in (0..=kept).map(|n| format!("row-{n}")) {
            net.write(0, Lifetime::Cluster, &key, Operation::Create, b"v").unwrap();
            net.write(0, Lifetime::Cluster, &key, Operation::Delete, b"").unwrap();
        }
        net.run(LIFE * 3);
        assert_eq!((tombstones(&net, 0), missed(&net)), (kept, [(name("net"), net.id(1))].into()));
    }
}

#[test]
fn a_lone_node_holds_tombstones_only_while_it_expects_a_merge() {
    let mut net = cluster(1, |_| {});
    net.call(0, |node, _| node.set_expects_merge(true));
    net.write(0, Lifetime::Cluster, "k", Operation::Delete, b"").unwrap();
    net.run(LONG);
    assert_eq!(tombstones(&net, 0), 1);
    net.call(0, |node, _| node.set_expects_merge(false));
    net.run(LONG);
    assert_eq!(tombstones(&net, 0), 0);
}
