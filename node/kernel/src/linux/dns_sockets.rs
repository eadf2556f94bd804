//! Opens the listening sockets of a sandbox's DNS server, or validates sockets inherited from the previous
//! process.

use std::{
    io::{self, ErrorKind},
    net::{SocketAddr, TcpListener, UdpSocket},
    os::fd::{AsFd, BorrowedFd, OwnedFd},
};

use nix::libc::{AF_NETLINK, NETLINK_NETFILTER};
use socket2::{Domain, Protocol, SockRef};

use super::{filter, identity::namespace_cookie, socket::Socket};

/// The standard DNS port (RFC 1035, 4.2).
const PORT: u16 = 53;
/// Attempts to find a port that is free for both UDP and TCP.
const MAX_BIND_ATTEMPTS: usize = 8;

/// The sockets of a DNS server in a sandbox. They keep the sandbox's namespace alive.
#[derive(Debug)]
pub struct DnsSockets {
    /// The socket for UDP queries.
    pub udp: UdpSocket,
    /// The listener for TCP queries.
    pub tcp: TcpListener,
    /// The netlink socket that manages the `nf_tables` rules which redirect port 53 to the server's port. Closing it
    /// together with `udp` and `tcp` ends the redirect.
    pub redirect: Option<OwnedFd>,
    /// The kernel's error if it rejected the rules that redirect port 53. If those rules were accepted, the error for
    /// the additional rules that handle queries from nested containers.
    pub rejection: Option<io::Error>,
}

impl DnsSockets {
    /// Borrows the descriptors of both DNS sockets and, if present, of `redirect`.
    pub fn files(&self) -> Vec<BorrowedFd<'_>> {
        let redirect = self.redirect.as_ref().map(AsFd::as_fd);
        [self.udp.as_fd(), self.tcp.as_fd()].into_iter().chain(redirect).collect()
    }

    /// Whether the kernel prevents other programs from changing the redirect of `at`.
    pub fn is_redirect_owned(&self, at: SocketAddr) -> bool {
        let redirect = self.redirect.as_ref().and_then(|file| file.try_clone().ok());
        redirect.is_some_and(|redirect| filter::is_redirect_owned(&mut redirect.into(), at))
    }

    /// Whether these sockets intercept queries to Docker's embedded resolver, which is then reachable through
    /// [`connect_to_resolver`](super::connect_to_resolver).
    pub fn precede_engine(&self, at: SocketAddr) -> bool {
        self.redirect.is_some() && at == filter::ENGINE
    }

    /// Opens the sockets that receive DNS queries sent to `at`, in the calling thread's namespace.
    ///
    /// The sockets bind port 53 itself only if the kernel can't redirect that port to another port.
    pub(super) fn open(at: SocketAddr, is_host: bool) -> io::Result<Self> {
        let mut rejection = None;
        if at.port() == PORT {
            match Self::open_redirected(at, is_host) {
                Err(error) if error.kind() != ErrorKind::ResourceBusy => rejection = Some(error),
                opened => return opened,
            }
        }
        // Bind TCP before UDP, because the TCP bind fails if another server already listens at this address.
        let tcp = TcpListener::bind(at)?;
        Ok(Self { udp: UdpSocket::bind(at)?, tcp, redirect: None, rejection })
    }

    /// Reuses the DNS sockets inherited from the previous netnode process. All of them must belong to the network
    /// namespace that `cookie` identifies, and must receive the queries sent to `at`.
    pub(super) fn reuse(
        (cookie, is_host): (Option<u64>, bool),
        at: SocketAddr,
        inherited: Vec<OwnedFd>,
    ) -> io::Result<Option<Self>> {
        let (mut udp, mut tcp, mut redirect) = (None, None, None);
        let netfilter = (Domain::from(AF_NETLINK), Some(Protocol::from(NETLINK_NETFILTER)));
        // Keep only the sockets that belong to this namespace. Before Linux 5.14, all namespace cookies are `None` and
        // every socket passes. That is safe because the sockets were stored under a name that contains the namespace's
        // inode, which the kernel doesn't reuse while they are open.
        for socket in inherited.into_iter().filter(|socket| namespace_cookie(socket) == cookie) {
            let asked = SockRef::from(&socket);
            let kind = (asked.domain()?, asked.protocol()?);
            if kind == (Domain::for_address(at), Some(Protocol::UDP)) {
                udp = Some(UdpSocket::from(socket));
            } else if kind == (Domain::for_address(at), Some(Protocol::TCP)) {
                tcp = Some(TcpListener::from(socket));
            } else if kind == netfilter {
                redirect = Some(Socket::from(socket));
            }
        }
        let (Some(udp), Some(tcp)) = (udp, tcp) else { return Ok(None) };
        let (own, of_tcp) = (udp.local_addr()?, tcp.local_addr()?);
        let is_redirected = at.port() == PORT
            && own.ip() == at.ip()
            && redirect.as_mut().is_some_and(|owner| {
                filter::is_redirected(owner, at)
                    && !(is_host && filter::has_owned_host_table(owner, at))
            });
        Ok(match redirect.filter(|_| is_redirected) {
            _ if own != of_tcp => None,
            // Add the rules of `moved_resolver`, which a table created by an earlier release lacks.
            Some(owner) => Some(Self::with_moved_resolver((udp, tcp), owner, at, own.port())),
            // Don't reuse sockets that are bound directly to port 53. That binding is only a fallback, and the kernel
            // may be able to redirect the port this time.
            None => (own == at && at.port() != PORT).then_some(Self {
                udp,
                tcp,
                redirect: None,
                rejection: None,
            }),
        })
    }

    /// Opens sockets on another port of the same address, and redirects port 53 to it.
    fn open_redirected(at: SocketAddr, is_host: bool) -> io::Result<Self> {
        let (udp, tcp) = bind_pair(at)?;
        let mut socket = Socket::netfilter()?;
        let port = tcp.local_addr()?.port();
        filter::redirect(&mut socket, at, port, is_host)?;
        Ok(Self::with_moved_resolver((udp, tcp), socket, at, port))
    }

    /// Adds the rules for containers that query Docker's resolver at another address (see `moved_resolver`). Queries to
    /// `at` work without these rules.
    fn with_moved_resolver(
        (udp, tcp): (UdpSocket, TcpListener),
        mut owner: Socket,
        at: SocketAddr,
        port: u16,
    ) -> Self {
        let added = (at == filter::ENGINE).then(|| filter::follow_moved_resolver(&mut owner, port));
        Self { udp, tcp, redirect: Some(owner.into()), rejection: added.and_then(Result::err) }
    }
}

/// Opens a UDP and a TCP socket on one port, which the kernel chooses.
fn bind_pair(at: SocketAddr) -> io::Result<(UdpSocket, TcpListener)> {
    let mut opened = Err(ErrorKind::AddrNotAvailable.into());
    for _ in 0..MAX_BIND_ATTEMPTS {
        let tcp = TcpListener::bind((at.ip(), 0))?;
        opened = UdpSocket::bind(tcp.local_addr()?).map(|udp| (udp, tcp));
        if opened.is_ok() {
            break;
        }
    }
    opened.map_err(|_| ErrorKind::AddrNotAvailable.into())
}
