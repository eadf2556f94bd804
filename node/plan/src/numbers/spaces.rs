//! Defines the allocation spaces, and maps their numbers to addresses, subnets and VNIs.
//!
//! A [`ring`](crate::numbers::ring) allocates numbers from 0. All nodes must interpret them identically, so
//! nothing here depends on the node.

use alloc::vec::Vec;

use ipnet::IpNet;

use crate::{
    numbers::ring::{Space, SpaceError},
    records::{MAX_VNI, NetworkId, NetworkRecord, Pool, Subnet, number_in},
};
use core::net::IpAddr;

/// The lowest VNI that is allocated automatically. Lower VNIs are left to users and to other software that
/// any host may later run on the same UDP port, because VNIs must be unique in a kernel. Docker swarm starts
/// at 4097, and Calico uses 4096.
pub const FIRST_VNI: u32 = 1 << 20;

/// The cluster-wide identifier of an allocation space.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SpaceId {
    /// Subnets from the IPv4 pool.
    Pool4,
    /// Subnets from the IPv6 pool.
    Pool6,
    /// VXLAN network identifiers.
    Vni,
    /// The addresses of a subnet, identified by its index among the network's subnets.
    Subnet(NetworkId, u8),
}

impl SpaceId {
    /// Encodes the ID for use in row keys.
    pub fn to_bytes(self) -> Vec<u8> {
        match self {
            Self::Pool4 => b"pool4".to_vec(),
            Self::Pool6 => b"pool6".to_vec(),
            Self::Vni => b"vni".to_vec(),
            Self::Subnet(NetworkId(id), index) => [id.as_slice(), &[index]].concat(),
        }
    }

    /// Decodes the output of [`SpaceId::to_bytes`].
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        match bytes {
            b"pool4" => Some(Self::Pool4),
            b"pool6" => Some(Self::Pool6),
            b"vni" => Some(Self::Vni),
            _ => {
                let (id, index) = bytes.split_first_chunk::<16>()?;
                let [index] = index else { return None };
                Some(Self::Subnet(NetworkId(*id), *index))
            }
        }
    }
}

/// The space of VNIs.
///
/// # Errors
/// Never fails. The return type matches the other space constructors.
pub fn vnis() -> Result<Space, SpaceError> {
    let size = u128::from(MAX_VNI) + 1;
    Space::new(size, u128::from(FIRST_VNI)..size, [0])
}

/// Builds the allocation space for the addresses of a subnet. Dynamic allocation uses only the subnet's `--ip-range`,
/// if it has one.
///
/// The network, broadcast, gateway and auxiliary addresses are reserved. The first address of the IP range is reserved
/// too, because it looks like a network address to users and to Docker.
///
/// # Errors
/// The subnet is all of IPv6.
pub fn addresses(subnet: &Subnet) -> Result<Space, SpaceError> {
    let prefix = subnet.prefix;
    let size = size_of(&prefix).ok_or(SpaceError::Empty)?;
    let range = subnet.range.unwrap_or(prefix);
    let number = |address: IpAddr| number_in(&prefix, address).unwrap_or(0);
    let window = number(range.network())..number(range.broadcast()) + 1;
    let ends = [prefix.network(), prefix.broadcast()];
    let ends = ends.into_iter().filter(|address| !subnet.has_room_for(*address));
    let first = subnet.range.iter().filter(|range| looks_like_network(range)).map(IpNet::network);
    let taken = subnet.gateway.into_iter().chain(subnet.aux.values().copied());
    Space::new(size, window, ends.chain(first).chain(taken).map(number)).map(Space::recycling)
}

/// A subnet has no address left for endpoints.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{0} has no addresses for endpoints after reserving the network, gateway and auxiliary addresses; specify a \
     larger --ip-range or --subnet"
)]
pub struct NoRoom(pub IpNet);

/// Checks that a new subnet has at least one address for dynamic allocation.
///
/// # Errors
/// All addresses are reserved.
pub fn check_room(subnet: &Subnet) -> Result<(), NoRoom> {
    let room = addresses(subnet).map_or(0, |space| space.dynamic());
    if room > 0 { Ok(()) } else { Err(NoRoom(subnet.range.unwrap_or(subnet.prefix))) }
}

impl NetworkRecord {
    /// Returns the subnets of network `id`, each with the ID of its address space.
    pub fn spaces(&self, id: NetworkId) -> impl Iterator<Item = (SpaceId, &Subnet)> {
        (0..).map(move |index| SpaceId::Subnet(id, index)).zip(&self.subnets)
    }
}

impl Pool {
    /// The allocation space of the pool's subnets.
    ///
    /// # Errors
    /// Never fails. The return type matches the other space constructors.
    pub fn space(&self) -> Result<Space, SpaceError> {
        Space::plain(self.count())
    }
}

/// Whether the first address of a range looks like a network address.
fn looks_like_network(range: &IpNet) -> bool {
    range.prefix_len() + 1 < range.max_prefix_len()
}

fn size_of(prefix: &IpNet) -> Option<u128> {
    1_u128.checked_shl((prefix.max_prefix_len() - prefix.prefix_len()).into())
}

#[cfg(test)]
mod tests {
    use netdb_gossip_core::identity::Name;
    use proptest::prelude::*;

    use super::*;
    use crate::records::address_in;

    fn net(text: &str) -> IpNet {
        text.parse().unwrap()
    }

    #[test]
    fn subnet_reserves_network_gateway_auxiliary_and_broadcast_addresses() {
        let mut subnet = Subnet::of(net("192.168.0.0/16"));
        subnet.range = Some(net("192.168.41.0/24"));
        subnet.gateway = Some("192.168.41.1".parse().unwrap());
        let name = Name::new("favorite_ip_ever").unwrap();
        subnet.aux.insert(name, "192.168.41.2".parse().unwrap());
        let space = addresses(&subnet).unwrap();
        assert_eq!((space.size(), space.dynamic()), (65_536, 253));
        let reserved: Vec<_> = space.reserved().iter().copied().collect();
        assert_eq!(reserved, [0, 0x2900, 0x2901, 0x2902, 0xffff]);
        assert_eq!(address_in(&subnet.prefix, 0x2903), "192.168.41.3".parse().ok());
    }

    #[test]
    fn ipv6_subnet_reserves_no_broadcast_address() {
        let space = addresses(&Subnet::of(net("fd00::/64"))).unwrap();
        assert_eq!(space.reserved().iter().copied().collect::<Vec<_>>(), [0]);
        assert_eq!(space.size(), 1 << 64);
        assert!(addresses(&Subnet::of(net("::/1"))).is_ok());
        assert_eq!(addresses(&Subnet::of(net("10.0.0.0/31"))).unwrap().reserved().len(), 0);
    }

    #[test]
    fn subnet_needs_at_least_one_allocatable_address() {
        let room = |prefix: &str, range: Option<&str>, gateway: &str| {
            let subnet = Subnet {
                range: range.map(net),
                gateway: gateway.parse().ok(),
                ..Subnet::of(net(prefix))
            };
            check_room(&subnet).is_ok()
        };
        assert!(!room("10.9.0.0/24", Some("10.9.0.1/32"), "10.9.0.1"));
        assert!(!room("10.9.0.0/24", Some("10.9.0.0/31"), "10.9.0.1"));
        assert!(room("10.9.0.0/24", Some("10.9.0.2/32"), "10.9.0.1"));
        assert!(room("10.9.0.0/30", None, "10.9.0.1") && room("10.9.0.0/31", None, "10.9.0.1"));
        assert!(!room("fd00::/64", Some("fd00::1/128"), "fd00::1"));
    }

    #[test]
    fn allocation_pool_ids_round_trip_through_bytes() {
        let subnet = SpaceId::Subnet(NetworkId([7; 16]), 3);
        for id in [SpaceId::Pool4, SpaceId::Pool6, SpaceId::Vni, subnet] {
            assert_eq!(SpaceId::from_bytes(&id.to_bytes()), Some(id));
        }
        assert_eq!(SpaceId::from_bytes(b"pool5"), None);
        assert_eq!(SpaceId::from_bytes(&[0; 18]), None);
        assert_eq!(vnis().unwrap().dynamic(), (1 << 24) - (1 << 20));
    }

    proptest! {
        #[test]
        fn subnet_offsets_and_ip_addresses_map_one_to_one(
            address in any::<u128>(), len in 1_u8..=127, number in any::<u128>(), v4 in any::<bool>(),
        ) {
            let prefix = if v4 {
                let address = u32::try_from(address & u128::from(u32::MAX)).unwrap();
                IpNet::new(IpAddr::V4(address.into()), len % 31 + 1).unwrap().trunc()
            } else {
                IpNet::new(IpAddr::V6(address.into()), len).unwrap().trunc()
            };
            let size = size_of(&prefix).unwrap();
            let inside = number % size;
            let address = address_in(&prefix, inside).unwrap();
            prop_assert_eq!(number_in(&prefix, address), Some(inside));
            prop_assert_eq!(address_in(&prefix, size), None);
        }
    }
}
