//! Opens the sockets of a DNS server inside a sandbox.

use std::{io, net::SocketAddr, os::fd::OwnedFd};

use netnode_plan::host::reconcile::LinkChange;
use socket2::{Domain, Type};

use super::{
    LOOPBACK, dns_sockets::DnsSockets, filter, identity::Namespace, namespace::inside,
    socket::Socket, write::change,
};

/// Opens sockets for UDP and TCP on one address of a namespace.
///
/// An address of the loopback needs that link to be up: it is set so, as every container runtime does.
///
/// # Errors
/// The namespace can't be entered, or the address is in use.
pub fn open_dns_sockets(there: &Namespace, at: SocketAddr) -> io::Result<DnsSockets> {
    inside(&there.file, || {
        if at.ip().is_loopback() {
            loopback_up()?;
        }
        DnsSockets::open(at)
    })?
}

/// Opens a socket in a sandbox that is connected to the resolver which a container engine may have there: for UDP, or
/// as a `stream`. Where there is none, it is refused at once.
///
/// # Errors
/// The namespace can't be entered, or there is no such resolver.
pub fn ask_engine(there: &Namespace, stream: bool) -> io::Result<OwnedFd> {
    inside(&there.file, || {
        let kind = if stream { Type::STREAM } else { Type::DGRAM };
        let socket = socket2::Socket::new(Domain::IPV4, kind, None)?;
        socket.set_mark(filter::ENGINE_MARK)?;
        socket.connect(&filter::ENGINE.into())?;
        socket.set_nonblocking(true)?;
        Ok(socket.into())
    })?
}

/// Reuses sockets that an earlier process left open, if they are in this namespace and answer at this address.
///
/// # Errors
/// The namespace can't be entered, or the sockets can't be examined.
pub fn reuse_dns_sockets(
    there: &Namespace,
    at: SocketAddr,
    left: Vec<OwnedFd>,
) -> io::Result<Option<DnsSockets>> {
    DnsSockets::reuse(there.cookie()?, at, left)
}

fn loopback_up() -> io::Result<()> {
    let up = change(LOOPBACK, &LinkChange::Up, None).into_iter().collect();
    match Socket::route()?.batch(up)?.pop() {
        Some((_, error)) => Err(error),
        None => Ok(()),
    }
}
