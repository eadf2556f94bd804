//! Keeps the state file and the kernel in line with the list of devices. All functions block.
//!
//! A full disk must never prevent the removal of a device.

use std::{io, path::Path};

use netdb::Name;
use netnode_api::devices::Key;
use netnode_kernel::{DeviceGateways, Sandboxes, SeenWireGuard};
use netnode_plan::{records::NetworkId, tables::catalog::Catalog};

use super::{
    DeviceError, FILE,
    registry::{Device, Gateway, NewDevice, Registry},
};
use crate::{
    dataplane::planning::NAMESPACES_DIR,
    runtime::state_file::{Recovery, StateFile},
    wireguard::is_udp_port_free,
};

pub(super) struct Gateways {
    pub(super) registry: Registry,
    file: StateFile,
    /// Whether the file still lists a removed device.
    is_unsaved: bool,
    kernel: DeviceGateways,
}

/// A gateway that exists in the kernel.
pub(crate) struct Running {
    pub(crate) gateway: Gateway,
    pub(crate) link: SeenWireGuard,
    /// The path of the namespace.
    pub(super) netns: String,
}

impl Gateways {
    pub(super) fn load(state_dir: &Path, sandboxes: Sandboxes) -> Result<Self, DeviceError> {
        let file = StateFile::new(
            state_dir,
            FILE,
            Recovery::Manual("move it aside, start netnode, and add the devices again"),
        );
        let registry = file.load().map_err(DeviceError::Load)?;
        let kernel = DeviceGateways::new(&state_dir.join(NAMESPACES_DIR), sandboxes)?;
        Ok(Self { registry, file, is_unsaved: false, kernel })
    }

    /// Stores a new device. [`Self::set_up`] then admits it.
    pub(super) fn add(&mut self, new: NewDevice) -> Result<Device, DeviceError> {
        let (mut registry, mut private_key) = (self.registry.clone(), Key([0; 32]));
        getrandom::fill(&mut private_key.0)?;
        let device = registry.add(new, private_key, is_udp_port_free)?;
        self.file.save(&registry).map_err(DeviceError::Save)?;
        self.registry = registry;
        Ok(device)
    }

    /// Disconnects and deletes a device, and returns the names of its networks.
    pub(super) fn remove(
        &mut self,
        name: &Name,
        is_selected: impl Fn(&Gateway) -> bool,
        catalog: &Catalog,
    ) -> Result<Vec<Name>, DeviceError> {
        let networks = self.registry.remove(name, is_selected);
        self.is_unsaved |= !networks.is_empty();
        let mut result = Ok(());
        for gateway in
            self.registry.gateways.iter().filter(|it| networks.contains(&it.network_name))
        {
            // The other errors mean that no device can connect.
            if let Err(error @ DeviceError::Kernel(_)) = self.set_up(gateway.network, catalog) {
                result = Err(error);
            }
        }
        result.and(self.finish_removals(catalog)).map(|()| networks)
    }

    /// Deletes the gateways that have no devices or no network, and saves earlier removals.
    pub(super) fn finish_removals(&mut self, catalog: &Catalog) -> Result<(), DeviceError> {
        let deleted =
            self.kernel.retain(|network| self.get(network).and(catalog.get(network)).is_some());
        if self.is_unsaved {
            self.file.save(&self.registry).map_err(DeviceError::UnsavedRemoval)?;
            self.is_unsaved = false;
        }
        Ok(deleted?)
    }

    /// Creates or repairs the namespace and the WireGuard link of a gateway.
    pub(super) fn set_up(
        &self,
        network: NetworkId,
        catalog: &Catalog,
    ) -> Result<Running, DeviceError> {
        let gateway = self.get(network).ok_or(DeviceError::Removed)?;
        let record = &catalog.get(network).ok_or(DeviceError::NoNetwork)?.record;
        match self.kernel.set_up(network, &gateway.setup(record.has_v6())) {
            Ok((path, link)) => {
                Ok(Running { gateway: gateway.clone(), link, netns: path.display().to_string() })
            }
            Err(error) => Err(match error.kind() {
                io::ErrorKind::Unsupported => DeviceError::NoWireGuard,
                io::ErrorKind::AddrInUse => DeviceError::PortTaken(gateway.port),
                _ => error.into(),
            }),
        }
    }

    fn get(&self, network: NetworkId) -> Option<&Gateway> {
        self.registry.gateways.iter().find(|it| it.network == network)
    }
}
