//! Proves that a packet does not arrive, without relying on a timeout.
//!
//! A [`Probe`] opens a raw socket in every network namespace of the test, and then sends its packets. A raw socket gets a
//! copy of each packet that the namespace's packet filter accepts for local delivery, whether or not a program listens.
//! The probe reads these sockets after [`queues`] has shown that the kernel no longer holds the packets anywhere. So a
//! packet that arrives late, in an unexpected namespace, or without a reply is still noticed.
//!
//! The kernel's WireGuard and IPsec can pass packets to worker threads, which [`queues`] can't see. Where a probe could take such a
//! path, send a marker along the same path before you ask for the probe's fate.

pub(crate) mod queues;
mod tests;

use std::{
    fs,
    io::{self, ErrorKind, Read},
    net::{IpAddr, SocketAddr, UdpSocket},
    path::{Path, PathBuf},
    sync::atomic::{AtomicU64, Ordering},
};

use netdb_tests::{namespaces, ping::echo_request};
use socket2::{Domain, Protocol, Socket, Type};

use crate::{lab::inside, talk::Flow};
use queues::{FastArp, Neighbours};

/// The number of packets in a probe. The first packet may only create the state that lets the others through.
pub(crate) const PACKETS: usize = 3;
/// The size of the token in the payload of a probe, and the payload of an ordinary ping.
const TOKEN: usize = 16;
const PAYLOAD: usize = 56;
/// netnode's cluster port. A probe ignores SYNs to this port, because the daemons may connect to each other at any
/// time.
const CLUSTER_PORT: u16 = 7117;
/// Flags in byte 13 of a TCP header.
const SYN: u8 = 0x02;
const ACK: u8 = 0x10;

/// The outcome of a probe.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Fate {
    /// No namespace received it: it was dropped, or a packet filter or the routing table rejected it.
    Blocked,
    /// The owner of the destination address received it, and refused the connection because the TCP port is closed.
    Refused,
    /// These namespaces received it, but the sender got no positive reply.
    Delivered(Vec<PathBuf>),
    /// The sender got an echo reply, or the TCP connection was established.
    Answered,
}

/// Whether pings to an address are delivered nowhere.
pub(crate) fn is_silent(from: &Path, to: IpAddr) -> bool {
    Probe::ping(from, to, PAYLOAD).has_fate(&Fate::Blocked)
}

/// Whether TCP connection requests are delivered nowhere.
pub(crate) fn is_blocked(from: &Path, to: &str) -> bool {
    Probe::connect(from, to).has_fate(&Fate::Blocked)
}

/// Whether TCP connection requests reach the owner of the address and are refused there, which shows that the port is
/// not forwarded anywhere.
pub(crate) fn is_refused(from: &Path, to: &str) -> bool {
    Probe::connect(from, to).has_fate(&Fate::Refused)
}

/// Waits until the packets that were sent before are delivered or dropped, for tests that watch the destination themselves.
pub(crate) fn drain_all() {
    let open = |namespace: PathBuf| namespaces::inside(&namespace, Neighbours::open).ok();
    let tables: Vec<_> = all_namespaces().into_iter().filter_map(open).collect();
    queues::drain(&tables.iter().collect::<Vec<_>>());
}

/// Packets that were sent, and the sockets that watch for them.
pub(crate) struct Probe {
    from: PathBuf,
    to: IpAddr,
    protocol: Protocol,
    /// Identifies the ICMP and UDP packets of this probe, even after address translation.
    token: Vec<u8>,
    observers: Vec<Observer>,
    /// The sending sockets.
    senders: Vec<Socket>,
    _arp: Option<FastArp>,
}

/// The sockets that watch one network namespace for a probe's packets.
struct Observer {
    namespace: PathBuf,
    packets: Socket,
    neighbours: Neighbours,
    owns_destination: bool,
}

impl Probe {
    /// Sends echo requests with this many bytes of payload.
    pub(crate) fn ping(from: &Path, to: IpAddr, payload: usize) -> Self {
        let protocol = if to.is_ipv4() { Protocol::ICMPV4 } else { Protocol::ICMPV6 };
        Self::send(from, to, protocol, |token| {
            let socket = inside(from, || raw_socket(to, protocol));
            let mut payload = vec![0; payload];
            payload[..TOKEN].copy_from_slice(token);
            // Use a fresh ICMP identifier. If it matched an earlier ping, conntrack would treat the probe as part of
            // that connection.
            let identifier = [token[TOKEN - 2] | 0x80, token[TOKEN - 1]];
            let request = echo_request(to, identifier, 0, &payload);
            let sent = socket.send_to(&request, &SocketAddr::new(to, 0).into());
            sent.map(|_| Some(socket))
        })
    }

    /// Starts TCP connections.
    pub(crate) fn connect(from: &Path, to: &str) -> Self {
        let to: SocketAddr = to.parse().unwrap();
        assert_ne!(to.port(), CLUSTER_PORT, "a probe can't be told apart from cluster traffic");
        Self::send(from, to.ip(), Protocol::TCP, |_| {
            let socket = inside(from, || Socket::new(Domain::for_address(to), Type::STREAM, None))?;
            socket.set_nonblocking(true)?;
            match socket.connect(&to.into()) {
                Err(error) if error.raw_os_error() != Some(nix::libc::EINPROGRESS) => Err(error),
                _ => Ok(Some(socket)),
            }
        })
    }

    /// Sends datagrams on a UDP flow that was opened in `from`. The probe doesn't read replies, so the flow still gets
    /// them.
    pub(crate) fn datagram(from: &Path, flow: &Flow) -> Self {
        let socket = flow.socket();
        let to = socket.peer_addr().unwrap().ip();
        Self::send(from, to, Protocol::UDP, |token| {
            // Clear any pending ICMP error from an earlier datagram, which would otherwise make `send` fail without
            // sending.
            socket.take_error()?;
            socket.send(token).map(|_| None)
        })
    }

    fn send(
        from: &Path,
        to: IpAddr,
        protocol: Protocol,
        send_one: impl Fn(&[u8]) -> io::Result<Option<Socket>>,
    ) -> Self {
        static NEXT_TOKEN: AtomicU64 = AtomicU64::new(0);
        let token =
            [*b"silence?", NEXT_TOKEN.fetch_add(1, Ordering::Relaxed).to_be_bytes()].concat();
        let observe = |namespace| Observer::open(namespace, to, protocol);
        let observers: Vec<_> = all_namespaces().into_iter().filter_map(observe).collect();
        assert!(
            observers.iter().any(|it| it.namespace == from),
            "{} is not observed",
            from.display()
        );
        let arp = to.is_ipv4().then(|| FastArp::enable(from));
        let mut senders = Vec::new();
        for _ in 0..PACKETS {
            match send_one(&token) {
                Ok(socket) => senders.extend(socket),
                Err(error) => assert!(is_rejection(&error), "no probe was sent to {to}: {error}"),
            }
            queues::drain_backlogs();
        }
        Self { from: from.to_owned(), to, protocol, token, observers, senders, _arp: arp }
    }

    /// Waits until the packets and their replies are delivered or dropped, and returns the outcome.
    pub(crate) fn fate(self) -> Fate {
        queues::drain(&self.observers.iter().map(|it| &it.neighbours).collect::<Vec<_>>());
        let (mut receivers, mut is_answered) = (Vec::new(), false);
        for observer in &self.observers {
            let packets = observer.received(self.to);
            if packets.iter().any(|packet| self.is_request(packet)) {
                receivers.push(observer);
            }
            is_answered |=
                observer.namespace == self.from && packets.iter().any(|it| self.is_reply(it));
        }
        let is_refused = |socket: &Socket| {
            socket.take_error().unwrap().is_some_and(|it| it.kind() == ErrorKind::ConnectionRefused)
        };
        if is_answered || self.senders.iter().any(|socket| socket.peer_addr().is_ok()) {
            Fate::Answered
        } else if receivers.is_empty() {
            Fate::Blocked
        } else if receivers.iter().all(|it| it.owns_destination)
            && self.senders.iter().any(is_refused)
        {
            Fate::Refused
        } else {
            Fate::Delivered(receivers.iter().map(|it| it.namespace.clone()).collect())
        }
    }

    /// Prints an unexpected fate, because a failed `assert!` would not show it.
    fn has_fate(self, expected: &Fate) -> bool {
        let (from, to) = (self.from.clone(), self.to);
        let fate = self.fate();
        if fate != *expected {
            println!("probe from {} to {to}: {fate:?}, expected {expected:?}", from.display());
        }
        fate == *expected
    }

    fn is_request(&self, packet: &[u8]) -> bool {
        match self.protocol {
            // Match any SYN that a daemon can't have sent: a SYN has no payload to carry a token, and NAT may have
            // changed both of its ports. Daemons connect to the cluster port, and check the containers of an absent
            // host with a bare header. The kernel's SYNs always have options.
            Protocol::TCP => {
                let has_options = packet[12] >> 4 > 5;
                packet[13] & (SYN | ACK) == SYN
                    && has_options
                    && packet[2..4] != CLUSTER_PORT.to_be_bytes()
            }
            _ => self.has_token(packet) && !self.is_reply(packet),
        }
    }

    fn is_reply(&self, packet: &[u8]) -> bool {
        let echo_reply = match self.protocol {
            Protocol::ICMPV4 => 0,
            Protocol::ICMPV6 => 129,
            _ => return false,
        };
        packet[0] == echo_reply && self.has_token(packet)
    }

    /// The headers of UDP and of ICMP echo both have eight bytes. An ICMP error quotes the token at another offset.
    fn has_token(&self, packet: &[u8]) -> bool {
        packet.get(8..8 + TOKEN) == Some(&self.token)
    }
}

impl Observer {
    /// Returns `None` if a daemon has removed the namespace since it was listed.
    fn open(namespace: PathBuf, to: IpAddr, protocol: Protocol) -> Option<Self> {
        let open =
            || (raw_socket(to, protocol), Neighbours::open(), UdpSocket::bind((to, 0)).is_ok());
        match namespaces::inside(&namespace, open) {
            Ok((packets, neighbours, owns_destination)) => {
                Some(Self { namespace, packets, neighbours, owns_destination })
            }
            Err(error) => {
                assert!(!all_namespaces().contains(&namespace), "{error:#}");
                None
            }
        }
    }

    /// The start of each received packet, without the IP header.
    fn received(&self, to: IpAddr) -> Vec<Vec<u8>> {
        let (mut packets, mut buffer) = (Vec::new(), [0; 128]);
        loop {
            match (&self.packets).read(&mut buffer) {
                Ok(length) => {
                    // Only IPv4 raw sockets return the IP header.
                    let header = if to.is_ipv4() { usize::from(buffer[0] & 15) * 4 } else { 0 };
                    packets.push(buffer[header..length].to_vec());
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => return packets,
                Err(error) => panic!("reading in {}: {error}", self.namespace.display()),
            }
        }
    }
}

fn raw_socket(to: IpAddr, protocol: Protocol) -> Socket {
    let domain = Domain::for_address(SocketAddr::new(to, 0));
    let socket = Socket::new(domain, Type::RAW, Some(protocol)).unwrap();
    socket.set_nonblocking(true).unwrap();
    socket
}

/// Whether the sender's routing table or packet filter rejected the packet. Any other error is a fault of the test.
fn is_rejection(error: &io::Error) -> bool {
    use ErrorKind::{HostUnreachable, NetworkUnreachable, PermissionDenied};
    // WireGuard rejects packets for a peer whose address it doesn't know.
    matches!(error.kind(), NetworkUnreachable | HostUnreachable | PermissionDenied)
        || error.raw_os_error() == Some(nix::libc::EDESTADDRREQ)
}

/// The network namespaces that the test and its daemons have mounted. They are all in temporary folders; the machine's own
/// namespaces under `/run` are left alone.
fn all_namespaces() -> Vec<PathBuf> {
    let mounts = fs::read_to_string("/proc/thread-self/mountinfo").unwrap();
    let namespaces = mounts.lines().filter_map(|line| {
        let mut fields = line.split(' ').skip(3);
        let (root, path) = (fields.next()?, PathBuf::from(fields.next()?));
        (root.starts_with("net:[") && path.starts_with(std::env::temp_dir())).then_some(path)
    });
    namespaces.collect()
}
