//! Writes that are sent in bulk: many under one signature, on streams.

use super::*;

const SECOND: Duration = Duration::from_secs(1);

fn cluster(count: usize) -> Net {
    let mut net = Net::new(count);
    net.attach_all();
    net.run(SECOND * 3);
    net
}

fn total(net: &Net, counter: impl Fn(&NodeStats) -> u64) -> u64 {
    net.hosts.iter().filter_map(|host| Some(counter(host.node.as_ref()?.stats()))).sum()
}

fn wait_for_rows(net: &mut Net, rows: usize) {
    net.run(SECOND * 8);
    for index in (0..net.hosts.len()).filter(|index| net.hosts[*index].node.is_some()) {
        assert_eq!(net.values(index).len(), rows, "on node {index}");
        assert_eq!(net.node(index).forgers(net.now()), []);
    }
    assert!(net.agree());
}

#[test]
fn a_single_write_that_overtakes_a_bulk_transfer_causes_no_request_for_missing_rows() {
    let mut net = cluster(2);
    let pulls = total(&net, |stats| stats.chunks_served);
    net.write_in_bulk(0, Lifetime::Owner, 0..128);
    net.run(DELAY * 5);
    net.stream_delay = DELAY * 100;
    net.write_in_bulk(0, Lifetime::Owner, 128..256);
    net.write(0, Lifetime::Owner, "single", Operation::Create, b"v").unwrap();
    wait_for_rows(&mut net, 257);
    assert_eq!(total(&net, |stats| stats.chunks_served), pulls);
}

#[test]
fn bulk_writes_reach_all_live_nodes_even_if_the_nodes_that_should_relay_them_are_dead() {
    let mut net = cluster(12);
    for dead in (1..12).step_by(2) {
        net.hosts[dead].node = None;
    }
    net.write_in_bulk(0, Lifetime::Owner, 0..300);
    wait_for_rows(&mut net, 300);
}

#[test]
fn a_row_stays_verifiable_after_a_restart_when_the_rest_of_its_batch_is_overwritten() {
    let mut net = cluster(2);
    net.write_in_bulk(0, Lifetime::Cluster, 0..128);
    net.run(SECOND);
    net.write_in_bulk(1, Lifetime::Cluster, 1..128);
    net.run(SECOND);
    net.hosts[0].node = None;
    net.start(1);
    net.run(SECOND * 10);
    net.add_through(2, 1);
    net.run(SECOND);
    net.call(2, |node, now| node.attach(now, &name("net"))).unwrap();
    wait_for_rows(&mut net, 128);
}

#[test]
fn a_host_that_blocks_incoming_streams_fetches_the_bulk_writes_that_it_missed() {
    let mut net = cluster(2);
    net.firewalled.insert(1);
    net.dialled.clear();
    net.write_in_bulk(0, Lifetime::Owner, 0..256);
    net.run(SECOND * 5);
    wait_for_rows(&mut net, 256);
}

#[test]
fn the_message_that_tests_streams_exceeds_a_jumbo_frame_and_changes_no_rows() {
    let mut net = cluster(3);
    net.bytes_sent = 0;
    assert_eq!(net.call(0, |node, _| node.probe_streams(&name("net"))), 2);
    assert!(net.bytes_sent > 2 * 9_000);
    wait_for_rows(&mut net, 0);
    assert_eq!(total(&net, |stats| stats.malformed), 0);
}
