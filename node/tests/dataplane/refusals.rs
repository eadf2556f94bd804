//! Requests that can't be fulfilled: they are refused, or shown with the reason, and nothing else suffers.

use std::path::Path;

use netnode_api::{
    endpoints::{AttachEndpoint, Endpoint, EndpointState},
    networks::CreateNetwork,
};

use crate::{
    daemon::{Daemon, addresses, cluster, until},
    lab::{Lab, by_hand},
    ping::answers,
};

fn wish(name: &str, sandbox: &Path) -> AttachEndpoint {
    AttachEndpoint {
        network: "web".into(),
        name: name.into(),
        netns: sandbox.to_str().unwrap().into(),
        ..AttachEndpoint::default()
    }
}

fn refused(daemon: &Daemon, wanted: &AttachEndpoint) -> String {
    daemon.ask(daemon.client.attach_endpoint(wanted)).unwrap_err().to_string()
}

/// Creates a macvlan network of this host on one of its interfaces.
fn lie_on(daemon: &Daemon, parent: &str, subnet: &str, mtu: Option<&str>) {
    let mtu = mtu.map(|mtu| ("mtu".to_owned(), mtu.to_owned()));
    let wanted = CreateNetwork {
        name: format!("on-{parent}"),
        driver: "macvlan".into(),
        subnets: vec![subnet.into()],
        options: [("parent".into(), parent.into())].into_iter().chain(mtu).collect(),
        ..CreateNetwork::default()
    };
    daemon.ask(daemon.client.create_network(&wanted)).unwrap();
}

fn shown(daemon: &Daemon, name: &str) -> Endpoint {
    let all = daemon.ask(daemon.client.endpoints()).unwrap();
    all.into_iter().find(|endpoint| endpoint.name == name).unwrap()
}

#[test]
fn duplicate_mac_or_ip_and_two_addresses_in_one_subnet_are_rejected() {
    let test = "duplicate_mac_or_ip_and_two_addresses_in_one_subnet_are_rejected";
    let Some(lab) = Lab::new(test, 2) else { return };
    let daemons = cluster(&lab, lab.hosts.len());
    let (one, two) = (lab.namespace("one"), lab.namespace("two"));
    let first = daemons[0].attach("web", "first", &one);
    for daemon in &daemons {
        let same = AttachEndpoint { mac: Some(first.mac.clone()), ..wish("same", &two) };
        let told = refused(daemon, &same);
        let expected = format!(
            "MAC address {} is already in use by endpoint first on that network",
            first.mac
        );
        assert!(told.contains(&expected), "{told}");
    }
    let addresses_of = |last: [u8; 2]| last.map(|last| format!("10.0.16.{last}")).into();
    let both = AttachEndpoint { addresses: addresses_of([60, 61]), ..wish("both", &two) };
    let told = refused(&daemons[1], &both);
    assert!(told.contains("10.0.16.60 and 10.0.16.61 are both in 10.0.16.0/20"), "{told}");
    let address = addresses(&first)[0];
    let taken = AttachEndpoint { addresses: vec![address.to_string()], ..wish("taken", &two) };
    for daemon in &daemons {
        let told = refused(daemon, &taken);
        let expected = format!("{address} is in use by endpoint first on host n0");
        assert!(told.contains(&expected), "{told}");
    }
    // The failed attach left nothing: the sandbox can be attached.
    daemons[1].attach("web", "second", &two);
    assert!(answers(&two, address, 56));
}

#[test]
fn network_can_be_removed_right_after_its_last_endpoint_detaches() {
    let test = "network_can_be_removed_right_after_its_last_endpoint_detaches";
    let Some(lab) = Lab::new(test, 2) else { return };
    let daemons = cluster(&lab, 2);
    let [one, two] = &daemons[..] else { panic!("two hosts") };
    one.attach("web", "api", &lab.namespace("api"));
    for daemon in &daemons {
        let told = daemon.ask(daemon.client.remove_network("web")).unwrap_err().to_string();
        assert!(told.contains("network web: it still has endpoints on n0"), "{told}");
    }
    one.ask(one.client.detach_endpoint("web", "api")).unwrap();
    two.ask(two.client.remove_network("web")).unwrap();
}

#[test]
fn macvlan_network_with_a_missing_parent_interface_does_not_affect_other_networks() {
    let test = "macvlan_network_with_a_missing_parent_interface_does_not_affect_other_networks";
    let Some(lab) = Lab::new(test, 1) else { return };
    let daemons = cluster(&lab, 1);
    let daemon = &daemons[0];
    daemon.attach("web", "before", &lab.namespace("before"));
    lie_on(daemon, "none0", "10.99.0.0/24", None);
    let sandbox = lab.namespace("lost");
    let lost = daemon.publish("on-none0", "lost", &sandbox, &[]).unwrap();
    let EndpointState::Error(told) = lost.state else { panic!("{lost:?}") };
    assert_eq!(told, "the network's parent interface none0 does not exist on this host");
    daemon.attach("web", "after", &lab.namespace("after"));
    assert_eq!(shown(daemon, "before").state, EndpointState::Ready);
    let detail = daemon.ask(daemon.client.network("on-none0")).unwrap();
    let states = detail.endpoints.into_iter().map(|endpoint| endpoint.state);
    assert!(states.eq([EndpointState::Error(told)]), "the network tells the same");
    // The endpoint becomes ready as soon as the parent exists.
    by_hand(&lab.hosts[0].namespace, "ip link add none0 type veth peer name none1");
    until("it is there", || shown(daemon, "lost").state == EndpointState::Ready);
}

#[test]
fn macvlan_inherits_the_parents_mtu_unless_configured() {
    let Some(lab) = Lab::new("macvlan_inherits_the_parents_mtu_unless_configured", 1) else {
        return;
    };
    let daemons = cluster(&lab, 1);
    let parents = [("small0", 1400, None), ("large0", 9000, None), ("set0", 9000, Some("4000"))];
    for (place, (parent, mtu, set)) in parents.into_iter().enumerate() {
        let host = &lab.hosts[0].namespace;
        by_hand(host, &format!("ip link add {parent} mtu {mtu} type veth peer name to-{parent}"));
        by_hand(host, &format!("ip link set {parent} up"));
        lie_on(&daemons[0], parent, &format!("10.99.{place}.0/24"), set);
        let network = format!("on-{parent}");
        let endpoint = daemons[0].attach(&network, parent, &lab.namespace(parent));
        assert_eq!(endpoint.mtu, Some(set.map_or(mtu, |set| set.parse().unwrap())), "{parent}");
    }
}
