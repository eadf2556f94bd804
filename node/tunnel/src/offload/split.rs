//! Turns a frame from the TUN device into the packets that a link without offloads would have sent.

use bytes::BytesMut;

use super::{
    Level,
    header::{GSO_NONE, GSO_TCP_V4, GSO_TCP_V6, GSO_TUNNEL_V4, GSO_UDP, Header, NEEDS_CHECKSUM},
    ip::{self, CWR, FIN, PSH, TCP_FLAGS, UDP_CHECKSUM, UDP_LEN},
};

/// Spare capacity for WireGuard's padding, in bytes.
const PADDING_LEN: usize = 16;

/// Calls `each` with the packets of a frame, and drops a frame that is malformed.
///
/// The packets borrow the memory of `scratch`, so nothing is allocated as long as `each` drops them.
pub(crate) fn split(
    level: Level,
    frame: &[u8],
    scratch: &mut BytesMut,
    each: impl FnMut(BytesMut),
) {
    if let Some((header, packet)) = frame.split_at_checked(level.header_len()) {
        split_packet(&Header::read(header), packet, scratch, each);
    }
}

fn split_packet(
    header: &Header,
    packet: &[u8],
    scratch: &mut BytesMut,
    mut each: impl FnMut(BytesMut),
) -> Option<()> {
    let needs_checksum = header.flags & NEEDS_CHECKSUM != 0;
    if header.gso_type == GSO_NONE {
        let mut single = concatenate(scratch, packet, &[]);
        if needs_checksum {
            ip::finish_checksum(single.get_mut(header.transport..)?, header.checksum_offset)?;
        }
        each(single);
        return Some(());
    }
    let transport_len = match header.gso_type & !GSO_TUNNEL_V4 {
        _ if !needs_checksum || header.segment_len == 0 => return None,
        GSO_TCP_V4 | GSO_TCP_V6 => ip::tcp_header_len(packet, header.transport)?,
        GSO_UDP => UDP_LEN,
        _ => return None,
    };
    let (headers, payload) = packet.split_at_checked(header.transport + transport_len)?;
    // As in the kernel, each checksum starts from the sum of the pseudo-header, which the large packet carries. Only
    // the length in that sum differs between segments.
    let partial = ip::read_u16(headers, header.transport + header.checksum_offset)?;
    let pseudo_sum = ip::add(partial, !u16::try_from(transport_len + payload.len()).ok()?);
    let count = payload.len().div_ceil(header.segment_len);
    for (index, part) in payload.chunks(header.segment_len).enumerate() {
        let mut segment = concatenate(scratch, headers, part);
        let position = Position { index: index.try_into().ok()?, is_last: index + 1 == count };
        finish_transport(header, segment.get_mut(header.transport..)?, position, pseudo_sum)?;
        if header.gso_type & GSO_TUNNEL_V4 != 0 {
            ip::finish_header(segment.get_mut(header.inner_network..)?, position.index)?;
            let outer = segment.get_mut(header.outer_transport..)?;
            ip::write_u16(outer, 4, outer.len().try_into().ok()?)?;
            // This checksum is optional, and WireGuard's authentication tag covers the same bytes.
            ip::write_u16(outer, UDP_CHECKSUM, 0)?;
        }
        ip::finish_header(&mut segment, position.index)?;
        each(segment);
    }
    Some(())
}

#[derive(Clone, Copy)]
struct Position {
    index: u16,
    is_last: bool,
}

fn finish_transport(
    header: &Header,
    segment: &mut [u8],
    Position { index, is_last }: Position,
    pseudo_sum: u16,
) -> Option<()> {
    let length = u16::try_from(segment.len()).ok()?;
    if header.gso_type & !GSO_TUNNEL_V4 == GSO_UDP {
        ip::write_u16(segment, 4, length)?;
    } else {
        let offset = u32::try_from(usize::from(index) * header.segment_len).ok()?;
        ip::write_u32(segment, 4, ip::read_u32(segment, 4)?.wrapping_add(offset))?;
        let cleared = if index > 0 { CWR } else { 0 } | if is_last { 0 } else { FIN | PSH };
        *segment.get_mut(TCP_FLAGS)? &= !cleared;
    }
    ip::write_u16(segment, header.checksum_offset, ip::add(pseudo_sum, length))?;
    ip::finish_checksum(segment, header.checksum_offset)
}

fn concatenate(scratch: &mut BytesMut, headers: &[u8], payload: &[u8]) -> BytesMut {
    let capacity = headers.len() + payload.len() + PADDING_LEN;
    scratch.reserve(capacity);
    let rest = scratch.split_off(capacity);
    let mut packet = std::mem::replace(scratch, rest);
    packet.extend_from_slice(headers);
    packet.extend_from_slice(payload);
    packet
}
