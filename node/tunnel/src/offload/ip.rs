//! Fields and checksums (RFC 1071) of IP packets. An access beyond the end of a packet returns `None`.

use std::net::Ipv4Addr;

pub(super) const TCP: u8 = 6;
pub(super) const UDP: u8 = 17;
pub(super) const V4_LEN: usize = 20;
pub(super) const V6_LEN: usize = 40;
pub(super) const TCP_LEN: usize = 20;
pub(super) const UDP_LEN: usize = 8;
pub(super) const TCP_CHECKSUM: usize = 16;
pub(super) const UDP_CHECKSUM: usize = 6;
pub(super) const TCP_FLAGS: usize = 13;
pub(super) const FIN: u8 = 0x01;
pub(super) const PSH: u8 = 0x08;
pub(super) const ACK: u8 = 0x10;
pub(super) const CWR: u8 = 0x80;

/// The source and destination of an IPv4 packet.
pub(crate) fn addresses(packet: &[u8]) -> Option<(Ipv4Addr, Ipv4Addr)> {
    packet.first().filter(|first| *first >> 4 == 4)?;
    Some((read_u32(packet, 12)?.into(), read_u32(packet, 16)?.into()))
}

/// Removes WireGuard's padding from an IPv4 packet.
pub(crate) fn without_padding(packet: &[u8]) -> Option<&[u8]> {
    packet.get(..read_u16(packet, 2)?.into()).filter(|packet| packet.len() >= V4_LEN)
}

pub(super) fn read_u16(bytes: &[u8], at: usize) -> Option<u16> {
    Some(u16::from_be_bytes(*bytes.get(at..)?.first_chunk()?))
}

pub(super) fn read_u32(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_be_bytes(*bytes.get(at..)?.first_chunk()?))
}

pub(super) fn write_u16(bytes: &mut [u8], at: usize, value: u16) -> Option<()> {
    *bytes.get_mut(at..)?.first_chunk_mut()? = value.to_be_bytes();
    Some(())
}

pub(super) fn write_u32(bytes: &mut [u8], at: usize, value: u32) -> Option<()> {
    *bytes.get_mut(at..)?.first_chunk_mut()? = value.to_be_bytes();
    Some(())
}

/// The size of the TCP header at offset `at`, including its options.
pub(super) fn tcp_header_len(packet: &[u8], at: usize) -> Option<usize> {
    Some(usize::from(packet.get(at + 12)? >> 4) * 4).filter(|length| *length >= TCP_LEN)
}

/// Makes the IP header describe all of `packet`. In IPv4, also adds `id_step` to the ID and updates the checksum.
pub(super) fn finish_header(packet: &mut [u8], id_step: u16) -> Option<()> {
    let (first, length) = (*packet.first()?, packet.len());
    if first >> 4 == 6 {
        return write_u16(packet, 4, length.checked_sub(V6_LEN)?.try_into().ok()?);
    }
    let header = packet.get_mut(..usize::from(first & 0x0f) * 4)?;
    write_u16(header, 2, length.try_into().ok()?)?;
    write_u16(header, 4, read_u16(header, 4)?.wrapping_add(id_step))?;
    write_u16(header, 10, 0)?;
    write_u16(header, 10, !sum(header))
}

/// Completes the checksum of a transport segment whose checksum field holds the sum of the pseudo-header.
pub(super) fn finish_checksum(segment: &mut [u8], at: usize) -> Option<()> {
    // In UDP, zero would mean that there is no checksum.
    let checksum = Some(!sum(segment)).filter(|checksum| *checksum != 0).unwrap_or(u16::MAX);
    write_u16(segment, at, checksum)
}

/// The sum of the pseudo-header for `length` bytes of `protocol` in this IP packet.
pub(super) fn pseudo_sum(packet: &[u8], protocol: u8, length: usize) -> Option<u16> {
    let addresses = packet.get(if packet.first()? >> 4 == 6 { 8..40 } else { 12..20 })?;
    Some(add(add(sum(addresses), protocol.into()), length.try_into().ok()?))
}

/// Adds in ones' complement.
pub(super) fn add(left: u16, right: u16) -> u16 {
    let (total, carry) = left.overflowing_add(right);
    total + u16::from(carry)
}

/// The ones' complement sum of big-endian words.
pub(super) fn sum(bytes: &[u8]) -> u16 {
    // The sum is independent of the byte order, so the loop needs no swaps. Wrapping additions let the compiler use
    // vector instructions in builds with overflow checks too.
    let (words, rest) = bytes.as_chunks::<4>();
    let last = rest.iter().rev().fold(0, |word, byte| word << 8 | u64::from(*byte));
    let total =
        words.iter().fold(last, |total, word| total.wrapping_add(u32::from_le_bytes(*word).into()));
    let quarters = total.to_le_bytes();
    quarters.as_chunks().0.iter().map(|word| u16::from_be_bytes(*word)).fold(0, add)
}
