//! Bulk traffic arrives intact, directly on the link and inside VXLAN.
//!
//! To test with fewer offloads, set `$NETNODE_TUNNEL_OFFLOADS`.

use std::{
    io::{Read, Write},
    net::{IpAddr, TcpListener, TcpStream},
    thread,
};

use netdb_tests::{namespaces::inside, ping};
use netnode_plan::wireguard::PeerChange;

use crate::lab::{self, Host, TIMEOUT, connect};

const STREAM_BYTES: usize = 8 << 20;

fn add_vxlan(host: &Host, other: &Host) {
    let (number, local, remote) = (host.number, host.address(), other.address());
    host.run(&format!(
        "ip link add vx up mtu 1370 type vxlan id 1 local {local} remote {remote} dstport 4789"
    ));
    host.run(&format!("ip address add 10.0.0.{number}/24 dev vx"));
    host.run(&format!("ip address add fd00::{number}/64 dev vx nodad"));
}

/// Sends a stream, and checks its content and that the receiving kernel has seen no damaged packet.
fn send_stream(from: &Host, to: &Host, address: IpAddr) {
    let listener = inside(&to.namespace, || TcpListener::bind((address, 0))).unwrap().unwrap();
    let at = listener.local_addr().unwrap();
    let sender = inside(&from.namespace, || TcpStream::connect_timeout(&at, TIMEOUT));
    let (mut sender, (mut receiver, _)) = (sender.unwrap().unwrap(), listener.accept().unwrap());
    sender.set_write_timeout(Some(TIMEOUT)).unwrap();
    receiver.set_read_timeout(Some(TIMEOUT)).unwrap();
    let sent = (0..=250).collect::<Vec<u8>>().repeat(STREAM_BYTES / 251);
    let mut content = vec![0; sent.len()];
    thread::scope(|scope| {
        scope.spawn(|| sender.write_all(&sent).unwrap());
        receiver.read_exact(&mut content).unwrap();
    });
    assert!(content == sent, "the stream to {address} was damaged");
    let counters = to.run("nstat --ignore --noupdate");
    let is_error = |line: &&str| line.contains("CsumErrors") || line.contains("HdrErrors");
    assert_eq!(counters.lines().find(is_error), None);
}

fn send_all_streams(a: &Host, b: &Host) {
    add_vxlan(a, b);
    add_vxlan(b, a);
    for (from, to) in [(a, b), (b, a)] {
        let inside_vxlan = [format!("10.0.0.{}", to.number), format!("fd00::{}", to.number)];
        send_stream(from, to, to.address().into());
        for address in inside_vxlan {
            send_stream(from, to, address.parse().unwrap());
        }
    }
}

#[test]
fn streams_arrive_intact_over_ipv4_and_ipv6() {
    for endpoint in [Host::v4, Host::v6] {
        let Some((_lab, [mut a, mut b])) = lab::hosts("streams") else { return };
        let endpoint = endpoint(&b);
        connect(&mut a, &mut b, endpoint);
        send_all_streams(&a, &b);
    }
}

#[test]
fn streams_arrive_intact_through_a_relay() {
    let Some((_lab, [mut a, mut b, mut relay])) = lab::hosts("relay") else { return };
    let (key, endpoint) = (relay.setup.public, relay.v4());
    let others = [vec![b.address()], vec![a.address()]];
    for (host, allowed) in [&mut a, &mut b].into_iter().zip(others) {
        connect(host, &mut relay, endpoint);
        host.apply(PeerChange {
            key,
            endpoint: None,
            keepalive: 0,
            allowed,
            replaces_allowed: false,
        });
    }
    send_all_streams(&a, &b);
    let counters = relay.run("nstat --ignore --noupdate");
    assert!(!counters.contains("Frag") && !counters.contains("Redirects"), "{counters}");
}

#[test]
fn datagrams_are_fragmented_if_the_uplink_is_too_narrow() {
    for endpoint in [Host::v4, Host::v6] {
        let Some((_lab, [mut a, mut b])) = lab::hosts("fragments") else { return };
        let endpoint = endpoint(&b);
        for host in [&a, &b] {
            host.run("ip link set eth0 mtu 1280");
        }
        connect(&mut a, &mut b, endpoint);
        assert!(ping::answers(&a.namespace, b.address().into(), 1420 - ping::HEADERS_V4).unwrap());
        send_stream(&a, &b, b.address().into());
    }
}
