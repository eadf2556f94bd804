//! The tunnel's UDP sockets, which send and receive many datagrams of one size in each system call.
//!
//! Sending never blocks and never fails: a datagram that the kernel refuses is dropped.

use std::{
    io::{self, IoSlice, IoSliceMut},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    os::fd::{AsFd, AsRawFd, BorrowedFd},
};

use nix::{
    errno::Errno,
    libc,
    sys::socket::{
        ControlMessage, ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, sendmsg,
        setsockopt, sockopt,
    },
};
use rustix::net::sockopt::{Ipv4PathMtuDiscovery, set_ip_mtu_discover};
use socket2::{Domain, Socket, Type};

/// The size of each socket buffer in bytes, as in wireguard-go.
const SOCKET_BUFFER_SIZE: usize = 7 << 20;
/// Maximum number of datagrams in a batch, which is the kernel's `UDP_MAX_SEGMENTS` before Linux 6.9.
const MAX_BATCH_DATAGRAMS: usize = 64;
/// Maximum size of a batch in bytes, which must fit into one IP packet.
const MAX_BATCH_BYTES: usize = 65_535 - 48;

/// The two ends of a datagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Path {
    pub(crate) remote: SocketAddr,
    /// The local address, or `None` to let the routing table choose it.
    pub(crate) local: Option<IpAddr>,
}

/// The destination for encrypted datagrams.
pub(crate) trait Transmit {
    fn transmit(&mut self, datagram: &[u8], path: Path);

    /// The source address that the routing table chooses for an IPv4 endpoint. In IPv6 this is always `None`, because
    /// temporary addresses change that choice regularly.
    fn default_source(&self, remote: SocketAddr) -> Option<IpAddr>;
}

/// An IPv4 socket, and an IPv6 socket on the same port unless the kernel lacks IPv6.
pub(crate) struct Sockets {
    v4: Socket,
    v6: Option<Socket>,
    port: u16,
    sends_batches: bool,
    batch: Batch,
    control_buffer: Vec<u8>,
    /// The latest local address that the kernel refused as a source.
    lost_source: Option<IpAddr>,
}

/// Datagrams for one path. All have the size `segment_len`, except that the last may be shorter.
#[derive(Default)]
struct Batch {
    bytes: Vec<u8>,
    segment_len: usize,
    path: Option<Path>,
}

/// Received datagrams, in the same form as a [`Batch`].
pub(crate) struct Received<'a> {
    pub(crate) bytes: &'a [u8],
    pub(crate) segment_len: usize,
    pub(crate) path: Path,
}

impl Sockets {
    pub(crate) fn bind(port: u16, sends_batches: bool) -> io::Result<Self> {
        let v4 = bind((Ipv4Addr::UNSPECIFIED, port).into())?;
        let port = v4.local_addr()?.as_socket().map_or(port, |at| at.port());
        let v6 = match bind((Ipv6Addr::UNSPECIFIED, port).into()) {
            Err(error) if error.raw_os_error() == Some(libc::EAFNOSUPPORT) => None,
            result => Some(result?),
        };
        let control_buffer = nix::cmsg_space!(libc::in6_pktinfo, libc::c_int);
        let batch = Batch::default();
        Ok(Self { v4, v6, port, sends_batches, batch, control_buffer, lost_source: None })
    }

    pub(crate) fn port(&self) -> u16 {
        self.port
    }

    /// Moves to another port, or keeps the current port if that fails.
    pub(crate) fn set_port(&mut self, port: u16) -> io::Result<()> {
        if port != self.port {
            self.flush();
            *self = Self::bind(port, self.sends_batches)?;
        }
        Ok(())
    }

    /// The descriptors of the IPv4 socket and the IPv6 socket, in that order.
    pub(crate) fn descriptors(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        [Some(&self.v4), self.v6.as_ref()].into_iter().flatten().map(AsFd::as_fd)
    }

    /// Receives from one of the sockets, or returns `None` if nothing has arrived.
    pub(crate) fn receive<'a>(
        &mut self,
        is_v4: bool,
        buffer: &'a mut [u8],
    ) -> Option<Received<'a>> {
        let socket = if is_v4 { &self.v4 } else { self.v6.as_ref()? }.as_raw_fd();
        let (mut slices, control) = ([IoSliceMut::new(buffer)], Some(&mut *self.control_buffer));
        let message =
            recvmsg::<SockaddrStorage>(socket, &mut slices, control, MsgFlags::empty()).ok()?;
        let (length, sender) = (message.bytes, message.address?);
        let v4 = sender.as_sockaddr_in().map(|at| SocketAddr::from(*at));
        let remote = v4.or_else(|| sender.as_sockaddr_in6().map(|at| SocketAddr::from(*at)))?;
        let (mut segment_len, mut local) = (length, None);
        for control in message.cmsgs().ok()? {
            match control {
                ControlMessageOwned::UdpGroSegments(size) => segment_len = size.try_into().ok()?,
                // For a broadcast, this field holds an address of the receiving interface.
                ControlMessageOwned::Ipv4PacketInfo(info) => {
                    local = Some(IpAddr::from(info.ipi_spec_dst.s_addr.to_ne_bytes()));
                }
                ControlMessageOwned::Ipv6PacketInfo(info) => {
                    local = Some(IpAddr::from(info.ipi6_addr.s6_addr));
                }
                _ => {}
            }
        }
        let path = Path { remote, local };
        Some(Received { bytes: buffer.get(..length)?, segment_len: segment_len.max(1), path })
    }

    /// Sends the pending batch.
    pub(crate) fn flush(&mut self) {
        let Some(path) = self.batch.path.take() else { return };
        if self.send_batch(path).is_err()
            && path.local.is_some()
            && self.send_batch(Path { local: None, ..path }).is_ok()
        {
            self.lost_source = path.local;
        }
        self.batch.bytes.clear();
    }

    /// Returns a local address that no longer works as a source, if one was found since the last call.
    pub(crate) fn take_lost_source(&mut self) -> Option<IpAddr> {
        self.lost_source.take()
    }

    /// Returns an error only if the path itself may be invalid.
    fn send_batch(&self, path: Path) -> nix::Result<()> {
        let Batch { bytes, segment_len, .. } = &self.batch;
        // The kernel refuses a batch whose datagrams need fragmentation, and before Linux 6.11 also if the interface
        // has no checksum offload.
        let is_done = bytes.len() > *segment_len
            && matches!(
                self.send(bytes, u16::try_from(*segment_len).ok(), path),
                Ok(()) | Err(Errno::EAGAIN)
            );
        if is_done {
            return Ok(());
        }
        match bytes.chunks(*segment_len).try_for_each(|one| self.send(one, None, path)) {
            Err(Errno::EAGAIN | Errno::ENOBUFS | Errno::EPERM) => Ok(()),
            result => result,
        }
    }

    fn send(&self, bytes: &[u8], segment_len: Option<u16>, path: Path) -> nix::Result<()> {
        let socket = if path.remote.is_ipv4() { Some(&self.v4) } else { self.v6.as_ref() };
        let socket = socket.ok_or(Errno::EAFNOSUPPORT)?.as_raw_fd();
        let (v4, v6);
        let source = match path.local {
            Some(IpAddr::V4(local)) => {
                let local = libc::in_addr { s_addr: u32::from_ne_bytes(local.octets()) };
                v4 = libc::in_pktinfo { ipi_ifindex: 0, ipi_spec_dst: local, ipi_addr: local };
                Some(ControlMessage::Ipv4PacketInfo(&v4))
            }
            Some(IpAddr::V6(local)) => {
                let ipi6_addr = libc::in6_addr { s6_addr: local.octets() };
                let ipi6_ifindex =
                    if let SocketAddr::V6(at) = path.remote { at.scope_id() } else { 0 };
                v6 = libc::in6_pktinfo { ipi6_addr, ipi6_ifindex };
                Some(ControlMessage::Ipv6PacketInfo(&v6))
            }
            None => None,
        };
        let controls: &[ControlMessage<'_>] =
            match (source, segment_len.as_ref().map(ControlMessage::UdpGsoSegments)) {
                (Some(source), Some(segments)) => &[source, segments],
                (Some(only), None) | (None, Some(only)) => &[only],
                (None, None) => &[],
            };
        let to = SockaddrStorage::from(path.remote);
        sendmsg(socket, &[IoSlice::new(bytes)], controls, MsgFlags::empty(), Some(&to)).map(drop)
    }
}

impl Transmit for Sockets {
    fn default_source(&self, remote: SocketAddr) -> Option<IpAddr> {
        // Connecting looks up the route, and sends nothing.
        let probe = remote.is_ipv4().then(|| Socket::new(Domain::IPV4, Type::DGRAM, None))?.ok()?;
        probe.connect(&remote.into()).ok()?;
        Some(probe.local_addr().ok()?.as_socket()?.ip())
    }

    /// Adds the datagram to the batch. Call [`Sockets::flush`] before waiting.
    fn transmit(&mut self, datagram: &[u8], path: Path) {
        if self.batch.path != Some(path) || datagram.len() > self.batch.segment_len {
            self.flush();
            (self.batch.path, self.batch.segment_len) = (Some(path), datagram.len().max(1));
        }
        let Batch { bytes, segment_len, .. } = &mut self.batch;
        bytes.extend_from_slice(datagram);
        let limit = MAX_BATCH_BYTES.min(MAX_BATCH_DATAGRAMS * *segment_len);
        let is_full = bytes.len() + *segment_len > limit;
        if is_full || datagram.len() < *segment_len || !self.sends_batches {
            self.flush();
        }
    }
}

fn bind(at: SocketAddr) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(at), Type::DGRAM.nonblocking(), None)?;
    if at.is_ipv4() {
        socket.set_broadcast(true)?;
        setsockopt(&socket, sockopt::Ipv4PacketInfo, &true)?;
        // Like the kernel's WireGuard, let routers fragment the packets.
        set_ip_mtu_discover(&socket, Ipv4PathMtuDiscovery::DONT)?;
    } else {
        socket.set_only_v6(true)?;
        setsockopt(&socket, sockopt::Ipv6RecvPacketInfo, &true)?;
    }
    // These options only affect speed. In a user namespace, the system's limits apply to the buffers.
    let _ = setsockopt(&socket, sockopt::UdpGroSegment, &true);
    let _ = setsockopt(&socket, sockopt::RcvBufForce, &SOCKET_BUFFER_SIZE)
        .or_else(|_| setsockopt(&socket, sockopt::RcvBuf, &SOCKET_BUFFER_SIZE));
    let _ = setsockopt(&socket, sockopt::SndBufForce, &SOCKET_BUFFER_SIZE)
        .or_else(|_| setsockopt(&socket, sockopt::SndBuf, &SOCKET_BUFFER_SIZE));
    socket.bind(&at.into())?;
    Ok(socket)
}
