//! Endpoints, source addresses and ports behave as with the kernel's WireGuard.

use std::{
    io,
    net::{Ipv4Addr, SocketAddr, UdpSocket},
};

use netdb_tests::namespaces::inside;

use crate::lab::{self, KEEPALIVE_S, connect, wait_until};

#[test]
fn a_keepalive_starts_a_handshake_that_counts_as_in_the_kernel() {
    let Some((_lab, [mut a, mut b])) = lab::hosts("counters") else { return };
    b.set_peer(&a, None, 0);
    a.set_peer(&b, Some(b.v4()), KEEPALIVE_S);
    wait_until("the handshake completes", || !b.look().handshakes.is_empty());
    let (dialler, listener) = (a.peer(&b), b.peer(&a));
    assert_eq!((dialler.sent, dialler.received), (148 + 32, 92));
    assert_eq!((listener.received, listener.sent), (148 + 32, 92));
    assert_eq!(listener.endpoint, Some(a.v4()));
    assert!(a.look().is_userspace);
}

#[test]
fn replies_come_from_the_dialled_address_until_it_is_removed() {
    for (second, options) in [("192.0.2.102", ""), ("2001:db8::102", " nodad preferred_lft 0")] {
        let Some((_lab, [mut a, mut b])) = lab::hosts("source address") else { return };
        b.run(&format!("ip address add {second} dev eth0{options}"));
        let endpoint = SocketAddr::new(second.parse().unwrap(), b.setup.port);
        connect(&mut a, &mut b, endpoint);
        assert_eq!(a.peer(&b).endpoint, Some(endpoint));
        b.run(&format!("ip address del {second} dev eth0"));
        b.wait_for_reply(&a);
        assert_eq!(a.peer(&b).endpoint, Some(if endpoint.is_ipv4() { b.v4() } else { b.v6() }));
    }
}

#[test]
fn the_source_address_follows_a_new_route_immediately() {
    let Some((_lab, [mut a, mut b])) = lab::hosts("new route") else { return };
    let endpoint = b.v4();
    connect(&mut a, &mut b, endpoint);
    a.run("ip address add 192.0.2.101/24 dev eth0");
    a.run("ip route add 192.0.2.2 dev eth0 src 192.0.2.101");
    a.wait_for_reply(&b);
    assert_eq!(b.peer(&a).endpoint, Some(([192, 0, 2, 101], a.setup.port).into()));
}

#[test]
fn a_broadcast_handshake_finds_a_peer_on_the_same_network() {
    let Some((_lab, [mut a, mut b])) = lab::hosts("broadcast") else { return };
    a.run("ip route add default dev eth0");
    let endpoint = (Ipv4Addr::BROADCAST, b.setup.port).into();
    connect(&mut a, &mut b, endpoint);
    assert_eq!(a.peer(&b).endpoint, Some(b.v4()));
}

#[test]
fn a_new_port_keeps_the_session_and_a_port_in_use_changes_nothing() {
    let Some((_lab, [mut a, mut b])) = lab::hosts("ports") else { return };
    let endpoint = b.v4();
    connect(&mut a, &mut b, endpoint);
    let process = a.process();
    let taken = inside(&a.namespace, || UdpSocket::bind("[::1]:20000")).unwrap().unwrap();
    a.setup.port = 20_000;
    assert_eq!(a.set_up().unwrap_err().kind(), io::ErrorKind::AddrInUse);
    b.wait_for_reply(&a);
    drop(taken);
    a.set_up().unwrap();
    a.wait_for_reply(&b);
    assert_eq!((b.peer(&a).endpoint, a.process()), (Some(a.v4()), process));
}
