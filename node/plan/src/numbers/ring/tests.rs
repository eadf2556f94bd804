//! Scenario tests of range allocation across several nodes. The `laws` module adds random faults, and the `components`
//! module tests the allocator's parts in isolation.

mod alone;
mod components;
mod laws;
mod net;
mod recycling;
mod restarts;

use alloc::{vec, vec::Vec};
use core::time::Duration;

use self::net::{Net, node};
use super::*;

fn space(size: u128) -> Space {
    Space::plain(size).unwrap()
}

#[test]
fn addresses_are_allocated_in_order_and_not_reused_immediately_after_release() {
    // Docker's macvlan example: 192.168.0.0/16, range 192.168.41.0/24, gateway .41.1, auxiliary .41.2.
    let base = 41 * 256;
    let reserved = [0, base, base + 1, base + 2, base + 255, 65_535];
    let macnet = Space::new(65_536, base..base + 256, reserved).unwrap();
    let mut net = Net::new(1, &macnet);
    assert_eq!(net.take(0, Requested::Any), Ok(base + 3));
    assert_eq!(net.take(0, Requested::Any), Ok(base + 4));
    net.release(0, base + 3);
    assert_eq!(net.take(0, Requested::Any), Ok(base + 5));
    net.run(Duration::from_secs(61));
    assert_eq!(net.take(0, Requested::Any), Ok(base + 3));
    // An explicit request may use the whole subnet, and ignores the quarantine.
    assert_eq!(net.take(0, Requested::Exact(7)), Ok(7));
    net.release(0, 7);
    assert_eq!(net.take(0, Requested::Exact(7)), Ok(7));
    assert_eq!(net.take(0, Requested::Exact(7)), Err(Refusal::Taken(node(0))));
    assert_eq!(net.take(0, Requested::Exact(base + 1)), Err(Refusal::Reserved));
    assert_eq!(net.take(0, Requested::Exact(65_536)), Err(Refusal::OutOfRange(65_536)));
}

#[test]
fn node_obtains_at_most_half_of_a_peers_free_addresses_in_one_round_trip() {
    let mut net = Net::new(3, &space(100));
    assert_eq!(net.take(0, Requested::Any), Ok(0));
    assert_eq!(net.take(1, Requested::Any), Ok(67), "a third of it, from the end");
    assert_eq!(net.take(2, Requested::Any), Ok(34));
    assert_eq!(net.asks, 2);
    assert_eq!(net.ring(0).rows().count(), 3);
    net.assert_converged();
    // The holder no longer allocates the promised numbers.
    for n in 1..34 {
        assert_eq!(net.take(0, Requested::Any), Ok(n));
    }
    let more = net.take(0, Requested::Any);
    assert!([Ok(51), Ok(84)].contains(&more), "half of what is left to another: {more:?}");
}

#[test]
fn nodes_that_ask_for_a_new_space_together_get_their_ranges_without_a_retry() {
    let mut net = Net::new(5, &space(1000));
    net.manual = true;
    for host in 1..5 {
        assert!(net.with(host, Ring::acquire));
    }
    net.settle();
    assert_eq!((net.ring(0).usage().holders.len(), net.asks), (5, 4));
}

#[test]
fn specific_address_in_another_nodes_range_is_transferred_if_free_and_refused_if_used() {
    let mut net = Net::new(2, &space(1 << 64));
    net.prefetches = true;
    assert_eq!(net.take(1, Requested::Exact(500)), Ok(500));
    assert_eq!(net.take(0, Requested::Exact(500)), Err(Refusal::Taken(node(1))));
    assert_eq!(net.take(0, Requested::Any), Ok(0));
    assert_eq!(net.take(1, Requested::Exact(0)), Err(Refusal::Taken(node(0))));
    assert_eq!(net.ring(1).rows().count(), 3);
    net.assert_converged();
    // The idle range is returned, which leaves each node with one range.
    net.release(1, 500);
    net.run(Duration::from_mins(3));
    assert_eq!(net.ring(0).rows().count(), 2);
    net.assert_converged();
}

#[test]
fn allocation_error_distinguishes_a_full_pool_from_an_unresponsive_range_owner() {
    let mut net = Net::new(3, &space(8));
    for _ in 0..8 {
        net.take(1, Requested::Any).unwrap();
    }
    let Err(Refusal::Full(figures)) = net.take(2, Requested::Any) else { panic!("not full") };
    assert_eq!((figures.size, figures.used), (8, 8));
    net.release(1, 3);
    assert!(matches!(net.take(2, Requested::Any), Err(Refusal::Unsettled(_))), "it rests");
    net.run(Duration::from_mins(1));
    assert_eq!(net.take(2, Requested::Any), Ok(3));
    net.release(1, 4);
    net.run(Duration::from_mins(1));
    net.cut(1, true);
    let refusal = net.take(2, Requested::Any).unwrap_err();
    assert!(matches!(refusal, Refusal::Silent { .. }), "{refusal}");
    assert_eq!(net.take(2, Requested::Exact(4)), Err(Refusal::HolderSilent(node(1))));
    assert_eq!(net.take(1, Requested::Any), Ok(4), "a cut-off node goes on with its share");
}

#[test]
fn one_node_can_allocate_all_remaining_addresses_of_a_pool_that_is_99_percent_full() {
    let mut net = Net::new(5, &space(1000));
    for n in 0..1000 {
        net.take(n % 5, Requested::Any).unwrap();
    }
    assert!(matches!(net.take(2, Requested::Any), Err(Refusal::Full(_))));
    // Free ten numbers scattered across the space, and let one node allocate all of them.
    let freed: Vec<u128> = (0..10).map(|n| n * 97 + 5).collect();
    for n in &freed {
        net.release_anywhere(*n);
    }
    net.run(Duration::from_secs(61));
    let mut found: Vec<u128> = freed.iter().map(|_| net.take(2, Requested::Any).unwrap()).collect();
    found.sort_unstable();
    assert_eq!(found, freed);
    net.assert_converged();
    assert!(net.ring(0).rows().count() < 40, "{}", net.ring(0).rows().count());
}

#[test]
fn leaving_node_transfers_all_its_ranges() {
    let mut net = Net::new(4, &space(1 << 16));
    for n in 0..4 {
        net.take(n, Requested::Any).unwrap();
    }
    let mine = net.given(0);
    for n in mine {
        net.release(0, n);
    }
    net.leave(0);
    net.run(Duration::from_secs(2));
    assert_eq!(net.ring(0).holdings(), 0);
    assert_eq!(net.take(0, Requested::Any), Err(Refusal::Leaving));
    net.assert_converged();
    assert!(net.ring(1).rows().all(|(_, row)| row.holder != node(0)));
}

#[test]
fn addresses_released_by_a_leaving_node_stay_quarantined_when_their_range_changes_owner() {
    let mut net = Net::new(3, &space(64));
    let used = net.take(0, Requested::Any).unwrap();
    net.leave(0);
    net.run(Duration::from_secs(2));
    assert_eq!(net.ring(0).holdings(), 0);
    // The recipient may also leave, long before the quarantine ends.
    net.leave(1);
    net.run(Duration::from_secs(2));
    assert_eq!(net.ring(1).holdings(), 0);
    // All other numbers can be allocated immediately.
    let quarantined: Vec<u128> =
        (0..64).filter(|n| net.ring(2).ledger.quarantined_until(*n).is_some()).collect();
    assert_eq!((quarantined, net.ring(2).free()), (vec![used], 63));
    let given = net.take(2, Requested::Any).unwrap();
    assert_ne!(given, used);
    net.run(Duration::from_secs(61));
    assert_eq!(net.take(2, Requested::Exact(used)), Err(Refusal::Taken(node(0))));
    net.release(0, used);
    net.run(Duration::from_secs(61));
    assert_eq!(net.take(2, Requested::Exact(used)), Ok(used));
    net.assert_converged();
}

#[test]
fn nodes_leaving_together_transfer_ranges_to_remaining_nodes() {
    let mut net = Net::new(4, &space(16));
    for n in 0..4 {
        net.take(n, Requested::Any).unwrap();
    }
    // Each node promises its ranges before it learns that the others are leaving.
    (0..3).for_each(|host| net.begin_leaving(host));
    net.run(Duration::from_secs(2));
    assert!(net.depart(), "{:?} still have ranges", net.leaving);
    net.assert_converged();
    assert!(net.ring(3).rows().all(|(_, row)| row.holder == node(3)));
}

#[test]
fn ranges_abandoned_by_departed_nodes_are_taken_over() {
    let mut net = Net::new(4, &space(256));
    net.prefetches = true;
    net.run(Duration::from_mins(1));
    net.remove_host(0);
    net.remove_host(1);
    net.run(Duration::from_secs(20));
    assert!(net.ring(2).rows().any(|(_, row)| row.holder == node(0)), "others may have them");
    net.run(Duration::from_mins(3));
    net.assert_converged();
    assert!(net.ring(2).rows().all(|(_, row)| [node(2), node(3)].contains(&row.holder)));
    // Only an administrator can reclaim the ranges of an evicted node.
    net.kill(3);
    net.evicted.insert(3);
    net.run(Duration::from_mins(3));
    assert!(net.ring(2).rows().any(|(_, row)| row.holder == node(3)));
}

#[test]
fn nodes_that_concurrently_reclaim_a_dead_nodes_ranges_agree_on_the_new_owners() {
    let mut net = Net::new(5, &space(1 << 16));
    let used: Vec<u128> = (0..5).map(|n| net.take(n, Requested::Any).unwrap()).collect();
    net.run(Duration::from_secs(31));
    assert_eq!(net.reclaim(1, &[0], Heir::Anyone), Err(TakeoverError::Alive(node(0))));
    net.kill(0);
    net.kill(4);
    net.run(Duration::from_secs(1));
    assert_eq!(net.reclaim(1, &[0], Heir::Anyone), Err(TakeoverError::Absent(vec![node(4)])));
    assert_eq!(net.ring(1).inherited().count(), 0);
    net.restart(4);
    net.run(Duration::from_secs(1));
    net.manual = true;
    assert!(net.reclaim(1, &[0], Heir::Anyone).unwrap() > 0);
    assert!(net.reclaim(2, &[0], Heir::Anyone).unwrap() > 0);
    net.manual = false;
    net.settle();
    net.run(Duration::from_secs(20));
    assert!(net.ring(3).rows().any(|(_, row)| row.state != State::Held), "the heir waits");
    let heirs: Vec<NodeId> = net.ring(3).inherited().map(|range| range.heir).collect();
    assert!(net.ring(1).inherited().all(|range| range.from == node(0)));
    assert!(!heirs.is_empty() && !heirs.contains(&node(0)), "{heirs:?}");
    net.run(Duration::from_mins(2));
    net.assert_converged();
    assert!(net.ring(3).rows().all(|(_, row)| row.holder != node(0)));
    // A number that the lost node's endpoint still uses stays reserved.
    assert_eq!(net.take(3, Requested::Exact(used[0])), Err(Refusal::Taken(node(0))));
    // After a restart, the lost node finds that it holds nothing.
    net.restart(0);
    net.run(Duration::from_secs(1));
    assert_eq!(net.ring(0).free(), 0);
    assert!(net.take(0, Requested::Any).is_ok(), "it is given a share as any node");
}

/// Marks `host` in the roster as down since `second`, with the majority recording its absence 15 seconds later.
fn record_absence(ring: &mut Ring, host: usize, second: u64) {
    let entry = ring.members.roster_mut().nodes.entry(node(host)).or_default();
    let at = |second| Some(netdb_gossip_core::time::Wall(second * 1_000_000));
    (entry.down_since, entry.recorded_at) = (at(second), at(second + 15));
}

#[test]
fn reclaiming_a_dead_hosts_ranges_is_blocked_only_by_hosts_that_failed_at_the_same_time() {
    for (second, waits) in [(0, false), (90, true), (110, true), (200, false)] {
        let mut net = Net::new(3, &space(64));
        net.kill(0);
        net.kill(2);
        net.run(Duration::from_secs(1));
        net.with(1, |ring, _| record_absence(ring, 0, 100));
        net.with(1, |ring, _| record_absence(ring, 2, second));
        assert_eq!(net.reclaim(1, &[0], Heir::Anyone).is_err(), waits);
        net.run(Duration::from_mins(2));
        assert_eq!(net.ring(1).free() == 0, waits);
    }
}

#[test]
fn node_in_a_minority_partition_refuses_range_transfers_with_a_host_recorded_as_down() {
    for (knows, missing) in [(0, 1), (1, 0)] {
        let mut net = Net::new(2, &space(64));
        net.with(knows, |ring, _| record_absence(ring, missing, 0));
        assert!(net.take(1, Requested::Any).is_err() && net.take(1, Requested::Exact(3)).is_err());
        net.with(knows, |ring, _| ring.members.roster_mut().has_majority = true);
        assert!(net.take(1, Requested::Any).is_ok());
    }
}

#[test]
fn half_of_the_cluster_transfers_ranges_and_a_minority_reports_why_it_does_not() {
    for missing in [0, 1] {
        let mut net = Net::new(2, &space(64));
        for host in [0, 1] {
            net.with(host, |ring, _| record_absence(ring, missing, 0));
        }
        assert!(matches!(net.take(1, Requested::Any), Err(Refusal::Minority(_))));
        for host in [0, 1] {
            net.with(host, |ring, _| ring.members.roster_mut().is_tied = true);
        }
        assert!(net.take(1, Requested::Any).is_ok());
    }
}

#[test]
fn pool_is_not_reported_as_full_while_a_departing_host_has_unused_numbers() {
    let mut net = Net::new(2, &space(64));
    net.with(1, |ring, _| ring.handle_departing(&[node(0)].into()));
    assert!(matches!(net.take(1, Requested::Any), Err(Refusal::Unsettled(_))));
}

#[test]
fn node_in_a_minority_partition_allocates_from_the_end_of_its_range() {
    let mut net = Net::new(1, &space(64));
    let ends = Some(netdb_gossip_core::time::Wall(1));
    net.with(0, |ring, _| ring.members.roster_mut().lease_ends = ends);
    assert_eq!([net.take(0, Requested::Any), net.take(0, Requested::Any)], [Ok(63), Ok(62)]);
}

#[test]
fn dead_nodes_ranges_are_reclaimed_even_if_the_survivor_never_saw_it_receive_them() {
    // Host 0 leaves and hands its range to host 2. Host 1 misses host 2's acceptance and, in the second case, also host
    // 0's promise.
    for dropped_row_links in [vec![(2, 1)], vec![(0, 1), (2, 1)]] {
        let mut net = Net::new(3, &space(64));
        net.dropped_row_links = dropped_row_links;
        net.leave(0);
        // The nodes compare their tables once a second.
        net.run(Duration::from_millis(900));
        assert_eq!(net.ring(0).holdings(), 0);
        net.kill(0);
        net.kill(2);
        net.run(Duration::from_secs(31));
        assert!(net.with(1, |ring, _| ring.members.mark_left(node(0))));
        assert!(net.ring(1).rows().any(|(_, row)| row.holder == node(0)), "{:?}", net.ring(1));
        assert!(net.with(1, |ring, _| ring.reclaim(&[node(2)], Heir::Anyone)).unwrap() > 0);
        assert!(net.ring(1).rows().all(|(_, row)| row.holder == node(1)), "{:?}", net.ring(1));
    }
}

#[test]
fn reinstalled_host_reclaims_its_previous_ranges() {
    let mut net = Net::new(3, &space(1 << 16));
    net.take(1, Requested::Any).unwrap();
    net.kill(0);
    net.run(Duration::from_secs(31));
    assert!(net.reclaim(2, &[0], Heir::Me).unwrap() > 0);
    net.run(Duration::from_mins(2));
    net.assert_converged();
    assert!(net.ring(2).free() > 40_000);
}

#[test]
fn nodes_allocate_from_prefetched_ranges_after_the_pools_creator_fails() {
    // The subnets have fewer addresses than hosts, enough addresses, and practically unlimited addresses.
    for (hosts, size) in [(20, 13), (5, 256), (3, 1 << 64)] {
        let mut net = Net::new(hosts, &space(size));
        net.prefetches = true;
        net.run(Duration::from_mins(1));
        let asks = net.asks;
        net.run(Duration::from_mins(10));
        assert!(net.asks <= asks + hosts, "nobody goes on asking: {} after {asks}", net.asks);
        net.assert_converged();
        assert!(net.ring(0).rows().count() <= 2 * hosts, "{:?}", net.ring(0).usage());
        let numbers = |net: &Net, host| net.ring(host).free();
        let free: u128 = (1..hosts).map(|host| numbers(&net, host)).sum();
        assert!(free >= size / 2, "{free} of {size}");
        net.kill(0);
        for host in 1..hosts.min(usize::try_from(size).unwrap_or(hosts)) {
            let taken = net.take(host, Requested::Any);
            assert!(taken.is_ok(), "{host} of {hosts}: {taken:?} {:?}", net.ring(host).usage());
        }
    }
}

#[test]
fn address_request_to_an_unreachable_range_owner_is_relayed_through_a_third_node() {
    let mut net = Net::new(3, &space(64));
    net.partitioned_pair = Some((0, 1));
    assert!(net.take(1, Requested::Any).is_ok());
    assert_eq!(net.take(1, Requested::Exact(5)), Ok(5));
    assert_eq!(net.take(0, Requested::Exact(5)), Err(Refusal::Taken(node(1))));
    net.run(Duration::from_secs(2));
    net.assert_converged();
}

#[test]
fn sole_surviving_node_can_reclaim_the_other_nodes_ranges() {
    let mut net = Net::new(2, &space(256));
    net.take(1, Requested::Any).unwrap();
    net.kill(0);
    net.kill(1);
    net.restart(1);
    assert_eq!(net.take(1, Requested::Any), Err(Refusal::NotSynced));
    assert!(net.reclaim(1, &[0], Heir::Anyone).unwrap() > 0);
}

#[test]
fn restarted_node_does_not_allocate_until_it_has_synced() {
    let mut net = Net::new(2, &space(256));
    net.take(1, Requested::Any).unwrap();
    net.cut(1, true);
    net.kill(1);
    net.restart(1);
    assert_eq!(net.take(1, Requested::Any), Err(Refusal::NotSynced));
    net.cut(1, false);
    net.run(Duration::from_secs(1));
    assert!(net.take(1, Requested::Any).is_ok());
}

#[test]
fn range_allocator_bounds_its_queues_and_rejects_invalid_rows_and_requests() {
    let mut ring = Ring::new(node(0), space(16), Config::default(), Time(0), []);
    for _ in 0..=MAX_WAITING {
        ring.take(Time(0), Requested::Any);
    }
    let refused = core::iter::from_fn(|| ring.poll_output());
    let refused: Vec<Output> = refused.collect();
    assert!(matches!(refused[..], [Output::Refused { why: Refusal::Busy, .. }]), "{refused:?}");
    // Out-of-bounds rows and malformed requests are rejected.
    let row = |end| Row { end, version: 1, holder: node(1), state: State::Held, free_bits: 0 };
    ring.handle_row(Time(0), 4, Some(row(17)));
    ring.handle_row(Time(0), 4, Some(row(4)));
    assert_eq!(ring.rows().count(), 0);
    ring.handle_ask(Time(0), node(1), &[9; 40], 1);
    assert!(matches!(ring.poll_output(), Some(Output::Reply { .. })));
    ring.handle_answer(Time(0), 99, Some(&[1, 2, 3]));
    for version in 0..2_000 {
        let take = Ask::Take { start: u128::from(version % 16), version, rests: false };
        ring.handle_ask(Time(0), node(1), &take.encode(), 1);
    }
    assert!(ring.incoming.len() <= 16);
}

#[test]
fn adjacent_address_ranges_of_a_dead_or_leaving_node_all_go_to_the_same_node() {
    for leaves in [false, true] {
        let mut net = Net::new(5, &space(1 << 16));
        // Allocate every second number, so that each becomes a separate range.
        (1..20).for_each(|n| assert_eq!(net.take(4, Requested::Exact(2 * n)), Ok(2 * n)));
        net.run(Duration::from_secs(31));
        if leaves {
            net.leave(4);
        } else {
            net.kill(4);
            net.run(Duration::from_secs(1));
            assert_eq!(net.reclaim(0, &[4], Heir::Anyone), Ok(19));
        }
        net.run(Duration::from_secs(2));
        let heirs: BTreeSet<_> = (1..20).map(|n| net.ring(0).holder_of(2 * n)).collect();
        assert!(heirs.len() == 1 && !heirs.contains(&Some(node(4))), "{heirs:?}");
    }
}

#[test]
fn range_owner_grants_fewer_addresses_if_it_knows_of_a_failure_that_the_requester_missed() {
    let mut net = Net::new(3, &space(1200));
    assert_eq!(net.take(1, Requested::Any), Ok(800));
    net.kill(1);
    net.run(Duration::from_secs(1));
    net.with(2, |ring, now| ring.handle_members(now, [(node(0), true)]));
    assert_eq!(net.take(2, Requested::Any), Ok(800 - 800 / (3 * 2)));
}
