//! Test packets: UDP over IPv4 in an Ethernet frame, so that network cards treat them like container traffic.
//!
//! ```text
//! Ethernet 14 | IPv4 20 | UDP 8 | "netnodep" 8 | kind 1 | sender 16 | nonce 8 | zeros
//! ```
//!
//! The UDP checksum is offloaded to the network card, as it is for containers: the field holds only the sum of the
//! pseudo-header (RFC 768, RFC 1071). The smallest packets carry a complete checksum instead, so they still arrive if
//! the card computes wrong checksums.

use alloc::vec::Vec;

use netdb_gossip_core::identity::NodeId;

use crate::{
    host::checksum::{checksum, sum},
    records::Mac,
};

/// Offset of the UDP header, from which the checksum is calculated.
pub const SUM_FROM: u16 = 34;
/// Offset of the checksum in the UDP header.
pub const SUM_AT: u16 = 6;

const ETHERNET_LEN: usize = 14;
const IP_LEN: usize = 20;
const UDP_LEN: usize = 8;
const MAGIC: &[u8; 8] = b"netnodep";
/// The size of an unpadded test packet. Packets of this size don't use checksum offload.
pub(super) const MIN_SIZE: u16 = 61;

const ETH_P_IP: [u8; 2] = [0x08, 0x00];
const IPPROTO_UDP: u8 = 17;
/// Link-local addresses (RFC 3927), so that the packet goes no further than the destination bridge.
const SOURCE_IP: [u8; 4] = [169, 254, 77, 2];
const DESTINATION_IP: [u8; 4] = [169, 254, 77, 3];
/// The UDP port of test packets. It is netnode's own port, so that people recognise the packets in a capture.
const PORT: [u8; 2] = 7940_u16.to_be_bytes();

/// A frame with a test packet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Frame {
    /// The encoded Ethernet frame.
    pub bytes: Vec<u8>,
    /// Whether the network card has to finish the checksum that begins at [`SUM_FROM`].
    pub is_unfinished: bool,
}

/// A test packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Packet {
    /// True for an echo, false for the original packet.
    pub is_back: bool,
    /// The sending node.
    pub from: NodeId,
    /// Identifies the test that the packet belongs to.
    pub nonce: u64,
    /// The size of the IP packet in bytes.
    pub size: u16,
}

/// The MAC address of a node's overlay bridges, to which test packets are sent.
pub fn mac_of(node: NodeId) -> Mac {
    let mut bytes = [0; 6];
    for (at, byte) in node.0.iter().enumerate() {
        if let Some(into) = bytes.get_mut(at % 6) {
            *into ^= byte;
        }
    }
    Mac::random(bytes)
}

impl Packet {
    /// Encodes the packet as an Ethernet frame for the node `to`.
    pub fn encode(&self, to: NodeId) -> Frame {
        let size = self.size.max(MIN_SIZE);
        let udp_len = size.saturating_sub(20).to_be_bytes();
        let [high, low] = size.to_be_bytes();
        let start = [0x45, 0, high, low, 0, 0, 0, 0, 1, IPPROTO_UDP];
        let ip_header = |sum: [u8; 2]| [&start[..], &sum, &SOURCE_IP, &DESTINATION_IP].concat();
        let mut frame = Vec::with_capacity(ETHERNET_LEN + usize::from(size));
        frame.extend(mac_of(to).0);
        frame.extend(mac_of(self.from).0);
        frame.extend(ETH_P_IP);
        frame.extend(ip_header(checksum(&ip_header([0; 2]))));
        frame.extend([PORT, PORT, udp_len, pseudo_header_sum(udp_len).to_be_bytes()].concat());
        frame.extend(MAGIC);
        frame.push(u8::from(self.is_back));
        frame.extend(self.from.0);
        frame.extend(self.nonce.to_be_bytes());
        frame.resize(ETHERNET_LEN + usize::from(size), 0);
        let is_unfinished = size > MIN_SIZE;
        if !is_unfinished {
            finish_checksum(&mut frame);
        }
        Frame { bytes: frame, is_unfinished }
    }

    /// Decodes a frame, and reports whether its checksum is valid. Returns `None` if the frame is not a test
    /// packet.
    pub fn decode(frame: &[u8]) -> Option<(Self, bool)> {
        let (ip, rest) = frame.get(ETHERNET_LEN..)?.split_at_checked(IP_LEN)?;
        let [0x45, _, high, low, ..] = ip else { return None };
        let size = u16::from_be_bytes([*high, *low]);
        // Short frames are padded in transit.
        let datagram = rest.get(..usize::from(size).checked_sub(IP_LEN)?)?;
        let (header, payload) = datagram.split_at_checked(UDP_LEN)?;
        let (magic, payload) = payload.split_first_chunk()?;
        let (is_back, payload) = payload.split_first()?;
        let (from, payload) = payload.split_first_chunk()?;
        let (nonce, _) = payload.split_first_chunk()?;
        let is_test_packet = magic == MAGIC && ip.get(9) == Some(&IPPROTO_UDP) && *is_back <= 1;
        let nonce = u64::from_be_bytes(*nonce);
        let packet = Self { is_back: *is_back == 1, from: NodeId(*from), nonce, size };
        let udp_len = header.get(4..6)?.try_into().ok()?;
        let is_right = sum(datagram, pseudo_header_sum(udp_len)) == u16::MAX;
        is_test_packet.then_some((packet, is_right))
    }
}

/// Finishes the checksum, as a network card does.
fn finish_checksum(frame: &mut [u8]) {
    let checksum = !sum(frame.get(usize::from(SUM_FROM)..).unwrap_or_default(), 0);
    let field = frame.iter_mut().skip(usize::from(SUM_FROM + SUM_AT));
    for (into, byte) in field.zip(checksum.to_be_bytes()) {
        *into = byte;
    }
}

/// The one's complement sum of the UDP pseudo-header.
fn pseudo_header_sum(udp_len: [u8; 2]) -> u16 {
    sum(&[&SOURCE_IP[..], &DESTINATION_IP, &[0, IPPROTO_UDP], &udp_len].concat(), 0)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn probe_packet_round_trips_and_reveals_a_bad_checksum() {
        let from = NodeId([7; 16]);
        for size in [0, MIN_SIZE, 100, 1450, 8951] {
            let packet = Packet { is_back: true, from, nonce: 0x1234_5678_9abc, size };
            let Frame { bytes: mut frame, is_unfinished } = packet.encode(NodeId([9; 16]));
            let whole = Packet { size: size.max(MIN_SIZE), ..packet };
            assert_eq!(frame.len(), usize::from(whole.size) + ETHERNET_LEN);
            assert_eq!(Packet::decode(&frame), Some((whole, !is_unfinished)));
            if is_unfinished {
                finish_checksum(&mut frame);
            }
            assert_eq!(Packet::decode(&frame), Some((whole, true)));
            assert_eq!(sum(&frame[ETHERNET_LEN..ETHERNET_LEN + IP_LEN], 0), u16::MAX);
            frame.extend([0; 4]);
            assert_eq!(Packet::decode(&frame), Some((whole, true)), "padding does not count");
        }
    }

    proptest! {
        #[test]
        fn decoder_survives_arbitrary_bytes_and_detects_corruption(bytes: Vec<u8>, at in 0usize..80, by in 1u8..) {
            let _ = Packet::decode(&bytes);
            let packet = Packet { is_back: false, from: NodeId([1; 16]), nonce: 1, size: 80 };
            let mut frame = packet.encode(NodeId([2; 16])).bytes;
            finish_checksum(&mut frame);
            frame[at] ^= by;
            // Only corruption of the UDP datagram must be detected: Ethernet has its own checksum, and the decoder
            // ignores the source IP address.
            if at >= ETHERNET_LEN + IP_LEN {
                prop_assert!(Packet::decode(&frame) != Some((packet, true)));
            }
        }
    }
}
