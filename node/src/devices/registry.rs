//! The stored list of this host's devices, and the rules for adding to it. It never holds a device's private key.

use std::{collections::BTreeMap, net::Ipv4Addr, num::NonZeroU16};

use netdb::Name;
use netnode_api::devices::Key;
use netnode_kernel::GatewaySetup;
use netnode_plan::{devices::device_addresses, records::NetworkId, wireguard};
use serde::{Deserialize, Serialize};

/// Maximum number of devices on one host.
const MAX_DEVICES: usize = 1024;
/// The first UDP port that is tried for a gateway.
const FIRST_PORT: u16 = 7950;

/// The content of the state file.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Registry {
    pub(super) gateways: Vec<Gateway>,
}

/// A network's gateway, which exists for as long as it has devices.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Gateway {
    pub(crate) network: NetworkId,
    /// A copy of the name, for listing devices after their network has been removed.
    pub(crate) network_name: Name,
    private_key: Key,
    pub(crate) port: u16,
    /// The latest address for reaching this host that a user specified.
    pub(crate) endpoint: Option<String>,
    pub(crate) devices: BTreeMap<Name, Device>,
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Device {
    pub(crate) public_key: Key,
    pub(crate) address: Ipv4Addr,
}

/// A request to add a device.
pub(crate) struct NewDevice {
    pub(crate) name: Name,
    pub(crate) network: NetworkId,
    pub(crate) network_name: Name,
    pub(crate) public_key: Key,
    pub(crate) endpoint: Option<String>,
    pub(crate) port: Option<NonZeroU16>,
}

/// Why a device can't be added to the list.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Refusal {
    #[error(
        "device {name} already exists on network {network}; to replace its key, run `netdbctl device rm --network \
         {network} {name}` and add it again"
    )]
    Exists { name: Name, network: Name },
    #[error("device {0} has the same public key; generate a separate key for each device")]
    KeyInUse(Name),
    #[error(
        "the existing devices of this network use UDP port {0}; omit --port, or remove those devices first"
    )]
    OtherPort(u16),
    #[error("the UDP port is already in use; specify a free port with --port")]
    PortInUse,
    #[error(
        "this host has the maximum of {MAX_DEVICES} devices; remove a device, or use another host"
    )]
    Full,
}

impl Registry {
    /// Adds a device. If the network has no gateway yet, its gateway gets `private_key` and a free port.
    pub(super) fn add(
        &mut self,
        new: NewDevice,
        private_key: Key,
        is_free: impl Fn(u16) -> bool,
    ) -> Result<Device, Refusal> {
        if self.gateways.iter().map(|it| it.devices.len()).sum::<usize>() >= MAX_DEVICES {
            return Err(Refusal::Full);
        }
        if let Some(gateway) = self.gateways.iter_mut().find(|it| it.network == new.network) {
            return gateway.add(new);
        }
        let mut ports = new.port.map_or(FIRST_PORT..=u16::MAX, |port| port.get()..=port.get());
        let port =
            ports.find(|&port| self.gateways.iter().all(|it| it.port != port) && is_free(port));
        let mut gateway = Gateway {
            network: new.network,
            network_name: new.network_name.clone(),
            private_key,
            port: port.ok_or(Refusal::PortInUse)?,
            endpoint: None,
            devices: BTreeMap::new(),
        };
        gateway.add(new).inspect(|_| self.gateways.push(gateway))
    }

    /// Removes a device from the selected gateways, and returns the names of the networks that it was on.
    pub(super) fn remove(
        &mut self,
        name: &Name,
        is_selected: impl Fn(&Gateway) -> bool,
    ) -> Vec<Name> {
        let selected = self.gateways.iter_mut().filter(|it| is_selected(it));
        let networks = selected
            .filter_map(|it| it.devices.remove(name).map(|_| it.network_name.clone()))
            .collect();
        self.gateways.retain(|it| !it.devices.is_empty());
        networks
    }
}

impl Gateway {
    pub(super) fn setup(&self, has_v6: bool) -> GatewaySetup {
        let peers = self.devices.values().map(|it| (wireguard::Key(it.public_key.0), it.address));
        GatewaySetup {
            private_key: self.private_key.0,
            port: self.port,
            has_v6,
            peers: peers.collect(),
        }
    }

    fn add(&mut self, new: NewDevice) -> Result<Device, Refusal> {
        let NewDevice { name, network_name, public_key, endpoint, port, .. } = new;
        if self.devices.contains_key(&name) {
            return Err(Refusal::Exists { name, network: network_name });
        }
        if let Some((other, _)) = self.devices.iter().find(|(_, it)| it.public_key == public_key) {
            return Err(Refusal::KeyInUse(other.clone()));
        }
        if port.is_some_and(|port| port.get() != self.port) {
            return Err(Refusal::OtherPort(self.port));
        }
        let address = device_addresses(&public_key.0)
            .find(|at| self.devices.values().all(|it| it.address != *at));
        let device = Device { public_key, address: address.ok_or(Refusal::Full)? };
        self.devices.insert(name, device);
        self.endpoint = endpoint.or(self.endpoint.take());
        Ok(device)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(text: &str) -> Name {
        Name::new(text).unwrap()
    }

    /// Adds a device on a host where another program uses port 7951.
    fn add(
        to: &mut Registry,
        network: u8,
        device: &str,
        key: u16,
        port: u16,
    ) -> Result<Device, Refusal> {
        let mut public_key = Key([1; 32]);
        public_key.0[1..3].copy_from_slice(&key.to_le_bytes());
        let new = NewDevice {
            name: name(device),
            network: NetworkId([network; 16]),
            network_name: name(&format!("net{network}")),
            public_key,
            endpoint: None,
            port: NonZeroU16::new(port),
        };
        to.add(new, Key([9; 32]), |port| port != 7951)
    }

    #[test]
    fn each_network_has_its_own_port_until_its_last_device_is_removed() {
        let all = &mut Registry::default();
        let ports = |all: &Registry| all.gateways.iter().map(|it| it.port).collect::<Vec<_>>();
        for (network, device, key) in [(1, "laptop", 1), (2, "laptop", 1), (2, "phone", 2)] {
            add(all, network, device, key, 0).unwrap();
        }
        assert_eq!(add(all, 3, "laptop", 1, 7950).err(), Some(Refusal::PortInUse));
        assert_eq!(add(all, 1, "tablet", 3, 443).err(), Some(Refusal::OtherPort(7950)));
        assert_eq!(ports(all), [7950, 7952]);
        assert_eq!(all.remove(&name("laptop"), |_| true), [name("net1"), name("net2")]);
        assert_eq!(ports(all), [7952]);
    }

    #[test]
    fn names_keys_and_addresses_are_unique_on_a_network() {
        let all = &mut Registry::default();
        let first = add(all, 1, "laptop", 1, 0).unwrap();
        assert!(matches!(add(all, 1, "laptop", 2, 0), Err(Refusal::Exists { .. })));
        assert_eq!(add(all, 1, "phone", 1, 0).err(), Some(Refusal::KeyInUse(name("laptop"))));
        // Both keys begin with the same two bytes.
        assert_ne!(add(all, 1, "phone", 257, 0).unwrap().address, first.address);
    }

    #[test]
    fn the_number_of_devices_is_limited() {
        let all = &mut Registry::default();
        for (network, key) in (0..4).flat_map(|network| (0..256).map(move |key| (network, key))) {
            add(all, network, &format!("d{key}"), key, 0).unwrap();
        }
        assert_eq!(add(all, 5, "last", 1, 0).err(), Some(Refusal::Full));
    }
}
