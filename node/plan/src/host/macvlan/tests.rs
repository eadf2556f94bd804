//! The desired state of a macvlan network.

use alloc::{string::ToString, vec, vec::Vec};

use netdb_gossip_core::identity::Name;

use super::*;
use crate::{
    host::links::{Attached, HOST, Wanted},
    records::{Driver, EndpointId, LinkName, Mac, MacvlanMode, NetworkOptions, Subnet},
};

fn record(parent: Option<&str>) -> NetworkRecord {
    let mut subnet = Subnet::of("192.168.0.0/16".parse().unwrap());
    subnet.gateway = Some("192.168.41.1".parse().unwrap());
    let parent = parent.map(|parent| Parent::new(parent).unwrap());
    let mode = MacvlanMode::Private;
    let options = NetworkOptions { parent, mode, mtu: Some(9000), ..NetworkOptions::default() };
    let name = Name::new("macnet41").unwrap();
    NetworkRecord { name, driver: Driver::Macvlan, subnets: vec![subnet], options, created_us: 1 }
}

const ID: NetworkId = NetworkId([4; 16]);

fn interface(n: u8) -> Interface {
    let (sandbox, interface) = (alloc::format!("/run/{n}"), LinkName::new("eth0").unwrap());
    let (default_route, handed_over) = (n == 0, false);
    Interface {
        id: EndpointId([n; 16]),
        attached: Attached {
            netns: sandbox,
            interface,
            default_route,
            handed_over,
            beside_docker: false,
        },
        mac: Mac([2, 0, 0, 0, 0, 3]),
        addresses: vec!["192.168.41.3/16".parse().unwrap()],
    }
}

fn wanted(record: &NetworkRecord, parent_is_there: bool, endpoints: u8) -> Result<Wanted, Fault> {
    let mut wanted = desired(&Network { id: ID, record, parent_is_there, parent_mtu: 1500 })?;
    (0..endpoints)
        .for_each(|n| wanted.absorb(&plug((ID, record), mtu(record, 1500), &interface(n))));
    Ok(wanted.links)
}

#[test]
fn vlan_interface_is_created_only_if_missing() {
    let record = record(Some("eth0.41"));
    let made = wanted(&record, false, 2).unwrap();
    let vlan = &made[&Netns::Host][&LinkName::new("eth0.41").unwrap()];
    assert_eq!(vlan.kind, Kind::Vlan { parent: LinkName::new("eth0").unwrap(), id: 41 });
    assert!(!wanted(&record, true, 2).unwrap().contains_key(&Netns::Host));
    assert!(!wanted(&self::record(Some("eth0")), true, 2).unwrap().contains_key(&Netns::Host));
    assert_eq!(wanted(&self::record(None), false, 1), Err(Fault::NoParent));
}

#[test]
fn no_macvlan_link_is_created_until_the_endpoints_container_exists() {
    let mut waiting = interface(1);
    (waiting.attached.netns, waiting.attached.handed_over) = (HOST.into(), true);
    assert_eq!(plug((ID, &record(Some("eth0"))), 1500, &waiting), Desired::default());
}

#[test]
fn endpoint_is_a_macvlan_link_on_the_parent_interface() {
    let wanted = wanted(&record(Some("eth0.41")), false, 2).unwrap();
    let link = |n: u8| &wanted[&Netns::Sandbox(alloc::format!("/run/{n}"))];
    let link = |n| &link(n)[&LinkName::new("eth0").unwrap()];
    let parent = LinkName::new("eth0.41").unwrap();
    assert_eq!(link(0).kind, Kind::Macvlan { parent, mode: MacvlanMode::Private });
    assert_eq!(link(0).mtu, 1500, "no more than its parent's");
    let via: Vec<_> = link(0).routes.iter().map(|route| route.via.unwrap().to_string()).collect();
    assert_eq!(via, ["192.168.41.1"]);
    assert!(link(1).routes.is_empty());
}
