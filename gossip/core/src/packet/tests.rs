//! Tests of packet encryption, drop reasons, size limits and frame packing.

use alloc::{vec, vec::Vec};

use chacha20poly1305::{
    XChaCha20Poly1305, XNonce,
    aead::{AeadInOut, KeyInit},
};
use proptest::prelude::*;
use rand::SeedableRng;
use rand_chacha::ChaCha20Rng;

use super::*;
use crate::{
    identity::{ClusterId, Generation, NodeId},
    keyring::{Key, Keyring},
};

const ME: NodeId = NodeId([1; 16]);
const PEER: NodeId = NodeId([2; 16]);
const GENERATION: Generation = Generation(1_700_000_000);

fn tag() -> ClusterTag {
    ClusterTag::of(ClusterId([7; 16]))
}

fn entropy(seed: u8) -> ChaCha20Rng {
    ChaCha20Rng::from_seed([seed; 32])
}

fn keyring() -> Keyring {
    Keyring::generate(&mut entropy(1))
}

fn draft(mtu: usize) -> Draft {
    Draft::new(mtu, PEER, GENERATION, 300)
}

fn seal(draft: Draft, to: Option<NodeId>) -> Vec<u8> {
    draft.seal(keyring().primary(), tag(), to, &mut entropy(2))
}

fn reason(mut packet: Vec<u8>) -> Option<DropReason> {
    open(&mut packet, tag(), ME, &keyring()).err()
}

/// Builds a correctly encrypted packet whose plain text is `body`, which may be malformed.
fn sealed_body(body: &[u8]) -> Vec<u8> {
    let keyring = keyring();
    let key = keyring.primary();
    let header = header::Header {
        version: 1,
        addressed: false,
        sender: None,
        cluster: tag(),
        key: key.id(),
        nonce: [5; 24],
    };
    let header = header.to_bytes();
    let mut sealed = body.to_vec();
    let cipher = XChaCha20Poly1305::new(key.secret().into());
    let authenticator = cipher
        .encrypt_inout_detached(&XNonce::from([5; 24]), &header, sealed.as_mut_slice().into())
        .unwrap();
    [&header, sealed.as_slice(), &authenticator].concat()
}

#[test]
fn decrypting_a_packet_returns_the_header_and_frames_that_were_encrypted() {
    let mut draft = draft(1400);
    assert!(draft.is_empty());
    assert!(draft.push(3, b"hello") && draft.push_parts(200, &[b"wo", b"", b"rld"]));
    assert!(draft.push(0, b""));
    let mut packet = seal(draft, Some(ME));
    let opened = open(&mut packet, tag(), ME, &keyring()).unwrap();
    assert_eq!((opened.sender, opened.generation, opened.number), (PEER, GENERATION, 300));
    assert!(opened.addressed);
    assert_eq!(opened.key, keyring().primary().id());
    let frames: Vec<_> = opened.frames.map(|frame| (frame.kind, frame.body)).collect();
    assert_eq!(frames, [(3, &b"hello"[..]), (200, b"world"), (0, b"")]);
}

/// The expected bytes of this version 1 packet were computed by an independent program from the description in
/// `docs/internals/protocol.md`.
#[test]
fn a_sealed_packet_matches_its_test_vector() {
    let mut draft = Draft::new(1400, PEER, Generation(1), 2).of_version(FIRST_VERSION);
    assert!(draft.push(3, b"hello"));
    let key = Key::from_secret(1, zeroize::Zeroizing::new([9; 32]));
    let packet = draft.seal(&key, tag(), Some(ME), &mut Fixed);
    let expected = concat!(
        "0101cf86c023",     // version, FLAG_ADDRESSED, cluster tag
        "b98a1e8467319e04", // key id
        "2a2a2a2a2a2a2a2a2a2a2a2a2a2a2a2a2a2a2a2a2a2a2a2a",
        "72be61445b3997a3e49ac7dee0d62d1a60346a47f9d2e0c5f7", // body
        "87ee4ee14224027516ca8d1009b31de6",                   // tag
    );
    assert_eq!(data_encoding::HEXLOWER.encode(&packet), expected);
}

/// An entropy source that returns 0x2a only.
struct Fixed;

impl rand::TryRng for Fixed {
    type Error = core::convert::Infallible;
    fn try_next_u32(&mut self) -> Result<u32, Self::Error> {
        Ok(0x2a2a_2a2a)
    }
    fn try_next_u64(&mut self) -> Result<u64, Self::Error> {
        Ok(0x2a2a_2a2a_2a2a_2a2a)
    }
    fn try_fill_bytes(&mut self, bytes: &mut [u8]) -> Result<(), Self::Error> {
        bytes.fill(0x2a);
        Ok(())
    }
}

impl rand::TryCryptoRng for Fixed {}

#[test]
fn encrypting_a_packet_uses_a_fresh_nonce_and_does_not_reallocate_its_buffer() {
    let (keyring, mut entropy) = (keyring(), entropy(2));
    let mut once = |mtu| {
        let draft = draft(mtu);
        let (at, capacity) = (draft.buffer().as_ptr(), draft.buffer().capacity());
        let packet = draft.seal(keyring.primary(), tag(), Some(ME), &mut entropy);
        assert_eq!((packet.as_ptr(), packet.capacity()), (at, capacity));
        packet
    };
    assert_ne!(once(1400)[14..38], once(1400)[14..38]);
}

fn shared_key(epoch: &Key) -> SharedKey {
    SharedKey::derive(epoch, &zeroize::Zeroizing::new([3; 32]), ME, PEER)
}

#[test]
fn a_packet_between_two_nodes_decrypts_only_with_the_key_that_those_nodes_share() {
    let (keyring, third) = (keyring(), NodeId([3; 16]));
    let key = shared_key(keyring.primary());
    let mut full = draft(1400).of_version(LAST_VERSION);
    assert!(full.push(3, b"hello"));
    let len = full.buffer().len();
    let packet = full.seal_between(&key, tag(), ME, &mut entropy(2));
    assert_eq!(packet.len(), len + 16, "the proof takes no room");
    assert_eq!(proven_sender(&packet, tag()), Ok(Some((PEER, keyring.primary().id()))));
    assert_eq!(
        reason(packet.clone()),
        Some(DropReason::NotOpened),
        "the cluster's key is not enough"
    );
    let opens = |packet: &[u8], me, key: &SharedKey| {
        let mut packet = packet.to_vec();
        open_between(&mut packet, tag(), me, key).map(|opened| (opened.sender, opened.proven))
    };
    assert_eq!(opens(&packet, ME, &key), Ok((PEER, true)));
    assert_eq!(opens(&packet, third, &key), Err(DropReason::NotOpened));
    let other = SharedKey::derive(keyring.primary(), &zeroize::Zeroizing::new([4; 32]), ME, PEER);
    assert_eq!(opens(&packet, ME, &other), Err(DropReason::NotOpened));
    // The packet can't be attributed to another sender or reflected to its own sender.
    let mut turned = packet.clone();
    turned[header::LEN..][..16].copy_from_slice(&ME.0);
    assert_eq!(opens(&turned, PEER, &key), Err(DropReason::NotOpened));
    for bit in 0..packet.len() * 8 {
        let mut changed = packet.clone();
        changed[bit / 8] ^= 1 << (bit % 8);
        assert!(opens(&changed, ME, &key).is_err(), "bit {bit}");
    }
}

/// The expected key was computed by an independent program from the description in `docs/internals/protocol.md`.
#[test]
fn the_pairwise_key_matches_its_test_vector() {
    let epoch = Key::from_secret(1, zeroize::Zeroizing::new([9; 32]));
    let key = shared_key(&epoch);
    assert_eq!(
        data_encoding::HEXLOWER.encode(key.secret()),
        "297ecf62824eba198b24b87d847536d28f0703f8bcacd0b19790214e279717fa"
    );
    let turned = SharedKey::derive(&epoch, &zeroize::Zeroizing::new([3; 32]), PEER, ME);
    assert_eq!(turned.secret(), key.secret(), "the same from both sides");
}

#[test]
fn each_kind_of_invalid_packet_has_the_right_drop_reason() {
    let mut full = draft(1400);
    assert!(full.push(1, b"x"));
    let good = seal(full, Some(ME));
    let changed = |at: usize, to: u8| {
        let mut packet = good.clone();
        packet[at] = to;
        reason(packet)
    };
    assert_eq!(reason(good.clone()), None);
    assert_eq!(reason(vec![]), Some(DropReason::Truncated));
    assert_eq!(reason(good[..MIN_PACKET - 1].to_vec()), Some(DropReason::Truncated));
    assert_eq!(reason(good[..MIN_PACKET].to_vec()), Some(DropReason::NotOpened));
    assert_eq!(changed(0, 0), Some(DropReason::Malformed));
    assert_eq!(changed(0, FIRST_VERSION), Some(DropReason::NotOpened));
    assert_eq!(changed(1, 2), Some(DropReason::Malformed));
    assert_eq!(changed(1, 0), Some(DropReason::NotOpened));
    assert_eq!(changed(2, !good[2]), Some(DropReason::OtherCluster));
    assert_eq!(changed(6, !good[6]), Some(DropReason::UnknownKey));
    assert_eq!(changed(14, !good[14]), Some(DropReason::NotOpened));
    assert_eq!(reason(seal(draft(1400), Some(PEER))), Some(DropReason::NotOpened));
    assert_eq!(reason(seal(draft(1400), None)), None);
    assert_eq!(changed(1, 3), Some(DropReason::NotOpened));
    let zeros = sealed_body(&[0; 18]);
    assert_eq!((zeros.len(), reason(zeros)), (MIN_PACKET, None));
    assert_eq!(reason(sealed_body(&[0; 19])), Some(DropReason::Malformed));
}

#[test]
fn any_bit_flip_truncation_or_extension_invalidates_a_packet() {
    let mut full = draft(1400);
    assert!(full.push(1, b"some content"));
    let good = seal(full, Some(ME));
    for bit in 0..good.len() * 8 {
        let mut packet = good.clone();
        packet[bit / 8] ^= 1 << (bit % 8);
        assert!(reason(packet).is_some(), "bit {bit}");
    }
    for len in 0..good.len() {
        assert!(reason(good[..len].to_vec()).is_some(), "cut to {len}");
    }
    assert_eq!(reason([&good[..], &[0]].concat()), Some(DropReason::NotOpened));
}

#[test]
fn a_packet_of_the_maximum_size_decrypts_and_a_packet_one_byte_larger_is_dropped() {
    let mut largest = draft(usize::MAX);
    let room = largest.room();
    assert!(largest.push(1, &vec![9; room - 3]));
    assert_eq!(largest.room(), 0);
    assert!(!largest.push(1, b""));
    let mut packet = seal(largest, Some(ME));
    assert_eq!(packet.len(), MAX_MTU);
    assert_eq!(reason(packet.clone()), None);
    packet.push(0);
    assert_eq!(reason(packet), Some(DropReason::Oversized));
}

#[test]
fn the_largest_frame_fits_an_empty_packet_with_the_largest_header() {
    for mtu in [0, MIN_MTU, 1400, MAX_MTU, usize::MAX] {
        let empty = || Draft::new(mtu, PEER, Generation(u64::MAX), u64::MAX);
        let overhead = mtu.clamp(MIN_MTU, MAX_MTU) - empty().room();
        assert_eq!(overhead, MAX_OVERHEAD);
        assert!(empty().push(1, &vec![0; max_frame(mtu)]));
        assert!(!empty().push(1, &vec![0; max_frame(mtu) + 1]));
    }
}

#[test]
fn dropped_packets_are_counted_by_reason_and_the_counter_names_are_stable() {
    let mut drops = Drops::default();
    for (n, reason) in DropReason::ALL.into_iter().enumerate() {
        assert_eq!(reason as usize, n);
        for _ in 0..=n {
            drops.count(reason);
        }
    }
    let names: Vec<_> = drops.iter().map(|(reason, _)| reason.name()).collect();
    assert_eq!(
        names,
        [
            "truncated",
            "oversized",
            "future_version",
            "other_cluster",
            "unknown_key",
            "not_opened",
            "malformed",
            "replayed",
            "stale_generation",
            "own_name",
            "future_generation",
        ]
    );
    assert!(drops.iter().map(|(_, count)| count).eq(1..=11));
    assert_eq!(drops.get(DropReason::Oversized), 2);
    assert_eq!(drops.total(), 66);
}

#[test]
fn varints_have_one_canonical_encoding() {
    for (value, len) in [(0, 1), (127, 1), (128, 2), (16_383, 2), (16_384, 3), (u64::MAX, 10)] {
        let mut bytes = vec![];
        varint::put(value, &mut bytes);
        assert_eq!((bytes.len(), varint::len(value)), (len, len));
        assert_eq!(varint::take(&mut &bytes[..]), Some(value));
        assert_eq!(varint::take(&mut &bytes[..len - 1]), None);
    }
    let beyond = [&[0xff; 9][..], &[0x02]].concat();
    for bad in [&[0x80, 0x00][..], &[0xff, 0x80, 0x00], &beyond, &[0x80; 11]] {
        assert_eq!(varint::take(&mut &*bad), None, "{bad:x?}");
    }
}

/// A test frame, labelled with the index of its queue and its position in that queue.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Numbered {
    queue: usize,
    number: usize,
    body: Vec<u8>,
}

impl Framed for Numbered {
    fn kind(&self) -> u8 {
        u8::try_from(self.queue).unwrap()
    }
    fn body(&self) -> &[u8] {
        &self.body
    }
}

fn numbered(queue: usize, number: usize, len: usize) -> Numbered {
    Numbered { queue, number, body: vec![u8::try_from(number % 251).unwrap(); len] }
}

#[test]
fn a_queue_refuses_oversized_frames_and_frames_beyond_its_limit() {
    let largest = max_frame(MIN_MTU);
    let mut queue = FrameQueue::new(MIN_MTU, 2 * (largest + 3));
    let refused = queue.push(numbered(0, 0, largest + 1)).unwrap_err();
    assert_eq!((refused.why, refused.frame.body.len()), (Refusal::TooLarge, largest + 1));
    assert_eq!(queue.push(numbered(0, 1, largest)), Ok(()));
    assert_eq!(queue.push(numbered(0, 2, largest)), Ok(()));
    assert_eq!(queue.bytes(), queue.limit());
    let refused = queue.push(numbered(0, 3, 0)).unwrap_err();
    assert_eq!((refused.why, refused.frame.number), (Refusal::Full, 3));
    let first = queue.pop().unwrap();
    assert_eq!(queue.push(numbered(0, 4, 0)), Ok(()));
    queue.requeue(first);
    assert_eq!(queue.iter().map(|frame| frame.number).collect::<Vec<_>>(), [1, 2, 4]);
    assert!(queue.bytes() > queue.limit());
    while queue.pop().is_some() {}
    assert_eq!((queue.len(), queue.bytes()), (0, 0));
}

/// Packs until nothing is left, checks each packet, and returns the sent frames by queue.
fn drain(mtu: usize, queues: &mut [FrameQueue<Numbered>]) -> Vec<Vec<Numbered>> {
    let mut sent = vec![vec![]; queues.len()];
    let mut number = u64::MAX - 10_000;
    while queues.iter().any(|queue| !queue.is_empty()) {
        let mut draft = Draft::new(mtu, PEER, Generation(u64::MAX), number);
        number += 1;
        let mut taken = vec![];
        draft.fill(&mut queues.iter_mut().collect::<Vec<_>>(), |from, frame| {
            taken.push((from, frame));
        });
        assert!(!taken.is_empty(), "nothing moves");
        assert!(taken.is_sorted_by_key(|(from, _)| *from), "out of priority");
        for head in queues.iter().filter_map(|queue| queue.iter().next()) {
            assert!(!draft.fits(head.body.len()), "room left unused");
        }
        let mut packet = seal(draft, Some(ME));
        assert!(packet.len() <= mtu, "over budget");
        let opened = open(&mut packet, tag(), ME, &keyring()).unwrap();
        let inside = opened.frames.map(|frame| (usize::from(frame.kind), frame.body.to_vec()));
        assert!(inside.eq(taken.iter().map(|(from, frame)| (*from, frame.body.clone()))));
        for (from, frame) in taken {
            sent[from].push(frame);
        }
    }
    sent
}

fn lengths(mtu: usize) -> impl Strategy<Value = Vec<Vec<usize>>> {
    let largest = max_frame(mtu);
    let len = prop_oneof![0..40usize, 100..200usize, 0..=largest + 2, Just(largest)];
    prop::collection::vec(prop::collection::vec(len, 0..40), 1..4)
}

fn packing() -> impl Strategy<Value = (usize, Vec<Vec<usize>>)> {
    (MIN_MTU..2000).prop_flat_map(|mtu| (Just(mtu), lengths(mtu)))
}

proptest! {
    #[test]
    fn packing_frames_into_packets_keeps_their_order_and_respects_the_mtu((mtu, lengths) in packing()) {
        let mut accepted = vec![vec![]; lengths.len()];
        let mut queues = vec![];
        for (at, lengths) in lengths.iter().enumerate() {
            let mut queue = FrameQueue::new(mtu, 16 * 1024);
            for (number, len) in lengths.iter().enumerate() {
                let frame = numbered(at, number, *len);
                match queue.push(frame.clone()) {
                    Ok(()) => accepted[at].push(frame),
                    Err(refused) => {
                        prop_assert_eq!(&refused.frame, &frame);
                        let fits = *len <= max_frame(mtu);
                        let why = if fits { Refusal::Full } else { Refusal::TooLarge };
                        prop_assert_eq!(refused.why, why);
                    }
                }
            }
            queues.push(queue);
        }
        prop_assert_eq!(drain(mtu, &mut queues), accepted);
    }

    #[test]
    fn packets_round_trip_through_encryption_and_decryption(
        sender: [u8; 16],
        generation: u64,
        number: u64,
        to in proptest::option::of(Just(ME)),
        frames in prop::collection::vec((any::<u8>(), prop::collection::vec(any::<u8>(), 0..300)), 0..12),
    ) {
        let mut draft = Draft::new(1400, NodeId(sender), Generation(generation), number);
        let kept: Vec<_> = frames.iter().filter(|(kind, body)| draft.push(*kind, body)).collect();
        let mut packet = seal(draft, to);
        prop_assert!(packet.len() <= 1400);
        let opened = open(&mut packet, tag(), ME, &keyring()).unwrap();
        prop_assert_eq!(opened.sender, NodeId(sender));
        prop_assert_eq!((opened.generation.0, opened.number), (generation, number));
        prop_assert_eq!(opened.addressed, to.is_some());
        let frames = opened.frames.map(|frame| (frame.kind, frame.body.to_vec()));
        prop_assert!(frames.eq(kept.into_iter().cloned()));
    }

    #[test]
    fn decrypting_arbitrary_bytes_as_a_packet_never_panics(mut bytes in prop::collection::vec(any::<u8>(), 0..300)) {
        prop_assert!(open(&mut bytes, tag(), ME, &keyring()).is_err());
    }

    #[test]
    fn decrypting_arbitrary_bytes_after_a_valid_packet_header_never_panics(
        rest in prop::collection::vec(any::<u8>(), 0..300),
    ) {
        let header = &sealed_body(&[])[..header::LEN];
        let result = reason([header, &rest].concat());
        prop_assert!(matches!(result, Some(DropReason::Truncated | DropReason::NotOpened)));
    }

    #[test]
    fn parsing_a_correctly_encrypted_packet_with_arbitrary_content_never_panics(
        mut body in prop::collection::vec(any::<u8>(), 0..300),
        tame: bool,
    ) {
        if tame {
            for byte in &mut body {
                *byte %= 8;
            }
        }
        let mut packet = sealed_body(&body);
        if let Ok(opened) = open(&mut packet, tag(), ME, &keyring()) {
            let frames: usize = opened.frames.map(|frame| encoded_len(frame.body.len())).sum();
            prop_assert!(frames <= body.len() - 18);
        }
    }

    #[test]
    fn varints_round_trip_through_bytes(value: u64, bytes in prop::collection::vec(any::<u8>(), 0..12)) {
        let mut encoded = vec![];
        varint::put(value, &mut encoded);
        prop_assert_eq!(encoded.len(), varint::len(value));
        prop_assert_eq!(varint::take(&mut &encoded[..]), Some(value));
        let mut rest = &bytes[..];
        if let Some(value) = varint::take(&mut rest) {
            encoded.clear();
            varint::put(value, &mut encoded);
            prop_assert_eq!(&encoded[..], &bytes[..bytes.len() - rest.len()]);
        }
    }
}
