//! The Internet checksum, for the test packets that netnode builds itself.

/// The checksum of IP, TCP and UDP.
pub fn checksum(bytes: &[u8]) -> [u8; 2] {
    (!sum(bytes, 0)).to_be_bytes()
}

/// The sum of 16-bit words in one's complement (RFC 1071).
pub(super) fn sum(bytes: &[u8], from: u16) -> u16 {
    let words = bytes.chunks(2).map(|word| match word {
        [high, low] => u16::from_be_bytes([*high, *low]),
        [high] => u16::from_be_bytes([*high, 0]),
        _ => 0,
    });
    let total = words.fold(u32::from(from), |sum, word| sum.saturating_add(u32::from(word)));
    let folded = (total & 0xffff) + (total >> 16);
    let folded = (folded & 0xffff) + (folded >> 16);
    u16::try_from(folded).unwrap_or(u16::MAX)
}
