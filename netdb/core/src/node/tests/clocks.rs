//! Tests with wall clocks that are wrong by months and are then corrected.

use super::*;

const MONTHS_US: i64 = 300 * 24 * 3_600_000_000;
const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3600);

fn set_clocks(net: &mut Net, skew: i64) {
    net.hosts.iter_mut().for_each(|host| host.skew = skew);
    net.run(MINUTE * 2);
}

fn expiry(net: &Net, host: usize) -> Wall {
    net.node(host).token().unwrap().expires.unwrap()
}

fn epoch(net: &Net) -> u64 {
    net.node(0).env.gossip.keyring().highest_epoch()
}

#[test]
fn a_join_token_created_while_the_clock_was_ahead_still_expires_after_its_lifetime() {
    for hosts in [1, 3] {
        let mut net = Net::new(hosts);
        set_clocks(&mut net, MONTHS_US);
        let (token, _) = net.call(0, |node, now| node.rotate_token(now, Some(HOUR)));
        set_clocks(&mut net, 0);
        let (now, end) = (net.now().wall, expiry(&net, 0));
        let last = net.node(hosts - 1);
        assert!(matches!(last.token_answer(token.id, now), TokenAnswer::Psk(_)));
        assert!(matches!(last.token_answer(token.id, now + HOUR), TokenAnswer::Expired));
        net.start(0);
        net.run(MINUTE);
        assert_eq!(expiry(&net, 0), end, "a restart doesn't prolong it");
        let (later, _) = net.call(0, |node, now| node.rotate_token(now, Some(HOUR * 24 * 365)));
        net.run(MINUTE);
        assert_eq!(Some(expiry(&net, hosts - 1)), later.expires);
    }
}

#[test]
fn a_key_created_with_a_future_clock_is_rotated_once_after_the_clock_is_corrected() {
    let mut net = Net::new(3);
    set_clocks(&mut net, MONTHS_US);
    net.run(MINUTE * 2);
    let before = epoch(&net);
    set_clocks(&mut net, 0);
    net.run(MINUTE * 4);
    assert_eq!(epoch(&net), before + 1);
}

#[test]
fn a_host_booting_with_its_clock_behind_changes_neither_token_expiry_nor_cluster_key() {
    for hosts in [2, 3] {
        let mut net = Net::new(hosts);
        net.run(MINUTE);
        let before = (epoch(&net), expiry(&net, 0));
        net.hosts[1].skew = -MONTHS_US;
        net.start(1);
        net.run(MINUTE * 2);
        assert_eq!((epoch(&net), expiry(&net, 0)), before);
    }
}

#[test]
fn the_clock_offset_ignores_failed_peers() {
    let mut net = Net::new(2);
    net.hosts[1].skew = -MONTHS_US;
    net.until(MINUTE, |net| net.node(0).info().clock_offset < -MONTHS_US / 3);
    net.hosts[1].node = None;
    net.until(MINUTE, |net| net.node(0).info().clock_offset == 0);
}

#[test]
fn a_recreated_row_wins_over_a_deleted_version_with_a_future_timestamp() {
    let mut net = Net::with(2, |config| config.tombstone_life = Duration::from_secs(4));
    net.attach_all();
    set_clocks(&mut net, MONTHS_US);
    net.write(0, Lifetime::Cluster, "k", Operation::Create, b"old").unwrap();
    set_clocks(&mut net, 0);
    net.hosts[1].node = None;
    net.write(0, Lifetime::Cluster, "k", Operation::Delete, b"").unwrap();
    net.run(MINUTE);
    net.start(0);
    net.run(MINUTE);
    net.write(0, Lifetime::Cluster, "k", Operation::Create, b"new").unwrap();
    net.start(1);
    net.run(MINUTE);
    for host in 0..2 {
        assert_eq!(net.values(host), [(b"k".to_vec(), b"new".to_vec())]);
    }
}

#[test]
fn booting_with_a_future_clock_keeps_tombstones_that_peers_still_have() {
    let mut net = Net::new(3);
    net.attach_all();
    for (skew, operation) in [(MONTHS_US, Operation::Create), (2 * MONTHS_US, Operation::Delete)] {
        net.hosts[0].skew = skew;
        net.start(0);
        net.write(0, Lifetime::Cluster, "k", operation, b"old").unwrap();
        net.run(MINUTE);
    }
    net.hosts[0].skew = 3 * MONTHS_US;
    net.start(0);
    net.run(MINUTE);
    net.write(0, Lifetime::Cluster, "k", Operation::Create, b"new").unwrap();
    net.run(MINUTE);
    assert!((0..3).all(|host| net.values(host).len() == 1));
}
