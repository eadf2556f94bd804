//! The ports on which programs of this host listen, as `/proc/net` tells it.
//!
//! Must never bind a port to find out: a program that starts in that moment would fail.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::{BufRead, BufReader},
    net::IpAddr,
};

use netnode_plan::records::Protocol;

/// `TCP_LISTEN` in the column of states.
const LISTEN: &str = "0A";
/// `TCP_ESTABLISHED`, which is also the state of a connected UDP socket.
const CONNECTED: &str = "01";

/// The ports with a listening TCP socket, or any UDP or SCTP socket, at any address.
pub fn listening_ports(protocol: Protocol) -> BTreeSet<u16> {
    ports(protocol, |_, _| true)
}

/// The same without connected UDP sockets: those are clients, and get their replies also inside of a published range.
pub fn server_ports(protocol: Protocol, with_loopback: bool) -> BTreeSet<u16> {
    ports(protocol, |at, state| state != Some(CONNECTED) && (with_loopback || !is_loopback(at)))
}

/// Whether an address in the table is one of loopback. It is written as 32-bit words in the host's byte order.
fn is_loopback(address: &str) -> bool {
    let word = |at: usize| u32::from_str_radix(address.get(at * 8..at * 8 + 8)?, 16).ok();
    let bytes: Vec<u8> = (0..4).map_while(word).flat_map(u32::to_ne_bytes).collect();
    match <[u8; 16]>::try_from(bytes.as_slice()) {
        Ok(v6) => IpAddr::from(v6).to_canonical().is_loopback(),
        Err(_) => bytes.first() == Some(&127),
    }
}

/// The ports of the sockets that count, by their address and state.
fn ports(protocol: Protocol, counts: impl Fn(&str, Option<&str>) -> bool) -> BTreeSet<u16> {
    if protocol == Protocol::Sctp {
        // The file is missing until a program uses SCTP.
        return sctp_ports(&fs::read_to_string("/proc/net/sctp/eps").unwrap_or_default());
    }
    let mut ports = BTreeSet::new();
    for version in ["", "6"] {
        // The kernel may lack an IP version.
        let Ok(table) = File::open(format!("/proc/net/{protocol}{version}")) else { continue };
        for line in BufReader::new(table).lines().skip(1).map_while(Result::ok) {
            let mut columns = line.split_ascii_whitespace();
            let (local, state) = (columns.nth(1).unwrap_or_default(), columns.nth(1));
            // Listeners come first, and there may be very many connections.
            if protocol == Protocol::Tcp && state != Some(LISTEN) {
                break;
            }
            let (address, port) = local.split_once(':').unwrap_or_default();
            if counts(address, state) {
                ports.extend(u16::from_str_radix(port, 16));
            }
        }
    }
    ports
}

/// The column `LPORT` of the table of SCTP endpoints.
fn sctp_ports(table: &str) -> BTreeSet<u16> {
    table.lines().filter_map(|line| line.split_ascii_whitespace().nth(5)?.parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_of_sctp_are_read() {
        let table = " ENDPT     SOCK   STY SST HBKT LPORT   UID INODE LADDRS\n\
                     \x20      0        0 2   10  29   3868      0 20481 0.0.0.0 \n";
        assert_eq!(sctp_ports(table), [3868].into());
    }
}
