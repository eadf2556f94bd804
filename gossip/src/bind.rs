//! Opens the two sockets of a node, UDP and TCP on one port number, with buffers large enough for
//! bursts.
//!
//! This module must never leave one of the pair open when the other can't be opened.

use std::{
    io::{self, ErrorKind},
    net::{Ipv6Addr, SocketAddr},
};

use socket2::{Domain, Protocol, SockRef, Socket, Type};
use tokio::net::{TcpListener, TcpSocket, TcpStream, UdpSocket};

use crate::limits::Limits;

/// Attempts to find a port that is free for both protocols when port 0 is configured.
const PORT_TRIES: usize = 32;

/// Length of the TCP accept queue.
const BACKLOG: i32 = 256;

/// Why the sockets could not be opened. Nothing stays open.
#[derive(Debug, thiserror::Error)]
pub enum BindError {
    /// The port is in use by another process.
    #[error("{protocol} {address} is already in use by another process")]
    InUse {
        /// The requested address.
        address: SocketAddr,
        /// "UDP" or "TCP".
        protocol: &'static str,
    },
    /// Permission was denied, for example for a privileged port below 1024.
    #[error("not permitted to listen on {protocol} {address}")]
    Permission {
        /// The requested address.
        address: SocketAddr,
        /// "UDP" or "TCP".
        protocol: &'static str,
    },
    /// No interface of this host has the address.
    #[error("{} is not an address of this host", address.ip())]
    NotAvailable {
        /// The requested address.
        address: SocketAddr,
    },
    /// Any other system error.
    #[error("failed to listen on {protocol} {address}: {error}")]
    Other {
        /// The requested address.
        address: SocketAddr,
        /// "UDP" or "TCP".
        protocol: &'static str,
        /// The system error.
        error: io::Error,
    },
}

impl BindError {
    fn new(address: SocketAddr, protocol: &'static str, error: io::Error) -> Self {
        match error.kind() {
            ErrorKind::AddrInUse => Self::InUse { address, protocol },
            ErrorKind::PermissionDenied => Self::Permission { address, protocol },
            ErrorKind::AddrNotAvailable => Self::NotAvailable { address },
            _ => Self::Other { address, protocol, error },
        }
    }
}

/// The two sockets of one node.
pub(crate) struct Sockets {
    pub(crate) udp: UdpSocket,
    pub(crate) tcp: TcpListener,
    pub(crate) local: SocketAddr,
}

/// Binds both sockets; port 0 finds a port that is free for both.
pub(crate) fn bind(listen: SocketAddr, limits: &Limits) -> Result<Sockets, BindError> {
    let mut tries = if listen.port() == 0 { PORT_TRIES } else { 1 };
    loop {
        tries -= 1;
        match bind_pair(listen, Binding::Usual, limits) {
            // The port chosen for TCP may be taken for UDP: try another.
            Err(BindError::InUse { .. }) if tries > 0 => {}
            result => return result,
        }
    }
}

/// Binds both sockets to `[::]:port` for IPv6 only, so that they can share the port with a pair of IPv4 sockets.
pub(crate) fn bind_ipv6(port: u16, limits: &Limits) -> Result<Sockets, BindError> {
    bind_pair((Ipv6Addr::UNSPECIFIED, port).into(), Binding::Ipv6Only, limits)
}

/// Binds both sockets to an IPv4 address that the host need not have yet.
pub(crate) fn bind_unassigned(listen: SocketAddr, limits: &Limits) -> Result<Sockets, BindError> {
    bind_pair(listen, Binding::Unassigned, limits)
}

/// How a socket is bound.
#[derive(Clone, Copy)]
enum Binding {
    /// An IPv6 socket also serves IPv4.
    Usual,
    Ipv6Only,
    /// No interface needs to have the IPv4 address.
    Unassigned,
}

fn bind_pair(listen: SocketAddr, binding: Binding, limits: &Limits) -> Result<Sockets, BindError> {
    let (tcp, local) = bind_tcp(listen, binding).map_err(|e| BindError::new(listen, "TCP", e))?;
    let udp = bind_udp(local, binding, limits).map_err(|e| BindError::new(local, "UDP", e))?;
    Ok(Sockets { udp, tcp, local })
}

fn bind_tcp(address: SocketAddr, binding: Binding) -> io::Result<(TcpListener, SocketAddr)> {
    let socket = open(address, binding, Type::STREAM, Protocol::TCP)?;
    // Lets a restarted process bind while connections of the previous one linger in TIME_WAIT.
    socket.set_reuse_address(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    let listener = TcpListener::from_std(socket.into())?;
    let local = listener.local_addr()?;
    Ok((listener, local))
}

fn bind_udp(address: SocketAddr, binding: Binding, limits: &Limits) -> io::Result<UdpSocket> {
    let socket = open(address, binding, Type::DGRAM, Protocol::UDP)?;
    set_buffer_sizes(&socket, limits);
    // Allow broadcasts, with which an isolated node searches its subnet for peers. Ignore a failure, because the node
    // can run without them.
    let _ = socket.set_broadcast(true);
    socket.bind(&address.into())?;
    UdpSocket::from_std(socket.into())
}

fn open(
    address: SocketAddr,
    binding: Binding,
    kind: Type,
    protocol: Protocol,
) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), kind, Some(protocol))?;
    socket.set_nonblocking(true)?;
    if address.is_ipv6() {
        // If the system doesn't let a socket on `[::]` accept IPv4, the socket serves only IPv6.
        let _ = socket.set_only_v6(matches!(binding, Binding::Ipv6Only));
    }
    #[cfg(target_os = "linux")]
    if matches!(binding, Binding::Unassigned) {
        socket.set_freebind_v4(true)?;
    }
    Ok(socket)
}

/// Sets the socket buffer sizes. If the kernel grants less, bursts cause packet loss sooner.
fn set_buffer_sizes(socket: &Socket, limits: &Limits) {
    let _ = socket.set_recv_buffer_size(limits.receive_buffer);
    let _ = socket.set_send_buffer_size(limits.send_buffer);
    #[cfg(target_os = "linux")]
    {
        use nix::sys::socket::{setsockopt, sockopt};
        // With CAP_NET_ADMIN the system's limit (net.core.rmem_max) does not apply.
        let _ = setsockopt(socket, sockopt::RcvBufForce, &limits.receive_buffer);
        let _ = setsockopt(socket, sockopt::SndBufForce, &limits.send_buffer);
    }
}

/// Opens a TCP connection from the listening IP address, unless that is a wildcard. On a multi-homed host,
/// TCP and UDP could otherwise use different source addresses, which would break firewall rules and the
/// peers' per-source limits.
pub(crate) async fn dial(local: SocketAddr, to: SocketAddr) -> io::Result<TcpStream> {
    if local.ip().is_unspecified() || local.is_ipv4() != to.is_ipv4() {
        return TcpStream::connect(map_to_local_family(local, to)).await;
    }
    let socket = if to.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    socket.bind(SocketAddr::new(local.ip(), 0))?;
    socket.connect(to).await
}

/// Converts `to` to an IPv4-mapped address if it is IPv4 and `local` is IPv6.
pub(crate) fn map_to_local_family(local: SocketAddr, to: SocketAddr) -> SocketAddr {
    match (local, to) {
        (SocketAddr::V6(_), SocketAddr::V4(v4)) => {
            SocketAddr::new(v4.ip().to_ipv6_mapped().into(), v4.port())
        }
        _ => to,
    }
}

/// The plain IPv4 form of an address that arrived IPv4-mapped on an IPv6 socket.
pub(crate) fn canonical(from: SocketAddr) -> SocketAddr {
    match from {
        SocketAddr::V6(v6) if v6.ip().to_ipv4_mapped().is_some() => {
            SocketAddr::new(v6.ip().to_canonical(), v6.port())
        }
        _ => from,
    }
}

/// Disables Nagle's algorithm: small messages are mostly answers that a peer waits for.
pub(crate) fn disable_nagle(stream: &TcpStream) {
    let _ = SockRef::from(stream).set_tcp_nodelay(true);
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn dialled_from(local: &str) -> SocketAddr {
        let (listener, there) = bind_tcp(([127, 0, 1, 77], 0).into(), Binding::Usual).unwrap();
        let (dialled, accepted) =
            tokio::join!(dial(local.parse().unwrap(), there), listener.accept());
        dialled.unwrap();
        accepted.unwrap().1
    }

    #[tokio::test]
    async fn outgoing_streams_use_the_listen_address_as_their_source() {
        assert_eq!(dialled_from("127.0.1.78:7940").await.ip().to_string(), "127.0.1.78");
    }

    #[tokio::test]
    async fn the_os_picks_the_source_ip_if_the_listen_address_is_a_wildcard_or_of_another_family() {
        assert!(dialled_from("0.0.0.0:7940").await.ip().is_loopback());
        assert!(dialled_from("[::1]:7940").await.ip().is_loopback());
    }
}
