//! The addresses of devices: laptops and phones that reach an overlay with an ordinary WireGuard client.
//!
//! ```text
//! device ── WireGuard ── tunnel namespace ── veth ── gateway namespace ── overlays ── containers
//! ```
//!
//! A *tunnel* has one key and one UDP port, and routes each device's packets to that device's *gateway*. Devices with the
//! same list of networks share a gateway. It has an ordinary endpoint on each of them, so it gets DNS, load balancing and
//! policies like a container. It masquerades, so other hosts need no routes to devices.
//!
//! Devices keep these addresses in their configuration files, so the derivations must never change.

use alloc::{format, string::String};
use core::net::{Ipv4Addr, Ipv6Addr};

use ipnet::Ipv4Net;

use netdb_gossip_core::identity::NodeId;

use crate::{
    records::{NetworkId, NetworkRecord},
    tables::catalog::{Catalog, Listed},
};

/// The name by which policies refer to all devices of a network.
pub const POLICY_NAME: &str = "devices";
/// The maximum number of networks of one device.
pub const MAX_NETWORKS: usize = 16;
/// The label on a network that has replaced another network and taken over its WireGuard devices. The value is the ID
/// of the original network.
const REPLACES_LABEL: &str = "netnode.replaces";
/// The name prefix of the interfaces that connect a WireGuard device gateway to overlay networks.
pub const OVERLAY_LINK: &str = "nn-devices";
/// The tunnel's WireGuard interface, and also a gateway's interface towards the tunnel.
pub const TUNNEL_LINK: &str = "nn-wg-devices";
/// The MTU of the tunnel. This is the minimum for IPv6, which leaves room for the overhead of mobile networks.
pub const MTU: u32 = 1280;
/// The addresses inside tunnels: gateways in the lower half, and devices in the upper half. The range is reserved
/// for benchmarks (RFC 2544), so a device's LAN is unlikely to use it.
pub const RANGE: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(198, 19, 0, 0), 17);
const ADDRESSES_PER_HALF: u32 = 1 << 14;
/// The /96 prefix that maps [`RANGE`] to unique local IPv6 addresses.
pub const V6_PREFIX: Ipv6Addr = Ipv6Addr::new(0xfd6e, 0x6e64, 0x6576, 0, 0, 0, 0, 0);

/// Returns the name of a device gateway's interface on an overlay. `rank` is that overlay's position in the gateway's
/// list of networks.
pub fn overlay_link(rank: u8) -> String {
    if rank == 0 { OVERLAY_LINK.into() } else { format!("{OVERLAY_LINK}{rank}") }
}

/// The name prefix of the endpoints that attach a host's WireGuard device gateways to overlays. In release 0.2.0, the
/// endpoint's name was this prefix without the final hyphen.
pub fn endpoint_prefix(node: NodeId) -> String {
    format!("{POLICY_NAME}-{}-", node.short())
}

/// The network ID that WireGuard devices use to refer to a network. If the network was created to replace another, this
/// is the ID of the first network in that line of replacements.
pub fn original_id(id: NetworkId, record: &NetworkRecord) -> NetworkId {
    record.options.labels.get(REPLACES_LABEL).and_then(|text| text.parse().ok()).unwrap_or(id)
}

/// Finds the network with this ID, or the network that has replaced it.
pub fn find_network(catalog: &Catalog, original: NetworkId) -> Option<(NetworkId, &Listed)> {
    let successor = || catalog.iter().find(|(id, it)| original_id(*id, &it.record) == original);
    catalog.get(original).map(|listed| (original, listed)).or_else(successor)
}

/// The DNS server address for the devices of a WireGuard tunnel. It is derived from the tunnel's ID, so that a device
/// with several tunnels gets a different address for each.
pub fn gateway_address(tunnel: NetworkId) -> Ipv4Addr {
    let NetworkId([a, b, ..]) = tunnel;
    let offset = u32::from(u16::from_be_bytes([a, b])) % ADDRESSES_PER_HALF;
    RANGE.network() | Ipv4Addr::from_bits(offset)
}

/// Lists the addresses to try for a WireGuard device, starting at a position derived from its public key. This makes it
/// unlikely that a device gets the same address in two tunnels, or that a new device gets the address, and so the
/// connections, of a removed device.
pub fn device_addresses(&[a, b, ..]: &[u8; 32]) -> impl Iterator<Item = Ipv4Addr> + use<> {
    let first = u32::from(u16::from_be_bytes([a, b]));
    (first..first + ADDRESSES_PER_HALF).map(|index| {
        RANGE.network() | Ipv4Addr::from_bits(ADDRESSES_PER_HALF + index % ADDRESSES_PER_HALF)
    })
}

/// The IPv6 address that accompanies an address in [`RANGE`].
pub fn to_v6(address: Ipv4Addr) -> Ipv6Addr {
    V6_PREFIX | address.to_ipv6_compatible()
}

#[cfg(test)]
mod tests {
    use alloc::{collections::BTreeSet, string::ToString};

    use super::*;

    #[test]
    fn derived_gateway_and_ipv6_addresses_for_wireguard_devices_never_change() {
        assert_eq!(gateway_address(NetworkId([0x41; 16])).to_string(), "198.19.1.65");
        assert_eq!(to_v6(Ipv4Addr::new(198, 19, 64, 1)).to_string(), "fd6e:6e64:6576::c613:4001");
    }

    #[test]
    fn wireguard_device_addresses_fill_their_range_without_overlapping_gateway_addresses() {
        let all: BTreeSet<_> = device_addresses(&[0xff; 32]).collect();
        let last_gateway = gateway_address(NetworkId([0xff; 16]));
        assert_eq!(all.len(), 16_384);
        assert!(all.iter().all(|it| RANGE.contains(it) && *it > last_gateway));
    }
}
