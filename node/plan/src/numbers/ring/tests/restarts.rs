//! Requests for numbers whose holder restarts, stalls or is switched off.

use alloc::sync::Arc;
use core::time::Duration;

use netdb_core::node::MemberState;

use super::{
    net::{Net, node},
    *,
};

const REQUESTS: [Requested; 2] = [Requested::Any, Requested::Exact(5)];
const SECOND: Duration = Duration::from_secs(1);

/// Two nodes, of which node 0 holds all numbers.
fn two_nodes() -> Net {
    Net::new(2, &space(8))
}

/// Makes a request on node 1.
fn request(net: &mut Net, wanted: Requested) -> u64 {
    net.with(1, |ring, now| ring.take(now, wanted))
}

/// Tells node 1 the state of node 0.
fn report(net: &mut Net, state: MemberState) {
    let peers = Peers::new(node(1), None, [(node(0), state)], Arc::default());
    net.with(1, |ring, now| {
        ring.handle_peers(now, &peers);
        ring.handle_synced(now);
    });
}

fn is_silent(answer: Option<&Result<u128, Refusal>>) -> bool {
    matches!(answer, Some(Err(Refusal::Silent { .. } | Refusal::HolderSilent(_))))
}

#[test]
fn address_request_to_a_temporarily_unreachable_range_owner_is_retried() {
    for wanted in REQUESTS {
        let mut net = two_nodes();
        net.partitioned_pair = Some((0, 1));
        let request = request(&mut net, wanted);
        net.run(SECOND);
        assert_eq!(net.answer(1, request), None, "{wanted:?}");
        net.partitioned_pair = None;
        net.run(SECOND);
        assert!(matches!(net.answer(1, request), Some(Ok(_))), "{wanted:?}");
    }
}

#[test]
fn address_request_waits_for_a_range_owner_that_is_restarting_or_suspected_of_failure() {
    for state in [MemberState::Restarting, MemberState::Suspect] {
        for wanted in REQUESTS {
            let mut net = two_nodes();
            net.kill(0);
            report(&mut net, state);
            assert!(net.ring(1).awaits_holder(wanted));
            let request = request(&mut net, wanted);
            net.run(SECOND);
            assert_eq!(net.answer(1, request), None, "{state:?} {wanted:?}");
            net.restart(0);
            report(&mut net, MemberState::Alive);
            net.run(SECOND * 2);
            assert!(matches!(net.answer(1, request), Some(Ok(_))), "{state:?} {wanted:?}");
        }
    }
}

#[test]
fn address_request_to_an_unresponsive_range_owner_times_out() {
    for wanted in REQUESTS {
        let mut net = two_nodes();
        net.partitioned_pair = Some((0, 1));
        let request = request(&mut net, wanted);
        net.run(Config::default().request_timeout + TICK_INTERVAL);
        assert!(is_silent(net.answer(1, request)), "{wanted:?}");
    }
}

#[test]
fn address_request_never_waits_for_a_range_owner_that_is_known_to_have_failed() {
    for wanted in REQUESTS {
        let mut net = two_nodes();
        net.kill(0);
        report(&mut net, MemberState::Failed);
        assert!(!net.ring(1).awaits_holder(wanted));
        let request = request(&mut net, wanted);
        assert!(is_silent(net.answer(1, request)), "{wanted:?}");
    }
}
