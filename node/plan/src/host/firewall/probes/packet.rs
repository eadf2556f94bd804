//! Test packets, and the temporary table that traces them and keeps them from leaving the host.
//!
//! ```text
//! IP header | 24 bytes: TCP with a timestamp option, or UDP or ESP with padding | nonce 8
//! ```
//!
//! The packet's number in its test is in the IPv4 identification or the IPv6 flow label, which address translation keeps.
//!
//! | chain | hook, priority | purpose |
//! | --- | --- | --- |
//! | `start` | prerouting, first | switches tracing on |
//! | `decrypt` | prerouting, raw + 10 | gives a packet its port after our check for IPsec |
//! | `publish` | prerouting, dstnat - 10 | selects the backend of a published port |
//! | `routing`, `input`, `forward`, `postrouting` | | show in the trace how far a packet came |
//! | `delivered`, `forwarded` | input and postrouting, last | drop the packets that have passed |
//! | `output` | output, first | switches tracing on for the host's own packets, and drops the ICMP errors and resets of firewalls that reject them |

use alloc::{vec, vec::Vec};
use core::net::{IpAddr, SocketAddr};

use crate::{
    host::{
        checksum::checksum,
        firewall::{
            Chain, Expr, Header, Hook, Kind, Rule, Target, Verdict,
            direct::SELECT_PRIORITY,
            render::{
                DSTNAT, FIRST, RAW, address, address_field, chain, equals, family, protocol,
                register_after,
            },
        },
    },
    records::{Family, LinkName},
};

/// The name of the temporary `inet` table.
pub const TEST_TABLE: &str = "netnode-test";
/// Maximum number of packets in one test.
pub const MAX_PACKETS: usize = 512;

pub(super) const START: &str = "start";
pub(super) const ROUTING: &str = "routing";
pub(super) const INPUT: &str = "input";
pub(super) const FORWARD: &str = "forward";
pub(super) const OUTPUT: &str = "output";
pub(super) const POSTROUTING: &str = "postrouting";
pub(super) const DELIVERED: &str = "delivered";
pub(super) const FORWARDED: &str = "forwarded";

/// The source port of the first packet. It is above the ports that Linux allocates, so no real connection matches.
const FIRST_PORT: u16 = 61_440;
/// The temporary destination port of a [`PacketKind::Decrypted`] test packet: the discard port (RFC 863). It gets the
/// packet past our rule against cleartext, after which the chain `decrypt` sets the real port.
const DISCARD_PORT: u16 = 9;
/// The offset of the nonce in the transport header, and the length of that header.
const NONCE_OFFSET: u32 = 24;
const SEGMENT_LEN: u8 = 32;
/// The TTL. If the table disappears during a test, the next router discards the packet.
const HOP_LIMIT: u8 = 2;
/// The priorities of the test table's first and last chains, which run before and after the chains of any firewall.
/// The last chains precede those of `direct.rs`, which would pass a test packet on to a container.
const FIRST_PRIORITY: i32 = i32::MIN + 1;
const LAST_PRIORITY: i32 = SELECT_PRIORITY - 1;

/// A packet that the kernel handles as if a link had received it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TestPacket {
    /// The receiving link.
    pub link: LinkName,
    /// The client that opens the connection.
    pub client: IpAddr,
    /// The address and port that the client connects to, of the same IP version.
    pub server: SocketAddr,
    /// The transport protocol.
    pub transport: Transport,
    /// The packet's role in the connection.
    pub kind: PacketKind,
}

/// The protocol of a test packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Transport {
    /// TCP.
    Tcp = 6,
    /// UDP.
    Udp = 17,
    /// IPsec.
    Esp = 50,
}

/// The role of a test packet in its connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PacketKind {
    /// The client's first packet.
    First,
    /// The first packet to a published port, translated to this backend.
    Published(SocketAddr),
    /// A connection's first packet as it appears after IPsec decryption. It needs special handling, because netnode's
    /// own table would drop it as cleartext.
    Decrypted,
    /// The server's reply. The connection has to be entered into connection tracking first.
    Reply,
    /// Like `Reply`, for a connection whose source the host has translated to this address.
    MasqueradedReply(IpAddr),
    /// The first packet of a connection that the host itself opens. No link receives it.
    Outgoing,
    /// Like `Outgoing`, but sent on the packet's link regardless of the routes.
    OutgoingOnLink,
    /// Like `Reply`, from a server on the host itself.
    OutgoingReply,
}

impl PacketKind {
    /// Whether the packet goes from the server to the client.
    pub fn is_reply(self) -> bool {
        matches!(self, Self::Reply | Self::MasqueradedReply(_) | Self::OutgoingReply)
    }

    /// Whether the host itself sends the packet.
    pub fn is_outgoing(self) -> bool {
        matches!(self, Self::Outgoing | Self::OutgoingOnLink | Self::OutgoingReply)
    }
}

impl TestPacket {
    /// The source address and port of the test packet with index `number`.
    pub fn client_end(&self, number: u16) -> SocketAddr {
        SocketAddr::new(self.client, FIRST_PORT.saturating_add(number))
    }

    /// Encodes the packet, starting with the IP header.
    pub fn encode(&self, number: u16, nonce: [u8; 8]) -> Vec<u8> {
        let (mut client, server) = (self.client_end(number), self.server);
        if let PacketKind::MasqueradedReply(own) = self.kind {
            client.set_ip(own);
        }
        let (from, to) = if self.kind.is_reply() { (server, client) } else { (client, server) };
        let (protocol, addresses) = (self.transport as u8, [address(from.ip()), address(to.ip())]);
        let addresses = addresses.concat();
        let pseudo_header = [&addresses[..], &[0, protocol, 0, SEGMENT_LEN]].concat();
        let segment = |port: u16, sum: [u8; 2]| {
            let ports = [from.port().to_be_bytes(), port.to_be_bytes()].concat();
            let rest = match self.transport {
                // Build a TCP SYN, or an ACK for a reply, with a 32-byte header that ends in the start of a timestamp
                // option.
                Transport::Tcp => {
                    let sequence = sequence_number(nonce);
                    let (acknowledged, flag) =
                        if self.kind.is_reply() { (sequence, 0x10) } else { (0, 0x02) };
                    let numbers = [sequence, acknowledged].map(u32::to_be_bytes).concat();
                    [&numbers[..], &[0x80, flag, 0xff, 0xff], &sum, &[0, 0, 1, 1, 8, 10]].concat()
                }
                Transport::Udp | Transport::Esp => [&[0, SEGMENT_LEN][..], &sum, &[0; 16]].concat(),
            };
            [ports, rest, nonce.into()].concat()
        };
        let sum = checksum(&[pseudo_header, segment(to.port(), [0; 2])].concat());
        // In UDP, zero means that there is no checksum (RFC 768).
        let sum = if sum == [0; 2] { [0xff; 2] } else { sum };
        let port = if self.kind == PacketKind::Decrypted { DISCARD_PORT } else { to.port() };
        let [high, low] = number.to_be_bytes();
        let header = if self.client.is_ipv4() {
            let start = [0x45, 0, 0, 20 + SEGMENT_LEN, high, low, 0x40, 0, HOP_LIMIT, protocol];
            [&start[..], &checksum(&[&start[..], &addresses].concat())].concat()
        } else {
            vec![0x60, 0, high, low, 0, SEGMENT_LEN, protocol, HOP_LIMIT]
        };
        [header, addresses, segment(port, sum)].concat()
    }

    /// Extracts the destination address from an IP header.
    pub fn destination_in(header: &[u8]) -> Option<IpAddr> {
        Some(if header.first()? >> 4 == 4 {
            (*header.get(16..)?.first_chunk::<4>()?).into()
        } else {
            (*header.get(24..)?.first_chunk::<16>()?).into()
        })
    }

    /// Extracts a test packet's index from its IP header.
    pub fn number_in(header: &[u8]) -> Option<u16> {
        let at = if header.first()? >> 4 == 4 { 4 } else { 2 };
        header.get(at..)?.first_chunk().copied().map(u16::from_be_bytes)
    }
}

/// Derives the TCP sequence number of test packets from the nonce, so that a firewall's resets can be recognised too. A
/// reset for a SYN acknowledges this number plus one, and a reset for an ACK uses it as its sequence number.
fn sequence_number([a, b, c, d, ..]: [u8; 8]) -> u32 {
    u32::from_be_bytes([a, b, c, d])
}

/// The chains of [`TEST_TABLE`] for these packets, which are numbered from 0.
pub fn test_chains(packets: &[TestPacket], nonce: [u8; 8]) -> Vec<(&'static str, Chain)> {
    let has = |offset, value: &[u8]| {
        let length = u32::try_from(value.len()).unwrap_or_default();
        let load = Expr::Payload { base: Header::Transport, offset, length, into: FIRST };
        vec![load, equals(value.into())]
    };
    let drop = |matches: Rule| [matches, vec![Expr::Verdict(Verdict::Drop)]].concat();
    let is_test = || has(NONCE_OFFSET, &nonce);
    let (mut decrypt, mut publish) = (Vec::new(), Vec::new());
    for (number, packet) in (0..).zip(packets) {
        let is_it = [is_test(), has(0, &packet.client_end(number).port().to_be_bytes())].concat();
        match packet.kind {
            PacketKind::Decrypted => decrypt.push([is_it, set_port(packet.server.port())].concat()),
            PacketKind::Published(to) => {
                publish.push([is_it, dnat_rule(packet.transport, to)].concat());
            }
            _ => {}
        }
    }
    let trace = [is_test(), vec![Expr::Immediate(vec![1], FIRST), Expr::Put(Target::Trace, FIRST)]]
        .concat();
    // Drop ICMP errors about test packets. Such an error quotes the packet after an 8-byte ICMP header, so the nonce
    // follows that header and the quoted IPv4 (20 bytes) or IPv6 (40 bytes) header.
    let errors = [20, 40].map(|header| drop(has(8 + header + NONCE_OFFSET, &nonce)));
    let reset = drop(has(8, &sequence_number(nonce).wrapping_add(1).to_be_bytes()));
    // Also match the header length: a reset has a 20-byte TCP header, which distinguishes it from the test packets
    // themselves.
    let reset_of_reply =
        drop([has(4, &sequence_number(nonce).to_be_bytes()), has(12, &[0x50])].concat());
    let filter = |hook, priority, rules| chain(Kind::Filter, hook, priority, rules);
    let mut chains = vec![
        (START, filter(Hook::Prerouting, FIRST_PRIORITY, vec![trace.clone()])),
        ("decrypt", filter(Hook::Prerouting, RAW + 5, decrypt)),
        (ROUTING, filter(Hook::Prerouting, LAST_PRIORITY, Vec::new())),
        (INPUT, filter(Hook::Input, FIRST_PRIORITY, Vec::new())),
        (FORWARD, filter(Hook::Forward, FIRST_PRIORITY, Vec::new())),
        (POSTROUTING, filter(Hook::Postrouting, FIRST_PRIORITY, Vec::new())),
        (DELIVERED, filter(Hook::Input, LAST_PRIORITY, vec![drop(is_test())])),
        (FORWARDED, filter(Hook::Postrouting, LAST_PRIORITY, vec![drop(is_test())])),
        (
            OUTPUT,
            filter(
                Hook::Output,
                FIRST_PRIORITY,
                errors.into_iter().chain([reset, reset_of_reply, trace]).collect(),
            ),
        ),
    ];
    // Add the NAT chain only if it is needed, because it switches connection tracking on.
    if !publish.is_empty() {
        chains.push(("publish", chain(Kind::Nat, Hook::Prerouting, DSTNAT - 15, publish)));
    }
    chains
}

fn set_port(port: u16) -> Rule {
    let base = Header::Transport;
    let write = Expr::Write { base, offset: 2, length: 2, from: FIRST, summed: false };
    vec![Expr::Immediate(port.to_be_bytes().into(), FIRST), write, Expr::Untracked]
}

/// Builds a DNAT rule. It matches the protocol first, because `nft` requires that before a port translation, and the
/// table may end up in a saved ruleset.
fn dnat_rule(transport: Transport, to: SocketAddr) -> Rule {
    let of = Family::of(to.ip());
    let port = register_after(FIRST, address_field(of));
    let mut rule = family(of);
    rule.extend([
        protocol(FIRST),
        equals(vec![transport as u8]),
        Expr::Immediate(address(to.ip()), FIRST),
        Expr::Immediate(to.port().to_be_bytes().into(), port),
        Expr::Dnat { family: of, address: FIRST, port: Some(port) },
    ]);
    rule
}
