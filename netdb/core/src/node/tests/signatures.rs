//! Tests with malicious members that forge rows, withhold rows, or claim progress that the owner never signed.

use alloc::{format, vec};

use netdb_gossip_core::{codec, packet::LAST_VERSION};

use super::*;
use crate::{
    entry::RowKey,
    wire::{Batch, BatchBuilder, Push},
};

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);
const OWNER: usize = 1;
const LIAR: usize = 2;

/// Builds two clusters of three attached nodes: one that has always signed its rows, and one that was upgraded to
/// signatures. In both, node `OWNER` has a row `k`.
fn clusters(settings: impl Fn(&mut Config)) -> [Net; 2] {
    ORIGINS.map(|origin| {
        let mut net = Net::of(origin, 3, &settings);
        net.attach_all();
        put(&mut net, OWNER, "k", "true");
        net.run(SECOND * 3);
        net
    })
}

fn put(net: &mut Net, index: usize, key: &str, value: &str) {
    net.write(index, Lifetime::Owner, key, Operation::Upsert, value.as_bytes()).unwrap();
}

fn batch(entry: &Entry) -> Batch {
    let mut batch = BatchBuilder::new(0);
    batch.add(entry, Duration::ZERO);
    batch.finish()
}

fn push(net: &mut Net, (from, to): (usize, usize), network: &str, batch: Batch) {
    let (message, to) =
        (Message::Push(Push { network: name(network), span: None, batch }), net.id(to));
    net.call(from, |node, now| node.say(now, to, &message));
    net.run(DELAY * 5);
}

fn forgers(net: &Net, index: usize) -> Vec<NodeId> {
    net.node(index).forgers(net.now())
}

fn was_reborn(net: &Net, index: usize) -> bool {
    net.hosts[index].events.iter().any(|event| matches!(event, NodeEvent::Reborn(_)))
}

/// Makes node 0 detach, reattach and fetch all rows of the network from the malicious node `LIAR` only.
fn fetch_from_liar(net: &mut Net) {
    net.call(0, |node, now| node.detach(now, &name("net"))).unwrap();
    net.run(SECOND);
    let liar = net.id(LIAR);
    net.call(0, |node, now| {
        node.attach(now, &name("net")).unwrap();
        node.fetch_all_if_empty(now, &name("net"), liar);
    });
    net.until(SECOND, |net| !net.node(0).repair.is_pulling(&name("net")));
}

#[test]
fn a_member_cannot_forge_the_leave_of_another_member() {
    for mut net in clusters(|_| {}) {
        let (id, cluster) = (net.id(OWNER), name(CLUSTER_NETWORK));
        let record = net.node(0).members.presences().record(id).unwrap().clone();
        let (writer, _) = net.node(0).current_writer(&cluster, id).unwrap();
        let left =
            records::encode(&records::NodeRecord { status: records::NodeStatus::Left, ..record });
        let row = RowKey::of(&name(records::NODES), Lifetime::Owner, records::SELF_KEY, id);
        let entry = Arc::new(Entry::new(row, Dot { writer, sequence: 100 }, 1, Some(left.into())));
        for is_signed in [false, true] {
            if is_signed {
                net.node(LIAR).sign_for(&cluster, &entry);
            }
            for to in [0, OWNER] {
                push(&mut net, (LIAR, to), CLUSTER_NETWORK, batch(&entry));
            }
            assert_eq!(net.node(0).members.presences().state(id), MemberState::Alive);
            // Only a wrong signature is reported as a forgery, because an honest host may forward unsigned rows.
            assert_eq!(forgers(&net, 0).len(), usize::from(is_signed));
        }
        net.run(SECOND * 10);
        assert!(!was_reborn(&net, OWNER) && net.agree());
        assert_eq!((forgers(&net, 0), forgers(&net, LIAR)), (vec![net.id(LIAR)], vec![]));
    }
}

#[test]
fn a_signed_row_cannot_be_modified_in_transit() {
    for mut net in clusters(|_| {}) {
        net.call(OWNER, |node, now| node.attach(now, &name("other"))).unwrap();
        net.call(0, |node, now| node.attach(now, &name("other"))).unwrap();
        put(&mut net, OWNER, "new", "true");
        net.run(SECOND);
        let entry = net.owned(OWNER, OWNER).pop().unwrap();
        let (bytes, now) = (codec::encode(&batch(&entry)), net.now());
        let node = net.hosts[0].node.as_mut().unwrap();
        let mut taken = |network: &str, bytes: &[u8]| {
            let checked = node.unpack(now, None, &name(network), codec::decode(bytes).ok()?)?;
            checked.rows.first().map(|row| Entry::clone(&row.entry))
        };
        assert_eq!(taken("net", &bytes).as_ref(), Some(&*entry));
        assert_eq!(taken("other", &bytes), None);
        for at in 0..bytes.len() * 8 {
            let mut changed = bytes.clone();
            changed[at / 8] ^= 1 << (at % 8);
            assert!(taken("net", &changed).is_none_or(|taken| taken == *entry), "bit {at}");
        }
    }
}

#[test]
fn a_peer_cannot_suppress_future_writes_by_claiming_unsigned_sequence_numbers() {
    for mut net in clusters(|_| {}) {
        net.write(OWNER, Lifetime::Cluster, "shared", Operation::Create, b"1").unwrap();
        net.run(SECOND);
        let id = net.id(OWNER);
        net.call(LIAR, |node, now| {
            let writers = node.received(&name("net")).into_iter().filter(|(w, _)| w.node == id);
            let far: Vec<_> = writers.map(|(writer, _)| (writer, 1 << 40)).collect();
            node.learn(now, &[], &name("net"), &[], &far);
        });
        fetch_from_liar(&mut net);
        net.run(MINUTE);
        put(&mut net, OWNER, "later", "true");
        net.write(OWNER, Lifetime::Cluster, "shared", Operation::Update, b"2").unwrap();
        net.run(DELAY * 5);
        assert_eq!(net.values(0), net.values(OWNER));
        assert!(!was_reborn(&net, OWNER));
        assert!(net.node(LIAR).stats().chunks_served < 400, "nobody asks it without a pause");
    }
}

#[test]
fn rows_that_a_malicious_peer_withholds_or_resurrects_are_repaired_from_their_owner() {
    for mut net in clusters(|_| {}) {
        put(&mut net, OWNER, "deleted", "true");
        net.run(SECOND);
        let [hidden, deleted] = net.owned(LIAR, OWNER).try_into().unwrap();
        let deletion =
            net.write(OWNER, Lifetime::Owner, "deleted", Operation::Delete, b"").unwrap();
        net.run(SECOND * 20);
        // Partition the malicious node from the owner. The victim, node 0, then compares with the owner promptly only
        // because it checks its rows against the owner's signed hash.
        net.cut.extend([(LIAR, OWNER), (OWNER, LIAR)]);
        net.call(LIAR, |node, now| {
            node.falsify(now, &name("net"), &[hidden.version(), deletion.version()], &[deleted]);
        });
        fetch_from_liar(&mut net);
        assert_eq!(net.values(0), [(b"deleted".to_vec(), b"true".to_vec())]);
        net.until(DELAY * 20, |net| net.values(0) == net.values(OWNER));
        net.run(SECOND);
        assert!(!net.node(0).repair.has_audits(&name("net")));
    }
}

#[test]
fn peers_cannot_delete_the_rows_of_a_restarting_owner() {
    for mut net in clusters(|_| {}) {
        let gone = vec![Gone { dot: net.owned(0, OWNER)[0].dot, by: None }];
        let lie = |net: &mut Net| {
            for (from, forgotten) in [(LIAR, false), (LIAR, true), (0, false)] {
                let message = Message::Gone { network: name("net"), gone: gone.clone(), forgotten };
                let from = net.id(from);
                net.call(0, |node, now| node.handle_stream(now, from, &wire::encode(&message)));
            }
            assert_eq!(net.values(0).len(), 1);
        };
        net.call(OWNER, |node, now| node.farewell(now, Farewell::Restarting));
        net.run(SECOND);
        net.hosts[OWNER].node = None;
        net.run(SECOND * 20);
        lie(&mut net);
        net.start(OWNER);
        net.run(SECOND * 2);
        lie(&mut net);
    }
}

#[test]
fn conflicting_values_with_the_same_write_id_are_detected_and_resolved() {
    for mut net in clusters(|_| {}) {
        let first = net.owned(0, OWNER).remove(0);
        let other =
            Arc::new(Entry::new(first.row.clone(), first.dot, first.at, Some(b"other"[..].into())));
        // The owner signs a second value under the same write ID, as a VM that is resumed twice from one snapshot
        // would.
        net.node(OWNER).sign_for(&name("net"), &other);
        net.call(0, |node, now| node.falsify(now, &name("net"), &[], &[other]));
        assert!(!net.agree());
        net.until(MINUTE, Net::agree);
        assert!((1..3).all(|index| net.values(index) == net.values(0)));
    }
}

#[test]
fn a_full_network_still_accepts_rows_within_each_members_quota() {
    for mut net in clusters(|config| (config.max_entries, config.max_bytes) = (30, 64 * 1024)) {
        for n in 0..100_u8 {
            let stranger = Identity::generate(&mut net::entropy(n.into()));
            let own = core::mem::replace(
                &mut net.hosts[LIAR].node.as_mut().unwrap().env.identity,
                stranger.clone(),
            );
            for lifetime in [Lifetime::Owner, Lifetime::Cluster] {
                let (node, generation) = (stranger.node_id(), Generation(1));
                let dot = Dot {
                    writer: Writer { node, lifetime, generation, attachment: 1 },
                    sequence: 1,
                };
                let row = RowKey::of(&name("t"), lifetime, &[b'x', n], node);
                let entry = Arc::new(Entry::new(row, dot, 1, Some(vec![0; 2_500].into())));
                net.hosts[LIAR].node.as_mut().unwrap().env.keys = stranger.public();
                net.node(LIAR).sign_for(&name("net"), &entry);
                (0..2).for_each(|to| push(&mut net, (LIAR, to), "net", batch(&entry)));
            }
            let liar = net.hosts[LIAR].node.as_mut().unwrap();
            (liar.env.keys, liar.env.identity) = (own.public(), own);
        }
        let replica = &net.node(0).store.get(&name("net")).unwrap().replica;
        assert!(replica.live() > 30 && replica.bytes() >= 128 * 1024);
        assert_eq!(
            replica.rows_from(core::ops::Bound::Unbounded).filter(|e| e.owner().is_some()).count(),
            1
        );
        put(&mut net, OWNER, "k", "a longer value");
        (0..9).for_each(|n| put(&mut net, OWNER, &format!("k{n}"), "true"));
        let beyond = net.write(OWNER, Lifetime::Owner, "beyond", Operation::Create, b"");
        assert!(matches!(beyond, Err(WriteError::TooManyEntries { .. })));
        net.run(SECOND);
        assert_eq!(net.owned(0, OWNER), net.owned(OWNER, OWNER));
    }
}

#[test]
fn a_full_sync_needs_one_signature_per_owner() {
    for mut net in clusters(|_| {}) {
        for n in 0..300 {
            put(&mut net, OWNER, &format!("k{}", n % 200), &format!("{n}"));
            net.run(DELAY * 2);
        }
        net.write(OWNER, Lifetime::Owner, "k", Operation::Delete, b"").unwrap();
        net.run(SECOND);
        fetch_from_liar(&mut net);
        let signatures: BTreeSet<_> =
            net.owned(0, OWNER).iter().map(|e| e.manifest().unwrap().signature).collect();
        assert_eq!((net.values(0).len(), signatures.len()), (200, 1));
        assert!(!net.node(0).repair.has_audits(&name("net")));
        // Node 0 can still forward any single row with a valid signature, even after a later write has outdated the
        // owner's signed hash of all its rows.
        put(&mut net, OWNER, "k7", "changed");
        net.run(SECOND);
        let one = net.owned(0, OWNER).remove(5);
        let (now, node) = (net.now(), net.hosts[LIAR].node.as_mut().unwrap());
        assert_eq!(node.unpack(now, None, &name("net"), batch(&one)).unwrap().rows.len(), 1);
    }
}

#[test]
fn cluster_rows_stay_verifiable_after_restarts_and_after_their_writer_leaves() {
    for mut net in clusters(|_| {}) {
        let manifests = |net: &Net| net.hosts[0].disk.keys().filter(|key| key[0] == b'n').count();
        let before = manifests(&net);
        for n in 0..50 {
            net.write(OWNER, Lifetime::Cluster, "shared", Operation::Upsert, &[n]).unwrap();
            net.run(DELAY * 2);
        }
        assert_eq!(manifests(&net), before + 1);
        // Restart the owner when its last write is on disk, but is neither signed nor sent.
        net.write(OWNER, Lifetime::Cluster, "shared", Operation::Upsert, b"sent").unwrap();
        net.write(OWNER, Lifetime::Cluster, "last", Operation::Create, b"stored").unwrap();
        net.start(OWNER);
        net.until(SECOND * 30, |net| net.dots(0).contains_key("last") && net.agree());
        net.call(OWNER, |node, now| node.farewell(now, Farewell::Leaving));
        net.run(SECOND);
        for index in [OWNER, LIAR] {
            net.hosts[index].node = None;
        }
        net.start(0);
        net.run(SECOND * 30);
        net.add(3);
        net.run(SECOND * 30);
        net.call(3, |node, now| node.attach(now, &name("net"))).unwrap();
        net.until(SECOND * 30, |net| net.values(3).len() == 2 && net.agree());
        assert_eq!(forgers(&net, 3), []);
    }
}

#[test]
fn an_unsigned_owner_row_is_refused_even_while_its_owner_is_down() {
    for mut net in clusters(|_| {}) {
        net.hosts[OWNER].node = None;
        net.run(MINUTE);
        let real = net.owned(0, OWNER).remove(0);
        let dot = Dot { sequence: 9, ..real.dot };
        let forged = Entry::new(real.row.clone(), dot, real.at + 1, Some(b"forged"[..].into()));
        push(&mut net, (LIAR, 0), "net", batch(&forged));
        assert_eq!(net.owned(0, OWNER), [real]);
    }
}

#[test]
fn lowering_the_protocol_version_does_not_disable_signatures() {
    let mut net = Net::new(2);
    net.call(1, |node, now| node.write_own_table(now, records::PROTOCOL, records::AGREED, None));
    net.run(DELAY * 2);
    net.start(0);
    net.run(SECOND);
    assert_eq!(net.node(0).protocol_version(), LAST_VERSION);
    net.until(SECOND * 10, Net::agree);
    assert_eq!(forgers(&net, 1), []);
}

#[test]
fn rows_deleted_before_the_upgrade_to_signed_rows_do_not_block_a_sync() {
    for is_expired in [false, true] {
        let mut net = Net::with(3, |config| config.tombstone_life = MINUTE * 3);
        net.attach_all();
        net.write(OWNER, Lifetime::Cluster, "k", Operation::Create, b"true").unwrap();
        net.run(SECOND * 3);
        net.write(OWNER, Lifetime::Cluster, "k", Operation::Delete, b"").unwrap();
        net.run(if is_expired { MINUTE * 4 } else { SECOND });
        net.hosts.iter_mut().for_each(net::Host::write_old_disk);
        (0..3).for_each(|index| net.start(index));
        net.run(SECOND * 3);
        net.add(3);
        net.run(SECOND * 10);
        net.call(3, |node, now| node.attach(now, &name("net"))).unwrap();
        net.run(SECOND * 10);
        assert!(net.node(3).is_synced(&name("net")));
        assert_eq!(net.node(3).received(&name("net")), net.node(OWNER).received(&name("net")));
    }
}

#[test]
fn in_a_full_network_a_member_regains_no_quota_when_others_overwrite_its_rows() {
    for mut net in clusters(|config| config.max_entries = 30) {
        for key in (0..100).map(|n| format!("job{n}")) {
            if net.write(0, Lifetime::Cluster, &key, Operation::Create, b"todo").is_ok() {
                net.run(DELAY * 5);
                net.write(OWNER, Lifetime::Cluster, &key, Operation::Update, b"done").unwrap();
                net.run(DELAY * 5);
            }
        }
        assert_eq!(net.values(0).len(), 40);
        net.add(3);
        net.run(SECOND * 10);
        net.call(3, |node, now| node.attach(now, &name("net"))).unwrap();
        net.until(SECOND * 10, |net| net.values(3) == net.values(0));
    }
}

#[test]
fn several_signatures_of_an_unknown_writer_are_verified_with_the_keys_in_their_batch() {
    let mut net = Net::new(3);
    net.attach_all();
    for key in ["a", "b", "c"] {
        net.write(OWNER, Lifetime::Cluster, key, Operation::Create, b"1").unwrap();
        net.run(SECOND);
    }
    let replica = &net.node(0).store.get(&name("net")).unwrap().replica;
    let what = sync::serve::all_ranges(replica).unwrap();
    let pull = wire::Pull { network: name("net"), id: 1, what };
    let batch = sync::serve::serve(replica, 0, true, net.now().mono, pull).batch;
    let (now, node) = (net.now(), net.hosts[LIAR].node.as_mut().unwrap());
    node.members = Membership::default();
    node.store.delete_network(&mut node.env, &node.members, &name("net"));
    assert_eq!(node.unpack(now, None, &name("net"), batch).unwrap().rows.len(), 3);
}
