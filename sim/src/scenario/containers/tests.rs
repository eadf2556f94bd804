//! Tests that the connectivity invariants detect a misconfigured kernel.

use netdb_gossip_core::identity::NodeId;
use netnode_plan::host::{firewall::SeenFirewall, links::Netns as Namespace};

use super::{
    Hosts,
    daemon::{Contact, Daemon, How},
    laws::{self, broken},
};

const RED: u8 = 0;
const BLUE: u8 = 1;
const PLAIN: How = How { service: None, gw_priority: 0 };

/// One host with a container on each of two networks. The host itself is attached to one of the networks.
fn hosts() -> Hosts {
    let mut hosts = Hosts::new(&[NodeId([1; 16])], super::Events::default());
    let daemon = &mut hosts.daemons[0];
    for (place, network) in [(1, RED), (2, BLUE), (0, BLUE)] {
        daemon.join(network, place, &hosts.workloads[usize::from(place)].sandbox, PLAIN);
    }
    daemon.reconcile(Contact::Full).unwrap();
    hosts
}

#[test]
fn the_checker_detects_a_container_without_a_default_route() {
    let mut hosts = hosts();
    hosts.daemons[0].leave(BLUE, 0);
    hosts.daemons[0].reconcile(Contact::Full).unwrap();
    assert_eq!(broken(&hosts), None);
    let sandbox = Namespace::Sandbox("c1".into());
    for link in hosts.daemons[0].kernel.seen.get_mut(&sandbox).unwrap().values_mut() {
        link.routes.clear();
    }
    let what = broken(&hosts).unwrap();
    assert!(what.contains("has 0 default routes, not 1"), "{}: {what}", laws::NAME);
}

#[test]
fn the_checker_detects_missing_network_isolation() {
    let mut hosts = hosts();
    hosts.daemons[0].kernel.firewalls.insert(Namespace::Host, SeenFirewall::default());
    let what = broken(&hosts).unwrap();
    assert!(what.contains("is not on that network"), "{what}");
}

#[test]
fn connectivity_invariants_hold_after_a_daemon_restart_during_network_changes() {
    let mut hosts = hosts();
    let daemon = &mut hosts.daemons[0];
    daemon.leave(BLUE, 0);
    daemon.join(BLUE, 1, "c1", PLAIN);
    daemon.leave(RED, 1);
    daemon.restart();
    daemon.reconcile(Contact::Full).unwrap();
    assert_eq!(broken(&hosts), None);
}

#[test]
fn attaching_the_host_to_a_network_keeps_the_network_isolated() {
    assert_eq!(broken(&hosts()), None);
}

#[test]
fn the_checker_detects_unenforced_policies() {
    let none = || Some("none".to_owned());
    for (allow, egress, symptom) in [(none(), None, "not Lost"), (None, none(), "bypasses")] {
        let mut hosts = hosts();
        let daemon = &mut hosts.daemons[0];
        daemon.join(RED, 2, "c2", PLAIN);
        daemon.reconcile(Contact::Full).unwrap();
        let policy = &mut daemon.locals.get_mut(&Daemon::endpoint(RED, 1)).unwrap().policy;
        (policy.allow, policy.egress) = (allow, egress);
        let what = broken(&hosts).unwrap();
        assert!(what.contains(symptom), "{what}");
        hosts.daemons[0].reconcile(Contact::Full).unwrap();
        assert_eq!(broken(&hosts), None);
    }
}
