//! Classifies external addresses for the egress rules `host`, `lan` and `internet`.

use core::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;

/// The class of an address, as seen from one host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Zone {
    /// One of the host's own addresses.
    Host,
    /// An address in [`RESERVED`]. Egress to it is allowed only by a rule with an explicit address block, or by `any`.
    Reserved,
    /// An address in [`PRIVATE`] or on a directly connected network.
    Lan,
    /// Any other address.
    Internet,
}

/// Unspecified, loopback, link-local and multicast addresses, and the cloud metadata services that aren't link-local.
pub const RESERVED: [IpNet; 11] = [
    v4(0, 0, 8),
    v4(127, 0, 8),
    v4(169, 254, 16),
    v4(224, 0, 3),
    v6(0, 64),
    v6(0xfe80, 10),
    v6(0xff00, 8),
    // The metadata services of Alibaba, Azure, Amazon and Google.
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(100, 100, 100, 200)), 32),
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(168, 63, 129, 16)), 32),
    IpNet::new_assert(IpAddr::V6(Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254)), 128),
    IpNet::new_assert(IpAddr::V6(Ipv6Addr::new(0xfd20, 0xce, 0, 0, 0, 0, 0, 0x254)), 128),
];
/// Private (RFC 1918), shared (RFC 6598, which Tailscale uses) and unique local (RFC 4193) addresses.
pub const PRIVATE: [IpNet; 5] =
    [v4(10, 0, 8), v4(100, 64, 10), v4(172, 16, 12), v4(192, 168, 16), v6(0xfc00, 7)];

impl Zone {
    /// Classifies an address. `host` lists the host's addresses with their prefix lengths, and `lans` lists
    /// further networks to which the host has on-link routes.
    pub fn of(address: IpAddr, host: &[IpNet], lans: &[IpNet]) -> Self {
        let is_in = |blocks: &[IpNet]| blocks.iter().any(|block| block.contains(&address));
        if host.iter().any(|own| own.addr() == address) {
            Self::Host
        } else if is_in(&RESERVED) {
            Self::Reserved
        } else if is_in(&PRIVATE) || is_in(host) || is_in(lans) {
            Self::Lan
        } else {
            Self::Internet
        }
    }
}

const fn v4(first: u8, second: u8, prefix_len: u8) -> IpNet {
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(first, second, 0, 0)), prefix_len)
}

const fn v6(first: u16, prefix_len: u8) -> IpNet {
    IpNet::new_assert(IpAddr::V6(Ipv6Addr::new(first, 0, 0, 0, 0, 0, 0, 0)), prefix_len)
}
