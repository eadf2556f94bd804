//! Tests of the order in which released addresses are reused.

use alloc::vec::Vec;
use core::time::Duration;

use super::{
    super::{released::MAX_RELEASED, *},
    net::Net,
};

fn addresses(hosts: usize, size: u128) -> Net {
    Net::new(hosts, &Space::plain(size).unwrap().recycling())
}

fn take_and_release(net: &mut Net, host: usize) -> u128 {
    let number = net.take(host, Requested::Any).unwrap();
    net.release(host, number);
    net.run(Duration::from_millis(200));
    number
}

#[test]
fn least_recently_released_address_is_allocated_first() {
    for pause in [Duration::ZERO, Duration::from_mins(2)] {
        let mut net = addresses(1, 5);
        (0..3).for_each(|n| assert_eq!(net.take(0, Requested::Any), Ok(n)));
        for number in [2, 0, 1] {
            net.release(0, number);
            net.run(Duration::from_secs(1));
        }
        net.run(pause);
        let given: Vec<u128> = (0..7).map(|_| take_and_release(&mut net, 0)).collect();
        assert_eq!(given, [3, 4, 2, 0, 1, 3, 4]);
    }
}

#[test]
fn addresses_released_before_a_restart_are_allocated_last() {
    let mut net = addresses(1, 5);
    net.with(0, |ring, _| [2, 0, 1].map(|number| ring.restore_released(number)));
    let given: Vec<u128> = (0..5).map(|_| net.take(0, Requested::Any).unwrap()).collect();
    assert_eq!(given, [3, 4, 2, 0, 1]);
}

#[test]
fn quarantined_addresses_are_reused_only_when_no_host_has_free_addresses() {
    let mut net = addresses(2, 8);
    let mut given: Vec<u128> = (0..8).map(|_| take_and_release(&mut net, 1)).collect();
    given.sort_unstable();
    assert_eq!(given, [0, 1, 2, 3, 4, 5, 6, 7]);
    // All addresses are now quarantined on the other host.
    (0..8).for_each(|_| assert!(net.take(0, Requested::Any).is_ok()));
    assert!(net.take(0, Requested::Any).is_err());
}

#[test]
fn release_history_is_bounded_and_drops_the_oldest_entries() {
    let mut released = released::Released::default();
    let dropped: Vec<u128> =
        (0..).take(MAX_RELEASED + 2).filter_map(|n| released.push(n)).collect();
    assert_eq!((dropped.as_slice(), released.iter().count()), (&[0, 1][..], MAX_RELEASED));
}

#[test]
fn nodes_that_concurrently_request_addresses_from_one_peer_each_get_a_range() {
    let mut net = addresses(4, 4096);
    net.manual = true;
    for host in 1..4 {
        net.with(host, |ring, now| ring.take(now, Requested::Any));
    }
    net.manual = false;
    net.settle();
    net.run(Duration::from_secs(2));
    assert_eq!(net.refusals, []);
    assert!((1..4).all(|host| net.ring(host).free() > 100));
}
