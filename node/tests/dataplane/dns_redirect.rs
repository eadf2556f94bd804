//! The nftables rules that redirect port 53 in a sandbox last as long as the DNS sockets.

use std::{
    collections::BTreeSet,
    fs,
    net::{SocketAddr, UdpSocket},
    os::fd::AsRawFd,
    thread,
};

use netdb_tests::wait::WAIT_TIMEOUT;
use netnode_kernel::{Kernel, Namespace, connect_to_resolver, open_dns_sockets};
use nix::sys::socket::{
    AddressFamily, NetlinkAddr, SockFlag, SockProtocol, SockType, bind, getsockname, socket,
};

use crate::lab::{Lab, inside};

const ROUNDS: usize = 20;

/// Opens and closes a netfilter socket with an automatic port ID.
fn open_and_close_socket() {
    let netfilter = SockProtocol::NetlinkNetFilter;
    let fd =
        socket(AddressFamily::Netlink, SockType::Raw, SockFlag::SOCK_CLOEXEC, netfilter).unwrap();
    bind(fd.as_raw_fd(), &NetlinkAddr::new(0, 0)).unwrap();
}

#[test]
fn the_dns_redirect_is_not_removed_when_unrelated_netlink_sockets_close() {
    let Some(lab) =
        Lab::new("the_dns_redirect_is_not_removed_when_unrelated_netlink_sockets_close", 1)
    else {
        return;
    };
    let server: SocketAddr = "127.0.0.11:53".parse().unwrap();
    let mut port_ids = BTreeSet::new();
    for round in 0..ROUNDS {
        let sandbox = lab.namespace(&format!("c{round}"));
        let namespace = Namespace::open(sandbox.to_str().unwrap()).unwrap();
        let sockets = thread::scope(|scope| {
            let opening = scope.spawn(|| open_dns_sockets(&namespace, server).unwrap());
            inside(&sandbox, || {
                while !opening.is_finished() {
                    open_and_close_socket();
                }
            });
            opening.join().unwrap()
        });
        let client = inside(&sandbox, || UdpSocket::bind("127.0.0.1:0").unwrap());
        client.send_to(b"query", server).unwrap();
        sockets.udp.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        sockets.udp.recv(&mut [0; 8]).expect("the query is redirected");
        assert!(sockets.is_redirect_owned(server), "the redirect needs no polling");
        // The race shows only on a busy machine, so also check directly for its cause: a reused netlink port ID.
        let id = getsockname::<NetlinkAddr>(sockets.redirect.unwrap().as_raw_fd()).unwrap().pid();
        assert!(id != std::process::id() && port_ids.insert(id), "port ID {id} is reused");
    }
}

#[test]
fn a_thread_returns_to_its_namespace_after_connecting_to_a_resolver() {
    let test = "a_thread_returns_to_its_namespace_after_connecting_to_a_resolver";
    let Some(lab) = Lab::new(test, 1) else { return };
    let sandbox = lab.namespace("c");
    let namespace = Namespace::open(sandbox.to_str().unwrap()).unwrap();
    let server: SocketAddr = "127.0.0.12:53".parse().unwrap();
    let sockets = open_dns_sockets(&namespace, server).unwrap();
    let current = || fs::read_link("/proc/thread-self/ns/net").unwrap();
    let before = current();
    let client = UdpSocket::from(connect_to_resolver(&namespace, server, false).unwrap());
    assert_eq!(current(), before);
    client.send(b"query").unwrap();
    sockets.udp.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    sockets.udp.recv(&mut [0; 8]).expect("the client is in the sandbox");
}

#[test]
fn a_thread_returns_to_its_namespace_after_reading_a_sandbox() {
    let test = "a_thread_returns_to_its_namespace_after_reading_a_sandbox";
    let Some(mut lab) = Lab::new(test, 1) else { return };
    let sandbox = lab.namespace("c");
    let current = || fs::read_link("/proc/thread-self/ns/net").unwrap();
    let before = current();
    let links = lab.hosts[0].kernel.look_into(sandbox.to_str().unwrap()).unwrap();
    assert!(links.is_some());
    assert_eq!(current(), before);
}
