//! Tests of what a reconciliation reads and changes, on a model of the kernel.

use std::sync::Arc;

use netnode_plan::{
    host::links::{Kind, Link, Links, Mark, SeenLink, Wanted},
    records::{Family, LinkName, Mac, NetworkId},
};

use super::{comparer::SANDBOXES_PER_SCAN, *};
use crate::fake_kernel::Fake;

const NETWORK: NetworkId = NetworkId([1; 16]);

fn wanted(macs: &[u8]) -> Desired {
    let kind = Kind::Vxlan { vni: 7, port: 4789, local: [192, 0, 2, 1].into(), low_ports: false };
    let mut link = Link::new(Mark::network(NETWORK), kind, 1450);
    for last in macs {
        link.fdb_remote.insert(Mac([2, 0, 0, 0, 0, *last]), [192, 0, 2, 2].into());
    }
    let links = Links::from([(LinkName::new("vxlan0").unwrap(), link)]);
    Wanted::from([(Netns::Network(NETWORK), links)]).into()
}

#[test]
fn fdb_changes_are_applied_without_rereading_the_kernel() {
    let (mut kernel, mut comparer) = (Fake::default(), Comparer::default());
    assert!(comparer.compare(&mut kernel, &wanted(&[1]).into()).unwrap().steps > 1);
    for (macs, steps) in [(&[1, 2, 3][..], 2), (&[3], 2), (&[3], 0)] {
        let looks = kernel.looks;
        let report = comparer.follow(&mut kernel, &wanted(macs).into()).unwrap();
        assert_eq!((report.steps, report.is_settled()), (steps, true));
        assert_eq!(kernel.looks, looks);
        assert_eq!(reconcile(&mut kernel, &wanted(macs)).unwrap().steps, 0);
    }
}

#[test]
fn encrypted_tunnel_is_not_created_if_its_firewall_rules_fail() {
    let mut wanted = wanted(&[]);
    wanted.add_host_firewall(firewall::HostFirewall {
        sealed: [4789].into(),
        ..firewall::HostFirewall::default()
    });
    let sealed = &wanted.firewalls[&Netns::Host];
    let mut kernel = Fake::default();
    kernel.firewall(&Netns::Host).unwrap();
    let edits = firewall::edits(sealed, &firewall::SeenFirewall::default(), &BTreeMap::new());
    let rules = |generation| Action::Filter { at: Netns::Host, generation, edits: edits.clone() };
    let link = wanted.links[&Netns::Network(NETWORK)].values().next().unwrap().clone();
    let name = LinkName::new("vxlan0").unwrap();
    let tunnel = Action::AddLink { at: Netns::Host, name, link: Box::new(link) };
    // Another program has changed the ruleset since it was read.
    let failures = act(&mut kernel, &[rules(7), tunnel.clone()], &wanted);
    assert_eq!((failures.len(), kernel.model.seen[&Netns::Host].len()), (2, 0));
    let failures = act(&mut kernel, &[rules(0), tunnel], &wanted);
    assert_eq!((failures.len(), kernel.model.seen[&Netns::Host].len()), (0, 1));
}

#[test]
fn policy_routing_rules_are_installed_and_leftovers_are_removed_after_a_restart() {
    let (mut kernel, mut comparer) = (Fake::default(), Comparer::default());
    let name = LinkName::new("mesh0").unwrap();
    let link = Link::new(Mark::network(NETWORK), Kind::Bridge, 1450);
    let links = Links::from([(name.clone(), link)]);
    let mut wanted: Desired = Wanted::from([(Netns::Host, links)]).into();
    comparer.compare(&mut kernel, &wanted.clone().into()).unwrap();
    wanted.policy =
        Some(policy::Policy { link: name, families: [Family::V4].into(), nodes: [].into() });
    let report = comparer.follow(&mut kernel, &wanted.clone().into()).unwrap();
    assert_eq!((report.steps, report.is_settled()), (4, true));
    assert_eq!(kernel.model.policy.rules.len(), 3);
    // A new process removes the stale rules of its predecessor.
    let mut restarted = Comparer::default();
    wanted.policy = None;
    assert_eq!(restarted.compare(&mut kernel, &wanted.clone().into()).unwrap().steps, 4);
    assert_eq!(kernel.model.policy, policy::Seen::default());
}

/// The desired state of the network, plus a veth pair to a sandbox.
fn with_sandbox(macs: &[u8], path: &str) -> Desired {
    let mut more = wanted(macs);
    let (at, name) = (Netns::Sandbox(path.into()), LinkName::new("eth0").unwrap());
    let kind = Kind::Veth { peer_at: at.clone(), peer: name.clone() };
    let port = Link::new(Mark::network(NETWORK), kind, 1450);
    more.add_link(Netns::Network(NETWORK), LinkName::new("p1").unwrap(), port);
    let end = Link::new(Mark::network(NETWORK), Kind::VethEnd, 1450);
    more.add_link(at, name, end);
    more
}

#[test]
fn sandbox_change_is_applied_without_a_full_scan() {
    let (mut kernel, mut comparer) = (Fake::default(), Comparer::default());
    comparer.follow(&mut kernel, &wanted(&[1]).into()).unwrap();
    let looks = kernel.looks;
    let more = with_sandbox(&[1], "/run/1");
    // A missing sandbox is reported every time.
    for _ in 0..2 {
        let report = comparer.follow(&mut kernel, &more.clone().into()).unwrap();
        assert_eq!(report.obstacles, [Obstacle::SandboxGone("/run/1".into())]);
    }
    // The runtime may restore or replace the sandbox without a notification.
    for _ in 0..2 {
        let lo = LinkName::new("lo").unwrap();
        kernel
            .model
            .seen
            .insert(Netns::Sandbox("/run/1".into()), [(lo, SeenLink::default())].into());
        let report = comparer.follow(&mut kernel, &more.clone().into()).unwrap();
        assert!(report.steps > 0 && report.is_settled() && report.obstacles.is_empty());
        assert_eq!(kernel.looks, looks);
        assert_eq!(reconcile(&mut kernel, &more).unwrap().steps, 0);
        kernel.looks = looks;
        comparer.follow(&mut kernel, &wanted(&[1]).into()).unwrap();
    }
    assert_eq!(kernel.looks, looks);
}

#[test]
fn periodic_scan_checks_sandboxes_in_rotating_batches() {
    let (mut kernel, mut comparer) = (Fake::default(), Comparer::default());
    let path = |n| format!("/run/{n:03}");
    let mut all = wanted(&[]);
    for n in 0..2 * SANDBOXES_PER_SCAN + 3 {
        let lo = [(LinkName::new("lo").unwrap(), SeenLink::default())].into();
        kernel.model.seen.insert(Netns::Sandbox(path(n)), lo);
        let more = with_sandbox(&[], &path(n)).links;
        all.links.insert_all(&more.filtered(|at, _| matches!(at, Netns::Sandbox(_))));
        let end = LinkName::new(&format!("p{n}")).unwrap();
        let (at, peer) = (Netns::Sandbox(path(n)), LinkName::new("eth0").unwrap());
        let port = Link::new(Mark::network(NETWORK), Kind::Veth { peer_at: at, peer }, 1450);
        all.links.get_mut(&Netns::Network(NETWORK)).unwrap().insert(end, port);
    }
    let all = Arc::new(all);
    assert!(comparer.compare(&mut kernel, &all).unwrap().is_settled());
    assert_eq!(Comparer::turns(&all), 3);
    for broken in [0, SANDBOXES_PER_SCAN, 2 * SANDBOXES_PER_SCAN + 2, 1] {
        let link = LinkName::new("eth0").unwrap();
        let there = Netns::Sandbox(path(broken));
        kernel.model.seen.get_mut(&there).unwrap().get_mut(&link).unwrap().mtu = 9;
        let steps = (0..3).map(|_| comparer.patrol(&mut kernel, &all).unwrap().steps);
        assert_eq!(steps.sum::<usize>(), 1, "{broken}");
        assert_eq!(reconcile(&mut kernel, &all).unwrap().steps, 0);
    }
}

#[test]
fn replacing_a_vlan_link_makes_the_reconciler_reread_all_kernel_state() {
    let vlan = |id| {
        let kind = Kind::Vlan { parent: LinkName::new("eth0").unwrap(), id };
        let links = [(LinkName::new("v").unwrap(), Link::new(Mark::network(NETWORK), kind, 1500))];
        Desired::from(Wanted::from([(Netns::Host, links.into())]))
    };
    let (mut kernel, mut comparer) = (Fake::default(), Comparer::default());
    comparer.follow(&mut kernel, &vlan(41).into()).unwrap();
    let looks = kernel.looks;
    comparer.follow(&mut kernel, &vlan(42).into()).unwrap();
    assert!(kernel.looks > looks);
}

#[test]
fn a_failed_kernel_change_makes_the_reconciler_reread_the_shared_namespaces() {
    let (mut kernel, mut comparer) = (Fake::default(), Comparer::default());
    comparer.follow(&mut kernel, &wanted(&[1]).into()).unwrap();
    let looks = kernel.looks;
    // Another program has taken the link's name, so creating the link fails.
    let name = LinkName::new("p1").unwrap();
    let links = kernel.model.seen.get_mut(&Netns::Network(NETWORK)).unwrap();
    links.insert(name, SeenLink::default());
    let lo = LinkName::new("lo").unwrap();
    kernel.model.seen.insert(Netns::Sandbox("/run/1".into()), [(lo, SeenLink::default())].into());
    let report = comparer.follow(&mut kernel, &with_sandbox(&[1], "/run/1").into()).unwrap();
    assert!(matches!(&report.obstacles[..], [Obstacle::Foreign { .. }]), "{report:?}");
    assert!(kernel.looks > looks);
}

/// A host with a masqueraded bridge, and `count` sandboxes that redirect DNS queries.
fn host_with_sandboxes(kernel: &mut Fake, count: u8) -> Desired {
    let mut all = wanted(&[]);
    let subnets = ["10.9.0.0/24".parse().unwrap()].into();
    let bridge = firewall::Bridge { subnets, egress: firewall::Egress::Masqueraded };
    all.add_host_firewall(firewall::HostFirewall {
        bridges: [(LinkName::new("br0").unwrap(), bridge)].into(),
        vxlan_port: Some(4789),
        ..firewall::HostFirewall::default()
    });
    for n in 0..count {
        let (path, peer) = (format!("/run/{n}"), LinkName::new("eth0").unwrap());
        let at = Netns::Sandbox(path.clone());
        let lo = [(LinkName::new("lo").unwrap(), SeenLink::default())].into();
        kernel.model.seen.entry(at.clone()).or_insert(lo);
        let mark = Mark::endpoint(NETWORK, EndpointId([n; 16]));
        all.add_link(at.clone(), peer.clone(), Link::new(mark, Kind::VethEnd, 1450));
        let port = Link::new(mark, Kind::Veth { peer_at: at, peer }, 1450);
        all.add_link(Netns::Network(NETWORK), LinkName::new(&format!("p{n}")).unwrap(), port);
        all.add_sandbox_firewall(&path, firewall::SandboxFirewall::default());
    }
    all
}

#[test]
fn a_new_sandbox_leaves_the_hosts_ruleset_to_the_periodic_scan() {
    let (mut kernel, mut comparer) = (Fake::default(), Comparer::default());
    let before = host_with_sandboxes(&mut kernel, 1).into();
    comparer.compare(&mut kernel, &before).unwrap();
    let (more, reads) = (Arc::new(host_with_sandboxes(&mut kernel, 2)), kernel.host_ruleset_reads);
    assert!(comparer.follow(&mut kernel, &more).unwrap().is_settled());
    assert_eq!(kernel.host_ruleset_reads, reads);

    kernel.model.firewalls.get_mut(&Netns::Host).unwrap().ours.clear();
    assert!(comparer.patrol(&mut kernel, &more).unwrap().steps > 0);
    assert_eq!((comparer.flushes(), reconcile(&mut kernel, &more).unwrap().steps), (1, 0));
}

#[test]
fn a_new_network_flushes_no_connections_unless_rules_were_missing() {
    let (mut kernel, mut comparer) = (Fake::default(), Comparer::default());
    let mut all = host_with_sandboxes(&mut kernel, 1);
    comparer.compare(&mut kernel, &all.clone().into()).unwrap();
    all.firewalls.host_mut().unwrap().vnis.insert(8);
    assert_eq!(comparer.follow(&mut kernel, &all.clone().into()).unwrap().steps, 1);

    kernel.model.firewalls.get_mut(&Netns::Host).unwrap().ours.clear();
    all.firewalls.host_mut().unwrap().vnis.insert(9);
    assert_eq!(comparer.follow(&mut kernel, &all.into()).unwrap().steps, 2);
}

#[test]
fn a_race_with_a_runtime_is_repaired_without_reading_the_other_sandboxes() {
    let (mut kernel, mut comparer) = (Fake::default(), Comparer::default());
    let mut all = host_with_sandboxes(&mut kernel, 20);
    comparer.compare(&mut kernel, &all.clone().into()).unwrap();
    let (first, reads) = (Netns::Sandbox("/run/0".into()), kernel.sandbox_reads);

    // The runtime has edited its own rules.
    kernel.model.firewalls.get_mut(&first).unwrap().generation += 1;
    let sandbox = all.firewalls.get_mut(&first).unwrap().sandbox_mut().unwrap();
    sandbox.away.insert([10, 0, 0, 9].into());
    assert!(comparer.follow(&mut kernel, &all.clone().into()).unwrap().is_settled());
    assert_eq!(reconcile(&mut kernel.clone(), &all).unwrap().steps, 0);

    // The runtime has removed a link that is about to change.
    let (at, name) = (Netns::Network(NETWORK), LinkName::new("p1").unwrap());
    kernel.model.apply(&Action::RemoveLink { at: at.clone(), name: name.clone() }).unwrap();
    all.link_mut(&at, &name).unwrap().mtu = 1400;
    assert!(comparer.follow(&mut kernel, &all.clone().into()).unwrap().is_settled());
    assert!(kernel.sandbox_reads < reads + 20, "{}", kernel.sandbox_reads - reads);
    assert_eq!(reconcile(&mut kernel, &all).unwrap().steps, 0);
}
