//! Tests that when an IP address is reused with a different MAC, neighbours that have cached the old MAC reach the new
//! one immediately.

use std::{net::IpAddr, path::Path};

use netnode_plan::{
    cow_map::CowMap,
    host::links::{Netns, Wanted},
    records::Mac,
};

use crate::{
    bridge::Bridge,
    lab::{Lab, Net, link, settle, settle_one},
    macvlan::{record, wanted},
    ping::answers,
};

/// A MAC that no endpoint has had.
const NEW_MAC: Mac = Mac([2, 0, 0, 0xff, 0, 9]);

fn all_answer(from: &Path, to: &[&str]) {
    for address in to {
        let to: IpAddr = address.parse().unwrap();
        assert!(answers(from, to, 56), "{address} from {}", from.display());
    }
}

#[test]
fn new_mac_for_a_reused_address_is_learned_on_a_bridge() {
    let Some(mut lab) = Lab::new("new_mac_for_a_reused_address_is_learned_on_a_bridge", 1) else {
        return;
    };
    let boxes = ["one", "two", "two-recreated"].map(|name| lab.namespace(name));
    let mut net = Bridge::new(7);
    net.plug(&boxes[0], 2);
    net.plug(&boxes[1], 3);
    settle_one(&mut lab.hosts[0].kernel, &net.wanted());
    let all = ["10.7.0.3", "fd07::3"];
    let host = lab.hosts[0].namespace.clone();
    all_answer(&boxes[0], &all);
    all_answer(&host, &all);
    net.endpoints.pop();
    settle_one(&mut lab.hosts[0].kernel, &net.wanted());
    net.plug(&boxes[2], 3);
    net.endpoints[1].interface.mac = NEW_MAC;
    settle_one(&mut lab.hosts[0].kernel, &net.wanted());
    all_answer(&boxes[0], &all);
    all_answer(&host, &all);
}

#[test]
fn new_mac_for_a_reused_address_is_learned_on_an_overlay() {
    let Some(mut lab) = Lab::new("new_mac_for_a_reused_address_is_learned_on_an_overlay", 2) else {
        return;
    };
    let boxes = ["here", "mate", "there", "recreated"].map(|name| lab.namespace(name));
    let mut net = Net::new(1, &["10.1.0.0/24", "fd01::/64"]);
    net.attach(&lab, 0, &boxes[0], 1);
    net.attach(&lab, 1, &boxes[1], 2);
    let id = net.attach(&lab, 1, &boxes[2], 3);
    settle(&mut lab, &[&net]);
    let all = ["10.1.0.3", "fd01::3"];
    all_answer(&boxes[0], &all);
    all_answer(&boxes[1], &all);
    let (_, _, _, old) = net.endpoints.remove(&id).unwrap();
    settle(&mut lab, &[&net]);
    let id = net.attach(&lab, 1, &boxes[3], 3);
    let (.., record) = net.endpoints.get_mut(&id).unwrap();
    assert_eq!(record.addresses, old.addresses);
    record.mac = NEW_MAC;
    settle(&mut lab, &[&net]);
    all_answer(&boxes[0], &all);
    all_answer(&boxes[1], &all);
}

#[test]
fn new_mac_for_a_reused_address_is_learned_on_a_macvlan() {
    let Some(mut lab) = Lab::new("new_mac_for_a_reused_address_is_learned_on_a_macvlan", 2) else {
        return;
    };
    let boxes = ["here", "there", "recreated"].map(|name| lab.namespace(name));
    let record = record("eth0");
    settle_one(&mut lab.hosts[0].kernel, &wanted(&record, true, &[(1, &boxes[0])]));
    settle_one(&mut lab.hosts[1].kernel, &wanted(&record, true, &[(2, &boxes[1])]));
    let all = ["192.168.41.2", "fd41::2"];
    all_answer(&boxes[0], &all);
    let place = |path: &Path| Netns::Sandbox(path.to_str().unwrap().into());
    let left: Wanted = [(place(&boxes[1]), CowMap::new())].into();
    settle_one(&mut lab.hosts[1].kernel, &left);
    let mut recreated = wanted(&record, true, &[(2, &boxes[2])]);
    recreated.get_mut(&place(&boxes[2])).unwrap().get_mut(&link("eth0")).unwrap().mac =
        Some(NEW_MAC);
    settle_one(&mut lab.hosts[1].kernel, &recreated);
    all_answer(&boxes[0], &all);
}
