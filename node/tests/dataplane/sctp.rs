//! Published ports of SCTP. The packets are made here, since a kernel can translate SCTP without having sockets for it.

use std::{
    net::{SocketAddr, UdpSocket},
    path::Path,
    time::Duration,
};

use netdb_tests::skips;
use socket2::{Domain, Protocol, Socket, Type};

use crate::{lab::inside, outbound::Site};

/// Types of chunks (RFC 9260, section 3.2).
const INIT: u8 = 1;
const INIT_ACK: u8 = 2;
/// The SCTP verification tag, which both the client and the server use in this test.
const TAG: u32 = 7;

/// Opens a raw SCTP socket, wrapped in a `UdpSocket` for its `send_to` and `recv_from` methods.
fn raw(namespace: &Path, to: SocketAddr) -> UdpSocket {
    let open = || Socket::new(Domain::for_address(to), Type::RAW, Some(Protocol::SCTP)).unwrap();
    let socket = inside(namespace, open);
    socket.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
    socket.into()
}

/// CRC-32C, as a packet has it (RFC 9260, appendix A).
fn checksum(packet: &[u8]) -> [u8; 4] {
    let mut packet = packet.to_vec();
    packet[8..12].fill(0);
    let step = |crc: u32, _| (crc >> 1) ^ (0x82f6_3b78 * (crc & 1));
    let crc = packet.iter().fold(!0, |crc, byte| (0..8).fold(crc ^ u32::from(*byte), step));
    (!crc).to_le_bytes()
}

fn send(socket: &UdpSocket, from: u16, to: SocketAddr, chunk: u8) {
    let tag = if chunk == INIT { 0 } else { TAG };
    let mut packet = [from.to_be_bytes(), to.port().to_be_bytes()].concat();
    // Build the rest of the SCTP packet: the verification tag and checksum, followed by the chunk header, the sender's
    // tag, the receive window, the stream counts and the first sequence number.
    let words = [tag, 0, u32::from_be_bytes([chunk, 0, 0, 20]), TAG, 1500, 0x0001_0001, 1];
    packet.extend(words.into_iter().flat_map(u32::to_be_bytes));
    let sum = checksum(&packet);
    packet[8..12].copy_from_slice(&sum);
    socket.send_to(&packet, SocketAddr::new(to.ip(), 0)).unwrap();
}

/// The source of the next packet with this chunk, and its destination port.
fn receive(socket: &UdpSocket, chunk: u8) -> (SocketAddr, u16) {
    loop {
        let mut buffer = [0; 256];
        let (length, from) = socket.recv_from(&mut buffer).unwrap();
        // IPv4 raw sockets also return the IP header, so skip it.
        let packet = &buffer[if from.is_ipv4() { 20 } else { 0 }..length];
        let port = |at: usize| u16::from_be_bytes([packet[at], packet[at + 1]]);
        if packet[12] == chunk {
            assert_eq!(packet[8..12], checksum(packet));
            return (SocketAddr::new(from.ip(), port(0)), port(2));
        }
    }
}

#[test]
fn published_sctp_port_forwards_in_both_directions() {
    let test = "published_sctp_port_forwards_in_both_directions";
    let Some(site) = Site::new(test, 1) else { return };
    let sandbox = site.lab.namespace("one");
    let ports = ["8080:80/sctp", "3000-3999:3000-3999/sctp"];
    let endpoint = site.daemons[0].publish("web", "one", &sandbox, &ports).unwrap();
    site.daemons[0].until_ready(&endpoint);
    if let Some(why) = endpoint.degraded.first() {
        assert!(why.contains("CONFIG_NF_CT_PROTO_SCTP"), "{why}");
        return skips::left_out(test, why);
    }
    if Path::new("/proc/net/sctp").exists() {
        return skips::left_out(test, "the kernel's own SCTP would abort these associations");
    }
    for (at, own) in [("192.0.2.1", "192.0.2.2"), ("[2001:db8::1]", "[2001:db8::2]")] {
        for (published, target) in [(8080, 80), (3999, 3999)] {
            let front: SocketAddr = format!("{at}:{published}").parse().unwrap();
            let (client, server) = (raw(site.outside(), front), raw(&sandbox, front));
            send(&client, 5000, front, INIT);
            let (from, port) = receive(&server, INIT);
            assert_eq!((from.to_string(), port), (format!("{own}:5000"), target));
            send(&server, target, from, INIT_ACK);
            assert_eq!(receive(&client, INIT_ACK), (front, 5000));
        }
    }
}
