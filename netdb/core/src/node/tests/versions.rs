//! Old and new releases side by side, and the move to a higher version of the protocol.

use alloc::vec;

use netdb_gossip_core::packet::{ClusterTag, Draft, LAST_VERSION, OLDEST_VERSION};

use super::*;
use crate::node::{UPGRADE_SETTLE, VersionsInfo};

const MINUTE: Duration = Duration::from_secs(60);

/// A cluster whose hosts all support [`NEXT_VERSION`], and that has not switched yet.
fn upgradable(count: usize) -> Net {
    let mut net = Net::new(count);
    net.install_next_release();
    net
}

fn versions(net: &Net, index: usize) -> VersionsInfo {
    net.node(index).versions(net.now())
}

fn agreed(net: &Net) -> Vec<u8> {
    let running = net.hosts.iter().filter_map(|host| host.node.as_ref());
    running.map(|node| node.versions(net.now()).agreed).collect()
}

/// Simulates installing a release that supports protocol versions up to `speaks` on host `index`.
fn reinstall(net: &mut Net, index: usize, speaks: u8) {
    net.hosts[index].node = None;
    net.hosts[index].speaks = speaks;
    net.start(index);
    net.run(MINUTE / 6);
}

fn all_alive(net: &Net) -> bool {
    let alive = |index| {
        let members = net.node(index).members();
        members.len() == net.hosts.len() && members.iter().all(|m| m.state == MemberState::Alive)
    };
    (0..net.hosts.len()).all(alive)
}

#[test]
fn the_cluster_adopts_a_version_after_all_nodes_support_it_for_a_while() {
    let mut net = upgradable(3);
    reinstall(&mut net, 2, LAST_VERSION);
    net.run(UPGRADE_SETTLE * 2);
    assert_eq!(agreed(&net), [LAST_VERSION; 3]);
    let behind = vec![(net.id(2), LAST_VERSION)];
    assert_eq!((versions(&net, 0).behind, versions(&net, 0).moves_in), (behind, None));
    assert!(all_alive(&net));

    reinstall(&mut net, 2, NEXT_VERSION);
    net.run(MINUTE * 9);
    assert_eq!(agreed(&net), [LAST_VERSION; 3]);
    assert!(versions(&net, 0).moves_in.is_some_and(|left| left <= MINUTE * 3));
    net.run(MINUTE * 3);
    assert_eq!(agreed(&net), [NEXT_VERSION; 3]);
    assert_eq!(versions(&net, 0).behind, []);
    net.attach_all();
    net.write(0, Lifetime::Cluster, "k", Operation::Create, b"v").unwrap();
    net.until(MINUTE, |net| net.values(2).len() == 1);

    // The agreed version must survive a restart of all nodes, and a joiner must learn it.
    for host in &mut net.hosts[..3] {
        host.node = None;
    }
    net.start(1);
    net.run(MINUTE / 60);
    assert_eq!(versions(&net, 1).agreed, NEXT_VERSION);
    net.start(0);
    net.start(2);
    net.add(3);
    reinstall(&mut net, 3, NEXT_VERSION);
    net.run(MINUTE);
    assert_eq!(agreed(&net), [NEXT_VERSION; 4]);
    assert!(all_alive(&net));
}

#[test]
fn a_protocol_upgrade_does_not_wait_for_a_node_marked_as_lost() {
    let mut net = upgradable(3);
    reinstall(&mut net, 2, LAST_VERSION);
    net.hosts[2].node = None;
    let lost = net.id(2);
    for index in 0..2 {
        net.call(index, |node, _| node.set_lost([lost].into()));
    }
    net.run(UPGRADE_SETTLE * 2);
    assert_eq!(agreed(&net), [NEXT_VERSION; 2]);
}

/// Stops a host, and restarts the others, so that nobody has its `Owner` rows.
fn forget(net: &mut Net, absent: usize) {
    let count = net.hosts.len();
    (0..count).for_each(|index| net.hosts[index].node = None);
    (0..count).filter(|index| *index != absent).for_each(|index| net.start(index));
}

#[test]
fn a_protocol_upgrade_waits_for_an_absent_node_with_an_old_release_until_it_is_finished_by_hand() {
    let mut net = upgradable(3);
    // The node has been downgraded, so its stored row is outdated.
    reinstall(&mut net, 2, LAST_VERSION);
    net.run(MINUTE * 2);
    forget(&mut net, 2);
    net.run(UPGRADE_SETTLE * 3);
    assert_eq!(agreed(&net), [LAST_VERSION; 2]);
    assert_eq!(versions(&net, 0).behind, [(net.id(2), OLDEST_VERSION)]);
    assert_eq!(net.call(0, Node::finish_upgrade), Ok(NEXT_VERSION));
}

#[test]
fn a_protocol_upgrade_does_not_wait_for_an_absent_node_that_was_upgraded() {
    let mut net = upgradable(3);
    net.run(MINUTE);
    forget(&mut net, 2);
    net.run(UPGRADE_SETTLE * 2);
    assert_eq!(agreed(&net), [NEXT_VERSION; 2]);
}

#[test]
fn a_host_that_missed_the_upgrade_is_excluded_until_it_is_upgraded() {
    let mut net = upgradable(4);
    reinstall(&mut net, 3, LAST_VERSION);
    let behind = UpgradeError::Behind(vec![net.id(3)]);
    assert_eq!(net.call(0, Node::finish_upgrade), Err(behind));
    net.hosts[3].node = None;
    net.until(MINUTE, |net| !net.node(0).peers(&name(CLUSTER_NETWORK)).contains(&net.id(3)));
    assert_eq!(net.call(0, Node::finish_upgrade), Ok(NEXT_VERSION));
    net.run(MINUTE);
    assert_eq!(agreed(&net), [NEXT_VERSION; 3]);
    assert_eq!(net.call(1, Node::finish_upgrade), Err(UpgradeError::Finished(NEXT_VERSION)));

    net.start(3);
    net.run(MINUTE);
    let state = |net: &Net, index: usize, of: usize| {
        let members = net.node(index).members().into_iter();
        members.filter(|m| m.member.id == net.id(of)).map(|m| m.state).next().unwrap()
    };
    assert_eq!(state(&net, 0, 3), MemberState::Failed);
    assert_eq!(versions(&net, 0).behind, [(net.id(3), LAST_VERSION)]);
    assert_eq!(versions(&net, 3).agreed, NEXT_VERSION, "it was told on a stream");
    reinstall(&mut net, 3, NEXT_VERSION);
    net.until(MINUTE, all_alive);
}

#[test]
fn a_host_downgraded_after_the_protocol_upgrade_is_excluded() {
    let mut net = upgradable(3);
    net.run(MINUTE);
    net.call(0, Node::finish_upgrade).unwrap();
    net.run(MINUTE);
    reinstall(&mut net, 2, LAST_VERSION);
    net.until(MINUTE * 2, |net| versions(net, 0).behind == [(net.id(2), LAST_VERSION)]);
    reinstall(&mut net, 2, NEXT_VERSION);
    net.until(MINUTE, all_alive);
    assert_eq!(versions(&net, 0).behind, []);
}

#[test]
fn a_node_that_starts_isolated_does_not_report_its_peers_as_running_old_releases() {
    let mut net = upgradable(3);
    net.run(MINUTE);
    net.call(0, Node::finish_upgrade).unwrap();
    net.run(MINUTE);
    net.cut = [(0, 2), (1, 2), (2, 0), (2, 1)].into();
    reinstall(&mut net, 2, NEXT_VERSION);
    assert_eq!((versions(&net, 2).agreed, versions(&net, 2).behind), (NEXT_VERSION, vec![]));
}

#[test]
fn a_node_absent_during_an_upgrade_adopts_the_new_version() {
    for restarts in [false, true] {
        let mut net = upgradable(3);
        if restarts {
            net.hosts[2].node = None;
        } else {
            net.cut = [(0, 2), (1, 2), (2, 0), (2, 1)].into();
        }
        net.run(MINUTE);
        net.call(0, Node::finish_upgrade).unwrap();
        // Wait until the grace period for packets of the old protocol version has ended.
        net.run(MINUTE);
        net.cut.clear();
        if restarts {
            net.start(2);
        }
        net.until(MINUTE * 2, |net| all_alive(net) && agreed(net) == [NEXT_VERSION; 3]);
    }
}

#[test]
fn a_member_cannot_lower_the_agreed_protocol_version() {
    let mut net = upgradable(3);
    net.call(0, Node::finish_upgrade).unwrap();
    net.run(MINUTE);
    for version in [None, Some(1), Some(LAST_VERSION)] {
        let lower = version.map(|version| records::encode(&records::ProtocolRecord { version }));
        net.call(1, |node, now| {
            node.write_record(now, records::PROTOCOL, records::AGREED, lower.clone());
        });
        net.run(MINUTE * 2);
        assert_eq!(agreed(&net), [NEXT_VERSION; 3]);
        net.hosts[2].node = None;
        net.start(2);
        assert_eq!(versions(&net, 2).agreed, NEXT_VERSION, "it is on disk again");
    }
}

#[test]
fn a_member_that_uses_an_unsupported_version_is_reported_with_it_until_it_is_upgraded() {
    let mut net = Net::new(2);
    net.hosts[1].node = None;
    net.start(0);
    net.run(MINUTE);
    assert_eq!(versions(&net, 0).behind, [], "a host that is down has no known release");
    let (old, from, to) = (net.id(1), net.hosts[1].addr, net.id(0));
    let key = net.node(0).gossip().keyring().primary().clone();
    for number in 0..15 {
        let draft = Draft::new(1400, old, Generation(1), number).of_version(2);
        let tag = ClusterTag::of(net.node(0).env.cluster);
        let mut packet = draft.seal(&key, tag, Some(to), &mut net::entropy(number));
        net.call(0, |node, now| node.handle_packet(now, from, &mut packet));
        net.run(MINUTE / 60);
    }
    assert_eq!(
        (versions(&net, 0).agreed, versions(&net, 0).behind),
        (LAST_VERSION, vec![(old, 2)])
    );
    net.start(1);
    net.until(MINUTE, all_alive);
    assert_eq!(versions(&net, 0).behind, []);
}
