//! The desired state of a bridge network on one host.

use alloc::{string::ToString, vec};

use netdb_gossip_core::identity::Name;

use super::*;
use crate::{
    host::{
        links::{Attached, SeenLink},
        reconcile::{Model, plan},
    },
    records::{Driver, EndpointId, NetworkOptions, Subnet},
};

const ID: NetworkId = NetworkId([0xab; 16]);

fn record(prefixes: &[(&str, &str)], internal: bool) -> NetworkRecord {
    let subnet = |(prefix, gateway): &(&str, &str)| Subnet {
        gateway: Some(gateway.parse().unwrap()),
        ..Subnet::of(prefix.parse().unwrap())
    };
    NetworkRecord {
        name: Name::new("web").unwrap(),
        driver: Driver::Bridge,
        subnets: prefixes.iter().map(subnet).collect(),
        options: NetworkOptions { internal, ..NetworkOptions::default() },
        created_us: 1,
    }
}

/// Plans a bridge network with one endpoint for each number, which is used as the last part of the endpoint's address.
fn wanted(record: &NetworkRecord, numbers: &[u8]) -> Desired {
    let endpoint = |n: &u8| {
        let interface = LinkName::new("eth0").unwrap();
        let sandbox = alloc::format!("/run/{n}");
        let attached = Attached {
            netns: sandbox,
            interface,
            default_route: true,
            handed_over: false,
            beside_docker: false,
        };
        let addresses = vec![alloc::format!("172.18.0.{n}/20").parse().unwrap()];
        let (id, mac) = (EndpointId([*n; 16]), Mac([2, 0, 0, 0, 0, *n]));
        Endpoint {
            interface: Interface { id, attached, mac, addresses },
            published: vec![alloc::format!("80{n}:80").parse().unwrap()],
            reached: vec![alloc::format!("172.18.0.{n}/20").parse().unwrap()],
            shares_ports: false,
            kept: Some(Kept::All),
            exit: Exit::All,
        }
    };
    let endpoints: Vec<Endpoint> = numbers.iter().map(endpoint).collect();
    let network = Network { id: ID, record, uplink_mtu: 1460, filters_bridges: false };
    let mut wanted = desired(&network, &endpoints.iter().collect::<Vec<_>>());
    for endpoint in endpoints {
        wanted.absorb(&plug(&network, &endpoint));
    }
    wanted
}

#[test]
fn a_bridge_network_gets_gateway_addresses_nat_and_ports_without_mac_learning() {
    let record = record(&[("172.18.0.0/20", "172.18.0.1"), ("fd00::/64", "fd00::1")], false);
    let Desired { links: wanted, firewalls, .. } = wanted(&record, &[2, 3]);
    let host = &wanted[&Netns::Host];
    let name = bridge_name(ID).unwrap();
    assert_eq!((name.as_str(), host.len()), ("br-abababababab", 3));
    let addresses: Vec<_> = host[&name].addresses.iter().map(ToString::to_string).collect();
    assert_eq!(addresses, ["172.18.0.1/20", "fd00::1/64"]);
    assert_eq!(host[&name].settings[&Setting::Forwarding], 1);
    assert_eq!(host[&name].settings[&Setting::ForwardingV6], 1);
    let firewall = firewalls.host().unwrap();
    assert_eq!(firewall.bridges[&name].egress, Egress::Masqueraded);
    assert_eq!(firewall.published.len(), 2);
    let port = &host[&port_name(EndpointId([3; 16])).unwrap()];
    // Hairpin mode lets an endpoint reach itself through its published port.
    assert_eq!(port.port_of, Some((name, Port { hairpin: true, ..Port::STATIC })));
    assert!(port.fdb_local.contains_key(&Mac([2, 0, 0, 0, 0, 3])));
    let end = &wanted[&Netns::Sandbox("/run/2".into())][&LinkName::new("eth0").unwrap()];
    let routes: Vec<_> = end.routes.iter().map(|route| route.via.unwrap().to_string()).collect();
    // The endpoint has no IPv6 address, so it gets no IPv6 route.
    assert_eq!((routes, end.mtu), (vec!["172.18.0.1".to_string()], 1460));
}

#[test]
fn internal_network_has_no_routes_or_forwarding() {
    let record = record(&[("172.18.0.0/20", "172.18.0.1")], true);
    let Desired { links: wanted, firewalls, .. } = wanted(&record, &[2]);
    let name = bridge_name(ID).unwrap();
    assert_eq!(firewalls.host().unwrap().bridges[&name].egress, Egress::Closed);
    let end = &wanted[&Netns::Sandbox("/run/2".into())][&LinkName::new("eth0").unwrap()];
    assert!(end.routes.is_empty());
    let bridge = &wanted[&Netns::Host][&name];
    assert_eq!(bridge.settings[&Setting::Forwarding], 0);
    assert_eq!(bridge.settings[&Setting::DisableV6], 1);
}

#[test]
fn containers_on_the_shared_gateway_bridge_are_isolated_from_each_other() {
    let mut record = record(&[("172.18.0.0/20", "172.18.0.1")], false);
    record.name = Name::new(GATEWAY).unwrap();
    let wanted = wanted(&record, &[2]).links;
    let port = &wanted[&Netns::Host][&port_name(EndpointId([2; 16])).unwrap()];
    assert!(port.port_of.as_ref().unwrap().1.isolated);
}

#[test]
fn bridge_exists_only_while_it_has_endpoints() {
    let record = record(&[("172.18.0.0/20", "172.18.0.1")], false);
    let mut model = Model::default();
    for place in [Netns::Host, Netns::Sandbox("/run/2".into())] {
        let lo = (LinkName::new("lo").unwrap(), SeenLink::default());
        model.seen.insert(place, [lo].into());
    }
    let mut settle = |wanted: &Desired| {
        let wanted = &wanted.links;
        for action in plan(wanted, &model.seen).actions {
            model.apply(&action).unwrap();
        }
        assert_eq!(plan(wanted, &model.seen).actions, []);
        model.seen[&Netns::Host].len()
    };
    assert_eq!(settle(&wanted(&record, &[2])), 3);
    assert_eq!(settle(&wanted(&record, &[])), 1, "the loopback");
}
