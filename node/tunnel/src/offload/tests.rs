//! Merging and splitting are checked against packets that are built independently, one at a time.

use bytes::BytesMut;
use proptest::prelude::*;

use super::{
    header::{Header, NEEDS_CHECKSUM},
    ip::{ACK, CWR, FIN, PSH, TCP, UDP},
    join::{MAX_PACKET_LEN, MAX_SEGMENTS, OPTIONS_LEN, VXLAN_LEN, VXLAN_PORT},
    *,
};

const LEVELS: [Level; 4] = [Level::None, Level::Tcp, Level::Udp, Level::Tunnel];
const KINDS: [Kind; 4] = [Kind::Tcp, Kind::Udp, Kind::VxlanV4, Kind::VxlanV6];

#[derive(Clone, Copy, Debug, PartialEq)]
enum Kind {
    Tcp,
    Udp,
    VxlanV4,
    VxlanV6,
}

fn checksum(bytes: &[u8]) -> [u8; 2] {
    let word = |pair: &[u8]| u32::from(pair[0]) << 8 | u32::from(*pair.get(1).unwrap_or(&0));
    let remainder = bytes.chunks(2).map(word).fold(0, |sum, word| (sum + word) % 0xffff);
    (!u16::try_from(remainder).unwrap()).to_be_bytes()
}

fn length(bytes: usize) -> [u8; 2] {
    u16::try_from(bytes).unwrap().to_be_bytes()
}

fn v4(protocol: u8, id: u16, payload: &[u8]) -> Vec<u8> {
    let rest = [0x40, 0, 64, protocol, 0, 0, 244, 0, 0, 1, 244, 0, 0, 2];
    let mut header =
        [&[0x45, 0], &length(20 + payload.len())[..], &id.to_be_bytes(), &rest].concat();
    // Unlike a transport checksum, this one is zero if the sum is a multiple of 0xffff.
    let sum = Some(checksum(&header)).filter(|sum| *sum != [0xff; 2]).unwrap_or_default();
    header[10..12].copy_from_slice(&sum);
    [&header, payload].concat()
}

/// Fills in the checksum at offset `at`, and adds an IP header.
fn wrap(is_v6: bool, protocol: u8, id: u16, mut segment: Vec<u8>, at: usize) -> Vec<u8> {
    let addresses = if is_v6 { (0..32).collect() } else { vec![244, 0, 0, 1, 244, 0, 0, 2] };
    let sum =
        checksum(&[&addresses, &[0, protocol][..], &length(segment.len()), &segment].concat());
    segment[at..at + 2].copy_from_slice(&sum);
    if !is_v6 {
        return v4(protocol, id, &segment);
    }
    [&[0x60, 0, 0, 0], &length(segment.len())[..], &[protocol, 64], &addresses, &segment].concat()
}

fn datagram(port: u16, payload: &[u8]) -> Vec<u8> {
    [&[0, 9], &port.to_be_bytes()[..], &length(8 + payload.len()), &[0, 0], payload].concat()
}

fn packet(kind: Kind, id: u16, (sequence, flags): (u32, u8), payload: &[u8]) -> Vec<u8> {
    let rest = [0, 0, 0, 7, 0x60, flags, 1, 0, 0, 0, 0, 0, 1, 1, 1, 1];
    let tcp = [&[0, 1, 0, 2], &sequence.to_be_bytes()[..], &rest, payload].concat();
    let vxlan = |ether_type: [u8; 2], inner: Vec<u8>| {
        let frame = [&[8, 0, 0, 0, 0, 0, 1, 0][..], &[2; 12], &ether_type, &inner].concat();
        v4(UDP, id, &datagram(VXLAN_PORT, &frame))
    };
    match kind {
        Kind::Tcp => wrap(false, TCP, id, tcp, 16),
        Kind::Udp => wrap(false, UDP, id, datagram(53, payload), 6),
        Kind::VxlanV4 => vxlan([8, 0], wrap(false, TCP, id, tcp, 16)),
        Kind::VxlanV6 => vxlan([0x86, 0xdd], wrap(true, TCP, id, tcp, 16)),
    }
}

/// Consecutive packets of one flow. The IDs and sequence numbers wrap around.
fn flow(kind: Kind, data: &[u8], segment_len: usize) -> Vec<Vec<u8>> {
    let count = data.len().div_ceil(segment_len);
    let build = |(index, part): (usize, &[u8])| {
        let id = u16::try_from(index).unwrap().wrapping_sub(3);
        let sequence = u32::try_from(index * segment_len).unwrap().wrapping_sub(500);
        packet(kind, id, (sequence, if index + 1 == count { ACK | PSH } else { ACK }), part)
    };
    data.chunks(segment_len).enumerate().map(build).collect()
}

fn join(level: Level, to: Destination, packets: &[Vec<u8>]) -> Vec<Vec<u8>> {
    let (mut joiner, mut frames) = (Joiner::new(level, level), Vec::new());
    let mut write = |frame: &[u8]| frames.push(frame.to_vec());
    for packet in packets {
        joiner.push(packet, to, &mut write);
    }
    joiner.flush(&mut write);
    frames
}

fn split_all(level: Level, frames: &[Vec<u8>]) -> Vec<Vec<u8>> {
    let (mut scratch, mut packets) = (BytesMut::new(), Vec::new());
    for frame in frames {
        split(level, frame, &mut scratch, |packet| packets.push(packet.to_vec()));
    }
    packets
}

/// Removes the differences that merging may cause in a VXLAN packet, after checking them.
fn normalise(packet: &[u8]) -> Vec<u8> {
    let (header, rest) = packet.split_at(usize::from(packet[0] & 15) * 4);
    assert_eq!((checksum(header), &header[2..4]), ([0xff; 2], &length(packet.len())[..]));
    let (id, mut rest) = (u16::from_be_bytes([header[4], header[5]]), rest.to_vec());
    if header[9] == UDP && rest[2..4] == VXLAN_PORT.to_be_bytes() {
        let sum = std::mem::take(rest[6..].first_chunk_mut::<2>().unwrap());
        assert!(sum == [0; 2] || sum == wrap(false, UDP, id, rest.clone(), 6)[26..28]);
    }
    v4(header[9], id, &rest)
}

fn round_trip(level: Level, to: Destination, packets: &[Vec<u8>]) -> Vec<Vec<u8>> {
    split_all(level, &join(level, to, packets)).iter().map(|packet| normalise(packet)).collect()
}

proptest! {
    #[test]
    fn splitting_restores_the_merged_packets_with_correct_checksums(
        data in prop::collection::vec(any::<u8>(), 1..6_000),
        segment_len in 20..1_400_usize,
    ) {
        for (level, kind) in LEVELS.into_iter().flat_map(|level| KINDS.map(|kind| (level, kind))) {
            let packets = flow(kind, &data, segment_len);
            for to in [Destination::ThisHost, Destination::Peer] {
                prop_assert!(round_trip(level, to, &packets) == packets, "{level:?} {kind:?} {to:?}");
            }
        }
    }

    #[test]
    fn merging_never_repairs_or_hides_a_changed_packet(which in 0..3_usize, bit in 0..8_u8) {
        for kind in KINDS {
            let original = flow(kind, &[7; 30], 10);
            for at in 0..original[0].len() {
                let mut packets = original.clone();
                packets[which][at] ^= 1 << bit;
                let result = split_all(Level::Tunnel, &join(Level::Tunnel, Destination::ThisHost, &packets));
                // Merging may add IP options and the outer checksum, so compare what follows the outer headers.
                let from = if matches!(kind, Kind::Tcp | Kind::Udp) { 0 } else { 28 };
                prop_assert_eq!(result.len(), 3);
                prop_assert!(result[which].ends_with(&packets[which][from..]), "{kind:?} at {at}");
            }
        }
    }

    #[test]
    fn damaged_frames_and_packets_cause_no_panic(
        changes in prop::collection::vec((0..160_usize, any::<u8>()), 0..6),
        kept in 0..400_usize,
        noise in prop::collection::vec(any::<u8>(), 0..200),
    ) {
        let damage = |bytes: &Vec<u8>| {
            let mut bytes = bytes.clone();
            for (at, byte) in &changes {
                bytes.get_mut(*at).map(|place| std::mem::replace(place, *byte));
            }
            [bytes[..kept.min(bytes.len())].to_vec(), bytes, noise.clone()]
        };
        for (level, kind) in LEVELS.into_iter().flat_map(|level| KINDS.map(|kind| (level, kind))) {
            let packets = flow(kind, &[7; 200], 50);
            let frames = join(level, Destination::ThisHost, &packets);
            split_all(level, &frames.iter().flat_map(damage).collect::<Vec<_>>());
            join(level, Destination::ThisHost, &packets.iter().flat_map(damage).collect::<Vec<_>>());
        }
    }
}

#[test]
fn each_level_merges_the_flows_that_its_kernels_accept() {
    let expected = [[4, 4, 4, 4], [1, 4, 4, 4], [1, 1, 1, 1], [1, 1, 1, 1]];
    let frames = |level, kind| join(level, Destination::ThisHost, &flow(kind, &[7; 400], 100));
    assert_eq!(LEVELS.map(|level| KINDS.map(|kind| frames(level, kind).len())), expected);
    let header = Header::read(&frames(Level::Tunnel, Kind::VxlanV6)[0]);
    assert_eq!((header.gso_type, header.inner_network), (0x24, VXLAN_LEN + OPTIONS_LEN));
}

#[test]
fn a_relayed_packet_keeps_its_size() {
    let packets = flow(Kind::VxlanV4, &[7; 400], 100);
    let relayed = split_all(Level::Tunnel, &join(Level::Tunnel, Destination::Peer, &packets));
    assert!(relayed.iter().map(Vec::len).eq(packets.iter().map(Vec::len)));
}

#[test]
fn a_frame_is_limited_in_segments_and_in_size() {
    let frames = |bytes, segment_len| {
        join(
            Level::Tunnel,
            Destination::ThisHost,
            &flow(Kind::VxlanV4, &vec![7; bytes], segment_len),
        )
    };
    assert_eq!([MAX_SEGMENTS, MAX_SEGMENTS + 1].map(|bytes| frames(bytes, 1).len()), [1, 2]);
    let largest = MAX_PACKET_LEN - VXLAN_LEN - 44;
    assert_eq!([largest, largest + 1].map(|bytes| frames(bytes, 1_300).len()), [1, 2]);
    assert_eq!(frames(largest, 1_300)[0].len(), Level::Tunnel.header_len() + 65_535);
}

#[test]
fn segments_are_not_merged_across_a_gap() {
    let mut packets = flow(Kind::Tcp, &[7; 400], 100);
    packets.remove(2);
    assert_eq!(round_trip(Level::Tcp, Destination::ThisHost, &packets), packets);
}

#[test]
fn only_the_first_segment_has_cwr_and_only_the_last_has_fin() {
    let mut frames = join(Level::Tcp, Destination::ThisHost, &flow(Kind::Tcp, &[7; 30], 10));
    frames[0][Level::Tcp.header_len() + 33] |= CWR | FIN;
    let flags: Vec<u8> = split_all(Level::Tcp, &frames).iter().map(|packet| packet[33]).collect();
    assert_eq!(flags, [ACK | CWR, ACK, ACK | PSH | FIN]);
}

#[test]
fn a_partial_checksum_of_a_single_packet_is_completed() {
    let complete = packet(Kind::Udp, 1, (0, 0), b"odd");
    let mut frame = [vec![0; Level::Udp.header_len()], complete.clone()].concat();
    let partial = ip::pseudo_sum(&complete, UDP, 11).unwrap();
    ip::write_u16(&mut frame, Level::Udp.header_len() + 26, partial).unwrap();
    let header =
        Header { flags: NEEDS_CHECKSUM, transport: 20, checksum_offset: 6, ..Header::default() };
    header.write(&mut frame[..Level::Udp.header_len()]);
    assert_eq!(split_all(Level::Udp, &[frame]), [complete]);
}
