//! Validates the addresses that peers advertise.
//!
//! Nodes send packets and open connections to advertised addresses. A malicious member must not be able to
//! direct that traffic to a node's loopback interface, link-local network or cloud metadata service.

use core::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

/// Cloud metadata endpoints: the common IPv4 address, Alibaba's address, and Amazon's IPv6 address.
const METADATA_ADDRESSES: [IpAddr; 3] = [
    IpAddr::V4(Ipv4Addr::new(169, 254, 169, 254)),
    IpAddr::V4(Ipv4Addr::new(100, 100, 100, 200)),
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254)),
];

/// Whether the node at `own` accepts `named` as a peer's address. A loopback or link-local address is
/// accepted only if `own` is of the same kind.
pub fn may_name(own: IpAddr, named: IpAddr) -> bool {
    let (own, named) = (own.to_canonical(), named.to_canonical());
    !named.is_unspecified()
        && !named.is_multicast()
        && named != Ipv4Addr::BROADCAST
        && !METADATA_ADDRESSES.contains(&named)
        && (!named.is_loopback() || own.is_loopback())
        && (!is_link_local(named) || is_link_local(own))
}

pub(crate) fn is_allowed_peer_addr(own: IpAddr, named: SocketAddr) -> bool {
    named.port() != 0 && may_name(own, named.ip())
}

fn is_link_local(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(v4) => v4.is_link_local(),
        IpAddr::V6(v6) => v6.is_unicast_link_local(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peers_cannot_advertise_loopback_link_local_metadata_or_non_unicast_addresses() {
        let may = |own: &str, named: &str| may_name(own.parse().unwrap(), named.parse().unwrap());
        for named in ["10.0.0.2", "203.0.113.7", "2001:db8::1", "::ffff:10.0.0.2"] {
            assert!(may("10.0.0.1", named) && may("127.0.0.1", named), "{named}");
        }
        let local = ["127.0.0.53", "::1", "::ffff:127.0.0.1", "169.254.0.7", "fe80::1"];
        let nobodys = ["0.0.0.0", "::", "224.0.0.1", "ff02::1", "255.255.255.255", "fd00:ec2::254"];
        for named in local.into_iter().chain(nobodys) {
            assert!(!may("10.0.0.1", named), "{named}");
        }
        assert!(may("127.0.0.1", "127.0.0.2") && may("169.254.0.1", "169.254.0.7"));
        assert!(!may("169.254.0.1", "169.254.169.254"));
    }
}
