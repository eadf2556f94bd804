//! Request and response types for devices: laptops and phones that reach a network with a WireGuard client.

use std::{
    fmt,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    num::NonZeroU16,
    str::FromStr,
};

use data_encoding::BASE64;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A WireGuard key, which is written in Base64.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(try_from = "String", into = "String")]
#[schemars(rename = "WireGuardKey")]
pub struct Key(pub [u8; 32]);

/// A request to add a device. The daemon never receives the device's private key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct AddDevice {
    /// The name of the device.
    pub name: String,
    /// The name, ID or ID prefix of the network.
    pub network: String,
    /// Additional networks for the device. Short DNS names are looked up in `network` first, and then in these networks
    /// in order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub more_networks: Vec<String>,
    /// The device's public key. If the device already exists with this key, the requested networks are added to its
    /// existing networks.
    pub public_key: Key,
    /// The name or address at which devices reach this host, with an optional port. It becomes the default for later
    /// devices.
    pub endpoint: Option<String>,
    /// The UDP port on which this host listens for the device. The default is the port of the host's earlier devices, or
    /// the first free port from 7950.
    pub port: Option<NonZeroU16>,
}

/// A request to update an existing device and return its current settings. The device keeps its key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct UpdateDevice {
    /// Networks to add to the device.
    pub networks: Vec<String>,
    /// The name or address at which devices reach this host, as in `AddDevice`.
    pub endpoint: Option<String>,
    /// Move the device from another host to this host. The other host then stops accepting the device's connections.
    pub move_here: bool,
}

/// The settings for a new device's WireGuard client.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DeviceConfig {
    /// The device's addresses inside the tunnel.
    pub addresses: Vec<IpAddr>,
    /// The DNS settings, unless this host doesn't serve DNS.
    pub dns: Option<DeviceDns>,
    /// The MTU in bytes.
    pub mtu: u32,
    /// The public key of this host, which is the device's WireGuard peer.
    pub host_public_key: Key,
    /// The address and port at which the device reaches this host.
    pub endpoint: String,
    /// The subnets to route through the tunnel.
    pub allowed_ips: Vec<String>,
    /// The steps that may still be required before the device can connect.
    pub warnings: Vec<String>,
}

/// The DNS settings of a device.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DeviceDns {
    /// The name server, which also forwards queries for external names.
    pub server: IpAddr,
    /// The search domain.
    pub domain: String,
}

/// A device's access to one network. The statistics restart when the host reboots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Device {
    /// The name of the device.
    pub name: String,
    /// The name of the network.
    pub network: String,
    /// The name of the host that the device connects to. Only that host has the device's statistics.
    #[serde(default)]
    pub host: String,
    /// The device's public key.
    pub public_key: Key,
    /// The device's address inside the tunnel.
    pub address: Ipv4Addr,
    /// The UDP port that the device connects to.
    pub port: u16,
    /// The address from which the device last connected.
    pub endpoint: Option<SocketAddr>,
    /// The seconds since the last handshake, if there was one.
    pub last_handshake_age_s: Option<u64>,
    /// The bytes received from the device.
    pub received_bytes: u64,
    /// The bytes sent to the device.
    pub sent_bytes: u64,
    /// The problems that prevent the device from connecting.
    pub notes: Vec<String>,
}

/// The query of a request to remove a device.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RemoveDevice {
    /// Remove the device only from this network.
    pub network: Option<String>,
    /// The name of the host that the device connects to. If this is omitted and several hosts have a device of this
    /// name, this host's device is removed.
    #[serde(default)]
    pub host: Option<String>,
}

/// A device that has been removed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RemovedDevice {
    /// The name of the device.
    pub name: String,
    /// The networks that the device has lost access to.
    pub networks: Vec<String>,
}

impl FromStr for Key {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let bytes = BASE64.decode(text.trim_start_matches('\u{feff}').trim().as_bytes()).ok();
        let key = bytes.and_then(|bytes| bytes.try_into().ok()).filter(|key| *key != [0; 32]);
        key.map(Self).ok_or("expected a WireGuard key of 44 characters, as `wg pubkey` prints it")
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&BASE64.encode(&self.0))
    }
}

impl TryFrom<String> for Key {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

impl From<Key> for String {
    fn from(key: Key) -> Self {
        key.to_string()
    }
}
