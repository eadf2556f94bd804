//! Clients that misbehave don't stall the tunnel or displace the daemon.

use std::{
    io::{BufRead, BufReader, Read, Write},
    os::{
        linux::net::SocketAddrExt,
        unix::net::{SocketAddr, UnixStream},
    },
};

use netdb_tests::namespaces::inside;
use netnode_tunnel_control::{PROGRAM, Request, Response, decode, encode};
use nix::libc::{EOPNOTSUPP, EPERM};
use rustix::thread::{Uid, set_thread_uid};

use crate::lab::{self, Host, TIMEOUT, connect};

/// Connects as the given user, or returns `None` if this namespace has no such user.
fn connect_as(host: &Host, user: u32) -> Option<UnixStream> {
    let link = host.run("ip link show nn-wg");
    let name = link.split_whitespace().find(|word| word.starts_with(PROGRAM)).unwrap();
    let connect = || {
        set_thread_uid(Uid::from_raw(user)).ok()?;
        Some(UnixStream::connect_addr(&SocketAddr::from_abstract_name(name).unwrap()).unwrap())
    };
    let stream = inside(&host.namespace, connect).unwrap()?;
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    Some(stream)
}

fn is_closed(mut stream: &UnixStream) -> bool {
    stream
        .read(&mut [0])
        .map_or_else(|error| error.kind() == std::io::ErrorKind::ConnectionReset, |n| n == 0)
}

#[test]
fn silent_clients_beyond_the_limit_are_dropped_and_the_daemon_is_not() {
    let Some((_lab, [mut a, mut b])) = lab::hosts("silent clients") else { return };
    let process = a.process();
    let clients: Vec<_> = (0..17).map(|_| connect_as(&a, 0).unwrap()).collect();
    assert!(is_closed(&clients[0]));
    (&clients[16]).write_all(b"\"Lo").unwrap();
    let endpoint = b.v4();
    connect(&mut a, &mut b, endpoint);
    assert_eq!(a.process(), process);
}

#[test]
fn unknown_unauthorised_and_oversized_requests_are_refused() {
    let Some((_lab, [a])) = lab::hosts("bad requests") else { return };
    let mut stream = connect_as(&a, 0).unwrap();
    for (request, code) in [
        (b"\"Unknown\"\n".to_vec(), EOPNOTSUPP),
        (encode(&Request::Authorise([0; 32])).unwrap(), EPERM),
        (encode(&Request::SetPort(1)).unwrap(), EPERM),
    ] {
        stream.write_all(&request).unwrap();
        let line = BufReader::new(&stream).lines().next().unwrap().unwrap();
        assert_eq!(decode::<Response>(line.as_bytes()).unwrap(), Response::Failed(code));
    }
    stream.write_all(&[b' '; 5_000]).unwrap();
    assert!(is_closed(&stream));
}

#[test]
fn another_user_is_disconnected() {
    let Some((_lab, [a])) = lab::hosts("other user") else { return };
    assert!(connect_as(&a, 65_534).is_none_or(|stream| is_closed(&stream)));
}
