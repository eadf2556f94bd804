//! An endpoint: one sandbox's interface on one network, and where packets for it have to go.

use alloc::{collections::BTreeMap, string::String, vec::Vec};
use core::net::IpAddr;

use ipnet::IpNet;
use netdb_gossip_core::identity::{Name, NodeId};
use serde::{Deserialize, Serialize};

use super::{
    Backend, MAX_MTU, MAX_WEIGHT, MIN_MTU, Mac, NetworkId, PeerError, Record, peer::check_tunnels,
};

/// The most aliases in an endpoint's row.
pub const MAX_ALIASES: usize = 32;
/// The most addresses of an endpoint.
pub const MAX_ADDRESSES: usize = 16;
/// The most bytes of a sandbox's id.
pub const MAX_SANDBOX: usize = 128;

/// A sandbox's interface on a network. The row's key is the endpoint's id, its owner the node that the endpoint is
/// on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndpointRecord {
    /// The network that it is on.
    pub network: NetworkId,
    /// Its name there.
    pub name: Name,
    /// Further names: the first short ones. [`AliasesRecord`](super::AliasesRecord)s have all, if there are others.
    pub aliases: Vec<Name>,
    /// Its addresses, each with the prefix length of its subnet.
    pub addresses: Vec<IpNet>,
    /// Its hardware address.
    pub mac: Mac,
    /// The sandbox, as the container runtime calls it.
    pub netns: String,
    /// Tunnel addresses of its node, the preferred one first; none on a network without tunnels.
    pub tunnels: Vec<IpAddr>,
    /// Number of its moves to another node: the row with the highest number wins.
    pub moves: u32,
    /// The MTU that its node allows for it, in bytes.
    pub mtu: u32,
    /// Its role in a service, if it is a backend.
    pub backend: Option<Backend>,
}

/// The row that counts if several nodes have one for an endpoint: that with the most moves, then that of the highest
/// node id.
pub(crate) fn latest<T>(
    rows: &BTreeMap<NodeId, T>,
    moves: impl Fn(&T) -> u32,
) -> Option<(NodeId, &T)> {
    let latest = rows.iter().max_by_key(|(node, row)| (moves(row), **node));
    latest.map(|(node, row)| (*node, row))
}

/// Why an endpoint is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EndpointError {
    /// It has no address, or too many.
    #[error("an endpoint must have 1 to {MAX_ADDRESSES} addresses, but this endpoint has {0}")]
    Addresses(usize),
    /// Not an address that one interface can have.
    #[error("{0} is not a valid endpoint address")]
    Address(IpNet),
    /// A multicast address, or all zero.
    #[error("{0} is not a valid unicast MAC address")]
    Mac(Mac),
    /// Over [`MAX_ALIASES`].
    #[error("too many aliases: {0} (maximum {MAX_ALIASES})")]
    TooManyAliases(usize),
    /// Over [`MAX_SANDBOX`].
    #[error("the network namespace ID is too long: {0} bytes (maximum {MAX_SANDBOX})")]
    Sandbox(usize),
    /// No link has such an MTU.
    #[error("invalid MTU {0}: must be between {MIN_MTU} and {MAX_MTU}")]
    Mtu(u32),
    /// Over [`MAX_WEIGHT`].
    #[error("invalid weight {0}: must be between 0 and {MAX_WEIGHT}")]
    Weight(u16),
    /// A tunnel address of its node.
    #[error(transparent)]
    Tunnel(#[from] PeerError),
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
