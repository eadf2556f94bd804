//! One subnet of a network: its prefix and its special addresses.

use alloc::collections::BTreeMap;
use core::net::IpAddr;

use ipnet::IpNet;
use netdb_gossip_core::identity::Name;
use serde::{Deserialize, Serialize};

/// Maximum number of auxiliary addresses of a subnet.
pub const MAX_AUX: usize = 64;

/// A subnet of a network.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Subnet {
    /// The network address and prefix length.
    pub prefix: IpNet,
    /// The gateway address, which must be inside the prefix.
    pub gateway: Option<IpAddr>,
    /// The range from which endpoints get addresses; the whole subnet if not set.
    pub range: Option<IpNet>,
    /// Addresses that other devices use, by device name. They are never allocated to an endpoint.
    pub aux: BTreeMap<Name, IpAddr>,
}

/// The reason why a subnet is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SubnetError {
    /// The prefix has host bits set.
    #[error("{0} has host bits set; did you mean {network}?", network = .0.trunc())]
    HostBits(IpNet),
    /// The prefix is multicast, loopback, unspecified or link-local.
    #[error(
        "cannot use {0} as a subnet: multicast, loopback, unspecified and link-local addresses are not allowed"
    )]
    Unusable(IpNet),
    /// The subnet can't hold both a gateway and an endpoint.
    #[error("subnet {0} is too small to hold an endpoint")]
    TooSmall(IpNet),
    /// The gateway is outside the subnet.
    #[error("gateway {gateway} is outside subnet {prefix}")]
    GatewayOutside {
        /// The rejected gateway address.
        gateway: IpAddr,
        /// The subnet that must contain the gateway.
        prefix: IpNet,
    },
    /// The IP range is outside the subnet.
    #[error("ip-range {range} is outside subnet {prefix}")]
    RangeOutside {
        /// The rejected range.
        range: IpNet,
        /// The subnet that must contain the range.
        prefix: IpNet,
    },
    /// An auxiliary address is outside the subnet.
    #[error("aux-address {name}={address} is outside subnet {prefix}")]
    AuxOutside {
        /// The device's name.
        name: Name,
        /// The rejected address.
        address: IpAddr,
        /// The subnet that must contain the address.
        prefix: IpNet,
    },
    /// The gateway is the network or broadcast address.
    #[error("cannot use {address}: it is the network or broadcast address of {prefix}")]
    Reserved {
        /// The rejected address.
        address: IpAddr,
        /// The subnet in which the address is reserved.
        prefix: IpNet,
    },
    /// There are more than [`MAX_AUX`] auxiliary addresses.
    #[error("too many auxiliary addresses: {0} (maximum {MAX_AUX})")]
    TooManyAux(usize),
}

impl Subnet {
    /// A subnet with neither gateway, range nor auxiliary addresses.
    pub fn of(prefix: IpNet) -> Self {
        Self { prefix, gateway: None, range: None, aux: BTreeMap::new() }
    }

    /// Whether the two subnets have addresses in common.
    pub fn overlaps(&self, other: &Self) -> bool {
        self.prefix.contains(&other.prefix) || other.prefix.contains(&self.prefix)
    }

    /// Whether the address is inside the subnet, and is not its network or broadcast address.
    pub fn has_room_for(&self, address: IpAddr) -> bool {
        self.prefix.contains(&address) && !is_reserved(&self.prefix, address)
    }

    pub(super) fn check(&self) -> Result<(), SubnetError> {
        let prefix = self.prefix;
        if prefix.trunc() != prefix {
            return Err(SubnetError::HostBits(prefix));
        }
        if prefix.prefix_len() == 0 || is_unusable(prefix.addr()) {
            return Err(SubnetError::Unusable(prefix));
        }
        if prefix.prefix_len() + 1 > prefix.max_prefix_len() {
            return Err(SubnetError::TooSmall(prefix));
        }
        if let Some(gateway) = self.gateway {
            if !prefix.contains(&gateway) {
                return Err(SubnetError::GatewayOutside { gateway, prefix });
            }
            if is_reserved(&prefix, gateway) {
                return Err(SubnetError::Reserved { address: gateway, prefix });
            }
        }
        if let Some(range) = self.range.filter(|range| !prefix.contains(range)) {
            return Err(SubnetError::RangeOutside { range, prefix });
        }
        if self.aux.len() > MAX_AUX {
            return Err(SubnetError::TooManyAux(self.aux.len()));
        }
        match self.aux.iter().find(|(_, address)| !prefix.contains(*address)) {
            Some((name, address)) => {
                Err(SubnetError::AuxOutside { name: name.clone(), address: *address, prefix })
            }
            None => Ok(()),
        }
    }
}

/// Whether an address is the first of a subnet or, in IPv4, the last. Subnets of two addresses reserve none (RFC
/// 3021, RFC 6164).
fn is_reserved(prefix: &IpNet, address: IpAddr) -> bool {
    if prefix.prefix_len() + 1 >= prefix.max_prefix_len() {
        return false;
    }
    address == prefix.network() || (address.is_ipv4() && address == prefix.broadcast())
}

fn is_unusable(address: IpAddr) -> bool {
    let link_local = match address {
        IpAddr::V4(address) => address.is_link_local() || address.is_broadcast(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    };
    address.is_unspecified() || address.is_loopback() || address.is_multicast() || link_local
}
