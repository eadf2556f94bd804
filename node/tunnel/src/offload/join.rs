//! Merges consecutive decrypted packets of one flow into a single frame for the TUN device.
//!
//! The kernel doesn't verify the checksum of a merged packet, so a packet with a wrong checksum is never merged.
//! Packets are never reordered.

use super::{
    Level,
    header::{GSO_TCP_V4, GSO_TCP_V6, GSO_TUNNEL_V4, GSO_UDP, Header, NEEDS_CHECKSUM},
    ip::{
        self, ACK, PSH, TCP, TCP_CHECKSUM, TCP_FLAGS, TCP_LEN, UDP, UDP_CHECKSUM, UDP_LEN, V4_LEN,
        V6_LEN,
    },
};

/// Maximum number of packets in a frame, which is the kernel's `UDP_MAX_SEGMENTS` before Linux 6.9.
pub(super) const MAX_SEGMENTS: usize = 64;
/// Maximum size of a merged packet in bytes, so that IPv4 can express its length with [`OPTIONS_LEN`] added.
pub(super) const MAX_PACKET_LEN: usize = 65_535 - OPTIONS_LEN;
/// The kernel rejects a tunnel whose UDP header starts too early to leave room for an Ethernet header, even on a TUN
/// device. This many bytes of empty IP options make that room.
pub(super) const OPTIONS_LEN: usize = 16;
/// The size of the IPv4, UDP, VXLAN and Ethernet headers.
pub(super) const VXLAN_LEN: usize = 50;
/// VXLAN on another port is merged like any other UDP flow.
pub(super) const VXLAN_PORT: u16 = 4789;

/// Where the kernel will deliver a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Destination {
    ThisHost,
    /// The packet returns to the link, where IP options would make it exceed the MTU.
    Peer,
}

/// Collects packets until the flow changes or the caller flushes.
pub(crate) struct Joiner {
    level: Level,
    header_len: usize,
    /// Room for IP options, the offload header, and then the merged packet.
    buffer: Vec<u8>,
    run: Option<Run>,
}

/// The packets in the buffer.
#[derive(Clone, Copy)]
struct Run {
    layout: Layout,
    segment_len: usize,
    count: usize,
}

/// The offsets of the innermost headers and of the payload, in a packet that can be merged.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Layout {
    gso_type: u8,
    network: usize,
    transport: usize,
    payload: usize,
}

impl Joiner {
    /// Creates a joiner for a device with these offloads, which uses them only up to `limit`.
    pub(crate) fn new(device: Level, limit: Level) -> Self {
        let (level, header_len) = (device.min(limit), device.header_len());
        Self { level, header_len, buffer: vec![0; OPTIONS_LEN + header_len], run: None }
    }

    /// Adds an IPv4 packet, and calls `write` with each frame that is complete.
    pub(crate) fn push(&mut self, packet: &[u8], to: Destination, write: &mut impl FnMut(&[u8])) {
        let Some(layout) = Layout::of(packet, self.level, to) else {
            self.flush(write);
            self.buffer.extend_from_slice(packet);
            return self.write_from(OPTIONS_LEN, &Header::default(), write);
        };
        let payload = packet.get(layout.payload..).unwrap_or_default();
        let run = if let Some(run) = self.run.filter(|run| self.continues(run, packet, layout)) {
            self.buffer.extend_from_slice(payload);
            Run { count: run.count + 1, ..run }
        } else {
            self.flush(write);
            self.buffer.extend_from_slice(packet);
            Run { layout, segment_len: payload.len(), count: 1 }
        };
        self.run = Some(run);
        let flags = layout.transport + TCP_FLAGS;
        let is_pushed = layout.is_tcp() && packet.get(flags).is_some_and(|flags| flags & PSH != 0);
        let start = self.packet_start();
        if is_pushed && let Some(flags) = self.buffer.get_mut(start + flags) {
            *flags |= PSH;
        }
        if is_pushed || payload.len() < run.segment_len || run.count == MAX_SEGMENTS {
            self.flush(write);
        }
    }

    /// Calls `write` with the pending frame, if there is one.
    pub(crate) fn flush(&mut self, write: &mut impl FnMut(&[u8])) {
        let Some(run) = self.run.take() else { return };
        let merged = if run.count > 1 { self.finish(&run) } else { None };
        let (start, header) = merged.unwrap_or((OPTIONS_LEN, Header::default()));
        self.write_from(start, &header, write);
    }

    /// Whether packets wait to be written.
    pub(crate) fn is_pending(&self) -> bool {
        self.run.is_some()
    }

    fn packet_start(&self) -> usize {
        OPTIONS_LEN + self.header_len
    }

    fn write_from(&mut self, start: usize, header: &Header, write: &mut impl FnMut(&[u8])) {
        let frame = self.buffer.get_mut(start..).unwrap_or_default();
        header.write(frame.get_mut(..self.header_len).unwrap_or_default());
        write(frame);
        self.buffer.truncate(self.packet_start());
    }

    fn continues(&self, run: &Run, next: &[u8], layout: Layout) -> bool {
        let merged = self.buffer.get(self.packet_start()..).unwrap_or_default();
        let Layout { network, transport, payload, .. } = layout;
        let same = |from: usize, to: usize| merged.get(from..to) == next.get(from..to);
        // Only lengths, IDs and checksums may differ. The last range includes the ports.
        let same_v4 =
            |at: usize| same(at, at + 2) && same(at + 6, at + 10) && same(at + 12, at + 24);
        let same_inner = || match layout.gso_type & !GSO_TUNNEL_V4 {
            GSO_TCP_V6 => same(network, network + 4) && same(network + 6, transport + 4),
            _ => same_v4(network),
        };
        let is_next_segment = || {
            let sequence = |packet| ip::read_u32(packet, transport + 4);
            let distance = sequence(next).zip(sequence(merged)).map(|(to, at)| to.wrapping_sub(at));
            distance == u32::try_from(merged.len() - payload).ok()
                && same(transport + 8, transport + TCP_FLAGS)
                && same(transport + 14, transport + TCP_CHECKSUM)
                && same(transport + 18, payload)
        };
        run.layout == layout
            && next.len() - payload <= run.segment_len
            && merged.len() + next.len() - payload <= MAX_PACKET_LEN
            && same_v4(0)
            && (network == 0 || same(V4_LEN + UDP_LEN, network) && same_inner())
            && (!layout.is_tcp() || is_next_segment())
    }

    /// Corrects the headers of the merged packet. Returns where its frame starts, and the frame's header.
    fn finish(&mut self, run: &Run) -> Option<(usize, Header)> {
        let Layout { gso_type, network, transport, payload } = run.layout;
        let start = self.packet_start();
        let packet = self.buffer.get_mut(start..)?;
        let length = packet.len();
        let (protocol, checksum_offset) =
            if run.layout.is_tcp() { (TCP, TCP_CHECKSUM) } else { (UDP, UDP_CHECKSUM) };
        let inner = packet.get_mut(network..)?;
        ip::finish_header(inner, 0)?;
        let partial = ip::pseudo_sum(inner, protocol, length - transport)?;
        ip::write_u16(packet, transport + checksum_offset, partial)?;
        if protocol == UDP || network > 0 {
            ip::write_u16(packet, V4_LEN + 4, (length - V4_LEN).try_into().ok()?)?;
        }
        let added = if network > 0 { OPTIONS_LEN } else { 0 };
        if network > 0 {
            ip::write_u16(packet, V4_LEN + UDP_CHECKSUM, 0)?;
            let packet = self.buffer.get_mut(start - OPTIONS_LEN..)?;
            packet.copy_within(OPTIONS_LEN..OPTIONS_LEN + V4_LEN, 0);
            packet.get_mut(V4_LEN..V4_LEN + OPTIONS_LEN)?.fill(0);
            *packet.first_mut()? += u8::try_from(OPTIONS_LEN / 4).ok()?;
            ip::finish_header(packet, 0)?;
        }
        let header = Header {
            flags: NEEDS_CHECKSUM,
            gso_type,
            headers_len: payload + added,
            segment_len: run.segment_len,
            transport: transport + added,
            checksum_offset,
            outer_transport: if network > 0 { V4_LEN + added } else { 0 },
            inner_network: network + added,
        };
        Some((OPTIONS_LEN - added, header))
    }
}

impl Layout {
    /// Returns `None` if the packet can't be merged at this level.
    fn of(packet: &[u8], level: Level, to: Destination) -> Option<Self> {
        match plain_v4_protocol(packet)? {
            TCP if level >= Level::Tcp => Self::of_tcp(packet, 0),
            UDP if level >= Level::Udp => {
                let datagram = packet.get(V4_LEN..).filter(|it| it.len() > UDP_LEN)?;
                let is_valid = usize::from(ip::read_u16(datagram, 4)?) == datagram.len()
                    && (ip::read_u16(datagram, UDP_CHECKSUM)? == 0
                        || has_valid_checksum(packet, UDP, V4_LEN));
                let is_vxlan = level == Level::Tunnel
                    && to == Destination::ThisHost
                    && ip::read_u16(datagram, 2)? == VXLAN_PORT;
                let inner = (is_valid && is_vxlan).then(|| Self::of_tcp(packet, VXLAN_LEN));
                let payload = V4_LEN + UDP_LEN;
                let outer = Self { gso_type: GSO_UDP, network: 0, transport: V4_LEN, payload };
                inner.flatten().or(is_valid.then_some(outer))
            }
            _ => None,
        }
    }

    /// The layout of a TCP segment with data, whose IP header is at offset `network`.
    fn of_tcp(packet: &[u8], network: usize) -> Option<Self> {
        let inner = packet.get(network..)?;
        let ether_type = if network > 0 { ip::read_u16(packet, network - 2)? } else { 0x0800 };
        let (gso_type, header_len) = match ether_type {
            0x0800 if plain_v4_protocol(inner)? == TCP => (GSO_TCP_V4, V4_LEN),
            0x86dd if v6_protocol(inner)? == TCP => (GSO_TCP_V6, V6_LEN),
            _ => return None,
        };
        let transport = network + header_len;
        let payload = transport + ip::tcp_header_len(packet, transport)?;
        let is_data = (transport + TCP_LEN..packet.len()).contains(&payload)
            && packet.get(transport + TCP_FLAGS)? & !PSH == ACK;
        let gso_type = gso_type | if network > 0 { GSO_TUNNEL_V4 } else { 0 };
        let layout = Self { gso_type, network, transport, payload };
        (is_data && has_valid_checksum(inner, TCP, header_len)).then_some(layout)
    }

    fn is_tcp(self) -> bool {
        self.gso_type != GSO_UDP
    }
}

/// The protocol of a valid IPv4 packet that has no options and is not a fragment.
fn plain_v4_protocol(packet: &[u8]) -> Option<u8> {
    let header: &[u8; V4_LEN] = packet.first_chunk()?;
    let is_plain = header[0] == 0x45
        && usize::from(ip::read_u16(header, 2)?) == packet.len()
        && ip::read_u16(header, 6)?.trailing_zeros() >= 14
        && ip::sum(header) == u16::MAX;
    is_plain.then_some(header[9])
}

fn v6_protocol(packet: &[u8]) -> Option<u8> {
    let header: &[u8; V6_LEN] = packet.first_chunk()?;
    let length = V6_LEN + usize::from(ip::read_u16(header, 4)?);
    (header[0] >> 4 == 6 && length == packet.len()).then_some(header[6])
}

fn has_valid_checksum(packet: &[u8], protocol: u8, header_len: usize) -> bool {
    let segment = packet.get(header_len..).unwrap_or_default();
    ip::pseudo_sum(packet, protocol, segment.len())
        .is_some_and(|pseudo_sum| ip::add(pseudo_sum, ip::sum(segment)) == u16::MAX)
}
