//! Nodes that fail, return, leave and are replaced: counterparts of `nodefail_rejoin_test.go`, and of
//! the tests about islands and shared addresses in `networkdb_test.go`.

use super::*;
use crate::{node::Farewell, records};

/// Builds three nodes that all see a row owned by node 1, and a watch on node 0 that has already reported the row.
fn three() -> (Net, WatchId) {
    let mut net = Net::new(3);
    net.attach_all();
    put(&mut net, 1, "k", "v");
    net.until(secs(1), |net| (0..3).all(|i| shown(net, i) == ["k=v"]));
    let watch = watch(&mut net, 0, visible());
    assert_eq!(drain_events(&mut net, 0, watch), ["+k=v", "."]);
    (net, watch)
}

#[test]
fn relayed_rows_of_a_failed_node_stay_hidden_until_it_returns() {
    let (mut net, watch) = three();
    fail(&mut net, 1);
    assert_eq!(drain_events(&mut net, 0, watch), ["-k=v OwnerFailed"]);
    for value in ["relayed", "fresher"] {
        put(&mut net, 1, "k", value);
        let entry = written(&net, 1, "net", "t", "k");
        tell(&mut net, 0, "net", &[entry]);
        assert!(shown(&net, 0).is_empty());
        assert_eq!(rows(&net, 0, &remembered()), [(format!("k={value}"), OwnerState::Failed)]);
    }
    assert!(drain_events(&mut net, 0, watch).is_empty(), "nothing of it shows");
    heal(&mut net);
    net.run(secs(3));
    assert_eq!(drain_events(&mut net, 0, watch), ["+k=fresher"]);
    assert!((0..3).all(|i| shown(&net, i) == ["k=fresher"]));
}

#[test]
fn a_row_deleted_while_its_owner_is_failed_stays_deleted() {
    let (mut net, watch) = three();
    fail(&mut net, 1);
    assert_eq!(drain_events(&mut net, 0, watch), ["-k=v OwnerFailed"]);
    delete(&mut net, 1, Lifetime::Owner, "k").unwrap();
    let tombstone = written(&net, 1, "net", "t", "k");
    tell(&mut net, 0, "net", &[tombstone]);
    assert!(rows(&net, 0, &remembered()).is_empty());
    heal(&mut net);
    net.run(secs(3));
    assert!(drain_events(&mut net, 0, watch).is_empty(), "told once, and it does not come back");
    assert!((0..3).all(|i| rows(&net, i, &remembered()).is_empty()));
}

#[test]
fn a_delete_made_during_a_partition_replicates_even_after_its_tombstone_was_purged() {
    let mut net = Net::with(3, |config| config.tombstone_life = secs(5));
    net.attach_all();
    put(&mut net, 1, "gone", "v");
    put(&mut net, 1, "kept", "v");
    net.run(secs(3));
    fail(&mut net, 1);
    delete(&mut net, 1, Lifetime::Owner, "gone").unwrap();
    net.run(secs(20));
    assert_eq!((counts(&net, 0), counts(&net, 1)), ((2, 0), (1, 0)), "its tombstone is purged");
    heal(&mut net);
    net.until(secs(10), |net| (0..3).all(|i| shown(net, i) == ["kept=v"]));
    net.run(secs(5));
    assert!(net.agree());
}

#[test]
fn rows_of_a_failed_node_that_then_leaves_are_dropped_without_a_second_watch_event() {
    let (mut net, watch) = three();
    fail(&mut net, 1);
    assert_eq!(drain_events(&mut net, 0, watch), ["-k=v OwnerFailed"]);
    assert_eq!(counts(&net, 0), (1, 0), "remembered for its return");
    net.call(1, |node, now| node.farewell(now, Farewell::Leaving));
    let word = written(&net, 1, CLUSTER_NETWORK, records::NODES, "self");
    tell(&mut net, 0, CLUSTER_NETWORK, &[word]);
    assert_eq!(net.node(0).members.presences().state(net.id(1)), MemberState::Left);
    assert_eq!(counts(&net, 0), (0, 0));
    assert_eq!(net.node(0).known_networks(), [(name("net"), 2)]);
    net.run(secs(3));
    assert!(drain_events(&mut net, 0, watch).is_empty());
}

#[test]
fn delete_events_distinguish_an_owner_that_left_from_one_that_detached() {
    for (how, reason) in
        [(Farewell::Leaving, "-k=v OwnerLeft"), (Farewell::ShuttingDown, "-k=v Detached")]
    {
        let (mut net, watch) = three();
        net.call(1, |node, now| node.farewell(now, how));
        net.run(secs(3));
        assert_eq!(drain_events(&mut net, 0, watch), [reason]);
        assert_eq!([0, 2].map(|i| counts(&net, i)), [(0, 0); 2]);
        assert_eq!(net.node(0).known_networks(), [(name("net"), 2)]);
    }
}

#[test]
fn rows_of_a_failed_node_are_purged_after_the_timeout_and_restored_on_return() {
    let mut net = Net::with(3, |config| config.purge_failed_after = secs(60));
    net.attach_all();
    put(&mut net, 1, "k", "v");
    net.run(secs(3));
    let watch = watch(&mut net, 0, visible());
    drain_events(&mut net, 0, watch);
    fail(&mut net, 1);
    assert_eq!(drain_events(&mut net, 0, watch), ["-k=v OwnerFailed"]);
    net.run(secs(40));
    assert_eq!(counts(&net, 0), (1, 0), "not before its time");
    net.run(secs(60));
    assert_eq!(counts(&net, 0), (0, 0));
    assert_eq!(net.node(0).known_networks(), [(name("net"), 2)]);
    assert!(net.node(0).members.presences().get(net.id(1)).is_none());
    assert!(drain_events(&mut net, 0, watch).is_empty(), "told when it failed");
    heal(&mut net);
    net.until(secs(5), |net| (0..3).all(|i| shown(net, i) == ["k=v"]));
    assert_eq!(drain_events(&mut net, 0, watch), ["+k=v"]);
}

#[test]
fn rows_return_after_a_partition_heals_regardless_of_which_nodes_had_purged_them() {
    const NODES: usize = 4;
    for purging in 1..1 << NODES {
        let mut net = Net::new(NODES);
        net.attach_all();
        (0..NODES).for_each(|i| put(&mut net, i, &format!("k{i}"), "v"));
        net.run(secs(3));
        for i in (0..NODES).filter(|i| purging >> i & 1 == 1) {
            net.hosts[i].node.as_mut().unwrap().env.config.purge_failed_after = secs(60);
        }
        fail(&mut net, 1);
        net.run(secs(100));
        heal(&mut net);
        net.run(secs(10));
        for i in 0..NODES {
            assert_eq!(shown(&net, i), ["k0=v", "k1=v", "k2=v", "k3=v"], "{purging:04b} purged");
        }
    }
}

#[test]
fn a_late_joiner_stores_the_rows_of_failed_owners_but_shows_only_those_of_live_owners() {
    let mut net = Net::new(4);
    (0..3).for_each(|i| attach(&mut net, i, "net"));
    put(&mut net, 1, "failed", "v");
    put(&mut net, 2, "living", "v");
    net.until(secs(3), |net| (0..3).all(|i| shown(net, i).len() == 2));
    fail(&mut net, 1);
    let watch = watch(&mut net, 0, visible());
    assert_eq!(drain_events(&mut net, 0, watch), ["+living=v", "."]);
    attach(&mut net, 3, "net");
    net.until(secs(3), |net| net.node(3).is_synced(&name("net")));
    assert_eq!(shown(&net, 3), ["living=v"]);
    let mut all = rows(&net, 3, &remembered());
    all.sort();
    let expected = [("failed=v", OwnerState::Failed), ("living=v", OwnerState::Alive)];
    assert_eq!(all, expected.map(|(row, state)| (row.to_string(), state)));
    heal(&mut net);
    net.until(secs(3), |net| shown(net, 3).len() == 2);
    assert_eq!(drain_events(&mut net, 0, watch), ["+failed=v"]);
}

#[test]
fn other_nodes_can_reuse_the_key_of_a_failed_owners_row_but_cannot_modify_that_row() {
    let (mut net, _) = three();
    put(&mut net, 1, "other", "v");
    net.until(secs(1), |net| shown(net, 0).len() == 2);
    fail(&mut net, 1);
    let update = net.write(0, Lifetime::Owner, "other", Operation::Update, b"mine");
    assert_eq!(update, Err(WriteError::NotFound));
    assert_eq!(delete(&mut net, 0, Lifetime::Owner, "other"), Err(WriteError::NotFound));
    net.write(0, Lifetime::Owner, "k", Operation::Create, b"mine").unwrap();
    assert_eq!(shown(&net, 0), ["k=mine"]);
    heal(&mut net);
    net.run(secs(3));
    for index in 0..3 {
        let mut shown = shown(&net, index);
        shown.sort();
        assert_eq!(shown, ["k=mine", "k=v", "other=v"], "each owner has its own");
    }
}

#[test]
fn seed_nodes_reconnect_after_a_restart_without_joining_again() {
    let mut net = Net::new(5);
    net.attach_all();
    for index in 3..5 {
        put(&mut net, index, &index.to_string(), "v");
    }
    net.run(secs(2));
    (0..3).for_each(|i| net.hosts[i].node = None);
    let cluster = name(CLUSTER_NETWORK);
    net.until(secs(30), |net| (3..5).all(|i| net.node(i).peers(&cluster).len() == 2));
    net.run(secs(120));
    (0..3).for_each(|i| net.start(i));
    net.until(secs(2), |net| {
        (0..5).all(|i| net.node(i).peers(&cluster).len() == 5 && shown(net, i) == ["3=v", "4=v"])
    });
}

#[test]
fn a_node_that_takes_a_dead_nodes_address_displaces_no_live_node() {
    let mut net = Net::new(4);
    net.attach_all();
    for index in 0..4 {
        put(&mut net, index, &index.to_string(), "v");
    }
    net.run(secs(2));
    let watch = watch(&mut net, 0, visible());
    drain_events(&mut net, 0, watch);
    // Node 1 dies, and node 2 restarts at node 1's address before any node has noticed.
    net.hosts[1].node = None;
    net.hosts[2].node = None;
    net.hosts[2].addr = net.hosts[1].addr;
    net.hosts[1].addr = core::net::SocketAddr::from(([10, 9, 9, 9], 7946));
    net.run(Duration::from_millis(1100));
    net.start(2);
    // Wait while node 2 checks that no clone with its identity is still running at its previous address.
    net.run(secs(1));
    put(&mut net, 2, "2", "v");
    net.call(2, |node, now| node.mark_complete(now, &name("net"))).unwrap();
    let (dead, moved) = (net.id(1), net.id(2));
    let living = ["0=v", "2=v", "3=v"].map(String::from);
    net.until(secs(20), |net| {
        [0, 2, 3].iter().all(|i| {
            let presences = net.node(*i).members.presences();
            let mut shown = shown(net, *i);
            shown.sort();
            presences.state(dead) == MemberState::Failed
                && presences.state(moved) == MemberState::Alive
                && shown == living
        })
    });
    net.run(secs(60));
    assert_eq!(drain_events(&mut net, 0, watch), ["-1=v OwnerFailed"]);
    assert_eq!(net.node(0).peers(&name("net")).len(), 3);
}

#[test]
fn both_sides_sync_as_soon_as_a_partition_heals() {
    let mut net = Net::new(6);
    net.attach_all();
    let across = (0..3).flat_map(|one| (3..6).flat_map(move |other| [(one, other), (other, one)]));
    net.cut.extend(across);
    net.run(secs(10));
    put(&mut net, 1, "left", "1");
    put(&mut net, 4, "right", "2");
    // Wait until the comparison interval has backed off to sixteen seconds, so that a periodic comparison can't explain
    // a quick sync.
    net.run(secs(60));
    heal(&mut net);
    net.until(Duration::from_millis(600), |net| {
        (0..6).all(|i| shown(net, i) == ["left=1", "right=2"])
    });
}
