//! The list of this host's devices, and the rules for changing it. It never holds a device's private key.

use std::{collections::BTreeSet, hash::Hasher, net::Ipv4Addr, num::NonZeroU16};

use ipnet::IpNet;
use netdb::Name;
use netnode_api::devices::Key;
use netnode_plan::{
    devices::{MAX_NETWORKS, device_addresses},
    records::NetworkId,
};
use serde::{Deserialize, Serialize};
use siphasher::sip128::{Hasher128, SipHasher13};

use crate::settings::Endpoint;

/// Maximum number of devices on one host.
const MAX_DEVICES: usize = 1024;
/// The first UDP port that is tried for a tunnel.
const FIRST_PORT: u16 = 7950;
/// Selects the low 16 bits of an epoch, which is the counter that orders the granting and revoking of a device's
/// access. The low bits are incremented when the device moves to another host or loses one network. The high bits are
/// incremented when it is removed from all networks.
const EPOCHS_OF_ONE_LIFE: u32 = 0xffff;

/// This host's WireGuard tunnels and their devices. One tunnel is kept even after the last device is removed, so that a
/// port forwarding rule on the user's router stays valid.
#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct Registry {
    pub(super) tunnels: Vec<Tunnel>,
    /// Device removals that were made on this host and have not been written to the replicated table yet.
    pub(super) removals: BTreeSet<Removal>,
}

/// A WireGuard interface for devices. A host has several only if the user has chosen several ports, or if release 0.2.0
/// has created one for each network.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Tunnel {
    /// The tunnel's ID, from which the name of its network namespace and the address of its DNS resolver are derived.
    pub(crate) id: NetworkId,
    pub(super) private_key: Key,
    pub(crate) port: u16,
    /// The latest address for reaching this host that a user specified.
    pub(crate) endpoint: Option<String>,
    pub(crate) devices: Vec<Device>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Device {
    pub(crate) name: Name,
    pub(crate) public_key: Key,
    pub(crate) address: Ipv4Addr,
    /// The networks that the device may access, in the order in which DNS searches them for unqualified names.
    pub(crate) networks: Vec<Grant>,
}

/// A device's access to one network.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Grant {
    /// The network's [original ID](netnode_plan::devices::original_id).
    pub(crate) network: NetworkId,
    /// A copy of the name, for listing devices after their network has been removed.
    pub(crate) name: Name,
    /// A counter that orders this grant relative to removals of the device. It is higher than the counter of every
    /// removal that was known when access was granted, so those removals don't revoke this grant.
    pub(super) epoch: u32,
    /// The network's subnets as written to the device's latest WireGuard configuration file. Empty if they are unknown.
    pub(crate) subnets: Vec<IpNet>,
}

/// The permanent record that a device's key has lost its access to one network, or to all networks. It revokes every
/// grant whose epoch is at most `epoch`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Removal {
    pub(super) public_key: [u8; 32],
    pub(super) network: Option<NetworkId>,
    pub(super) epoch: u32,
}

/// A request to add a device, or to add networks to the device with this name and key.
#[derive(Clone)]
pub(crate) struct NewDevice {
    pub(crate) name: Name,
    pub(crate) public_key: Key,
    pub(crate) networks: Vec<Grant>,
    pub(crate) endpoint: Option<String>,
    pub(crate) port: Option<NonZeroU16>,
}

/// Why a device can't be added to the list.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Refusal {
    #[error(
        "device {name} already exists on network {network}; to print its file, run `netdbctl device update {name}`. To \
         replace its key, run `netdbctl device rm {name}` and add it again"
    )]
    Exists { name: Name, network: Name },
    #[error("device {0} has the same public key; generate a separate key for each device")]
    KeyInUse(Name),
    #[error("the device uses UDP port {0}; omit --port, or remove the device first")]
    OtherPort(u16),
    #[error("the UDP port is already in use; specify a free port with --port")]
    PortInUse,
    #[error("networks {0} and {1} have overlapping subnets, so one device cannot reach both")]
    Overlap(Name, Name),
    #[error("a device can have at most {MAX_NETWORKS} networks")]
    TooManyNetworks,
    #[error(
        "this host has the maximum of {MAX_DEVICES} devices; remove a device, or use another host"
    )]
    Full,
}

impl Registry {
    /// Each device with its tunnel.
    pub(super) fn devices(&self) -> impl Iterator<Item = (&Tunnel, &Device)> {
        self.tunnels.iter().flat_map(|tunnel| tunnel.devices.iter().map(move |it| (tunnel, it)))
    }

    /// Adds a device or extends its networks, and returns the ID of its tunnel. New grants get `epoch`. A new tunnel gets
    /// `private_key`, and a free port.
    pub(super) fn add(
        &mut self,
        new: &NewDevice,
        (epoch, private_key): (u32, Key),
        is_free: impl Fn(u16) -> bool,
    ) -> Result<NetworkId, Refusal> {
        let others =
            self.devices().filter(|(_, it)| it.name == new.name && it.public_key != new.public_key);
        if let Some(grant) = others.flat_map(|(_, it)| &it.networks).find(|it| new.has(it.network))
        {
            return Err(Refusal::Exists { name: new.name.clone(), network: grant.name.clone() });
        }
        let is_full = self.devices().count() >= MAX_DEVICES;
        let index = self.select_tunnel(new, private_key, is_free)?;
        let tunnel = self.tunnels.get_mut(index).ok_or(Refusal::Full)?;
        if tunnel.devices.iter().all(|it| it.public_key != new.public_key) {
            let mut addresses = device_addresses(&new.public_key.0).filter(|_| !is_full);
            let address = addresses.find(|at| tunnel.devices.iter().all(|it| it.address != *at));
            let (name, public_key, address) =
                (new.name.clone(), new.public_key, address.ok_or(Refusal::Full)?);
            tunnel.devices.push(Device { name, public_key, address, networks: Vec::new() });
        }
        for device in tunnel.devices.iter_mut().filter(|it| it.public_key == new.public_key) {
            device.grant(new, epoch)?;
        }
        tunnel.endpoint = new.endpoint.clone().or(tunnel.endpoint.take());
        let id = tunnel.id;
        self.prune();
        Ok(id)
    }

    /// Finds or creates the tunnel for a device, and returns its index.
    fn select_tunnel(
        &mut self,
        new: &NewDevice,
        private_key: Key,
        is_free: impl Fn(u16) -> bool,
    ) -> Result<usize, Refusal> {
        let (port, first) =
            (new.port.map(NonZeroU16::get), new.networks.first().map(|it| it.network));
        let with = |is_match: &dyn Fn(&Device) -> bool| {
            self.tunnels.iter().enumerate().find(|(_, it)| it.devices.iter().any(is_match))
        };
        let is_same = |it: &Device| it.public_key == new.public_key && it.name == new.name;
        let is_on_first = |it: &Device| it.networks.iter().any(|it| Some(it.network) == first);
        if let Some((index, own)) =
            with(&|it| is_same(it) && is_on_first(it)).or_else(|| with(&is_same))
        {
            return if port.is_none_or(|it| it == own.port) {
                Ok(index)
            } else {
                Err(Refusal::OtherPort(own.port))
            };
        }
        let existing = match port {
            Some(port) => self.tunnels.iter().position(|it| it.port == port),
            None => with(&is_on_first).map(|(index, _)| index).or(self.tunnels.first().map(|_| 0)),
        };
        if let Some(index) = existing {
            return Ok(index);
        }
        let port =
            port.map_or(FIRST_PORT..=u16::MAX, |port| port..=port).find(|port| is_free(*port));
        let port = port.ok_or(Refusal::PortInUse)?;
        let id = derive_id([&private_key.0[..]]);
        let endpoints = self.tunnels.iter().filter_map(|it| it.endpoint.as_deref());
        let endpoint =
            endpoints.filter_map(Endpoint::split).map(|(host, _)| host.to_owned()).next();
        self.tunnels.push(Tunnel { id, private_key, port, endpoint, devices: Vec::new() });
        Ok(self.tunnels.len() - 1)
    }

    /// Deletes the selected grants, and the devices that are left without a network.
    pub(super) fn discard(&mut self, is_selected: impl Fn(&Device, &Grant) -> bool) {
        for tunnel in &mut self.tunnels {
            for device in &mut tunnel.devices {
                let before = device.clone();
                device.networks.retain(|grant| !is_selected(&before, grant));
            }
            tunnel.devices.retain(|device| !device.networks.is_empty());
        }
        self.prune();
    }

    fn prune(&mut self) {
        if self.devices().next().is_some() {
            self.tunnels.retain(|tunnel| !tunnel.devices.is_empty());
        } else {
            self.tunnels.truncate(1);
        }
    }
}

impl Tunnel {
    /// The ID of a device's gateway, which all devices with the same list of networks share.
    pub(super) fn gateway_of(&self, device: &Device) -> NetworkId {
        derive_id(
            [&self.id]
                .into_iter()
                .chain(device.networks.iter().map(|it| &it.network))
                .map(|id| &id.0[..]),
        )
    }
}

impl Device {
    /// Gives the device access to the requested networks. For a network that the device already has, only updates the
    /// recorded subnets.
    fn grant(&mut self, new: &NewDevice, epoch: u32) -> Result<(), Refusal> {
        if self.name != new.name {
            return Err(Refusal::KeyInUse(self.name.clone()));
        }
        for wanted in &new.networks {
            match self.networks.iter_mut().find(|it| it.network == wanted.network) {
                Some(own) => own.subnets.clone_from(&wanted.subnets),
                None => self.networks.push(Grant { epoch, ..wanted.clone() }),
            }
        }
        for (index, one) in self.networks.iter().enumerate() {
            let overlaps = |other: &&Grant| {
                one.subnets
                    .iter()
                    .any(|a| other.subnets.iter().any(|b| a.contains(b) || b.contains(a)))
            };
            if let Some(other) = self.networks.iter().take(index).find(overlaps) {
                return Err(Refusal::Overlap(other.name.clone(), one.name.clone()));
            }
        }
        if self.networks.len() > MAX_NETWORKS { Err(Refusal::TooManyNetworks) } else { Ok(()) }
    }

    /// Builds the records that revoke the device's access to the selected networks. With `is_whole`, the records revoke
    /// all access of the device's key until it is added again, including access granted on other hosts that this host
    /// hasn't heard of yet.
    pub(super) fn removals(
        &self,
        is_selected: impl Fn(&Grant) -> bool,
        is_whole: bool,
    ) -> Vec<Removal> {
        let selected = self.networks.iter().filter(|it| is_selected(it));
        let removal = |it: &Grant| Removal {
            public_key: self.public_key.0,
            network: (!is_whole).then_some(it.network),
            epoch: if is_whole { it.epoch | EPOCHS_OF_ONE_LIFE } else { it.epoch },
        };
        selected.map(removal).collect()
    }
}

impl Grant {
    pub(crate) fn new(network: NetworkId, name: Name, subnets: Vec<IpNet>) -> Self {
        Self { network, name, epoch: 0, subnets }
    }

    /// Whether one of the removals ends this grant of a device.
    pub(super) fn is_removed(&self, device: &Device, removals: &BTreeSet<Removal>) -> bool {
        removals_of(removals, device.public_key)
            .any(|it| it.network.is_none_or(|on| on == self.network) && self.epoch <= it.epoch)
    }
}

impl NewDevice {
    pub(super) fn has(&self, network: NetworkId) -> bool {
        self.networks.iter().any(|it| it.network == network)
    }
}

/// Returns the epoch (an ordering counter) for newly granted access. It is higher than that of every known removal of
/// this device key, so that none of them revokes the new access.
pub(super) fn next_epoch(removals: &BTreeSet<Removal>, key: Key) -> u32 {
    removals_of(removals, key).map(|it| it.epoch.saturating_add(1)).max().unwrap_or(0)
}

fn removals_of(all: &BTreeSet<Removal>, Key(public_key): Key) -> impl Iterator<Item = &Removal> {
    all.range(Removal { public_key, network: None, epoch: 0 }..)
        .take_while(move |it| it.public_key == public_key)
}

fn derive_id<'a>(parts: impl IntoIterator<Item = &'a [u8]>) -> NetworkId {
    let mut hasher = SipHasher13::new();
    parts.into_iter().for_each(|part| hasher.write(part));
    NetworkId(hasher.finish128().as_bytes())
}
