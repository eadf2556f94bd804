//! Hosts that change: new addresses, copied disks, reinstalled machines.

use super::{net::*, *};

const SECOND: Duration = Duration::from_secs(1);

fn at(last: u8) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, last], 7946))
}

/// The address that node `by` knows for node `id`, or `None` unless node `by` considers that node alive.
fn seen(net: &Net, by: usize, id: NodeId) -> Option<SocketAddr> {
    let known = net.node(by).members.presences().get(id)?;
    (known.state() == MemberState::Alive).then_some(known.member.addr)
}

fn move_to(net: &mut Net, index: usize, addr: SocketAddr) {
    net.hosts[index].addr = addr;
    net.call(index, |node, now| node.change_address(now, addr));
}

#[test]
fn an_address_change_propagates_immediately_and_peers_persist_it() {
    let mut net = Net::new(4);
    net.run(3 * SECOND);
    net.hosts.iter_mut().for_each(|host| host.events.clear());
    move_to(&mut net, 1, at(101));
    let (id, others) = (net.id(1), [0, 2, 3]);
    net.until(SECOND / 2, |net| others.iter().all(|by| seen(net, *by, id) == Some(at(101))));
    net.run(3 * SECOND);
    let told = [NodeEvent::Member { node: id, state: MemberState::Alive }];
    assert!(net.hosts.iter().all(|host| host.events == told), "nobody failed meanwhile");
    // The node's replicated record, which is sent to joining nodes, has the new address too.
    let record = net.node(0).members.presences().record(id).unwrap();
    assert_eq!(record.member.addr, at(101));
    let disk: Vec<_> = net.hosts[0].disk.clone().into_iter().collect();
    assert!(stored_peers(&disk).contains(&at(101)));
}

#[test]
fn an_isolated_node_reconnects_as_soon_as_it_has_a_new_address() {
    let mut net = Net::new(4);
    let cut = [(1, 0), (1, 2), (1, 3)];
    net.cut.extend(cut.iter().flat_map(|(a, b)| [(*a, *b), (*b, *a)]));
    net.run(120 * SECOND);
    assert!(net.node(1).is_isolated());
    net.cut.clear();
    move_to(&mut net, 1, at(101));
    let id = net.id(1);
    net.until(3 * SECOND, |net| (0..4).all(|by| by == 1 || seen(net, by, id) == Some(at(101))));
}

#[test]
fn members_that_all_have_new_addresses_find_each_other() {
    let mut net = Net::new(4);
    net.attach_all();
    (0..4).for_each(|index| net.hosts[index].addr = at(100 + u8::try_from(index).unwrap()));
    for index in 0..4 {
        let addr = net.hosts[index].addr;
        net.call(index, |node, now| node.change_address(now, addr));
    }
    net.run(20 * SECOND);
    assert!((0..4).all(|index| net.node(index).is_isolated()));
    // All nodes are isolated. One node searches for its peers with a broadcast, which reaches all of them.
    net.call(2, |node, now| node.search(now, EVERYBODY));
    net.until(10 * SECOND, |net| {
        (0..4).all(|by| (0..4).all(|of| seen(net, by, net.id(of)) == Some(net.hosts[of].addr)))
    });
    net.write(0, Lifetime::Owner, "k", Operation::Create, b"v").unwrap();
    net.until(5 * SECOND, |net| (0..4).all(|index| net.values(index).len() == 1));
}

/// Adds a host with a copy of the identity and disk of host `index`. Returns the index of the new host.
fn copy(net: &mut Net, index: usize) -> usize {
    let original = &net.hosts[index];
    let (identity, name, disk) =
        (original.identity.clone(), original.name.clone(), original.disk.clone());
    net.hosts.push(Host::new(identity, at(200), name, disk));
    net.hosts.len() - 1
}

fn duplicate(net: &Net, index: usize) -> Option<(SocketAddr, bool)> {
    net.node(index).duplicate()
}

#[test]
fn a_clone_of_a_running_node_isolates_itself_without_affecting_peers() {
    let mut net = Net::new(3);
    net.attach_all();
    net.run(2 * SECOND);
    let (id, copied) = (net.id(1), copy(&mut net, 1));
    net.hosts.iter_mut().for_each(|host| host.events.clear());
    net.start(copied);
    net.until(SECOND, |net| duplicate(net, copied) == Some((at(2), true)));
    net.until(SECOND, |net| duplicate(net, 1) == Some((at(200), false)));
    for _ in 0..60 {
        net.run(SECOND);
        assert!([0, 2].iter().all(|by| seen(&net, *by, id) == Some(at(2))));
    }
    assert!(net.node(copied).is_isolated());
    assert!(net.hosts[0].events.is_empty() && net.hosts[2].events.is_empty());
    let [NodeEvent::Conflict { claimed, nodes }] = &net.hosts[1].events[..] else { panic!() };
    assert_eq!((claimed.as_str(), *nodes), ("10.0.0.200:7946", [id, id]));
    // The cloned node stays isolated when the original node restarts or stops permanently.
    net.hosts[1].node = None;
    net.run(30 * SECOND);
    assert_eq!(seen(&net, 0, id), None);
    net.start(1);
    net.until(5 * SECOND, |net| seen(net, 0, id) == Some(at(2)));
    net.hosts[1].node = None;
    net.run(30 * SECOND);
    // After its own restart, the cloned node takes over the stopped original's identity, as when a disk is moved to
    // another machine.
    net.hosts[copied].node = None;
    net.start(copied);
    net.until(5 * SECOND, |net| seen(net, 0, id) == Some(at(200)));
}

#[test]
fn a_held_clone_is_unnoticed_until_its_hold_ends() {
    let mut net = Net::new(3);
    net.attach_all();
    let (id, copied) = (net.id(1), copy(&mut net, 1));
    net.hosts[1].node = None;
    let mut node = net.boot(copied);
    node.hold();
    net.hosts[copied].node = Some(node);
    net.drain(copied);
    net.run(30 * SECOND);
    assert_eq!(seen(&net, 0, id), None);
    net.start(1);
    net.run(30 * SECOND);
    assert_eq!((seen(&net, 0, id), duplicate(&net, 1)), (Some(at(2)), None));
    // The original has run with a later generation than the clone.
    net.hosts[1].node = None;
    net.run(30 * SECOND);
    let now = net.clocks(copied);
    net.hosts[copied].node.as_mut().unwrap().end_hold(now);
    net.drain(copied);
    net.until(2 * SECOND, |net| [0, 2].iter().all(|by| seen(net, *by, id) == Some(at(200))));
}

#[test]
fn an_original_that_starts_after_its_clone_waits_for_the_clone_to_stop() {
    let mut net = Net::new(3);
    net.attach_all();
    let (id, copied) = (net.id(1), copy(&mut net, 1));
    net.hosts[1].node = None;
    net.run(10 * SECOND);
    net.start(copied);
    net.until(5 * SECOND, |net| seen(net, 0, id) == Some(at(200)));
    net.run(10 * SECOND);
    net.start(1);
    net.until(10 * SECOND, |net| duplicate(net, 1) == Some((at(200), true)));
    net.run(10 * SECOND);
    for _ in 0..30 {
        net.run(SECOND);
        assert!([0, 2].iter().all(|by| seen(&net, *by, id) == Some(at(200))));
    }
    net.hosts[copied].node = None;
    net.until(30 * SECOND, |net| [0, 2].iter().all(|by| seen(net, *by, id) == Some(at(2))));
    net.write(1, Lifetime::Owner, "k", Operation::Create, b"v").unwrap();
    net.until(5 * SECOND, |net| net.values(0).len() == 1 && net.values(2).len() == 1);
}

#[test]
fn a_reinstalled_host_does_not_conflict_with_the_name_or_address_of_its_old_identity() {
    let mut net = Net::new(3);
    // A host is reinstalled with its old name and address.
    net.hosts[2].node = None;
    net.run(10 * SECOND);
    let addr = net.hosts[2].addr;
    net.hosts[2].addr = at(250);
    net.add(3);
    net.hosts[3].node = None;
    (net.hosts[3].addr, net.hosts[3].name) = (addr, net.hosts[2].name.clone());
    net.start(3);
    net.run(10 * SECOND);
    net.hosts[0].events.clear();
    net.hosts[0].node = None;
    net.start(0);
    net.run(60 * SECOND);
    let claims = |event: &&NodeEvent| matches!(event, NodeEvent::Conflict { .. });
    assert_eq!(net.hosts[0].events.iter().find(claims), None);
    // A conflict between live nodes is reported.
    net.hosts[1].node = None;
    net.hosts[1].name = net.hosts[3].name.clone();
    net.start(1);
    net.until(20 * SECOND, |net| net.hosts[0].events.iter().any(|event| claims(&event)));
}

#[test]
fn a_reinstalled_host_looks_up_its_former_node_id_by_name() {
    let mut net = Net::new(3);
    let (old, now) = (net.id(2), net.now());
    net.hosts[2].node = None;
    net.run(10 * SECOND);
    let identity = Identity::generate(&mut ChaCha8Rng::seed_from_u64(7));
    let public = identity.public();
    let ask = |net: &mut Net, old: &str| {
        let request = Node::predecessor_request(old);
        let answer = net.call(0, |node, now| node.admit(now, &public, &request)).unwrap();
        Node::predecessor_answer(&answer).unwrap()
    };
    assert_eq!(ask(&mut net, "n2"), Ok(old));
    assert!(!net.node(0).is_admitted(&public), "it only asked");
    let nobody = ask(&mut net, "nosuch").unwrap_err().to_string();
    assert_eq!(
        nobody,
        "no host named nosuch is down; the cluster's hosts are n0 (up), n1 (up), n2"
    );
    let up = ask(&mut net, "n1").unwrap_err().to_string();
    assert!(up.starts_with("no host named n1 is down;"), "{up}");
    // An interrupted join has admitted the joining node under the same name. The lookup must still return the old host.
    let request = Node::join_request(&name("n2"), at(77), now.wall);
    net.call(0, |node, now| node.admit(now, &public, &request)).unwrap();
    assert_eq!(ask(&mut net, "n2"), Ok(old));
}

/// A node that is restored from a backup increases its generation by a random amount. Either restore may therefore get
/// the higher generation, so test both orders.
#[test]
fn a_node_restored_twice_from_one_backup_loses_no_writes_even_if_its_clock_is_behind() {
    let cases = ORIGINS.map(|origin| [(origin, [1, 2]), (origin, [2, 1])]);
    for (origin, seeds) in cases.concat() {
        let mut net = Net::of(origin, 3, |_| {});
        net.attach_all();
        net.run(2 * SECOND);
        let backup = net.hosts[1].disk.clone();
        net.hosts[1].skew = -3_600_000_000;
        for seed in seeds {
            net.seed = seed * 100;
            net.hosts[1].disk = backup.clone();
            net.cut.extend([(1, 0), (0, 1), (1, 2), (2, 1)]);
            net.start(1);
            net.run(3 * SECOND);
            for row in 0..4 {
                let key = alloc::format!("{seed}-{row}");
                net.write(1, Lifetime::Cluster, &key, Operation::Create, b"v").unwrap();
            }
            net.cut.clear();
            net.run(40 * SECOND);
        }
        let rows = [0, 1, 2].map(|index| net.values(index).len());
        assert_eq!(rows, [8; 3], "{origin:?}, seeds {seeds:?}");
        assert!(net.agree());
    }
}
