//! Opens the sockets of a DNS server inside a sandbox.

use std::{io, net::SocketAddr, os::fd::OwnedFd};

use netnode_plan::host::reconcile::LinkChange;
use socket2::{Domain, Type};

use super::{
    LOOPBACK, dns_sockets::DnsSockets, filter, identity::Namespace, namespace::inside,
    socket::Socket, write::change,
};

/// Opens UDP and TCP sockets on one address in a namespace.
///
/// For a loopback address, this first brings `lo` up, as container runtimes do.
///
/// # Errors
/// The namespace can't be entered, or the address is in use.
pub fn open_dns_sockets(netns: &Namespace, at: SocketAddr) -> io::Result<DnsSockets> {
    let is_host = netns.is_hosts();
    inside(&netns.file, || {
        if at.ip().is_loopback() {
            loopback_up()?;
        }
        DnsSockets::open(at, is_host)
    })?
}

/// Connects to Docker's embedded resolver in a sandbox, over TCP if `stream` is set and otherwise over UDP.
/// If there is no resolver, traffic is rejected immediately.
///
/// # Errors
/// The namespace can't be entered, or there is no such resolver.
pub fn ask_engine(netns: &Namespace, stream: bool) -> io::Result<OwnedFd> {
    inside(&netns.file, || {
        let kind = if stream { Type::STREAM } else { Type::DGRAM };
        let socket = socket2::Socket::new(Domain::IPV4, kind, None)?;
        socket.set_mark(filter::ENGINE_MARK)?;
        socket.connect(&filter::ENGINE.into())?;
        socket.set_nonblocking(true)?;
        Ok(socket.into())
    })?
}

/// Blocks all ports at the address of Docker's resolver except `only_port`, or unblocks them if it is `None`.
/// `redirect` is a duplicate of [`DnsSockets::redirect`], which avoids the delay of closing a new socket.
///
/// # Errors
/// The namespace can't be entered, or the kernel rejected the rules.
pub fn guard_engine(
    netns: &Namespace,
    redirect: Option<OwnedFd>,
    only_port: Option<u16>,
) -> io::Result<()> {
    let mut socket = match redirect {
        Some(redirect) => redirect.into(),
        None => inside(&netns.file, Socket::netfilter)??,
    };
    filter::guard_engine(&mut socket, only_port)
}

/// Whether port 53 is still redirected. A container can delete a table that has no owner. `redirect` is a duplicate
/// of [`DnsSockets::redirect`].
pub fn is_dns_redirected(redirect: OwnedFd, at: SocketAddr) -> bool {
    filter::is_redirected(&mut redirect.into(), at)
}

/// Removes the rules that would outlive [`DnsSockets::redirect`], of which `redirect` is a duplicate.
///
/// # Errors
/// The kernel rejected the change.
pub fn end_dns_redirect(redirect: OwnedFd, at: SocketAddr) -> io::Result<()> {
    filter::remove_unowned(&mut redirect.into(), at)
}

/// Removes the redirect of port 53 in the host's own namespace, while netnode is not running.
///
/// # Errors
/// The kernel rejected the change.
pub fn end_host_dns_redirect() -> io::Result<()> {
    filter::remove_unowned(&mut Socket::netfilter()?, filter::ENGINE)
}

/// Reuses sockets that an earlier process left open, if they are in this namespace and answer at this address.
///
/// # Errors
/// The namespace can't be entered, or the sockets can't be examined.
pub fn reuse_dns_sockets(
    netns: &Namespace,
    at: SocketAddr,
    inherited: Vec<OwnedFd>,
) -> io::Result<Option<DnsSockets>> {
    DnsSockets::reuse((netns.cookie()?, netns.is_hosts()), at, inherited)
}

fn loopback_up() -> io::Result<()> {
    let up = change(LOOPBACK, &LinkChange::Up, None).into_iter().collect();
    match Socket::route()?.batch(up)?.pop() {
        Some((_, error)) => Err(error),
        None => Ok(()),
    }
}
