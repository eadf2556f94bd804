//! Probes another host's router by sending one datagram from a new port, which may trigger an ICMP "port
//! unreachable" error.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket},
    time::Duration,
};

use tokio::time::Instant;

/// How long a probe waits for the ICMP error.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// The outstanding probes. The list stays short because only a few hosts are dialled at a time.
#[derive(Default)]
pub(super) struct Probes(Vec<(SocketAddr, UdpSocket, Instant)>);

impl Probes {
    /// Sends a probe. A send error is treated as no response.
    pub(super) fn send(&mut self, to: SocketAddr) {
        self.0.extend(open(to).ok().map(|socket| (to, socket, Instant::now())));
    }

    /// Returns the destinations that have reported "port unreachable" since the last call.
    pub(super) fn take_refused(&mut self) -> Vec<SocketAddr> {
        let is_refused = |socket: &UdpSocket| matches!(socket.take_error(), Ok(Some(error)) if error.kind() == io::ErrorKind::ConnectionRefused);
        let refused = self.0.extract_if(.., |(_, socket, _)| is_refused(socket));
        let refused = refused.map(|(to, ..)| to).collect();
        self.0.retain(|(.., sent)| sent.elapsed() < PROBE_TIMEOUT);
        refused
    }
}

fn open(to: SocketAddr) -> io::Result<UdpSocket> {
    let any: IpAddr =
        if to.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0))?;
    socket.set_nonblocking(true)?;
    socket.connect(to)?;
    socket.send(&[0])?;
    Ok(socket)
}
