//! The record of an endpoint, from which other hosts learn a sandbox's names and addresses and where to send
//! its packets.

use alloc::{collections::BTreeMap, format, string::String, vec::Vec};
use core::net::IpAddr;

use ipnet::IpNet;
use netdb_gossip_core::identity::{Name, NodeId};
use serde::{Deserialize, Serialize};

use super::{
    Backend, EndpointId, MAX_MTU, MAX_WEIGHT, MIN_MTU, Mac, NetworkId, PeerError, Record,
    peer::check_tunnels,
};

/// Maximum number of aliases in an endpoint's row.
pub const MAX_ALIASES: usize = 32;
/// Maximum number of addresses of an endpoint.
pub const MAX_ADDRESSES: usize = 16;
/// Maximum length of a sandbox ID, in bytes.
pub const MAX_SANDBOX: usize = 128;

/// A sandbox's interface on a network. The row's key is the endpoint ID, and its owner is the endpoint's
/// node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndpointRecord {
    /// The network that the endpoint is attached to.
    pub network: NetworkId,
    /// The endpoint's DNS name on that network.
    pub name: Name,
    /// The first short aliases. If there are more, [`AliasesRecord`](super::AliasesRecord)s contain the full
    /// list.
    pub aliases: Vec<Name>,
    /// The IP addresses, each with the prefix length of its subnet.
    pub addresses: Vec<IpNet>,
    /// The MAC address of the interface.
    pub mac: Mac,
    /// The container runtime's identifier for the sandbox.
    pub netns: String,
    /// The node's tunnel addresses, in order of preference. Empty on a network without tunnels.
    pub tunnels: Vec<IpAddr>,
    /// The number of times the endpoint has moved between nodes. If several nodes have a row for the
    /// endpoint, the highest count wins.
    pub moves: u32,
    /// The MTU that the node allows for the endpoint, in bytes.
    pub mtu: u32,
    /// The endpoint's role in a service, if it is a backend.
    pub backend: Option<Backend>,
}

/// Selects the winner among several nodes' rows for one endpoint: the highest move count, then the highest
/// node ID.
pub(crate) fn latest<T>(
    rows: &BTreeMap<(EndpointId, NodeId), T>,
    id: EndpointId,
    moves: impl Fn(&T) -> u32,
) -> Option<(NodeId, &T)> {
    let rows = rows.range((id, NodeId([0; 16]))..).take_while(|((of, _), _)| *of == id);
    rows.map(|((_, node), row)| (*node, row)).max_by_key(|(node, row)| (moves(row), *node))
}

/// The reason why an endpoint is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EndpointError {
    /// The endpoint has no addresses, or too many.
    #[error("an endpoint must have 1 to {MAX_ADDRESSES} addresses, but this endpoint has {0}")]
    Addresses(usize),
    /// The address is multicast, loopback or unspecified.
    #[error("{0} is not a valid endpoint address")]
    Address(IpNet),
    /// The MAC address is multicast or all zeros.
    #[error("{0} is not a valid unicast MAC address")]
    Mac(Mac),
    /// There are more than [`MAX_ALIASES`] aliases.
    #[error("too many aliases: {0} (maximum {MAX_ALIASES})")]
    TooManyAliases(usize),
    /// The sandbox ID is longer than [`MAX_SANDBOX`].
    #[error("the network namespace ID is too long: {0} bytes (maximum {MAX_SANDBOX})")]
    Sandbox(usize),
    /// The MTU is out of range.
    #[error("invalid MTU {0}: must be between {MIN_MTU} and {MAX_MTU}")]
    Mtu(u32),
    /// The weight exceeds [`MAX_WEIGHT`].
    #[error("invalid weight {0}: must be between 0 and {MAX_WEIGHT}")]
    Weight(u16),
    /// The node's tunnel addresses are invalid.
    #[error(transparent)]
    Tunnel(#[from] PeerError),
}

/// The name of the endpoints that attach a host itself to a network, either as the router of a routed overlay or
/// because of the `host_access` setting.
pub fn host_endpoint_name(node: NodeId) -> String {
    format!("host-{}", node.short())
}

/// Whether netnode created the endpoint with this name and sandbox automatically, to connect the host `owner` or that
/// host's devices (laptops and phones) to the network. Such an endpoint is removed together with its network.
pub fn is_for_host(owner: NodeId, name: &str, netns: &str) -> bool {
    (netns == "host" && name == host_endpoint_name(owner))
        || name.starts_with(&format!("devices-{}-", owner.short()))
}

impl EndpointRecord {
    /// Applies [`is_for_host`] to this endpoint.
    pub fn is_for_host(&self, owner: NodeId) -> bool {
        is_for_host(owner, self.name.as_str(), &self.netns)
    }
}

impl Record for EndpointRecord {
    type Error = EndpointError;

    fn check(&self) -> Result<(), EndpointError> {
        if !(1..=MAX_ADDRESSES).contains(&self.addresses.len()) {
            return Err(EndpointError::Addresses(self.addresses.len()));
        }
        let bad = |net: &&IpNet| {
            let address = net.addr();
            address.is_multicast() || address.is_unspecified() || address.is_loopback()
        };
        if let Some(bad) = self.addresses.iter().find(bad) {
            return Err(EndpointError::Address(*bad));
        }
        if !self.mac.is_an_interfaces() {
            return Err(EndpointError::Mac(self.mac));
        }
        if self.aliases.len() > MAX_ALIASES {
            return Err(EndpointError::TooManyAliases(self.aliases.len()));
        }
        if self.netns.len() > MAX_SANDBOX {
            return Err(EndpointError::Sandbox(self.netns.len()));
        }
        if !(MIN_MTU..=MAX_MTU).contains(&self.mtu) {
            return Err(EndpointError::Mtu(self.mtu));
        }
        if let Some(backend) = self.backend.as_ref().filter(|b| b.weight > MAX_WEIGHT) {
            return Err(EndpointError::Weight(backend.weight));
        }
        Ok(check_tunnels(&self.tunnels)?)
    }
}
