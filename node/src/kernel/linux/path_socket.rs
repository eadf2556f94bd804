//! Sends and receives test packets of paths, in the namespace of an overlay.
//!
//! They leave by the tunnel and arrive at the bridge, which has an address for them. Other frames never get to the
//! socket, so it costs containers nothing. Checksums are left to the network card (`PACKET_VNET_HDR`), as for what
//! containers send: a card that writes wrong ones is found out.

use std::{
    fs::File,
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

/// Bytes of `struct virtio_net_hdr`.
const HEADER: usize = 10;
/// Its flag for a checksum that is still to be calculated (`VIRTIO_NET_HDR_F_NEEDS_CSUM`).
const UNFINISHED: u8 = 1;
/// The largest frame.
const ROOM: usize = 64 * 1024;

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

/// A socket in the namespace of one overlay, which it keeps alive. It knows bridge and tunnel by their indexes, so it
/// ends with either of them.
#[derive(Debug)]
pub struct PathSocket {
    fd: AsyncFd<OwnedFd>,
    tunnel: LinkAddr,
    /// Bound to the tunnel, whose frames all go to the bridge: it only gets an error, when the tunnel goes.
    sentinel: AsyncFd<OwnedFd>,
}

impl PathSockets {
    /// The namespaces are in this folder.
    ///
    /// # Errors
    /// The folder's parent doesn't exist, or `/proc` is missing.
    pub fn new(folder: &Path, sandboxes: Sandboxes) -> io::Result<Self> {
        let host = File::open("/proc/self/ns/net")?;
        Ok(Self(Namespaces::lasting(host, folder, sandboxes)?))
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

    /// Whether the network card calculates the checksums of what goes through a network's tunnel.
    ///
    /// # Errors
    /// There is no such tunnel, or this kernel can't tell.
    pub fn has_offload(&self, network: NetworkId) -> io::Result<bool> {
        offload::is_on(&self.0.open(&Netns::Network(network))?, VXLAN)
    }

    /// Has the kernel calculate them, for as long as the tunnel exists.
    ///
    /// # Errors
    /// There is no such tunnel, or the kernel refuses.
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
        let mut header = vec![0; HEADER];
        if frame.is_unfinished {
            let [from, at] = [SUM_FROM, SUM_AT].map(u16::to_ne_bytes);
            header = [&[UNFINISHED, 0, 0, 0, 0, 0][..], &from, &at].concat();
        }
        let bytes = [&*header, &frame.bytes].concat();
        let flags = MsgFlags::MSG_DONTWAIT;
        Ok(sendto(self.fd.get_ref().as_raw_fd(), &bytes, &self.tunnel, flags).map(drop)?)
    }

    /// The next test packet, and whether its checksum is right.
    ///
    /// # Errors
    /// The bridge or the tunnel is down or gone.
    pub async fn receive(&self) -> io::Result<(Packet, bool)> {
        let mut bytes = vec![0; ROOM];
        loop {
            let read = |fd: &OwnedFd| Ok(recv(fd.as_raw_fd(), &mut bytes, MsgFlags::MSG_DONTWAIT)?);
            let length = tokio::select! {
                length = self.fd.async_io(Interest::READABLE, read) => length?,
                _ = self.fd.ready(Interest::ERROR) => return Err(io::ErrorKind::NetworkDown.into()),
                _ = self.sentinel.ready(Interest::ERROR) => return Err(io::ErrorKind::NetworkDown.into()),
            };
            let frame = bytes.get(..length).and_then(|bytes| bytes.split_at_checked(HEADER));
            let Some(([flags, ..], frame)) = frame else { continue };
            if let Some((packet, is_right)) = Packet::decode(frame) {
                // Between namespaces of one host nobody finishes it.
                return Ok((packet, is_right || flags & UNFINISHED != 0));
            }
        }
    }
}

/// Runs on a thread that is in the namespace.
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
