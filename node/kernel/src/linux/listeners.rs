//! Finds listening ports by reading `/proc/net`, or through `sock_diag(7)`.
//!
//! Ports are never probed by binding them, because that could make a starting process fail.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::{self, BufRead, BufReader},
    net::{IpAddr, SocketAddr},
};

use netlink_packet_core::NLM_F_REQUEST;
use netnode_plan::records::{Protocol, from_octets};
use nix::libc;

use super::{
    identity::Namespace,
    namespace::inside,
    socket::{RawMessage, Socket},
};

/// `TCP_LISTEN`, as written in the state column of `/proc/net/tcp`.
const LISTEN: &str = "0A";
/// `TCP_ESTABLISHED`, which is also the state of a connected UDP socket.
const CONNECTED: &str = "01";
const CLOSE_WAIT: &str = "08";
/// Maximum number of connections examined.
const MAX_SOCKETS: usize = 100_000;
const SOCK_DIAG_BY_FAMILY: u16 = 20;
/// The bit of `TCP_LISTEN` in `idiag_states`.
const LISTEN_BIT: u32 = 1 << 10;
/// The bits of `TCP_ESTABLISHED` and `TCP_CLOSE_WAIT`.
const SENDING_BITS: u32 = 1 << 1 | 1 << 8;
/// Size of `struct inet_diag_sockid`, in bytes.
const SOCKET_ID_LEN: usize = 48;

/// The ports with a listening TCP socket, or any UDP or SCTP socket, at any address.
pub fn listening_ports(protocol: Protocol) -> BTreeSet<u16> {
    ports(protocol, |_, _| true)
}

/// Like [`listening_ports`], but omits connected UDP sockets. Such a socket belongs to a client, which receives its
/// replies even if its port lies within a published port range.
pub fn server_ports(protocol: Protocol, with_loopback: bool) -> BTreeSet<u16> {
    ports(protocol, |at, is_connected| !is_connected && (with_loopback || !at.is_loopback()))
}

/// The addresses of the TCP or UDP servers in a namespace.
///
/// # Errors
/// The namespace can't be entered.
pub fn listeners_in(namespace: &Namespace, protocol: Protocol) -> io::Result<BTreeSet<SocketAddr>> {
    inside(&namespace.file, || {
        if protocol == Protocol::Tcp
            && let Some(found) = tcp_sockets(0)
        {
            return found.into_iter().map(|(at, _)| at).collect();
        }
        let servers =
            sockets("/proc/thread-self/net", protocol).filter(|(_, connected)| !connected);
        servers.map(|(at, _)| at).collect()
    })
}

/// Returns the client addresses of the TCP connections to `port` that the kernel has established, but that no process
/// has accepted yet.
pub fn unaccepted_connections(namespace: &Namespace, port: u16) -> BTreeSet<SocketAddr> {
    let client = |line: String| {
        let columns: Vec<_> = line.split_ascii_whitespace().take(10).collect();
        // A connection that has not been accepted has inode 0, in the tenth column.
        let [_, local, remote, CONNECTED | CLOSE_WAIT, .., "0"] = columns[..] else { return None };
        parse_socket_address(local).filter(|it| it.port() == port).and(parse_socket_address(remote))
    };
    inside(&namespace.file, || tcp_lines().filter_map(client).collect()).unwrap_or_default()
}

/// Returns the remote addresses of the TCP connections that can still send, and whose local address `is_own` selects.
pub fn connected_peers(
    namespace: &Namespace,
    is_own: impl Fn(IpAddr) -> bool + Sync,
) -> BTreeSet<IpAddr> {
    let all = connections(namespace).unwrap_or_default().into_iter();
    all.filter(|(own, _)| is_own(own.ip())).map(|(_, peer)| peer.ip()).collect()
}

/// Returns the local and the remote end of the TCP connections that can still send.
pub(super) fn connections(namespace: &Namespace) -> io::Result<Vec<(SocketAddr, SocketAddr)>> {
    inside(&namespace.file, || match tcp_sockets(SENDING_BITS) {
        // A listener has no remote port.
        Some(all) => all.into_iter().filter(|(_, remote)| remote.port() != 0).collect(),
        None => listed_connections(),
    })
}

/// The local and remote ends of the listeners in the calling thread's namespace, and of the TCP sockets in the `states`.
/// Reading `/proc/net/tcp` takes twenty times as long, and that for each container.
///
/// Returns `None` if `/proc` must be read instead: a kernel without the module `tcp_diag` returns an error or no sockets.
/// A sandbox usually has a listener for DNS.
fn tcp_sockets(states: u32) -> Option<Vec<(SocketAddr, SocketAddr)>> {
    let (mut socket, mut all) = (Socket::sock_diag().ok()?, Vec::new());
    for (family, address_len) in [(libc::AF_INET, 4), (libc::AF_INET6, 16)] {
        // Build a `struct inet_diag_req_v2`.
        let start = [u8::try_from(family).unwrap_or_default(), Protocol::Tcp.number(), 0, 0];
        let body = [&start[..], &(states | LISTEN_BIT).to_ne_bytes(), &[0; SOCKET_ID_LEN]].concat();
        let request = RawMessage { kind: SOCK_DIAG_BY_FAMILY, flags: NLM_F_REQUEST, body };
        let end = |message: &[u8], port_at: usize, address_at: usize| {
            let port = u16::from_be_bytes(*message.get(port_at..)?.first_chunk()?);
            let address = from_octets(message.get(address_at..)?.get(..address_len)?)?;
            Some(SocketAddr::new(address.to_canonical(), port))
        };
        let add = |message: &[u8]| {
            if all.len() < MAX_SOCKETS {
                // These are the offsets in `struct inet_diag_msg`.
                all.extend(end(message, 4, 8).zip(end(message, 6, 24)));
            }
        };
        socket.stream_raw(request, add).ok()?;
    }
    (!all.is_empty()).then_some(all)
}

/// The local and remote ends of the connections that can still send, according to `/proc`.
fn listed_connections() -> Vec<(SocketAddr, SocketAddr)> {
    let ends = |line: String| {
        let columns: Vec<_> = line.split_ascii_whitespace().take(4).collect();
        let [_, local, remote, CONNECTED | CLOSE_WAIT] = columns[..] else { return None };
        parse_socket_address(local).zip(parse_socket_address(remote))
    };
    tcp_lines().filter_map(ends).collect()
}

/// The lines that describe the TCP sockets of the calling thread's namespace.
fn tcp_lines() -> impl Iterator<Item = String> {
    let tables =
        ["", "6"].map(|version| File::open(format!("/proc/thread-self/net/tcp{version}")).ok());
    let lines = |table| BufReader::new(table).lines().map_while(Result::ok);
    tables.into_iter().flatten().flat_map(lines).take(MAX_SOCKETS)
}

/// The ports of the sockets that pass the filter `is_selected`, which receives the local address and whether the
/// socket is connected.
fn ports(protocol: Protocol, is_selected: impl Fn(IpAddr, bool) -> bool) -> BTreeSet<u16> {
    if protocol == Protocol::Sctp {
        // The file is missing until a program uses SCTP.
        return sctp_ports(&fs::read_to_string("/proc/net/sctp/eps").unwrap_or_default());
    }
    let all =
        sockets("/proc/net", protocol).filter(|(at, connected)| is_selected(at.ip(), *connected));
    all.map(|(at, _)| at.port()).collect()
}

/// The listening TCP sockets or all UDP sockets, each with whether it is connected.
fn sockets(folder: &str, protocol: Protocol) -> impl Iterator<Item = (SocketAddr, bool)> {
    // Skip a file that can't be opened, because the kernel may have been built without that IP version.
    let tables = ["", "6"].map(|version| File::open(format!("{folder}/{protocol}{version}")).ok());
    tables.into_iter().flatten().flat_map(move |table| {
        BufReader::new(table).lines().skip(1).map_while(move |line| {
            let line = line.ok()?;
            let mut columns = line.split_ascii_whitespace();
            let (local, state) = (columns.nth(1)?, columns.nth(1)?);
            // Stop at the first TCP socket that isn't listening. The kernel lists listeners first, and there may be
            // very many connections.
            let is_server = protocol != Protocol::Tcp || state == LISTEN;
            Some((parse_socket_address(local).filter(|_| is_server)?, state == CONNECTED))
        })
    })
}

/// Parses a socket address from `/proc/net`, which prints IP addresses as native-endian 32-bit words.
fn parse_socket_address(text: &str) -> Option<SocketAddr> {
    let (address, port) = text.split_once(':')?;
    let word = |at: usize| u32::from_str_radix(address.get(at * 8..at * 8 + 8)?, 16).ok();
    let bytes: Vec<u8> = (0..4).map_while(word).flat_map(u32::to_ne_bytes).collect();
    let address = from_octets(&bytes)?.to_canonical();
    Some(SocketAddr::new(address, u16::from_str_radix(port, 16).ok()?))
}

/// Parses the local ports (column `LPORT`) from `/proc/net/sctp/eps`.
fn sctp_ports(table: &str) -> BTreeSet<u16> {
    table.lines().filter_map(|line| line.split_ascii_whitespace().nth(5)?.parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use std::net::{Shutdown, TcpListener, TcpStream};

    use super::*;

    #[test]
    fn sock_diag_finds_the_same_tcp_listeners_as_the_proc_table() {
        let listeners = ["127.0.0.1:0", "[::1]:0", "[::ffff:127.0.0.1]:0"].map(TcpListener::bind);
        let port = |it: &TcpListener| it.local_addr().unwrap().port();
        let ports: Vec<_> = listeners.iter().flatten().map(port).collect();
        let is_own = |at: &SocketAddr| ports.contains(&at.port());
        let listed =
            sockets("/proc/thread-self/net", Protocol::Tcp).map(|(at, _)| at).filter(is_own);
        let found = tcp_sockets(0).unwrap().into_iter().map(|(at, _)| at).filter(is_own);
        assert_eq!(found.collect::<BTreeSet<_>>(), listed.collect());
    }

    #[test]
    fn sock_diag_finds_the_same_connections_as_the_proc_table() {
        let listeners = ["127.0.0.1:0", "[::1]:0", "[::ffff:127.0.0.1]:0"].map(TcpListener::bind);
        for listener in listeners.iter().flatten() {
            let at = listener.local_addr().unwrap();
            let open = TcpStream::connect(at).unwrap();
            let closed = TcpStream::connect(at).unwrap();
            closed.shutdown(Shutdown::Write).unwrap();
            let ports = [&open, &closed].map(|it| it.local_addr().unwrap().port());
            let own = |all: Vec<(SocketAddr, SocketAddr)>| -> BTreeSet<_> {
                let is_own = |one: SocketAddr, other: SocketAddr| {
                    one.port() == at.port() && ports.contains(&other.port())
                };
                all.into_iter().filter(|(a, b)| is_own(*a, *b) || is_own(*b, *a)).collect()
            };
            let _accepted = [listener.accept().unwrap(), listener.accept().unwrap()];
            let found = own(tcp_sockets(SENDING_BITS).unwrap());
            assert_eq!(found.len(), 3, "only the end that has shut down is missing");
            assert_eq!(found, own(listed_connections()));
        }
    }

    #[test]
    fn sctp_ports_are_parsed_from_the_proc_table() {
        let table = " ENDPT     SOCK   STY SST HBKT LPORT   UID INODE LADDRS\n\
                     \x20      0        0 2   10  29   3868      0 20481 0.0.0.0 \n";
        assert_eq!(sctp_ports(table), [3868].into());
    }
}
