//! Addresses inside WireGuard. They are derived from the node ID, so they need no allocator.
//!
//! They are in the reserved range 240.0.0.0/4, which Linux routes and no LAN uses, and avoid the blocks of
//! Ubuntu's fan networks and of Istio. IPv6 would have more room, but some hosts have it disabled.

use core::net::{IpAddr, Ipv4Addr};

use ipnet::Ipv4Net;
use netdb_gossip_core::identity::NodeId;
use sha2::{Digest, Sha256};

/// All addresses inside of WireGuard.
pub const RANGE: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(244, 0, 0, 0), 6);
/// The range that contains every host's [cluster address](Addresses::cluster).
pub const CLUSTER_RANGE: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(244, 0, 0, 0), 7);
/// The range that contains every host's [link address](Addresses::link).
pub const LINK_RANGE: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(246, 0, 0, 0), 7);

/// The number of candidate WireGuard addresses that are derived from each node ID. It is kept small, because with many
/// candidates a malicious node could find one that equals another node's address without generating a new identity.
pub(super) const ADDRESS_CANDIDATES: u8 = 8;
/// The number of usable addresses in each of `CLUSTER_RANGE` and `LINK_RANGE`, which excludes the first and the last
/// address.
const ADDRESSES_PER_RANGE: u32 = (1 << 25) - 2;

/// A host's two addresses on the WireGuard interface: the cluster address, which carries all normal traffic and may be
/// relayed, and the link address, which is only used to negotiate direct paths.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Addresses(u32);

impl Addresses {
    /// Derives a node's addresses. `draw` selects a candidate, and changes after a collision with another
    /// node.
    pub fn of(node: NodeId, draw: u8) -> Self {
        let hash = Sha256::new().chain_update(b"netnode wireguard address");
        let hash: [u8; 32] = hash.chain_update(node.0).chain_update([draw]).finalize().into();
        let [a, b, c, d, ..] = hash;
        Self(u32::from_be_bytes([a, b, c, d]) % ADDRESSES_PER_RANGE + 1)
    }

    /// Recovers both addresses from either of them. Returns `None` outside [`RANGE`].
    pub fn with(address: Ipv4Addr) -> Option<Self> {
        RANGE.contains(&address).then(|| Self((address & LINK_RANGE.hostmask()).to_bits()))
    }

    /// The address that the node advertises. Packets to it may go through a relay.
    pub fn cluster(self) -> Ipv4Addr {
        CLUSTER_RANGE.network() | Ipv4Addr::from_bits(self.0)
    }

    /// The address for the messages that negotiate a direct path between two hosts. Packets to it are never routed
    /// through a relay.
    pub fn link(self) -> Ipv4Addr {
        LINK_RANGE.network() | Ipv4Addr::from_bits(self.0)
    }

    /// An alternative WireGuard listening port, for a host that is behind the same NAT router as another host. If both
    /// listened on the same port, the router would map the second host to a different external port per destination,
    /// which defeats hole punching.
    pub fn spare_port(self) -> u16 {
        const FIRST_SPARE_PORT: u16 = 20_000;
        FIRST_SPARE_PORT + u16::try_from(self.0 % 10_000).unwrap_or_default()
    }
}

/// Whether an address may be routable on the internet.
pub fn is_public(address: IpAddr) -> bool {
    /// Carrier NAT (RFC 6598), 464XLAT and DS-Lite (RFC 7335), and benchmarking (RFC 2544), which proxies use for their tunnels.
    const SPECIAL_PURPOSE_RANGES: [Ipv4Net; 3] = [
        Ipv4Net::new_assert(Ipv4Addr::new(100, 64, 0, 0), 10),
        Ipv4Net::new_assert(Ipv4Addr::new(192, 0, 0, 0), 24),
        Ipv4Net::new_assert(Ipv4Addr::new(198, 18, 0, 0), 15),
    ];
    match address.to_canonical() {
        IpAddr::V4(v4) => {
            let is_local = v4.is_private() || v4.is_loopback() || v4.is_link_local();
            !is_local
                && !SPECIAL_PURPOSE_RANGES.iter().any(|net| net.contains(&v4))
                && v4.octets() < [224, 0, 0, 0]
        }
        IpAddr::V6(v6) => v6.segments().first().is_some_and(|first| first >> 13 == 1),
    }
}

/// Whether an address is in the range that netnode uses inside the WireGuard tunnel. Using such an address as a peer's
/// endpoint would create a routing loop.
pub fn is_inside(address: IpAddr) -> bool {
    matches!(address.to_canonical(), IpAddr::V4(v4) if RANGE.contains(&v4))
}

/// If `own` is inside the tunnel, returns another address there, which stands for any other host in tests and route lookups.
pub fn neighbour_inside(own: IpAddr) -> Option<IpAddr> {
    let IpAddr::V4(v4) = own else { return None };
    is_inside(own).then(|| Ipv4Addr::from_bits(v4.to_bits() ^ 1).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn either_wireguard_address_of_a_host_can_be_derived_from_the_other() {
        let all = (0..=255).map(|id| Addresses::of(NodeId([id; 16]), id % ADDRESS_CANDIDATES));
        for addresses in all.chain([Addresses(1), Addresses(ADDRESSES_PER_RANGE)]) {
            let (cluster, link) = (addresses.cluster(), addresses.link());
            assert!(CLUSTER_RANGE.contains(&cluster) && LINK_RANGE.contains(&link));
            assert!(cluster != CLUSTER_RANGE.network() && link != LINK_RANGE.broadcast());
            assert_eq!([cluster, link].map(Addresses::with), [Some(addresses); 2]);
        }
        assert_eq!(Addresses::with(Ipv4Addr::new(10, 0, 0, 1)), None);
    }

    #[test]
    fn private_and_carrier_grade_nat_addresses_are_not_public() {
        let public = |text: &str| is_public(text.parse().unwrap());
        assert!(["198.51.100.1", "2001:db8::1", "::ffff:203.0.113.9"].into_iter().all(public));
        let others = ["10.1.2.3", "192.168.0.9", "100.64.0.2", "244.0.0.1", "fd00::1", "fe80::1"];
        assert!(!others.into_iter().chain(["192.0.0.2", "198.19.0.1"]).any(public));
    }
}
