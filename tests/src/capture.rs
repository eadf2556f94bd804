//! Watches the links between hosts for container traffic in clear text.

use std::{
    collections::BTreeSet,
    net::IpAddr,
    os::fd::AsRawFd,
    path::Path,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    thread,
    time::Duration,
};

use anyhow::Result;
use nix::{
    libc::ETH_P_ALL,
    sys::socket::{MsgFlags, recv},
};
use socket2::{Domain, Socket, Type};

use crate::namespaces::inside;

/// Text that tests send between containers. It must never be seen on a link that is meant to be encrypted.
pub const SECRET: &str = "the-password-of-the-database";
const VXLAN_PORT: [u8; 2] = 4789_u16.to_be_bytes();
const UDP: u8 = 17;
const ETHERNET_LEN: usize = 14;

/// The result of a capture.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Seen {
    /// The number of IP packets.
    pub packets: usize,
    /// The source and destination of each VXLAN packet, and of each packet with [`SECRET`].
    pub clear: BTreeSet<(IpAddr, IpAddr)>,
}

/// A capture of all links in a network namespace, which ends when this value is dropped.
#[derive(Debug)]
pub struct Capture(Arc<Tap>);

impl Capture {
    /// Starts to capture in the namespace of a switch.
    pub fn start(switch: &Path) -> Result<Self> {
        let all = i32::from(u16::try_from(ETH_P_ALL)?.to_be());
        let socket = inside(switch, || Socket::new(Domain::PACKET, Type::RAW, Some(all.into())))??;
        socket.set_recv_buffer_size(4 << 20)?;
        socket.set_read_timeout(Some(Duration::from_millis(200)))?;
        let tap = Arc::new(Tap { socket, seen: Mutex::default() });
        let shared = Arc::downgrade(&tap);
        // This thread keeps the socket's buffer from overflowing.
        thread::spawn(move || {
            while let Some(tap) = shared.upgrade() {
                if recv(tap.socket.as_raw_fd(), &mut [0], MsgFlags::MSG_PEEK).is_ok() {
                    drop(tap.drain());
                }
            }
        });
        Ok(Self(tap))
    }

    /// Returns what has passed the switch since the last call.
    pub fn take(&self) -> Seen {
        std::mem::take(&mut self.0.drain())
    }
}

#[derive(Debug)]
struct Tap {
    socket: Socket,
    seen: Mutex<Seen>,
}

impl Tap {
    /// Records the waiting packets. They are read under the lock, so that the result lacks none.
    fn drain(&self) -> MutexGuard<'_, Seen> {
        let mut seen = self.seen.lock().unwrap_or_else(PoisonError::into_inner);
        let mut buffer = vec![0; 1 << 16];
        while let Ok(length) = recv(self.socket.as_raw_fd(), &mut buffer, MsgFlags::MSG_DONTWAIT) {
            let packet = buffer.get(ETHERNET_LEN..length).unwrap_or_default();
            let Some((addresses, protocol, payload)) = parse(packet) else { continue };
            let is_vxlan = protocol == UDP && payload.get(2..4) == Some(&VXLAN_PORT);
            let has_secret = payload.windows(SECRET.len()).any(|it| it == SECRET.as_bytes());
            seen.packets += 1;
            seen.clear.extend((is_vxlan || has_secret).then_some(addresses));
        }
        seen
    }
}

/// Returns the addresses, the protocol and the payload of an IP packet without options. A later fragment has protocol 0.
fn parse(packet: &[u8]) -> Option<((IpAddr, IpAddr), u8, &[u8])> {
    let v4 = |at: usize| packet.get(at..)?.first_chunk::<4>().copied().map(IpAddr::from);
    let v6 = |at: usize| packet.get(at..)?.first_chunk::<16>().copied().map(IpAddr::from);
    match packet.first()? >> 4 {
        4 => {
            let offset = u16::from_be_bytes(*packet.get(6..)?.first_chunk()?) & 0x1fff;
            let protocol = if offset == 0 { *packet.get(9)? } else { 0 };
            Some(((v4(12)?, v4(16)?), protocol, packet.get(20..)?))
        }
        6 => Some(((v6(8)?, v6(24)?), *packet.get(6)?, packet.get(40..)?)),
        _ => None,
    }
}
