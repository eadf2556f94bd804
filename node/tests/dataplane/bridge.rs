//! Bridge networks of one host: endpoints reach each other and their gateway, and leave nothing.

use std::path::Path;

use netdb_gossip_core::identity::Name;
use netnode_plan::{
    cow_map::CowMap,
    host::{
        bridge::{Endpoint, Network, bridge_name, desired, plug},
        desired::Desired,
        firewall::HostFirewall,
        lb::Kept,
        links::{Attached, Interface, Netns, Wanted},
    },
    records::{Driver, EndpointId, Mac, NetworkId, NetworkOptions, NetworkRecord, Subnet},
};

use crate::{
    lab::{Lab, UNDERLAY_MTU, by_hand, link, links, settle_one},
    ping::answers,
    silence::is_silent,
};

/// A bridge network and its endpoints.
pub(crate) struct Bridge {
    pub(crate) id: NetworkId,
    pub(crate) record: NetworkRecord,
    pub(crate) endpoints: Vec<Endpoint>,
}

impl Bridge {
    /// Has the subnets `10.N.0.0/24` and `fdNN::/64`, with the first address of each as the gateway.
    pub(crate) fn new(number: u8) -> Self {
        let subnet = |prefix: String, gateway: String| Subnet {
            gateway: Some(gateway.parse().unwrap()),
            ..Subnet::of(prefix.parse().unwrap())
        };
        let record = NetworkRecord {
            name: Name::new(&format!("bridge{number}")).unwrap(),
            driver: Driver::Bridge,
            subnets: vec![
                subnet(format!("10.{number}.0.0/24"), format!("10.{number}.0.1")),
                subnet(format!("fd{number:02}::/64"), format!("fd{number:02}::1")),
            ],
            options: NetworkOptions::default(),
            created_us: 1,
        };
        Self { id: NetworkId([number; 16]), record, endpoints: Vec::new() }
    }

    /// Attaches a sandbox, with `nth` as the last part of its addresses.
    pub(crate) fn plug(&mut self, sandbox: &Path, nth: u8) {
        let [number, ..] = self.id.0;
        let sandbox = sandbox.to_str().unwrap().to_owned();
        let (interface, handed_over) = (link("eth0"), false);
        let interface = Interface {
            id: EndpointId([number ^ (u8::try_from(self.endpoints.len() + 1).unwrap() << 4); 16]),
            attached: Attached {
                netns: sandbox,
                interface,
                default_route: true,
                handed_over,
                beside_docker: false,
            },
            mac: Mac([2, 0, 0, 0, number, nth]),
            addresses: vec![
                format!("10.{number}.0.{nth}/24").parse().unwrap(),
                format!("fd{number:02}::{nth}/64").parse().unwrap(),
            ],
        };
        self.endpoints.push(Endpoint {
            interface,
            published: vec![],
            reached: vec![],
            shares_ports: false,
            exit: netnode_plan::host::links::Exit::All,
            kept: Some(Kept::All),
        });
    }

    pub(crate) fn wanted(&self) -> Desired {
        let (record, uplink_mtu) = (&self.record, UNDERLAY_MTU);
        let network = Network { id: self.id, record, uplink_mtu, filters_bridges: false };
        let mut wanted = desired(&network, &self.endpoints.iter().collect::<Vec<_>>());
        self.endpoints.iter().for_each(|endpoint| wanted.absorb(&plug(&network, endpoint)));
        wanted
    }
}

fn left(boxes: &[&Path]) -> Desired {
    let place = |path: &&Path| Netns::Sandbox(path.to_str().unwrap().into());
    let links: Wanted = boxes.iter().map(|path| (place(path), CowMap::new())).collect();
    let firewalls = [(Netns::Host, HostFirewall::default().into())].into();
    Desired { links, firewalls, ..Desired::default() }
}
#[test]
fn bridge_connects_endpoints_and_host_and_is_cleaned_up() {
    let test = "bridge_connects_endpoints_and_host_and_is_cleaned_up";
    let Some(mut lab) = Lab::new(test, 1) else { return };
    let boxes = [lab.namespace("one"), lab.namespace("two")];
    let mut net = Bridge::new(7);
    net.plug(&boxes[0], 2);
    net.plug(&boxes[1], 3);
    settle_one(&mut lab.hosts[0].kernel, &net.wanted());
    for to in ["10.7.0.3", "10.7.0.1", "fd07::3", "fd07::1"] {
        assert!(answers(&boxes[0], to.parse().unwrap(), 1400), "{to}");
    }
    assert!(answers(&lab.hosts[0].namespace, "10.7.0.2".parse().unwrap(), 56));
    assert!(is_silent(&boxes[0], "10.7.0.77".parse().unwrap()));
    // Reconciling again, as after a restart, must change nothing.
    assert_eq!(settle_one(&mut lab.hosts[0].kernel, &net.wanted()).steps, 0);
    let all = left(&[&boxes[0], &boxes[1]]);
    settle_one(&mut lab.hosts[0].kernel, &all);
    assert_eq!(links(&lab.hosts[0].namespace), ["lo", "eth0"]);
    assert_eq!((links(&boxes[0]), links(&boxes[1])), (vec!["lo".into()], vec!["lo".into()]));
}

#[test]
fn damaged_bridge_is_repaired_and_foreign_bridge_is_untouched() {
    let test = "damaged_bridge_is_repaired_and_foreign_bridge_is_untouched";
    let Some(mut lab) = Lab::new(test, 1) else { return };
    let boxes = [lab.namespace("one"), lab.namespace("two")];
    let mut net = Bridge::new(7);
    net.plug(&boxes[0], 2);
    net.plug(&boxes[1], 3);
    let host = lab.hosts[0].namespace.clone();
    by_hand(&host, "ip link add docker0 type bridge");
    let bridge = bridge_name(net.id).unwrap();
    settle_one(&mut lab.hosts[0].kernel, &net.wanted());
    for break_ in [
        format!("ip link del dev {bridge}"),
        format!("ip addr flush dev {bridge}"),
        format!("ip link set dev {bridge} down"),
    ] {
        by_hand(&host, &break_);
        settle_one(&mut lab.hosts[0].kernel, &net.wanted());
        for to in ["10.7.0.3", "10.7.0.1", "fd07::3", "fd07::1"] {
            assert!(answers(&boxes[0], to.parse().unwrap(), 56), "{to} after {break_}");
        }
    }
    settle_one(&mut lab.hosts[0].kernel, &left(&[&boxes[0], &boxes[1]]));
    assert_eq!(links(&host), ["lo", "eth0", "docker0"]);
}
