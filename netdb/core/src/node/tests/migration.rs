//! Disks that were written under a protocol version without signatures.

use alloc::format;

use netdb_gossip_core::{codec, packet::OLDEST_VERSION};

use super::*;
use crate::node::store::SignedSince;

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);

/// Three stopped hosts with old disks. All have the row `shared`, and each has one row that the others have missed.
/// Host 0 has also deleted the row `deleted`, which the others still hold.
fn old_cluster() -> Net {
    let mut net = Net::new(3);
    net.attach_all();
    for key in ["shared", "deleted"] {
        net.write(2, Lifetime::Cluster, key, Operation::Create, b"old").unwrap();
    }
    net.run(SECOND * 3);
    net.cut = (0..3).flat_map(|from| (0..3).map(move |to| (from, to))).collect();
    net.write(0, Lifetime::Cluster, "deleted", Operation::Delete, b"").unwrap();
    for index in 0..3 {
        net.write(index, Lifetime::Cluster, &format!("of-{index}"), Operation::Create, b"old")
            .unwrap();
    }
    net.run(SECOND);
    net.hosts.iter_mut().for_each(net::Host::write_old_disk);
    net.cut.clear();
    net
}

/// The write ID, stamp and value of each row that a node shows.
fn rows(net: &Net, index: usize) -> Vec<(Dot, u64, Vec<u8>)> {
    let filter = Filter { network: Some(name("net")), ..Filter::default() };
    let rows = net.node(index).rows(&filter).into_iter();
    rows.map(|(_, row)| (row.entry.dot, row.entry.at, row.value().to_vec())).collect()
}

fn keys(net: &Net, index: usize) -> Vec<alloc::string::String> {
    net.dots(index).into_keys().collect()
}

fn assert_whole(net: &mut Net) {
    let running: Vec<_> = (0..net.hosts.len()).filter(|it| net.hosts[*it].node.is_some()).collect();
    net.until(MINUTE * 2, |net| net.agree() && running.iter().all(|it| keys(net, *it).len() == 4));
    for index in running {
        assert_eq!(keys(net, index), ["of-0", "of-1", "of-2", "shared"]);
        assert_eq!(net.node(index).forgers(net.now()), []);
    }
}

#[test]
fn old_disks_open_with_unchanged_rows_and_exchange_the_writes_that_each_has_missed() {
    let mut net = old_cluster();
    let mut stored = BTreeSet::new();
    for index in 0..3 {
        net.start(index);
        assert_eq!(net.node(index).protocol_version(), OLDEST_VERSION);
        stored.extend(rows(&net, index));
    }
    assert_whole(&mut net);
    assert!(rows(&net, 1).iter().all(|row| stored.contains(row)), "no row was written again");
    net.until(MINUTE * 2, |net| {
        (0..3).all(|index| net.node(index).store.stored_version() == Some(OLDEST_VERSION))
    });
}

#[test]
fn a_new_host_receives_the_unsigned_rows_of_a_writer_that_is_gone() {
    let mut net = old_cluster();
    (0..3).for_each(|index| net.start(index));
    assert_whole(&mut net);
    net.hosts[2].node = None;
    net.run(MINUTE);
    net.add(3);
    net.run(SECOND * 30);
    net.call(3, |node, now| node.attach(now, &name("net"))).unwrap();
    assert_whole(&mut net);
    assert_eq!(rows(&net, 3), rows(&net, 0));
}

#[test]
fn writes_after_the_migration_are_signed_and_replace_unsigned_rows() {
    let mut net = old_cluster();
    (0..3).for_each(|index| net.start(index));
    assert_whole(&mut net);
    let dot =
        net.write(0, Lifetime::Cluster, "shared", Operation::Update, b"new").unwrap().version();
    net.until(SECOND, |net| net.dots(1)["shared"] == dot);
    let replica = &net.node(1).store.get(&name("net")).unwrap().replica;
    assert!(dot.writer.is_signing() && replica.dot(&dot).unwrap().is_signed());
}

#[test]
fn a_crash_before_or_after_the_commit_of_the_migration_loses_nothing() {
    for is_committed in [false, true] {
        let mut net = old_cluster();
        let (mut node, now) = (net.boot(0), net.now());
        let Some(Output::Commit { ops, .. }) = node.poll_output(now) else { panic!("no commit") };
        assert!(node.poll_output(now).is_none(), "nothing is sent before the commit is durable");
        let record = ops.iter().find(|op| op.key == b"s").unwrap().value.clone().unwrap();
        assert_eq!(codec::decode(&record), Ok(SignedSince::Upgrade(now.wall)));
        for op in ops.into_iter().filter(|_| is_committed) {
            net.hosts[0].disk.insert(op.key, op.value.unwrap());
        }
        net.run(SECOND * 5);
        (0..3).for_each(|index| net.start(index));
        assert_whole(&mut net);
        assert_eq!(net.hosts[0].disk[b"s".as_slice()] == record, is_committed, "it happens once");
    }
}

#[test]
fn a_node_keeps_the_unsigned_rows_that_its_peers_refuse() {
    let mut net = old_cluster();
    for index in [1, 2] {
        net.hosts[index].disk.insert(b"s".to_vec(), codec::encode(&SignedSince::Founding));
    }
    (0..3).for_each(|index| net.start(index));
    net.run(MINUTE * 20);
    assert!(!keys(&net, 1).contains(&"of-0".into()), "the peers accept only signed rows");
    net.start(0);
    assert_eq!(keys(&net, 0), ["of-0", "of-1", "of-2", "shared"]);
}
