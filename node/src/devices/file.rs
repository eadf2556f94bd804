//! The format of `devices.json`.
//!
//! Release 0.2.0 reads only `gateways`, which has one entry for each network, and drops the other fields when it saves the
//! file. That list therefore repeats the part of `tunnels` that 0.2.0 can serve, and never grants more.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::Ipv4Addr,
};

use netdb::Name;
use netnode_api::devices::Key;
use netnode_plan::records::NetworkId;
use serde::{Deserialize, Serialize};

use super::registry::{Device, Grant, Registry, Removal, Tunnel};

/// The content of the file.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Stored {
    gateways: Vec<NetworkGateway>,
    #[serde(default)]
    tunnels: Option<Vec<Tunnel>>,
    #[serde(default)]
    removals: BTreeSet<Removal>,
}

/// A tunnel to a single network.
#[derive(Serialize, Deserialize)]
struct NetworkGateway {
    network: NetworkId,
    network_name: Name,
    private_key: Key,
    port: u16,
    endpoint: Option<String>,
    devices: BTreeMap<Name, Peer>,
}

#[derive(Serialize, Deserialize)]
struct Peer {
    public_key: Key,
    address: Ipv4Addr,
}

impl From<Stored> for Registry {
    fn from(Stored { gateways, tunnels, removals }: Stored) -> Self {
        Self {
            tunnels: tunnels.unwrap_or_else(|| gateways.into_iter().map(to_tunnel).collect()),
            removals,
        }
    }
}

impl From<&Registry> for Stored {
    fn from(Registry { tunnels, removals }: &Registry) -> Self {
        let gateways = tunnels.iter().filter_map(to_gateway).collect();
        Self { gateways, tunnels: Some(tunnels.clone()), removals: removals.clone() }
    }
}

fn to_tunnel(gateway: NetworkGateway) -> Tunnel {
    let NetworkGateway { network, network_name, private_key, port, endpoint, devices } = gateway;
    let devices = devices.into_iter().map(|(name, Peer { public_key, address })| {
        let networks = vec![Grant::new(network, network_name.clone(), Vec::new())];
        Device { name, public_key, address, networks }
    });
    Tunnel { id: network, private_key, port, endpoint, devices: devices.collect() }
}

/// Converts a tunnel to the format of release 0.2.0, in which a tunnel serves only the network that has the same ID.
/// Devices without access to that network are omitted.
fn to_gateway(tunnel: &Tunnel) -> Option<NetworkGateway> {
    let Tunnel { id: network, private_key, port, endpoint, devices } = tunnel.clone();
    let grant_of =
        |device: &Device| device.networks.iter().find(|it| it.network == network).cloned();
    let network_name = devices.iter().find_map(grant_of)?.name;
    let devices = devices.into_iter().filter(|device| grant_of(device).is_some());
    let devices =
        devices.map(|it| (it.name, Peer { public_key: it.public_key, address: it.address }));
    Some(NetworkGateway {
        network,
        network_name,
        private_key,
        port,
        endpoint,
        devices: devices.collect(),
    })
}
