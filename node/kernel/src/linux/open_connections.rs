//! Tells an overlay's connection tracking the directions of a container's open TCP connections.
//!
//! Tracking starts with a network's first ingress rule. For an older connection, the kernel takes the sender of the next
//! packet for the client. If that is the server, the server's rules never apply. The container's sockets show the truth.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    io,
    net::{IpAddr, SocketAddr},
};

use netnode_plan::{
    host::firewall::{FIRST_EPHEMERAL_PORT, probes::Transport},
    learned::Tracked,
    records::Protocol,
};

use super::{
    conntrack,
    identity::Namespace,
    listeners::{connections, listeners_in},
    namespace::inside,
    socket::Socket,
};

/// How often an entry is replaced, if a packet recreates the wrong entry before the right one is added.
const MAX_ATTEMPTS: usize = 16;

/// The client and the server of a connection.
type Ends = (SocketAddr, SocketAddr);

/// Gives each connection at the container's `addresses` an entry in the right direction, unless the kernel has seen its
/// handshake.
pub(super) fn track(overlay: &File, container: &Namespace, addresses: &[IpAddr]) -> io::Result<()> {
    let mut open = connections(container)?;
    open.retain(|(own, _)| addresses.contains(&own.ip()));
    if open.is_empty() {
        return Ok(());
    }
    let listeners = listeners_in(container, Protocol::Tcp)?;
    let is_server = |own: SocketAddr, peer: SocketAddr| {
        let has_address = |at: IpAddr| at.is_unspecified() || at == own.ip();
        listeners.iter().any(|at| at.port() == own.port() && has_address(at.ip()))
            // The server may have closed its listener.
            || (own.port() < FIRST_EPHEMERAL_PORT && peer.port() >= FIRST_EPHEMERAL_PORT)
    };
    // The container translates a virtual IP itself, so the overlay sees the backend.
    let mut backends = BTreeMap::new();
    for_each_tcp(&mut inside(&container.file, Socket::netfilter)??, |ends, it| {
        backends.insert(ends, it.flow.to);
    })?;
    let mut socket = inside(overlay, Socket::netfilter)??;
    let mut known = BTreeSet::new();
    for_each_tcp(&mut socket, |(client, server), it| {
        known.insert((client, server));
        known.extend((!it.is_picked_up).then_some((server, client)));
    })?;
    for (own, peer) in open {
        let outbound = (own, backends.get(&(own, peer)).copied().unwrap_or(peer));
        let ends = if is_server(own, peer) { (peer, own) } else { outbound };
        // Never turn an inbound connection into an outbound one, which no rule would check.
        if !known.contains(&ends) && !known.contains(&(peer, own)) {
            replace(&mut socket, ends)?;
        }
    }
    Ok(())
}

fn for_each_tcp(socket: &mut Socket, mut take: impl FnMut(Ends, Tracked)) -> io::Result<()> {
    conntrack::for_each_connection(socket, |_, it| {
        if it.flow.protocol == Protocol::Tcp.number() {
            take(((it.flow.from, it.source_port).into(), it.flow.front), it);
        }
    })
}

fn replace(socket: &mut Socket, (client, server): Ends) -> io::Result<()> {
    let mut added = Ok(());
    for _ in 0..MAX_ATTEMPTS {
        conntrack::remove(socket, Transport::Tcp, client, server);
        added = conntrack::add_established(socket, client, server);
        if !added.as_ref().is_err_and(|it| it.kind() == io::ErrorKind::AlreadyExists) {
            break;
        }
    }
    added
}
