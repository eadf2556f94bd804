//! Networks and endpoints for tests.

use std::collections::BTreeMap;

use netnode_api::{
    endpoints::Endpoint,
    networks::{Network, Subnet},
};

/// Builds an overlay network whose ID is its name repeated twice.
pub(crate) fn network(name: &str) -> Network {
    let subnet = Subnet {
        subnet: "10.0.0.0/20".into(),
        gateway: Some("10.0.0.1".into()),
        ip_range: None,
        aux_addresses: BTreeMap::new(),
    };
    Network {
        id: name.repeat(2),
        name: name.into(),
        driver: "overlay".into(),
        scope: "cluster".into(),
        subnets: vec![subnet],
        options: BTreeMap::new(),
        internal: false,
        attachable: false,
        labels: BTreeMap::new(),
        created_us: 1,
        conflicts: Vec::new(),
    }
}

/// An endpoint that works, in the sandbox `/run/NAME`.
pub(crate) fn endpoint(network: &str, name: &str) -> Endpoint {
    Endpoint {
        id: "e".into(),
        name: name.into(),
        network: network.repeat(2),
        network_name: Some(network.into()),
        netns: format!("/run/{name}"),
        interface: "eth0".into(),
        addresses: vec!["10.0.0.2/20".into()],
        mac: "02:42:0a:00:00:02".into(),
        default_route: true,
        mtu: Some(1450),
        works: true,
        ..Endpoint::default()
    }
}
