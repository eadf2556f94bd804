//! Macvlan networks on the hosts' links and on VLANs of them.

use std::{path::Path, process::Command};

use netdb_gossip_core::identity::Name;
use netdb_tests::skips;
use netnode_api::networks::CreateNetwork;
use netnode_kernel::{EGRESS, has_ipsec, has_v6, missing_features};
use netnode_plan::{
    cow_map::CowMap,
    host::{
        desired::Desired,
        links::{Attached, Interface, Netns, Wanted},
        macvlan::{Network, desired, mtu, plug},
    },
    records::{
        Driver, EndpointId, Family, Mac, MacvlanMode, NetworkId, NetworkOptions, NetworkRecord,
        Parent, Subnet,
    },
};

use crate::{
    daemon::{addresses, members, until_known},
    lab::{Lab, UNDERLAY_MTU, by_hand, inside, link, links, settle_one},
    ping::answers,
    silence::is_silent,
};

const ID: NetworkId = NetworkId([41; 16]);

pub(crate) fn record(parent: &str) -> NetworkRecord {
    let subnets = ["192.168.0.0/16", "fd41::/64"].map(|text| Subnet::of(text.parse().unwrap()));
    let parent = Some(Parent::new(parent).unwrap());
    NetworkRecord {
        name: Name::new("macnet41").unwrap(),
        driver: Driver::Macvlan,
        subnets: subnets.into(),
        options: NetworkOptions { parent, ..NetworkOptions::default() },
        created_us: 1,
    }
}

pub(crate) fn wanted(record: &NetworkRecord, there: bool, boxes: &[(u8, &Path)]) -> Wanted {
    let network = Network { id: ID, record, parent_is_there: there, parent_mtu: UNDERLAY_MTU };
    let mut wanted = if boxes.is_empty() { Desired::default() } else { desired(&network).unwrap() };
    for (n, path) in boxes {
        let (sandbox, interface) = (path.to_str().unwrap().to_owned(), link("eth0"));
        let (default_route, handed_over) = (false, false);
        let interface = Interface {
            id: EndpointId([*n; 16]),
            attached: Attached {
                netns: sandbox,
                interface,
                default_route,
                handed_over,
                beside_docker: false,
            },
            mac: Mac([2, 0, 0, 41, 0, *n]),
            addresses: vec![
                format!("192.168.41.{n}/16").parse().unwrap(),
                format!("fd41::{n}/64").parse().unwrap(),
            ],
        };
        wanted.absorb(&plug((ID, record), mtu(record, UNDERLAY_MTU), &interface));
    }
    wanted.links
}

/// Whether the kernel can create VLANs.
fn makes_vlans(lab: &Lab) -> bool {
    let attempt = "link add link eth0 name attempt type vlan id 7";
    let made = inside(&lab.hosts[0].namespace, || {
        let made = Command::new("ip").args(attempt.split(' ')).output().unwrap();
        made.status.success()
    });
    if made {
        by_hand(&lab.hosts[0].namespace, "ip link del dev attempt");
    }
    made
}

/// Whether the kernel has egress hooks for frames.
pub(crate) fn filters_frames(lab: &Lab) -> bool {
    let host = &lab.hosts[0].namespace;
    by_hand(host, "nft add table netdev attempt");
    let attempt =
        "add chain netdev attempt leaving { type filter hook egress device lo priority 0; }";
    let made = inside(host, || Command::new("nft").arg(attempt).output().unwrap());
    by_hand(host, "nft delete table netdev attempt");
    made.status.success()
}

/// Runs the macvlan example from Docker's manual on this parent interface. The first endpoint must get the address that
/// the manual shows, and the second host's endpoint another address in the range.
fn dockers_example(test: &str, parent: &str) {
    let Some(lab) = Lab::new(test, 2) else { return };
    if parent.contains('.') && !has_vlans(&lab, test) {
        return;
    }
    let daemons = members(&lab, 2);
    let example = CreateNetwork {
        name: "macnet41".into(),
        driver: "macvlan".into(),
        subnets: vec!["192.168.0.0/16".into()],
        ip_ranges: vec!["192.168.41.0/24".into()],
        gateways: vec!["192.168.41.1".into()],
        aux_addresses: [("favorite_ip_ever".into(), "192.168.41.2".into())].into(),
        options: [("parent".into(), parent.into())].into(),
        ..CreateNetwork::default()
    };
    daemons[0].ask(daemons[0].client.create_network(&example)).unwrap();
    until_known(&daemons, "macnet41");
    let (one, two) = (lab.namespace("one"), lab.namespace("two"));
    let first = daemons[0].attach_slowly("macnet41", "one", &one);
    assert_eq!(first.addresses, ["192.168.41.3/16"]);
    let second = daemons[1].attach_slowly("macnet41", "two", &two);
    assert!(second.addresses[0].starts_with("192.168.41."), "{second:?}");
    assert!(answers(&one, addresses(&second)[0], 1400));
    assert_eq!(links(&lab.hosts[0].namespace).len() == 4, parent.contains('.'));
    for (daemon, name) in daemons.iter().zip(["one", "two"]) {
        daemon.ask(daemon.client.detach_endpoint("macnet41", name)).unwrap();
    }
    for host in &lab.hosts {
        assert_eq!(links(&host.namespace), ["lo", "eth0", "nn-wg"]);
    }
}

#[test]
fn dockers_macvlan_example_works_on_a_plain_parent_interface() {
    dockers_example("dockers_macvlan_example_works_on_a_plain_parent_interface", "eth0");
}

#[test]
fn dockers_example_works_on_a_vlan() {
    dockers_example("dockers_example_works_on_a_vlan", "eth0.41");
}

/// Whether the kernel has VLANs; prints a message if not.
fn has_vlans(lab: &Lab, test: &str) -> bool {
    let has = makes_vlans(lab);
    if !has {
        skips::left_to_vm(test, "this kernel has no 802.1Q VLANs (CONFIG_VLAN_8021Q)");
    }
    has
}

/// Checks that macvlan endpoints on two hosts reach each other over the parent interface, and that removing them leaves
/// nothing behind.
fn come_reach_and_go(mut lab: Lab, record: &NetworkRecord, there: bool) {
    let boxes = [1, 2, 3].map(|n| lab.namespace(&format!("mac{n}")));
    let here = wanted(record, there, &[(3, &boxes[0]), (4, &boxes[1])]);
    settle_one(&mut lab.hosts[0].kernel, &here);
    settle_one(&mut lab.hosts[1].kernel, &wanted(record, there, &[(5, &boxes[2])]));
    for to in ["192.168.41.4", "192.168.41.5", "fd41::4", "fd41::5"] {
        assert!(answers(&boxes[0], to.parse().unwrap(), 1400), "{to}");
    }
    assert!(is_silent(&boxes[0], "192.168.41.77".parse().unwrap()));
    assert_eq!(settle_one(&mut lab.hosts[0].kernel, &here).steps, 0);
    by_hand(&boxes[0], "ip link del dev eth0");
    settle_one(&mut lab.hosts[0].kernel, &here);
    assert!(answers(&boxes[0], "192.168.41.5".parse().unwrap(), 8));
    let left = boxes[..2].iter().map(|path| Netns::Sandbox(path.to_str().unwrap().into()));
    let left: Wanted = left.map(|place| (place, CowMap::new())).collect();
    settle_one(&mut lab.hosts[0].kernel, &left);
    assert_eq!(links(&lab.hosts[0].namespace), ["lo", "eth0"]);
    assert_eq!(links(&boxes[0]), ["lo"]);
}

#[test]
fn missing_kernel_features_are_detected_by_probing() {
    let Some(lab) = Lab::new("missing_kernel_features_are_detected_by_probing", 1) else { return };
    let told: Vec<&str> =
        missing_features().unwrap().iter().map(|feature| feature.option).collect();
    // Only these features may be missing from the kernels on which the tests run.
    let may_miss = [
        (makes_vlans(&lab), "CONFIG_VLAN_8021Q"),
        (filters_frames(&lab), EGRESS.option),
        (has_v6(), "CONFIG_IPV6"),
        (has_ipsec(Family::V4).unwrap(), "CONFIG_INET_ESP"),
    ];
    let missing = may_miss.into_iter().filter(|(has, _)| !has).map(|(_, option)| option);
    assert_eq!(told, missing.collect::<Vec<_>>());
    assert_eq!(links(&lab.hosts[0].namespace), ["lo", "eth0"]);
}

#[test]
fn macvlan_endpoints_connect_and_are_cleaned_up() {
    let Some(lab) = Lab::new("macvlan_endpoints_connect_and_are_cleaned_up", 2) else { return };
    come_reach_and_go(lab, &record("eth0"), true);
}

#[test]
fn private_and_vepa_modes_isolate_endpoints_on_the_same_host() {
    let test = "private_and_vepa_modes_isolate_endpoints_on_the_same_host";
    let Some(mut lab) = Lab::new(test, 2) else { return };
    let boxes = [1, 2, 3].map(|n| lab.namespace(&format!("mac{n}")));
    for mode in [MacvlanMode::Bridge, MacvlanMode::Private, MacvlanMode::Vepa] {
        let mut record = record("eth0");
        record.options.mode = mode;
        let here = wanted(&record, true, &[(3, &boxes[0]), (4, &boxes[1])]);
        settle_one(&mut lab.hosts[0].kernel, &here);
        settle_one(&mut lab.hosts[1].kernel, &wanted(&record, true, &[(5, &boxes[2])]));
        assert!(answers(&boxes[0], "192.168.41.5".parse().unwrap(), 8), "{mode:?}");
        // Only bridge mode connects endpoints on the same host, because the lab's switch never sends a frame back out
        // of its ingress port.
        let neighbour = "192.168.41.4".parse().unwrap();
        match mode {
            MacvlanMode::Bridge => assert!(answers(&boxes[0], neighbour, 8)),
            _ => assert!(is_silent(&boxes[0], neighbour), "{mode:?}"),
        }
    }
}

#[test]
fn a_vlan_is_created_and_removed_with_its_last_endpoint() {
    let test = "a_vlan_is_created_and_removed_with_its_last_endpoint";
    let Some(lab) = Lab::new(test, 2) else { return };
    if has_vlans(&lab, test) {
        come_reach_and_go(lab, &record("eth0.41"), false);
    }
}

#[test]
fn a_vlan_that_already_exists_is_used_and_not_removed() {
    let test = "a_vlan_that_already_exists_is_used_and_not_removed";
    let Some(mut lab) = Lab::new(test, 1) else { return };
    if !has_vlans(&lab, test) {
        return;
    }
    let namespace = lab.hosts[0].namespace.clone();
    by_hand(&namespace, "ip link add link eth0 name eth0.41 type vlan id 41");
    by_hand(&namespace, "ip link set dev eth0.41 up");
    let record = record("eth0.41");
    let boxes = [1, 2].map(|n| lab.namespace(&format!("mac{n}")));
    let here = wanted(&record, true, &[(3, &boxes[0]), (4, &boxes[1])]);
    settle_one(&mut lab.hosts[0].kernel, &here);
    assert!(answers(&boxes[0], "192.168.41.4".parse().unwrap(), 8));
    let left = boxes.iter().map(|path| Netns::Sandbox(path.to_str().unwrap().into()));
    let left: Wanted = left.map(|place| (place, CowMap::new())).collect();
    settle_one(&mut lab.hosts[0].kernel, &left);
    assert_eq!(links(&namespace).len(), 3, "its VLAN stays");
}
