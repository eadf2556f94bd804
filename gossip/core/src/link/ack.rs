//! Acknowledgements: which packets of a peer arrived.
//!
//! ```text
//! generation 1 | largest varint | missing varint | missing varint
//! ```
//! `generation` is the lowest byte of the generation that sent the packets: an ack from before a
//! restart must not count afterwards. `missing` covers the 128 numbers below `largest`, a set bit for
//! each packet that did not arrive, nearest first; when all arrived they are two zero bytes.

use alloc::vec::Vec;

use crate::{identity::Generation, packet::varint};

/// Number of packets before the largest acknowledged packet that an ack's bitmap covers.
pub(crate) const ACK_RANGE: u64 = 128;

/// The packet numbers received from one peer and generation.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Received {
    largest: u64,
    /// Bit `i` of the two words together is set if packet `largest - 1 - i` arrived. (A `u128` would be
    /// aligned to 16 bytes and leave padding between the other fields.)
    bitmap: [u64; 2],
    has_packets: bool,
}

impl Received {
    pub(crate) fn insert(&mut self, number: u64) {
        let bitmap = from_halves(self.bitmap);
        if !self.has_packets {
            *self = Self { largest: number, bitmap: [0; 2], has_packets: true };
        } else if number > self.largest {
            let ahead = number - self.largest;
            let shift = |bits: u128, by: u64| {
                u32::try_from(by).ok().and_then(|by| bits.checked_shl(by)).unwrap_or(0)
            };
            self.bitmap = to_halves(shift(bitmap, ahead) | shift(1, ahead - 1));
            self.largest = number;
        } else if number < self.largest && self.largest - number <= ACK_RANGE {
            self.bitmap = to_halves(bitmap | 1 << (self.largest - number - 1));
        }
    }

    pub(crate) fn put_ack(&self, sender: Generation, to: &mut Vec<u8>) {
        to.push(generation_byte(sender));
        varint::put(self.largest, to);
        let [low, high] = to_halves(!from_halves(self.bitmap) & mask_below(self.largest));
        varint::put(low, to);
        varint::put(high, to);
    }
}

/// Returns a mask of the ack bitmap's bits that correspond to existing packet numbers below `largest`. Packet numbers
/// start at 1.
fn mask_below(largest: u64) -> u128 {
    let count = largest.saturating_sub(1);
    if count >= ACK_RANGE { u128::MAX } else { (1 << count) - 1 }
}

fn generation_byte(generation: Generation) -> u8 {
    let [low, ..] = generation.0.to_le_bytes();
    low
}

#[allow(clippy::cast_possible_truncation)] // the halves are meant
fn to_halves(bits: u128) -> [u64; 2] {
    [bits as u64, (bits >> 64) as u64]
}

fn from_halves([low, high]: [u64; 2]) -> u128 {
    u128::from(low) | (u128::from(high) << 64)
}

/// A decoded ack.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Ack {
    generation_byte: u8,
    pub(crate) largest: u64,
    missing: u128,
}

impl Ack {
    /// Decodes an ack frame. Returns `None` if the frame is malformed.
    pub(crate) fn decode(mut body: &[u8]) -> Option<Self> {
        let generation_byte = *body.split_off_first()?;
        let largest = varint::take(&mut body)?;
        let low = varint::take(&mut body)?;
        let high = varint::take(&mut body)?;
        let missing = from_halves([low, high]);
        body.is_empty().then_some(Self { generation_byte, largest, missing })
    }

    /// Whether the ack refers to packets that this node sent in generation `me`, and not to packets from before a
    /// restart.
    pub(crate) fn is_for(&self, me: Generation) -> bool {
        self.generation_byte == generation_byte(me)
    }

    pub(crate) fn covers(&self, number: u64) -> bool {
        match self.largest.checked_sub(number) {
            None => false,
            Some(0) => true,
            Some(behind) => behind <= ACK_RANGE && (self.missing >> (behind - 1)) & 1 == 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use alloc::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    const ME: Generation = Generation(0x1234);

    fn ack_of(numbers: impl IntoIterator<Item = u64>) -> (Ack, usize) {
        let mut received = Received::default();
        numbers.into_iter().for_each(|number| received.insert(number));
        let mut body = Vec::new();
        received.put_ack(ME, &mut body);
        let ack = Ack::decode(&body).unwrap();
        assert!(ack.is_for(ME) && !ack.is_for(Generation(0x1235)));
        (ack, body.len())
    }

    #[test]
    fn an_ack_without_gaps_takes_four_bytes_and_an_ack_covers_128_earlier_packets() {
        let (ack, len) = ack_of(1..=100);
        assert_eq!(len, 4);
        assert!((1..=100).all(|number| ack.covers(number)) && !ack.covers(101));
        let (ack, _) = ack_of([1, 1 + ACK_RANGE]);
        assert!(ack.covers(1) && !ack.covers(2));
        let (ack, _) = ack_of([1, 2 + ACK_RANGE]);
        assert!(!ack.covers(1));
        let (ack, _) = ack_of([u64::MAX, 1]);
        assert!(ack.covers(u64::MAX) && !ack.covers(1));
    }

    proptest! {
        #[test]
        fn an_ack_lists_exactly_the_received_packets_within_its_bitmap_range(
            numbers in prop::collection::vec(1u64..400, 1..200),
        ) {
            let (ack, _) = ack_of(numbers.clone());
            let came: BTreeSet<u64> = numbers.into_iter().collect();
            let largest = *came.last().unwrap();
            for number in 1..450 {
                let near = number <= largest && largest - number <= ACK_RANGE;
                prop_assert_eq!(ack.covers(number), near && came.contains(&number));
            }
        }

        #[test]
        fn decoding_arbitrary_bytes_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..40)) {
            if let Some(ack) = Ack::decode(&bytes) {
                ack.covers(0);
                ack.covers(u64::MAX);
            }
        }
    }
}
