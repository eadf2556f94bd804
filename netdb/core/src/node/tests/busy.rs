//! A replica gets in sync while writes are always in transit, but never while it holds outdated rows.

use alloc::format;

use super::*;

/// Lets node 0 overwrite a row of `network` every millisecond, until all of `waiting` are in sync there.
fn write_until_synced(net: &mut Net, network: &str, waiting: &[usize]) {
    let write = Write {
        network: name(network),
        table: name("load"),
        lifetime: Lifetime::Owner,
        key: b"counter".to_vec(),
        operation: Operation::Upsert,
        value: [].into(),
    };
    for _ in 0..10_000 {
        net.call(0, |node, now| node.write(now, &write)).unwrap();
        net.run(DELAY);
        if waiting.iter().all(|host| net.node(*host).is_synced(&write.network)) {
            return;
        }
    }
    panic!("not in sync after 10 s");
}

fn keys(net: &Net, host: usize, network: &str) -> Vec<Vec<u8>> {
    let filter =
        Filter { network: Some(name(network)), table: Some(name("t")), ..Filter::default() };
    net.node(host).rows(&filter).iter().map(|(_, row)| row.key().to_vec()).collect()
}

pub(super) fn write_shared(
    net: &mut Net,
    host: usize,
    network: &str,
    key: &str,
    operation: Operation,
) {
    let write = Write {
        network: name(network),
        table: name("t"),
        lifetime: Lifetime::Cluster,
        key: key.as_bytes().to_vec(),
        operation,
        value: [].into(),
    };
    net.call(host, |node, now| node.write(now, &write)).unwrap();
}

/// The allocator relies on this in the cluster network.
#[test]
fn a_restarted_node_is_in_sync_only_without_the_rows_whose_tombstones_it_has_missed() {
    for (origin, network) in
        [(Origin::Migrated, "net"), (Origin::Signed, "net"), (Origin::Signed, CLUSTER_NETWORK)]
    {
        let mut net = Net::of(origin, 2, |config| config.max_tombstones = 1);
        net.attach_all();
        for n in 0..30 {
            write_shared(&mut net, 0, network, &format!("row-{n}"), Operation::Create);
        }
        net.run(Duration::from_secs(3));
        net.hosts[1].node = None;
        for n in 0..10 {
            write_shared(&mut net, 0, network, &format!("row-{n}"), Operation::Delete);
            write_shared(&mut net, 0, network, &format!("new-{n}"), Operation::Create);
        }
        net.run(Duration::from_secs(30));
        assert_eq!(net.node(0).network(&name(network)).unwrap().tombstones, 1);
        net.start(1);
        write_until_synced(&mut net, network, &[1]);
        assert_eq!(keys(&net, 1, network), keys(&net, 0, network), "{network}, {origin:?}");
        assert_eq!(keys(&net, 1, network).len(), 30);
    }
}

#[test]
fn a_row_that_only_the_restarted_node_holds_survives_the_catch_up() {
    let mut net = Net::new(2);
    net.attach_all();
    net.run(Duration::from_secs(3));
    net.cut.insert((1, 0));
    write_shared(&mut net, 1, "net", "unsent", Operation::Create);
    net.cut.clear();
    net.start(1);
    write_until_synced(&mut net, "net", &[1]);
    assert_eq!([0, 1].map(|host| keys(&net, host, "net")), [[b"unsent"]; 2]);
}

#[test]
fn nodes_that_all_restart_get_in_sync_while_one_of_them_writes() {
    let mut net = Net::new(3);
    net.attach_all();
    net.run(Duration::from_secs(3));
    for host in 0..3 {
        net.hosts[host].node = None;
        net.start(host);
    }
    write_until_synced(&mut net, "net", &[0, 1, 2]);
}

/// The number of rows in a [`large_table`], and the size of each value. Together they fill ten chunks.
const LARGE_ROWS: u32 = 200;
const LARGE_VALUE: [u8; 6_000] = [1; 6_000];

fn write_large_row(net: &mut Net, lifetime: Lifetime, number: u32) {
    let key = format!("row-{}", number % LARGE_ROWS);
    net.write(0, lifetime, &key, Operation::Upsert, &LARGE_VALUE).unwrap();
    net.run(DELAY * 10);
}

fn slow_down(net: &mut Net, delay: Duration) {
    (net.packet_delay, net.stream_delay) = (delay, delay);
}

/// Returns two nodes that are `delay` apart. Node 0 has written a large table, and node 1 is off.
fn large_table(lifetime: Lifetime, delay: Duration) -> Net {
    let mut net = Net::new(2);
    net.attach_all();
    net.write(1, Lifetime::Owner, "own", Operation::Create, b"").unwrap();
    for number in 0..LARGE_ROWS {
        write_large_row(&mut net, lifetime, number);
    }
    slow_down(&mut net, delay);
    net.run(Duration::from_secs(10));
    net.hosts[1].node = None;
    net
}

#[test]
fn a_copy_ends_although_the_writer_fills_more_than_a_chunk_per_round_trip() {
    for lifetime in [Lifetime::Cluster, Lifetime::Owner] {
        let mut net = large_table(lifetime, Duration::from_millis(150));
        net.start(1);
        let is_synced = (0..1_000).any(|number| {
            write_large_row(&mut net, lifetime, number);
            net.node(1).is_synced(&name("net"))
        });
        assert!(is_synced, "{lifetime:?}");
        let rows = keys(&net, 1, "net").into_iter().filter(|key| key.starts_with(b"row-"));
        assert_eq!(rows.count(), LARGE_ROWS as usize, "{lifetime:?}");
    }
}

#[test]
fn a_slow_comparison_of_a_quiet_network_causes_no_copy() {
    let mut net = large_table(Lifetime::Cluster, Duration::from_millis(300));
    write_shared(&mut net, 0, "net", "missed", Operation::Create);
    net.run(Duration::from_secs(20));
    let before = net.bytes_sent;
    net.start(1);
    net.run(Duration::from_secs(20));
    assert!(net.node(1).is_synced(&name("net")));
    assert!(net.bytes_sent - before < 200_000, "{} bytes", net.bytes_sent - before);
}

/// When the round trip grows, requests are repeated before their acknowledgements arrive.
#[test]
fn a_repeated_request_for_a_chunk_does_not_repeat_the_rest_of_the_copy() {
    let mut net = large_table(Lifetime::Owner, DELAY);
    let before = net.bytes_sent;
    net.start(1);
    net.until(Duration::from_secs(5), |net| !net.owned(1, 0).is_empty());
    slow_down(&mut net, Duration::from_millis(150));
    net.until(Duration::from_secs(20), |net| net.node(1).is_synced(&name("net")));
    let table = u64::from(LARGE_ROWS) * LARGE_VALUE.len() as u64;
    assert!(net.bytes_sent - before < table * 2, "{} bytes", net.bytes_sent - before);
}

/// Between distant nodes, a pull of missing writes is almost always running when a comparison ends.
#[test]
fn an_unbroken_series_of_pulls_does_not_hold_up_the_copy() {
    let mut net = Net::new(2);
    net.attach_all();
    write_shared(&mut net, 0, "net", "stored", Operation::Create);
    slow_down(&mut net, Duration::from_millis(150));
    net.run(Duration::from_secs(10));
    net.hosts[1].node = None;
    net.start(1);
    let (peer, network) = (net.id(0), name("net"));
    let is_synced = (0..2_000).any(|_| {
        net.write(0, Lifetime::Owner, "counter", Operation::Upsert, b"").unwrap();
        let end = net.now + DELAY * 10;
        while net.now < end {
            net.step(end);
            net.call(1, |node, now| {
                let nothing = wire::PullWhat::Dots(Vec::new());
                node.repair.pull(context::cx!(node), now, peer, &network, nothing);
            });
        }
        net.node(1).is_synced(&network)
    });
    assert!(is_synced);
}
