//! Tests in which former members, or copies of their disks, try to admit new nodes.

use netdb_gossip_core::{
    codec,
    packet::{ClusterTag, Draft, LAST_VERSION},
};

use super::{
    evictions::{epochs, evict, members, sees},
    *,
};
use crate::{entry::RowKey, records::AdmittedRecord, wire::BatchBuilder};

const SECOND: Duration = Duration::from_secs(1);

fn leave(net: &mut Net, index: usize) {
    net.call(index, |node, now| node.farewell(now, Farewell::Leaving));
    net.run(DELAY * 50);
    net.hosts[index].node = None;
}

/// Sends node 0 a forged admission record for a made-up node, attributed to host `member`. The record is signed,
/// unless it is attributed to node 0 itself. Returns whether node 0 stored the record.
fn introduce(net: &mut Net, key: &Key, seed: u64, member: usize) -> bool {
    let identity = Identity::generate(&mut net::entropy(seed)).public();
    let (id, wall) = (identity.node_id(), net.now().wall);
    let record =
        records::encode(&AdmittedRecord { identity, name: name("friend"), admitted: true });
    let writer = Writer {
        node: net.id(member),
        lifetime: Lifetime::Cluster,
        generation: Generation(seed),
        attachment: 1,
    };
    let row = RowKey::shared(records::ADMITTED, &id.0);
    let mut batch = BatchBuilder::new(1000);
    let entry =
        Arc::new(Entry::new(row.clone(), Dot { writer, sequence: 1 }, wall.0, Some(record.into())));
    if member != 0 {
        net.node(member).sign_for(&name(CLUSTER_NETWORK), &entry);
    }
    batch.add(&entry, Duration::ZERO);
    let mut draft = Draft::new(1400, id, Generation(1), 0).of_version(LAST_VERSION);
    assert!(draft.push(9, &[&[0], codec::encode(&batch.finish()).as_slice()].concat()));
    let tag = ClusterTag::of(net.node(0).env.cluster);
    let mut packet = draft.seal(key, tag, None, &mut net::entropy(seed));
    net.call(0, |node, now| node.handle_packet(now, ([192, 0, 2, 1], 1).into(), &mut packet));
    net.node(0).store.get(&name(CLUSTER_NETWORK)).unwrap().replica.get(&row).is_some()
}

fn primary(net: &Net, index: usize) -> Key {
    net.node(index).gossip().keyring().primary().clone()
}

#[test]
fn the_key_and_token_of_a_node_that_left_cannot_admit_new_nodes() {
    let mut net = members(4);
    let (key, token, member) = (primary(&net, 3), net.node(3).token().unwrap(), 1);
    assert!(introduce(&mut net, &key, 50, member), "a member's key vouches");
    leave(&mut net, 3);
    assert!(net.node(0).is_token_exposed());
    for seed in 51..80 {
        assert!(!introduce(&mut net, &key, seed, member), "after {} s", seed - 51);
        net.run(SECOND);
        let answer = |index| net.node(index).token_answer(token.id, net.now().wall);
        assert!((0..3).all(|index| answer(index) == TokenAnswer::Unknown));
    }
    assert!((0..3).all(|index| epochs(&net, index) == [2]));
    let new = net.node(0).token().unwrap();
    assert!(new.expires == token.expires && net.node(1).token().unwrap().id == new.id);
    let key = primary(&net, 0);
    assert!(introduce(&mut net, &key, 80, member), "the new key does");
}

#[test]
fn several_nodes_leaving_cause_one_key_rotation_and_restarts_cause_none() {
    let mut net = members(7);
    net.hosts[2].node = None;
    for index in 3..7 {
        leave(&mut net, index);
        net.run(SECOND);
    }
    net.run(SECOND * 90);
    let token = net.node(0).token().unwrap().id;
    for index in [2, 0, 1] {
        net.start(index);
        net.run(SECOND * 60);
    }
    assert!((0..3).all(|i| epochs(&net, i) == [2] && net.node(i).token().unwrap().id == token));
}

#[test]
fn a_leave_rotates_key_and_token_even_if_all_nodes_stop_right_after_it() {
    let mut net = members(3);
    let token = net.node(0).token().unwrap().id;
    leave(&mut net, 2);
    (net.hosts[0].node, net.hosts[1].node) = (None, None);
    net.run(SECOND * 60);
    (0..2).for_each(|index| net.start(index));
    net.run(SECOND * 90);
    assert!((0..2).all(|i| epochs(&net, i) == [2] && net.node(i).token().unwrap().id != token));
}

#[test]
fn forged_admission_records_presented_by_unknown_nodes_are_not_stored() {
    let mut net = members(4);
    let (old, [own, member, out]) = (primary(&net, 3), [0, 1, 3]);
    evict(&mut net, 0, &[3]).unwrap();
    assert!(!introduce(&mut net, &old, 51, own));
    assert!(!introduce(&mut net, &old, 52, member) && !introduce(&mut net, &old, 53, out));
    net.until(SECOND * 20, |net| epochs(net, 0) == [2]);
    let new = primary(&net, 0);
    assert!(!introduce(&mut net, &new, 54, member), "it has no voucher");
    assert!(!net.hosts[0].events.iter().any(|event| matches!(event, NodeEvent::Reborn(_))));
}

#[test]
fn a_node_that_left_can_be_evicted() {
    let mut net = members(4);
    leave(&mut net, 3);
    evict(&mut net, 0, &[3]).unwrap();
    net.until(SECOND * 5, |net| {
        (0..3).all(|index| net.node(index).members.evictions().is_out(net.id(3)))
    });
}

#[test]
fn a_restarted_node_still_rejects_packets_of_an_outdated_protocol_version() {
    let mut net = members(3);
    net.install_next_release();
    assert_eq!(net.call(0, Node::finish_upgrade), Ok(NEXT_VERSION));
    let victim = net.id(2);
    net.hosts[2].node = None;
    net.start(0);
    let mut draft = Draft::new(1400, victim, Generation(net.now().wall.unix_secs()), 1 << 40)
        .of_version(LAST_VERSION);
    assert!(draft.push(5, b"lie"));
    let (tag, to, from) = (ClusterTag::of(net.node(0).env.cluster), net.id(0), net.hosts[1].addr);
    let mut packet = draft.seal(&primary(&net, 1), tag, Some(to), &mut net::entropy(1));
    net.call(0, |node, now| node.handle_packet(now, from, &mut packet));
    assert_eq!(net.node(0).gossip().stats().outdated, 1);
}

#[test]
fn advertised_loopback_link_local_and_metadata_addresses_are_not_contacted() {
    let mut net = members(3);
    let named: [SocketAddr; 3] =
        ["127.0.0.1:22", "169.254.169.254:80", "[fe80::1]:7940"].map(|text| text.parse().unwrap());
    net.call(2, |node, now| node.set_further_addresses(now, named.into()));
    for addr in named {
        net.call(2, |node, now| node.change_address(now, addr));
        net.call(0, Node::rotate).ok();
        net.run(SECOND * 20);
        assert_eq!(net.node(0).last_known(net.id(2)).unwrap().addr, addr);
        net.call(0, |node, now| node.exchange_keyrings(now, node.last_member_at(addr).unwrap()));
        assert!(!net.contacted.contains(&addr), "{addr}");
    }
    assert!(sees(&net, 0, 1));
}

#[test]
fn a_restored_node_accepts_members_admitted_after_its_backup() {
    let mut net = members(2);
    let backup = net.hosts[0].disk.clone();
    net.add(2);
    net.run(SECOND * 5);
    net.add_through(3, 2);
    net.run(SECOND * 5);
    for (gone, there) in [(3, 2), (2, 3)] {
        net.cut = [1, gone].into_iter().flat_map(|other| [(0, other), (other, 0)]).collect();
        net.hosts[0].disk = backup.clone();
        net.start(0);
        net.until(SECOND * 120, |net| sees(net, 0, there) && sees(net, there, 0));
    }
}

#[test]
fn a_node_that_missed_a_leave_does_not_count_the_leaver_as_failed() {
    let mut net = members(3);
    net.cut = [1, 2].into_iter().flat_map(|other| [(0, other), (other, 0)]).collect();
    leave(&mut net, 2);
    net.run(SECOND * 30);
    net.cut.clear();
    let failed = (net.id(2), MemberState::Failed);
    net.until(SECOND * 90, |net| net.agree() && net.node(0).states().all(|state| state != failed));
}
