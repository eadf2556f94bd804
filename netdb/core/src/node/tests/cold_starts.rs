//! Nodes that start together get in sync promptly, but not before they hold the rows of every running peer.

use super::{busy::write_shared, *};

const SECOND: Duration = Duration::from_secs(1);

fn is_synced(net: &Net, host: usize) -> bool {
    net.node(host).networks().iter().all(|network| network.synced)
}

fn write_to_both_networks(net: &mut Net, host: usize, key: &str, operation: Operation) {
    for network in ["net", CLUSTER_NETWORK] {
        write_shared(net, host, network, key, operation);
    }
}

/// Returns a cluster in which only the last node is running. The other nodes have missed the replacement of a row.
fn stale_cluster(count: usize, seed: u64) -> Net {
    let mut net = Net::new(count);
    net.attach_all();
    write_to_both_networks(&mut net, 0, "old", Operation::Create);
    net.run(SECOND * 3);
    net.hosts[..count - 1].iter_mut().for_each(|host| host.node = None);
    net.run(SECOND * 30);
    write_to_both_networks(&mut net, count - 1, "old", Operation::Delete);
    write_to_both_networks(&mut net, count - 1, "new", Operation::Create);
    net.run(SECOND * 30);
    net.seed = seed * 100;
    net
}

fn has_stale_rows_while_in_sync(net: &Net, host: usize) -> bool {
    net.node(host).networks().into_iter().filter(|network| network.synced).any(|network| {
        let filter =
            Filter { network: Some(network.name), table: Some(name("t")), ..Filter::default() };
        !net.node(host).rows(&filter).iter().map(|(_, row)| row.key()).eq([b"new"])
    })
}

#[test]
fn stale_nodes_are_not_in_sync_before_they_hold_the_rows_of_the_only_current_node() {
    for (count, seed) in [3, 5, 9].into_iter().flat_map(|count| (0..4).map(move |it| (count, it))) {
        let mut net = stale_cluster(count, seed);
        let delay = Duration::from_millis(150);
        (net.packet_delay, net.stream_delay) = (delay, delay * 6);
        // With odd seeds, the current node restarts too, so no node is in sync.
        let starting = if seed % 2 == 0 { count - 1 } else { count };
        (0..starting).for_each(|host| net.start(host));
        net.until(SECOND * 14, |net| {
            let is_stale = (0..count).any(|host| has_stale_rows_while_in_sync(net, host));
            assert!(!is_stale, "{count} nodes, seed {seed}");
            (0..count).all(|host| is_synced(net, host))
        });
    }
}

#[test]
fn a_node_that_stays_off_delays_the_others_only_until_it_is_suspected() {
    for seed in 0..4 {
        let mut net = stale_cluster(3, seed);
        net.hosts[2].node = None;
        (0..2).for_each(|host| net.start(host));
        net.until(SECOND * 5, |net| (0..2).all(|host| is_synced(net, host)));
    }
}

#[test]
fn a_running_node_that_cannot_sync_delays_the_others_for_a_limited_time() {
    let mut net = stale_cluster(3, 0);
    net.write(2, Lifetime::Cluster, "large", Operation::Create, &[1; 10_000]).unwrap();
    net.no_streams.insert(2);
    (net.firewalled, net.dialled) = ([0, 1].into(), [(0, 1), (1, 0)].into());
    (0..2).for_each(|host| net.start(host));
    net.run(SECOND * 10);
    assert!(!is_synced(&net, 0) && !is_synced(&net, 1));
    net.until(SECOND * 30, |net| (0..2).all(|host| is_synced(net, host)));
}
