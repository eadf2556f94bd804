//! Ten thousand endpoints on other hosts, or published ports. The time is only printed; the test checks that the
//! result is right.

use std::{
    net::{Ipv4Addr, SocketAddrV4},
    sync::Arc,
    time::Instant,
};

use netnode::dataplane::reconcile::Comparer;
use netnode_kernel::Kernel;
use netnode_plan::{
    host::{
        desired::Desired,
        firewall::{Backs, Bind, Bridge, Egress, Front, HostFirewall, Protocol},
        links::Netns,
    },
    records::Mac,
};

use crate::lab::{Lab, Net, link, settle, settle_one, wanted};

const MANY: u32 = 10_000;
/// A smaller number of endpoints, for which the time of a single change is printed for comparison.
const FEW: u32 = 100;

#[test]
fn a_host_installs_forwarding_entries_for_ten_thousand_remote_endpoints() {
    for count in [FEW, MANY] {
        endpoints_elsewhere(
            "a_host_installs_forwarding_entries_for_ten_thousand_remote_endpoints",
            count,
        );
    }
}

fn endpoints_elsewhere(test: &str, count: u32) {
    let Some(mut lab) = Lab::new(test, 1) else { return };
    let mut net = Net::new(1, &["10.1.0.0/16"]);
    let sandbox = lab.namespace("box");
    net.attach(&lab, 0, &sandbox, 1);
    settle(&mut lab, &[&net]);
    let mut wanted = wanted(&lab, 0, &[&net], &[]);
    let links = wanted.get_mut(&Netns::Network(net.id)).unwrap();
    let vxlan = links.get_mut(&link("vxlan0")).unwrap();
    for number in 0..count {
        let [_, _, high, low] = number.to_be_bytes();
        let mac = Mac([2, 0, 1, 0, high, low]);
        vxlan.fdb_remote.insert(mac, Ipv4Addr::new(192, 0, 2, 2).into());
        vxlan.fdb_local.insert(mac, ());
        vxlan.neighbours.insert(Ipv4Addr::from(0x0a01_0100 + number).into(), mac);
    }
    let kernel = &mut lab.hosts[0].kernel;
    let seen = kernel.look(&[sandbox.to_str().unwrap().to_owned()].into()).unwrap();
    let started = Instant::now();
    let plan = netnode_plan::host::reconcile::plan(&wanted, &seen);
    let planned = started.elapsed();
    // Expect three kernel entries for each remote endpoint, plus one action that announces all neighbours.
    assert_eq!(plan.actions.len(), 3 * usize::try_from(count).unwrap() + 1);
    let started = Instant::now();
    let failures = kernel.act(&plan.actions);
    let acted = started.elapsed();
    assert!(failures.is_empty(), "{:?}", failures.first());
    let mut wanted = Arc::new(Desired::from(wanted));
    let mut comparer = Comparer::default();
    let started = Instant::now();
    assert_eq!(comparer.compare(kernel, &wanted).unwrap().steps, 0);
    let looked = started.elapsed();
    let links = Arc::make_mut(&mut wanted).links.get_mut(&Netns::Network(net.id)).unwrap();
    let vxlan = links.get_mut(&link("vxlan0")).unwrap();
    let address = *vxlan.neighbours.keys().last().unwrap();
    vxlan.neighbours.remove(&address);
    let started = Instant::now();
    assert_eq!(comparer.follow(kernel, &wanted).unwrap().steps, 1);
    let changed = started.elapsed();
    assert_eq!(comparer.compare(kernel, &wanted).unwrap().steps, 0, "{address} is gone");
    eprintln!(
        "{count} tunnels, stations and neighbours: planned in {planned:?}, put in {acted:?}, looked at \
         and compared in {looked:?}, one taken out in {changed:?}"
    );
}

#[test]
fn a_host_installs_rules_for_ten_thousand_published_ports() {
    let Some(mut lab) = Lab::new("a_host_installs_rules_for_ten_thousand_published_ports", 1)
    else {
        return;
    };
    let kernel = &mut lab.hosts[0].kernel;
    let subnets = ["10.1.0.0/16".parse().unwrap()].into();
    let bridge = Bridge { subnets, egress: Egress::Masqueraded };
    let mut firewall =
        HostFirewall { bridges: [(link("br1"), bridge)].into(), ..HostFirewall::default() };
    for number in 0..MANY {
        let [_, _, high, low] = number.to_be_bytes();
        let to = SocketAddrV4::new(Ipv4Addr::new(10, 1, high, low), 80);
        let port = u16::try_from(number + 1).unwrap();
        let front = Front { bind: Bind::Any, protocol: Protocol::Tcp, port, count: 1 };
        firewall.published.insert(front, Backs { v4: vec![to], v6: vec![], hash_seed: None });
    }
    let mut settle = |firewall: &HostFirewall| {
        let firewalls = [(Netns::Host, firewall.clone().into())].into();
        let desired = Desired { firewalls, ..Desired::default() };
        let started = Instant::now();
        let steps = settle_one(kernel, &desired).steps;
        (steps, started.elapsed())
    };
    let (_, all) = settle(&firewall);
    firewall.published.pop_last();
    let (one, changed) = settle(&firewall);
    let (nothing, looked) = settle(&firewall);
    // Adding one port takes two steps: an nftables transaction, and a check of the existing connections.
    assert_eq!((one, nothing), (2, 0));
    eprintln!(
        "{MANY} published ports: all put in and looked at twice in {all:?}, one taken out and looked at in \
         {changed:?}, looked at in {looked:?}"
    );
}
