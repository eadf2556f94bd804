//! Tests the probes that check whether an address is in use, on a LAN that carries unrelated traffic.

use std::{
    net::{IpAddr, SocketAddr},
    thread,
    time::Duration,
};

use netnode_kernel::holders;
use socket2::{Domain, Protocol, Socket, Type};

use crate::lab::{Lab, by_hand, inside, link};

/// A router advertisement with the router's hardware address (RFC 4861, section 4.2).
const ADVERTISEMENT: [u8; 24] =
    [134, 0, 0, 0, 64, 0, 7, 8, 0, 0, 0, 0, 0, 0, 0, 0, 1, 1, 2, 0, 0, 0, 0, 1];

#[test]
fn router_advertisement_is_not_mistaken_for_a_reply_to_a_duplicate_address_probe() {
    let Some(lab) = Lab::new(
        "router_advertisement_is_not_mistaken_for_a_reply_to_a_duplicate_address_probe",
        2,
    ) else {
        return;
    };
    let (host, router) = (&lab.hosts[0].namespace, &lab.hosts[1].namespace);
    by_hand(router, "ip address add fe80::1/64 dev eth0 nodad");
    let socket =
        inside(router, || Socket::new(Domain::IPV6, Type::RAW, Some(Protocol::ICMPV6)).unwrap());
    socket.bind_device(Some(b"eth0")).unwrap();
    socket.set_multicast_hops_v6(255).unwrap();
    let all_nodes: SocketAddr = "[ff02::1]:0".parse().unwrap();
    let asked = ["192.0.2.2", "192.0.2.77", "2001:db8::77"].map(|at| at.parse::<IpAddr>().unwrap());
    let held = thread::scope(|scope| {
        let probe = scope.spawn(|| inside(host, || holders(&link("eth0"), &asked).unwrap()));
        while !probe.is_finished() {
            socket.send_to(&ADVERTISEMENT, &all_nodes.into()).unwrap();
            thread::sleep(Duration::from_millis(5));
        }
        probe.join().unwrap()
    });
    assert!(held.keys().all(|address| *address == asked[0]), "{held:?}");
}
