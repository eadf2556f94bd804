//! Basic tests of the replication protocol, with a few nodes in virtual time. The simulator covers larger scenarios.

mod absences;
mod budget;
mod bulk;
mod busy;
mod clocks;
mod cold_starts;
mod components;
mod deletions;
mod diff;
mod evictions;
mod forged;
mod growth;
mod hosts;
mod internals;
mod laws;
mod learn;
mod leaves;
mod migration;
mod net;
mod parity;
mod requests;
mod restarts;
mod signatures;
mod stragglers;
mod versions;

use alloc::{
    collections::{BTreeMap, BTreeSet},
    string::ToString,
    sync::Arc,
    vec::Vec,
};
use core::time::Duration;

use chacha20::ChaCha8Rng;
use netdb_gossip_core::{
    gossip::Member,
    identity::{ClusterId, Generation, Identity, PublicIdentity},
    keyring::Key,
    packet::DropReason,
};
use rand::SeedableRng;

use self::net::{DELAY, NEXT_VERSION, Net, ORIGINS, Origin, name};
use super::{disk::Disk, *};
use crate::{
    config::Config,
    entry::{Dot, Entry, Lifetime, Writer},
    records::{self, KeyRecord, KeyStage},
    sync,
    view::{DeleteReason, EventKind, Filter},
    wire::{Gone, Part, PartContent, Unpacked},
};

#[test]
fn a_write_reaches_all_nodes_in_two_hops() {
    let mut net = Net::new(10);
    net.attach_all();
    net.run(Duration::from_secs(3));
    net.write(3, Lifetime::Owner, "k", Operation::Create, b"v").unwrap();
    let took = net.until(Duration::from_secs(1), |net| (0..10).all(|i| net.values(i).len() == 1));
    assert_eq!(took, DELAY * 2);
    assert_eq!(
        net.write(3, Lifetime::Owner, "k", Operation::Create, b"v"),
        Err(WriteError::Exists)
    );
    assert_eq!(
        net.write(4, Lifetime::Owner, "k", Operation::Update, b"v"),
        Err(WriteError::NotFound)
    );
    net.write(3, Lifetime::Owner, "k", Operation::Delete, b"").unwrap();
    net.until(Duration::from_secs(1), |net| (0..10).all(|i| net.values(i).is_empty()));
    net.run(Duration::from_secs(3));
    assert!(net.agree());
}

#[test]
fn a_late_joiner_receives_the_rows_in_chunks() {
    let mut net = Net::new(3);
    for index in 0..2 {
        net.call(index, |node, now| node.attach(now, &name("net"))).unwrap();
    }
    net.run(Duration::from_secs(1));
    for n in 0..3000 {
        net.write(0, Lifetime::Owner, &n.to_string(), Operation::Create, &[1; 100]).unwrap();
    }
    net.until(Duration::from_secs(5), |net| net.values(1).len() == 3000);
    net.call(2, |node, now| node.attach(now, &name("net"))).unwrap();
    assert!(!net.node(2).is_synced(&name("net")));
    let took = net.until(Duration::from_secs(5), |net| net.node(2).is_synced(&name("net")));
    assert_eq!(net.values(2).len(), 3000);
    assert!(took < Duration::from_millis(100), "{took:?}");
    let served: u64 = (0..2).map(|i| net.node(i).stats().chunks_served).sum();
    assert!(served >= 3, "several bounded chunks, not one: {served}");
}

#[test]
fn a_late_joiner_asks_another_peer_if_its_peer_dies_during_the_copy() {
    let mut net = Net::new(3);
    for index in 0..2 {
        net.call(index, |node, now| node.attach(now, &name("net"))).unwrap();
    }
    net.run(Duration::from_secs(1));
    for n in 0..3000 {
        net.write(0, Lifetime::Cluster, &n.to_string(), Operation::Create, &[1; 100]).unwrap();
    }
    // The overwritten row leaves a gap in the first chunk.
    net.write(0, Lifetime::Cluster, "5", Operation::Update, b"v").unwrap();
    net.run(Duration::from_secs(5));
    let served = |net: &Net, index| net.node(index).stats().chunks_served;
    let before = served(&net, 0);
    net.call(2, |node, now| node.attach(now, &name("net"))).unwrap();
    net.until(Duration::from_secs(5), |net| !net.values(2).is_empty());
    let peer = usize::from(served(&net, 0) == before);
    net.hosts[peer].node = None;
    // There is time for one pull to time out, but not for two.
    let took = net.until(Duration::from_secs(9), |net| net.values(2).len() == 3000);
    assert!(took > Duration::from_secs(1), "the copy was not interrupted");
}

#[test]
fn a_node_that_attaches_gets_a_limited_number_of_recent_writes_without_a_comparison() {
    let mut net = Net::new(2);
    net.call(0, |node, now| node.attach(now, &name("net"))).unwrap();
    net.run(Duration::from_secs(3));
    net.write(0, Lifetime::Cluster, "old", Operation::Create, b"v").unwrap();
    net.run(Duration::from_secs(3));
    for n in 0..=outbox::MAX_RECENT_WRITES {
        net.write(0, Lifetime::Owner, &n.to_string(), Operation::Create, &[1; 100]).unwrap();
    }
    // The response to a pull is too large for a packet.
    net.no_streams.extend([0, 1]);
    net.call(1, |node, now| node.attach(now, &name("net"))).unwrap();
    net.run(DELAY * 10);
    assert_eq!(net.values(1).len() as u64, outbox::MAX_RECENT_WRITES);
}

#[test]
fn a_write_still_replicates_after_all_packets_that_carried_it_were_lost() {
    let mut net = Net::new(5);
    net.attach_all();
    net.run(Duration::from_secs(3));
    let others = [0, 1, 3, 4];
    net.cut.extend(others.map(|i| (2, i)));
    net.write(2, Lifetime::Cluster, "k", Operation::Create, b"v").unwrap();
    net.run(Duration::from_millis(200));
    net.cut.clear();
    let took = net.until(Duration::from_secs(5), |net| (0..5).all(|i| net.values(i).len() == 1));
    assert!(took < Duration::from_secs(3), "{took:?}");
}

#[test]
fn pushes_are_routed_around_dead_relay_nodes() {
    let mut net = Net::new(30);
    net.attach_all();
    net.run(Duration::from_secs(3));
    for dead in [3, 9, 17, 25, 28] {
        net.hosts[dead].node = None;
    }
    net.write(0, Lifetime::Owner, "k", Operation::Create, b"v").unwrap();
    let alive = |net: &Net| {
        (0..30).filter(|i| net.hosts[*i].node.is_some()).all(|i| net.values(i).len() == 1)
    };
    let took = net.until(Duration::from_secs(2), alive);
    assert!(took < Duration::from_millis(100), "{took:?}");
}

#[test]
fn pushes_are_routed_around_a_one_way_link_failure() {
    let mut net = Net::new(12);
    net.attach_all();
    net.run(Duration::from_secs(3));
    for other in 1..12 {
        net.cut.insert((0, other));
        net.write(0, Lifetime::Owner, &other.to_string(), Operation::Create, b"v").unwrap();
        let seen = |net: &Net| (0..12).all(|i| net.values(i).len() == other);
        let took = net.until(Duration::from_secs(5), seen);
        assert!(took < Duration::from_millis(100), "{took:?} without the channel to {other}");
        net.cut.clear();
        net.run(Duration::from_millis(500));
    }
}

#[test]
fn owner_rows_are_hidden_on_failure_and_restored_on_return() {
    let mut net = Net::new(4);
    net.attach_all();
    net.write(1, Lifetime::Owner, "owned", Operation::Create, b"1").unwrap();
    net.write(1, Lifetime::Cluster, "shared", Operation::Create, b"2").unwrap();
    net.until(Duration::from_secs(1), |net| net.values(0).len() == 2);
    let watch = net.call(0, |node, now| {
        node.watch(now, Filter { network: Some(name("net")), ..Filter::default() })
    });
    assert_eq!(net.poll(0, watch).len(), 3, "two rows and the end of the snapshot");
    let others = [0, 2, 3];
    for i in others {
        net.cut.extend([(1, i), (i, 1)]);
    }
    net.until(Duration::from_secs(10), |net| net.values(0).len() == 1);
    let events = net.poll(0, watch);
    assert!(matches!(
        events[..],
        [Event { kind: EventKind::Deleted { reason: DeleteReason::OwnerFailed, .. }, .. }]
    ));
    let failed = Filter { include_failed: true, network: Some(name("net")), ..Filter::default() };
    assert_eq!(net.node(0).rows(&failed).len(), 2);
    net.cut.clear();
    net.until(Duration::from_secs(10), |net| (0..4).all(|i| net.values(i).len() == 2));
    let events = net.poll(0, watch);
    assert!(matches!(events[..], [Event { kind: EventKind::Created { .. }, .. }]), "{events:?}");
}

#[test]
fn rows_republished_unchanged_after_a_restart_emit_no_events() {
    let mut net = Net::new(4);
    net.attach_all();
    for n in 0..40 {
        net.write(1, Lifetime::Owner, &n.to_string(), Operation::Create, b"1").unwrap();
    }
    net.until(Duration::from_secs(1), |net| (0..4).all(|i| net.values(i).len() == 40));
    let watch = net.call(0, |node, now| {
        node.watch(now, Filter { network: Some(name("net")), ..Filter::default() })
    });
    net.poll(0, watch);
    net.call(1, |node, now| node.farewell(now, Farewell::Restarting));
    net.run(Duration::from_millis(50));
    net.hosts[1].node = None;
    net.run(Duration::from_secs(8));
    let state = net.node(0).members().iter().find(|m| m.name == Some(name("n1"))).unwrap().state;
    assert_eq!(state, MemberState::Restarting);
    net.start(1);
    net.run(Duration::from_secs(1));
    for n in 0..39 {
        net.write(1, Lifetime::Owner, &n.to_string(), Operation::Create, b"1").unwrap();
    }
    net.run(Duration::from_secs(1));
    assert!(net.poll(0, watch).is_empty());
    net.call(1, |node, now| node.mark_complete(now, &name("net"))).unwrap();
    net.until(Duration::from_secs(3), |net| (0..4).all(|i| net.values(i).len() == 39));
    let events = net.poll(0, watch);
    assert!(matches!(
        events[..],
        [Event { kind: EventKind::Deleted { reason: DeleteReason::Deleted, .. }, .. }]
    ));
    net.run(Duration::from_secs(3));
    assert!(net.agree());
}

#[test]
fn a_node_that_crashes_right_after_its_first_peer_joins_waits_for_that_peer_to_sync() {
    let mut net = Net::with(1, |_| {});
    net.add(1);
    net.until(Duration::from_secs(1), |net| net.node(0).peers(&name(CLUSTER_NETWORK)).len() == 2);
    net.run(Duration::from_millis(10));
    net.hosts[0].node = None;
    net.cut.extend([(0, 1), (1, 0)]);
    net.start(0);
    net.run(Duration::from_millis(500));
    assert!(!net.node(0).is_synced(&name(CLUSTER_NETWORK)), "its peer may know more");
    net.cut.clear();
    net.until(Duration::from_secs(10), |net| net.node(0).is_synced(&name(CLUSTER_NETWORK)));
    assert_eq!(net.node(0).peers(&name(CLUSTER_NETWORK)).len(), 2);
}

#[test]
fn a_node_that_crashes_right_after_a_join_still_knows_all_members() {
    let mut net = Net::new(2);
    net.run(Duration::from_secs(5));
    net.add(2);
    net.until(Duration::from_secs(1), |net| net.node(0).peers(&name(CLUSTER_NETWORK)).len() == 3);
    net.run(Duration::from_millis(10));
    net.hosts.iter_mut().for_each(|host| host.node = None);
    net.start(0);
    assert_eq!(net.node(0).states().count(), 3);
}

#[test]
fn a_node_whose_peers_all_left_is_synced_and_not_isolated() {
    let cluster = name(CLUSTER_NETWORK);
    // Test two delays between the peers' departure and the node's restart: one after and one before the node has saved
    // its updated peer list.
    for after in [Duration::from_secs(3), Duration::from_millis(100)] {
        let mut net = Net::new(3);
        net.run(Duration::from_secs(3));
        for leaves in [1, 2] {
            net.call(leaves, |node, now| node.farewell(now, Farewell::Leaving));
            net.run(after);
            net.hosts[leaves].node = None;
        }
        assert!(!net.node(0).is_isolated());
        net.hosts[0].node = None;
        net.start(0);
        net.run(Duration::from_secs(1));
        let info = net.node(0).network(&cluster).unwrap();
        assert!(info.synced && !info.alone && !net.node(0).is_isolated(), "{info:?}");
        assert_eq!(net.node(0).members().len(), 1);
    }
}

#[test]
fn an_isolated_node_counts_as_synced_until_it_meets_a_peer_it_has_not_compared_with() {
    let cluster = name(CLUSTER_NETWORK);
    for together in [1, 2] {
        let mut net = Net::new(5);
        net.run(Duration::from_secs(3));
        for away in 0..together {
            net.hosts[away].node = None;
            for other in together..5 {
                net.cut.extend([(away, other), (other, away)]);
            }
        }
        net.run(Duration::from_secs(10));
        (0..together).for_each(|away| net.start(away));
        let info = |net: &Net| net.node(0).network(&cluster).unwrap();
        net.until(Duration::from_secs(30), |net| info(net).synced);
        assert!(info(&net).alone, "others may know more");
        net.cut.clear();
        net.until(Duration::from_secs(30), |net| info(net).peers >= together);
        assert!(!info(&net).synced, "it has not compared with them");
        net.until(Duration::from_secs(5), |net| info(net).synced);
        assert!(!info(&net).alone);
    }
}

#[test]
fn keys_rotate_and_a_partitioned_node_catches_up() {
    let mut net = Net::with(5, |config| config.key_retire_after = Duration::from_secs(1));
    let first = net.node(0).gossip().keyring().primary().id();
    let asleep = 4;
    for i in 0..4 {
        net.cut.extend([(asleep, i), (i, asleep)]);
    }
    net.until(Duration::from_secs(10), |net| net.node(0).peers(&name(CLUSTER_NETWORK)).len() == 4);
    for turn in 0..2 {
        net.call(turn, Node::rotate).unwrap();
        net.run(Duration::from_millis(1));
        assert_eq!(net.call(turn, Node::rotate), Err(RotateError::UnderWay));
        net.until(Duration::from_secs(20), |net| {
            (0..4).all(|i| net.node(i).keys().rotation == RotationStep::Idle)
        });
    }
    assert!((0..4).all(|i| net.node(i).gossip().keyring().get(first).is_none()));
    net.cut.clear();
    let took = net.until(Duration::from_secs(10), |net| {
        (0..5).all(|i| net.node(i).peers(&name(CLUSTER_NETWORK)).len() == 5)
    });
    assert!(took < Duration::from_secs(4), "{took:?}");
}

#[test]
fn a_key_record_with_an_inflated_epoch_causes_exactly_one_rotation() {
    let mut net = Net::with(3, |config| config.key_retire_after = Duration::from_secs(1));
    let id = net.node(0).gossip().keyring().primary().id();
    let record = KeyRecord { epoch: 242, stage: KeyStage::RemoveOlder, made_at: 1 };
    net.call(1, |node, now| {
        node.write_record(now, records::KEYS, &id.0, Some(records::encode(&record)));
    });
    net.run(Duration::from_mins(2));
    for i in 0..3 {
        let keyring = net.node(i).gossip().keyring();
        assert_eq!(keyring.iter().map(Key::epoch).collect::<Vec<_>>(), [243], "n{i}");
    }
}

#[test]
fn a_node_that_is_not_admitted_to_the_cluster_starts_no_key_rotation() {
    let mut net = Net::new(2);
    let id = net.node(0).gossip().keyring().primary().id();
    // This is the highest epoch accepted in a key record. A node accepts a higher epoch only if it holds that key.
    let epoch = 1 + (1 << 20);
    let record = KeyRecord { epoch, stage: KeyStage::RemoveOlder, made_at: 1 };
    for index in 0..2 {
        net.call(index, Node::end_own_admission);
    }
    net.call(1, |node, now| {
        node.write_record(now, records::KEYS, &id.0, Some(records::encode(&record)));
    });
    net.run(Duration::from_mins(2));
    for i in 0..2 {
        assert_eq!(net.call(i, Node::rotate), Err(RotateError::NotAdmitted), "n{i}");
        assert_eq!(net.node(i).gossip().keyring().primary().id(), id, "n{i}");
    }
}

#[test]
fn the_rows_of_a_leaving_node_are_removed_immediately() {
    let mut net = Net::new(4);
    net.attach_all();
    net.write(2, Lifetime::Owner, "k", Operation::Create, b"1").unwrap();
    net.until(Duration::from_secs(1), |net| net.values(0).len() == 1);
    net.call(2, |node, now| node.farewell(now, Farewell::Leaving));
    let took = net
        .until(Duration::from_secs(1), |net| [0, 1, 3].iter().all(|i| net.values(*i).is_empty()));
    assert!(took < Duration::from_millis(100), "{took:?}");
    net.run(Duration::from_secs(1));
    assert!(net.hosts[2].node.as_ref().unwrap().is_drained());
    let public = net.hosts[2].identity.public();
    assert!(!net.node(0).is_admitted(&public));
    let members = net.node(0).members();
    assert_eq!(
        members.iter().find(|m| m.member.id == public.node_id()).unwrap().state,
        MemberState::Left
    );
}

#[test]
fn a_stopping_node_does_not_wait_for_acks_from_a_peer_that_has_already_stopped() {
    let cases = [(Some(Farewell::Restarting), 50), (Some(Farewell::ShuttingDown), 50), (None, 550)];
    for (how, limit_ms) in cases {
        let mut net = Net::new(3);
        net.attach_all();
        if let Some(how) = how {
            net.call(2, |node, now| node.farewell(now, how));
            let id = net.id(2);
            net.until(Duration::from_secs(1), |net| {
                net.node(0).members.presences().state(id) != MemberState::Alive
            });
        }
        net.hosts[2].node = None;
        net.call(0, |node, now| node.farewell(now, Farewell::ShuttingDown));
        let took = net.until(Duration::from_secs(5), |net| net.node(0).is_drained());
        assert!(took < Duration::from_millis(limit_ms), "{how:?}: {took:?}");
    }
}

#[test]
fn detaching_drops_rows_and_reattaching_fetches_them() {
    let mut net = Net::new(3);
    net.attach_all();
    net.write(0, Lifetime::Owner, "a", Operation::Create, b"1").unwrap();
    net.write(0, Lifetime::Cluster, "shared", Operation::Create, b"1").unwrap();
    net.write(1, Lifetime::Owner, "b", Operation::Create, b"1").unwrap();
    net.until(Duration::from_secs(1), |net| (0..3).all(|i| net.values(i).len() == 3));
    net.call(0, |node, now| node.detach(now, &name("net"))).unwrap();
    assert!(net.values(0).is_empty());
    net.until(Duration::from_secs(1), |net| (1..3).all(|i| net.values(i).len() == 2));
    net.call(0, |node, now| node.attach(now, &name("net"))).unwrap();
    net.write(0, Lifetime::Owner, "c", Operation::Create, b"1").unwrap();
    net.until(Duration::from_secs(5), |net| (0..3).all(|i| net.values(i).len() == 3));
    let compares = |net: &Net| (0..3).map(|i| net.node(i).stats().compares).sum::<u64>();
    let before = compares(&net);
    net.run(Duration::from_secs(20));
    let count = compares(&net) - before;
    assert!(count < 60, "what it wrote before it left is settled: {count} comparisons");
    assert!(net.agree());
}

#[test]
fn writes_right_after_a_restart_reach_all_nodes_immediately() {
    let mut net = Net::new(5);
    net.attach_all();
    net.run(Duration::from_secs(3));
    net.hosts[1].node = None;
    net.run(Duration::from_secs(1));
    net.start(1);
    for n in 0..40 {
        net.write(1, Lifetime::Owner, &n.to_string(), Operation::Create, b"1").unwrap();
    }
    let seen = |net: &Net| (0..5).all(|i| net.values(i).len() == 40);
    let took = net.until(Duration::from_secs(5), seen);
    assert!(took < Duration::from_millis(50), "{took:?}");
}

#[test]
fn a_delete_in_flight_during_a_comparison_still_leaves_a_tombstone() {
    let mut net = Net::new(2);
    net.attach_all();
    net.write(0, Lifetime::Cluster, "k", Operation::Create, b"1").unwrap();
    net.run(Duration::from_secs(3));
    net.cut.insert((0, 1));
    net.write(0, Lifetime::Cluster, "k", Operation::Delete, b"").unwrap();
    net.cut.clear();
    let network = name("net");
    let theirs = sync::held_items(&net.node(1).store.get(&network).unwrap().replica);
    let part = Part { from: 0, through: u64::MAX, content: PartContent::Items(theirs) };
    let peer = net.id(1);
    net.call(0, |node, now| node.handle_held(now, peer, &network, [part].into()));
    net.until(Duration::from_secs(1), |net| net.values(1).is_empty());
    // The delete must arrive as a tombstone. Dropping the row on a peer's report would leave nothing to win over older
    // writes.
    assert_eq!(net.node(1).stats().rows_gone, 0);
    assert_eq!(net.node(1).networks()[1].tombstones, 1);
}

/// The response to a comparison may arrive seconds late, and report a write as replaced before its replacement has
/// arrived.
#[test]
fn a_superseded_row_is_kept_until_its_replacement_arrives() {
    let mut net = Net::new(2);
    net.attach_all();
    let receipt = net.write(0, Lifetime::Cluster, "k", Operation::Create, b"1").unwrap();
    net.run(Duration::from_secs(3));
    let (network, dot) = (name("net"), receipt.version());
    let replacement = Dot { sequence: dot.sequence + 1, ..dot };
    let from = net.id(0);
    for (by, rows) in [(Some(replacement), 1), (Some(dot), 0)] {
        net.call(1, |node, now| node.handle_gone(now, from, &network, &[Gone { dot, by }]));
        assert_eq!(net.values(1).len(), rows);
    }
}

#[test]
fn a_delete_replicates_even_if_earlier_writes_of_its_writer_were_lost_permanently() {
    let mut net = Net::new(2);
    net.attach_all();
    net.write(0, Lifetime::Cluster, "k", Operation::Create, b"1").unwrap();
    net.run(Duration::from_secs(3));
    let peer = net.id(1);
    net.call(0, |node, now| {
        let network = node.store.get(&name("net")).unwrap();
        let (network, replica) = (Arc::clone(&network.name), &network.replica);
        let standing = replica.rows_from(core::ops::Bound::Unbounded).next().unwrap();
        // Inject a delete with sequence number 5, from a writer whose first four writes were lost permanently.
        let writer = Writer { generation: Generation(1), ..standing.dot.writer };
        let dot = Dot { writer, sequence: 5 };
        let entry = Arc::new(Entry::new(standing.row.clone(), dot, standing.at + 1, None));
        node.sign_for(&network, &entry);
        let row = Unpacked { entry, age: Duration::ZERO };
        node.handle_rows(now, peer, &network, [row].into());
    });
    assert!(net.values(0).is_empty());
    net.until(Duration::from_secs(10), |net| net.values(1).is_empty());
    net.run(Duration::from_secs(3));
    assert!(net.agree());
}

#[test]
fn a_node_that_detached_from_a_network_still_relays_its_writes_to_other_nodes() {
    let mut net = Net::new(12);
    net.attach_all();
    net.run(Duration::from_secs(3));
    for leaving in 1..9 {
        net.call(leaving, |node, now| node.detach(now, &name("net"))).unwrap();
    }
    net.write(0, Lifetime::Cluster, "k", Operation::Create, b"1").unwrap();
    let left = [0, 9, 10, 11];
    let took =
        net.until(Duration::from_secs(5), |net| left.iter().all(|i| net.values(*i).len() == 1));
    assert!(took < Duration::from_millis(20), "{took:?}");
}

#[test]
fn a_write_acknowledged_just_before_a_detach_is_not_lost() {
    let mut net = Net::new(3);
    net.attach_all();
    net.run(Duration::from_secs(3));
    net.call(1, |node, now| {
        let write = |key: &str| Write {
            network: name("net"),
            table: name("t"),
            lifetime: Lifetime::Cluster,
            key: key.into(),
            operation: Operation::Create,
            value: (*b"1").into(),
        };
        // The node detaches while its second write is still queued, waiting to be batched into a packet with later
        // writes.
        node.write(now, &write("a")).unwrap();
        node.flush_outbox(now);
        node.write(now, &write("b")).unwrap();
        node.detach(now, &name("net")).unwrap();
    });
    net.until(Duration::from_secs(1), |net| net.values(0).len() == 2 && net.values(2).len() == 2);
}

#[test]
fn nodes_can_join_a_cluster_whose_founder_has_a_clock_that_is_ahead() {
    let mut net = Net::new(1);
    net.hosts[0].skew = 1_200_000_000;
    (1..4).for_each(|index| net.add(index));
    net.run(Duration::from_secs(2));
    let last = net.hosts[3].identity.public();
    assert!((0..4).all(|i| net.node(i).is_admitted(&last)));
    assert!((0..4).all(|i| net.node(i).networks()[0].aside == 0));
}

#[test]
fn future_dated_writes_that_overflow_the_quarantine_are_not_refetched_constantly() {
    let mut net = Net::new(2);
    net.attach_all();
    net.run(Duration::from_secs(3));
    let at = (net.now().wall + crate::clock::STAMP_HORIZON + Duration::from_mins(2)).0;
    let dot = Dot { writer: Writer::first_of(net.id(0), Lifetime::Cluster), sequence: 1 };
    let forged = (0..200_u8).map(|n| {
        let row = crate::entry::RowKey::shared("t", &[n]);
        Arc::new(Entry::new(row, dot, at, Some([1].into())))
    });
    net.call(0, |node, now| node.write_again(now, &name("net"), forged.collect()));
    net.run(Duration::from_secs(1));
    let served = |net: &Net| net.node(0).stats().chunks_served;
    assert!(net.node(1).networks()[1].aside >= 64);
    let before = served(&net);
    net.run(Duration::from_secs(20));
    assert!(served(&net) - before <= 2, "{} chunks", served(&net) - before);
    net.run(Duration::from_mins(3));
    assert_eq!(net.values(1).len(), 200);
    assert!(net.agree());
}

#[test]
fn rows_from_before_a_detach_do_not_reappear_after_reattaching() {
    let mut net = Net::new(2);
    net.attach_all();
    net.write(1, Lifetime::Owner, "old", Operation::Create, b"1").unwrap();
    net.run(Duration::from_secs(3));
    let filter = Filter { network: Some(name("net")), ..Filter::default() };
    let watch = net.call(0, |node, now| node.watch(now, filter));
    let old = net.owned(0, 1);
    net.call(1, |node, now| node.detach(now, &name("net"))).unwrap();
    net.until(Duration::from_secs(1), |net| net.values(0).is_empty());
    net.poll(0, watch);
    // Simulate a third node that has missed the detach and sends the old row, both before and after the owner
    // reattaches.
    net.tell(0, &old);
    net.call(1, |node, now| node.attach(now, &name("net"))).unwrap();
    net.write(1, Lifetime::Owner, "new", Operation::Create, b"1").unwrap();
    net.run(Duration::from_secs(3));
    net.tell(0, &old);
    assert!(net.agree());
    let told: Vec<_> = net.poll(0, watch).into_iter().map(|event| event.kind).collect();
    assert!(
        matches!(&told[..], [EventKind::Created { new }] if &*new.row.key == b"new"),
        "{told:?}"
    );
}

#[test]
fn rows_from_before_their_owners_restart_do_not_reappear_when_a_peer_restarts_too() {
    let mut net = Net::new(3);
    net.attach_all();
    net.write(1, Lifetime::Owner, "old", Operation::Create, b"1").unwrap();
    net.run(Duration::from_secs(3));
    let old = net.owned(0, 1);
    net.start(1);
    net.run(Duration::from_secs(1));
    assert_eq!(net.values(0).len(), 1, "its set is not whole yet");
    // Node 1 never marks its republished rows as complete. After the timeout, node 0 restarts and loses its in-memory
    // state.
    net.run(net.config.replace_after);
    assert!(net.values(0).is_empty());
    net.start(0);
    net.run(Duration::from_secs(1));
    let filter = Filter { network: Some(name("net")), ..Filter::default() };
    let watch = net.call(0, |node, now| node.watch(now, filter));
    net.poll(0, watch);
    // Simulate a third node that missed the restart and still sends the old row.
    net.tell(0, &old);
    assert!(net.poll(0, watch).is_empty());
}

#[test]
fn old_rows_of_a_node_that_fails_during_its_restart_are_kept_until_it_returns() {
    let mut net = Net::new(3);
    net.attach_all();
    net.write(1, Lifetime::Owner, "old", Operation::Create, b"1").unwrap();
    net.run(Duration::from_secs(3));
    net.start(1);
    net.run(Duration::from_secs(1));
    net.cut.extend([(0, 1), (1, 0), (2, 1), (1, 2)]);
    let failed =
        |net: &Net| net.node(0).members.presences().state(net.id(1)) == MemberState::Failed;
    net.until(Duration::from_secs(8), failed);
    net.run(net.config.replace_after);
    assert!(failed(&net) && net.values(0).is_empty());
    assert_eq!(net.owned(0, 1).len(), 1, "it may say the same again when it is back");
    net.cut.clear();
    net.until(Duration::from_secs(60), |net| net.owned(0, 1).is_empty() && net.agree());
}

#[test]
fn rows_from_before_a_shutdown_do_not_reappear_after_the_restart() {
    let mut net = Net::new(2);
    net.attach_all();
    net.write(1, Lifetime::Owner, "old", Operation::Create, b"1").unwrap();
    net.run(Duration::from_secs(1));
    let filter = Filter { network: Some(name("net")), ..Filter::default() };
    let watch = net.call(0, |node, now| node.watch(now, filter));
    let old = net.owned(0, 1);
    net.call(1, |node, now| node.farewell(now, Farewell::ShuttingDown));
    net.until(Duration::from_secs(1), |net| net.values(0).is_empty());
    net.start(1);
    net.run(Duration::from_secs(1));
    net.poll(0, watch);
    // A third node that was cut off during the shutdown sends the row.
    net.tell(0, &old);
    assert!(net.poll(0, watch).is_empty());
    net.write(1, Lifetime::Owner, "new", Operation::Create, b"1").unwrap();
    net.run(Duration::from_secs(1));
    assert_eq!(net.values(0).len(), 1);
}

#[test]
fn a_node_syncs_with_a_peer_that_still_tracks_a_writer_the_node_has_retired() {
    let mut net = Net::new(2);
    net.attach_all();
    net.write(1, Lifetime::Cluster, "k", Operation::Create, b"v").unwrap();
    net.write(1, Lifetime::Cluster, "k", Operation::Delete, b"").unwrap();
    net.run(Duration::from_secs(3));
    net.start(1);
    net.write(1, Lifetime::Owner, "live", Operation::Create, b"v").unwrap();
    net.run(Duration::from_secs(3));
    let network = Arc::new(name("net"));
    net.call(0, |node, now| {
        let far = Time(now.mono.0 + 100_000_000_000);
        node.store.get_mut(&network).unwrap().replica.purge(far);
        node.retire_writers(&network);
        node.store.get_mut(&network).unwrap().update_sync(store::SyncState::Behind);
    });
    let counted = [0, 1].map(|i| net.node(i).received(&network).len());
    assert!(counted[0] < counted[1], "{counted:?}");
    net.until(Duration::from_secs(5), |net| net.node(0).is_synced(&network));
}

#[test]
fn a_watch_that_includes_failed_nodes_reports_each_row_of_a_joining_node_only_once() {
    let mut net = Net::new(3);
    let filter = Filter { include_failed: true, ..Filter::default() };
    let watch = net.call(0, |node, now| node.watch(now, filter));
    net.poll(0, watch);
    net.add(3);
    net.run(Duration::from_secs(3));
    let mut seen = BTreeSet::new();
    for event in net.poll(0, watch) {
        if let EventKind::Created { new } = event.kind {
            assert!(seen.insert(new.row.clone()), "created twice: {:?}", new.row);
        }
    }
    assert!(!seen.is_empty());
}

#[test]
fn a_node_restored_from_an_old_disk_converges_to_the_newer_rows() {
    let mut net = Net::new(3);
    net.attach_all();
    net.write(1, Lifetime::Cluster, "a", Operation::Create, b"old").unwrap();
    net.run(Duration::from_secs(2));
    let old = net.hosts[1].disk.clone();
    net.write(1, Lifetime::Cluster, "a", Operation::Update, b"new").unwrap();
    net.write(1, Lifetime::Cluster, "b", Operation::Create, b"new").unwrap();
    net.until(Duration::from_secs(1), |net| net.values(0).len() == 2);
    net.hosts[1].node = None;
    net.hosts[1].disk = old;
    net.run(Duration::from_secs(1));
    net.start(1);
    net.until(Duration::from_secs(5), |net| {
        (0..3).all(|i| net.values(i).iter().all(|(_, v)| v == b"new") && net.values(i).len() == 2)
    });
}

#[test]
fn a_node_that_changes_its_generation_keeps_its_rows_in_the_cluster_network() {
    let mut net = Net::new(2);
    let old = net.hosts[1].disk.clone();
    // Quick restarts put the generation ahead of the clock, so the restored node starts with a lower one.
    for _ in 0..30 {
        net.start(1);
    }
    net.run(Duration::from_secs(2));
    net.hosts[1].disk = old;
    net.start(1);
    let write = Write {
        network: name(CLUSTER_NETWORK),
        table: name("features"),
        lifetime: Lifetime::Owner,
        key: b"self".to_vec(),
        operation: Operation::Upsert,
        value: b"policies"[..].into(),
    };
    net.call(1, |node, now| node.write(now, &write)).unwrap();
    net.run(Duration::from_secs(120));
    assert!(net.hosts[1].events.iter().any(|event| matches!(event, NodeEvent::Reborn(_))));
    let filter =
        Filter { network: Some(write.network), table: Some(write.table), ..Filter::default() };
    for index in 0..2 {
        assert_eq!(net.node(index).rows(&filter).len(), 1, "node {index}");
    }
}

#[test]
fn deletes_survive_a_partition_longer_than_their_tombstones() {
    let mut net = Net::with(4, |config| config.max_tombstones = 1);
    net.run(Duration::from_secs(3));
    net.attach_all();
    for key in ["gone", "kept", "fresh"] {
        net.write(0, Lifetime::Cluster, key, Operation::Create, b"1").unwrap();
    }
    net.until(Duration::from_secs(2), |net| (0..4).all(|i| net.values(i).len() == 3));
    for (a, b) in [(0, 2), (0, 3), (1, 2), (1, 3)] {
        net.cut.extend([(a, b), (b, a)]);
    }
    net.run(Duration::from_secs(10));
    net.write(0, Lifetime::Cluster, "gone", Operation::Delete, b"").unwrap();
    net.run(Duration::from_secs(1));
    for operation in [Operation::Create, Operation::Delete] {
        net.write(0, Lifetime::Cluster, "displaces", operation, b"").unwrap();
    }
    net.write(2, Lifetime::Cluster, "fresh", Operation::Update, b"2").unwrap();
    net.write(3, Lifetime::Cluster, "more", Operation::Create, b"3").unwrap();
    net.run(Duration::from_secs(40));
    assert_eq!(net.node(0).networks()[1].tombstones, 1, "the first deletion is forgotten by now");
    net.cut.clear();
    net.until(Duration::from_secs(30), |net| {
        let expected = [("fresh", "2"), ("kept", "1"), ("more", "3")];
        let expected: Vec<_> =
            expected.iter().map(|(k, v)| (k.as_bytes().to_vec(), v.as_bytes().to_vec())).collect();
        (0..4).all(|i| net.values(i) == expected)
    });
    net.run(Duration::from_secs(5));
    assert!(net.agree());
}
