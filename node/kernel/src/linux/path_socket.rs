//! Sends and receives path test packets in an overlay's namespace.
//!
//! Test packets leave through the tunnel, and are addressed to the peer's bridge. Other frames never reach
//! the socket, so container traffic is not slowed down. Checksums are offloaded (`PACKET_VNET_HDR`) as for
//! container traffic, which exposes network cards that compute them incorrectly.

use std::{
    io,
    os::fd::{AsRawFd, OwnedFd},
    path::Path,
};

use netnode_plan::{
    host::{
        links::Netns,
        overlay::{BRIDGE, VXLAN},
        paths::{Frame, Packet, SUM_AT, SUM_FROM},
    },
    records::NetworkId,
};
use nix::{
    ifaddrs::getifaddrs,
    libc, setsockopt_impl, sockopt_impl,
    sys::socket::{
        AddressFamily, LinkAddr, MsgFlags, SockFlag, SockProtocol, SockType, bind, recv, sendto,
        setsockopt, socket,
    },
};
use tokio::io::{Interest, unix::AsyncFd};

use super::{
    namespace::{Namespaces, inside},
    offload,
    sandboxes::Sandboxes,
};

/// Size of `struct virtio_net_hdr`.
const HEADER_LEN: usize = 10;
/// `VIRTIO_NET_HDR_F_NEEDS_CSUM`: the checksum has not been computed yet.
const NEEDS_CSUM: u8 = 1;
/// Maximum frame size in bytes.
const MAX_FRAME_BYTES: usize = 64 * 1024;

sockopt_impl!(
    /// Frames begin with a `struct virtio_net_hdr` (packet(7)).
    NetworkHeader,
    SetOnly,
    libc::SOL_PACKET,
    libc::PACKET_VNET_HDR,
    bool
);

/// Opens sockets in the namespaces of overlays.
#[derive(Debug)]
pub struct PathSockets(Namespaces);

/// A packet socket in an overlay's namespace, which it keeps alive. It refers to the bridge and tunnel by
/// index, so it fails if either is deleted.
#[derive(Debug)]
pub struct PathSocket {
    fd: AsyncFd<OwnedFd>,
    tunnel: LinkAddr,
    /// A packet socket on the VXLAN device, which exists only to report an error when that device is deleted. It
    /// receives no frames, because the bridge takes them all.
    sentinel: AsyncFd<OwnedFd>,
}

impl PathSockets {
    /// Uses the network namespaces mounted in `folder`.
    ///
    /// # Errors
    /// The folder's parent doesn't exist, or `/proc` is missing.
    pub fn new(folder: &Path, sandboxes: Sandboxes) -> io::Result<Self> {
        Ok(Self(Namespaces::persistent(folder, sandboxes)?))
    }

    /// Opens a socket.
    ///
    /// # Errors
    /// The network has no namespace or no tunnel on this host.
    pub fn open(&self, network: NetworkId) -> io::Result<PathSocket> {
        let namespace = self.0.open(&Netns::Network(network))?;
        let (fds, tunnel) = inside(&namespace, open)??;
        #[expect(
            deprecated,
            reason = "what is owned here stays open; its successor is unsafe to call"
        )]
        let [fd, sentinel] =
            fds.map(|fd| AsyncFd::with_interest(fd, Interest::READABLE | Interest::ERROR));
        Ok(PathSocket { fd: fd?, tunnel, sentinel: sentinel? })
    }

    /// Whether checksum offload is enabled on a network's tunnel.
    ///
    /// # Errors
    /// The tunnel doesn't exist, or the kernel doesn't support the query.
    pub fn has_offload(&self, network: NetworkId) -> io::Result<bool> {
        offload::is_on(&self.0.open(&Netns::Network(network))?, VXLAN)
    }

    /// Disables checksum offload for the lifetime of a network's tunnel.
    ///
    /// # Errors
    /// The tunnel doesn't exist, or the kernel rejects the change.
    pub fn stop_offload(&self, network: NetworkId) -> io::Result<()> {
        offload::switch_off(&self.0.open(&Netns::Network(network))?, VXLAN)
    }
}

impl PathSocket {
    /// Sends a frame through the tunnel.
    ///
    /// # Errors
    /// The tunnel is down or gone, or the frame is too large for it.
    pub fn send(&self, frame: &Frame) -> io::Result<()> {
        let mut header = vec![0; HEADER_LEN];
        if frame.is_unfinished {
            let [from, at] = [SUM_FROM, SUM_AT].map(u16::to_ne_bytes);
            header = [&[NEEDS_CSUM, 0, 0, 0, 0, 0][..], &from, &at].concat();
        }
        let bytes = [&*header, &frame.bytes].concat();
        let flags = MsgFlags::MSG_DONTWAIT;
        Ok(sendto(self.fd.get_ref().as_raw_fd(), &bytes, &self.tunnel, flags).map(drop)?)
    }

    /// Receives the next test packet, and returns it with whether its checksum is valid.
    ///
    /// # Errors
    /// The bridge or the tunnel is down or was deleted.
    pub async fn receive(&self) -> io::Result<(Packet, bool)> {
        let mut bytes = vec![0; MAX_FRAME_BYTES];
        loop {
            let read = |fd: &OwnedFd| Ok(recv(fd.as_raw_fd(), &mut bytes, MsgFlags::MSG_DONTWAIT)?);
            let length = tokio::select! {
                length = self.fd.async_io(Interest::READABLE, read) => length?,
                _ = self.fd.ready(Interest::ERROR) => return Err(io::ErrorKind::NetworkDown.into()),
                _ = self.sentinel.ready(Interest::ERROR) => return Err(io::ErrorKind::NetworkDown.into()),
            };
            let frame = bytes.get(..length).and_then(|bytes| bytes.split_at_checked(HEADER_LEN));
            let Some(([flags, ..], frame)) = frame else { continue };
            if let Some((packet, is_right)) = Packet::decode(frame) {
                // Treat a checksum that is not computed yet as valid. The kernel never computes it for packets between
                // namespaces on one machine.
                return Ok((packet, is_right || flags & NEEDS_CSUM != 0));
            }
        }
    }
}

/// Opens packet sockets on the bridge and the tunnel. The calling thread must be in the overlay's namespace.
fn open() -> io::Result<([OwnedFd; 2], LinkAddr)> {
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let new = || socket(AddressFamily::Packet, SockType::Raw, flags, SockProtocol::EthIp);
    let (fd, sentinel) = (new()?, new()?);
    setsockopt(&fd, NetworkHeader, &true)?;
    let link = |name: &str| -> io::Result<LinkAddr> {
        let found = getifaddrs()?.filter(|link| link.interface_name == name);
        let mut found = found.filter_map(|link| Some(*link.address?.as_link_addr()?));
        found.next().ok_or_else(|| io::ErrorKind::NotFound.into())
    };
    bind(fd.as_raw_fd(), &link(BRIDGE)?)?;
    let tunnel = link(VXLAN)?;
    bind(sentinel.as_raw_fd(), &tunnel)?;
    Ok(([fd, sentinel], tunnel))
}
