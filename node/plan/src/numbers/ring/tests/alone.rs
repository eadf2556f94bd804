//! Tests that an isolated node allocates from its own ranges, but changes none of them until it is in sync.

use alloc::{collections::BTreeSet, sync::Arc, vec, vec::Vec};
use core::time::Duration;

use netdb_core::node::{CLUSTER_NETWORK, MemberState, NetworkInfo, Roster};
use netdb_gossip_core::identity::Name;

use super::{
    super::*,
    net::{Net, node},
};

/// Builds node 0's ring as loaded from disk: node 0 holds two ranges, and node 1 holds the upper half of the space.
fn restarted(space: Space) -> Ring {
    let row =
        |end, host| Row { end, version: 1, holder: node(host), state: State::Held, free_bits: 7 };
    let rows = [(0, row(64, 0)), (64, row(128, 0)), (128, row(256, 1))];
    Ring::new(node(0), space, Config::default(), Time(0), rows)
}

fn addresses() -> Space {
    Space::plain(256).unwrap().recycling()
}

/// Allocates a number, and asserts that the allocation is the only output.
fn take(ring: &mut Ring) -> u128 {
    ring.take(Time(0), Requested::Any);
    match core::iter::from_fn(|| ring.poll_output()).collect::<Vec<_>>()[..] {
        [Output::Given { number, .. }] => number,
        ref other => panic!("{other:?}"),
    }
}

/// Builds node 0's view of a cluster in which node 1 has failed. With `is_fenced`, node 0's lease on its allocation
/// ranges has also expired.
fn without_peer(alone: bool, is_fenced: bool) -> Peers {
    let name = Name::new(CLUSTER_NETWORK).unwrap();
    let (entries, bytes, tombstones, aside, hash, peers) = (0, 0, 0, 0, 0, 0);
    let info =
        NetworkInfo { name, synced: true, alone, entries, bytes, tombstones, aside, hash, peers };
    let mut roster = Roster::default();
    roster.is_fenced = is_fenced;
    Peers::new(node(0), Some(&info), [(node(1), MemberState::Failed)], Arc::new(roster))
}

fn assert_changes_nothing(ring: &mut Ring) {
    ring.handle_timeout(Time(0) + Duration::from_mins(5));
    assert_eq!(ring.poll_output(), None, "the two ranges are not merged");
    ring.handle_ask(Time(0), node(1), &Ask::Share { least: 1, most: 8 }.encode(), 1);
    let Some(Output::Reply { bytes, .. }) = ring.poll_output() else { panic!("no answer") };
    assert!(matches!(Reply::decode(&bytes), Ok(Reply::Later(_))));
}

#[test]
fn node_starting_alone_skips_addresses_that_may_be_in_use_if_its_disk_is_an_old_backup() {
    for (space, safest) in [(addresses(), 72..88), (Space::plain(256).unwrap(), 112..128)] {
        let first = |start| {
            let mut ring = restarted(space.clone());
            ring.handle_peers(Time(0), &without_peer(true, false));
            ring.start_allocating(Time(start));
            let number = take(&mut ring);
            assert_changes_nothing(&mut ring);
            number
        };
        let all: BTreeSet<u128> = (0..20).map(first).collect();
        assert!(all.len() > 5 && all.iter().all(|n| safest.contains(n)), "{all:?}");
    }
}

#[test]
fn node_still_allocates_from_a_range_whose_last_write_was_lost_in_a_power_cut() {
    let mut ring = restarted(addresses());
    ring.handle_peers(Time(0), &without_peer(true, false));
    ring.start_allocating(Time(0));
    let row =
        |end, host| Row { end, version: 2, holder: node(host), state: State::Held, free_bits: 7 };
    ring.handle_row(Time(0), 64, Some(row(128, 0)));
    assert_eq!(ring.free(), 128);
    ring.handle_row(Time(0), 0, Some(row(128, 1)));
    assert_eq!(ring.free(), 0, "another node claims the range");
}

#[test]
fn isolated_node_keeps_allocating_from_its_ranges_after_its_membership_lease_expires() {
    let mut ring = restarted(addresses());
    ring.handle_peers(Time(0), &without_peer(false, false));
    assert_eq!(take(&mut ring), 0);
    ring.handle_peers(Time(0), &without_peer(false, true));
    assert_eq!(take(&mut ring), 1);
    assert_changes_nothing(&mut ring);
}

#[test]
fn ranges_reclaimed_from_a_lost_node_are_used_last_and_in_reverse_of_that_nodes_order() {
    for (space, last) in [(addresses(), [99, 98]), (Space::plain(256).unwrap(), [2, 3])] {
        let mut ring = restarted(space);
        ring.handle_synced(Time(0));
        ring.set_taken_over(vec![50..100, 2..60, 70..80]);
        let first: Vec<u128> = (0..30).map(|_| take(&mut ring)).collect();
        assert_eq!(first, (0..2).chain(100..128).collect::<Vec<_>>());
        assert_eq!([take(&mut ring), take(&mut ring)], last);
    }
}

#[test]
fn released_static_address_stays_reserved_on_its_node_until_requested_explicitly() {
    let mut net = Net::new(2, &addresses());
    net.take(1, Requested::Any).unwrap();
    assert_eq!(net.take(1, Requested::Exact(7)), Ok(7));
    net.with(1, |ring, now| ring.keep_fixed(now, 7));
    net.release(1, 7);
    net.run(Duration::from_mins(10));
    assert_eq!(net.ring(0).holder_of(7), Some(node(1)));
    assert_ne!(net.take(1, Requested::Any), Ok(7));
    assert_eq!(net.take(0, Requested::Exact(7)), Ok(7));
}

#[test]
fn released_static_address_is_allocated_dynamically_only_when_no_other_is_free() {
    for taker in 0..2 {
        let mut net = Net::new(2, &Space::plain(2).unwrap().recycling());
        assert_eq!(
            (net.take(0, Requested::Exact(0)), net.take(1, Requested::Exact(1))),
            (Ok(0), Ok(1))
        );
        net.with(1, |ring, now| ring.keep_fixed(now, 1));
        net.release(1, 1);
        net.run(Duration::from_mins(10));
        assert_eq!(net.take(taker, Requested::Any), Ok(1));
    }
}
