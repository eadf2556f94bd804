//! Tests with forged messages from a node that holds the cluster key, such as impossible generations and epochs.

use alloc::boxed::Box;

use netdb_gossip_core::{
    gossip::{Gossip, MemberState as Seen, Setup as GossipSetup},
    keyring::{Key, Keyring},
};

use super::{net::entropy, *};
use crate::{
    entry::{MAX_GENERATION, RowKey},
    wire::Batch,
};

/// Delivers to node `to` an announcement that is forged with the stolen keys of node `about`. The announcement carries
/// `generation`, and its key is derived from `keyring`.
fn announce(net: &mut Net, to: usize, about: usize, generation: Generation, keyring: Keyring) {
    let (now, from) = (net.now(), net.hosts[about].addr);
    let setup = GossipSetup {
        config: net.config.gossip.clone(),
        cluster: ClusterId([7; 16]),
        member: Member { generation, ..*net.node(about).gossip().me() },
        keyring,
        seed: 1,
        entropy: Box::new(entropy(5)),
    };
    let mut other = Gossip::new(setup, now);
    other.follow_version(now, net.node(to).protocol_version());
    other.set_identity(net.hosts[about].identity.clone());
    other.meet(now, &net.hosts[to].identity.public());
    other.contact(now, &[(*net.node(to).gossip().me(), Seen::Alive)]);
    while let Some(output) = other.poll_output(now) {
        if let gossip::Output::Packet { mut bytes, .. } = output {
            net.call(to, |node, now| node.handle_packet(now, from, &mut bytes));
        }
    }
}

/// Sends node `to` a forged announcement that node `about` is running with `generation`.
fn claim(net: &mut Net, to: usize, about: usize, generation: Generation) {
    let keyring = net.node(to).gossip().keyring().clone();
    announce(net, to, about, generation, keyring);
}

#[test]
fn forging_a_high_generation_for_a_node_cannot_make_peers_drop_its_packets_forever() {
    let mut net = Net::new(3);
    net.attach_all();
    let highest = |net: &Net| Generation::highest_at(net.now().wall);
    claim(&mut net, 0, 1, Generation(u64::MAX));
    assert_eq!(net.node(0).gossip().stats().drops.get(DropReason::FutureGeneration), 1);
    // Each round forges the victim's generation number twice. The victim reacts by switching to a higher generation,
    // and the second forgery arrives while such switches are rate-limited.
    for written in 1..3 {
        let forged = highest(&net);
        claim(&mut net, 0, 1, forged);
        assert_eq!(net.node(0).gossip().member(net.id(1)).unwrap().0.generation, forged);
        net.run(Duration::from_secs(1));
        let again = highest(&net);
        claim(&mut net, 0, 1, again);
        let heard = |net: &Net| net.node(1).gossip().me().generation > forged && net.agree();
        net.until(Duration::from_secs(30), heard);
        net.run(Duration::from_secs(10));
        net.write(1, Lifetime::Owner, &written.to_string(), Operation::Create, b"1").unwrap();
        net.until(Duration::from_secs(3), |net| net.values(0).len() == written);
    }
    // The victim's generation is far ahead of the clock, and must still be accepted after a restart.
    net.start(1);
    net.run(Duration::from_secs(1));
    net.write(1, Lifetime::Owner, "restarted", Operation::Create, b"1").unwrap();
    net.until(Duration::from_secs(3), |net| net.values(0).iter().any(|(k, _)| k == b"restarted"));
}

#[test]
fn a_node_record_with_an_impossible_generation_is_ignored() {
    let mut net = Net::new(2);
    let (id, from) = (net.id(1), net.id(0));
    let record = net.node(0).members.presences().record(id).unwrap().clone();
    let mut sequence = 1_000;
    let mut tell = |generation, of| {
        sequence += 1;
        let member = Member { generation: of, ..record.member };
        let record =
            records::NodeRecord { member, status: records::NodeStatus::Left, ..record.clone() };
        let row = RowKey::of(&name(records::NODES), Lifetime::Owner, records::SELF_KEY, id);
        let writer = Writer { node: id, lifetime: Lifetime::Owner, generation, attachment: 1 };
        let value = Some(records::encode(&record).into());
        let entry = Arc::new(Entry::new(row, Dot { writer, sequence }, 1, value));
        net.call(0, |node, now| {
            let cluster = Arc::clone(&node.env.cluster_name);
            node.handle_rows(now, from, &cluster, [Unpacked { entry, age: Duration::ZERO }].into());
            (node.members.presences().state(id), node.stats().malformed)
        })
    };
    assert_eq!(tell(MAX_GENERATION, MAX_GENERATION), (MemberState::Alive, 1));
    // The record is also rejected if its writer's generation is valid but the generation inside the record is
    // impossible.
    let own = record.member.generation;
    assert_eq!(tell(own, MAX_GENERATION), (MemberState::Alive, 2));
    assert_eq!(tell(own, own), (MemberState::Left, 2));
}

#[test]
fn a_forged_keyring_with_the_maximum_epoch_does_not_block_key_rotation() {
    let mut net = Net::with(3, |config| config.key_retire_after = Duration::from_secs(1));
    let last = Key::generate(u64::MAX, &mut entropy(5));
    let mut removed = net.node(0).gossip().keyring().clone();
    removed.install(last.clone()).unwrap();
    removed.remove(last.id()).unwrap();
    let from = net.id(1);
    for keyring in [removed.clone(), Keyring::new(last)] {
        let keys = wire::encode(&Message::Keys { keyring, admitted: Batch::default() });
        net.call(0, |node, now| node.handle_stream(now, from, &keys));
    }
    // Simulate an earlier release that accepted the forged keyring and stored it on disk.
    let mut disk = Disk::default();
    disk.put_keyring(&removed);
    for DiskOp { key, value } in disk.take().unwrap().1 {
        net.hosts[2].disk.insert(key, value.unwrap());
    }
    net.start(2);
    net.run(Duration::from_secs(3));
    net.call(2, Node::rotate).unwrap();
    net.until(Duration::from_secs(20), |net| {
        let epochs = |i| net.node(i).gossip().keyring().iter().map(Key::epoch).collect::<Vec<_>>();
        (0..3).all(|i| epochs(i) == [2])
    });
}

#[test]
fn packets_with_unknown_keys_trigger_a_limited_number_of_key_exchanges() {
    let mut net = Net::new(2);
    let asked = |net: &Net| {
        net.node(1)
            .stats()
            .received
            .iter()
            .find(|(kind, _)| kind.name() == "keys_wanted")
            .map_or(0, |(_, tally)| tally.messages)
    };
    for _ in 0..60 {
        let unknown = Keyring::generate(&mut entropy(6));
        announce(&mut net, 0, 1, Generation(1), unknown);
        net.run(Duration::from_secs(1));
    }
    assert_eq!(asked(&net), u64::from(keys::MAX_USELESS_EXCHANGES));
    assert_eq!(net.node(0).stats().unproven_ignored, 60 - u64::from(keys::MAX_USELESS_EXCHANGES));
    net.run(Duration::from_mins(5));
    announce(&mut net, 0, 1, Generation(1), Keyring::generate(&mut entropy(6)));
    net.run(Duration::from_secs(1));
    assert_eq!(asked(&net), u64::from(keys::MAX_USELESS_EXCHANGES) + 1);
}

#[test]
fn a_stalled_stream_does_not_use_up_the_limit_of_key_exchanges() {
    let mut net = Net::new(2);
    net.stream_delay = Duration::from_secs(30);
    for _ in 0..30 {
        announce(&mut net, 0, 1, Generation(1), Keyring::generate(&mut entropy(6)));
        net.run(Duration::from_secs(1));
    }
    assert_eq!(net.node(0).stats().unproven_ignored, 0);
}

#[test]
fn only_admitted_nodes_receive_a_rotated_key() {
    let mut net = Net::with(4, |config| config.key_retire_after = Duration::from_secs(1));
    let out = net.id(3);
    net.call(3, Node::end_own_admission);
    net.run(Duration::from_secs(1));
    assert!((0..3).all(|i| net.hosts[i].disconnected.contains(&out)));
    // The end of an admission starts a rotation.
    let epochs =
        |net: &Net, i| net.node(i).gossip().keyring().iter().map(Key::epoch).collect::<Vec<_>>();
    net.until(Duration::from_secs(60), |net| (0..3).all(|i| epochs(net, i) == [2]));
    // The removed node keeps running and requests the key from all members, but must not receive it.
    net.run(Duration::from_secs(60));
    assert_eq!(epochs(&net, 3), [1]);
}
