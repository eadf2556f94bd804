//! Tests with members that delay a key rotation, because they are stuck or malicious.

use netdb_gossip_core::keyring::KeyId;

use super::{
    evictions::{epochs, members, sees},
    *,
};
use crate::wire::Batch;

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);

/// Makes node 0 begin a key rotation, and prevents node 3 from receiving the new key.
fn rotate_without_one(net: &mut Net) -> Key {
    let stuck = net.id(3);
    net.no_streams.insert(3);
    net.call(0, |node, now| {
        node.rotate(now).unwrap();
        let row =
            records::sealed_key_row(keys::newest_key(&node.env, &node.store).unwrap().0, stuck);
        node.write_record(now, records::SEALED_KEYS, &row, None);
    });
    net.run(SECOND);
    net.node(0).gossip().keyring().iter().nth(1).unwrap().clone()
}

/// Runs the attack `lie` every two seconds until nodes 0 to 2 have all removed the first cluster key. Panics after
/// `limit`.
fn despite(net: &mut Net, limit: Duration, mut lie: impl FnMut(&mut Net, u8)) {
    let end = net.now + limit;
    for round in (0..=u8::MAX).cycle() {
        if (0..3).all(|index| !epochs(net, index).contains(&1)) {
            return;
        }
        assert!(net.now < end, "the first key is still there after {limit:?}");
        lie(net, round);
        net.run(SECOND * 2);
    }
}

fn announce(net: &mut Net, id: KeyId, epoch: u64) {
    let record = KeyRecord { epoch, stage: KeyStage::Install, made_at: net.now().wall.0 };
    net.call(3, |node, now| {
        node.write_record(now, records::KEYS, &id.0, Some(records::encode(&record)));
    });
}

fn send_keyring(net: &mut Net, keyring: &netdb_gossip_core::keyring::Keyring) {
    let message =
        wire::encode(&Message::Keys { keyring: keyring.clone(), admitted: Batch::default() });
    let from = net.id(3);
    (0..3).for_each(|index| net.call(index, |node, now| node.handle_stream(now, from, &message)));
}

#[test]
fn a_key_rotation_continues_without_a_stuck_node_which_fetches_the_key_later() {
    let mut net = members(4);
    rotate_without_one(&mut net);
    net.run(STRAGGLER_WAIT.saturating_sub(SECOND * 2));
    assert_eq!(epochs(&net, 0), [1, 2], "it has its time");
    assert_eq!(net.node(0).stragglers(net.now()), []);
    net.until(SECOND * 3, |net| net.node(1).stragglers(net.now()) == [net.id(3)]);
    despite(&mut net, STRAGGLER_WAIT + SECOND * 30, |_, _| {});
    assert_eq!(epochs(&net, 3), [1]);
    net.no_streams.clear();
    net.until(MINUTE * 2, |net| epochs(net, 3) == epochs(net, 0) && sees(net, 0, 3));
    net.run(SECOND * 5);
    assert_eq!(net.node(0).stragglers(net.now()), []);
}

#[test]
fn announcing_nonexistent_keys_does_not_block_rotation() {
    let mut net = members(4);
    announce(&mut net, KeyId([0; 8]), 2);
    net.run(SECOND);
    assert_eq!(net.call(0, Node::rotate), Err(RotateError::UnderWay));
    despite(&mut net, MINUTE * 6, |net, round| {
        let epoch = keys::highest_epoch(&net.node(3).env, &net.node(3).store) + 1;
        announce(net, KeyId([round; 8]), epoch);
    });
    let asked = net.node(0).stats().sent.iter().find(|(kind, _)| kind.name() == "keys_wanted");
    assert!(asked.unwrap().1.messages < 60, "not once a second");
}

#[test]
fn a_malicious_keyring_from_a_peer_cannot_remove_the_new_key_during_a_rotation() {
    let mut net = members(4);
    let new = rotate_without_one(&mut net);
    let mut struck = net.node(3).gossip().keyring().clone();
    let mut crowded = struck.clone();
    struck.install(new.clone()).unwrap();
    struck.remove(new.id()).unwrap();
    for epoch in 10..17 {
        crowded.install(Key::generate(epoch, &mut net::entropy(epoch))).unwrap();
    }
    despite(&mut net, MINUTE * 3, |net, _| {
        send_keyring(net, &struck);
        send_keyring(net, &crowded);
    });
    assert_eq!(net.node(1).gossip().keyring().primary(), &new);
}

#[test]
fn reverted_or_deleted_key_records_do_not_block_rotation() {
    let mut net = members(4);
    let new = rotate_without_one(&mut net);
    despite(&mut net, MINUTE * 3, |net, round| {
        // Write the forged record through node 2, because peers can still decrypt that node's packets.
        let record = KeyRecord { epoch: 2, stage: KeyStage::Install, made_at: 0 };
        let value = (round % 2 == 0).then(|| records::encode(&record));
        net.call(2, |node, now| node.write_record(now, records::KEYS, &new.id().0, value));
    });
}

#[test]
fn the_old_cluster_key_is_removed_even_if_a_member_keeps_creating_new_keys() {
    let mut net = members(4);
    net.config.key_retire_after = MINUTE;
    for index in 0..4 {
        let config = net.config.clone();
        net.call(index, |node, now| node.reconfigure(now, config));
    }
    despite(&mut net, MINUTE * 5, |net, round| {
        if round % 15 == 0 {
            net.call(3, Node::make_key).unwrap();
        }
    });
}
