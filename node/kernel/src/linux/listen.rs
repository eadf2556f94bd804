//! Opens the sockets of a DNS server inside a sandbox.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    os::fd::OwnedFd,
};

use netnode_plan::host::{links::Implied, reconcile::LinkChange};
use socket2::{Domain, Type};

use super::{
    LOOPBACK,
    dns_sockets::DnsSockets,
    filter,
    identity::Namespace,
    namespace::{inside, visit},
    socket::Socket,
    write::change,
};

/// The address of Docker's embedded resolver in a container.
pub const ENGINE_RESOLVER: SocketAddr = filter::ENGINE;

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
            change_link(LOOPBACK, &LinkChange::Up)?;
        }
        DnsSockets::open(at, is_host)
    })?
}

/// Starts to connect to a resolver from a sandbox, over TCP if `stream` is set and otherwise over UDP. At
/// [`ENGINE_RESOLVER`], this reaches Docker's embedded resolver, and traffic is rejected if there is none.
///
/// The calling thread briefly enters the sandbox, so call this only on a thread for blocking work.
///
/// # Errors
/// The namespace can't be entered, or has no route to the resolver.
pub fn connect_to_resolver(netns: &Namespace, to: SocketAddr, stream: bool) -> io::Result<OwnedFd> {
    let kind = if stream { Type::STREAM } else { Type::DGRAM };
    let open = || socket2::Socket::new(Domain::for_address(to), kind.nonblocking(), None);
    let socket = visit(&netns.file, open)??;
    if to == ENGINE_RESOLVER {
        socket.set_mark(filter::ENGINE_MARK)?;
    }
    match socket.connect(&to.into()) {
        Err(error) if error.raw_os_error() != Some(nix::libc::EINPROGRESS) => Err(error),
        _ => Ok(socket.into()),
    }
}

/// Blocks Docker's resolver, or unblocks it if `guard` is `None`.
/// `redirect` is a duplicate of [`DnsSockets::redirect`], which avoids the delay of closing a new socket.
///
/// # Errors
/// The namespace can't be entered, or the kernel rejected the rules.
pub fn guard_engine(
    netns: &Namespace,
    redirect: Option<OwnedFd>,
    guard: Option<filter::EngineGuard>,
) -> io::Result<()> {
    let mut socket = match redirect {
        Some(redirect) => redirect.into(),
        None => inside(&netns.file, Socket::netfilter)??,
    };
    filter::guard_engine(&mut socket, guard)
}

/// Redirects a sandbox's queries for Podman's `resolvers` to our server. `server` holds the address for which it
/// answers and the port on which it listens. `redirect` is a duplicate of [`DnsSockets::redirect`].
///
/// # Errors
/// The kernel rejected the rules.
pub fn redirect_podman(
    redirect: OwnedFd,
    server: (SocketAddr, u16),
    resolvers: &[IpAddr],
) -> io::Result<()> {
    filter::redirect_podman(&mut redirect.into(), server, resolvers)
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

/// Adds a local route, so that sockets which are bound to the link `index` reach an IPv4 loopback address. The kernel
/// still drops packets for that address that arrive on the link, and removes the route together with the link.
///
/// # Errors
/// The link doesn't exist.
pub fn route_loopback_address(index: u32, address: IpAddr) -> io::Result<()> {
    change_link(index, &LinkChange::Restore(Implied::Local(address.into())))
}

fn change_link(index: u32, wanted: &LinkChange) -> io::Result<()> {
    match Socket::route()?.batch(change(index, wanted, None).into_iter().collect())?.pop() {
        Some((_, error)) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
        _ => Ok(()),
    }
}
