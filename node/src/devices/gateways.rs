//! Keeps the state file and the kernel in line with the list of devices. All functions block.
//!
//! A full disk must never prevent the removal of a device.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::Path,
};

use netnode_api::devices::Key;
use netnode_kernel::{DeviceGateways, Sandboxes, SeenWireGuard, TunnelSetup};
use netnode_plan::{records::NetworkId, wireguard};

use super::{
    DeviceError,
    file::Stored,
    registry::{NewDevice, Registry, Removal, Tunnel},
};
use crate::{
    runtime::{
        state_dir::StateEntry,
        state_file::{Recovery, StateFile, StateFileError},
    },
    wireguard::is_udp_port_free,
};

const RECOVERY: Recovery = Recovery::Manual(
    "move it aside, start netnode, and run `netdbctl device update` for each device",
);

/// Fails if the devices file would keep the daemon from starting.
pub(crate) fn check_file(state_dir: &Path) -> Result<(), StateFileError> {
    StateFile::new(state_dir, StateEntry::Devices, RECOVERY).check::<Stored>()
}

pub(super) struct Gateways {
    pub(super) registry: Registry,
    file: StateFile,
    /// Whether the file still lists a removed device.
    is_unsaved: bool,
    kernel: DeviceGateways,
}

/// A tunnel that exists in the kernel.
pub(crate) struct Running {
    pub(crate) tunnel: Tunnel,
    pub(crate) link: SeenWireGuard,
    /// The path of each gateway's namespace.
    pub(super) gateways: BTreeMap<NetworkId, String>,
}

impl Gateways {
    pub(super) fn load(state_dir: &Path, sandboxes: Sandboxes) -> Result<Self, DeviceError> {
        let file = StateFile::new(state_dir, StateEntry::Devices, RECOVERY);
        let registry = file.load::<Stored>().map_err(DeviceError::Load)?.into();
        let kernel = DeviceGateways::new(&state_dir.join(StateEntry::Namespaces), sandboxes)?;
        Ok(Self { registry, file, is_unsaved: false, kernel })
    }

    /// Saves a new device, or additional networks for an existing device, and returns the ID of its WireGuard tunnel.
    /// The device can connect only after [`Self::set_up`] has been called.
    pub(super) fn add(&mut self, new: &NewDevice, epoch: u32) -> Result<NetworkId, DeviceError> {
        let (mut registry, mut private_key) = (self.registry.clone(), Key([0; 32]));
        getrandom::fill(&mut private_key.0)?;
        let tunnel = registry.add(new, (epoch, private_key), is_udp_port_free)?;
        self.file.save(&Stored::from(&registry)).map_err(DeviceError::Save)?;
        self.registry = registry;
        Ok(tunnel)
    }

    /// Applies a change that takes access away, and disconnects the affected devices before it saves the file.
    pub(super) fn restrict(
        &mut self,
        change: impl FnOnce(&mut Registry),
    ) -> Result<(), DeviceError> {
        let before = self.registry.clone();
        change(&mut self.registry);
        self.is_unsaved |= self.registry != before;
        let mut result = Ok(());
        for tunnel in self.registry.tunnels.iter().filter(|it| !before.tunnels.contains(it)) {
            // Report only errors from the kernel. Any other error means that no device can connect through this tunnel,
            // so the access is revoked anyway.
            if let Err(error @ DeviceError::Kernel(_)) = self.set_up(tunnel.id) {
                result = Err(error);
            }
        }
        result.and(self.finish_removals())
    }

    /// Revokes the devices' access to networks, as recorded in `removals`.
    pub(super) fn apply(&mut self, removals: &BTreeSet<Removal>) -> Result<(), DeviceError> {
        self.restrict(|registry| {
            registry.discard(|device, grant| grant.is_removed(device, removals));
            registry.removals.retain(|it| !removals.contains(it));
        })
    }

    /// Deletes the tunnels and gateways that have no devices, and saves earlier removals.
    pub(super) fn finish_removals(&mut self) -> Result<(), DeviceError> {
        let used =
            self.registry.devices().flat_map(|(tunnel, it)| [tunnel.id, tunnel.gateway_of(it)]);
        let used: BTreeSet<_> = used.collect();
        let deleted = self.kernel.retain(|id| used.contains(&id));
        if self.is_unsaved {
            self.file.save(&Stored::from(&self.registry)).map_err(DeviceError::UnsavedRemoval)?;
            self.is_unsaved = false;
        }
        Ok(deleted?)
    }

    /// Creates or repairs the WireGuard link of a tunnel, and the namespaces of its gateways.
    pub(super) fn set_up(&self, id: NetworkId) -> Result<Running, DeviceError> {
        let (tunnel, _) =
            self.registry.devices().find(|(it, _)| it.id == id).ok_or(DeviceError::Removed)?;
        let peers = tunnel
            .devices
            .iter()
            .map(|it| (wireguard::Key(it.public_key.0), (it.address, tunnel.gateway_of(it))));
        let setup = TunnelSetup {
            private_key: tunnel.private_key.0,
            port: tunnel.port,
            peers: peers.collect(),
        };
        match self.kernel.set_up(id, &setup) {
            Ok((link, gateways)) => Ok(Running { tunnel: tunnel.clone(), link, gateways }),
            Err(error) => Err(match error.kind() {
                io::ErrorKind::Unsupported => DeviceError::NoWireGuard,
                io::ErrorKind::AddrInUse => DeviceError::PortTaken(tunnel.port),
                _ => error.into(),
            }),
        }
    }

    /// The IDs of the tunnels that have devices.
    pub(super) fn used_tunnels(&self) -> BTreeSet<NetworkId> {
        self.registry.devices().map(|(tunnel, _)| tunnel.id).collect()
    }
}
