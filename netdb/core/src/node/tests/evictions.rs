//! Tests of evicted nodes, and of members that try to remove other members without the authority key.

use alloc::vec;

use netdb_gossip_core::{authority::Authority, codec};

use super::*;
use crate::{
    node::EvictError,
    records::AdmittedRecord,
    wire::{Batch, Unpacked},
};

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);

pub(super) fn authority() -> Authority {
    Authority::from_bytes(&[1; 32])
}

/// Builds a cluster of `count` nodes. Each node is attached to the test network and owns one row.
pub(super) fn members(count: usize) -> Net {
    let mut net = Net::with(count, |config| config.key_retire_after = SECOND);
    net.run(SECOND);
    net.attach_all();
    for index in 0..count {
        net.call(index, |node, now| node.obey(now, authority().id()));
        net.write(index, Lifetime::Owner, &index.to_string(), Operation::Create, b"1").unwrap();
    }
    net.until(SECOND * 5, |net| (0..count).all(|index| net.values(index).len() == count));
    net
}

pub(super) fn evict(net: &mut Net, by: usize, nodes: &[usize]) -> Result<(), EvictError> {
    let nodes = nodes.iter().map(|index| net.id(*index)).collect();
    net.call(by, |node, now| node.evict(now, &authority(), &nodes, false))
}

fn all_know(net: &Net, of: &[usize]) -> bool {
    of.iter().all(|index| net.node(*index).evictions().unconfirmed.is_empty())
}

pub(super) fn epochs(net: &Net, index: usize) -> Vec<u64> {
    net.node(index).gossip().keyring().iter().map(Key::epoch).collect()
}

/// Whether node `at` sees node `of` as a responsive member.
pub(super) fn sees(net: &Net, at: usize, of: usize) -> bool {
    net.node(at).members.presences().state(net.id(of)) == MemberState::Alive
        && net.node(at).admits(net.id(of))
}

#[test]
fn an_evicted_node_is_excluded_immediately_and_permanently() {
    let mut net = members(5);
    let out = net.id(4);
    let token = net.node(0).token().unwrap().id;
    evict(&mut net, 0, &[4]).unwrap();
    let took = net.until(SECOND * 2, |net| (0..4).all(|i| net.values(i).len() == 4));
    assert!(took < SECOND, "{took:?}");
    for index in 0..4 {
        assert_eq!(net.node(index).members.presences().state(out), MemberState::Left, "n{index}");
        assert!(net.hosts[index].disconnected.contains(&out));
    }
    net.until(SECOND * 20, |net| {
        all_know(net, &[0, 1, 2, 3]) && (0..4).all(|i| epochs(net, i) == [2])
    });
    assert_eq!(epochs(&net, 4), [1], "it gets no key");
    let tokens: Vec<_> = (0..4).map(|index| net.node(index).token().unwrap().id).collect();
    assert!(tokens[0] != token && tokens.iter().all(|id| *id == tokens[0]));

    // The evicted node stays out although it keeps sending packets, and although both it and a member restart.
    net.run(MINUTE);
    net.hosts[4].node = None;
    net.start(4);
    net.hosts[1].node = None;
    net.start(1);
    net.run(MINUTE);
    assert!((0..4).all(|index| !sees(&net, index, 4) && net.values(index).len() >= 3));
    let keys = net.hosts[4].identity.public();
    let request = Node::join_request(&name("again"), net.hosts[4].addr, net.now().wall);
    let refused = net.call(0, |node, now| node.admit(now, &keys, &request));
    assert_eq!(refused, Err(Refusal::Evicted));
    // A node that joins with the new token is accepted by all remaining members.
    net.add(5);
    net.until(SECOND * 20, |net| (0..4).all(|index| sees(net, index, 5) && sees(net, 5, index)));
    evict(&mut net, 5, &[1]).unwrap();
    net.until(SECOND * 20, |net| (0..6).all(|i| [1, 4].contains(&i) || !sees(net, i, 1)));
    assert!([0, 2, 3].iter().all(|index| sees(&net, *index, 5)));
}

#[test]
fn invalid_or_unsafe_evictions_are_refused() {
    let mut net = Net::new(4);
    net.run(SECOND);
    assert_eq!(evict(&mut net, 0, &[]), Err(EvictError::Nobody));
    assert_eq!(evict(&mut net, 0, &[1, 0]), Err(EvictError::Oneself));
    let few = EvictError::FewWouldStay { stay: 1, members: 4 };
    assert_eq!(evict(&mut net, 0, &[1, 2, 3]), Err(few));
    let stranger = NodeId([9; 16]);
    let missing = net.call(0, |node, now| node.evict(now, &authority(), &[stranger].into(), false));
    assert_eq!(missing, Err(EvictError::NoMember(stranger)));
    let other = Authority::from_bytes(&[2; 32]);
    assert_eq!(net.call(0, |node, now| node.obey(now, authority().id())), authority().id());
    let refused = net.call(0, |node, now| node.evict(now, &other, &[node.env.id].into(), false));
    assert_eq!(refused, Err(EvictError::OtherAuthority(authority().id())), "the first counts");
}

/// The evicted node shares a partition with a member that hasn't learnt of the eviction, and admits a new node there.
#[test]
fn a_node_admitted_by_an_evicted_node_in_a_partition_is_not_a_member() {
    let mut net = members(5);
    let (there, here) = ([3, 4], [0, 1, 2]);
    for (a, b) in there.iter().flat_map(|a| here.map(|b| (*a, b))) {
        net.cut.extend([(a, b), (b, a)]);
    }
    net.run(SECOND * 20);
    evict(&mut net, 0, &[4]).unwrap();
    let friend = Identity::generate(&mut net::entropy(77)).public();
    let request = Node::join_request(&name("friend"), net.hosts[4].addr, net.now().wall);
    net.call(4, |node, now| node.admit(now, &friend, &request)).unwrap();
    // The evicted node's partition rotates the key twice, so that it has a higher epoch than the majority.
    for _ in 0..2 {
        net.run(SECOND * 10);
        net.call(3, Node::rotate).unwrap();
    }
    net.run(SECOND * 10);
    assert!(net.node(3).is_admitted(&friend) && sees(&net, 3, 4));
    net.cut.clear();
    let known = |net: &Net| {
        [0, 1, 2, 3].iter().all(|i| !net.node(*i).is_admitted(&friend) && !sees(net, *i, 4))
            && here.iter().all(|index| sees(net, *index, 3) && sees(net, 3, *index))
    };
    net.until(MINUTE, known);
    net.run(MINUTE);
    assert!(known(&net));
    let theirs = net.node(4).gossip().keyring().clone();
    for index in [0, 1, 2, 3] {
        let keyring = net.node(index).gossip().keyring();
        assert!(keyring.iter().all(|key| theirs.get(key.id()).is_none()), "n{index}");
    }
}

/// The evicted node forges the new key's row, so that the key appears to predate the eviction.
#[test]
fn a_node_installs_a_key_created_after_an_eviction_only_once_it_knows_the_eviction() {
    let mut net = members(4);
    for (a, b) in [(0, 2), (0, 3), (1, 2), (1, 3)] {
        net.cut.extend([(a, b), (b, a)]);
    }
    evict(&mut net, 0, &[3]).unwrap();
    let (id, record) = keys::newest_key(&net.node(0).env, &net.node(0).store).unwrap();
    let sealed = net.node(0).record_rows(records::SEALED_KEYS);
    let (from, cluster) = (net.id(1), Arc::from(name(CLUSTER_NETWORK)));
    let rows = sealed.into_iter().map(|entry| Unpacked { entry, age: Duration::ZERO }).collect();
    net.call(2, |node, now| node.handle_rows(now, from, &cluster, rows));
    let forged = records::encode(&record);
    net.call(3, |node, now| node.write_record(now, records::KEYS, &id.0, Some(forged)));
    net.run(SECOND * 3);
    assert!(
        keys::newest_key(&net.node(2).env, &net.node(2).store)
            .is_some_and(|(newest, _)| newest == id)
    );
    assert_eq!((epochs(&net, 2), epochs(&net, 3)), (vec![1], vec![1]));
    net.cut.clear();
    net.until(MINUTE, |net| all_know(net, &[0, 1, 2]) && epochs(net, 2) == epochs(net, 0));
    assert_eq!(epochs(&net, 3), [1]);
}

#[test]
fn a_member_cannot_revoke_the_admission_of_another_member() {
    let mut net = members(4);
    let victim = net.id(3);
    let record = net.node(0).admission(victim).unwrap();
    let left = records::encode(&AdmittedRecord { admitted: false, ..record });
    for value in [None, Some(left), Some(vec![1, 2, 3])] {
        net.call(1, |node, now| node.write_record(now, records::ADMITTED, &victim.0, value));
        net.run(SECOND * 10);
        assert!((0..3).all(|index| sees(&net, index, 3) && sees(&net, 3, index)));
        // The admission row has been restored, so a node that restarts still accepts the victim.
        net.hosts[2].node = None;
        net.start(2);
        net.run(SECOND * 5);
        assert!(sees(&net, 2, 3));
    }
    net.call(3, |node, now| node.farewell(now, Farewell::Leaving));
    net.until(SECOND * 5, |net| (0..3).all(|index| !net.node(index).admits(victim)));
}

#[test]
fn a_member_cannot_delete_the_rows_of_a_live_owner() {
    let mut net = members(4);
    let network = name("net");
    let rows = net.owned(0, 3);
    let gone: Vec<Gone> = rows.iter().map(|entry| Gone { dot: entry.dot, by: None }).collect();
    let liar = net.id(1);
    for index in [0, 2] {
        net.call(index, |node, now| node.handle_gone(now, liar, &network, &gone));
    }
    net.run(SECOND);
    assert!([0, 2].iter().all(|index| net.owned(*index, 3).len() == 1));
    // The owner itself can still delete the row.
    net.write(3, Lifetime::Owner, "3", Operation::Delete, b"").unwrap();
    net.until(SECOND, |net| net.values(0).len() == 3);
    net.tell(0, &rows);
    assert_eq!(net.node(0).stats().rows_gone, 0);

    // Deleting a failed owner's row requires reports from two peers, and reports in the first ten minutes are ignored.
    let rows = net.owned(0, 2);
    let gone: Vec<Gone> = rows.iter().map(|entry| Gone { dot: entry.dot, by: None }).collect();
    net.hosts[2].node = None;
    let failed = net.id(2);
    net.until(MINUTE, |net| net.node(0).members.presences().state(failed) == MemberState::Failed);
    for from in [liar, net.id(3)] {
        net.call(0, |node, now| node.handle_gone(now, from, &network, &gone));
        net.call(0, |node, now| node.handle_forgotten(now, &network, &gone));
    }
    assert_eq!(net.owned(0, 2).len(), 1);
    net.run(MINUTE * 10);
    net.call(0, |node, now| node.handle_gone(now, liar, &network, &gone));
    net.run(SECOND);
    assert_eq!(net.owned(0, 2).len(), 1, "node 3 still has it");
    let second = net.id(3);
    net.call(0, |node, now| node.handle_gone(now, second, &network, &gone));
    assert_eq!(net.owned(0, 2).len(), 0);
}

#[test]
fn a_full_network_refuses_further_rows_from_a_peer() {
    let mut net = Net::with(2, |config| config.max_entries = 20);
    net.attach_all();
    net.hosts[1].node.as_mut().unwrap().env.config.max_entries = 1_000;
    for n in 0..100 {
        net.write(1, Lifetime::Owner, &n.to_string(), Operation::Create, b"1").unwrap();
    }
    net.run(SECOND * 5);
    assert_eq!(net.values(0).len(), 20);
    assert!(net.node(0).stats().rows_refused > 0);
    // Deleting rows makes room in the full network again.
    for n in 10..100 {
        net.write(1, Lifetime::Owner, &n.to_string(), Operation::Delete, b"").unwrap();
    }
    net.until(MINUTE * 2, |net| net.values(0).len() == 10 && net.agree());
}

/// The member that admitted a newcomer can't reach the other members, so the newcomer must present its admission to
/// them itself.
#[test]
fn a_new_node_proves_its_admission_to_members_that_its_admitting_node_cannot_reach() {
    let mut net = members(3);
    net.cut.extend([(1, 0), (1, 2)]);
    net.add_through(3, 1);
    net.until(SECOND * 2, |net| [0, 2].iter().all(|i| sees(net, *i, 3) && sees(net, 3, *i)));

    // A node that presents no admission is not accepted as a member, even if it holds the cluster key.
    let stranger = Identity::generate(&mut net::entropy(5)).node_id();
    let (empty, addr) = (codec::encode(&Batch::default()), net.hosts[2].addr);
    net.call(0, |node, now| node.handle_introduction(now, (stranger, addr), true, &empty));
    assert!(!net.node(0).admits(stranger));
}

#[test]
fn a_member_cannot_make_peers_trust_its_own_key_as_the_eviction_authority() {
    let mut net = Net::new(4);
    net.run(SECOND);
    let (own, victim) = (Authority::from_bytes(&[2; 32]), net.id(1));
    net.call(3, |node, now| node.evict(now, &own, &[victim].into(), false)).unwrap();
    net.run(SECOND * 5);
    for index in [0, 2] {
        assert_eq!(net.node(index).evictions().authority, None);
        assert!(net.node(index).admits(victim));
    }
    // The administrator configures the genuine authority on each honest host.
    for index in 0..3 {
        assert_eq!(net.call(index, |node, now| node.obey(now, authority().id())), authority().id());
    }
    net.until(MINUTE * 3, |net| net.node(0).not_obeying() == [net.id(3)]);
    evict(&mut net, 0, &[3]).unwrap();
    net.until(MINUTE * 5, |net| (0..3).all(|i| !sees(net, i, 3) && (i == 1 || sees(net, i, 1))));
}

#[test]
fn nodes_evicted_on_either_side_of_a_partition_hold_no_valid_secret_after_it_heals() {
    let mut net = members(6);
    let (one, other) = ([0, 1, 5], [2, 3, 4]);
    for (a, b) in one.iter().flat_map(|a| other.map(|b| (*a, b))) {
        net.cut.extend([(a, b), (b, a)]);
    }
    // Each partition evicts a node that is in the opposite partition. The evicted node still counts as a member in its
    // own partition, and admits a new node there.
    evict(&mut net, 0, &[4]).unwrap();
    evict(&mut net, 2, &[5]).unwrap();
    net.run(SECOND * 20);
    let friends = [4, 5].map(|index| {
        let friend = Identity::generate(&mut net::entropy(index as u64)).public();
        let request = Node::join_request(&name("friend"), net.hosts[index].addr, net.now().wall);
        net.call(index, |node, now| node.admit(now, &friend, &request)).unwrap();
        friend
    });
    net.run(SECOND);
    net.cut.clear();
    net.until(MINUTE * 2, |net| (0..4).all(|index| net.node(index).are_evictions_split()));
    assert!((0..4).all(|index| net.node(index).token().is_none()), "nobody joins meanwhile");

    for index in [0, 2] {
        net.call(index, |node, now| node.hold_authority(now, Some(authority())));
    }
    net.run(MINUTE);
    for (index, out) in (0..4).flat_map(|index| [(index, 4), (index, 5)]) {
        let (node, out) = (net.node(index), net.node(out));
        assert_ne!(node.members.evictions().to_tell().1, out.members.evictions().to_tell().1);
        assert_eq!(node.token().unwrap().id, net.node(0).token().unwrap().id);
        assert!(
            node.gossip().keyring().iter().all(|k| out.gossip().keyring().get(k.id()).is_none())
        );
        assert!(friends.iter().all(|friend| !node.is_admitted(friend)));
        assert!((0..4).all(|other| sees(&net, index, other)));
    }
}

#[test]
fn a_node_that_does_not_trust_the_eviction_authority_leaks_no_key_to_an_evicted_node() {
    let mut net = Net::with(4, |config| config.key_retire_after = SECOND);
    net.run(SECOND);
    net.call(1, |node, now| node.obey(now, authority().id()));
    evict(&mut net, 0, &[3]).unwrap();
    net.run(MINUTE * 2);
    let shares = |net: &Net, with: usize| {
        let theirs = net.node(with).gossip().keyring();
        net.node(0).gossip().keyring().iter().any(|key| theirs.get(key.id()).is_some())
    };
    for _ in 0..60 {
        assert!(!shares(&net, 3) && epochs(&net, 0) == [2]);
        net.run(SECOND * 5);
    }
    // Node 2 has never trusted the authority key that signed the eviction. It reconnects once it is configured with the
    // correct key, even if it was given a wrong key first.
    let slip = Authority::from_bytes(&[2; 32]).id();
    for id in [slip, authority().id()] {
        assert_eq!(net.call(2, |node, now| node.obey_instead(now, id)), id);
    }
    net.until(MINUTE * 3, |net| sees(net, 0, 2) && shares(net, 2) && !shares(net, 3));
    assert_eq!(net.call(2, |node, now| node.obey_instead(now, slip)), authority().id());
}

/// Peers can't decrypt the packets of a node that missed an eviction until that node has the new cluster key. The node
/// then retransmits its old node record together with its current record, possibly before the peers know that it has
/// restarted.
#[test]
fn the_newest_node_record_wins_if_a_restarted_node_sends_two_in_its_first_packet() {
    let mut net = members(2);
    net.cut.insert((1, 0));
    net.start(1);
    net.until(SECOND * 5, |net| !net.node(1).env.is_starting());
    net.cut.clear();
    net.call(1, |node, now| {
        for text in ["earlier", "current"] {
            node.env.name = name(text);
            node.publish_self(now, records::NodeStatus::Active);
            node.outbox.flush_outbox(cx!(node), now);
        }
    });
    net.run(MINUTE);
    assert_eq!(net.node(0).members.presences().record(net.id(1)).unwrap().name, name("current"));
}
