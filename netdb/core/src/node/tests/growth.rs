//! The disk does not grow with rows and networks that are gone.

use alloc::format;

use netdb_gossip_core::codec;

use super::*;

const LIFE: Duration = Duration::from_secs(4);

/// The number of records on a host's disk whose key contains `text`.
fn stored(net: &Net, host: usize, text: &str) -> usize {
    let has = |key: &&Vec<u8>| key.windows(text.len()).any(|part| part == text.as_bytes());
    net.hosts[host].disk.keys().filter(has).count()
}

fn attach(net: &mut Net, network: &str) -> u32 {
    net.call(0, |node, now| node.attach(now, &name(network))).unwrap();
    net.node(0).store.get(&name(network)).unwrap().attachment
}

#[test]
fn tombstones_that_expire_offline_are_purged_without_resurrecting_rows() {
    let mut net = Net::with(2, |config| config.tombstone_life = LIFE);
    net.attach_all();
    net.write(0, Lifetime::Cluster, "deleted", Operation::Create, b"v").unwrap();
    net.run(LIFE);
    net.hosts[1].node = None;
    net.write(0, Lifetime::Cluster, "deleted", Operation::Delete, b"").unwrap();
    net.hosts[0].node = None;
    net.run(LIFE * 2);
    assert_eq!(stored(&net, 0, "deleted"), 1);
    net.start(0);
    let lost = [net.id(1)].into();
    net.call(0, |node, _| node.set_lost(lost));
    net.until(Duration::from_secs(30), |net| stored(net, 0, "deleted") == 0);
    net.start(0);
    net.start(1);
    assert_eq!(net.values(1).len(), 1);
    net.until(Duration::from_secs(30), |net| net.agree() && net.values(1).is_empty());
}

#[test]
fn a_node_without_peers_drops_expired_tombstones_at_its_start() {
    let mut net = Net::with(1, |config| config.tombstone_life = LIFE);
    net.attach_all();
    net.write(0, Lifetime::Cluster, "deleted", Operation::Create, b"v").unwrap();
    net.write(0, Lifetime::Cluster, "deleted", Operation::Delete, b"").unwrap();
    net.hosts[0].node = None;
    net.run(LIFE * 2);
    net.start(0);
    assert_eq!(stored(&net, 0, "deleted"), 0);
}

#[test]
fn detached_networks_are_forgotten_but_their_attachment_numbers_are_not_reused() {
    let mut net = Net::new(1);
    let mut numbers = BTreeMap::new();
    for n in 0..100 {
        let network = format!("job-{}", n % 30);
        let number = attach(&mut net, &network);
        net.call(0, |node, now| node.detach(now, &name(&network))).unwrap();
        assert!(numbers.insert(network, number) < Some(number));
        if n % 40 == 39 {
            net.start(0);
        }
    }
    assert_eq!((stored(&net, 0, "job-"), net.node(0).store.attachment_records()), (0, 1));
}

#[test]
fn stale_network_records_of_earlier_releases_are_removed_at_startup() {
    let mut net = Net::new(1);
    net.attach_all();
    net.write(0, Lifetime::Cluster, "deleted", Operation::Create, b"v").unwrap();
    net.write(0, Lifetime::Cluster, "deleted", Operation::Delete, b"").unwrap();
    let ended = disk::Attachment { number: 7, attached: false };
    net.hosts[0].disk.insert(b"anet".to_vec(), codec::encode(&ended));
    net.start(0);
    assert_eq!((stored(&net, 0, "anet"), stored(&net, 0, "deleted")), (0, 0));
    assert_eq!(attach(&mut net, "net"), 8);
}
