//! Routes and addresses that the kernel creates automatically with an address or a link. The kernel creates
//! them only once, so netnode must restore any that systemd-networkd or `ip route flush` removes.

use alloc::{vec, vec::Vec};
use core::{
    fmt,
    net::{IpAddr, Ipv6Addr},
};

use ipnet::{IpNet, Ipv6Net};

use super::Link;
use crate::records::Mac;

const MULTICAST: Ipv6Net = Ipv6Net::new_assert(Ipv6Addr::new(0xff00, 0, 0, 0, 0, 0, 0, 0), 8);

/// A route or address that the kernel creates automatically.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Implied {
    /// The route to the subnet of an address, in the main table.
    Subnet(IpNet),
    /// The route to an address itself, in the local table.
    Local(IpNet),
    /// The route to the broadcast address of an IPv4 address, in the local table.
    Broadcast(IpNet),
    /// The IPv6 multicast route in the local table, which is needed to receive neighbour solicitations.
    Multicast,
    /// The IPv6 link-local address derived from a MAC address. Without it, the kernel sends no neighbour solicitations
    /// for forwarded packets.
    LinkLocal(Mac),
}

impl Implied {
    /// The routes that come with an address on a link that is up.
    pub fn by(address: IpNet) -> Vec<Self> {
        let host_bits = address.max_prefix_len().saturating_sub(address.prefix_len());
        let mut routes = vec![Self::Local(address)];
        routes.extend((host_bits > 0).then_some(Self::Subnet(address)));
        routes.extend(match address {
            IpNet::V4(_) => (host_bits > 1).then_some(Self::Broadcast(address)),
            IpNet::V6(_) => Some(Self::Multicast),
        });
        routes
    }

    /// The destination of a route, or the address with its prefix length.
    pub fn net(self) -> IpNet {
        match self {
            Self::Subnet(address) => address.trunc(),
            Self::Local(address) => address.addr().into(),
            Self::Broadcast(address) => address.broadcast().into(),
            Self::Multicast => MULTICAST.into(),
            // Derive the link-local address from the MAC address in the modified EUI-64 format (RFC 4291, appendix A).
            Self::LinkLocal(Mac([m0, m1, m2, m3, m4, m5])) => {
                let octets = [0xfe, 0x80, 0, 0, 0, 0, 0, 0, m0 ^ 2, m1, m2, 0xff, 0xfe, m3, m4, m5];
                Ipv6Net::new_assert(octets.into(), 64).into()
            }
        }
    }

    /// The interface address that implies this route, if any.
    pub fn address(self) -> Option<IpNet> {
        match self {
            Self::Subnet(of) | Self::Local(of) | Self::Broadcast(of) => Some(of),
            Self::Multicast | Self::LinkLocal(_) => None,
        }
    }

    /// Whether this automatic route or address must exist on the desired link. Returns false for routes that belong to
    /// an address which other software added.
    pub(crate) fn is_needed_by(self, link: &Link) -> bool {
        let is_link_local =
            |net: IpNet| matches!(net.addr(), IpAddr::V6(at) if at.is_unicast_link_local());
        match self.address().filter(|address| !is_link_local(*address)) {
            Some(address) => link.addresses.contains(&address),
            None => link.addresses.iter().any(|net| net.addr().is_ipv6()),
        }
    }
}

impl fmt::Display for Implied {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::LinkLocal(_) => write!(f, "the address {}", self.net()),
            _ => write!(f, "the route to {}", self.net()),
        }
    }
}
