//! Tests of individual components, without a `Ring` or a simulated network.

use super::{net::node, *};

const NOW: Time = Time(0);
const WAITING_PERIOD: Duration = Duration::from_secs(5);

/// The ledger of node 0, which is in sync, for a space that consists of the single range `0..16`.
fn ledger(holder: usize, state: State) -> Ledger {
    let row = Row { end: 16, version: 1, holder: node(holder), state, free_bits: 5 };
    let mut ledger = Ledger::new(node(0), space(16), WAITING_PERIOD, [(0, row)]);
    (ledger.mode.synced, ledger.mode.allocates) = (true, true);
    ledger
}

/// Node 0's view of two live peers.
fn members() -> Members {
    let mut members = Members::new(node(0));
    members.replace(NOW, [(node(1), true), (node(2), true)]);
    members
}

#[test]
fn row_with_overlapping_writes_stays_pending_until_the_last_write_completes() {
    let mut writes = writes::PendingWrites::default();
    writes.insert(1, 8, None);
    writes.insert(2, 8, None);
    assert!(!writes.finish(1).unwrap().is_latest && writes.is_pending(8));
    assert!(writes.finish(2).unwrap().is_latest && writes.is_empty());
    assert!(writes.finish(2).is_none());
}

#[test]
fn transferring_the_middle_of_a_range_writes_the_upper_then_middle_then_lower_part() {
    let (mut ledger, mut outbox) = (ledger(0, State::Held), Outbox::default());
    ledger.promise(0, 4..8, node(1), &mut outbox);
    for expected in [8..16, 4..8, 0..4] {
        let Some(Output::Write { id, start, row }) = outbox.pop() else { panic!("no write") };
        assert_eq!((start..row.unwrap().end, outbox.pop()), (expected, None));
        assert!(!ledger.can_allocate(0) && !ledger.can_allocate(4));
        if let Some(step) = ledger.finish_write(id).unwrap().follow_up {
            assert!(ledger.follow_up(start, &step, &mut outbox));
        }
    }
    assert_eq!(ledger.free(), 12);
}

#[test]
fn incoming_address_range_is_accepted_only_after_its_owner_confirms_that_transfer() {
    for (sender, version, holder) in [(1, 1, 0), (2, 1, 1), (1, 0, 1), (1, 2, 1)] {
        let (mut ledger, mut incoming) = (ledger(1, State::Promised(node(0))), Incoming::default());
        let confirmation = Confirmation { from: node(sender), version, needs_quarantine: false };
        incoming.insert(0, confirmation, &ledger);
        incoming.accept(NOW, &mut ledger, &members(), &mut Outbox::default());
        assert_eq!(ledger.holder_of(0), Some(node(holder)));
    }
}

#[test]
fn unanswered_peer_request_is_retried_once_through_a_third_node() {
    let mut outbox = Outbox::default();
    outbox.send_request(node(1), &Ask::Exact(3), Purpose::Borrowed);
    for (via, result) in [(1, None), (2, Some((node(1), Purpose::Borrowed, None)))] {
        let Some(Output::Ask { id, to, .. }) = outbox.pop() else { panic!("no request") };
        assert_eq!((to, outbox.handle_response(id, None, &members())), (node(via), result));
    }
    assert_eq!(outbox.pop(), None);
}

#[test]
fn member_going_down_shrinks_each_nodes_pool_share_and_its_return_delays_range_takeovers() {
    let (mut members, later) = (members(), NOW + WAITING_PERIOD);
    assert_eq!(members.fair_share(60), 20);
    members.replace(later, [(node(1), true), (node(2), false)]);
    assert_eq!(members.fair_share(60), 10);
    assert!(members.are_stable_for(later, WAITING_PERIOD));
    members.replace(later, [(node(1), true), (node(2), true)]);
    assert!(!members.are_stable_for(later, WAITING_PERIOD));
}

#[test]
fn range_of_a_dead_node_is_taken_over_only_after_the_waiting_period() {
    let mut ledger = ledger(0, State::Inherited { from: node(3), down: Vec::new() });
    let (mut takeover, mut outbox) = (Takeover::new(WAITING_PERIOD), Outbox::default());
    for (elapsed, is_accepted) in
        [(Duration::ZERO, false), (WAITING_PERIOD / 2, false), (WAITING_PERIOD, true)]
    {
        takeover.accept_inherited(NOW + elapsed, &mut ledger, &members(), &mut outbox);
        assert_eq!(outbox.pop().is_some(), is_accepted);
    }
    assert_eq!(ledger.quarantined_until(0), Some(NOW + WAITING_PERIOD * 2));
}
