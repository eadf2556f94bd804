//! Tests whether full-sized VXLAN packets pass between two hosts inside WireGuard, before any network sends its traffic
//! there.
//!
//! A raw socket gets a copy of each datagram that has passed the host's firewall, even if a VXLAN device owns the port.
//! Each host sends from a new port, so that a stateful firewall can't take its probes for replies.

use std::{
    io,
    net::{Ipv4Addr, SocketAddrV4, UdpSocket},
};

use netnode_plan::wireguard::LINK;
use nix::libc::{BPF_ABS, BPF_JEQ, BPF_JMP, BPF_K, BPF_LD, BPF_RET, BPF_W};
use rustix::net::sockopt::{Ipv4PathMtuDiscovery, set_ip_mtu_discover};
use socket2::{Domain, Protocol, SockFilter, Socket, Type};

/// The size of the IPv4 and UDP headers in bytes.
const HEADERS_LEN: u32 = 28;
/// A VXLAN header with VNI 0, which no network has (RFC 7348, section 5).
const VXLAN_HEADER: [u8; 8] = [8, 0, 0, 0, 0, 0, 0, 0];
/// The offset of the nonce in the IP packet.
const NONCE_AT: u32 = HEADERS_LEN + 8;

/// One host's end of a test. It never blocks.
#[derive(Debug)]
pub struct VxlanProbe {
    sender: UdpSocket,
    receiver: UdpSocket,
    to: SocketAddrV4,
    datagram: Vec<u8>,
}

impl VxlanProbe {
    /// Starts to listen for the probes of the host at `to`. Both ends must use the same `nonce`, and this host sends IP
    /// packets of `size` bytes.
    ///
    /// # Errors
    /// The WireGuard link doesn't exist, or permission is denied.
    pub fn open(to: SocketAddrV4, nonce: u32, size: u32) -> io::Result<Self> {
        let receiver = open_on_link(Type::RAW)?;
        let step = |code: u32, if_false, value| {
            SockFilter::new(u16::try_from(code).unwrap_or_default(), 0, if_false, value)
        };
        // Filter in the kernel, or the traffic of other hosts would fill the socket.
        receiver.attach_filter(&[
            step(BPF_LD | BPF_W | BPF_ABS, 0, NONCE_AT),
            step(BPF_JMP | BPF_JEQ | BPF_K, 1, nonce),
            step(BPF_RET | BPF_K, 0, u32::MAX),
            step(BPF_RET | BPF_K, 0, 0),
        ])?;
        let sender = open_on_link(Type::DGRAM)?;
        // Like a VXLAN device, fragment the packets that exceed the route's MTU.
        set_ip_mtu_discover(&sender, Ipv4PathMtuDiscovery::DONT)?;
        sender.bind(&SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, 0).into())?;
        let mut datagram = [&VXLAN_HEADER[..], &nonce.to_be_bytes()].concat();
        datagram.resize(usize::try_from(size.saturating_sub(HEADERS_LEN)).unwrap_or_default(), 0);
        Ok(Self { sender: sender.into(), receiver: receiver.into(), to, datagram })
    }

    /// Sends a probe. An error counts as a lost probe.
    pub fn send(&self) {
        let _ = self.sender.send_to(&self.datagram, self.to);
    }

    /// Whether a probe of the other host has arrived since the last call.
    pub fn take_arrival(&self) -> bool {
        let mut start = [0; NONCE_AT as usize + 4];
        // Check the nonce again, because the socket may have received packets before it had its filter.
        while let Ok((_, from)) = self.receiver.recv_from(&mut start) {
            let payload = start.get(HEADERS_LEN as usize..).unwrap_or_default();
            if from.ip() == *self.to.ip() && self.datagram.starts_with(payload) {
                return true;
            }
        }
        false
    }
}

fn open_on_link(kind: Type) -> io::Result<Socket> {
    let socket = Socket::new(Domain::IPV4, kind, Some(Protocol::UDP))?;
    socket.bind_device(Some(LINK.as_bytes()))?;
    socket.set_nonblocking(true)?;
    Ok(socket)
}
