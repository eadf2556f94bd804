//! Tests a cluster with two sites. Each host has a public address, and the hosts within a site also share a private
//! network. Both sites use the same private addresses.

use std::path::Path;

use netdb_tests::skips;
use netnode_kernel::has_ipsec;
use netnode_plan::records::Family;

use crate::{
    daemon::{Daemon, addresses, members_with, until, use_clear_text},
    ipsec,
    lab::{Lab, by_hand},
    ping::answers,
};

/// The address that `from` uses to reach the named host.
fn route(from: &Daemon, name: &str) -> Option<String> {
    let members = from.ask(from.client.members()).unwrap();
    members.into_iter().find(|member| member.name.as_deref() == Some(name)).unwrap().route
}

/// Starts two hosts that share a private network. If the lab has a third host, it is at another site and has the same
/// private address as the first host.
fn sites(lab: &Lab) -> Vec<Daemon> {
    let variables = [
        ("192.0.2.1:7117", "10.7.0.1"),
        ("192.0.2.2:7117", "10.7.0.2"),
        ("192.0.2.3:7117", "10.7.0.1"),
    ];
    let variables = variables.map(|(public, private)| {
        [
            ("NETNODE_LISTEN", "0.0.0.0:7117"),
            ("NETNODE_ADVERTISE", public),
            ("NETNODE_ADVERTISE_FURTHER", private),
        ]
    });
    use_clear_text();
    let daemons = members_with(lab, &variables[..lab.hosts.len()]);
    let hosts: Vec<&Path> = lab.hosts.iter().map(|host| &*host.namespace).collect();
    let peer = format!("ip link add eth1 type veth peer name eth1 netns {}", daemons[1].pid());
    by_hand(hosts[0], &peer);
    if let Some(far) = hosts.get(2) {
        by_hand(far, "ip link add eth1 type bridge");
    }
    for (host, address) in hosts.into_iter().zip(["10.7.0.1", "10.7.0.2", "10.7.0.1"]) {
        by_hand(host, &format!("ip address add {address}/24 dev eth1"));
        by_hand(host, "ip link set eth1 up");
        // Enable strict reverse path filtering.
        by_hand(host, "sysctl -qw net.ipv4.conf.all.rp_filter=1");
    }
    daemons
}

#[test]
fn hosts_use_their_private_network_where_it_connects_them() {
    let test = "hosts_use_their_private_network_where_it_connects_them";
    let Some(lab) = Lab::new(test, 3) else { return };
    takes_the_private_network(&lab, false);
}

#[test]
fn encrypted_overlays_use_the_private_network() {
    let test = "encrypted_overlays_use_the_private_network";
    let Some(lab) = Lab::new(test, 2) else { return };
    if !has_ipsec(Family::V4).unwrap() {
        return skips::left_to_vm(test, "this kernel has no IPsec");
    }
    takes_the_private_network(&lab, true);
}

fn takes_the_private_network(lab: &Lab, encrypted: bool) {
    let daemons = sites(lab);
    let near = |from: usize, name, at: Option<&str>| {
        until(&format!("n{from} reaches {name} at {at:?}"), || {
            route(&daemons[from], name).as_deref() == at
        });
    };
    near(0, "n1", Some("10.7.0.2:7117"));
    near(1, "n0", Some("10.7.0.1:7117"));
    ipsec::create(&daemons, "web", encrypted);
    let mut boxes = Vec::new();
    for (daemon, name) in daemons.iter().zip(["a", "b", "c"]) {
        let at = lab.namespace(name);
        boxes.push((daemon.attach_slowly("web", name, &at), at));
    }
    let reach_each_other = || {
        let all = boxes.iter().flat_map(|(_, from)| boxes.iter().map(move |(to, _)| (from, to)));
        all.into_iter().all(|(from, to)| answers(from, addresses(to)[0], 56))
    };
    until("all reach each other", reach_each_other);
    let leads = |from: usize, to: &str| {
        let entries = by_hand(&daemons[from].namespaces()[0], "bridge fdb show dev vxlan0");
        entries.contains(&format!("dst {to} "))
    };
    assert!(leads(0, "10.7.0.2") && !leads(0, "192.0.2.2") && leads(1, "10.7.0.1"));
    if daemons.len() > 2 {
        assert!(leads(0, "192.0.2.3") && leads(2, "192.0.2.1"));
        for (from, name) in [(0, "n2"), (1, "n2"), (2, "n0"), (2, "n1")] {
            assert_eq!(route(&daemons[from], name), None);
        }
    }

    // Without the private network, the hosts fall back to their public addresses.
    by_hand(&lab.hosts[0].namespace, "ip link set eth1 down");
    near(0, "n1", None);
    near(1, "n0", None);
    until("all reach each other again", reach_each_other);
}
