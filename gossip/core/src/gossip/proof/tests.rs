//! Tests of sender authentication, with a few nodes of which one forges packets.

use alloc::{boxed::Box, vec, vec::Vec};

use rand::SeedableRng;
use rand_chacha::ChaCha20Rng;

use super::*;
use crate::{
    config::Config,
    gossip::{MemberState, Setup},
    identity::{ClusterId, Identity},
    keyring::Keyring,
    membership::testing::{message, update_of},
    packet::{ClusterTag, FIRST_VERSION, LAST_VERSION, OLDEST_VERSION},
    time::{Time, Wall},
};

const CLUSTER: ClusterId = ClusterId([7; 16]);
const PLAIN: u8 = Kind::Plain as u8;

fn entropy(seed: u64) -> ChaCha20Rng {
    ChaCha20Rng::seed_from_u64(seed)
}

fn identity(n: usize) -> Identity {
    Identity::generate(&mut entropy(100 + n as u64))
}

fn addr(n: usize) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, u8::try_from(n).unwrap() + 1], 7946))
}

fn member(n: usize) -> Member {
    let (id, generation) = (identity(n).node_id(), Generation(1_800_000_000));
    Member { id, generation, revision: 0, addr: addr(n) }
}

fn at(micros: u64) -> Now {
    Now { mono: Time(micros), wall: Wall(1_800_000_000_000_000 + micros) }
}

fn keyring() -> Keyring {
    Keyring::generate(&mut entropy(1))
}

/// Creates test node `n`, which has all other nodes in its member list and uses the latest protocol version.
fn node(n: usize) -> Gossip {
    let setup = Setup {
        config: Config::lan(),
        cluster: CLUSTER,
        member: member(n),
        keyring: keyring(),
        seed: n as u64,
        entropy: Box::new(entropy(n as u64)),
    };
    let mut node = Gossip::new(setup, at(0));
    node.set_identity(identity(n));
    node.follow_version(at(0), LAST_VERSION);
    let others = (0..3).filter(|other| *other != n).map(|n| (member(n), MemberState::Alive));
    node.contact(at(0), &others.collect::<Vec<_>>());
    node
}

fn outputs(node: &mut Gossip, now: Now) -> Vec<Output> {
    core::iter::from_fn(|| node.poll_output(now)).collect()
}

fn packets(outputs: Vec<Output>) -> Vec<Vec<u8>> {
    let packet = |output| match output {
        Output::Packet { bytes, .. } => Some(bytes),
        _ => None,
    };
    outputs.into_iter().filter_map(packet).collect()
}

/// Node 0 and node 1, which know each other's keys.
fn acquainted() -> [Gossip; 2] {
    let mut nodes = [node(0), node(1)];
    for (node, other) in nodes.iter_mut().zip([1, 0]) {
        node.meet(at(0), &identity(other).public());
        outputs(node, at(0));
    }
    nodes
}

/// Returns the packets in which node 1 sends `frame`.
fn said(one: &mut Gossip, now: Now, frame: &[u8]) -> Vec<Vec<u8>> {
    one.send(now, member(0).id, frame.into(), 0, true).unwrap();
    packets(outputs(one, now))
}

fn give(node: &mut Gossip, now: Now, packet: Vec<u8>) -> Vec<Output> {
    let mut packet = packet;
    node.handle_packet(now, addr(1), &mut packet);
    outputs(node, now)
}

fn received(outputs: &[Output]) -> Vec<&[u8]> {
    let mut frames = Vec::new();
    for output in outputs {
        if let Output::Received { frame, .. } = output {
            frames.push(frame.as_slice());
        }
    }
    frames
}

/// Builds a packet that claims to come from node 1, but is forged by another member.
fn forged(version: u8, generation: u64, frame: (u8, &[u8])) -> Vec<u8> {
    let mut draft = Draft::new(1400, member(1).id, Generation(generation), 1 << 40);
    assert!(draft.push(frame.0, frame.1));
    let (keyring, tag) = (keyring(), ClusterTag::of(CLUSTER));
    draft.of_version(version).seal(keyring.primary(), tag, Some(member(0).id), &mut entropy(3))
}

#[test]
fn a_received_packet_is_buffered_until_its_senders_public_keys_are_known() {
    let (mut zero, mut one) = (node(0), node(1));
    let wanted = |outputs: &[Output], id| {
        outputs.iter().filter(|o| matches!(o, Output::KeysWanted { of, .. } if *of == id)).count()
    };
    one.send(at(1), member(0).id, (*b"early").into(), 0, true).unwrap();
    let asked = outputs(&mut one, at(1));
    assert_eq!(
        (wanted(&asked, member(0).id), packets(asked).len()),
        (1, 0),
        "nothing leaves before"
    );
    one.meet(at(1), &identity(0).public());
    let sent = packets(outputs(&mut one, at(1)));
    let told: Vec<Output> =
        sent.into_iter().flat_map(|packet| give(&mut zero, at(2), packet)).collect();
    assert!(wanted(&told, member(1).id) > 0 && received(&told).is_empty());
    assert!(zero.is_unmet(member(1).id) && !zero.is_unmet(identity(9).node_id()));
    zero.meet(at(3), &identity(1).public());
    assert_eq!(received(&outputs(&mut zero, at(3))), [b"early"]);
}

#[test]
fn frames_with_a_forged_sender_are_not_delivered() {
    let [mut zero, mut one] = acquainted();
    assert_eq!(received(&give(&mut zero, at(1), said(&mut one, at(1), b"a").remove(0))), [b"a"]);
    let later = member(1).generation.0 + 1000;
    for (now, version) in [(2, FIRST_VERSION), (3, OLDEST_VERSION - 1), (4, LAST_VERSION)] {
        for frame in [(PLAIN, &b"forged"[..]), (Kind::Acked as u8, b"forged")] {
            let told = give(&mut zero, at(now), forged(version, later, frame));
            assert!(received(&told).is_empty(), "version {version}");
        }
    }
    let said = said(&mut one, at(50_000_000), b"b");
    let told: Vec<Output> =
        said.into_iter().flat_map(|packet| give(&mut zero, at(50_000_000), packet)).collect();
    assert_eq!(received(&told), [b"b"], "its own packets are not stale");
}

#[test]
fn a_forged_packet_claiming_a_peer_restarted_does_not_block_the_peers_real_packets() {
    let [mut zero, mut one] = acquainted();
    let later = member(1).generation.0 + 1000;
    assert!(
        received(&give(&mut zero, at(1), forged(LAST_VERSION, later, (PLAIN, b"x")))).is_empty()
    );
    assert_eq!(received(&give(&mut zero, at(2), said(&mut one, at(2), b"a").remove(0))), [b"a"]);
}

#[test]
fn an_unsupported_version_is_reported_and_dropped_even_in_the_grace_period_of_an_upgrade() {
    let [mut zero, _] = acquainted();
    zero.set_last_version(LAST_VERSION + 1);
    zero.follow_version(at(0), LAST_VERSION + 1);
    let (from, me) = (member(1), member(0).id);
    let agreed = identity(1).agree(&identity(0).public()).unwrap();
    let key = packet::SharedKey::derive(keyring().primary(), &agreed, me, from.id);
    for (now, version, is_accepted) in
        [(1, OLDEST_VERSION - 1, false), (2, LAST_VERSION, true), (40_000_000, LAST_VERSION, false)]
    {
        let mut draft = Draft::new(1400, from.id, from.generation, now).of_version(version);
        assert!(draft.push(PLAIN, b"a"));
        let packet = draft.seal_between(&key, ClusterTag::of(CLUSTER), me, &mut entropy(8));
        let told = give(&mut zero, at(now), packet);
        assert_eq!(received(&told).len(), usize::from(is_accepted), "version {version}");
        assert_eq!(
            told.contains(&Output::OutdatedVersion { from: from.id, version }),
            !is_accepted
        );
    }
}

/// Release 0.5.0 sends its checks with this version byte too.
#[test]
fn duplicate_checks_are_sent_and_answered_with_the_first_version_byte() {
    let mut copies = [node(0), node(0)];
    copies[1].entropy = Box::new(entropy(77));
    copies[0].ask_duplicate(addr(1));
    let mut found = 0;
    for from in [0, 1, 0, 1] {
        for output in outputs(&mut copies[from], at(1)) {
            found += usize::from(matches!(output, Output::Duplicate(_)));
            if let Output::Packet { mut bytes, .. } = output {
                assert_eq!(bytes[0], FIRST_VERSION);
                copies[1 - from].handle_packet(at(1), addr(1), &mut bytes);
            }
        }
    }
    assert_eq!(found, 2);
}

#[test]
fn false_gossip_that_a_peer_restarted_or_left_does_not_block_its_authenticated_packets() {
    let [mut zero, mut one] = acquainted();
    zero.meet(at(0), &identity(2).public());
    let mut two = node(2);
    two.meet(at(0), &identity(0).public());
    outputs(&mut two, at(0));
    let later = Member { generation: Generation(member(1).generation.0 + 1000), ..member(1) };
    let (down, left) = (2, u16::MAX);
    for (n, claim) in [update_of(later, 0, 0), update_of(later, left, down)].into_iter().enumerate()
    {
        let now = at(10 * (n as u64 + 1));
        let frame = message(member(2), member(0), 8, &[claim]);
        let mut draft = Draft::new(1400, member(2).id, member(2).generation, 100 + n as u64);
        assert!(draft.push(Kind::Membership as u8, &frame));
        let agreed = identity(2).agree(&identity(0).public()).unwrap();
        let (ids, tag) = ((member(0).id, member(2).id), ClusterTag::of(CLUSTER));
        let key = packet::SharedKey::derive(keyring().primary(), &agreed, ids.0, ids.1);
        let packet = draft.of_version(LAST_VERSION).seal_between(&key, tag, ids.0, &mut entropy(8));
        give(&mut zero, now, packet);
        assert_eq!(zero.member(member(1).id).unwrap().0.generation, later.generation);
        let word = [u8::try_from(n).unwrap()];
        let told = give(&mut zero, now, said(&mut one, now, &word).remove(0));
        assert_eq!(received(&told), [word]);
    }
}

#[test]
fn packets_without_sender_authentication_may_only_introduce_their_sender() {
    let (mut zero, mut one) = (node(0), node(1));
    outputs(&mut one, at(0));
    one.introduce(at(1), (Some(member(0).id), addr(0)), true, b"who I am");
    one.introduce(at(1), (Some(member(0).id), addr(0)), true, b"too soon");
    let said = packets(outputs(&mut one, at(1)));
    assert_eq!(said.len(), 1);
    let told = give(&mut zero, at(2), said[0].clone());
    let (from, addr, body) = (member(1).id, addr(1), b"who I am".to_vec());
    assert!(told.contains(&Output::Introduced { from, addr, asks: true, body }));
    let ignored = zero.stats().frames_ignored;
    let announce = message(member(1), member(0), 6, &[]);
    give(&mut zero, at(3), forged(LAST_VERSION, 1, (Kind::Membership as u8, &announce)));
    assert_eq!(zero.stats().frames_ignored, ignored + 1);
}

#[test]
fn a_banned_node_stays_marked_as_down_and_its_packets_are_dropped() {
    let [mut zero, mut one] = acquainted();
    let said = vec![said(&mut one, at(1), b"a").remove(0), forged(2, 1 << 32, (PLAIN, b"b"))];
    zero.exclude(at(1), member(1).id);
    outputs(&mut zero, at(1));
    for (n, packet) in (1..).zip(said) {
        assert!(received(&give(&mut zero, at(2), packet)).is_empty());
        assert_eq!(zero.stats().excluded, n);
    }
    let alive = Member { revision: 9, ..member(1) };
    zero.contact(at(3), &[(alive, MemberState::Alive)]);
    zero.meet(at(3), &identity(1).public());
    assert_eq!(zero.member(member(1).id).unwrap().1, MemberState::Down);
    assert!(
        !packets(outputs(&mut zero, at(3)))
            .iter()
            .any(|packet| { packet::proven_sender(packet, ClusterTag::of(CLUSTER)).is_err() })
    );
}

#[test]
fn forged_packets_from_unknown_senders_are_not_answered_or_queued() {
    let (mut zero, mut one) = (node(0), node(1));
    one.meet(at(0), &identity(0).public());
    outputs(&mut zero, at(0));
    let real = said(&mut one, at(1), b"hello").remove(0);
    let is_answered = |told: &[Output]| {
        told.iter().any(|told| {
            matches!(told, Output::KeysWanted { addr: Some(_), .. } | Output::Packet { .. })
        })
    };
    // The attacker can read the plaintext header, and alters the sender ID or the proof of the cluster key.
    for (at_byte, version) in [(38, LAST_VERSION), (37, LAST_VERSION), (38, OLDEST_VERSION - 1)] {
        let mut forged = real.clone();
        (forged[0], forged[at_byte]) = (version, forged[at_byte] ^ 1);
        assert!(!is_answered(&give(&mut zero, at(2), forged)));
    }
    assert_eq!((zero.early.len(), zero.stats().drops.get(DropReason::NotOpened)), (0, 3));
    assert!(is_answered(&give(&mut zero, at(3), real)));
}

#[test]
fn a_leave_reported_by_a_third_party_only_makes_the_member_suspect() {
    let mut zero = node(0);
    zero.meet(at(0), &identity(2).public());
    let agreed = identity(2).agree(&identity(0).public()).unwrap();
    let key = packet::SharedKey::derive(keyring().primary(), &agreed, member(0).id, member(2).id);
    let mut number = 0;
    let mut tell = |zero: &mut Gossip, about: Member| {
        number += 1;
        let frame = message(member(2), member(0), 8, &[update_of(about, u16::MAX, 2)]);
        let mut draft =
            Draft::new(1400, member(2).id, member(2).generation, number).of_version(LAST_VERSION);
        assert!(draft.push(Kind::Membership as u8, &frame));
        give(
            zero,
            at(number),
            draft.seal_between(&key, ClusterTag::of(CLUSTER), member(0).id, &mut entropy(8)),
        );
        zero.member(about.id).unwrap().1
    };
    assert_eq!(tell(&mut zero, member(1)), MemberState::Suspect);
    zero.expect_leave(member(1).id, member(1).generation);
    assert_eq!(tell(&mut zero, member(1)), MemberState::Down);
    assert_eq!(tell(&mut zero, member(2)), MemberState::Down);
}
