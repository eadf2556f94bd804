//! Chooses virtual addresses that are unlikely to collide with containers' static addresses. This module does
//! no I/O.
//!
//! By default, a service would get the address after its first container's, which a Compose file often
//! assigns to the next container. Users also favour round numbers and both ends of a subnet, so this module
//! avoids them.

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    ops::Range,
};

use ipnet::IpNet;
use netnode_api::services::Service;

/// Only the first 2^12 addresses of a subnet are considered for virtual IPs.
const MAX_SIZE_BITS: u8 = 12;

/// The sections of a subnet from which virtual IPs are chosen, in sixteenths of the subnet and in order of preference.
/// The lower sections are fallbacks: a host hands the upper half of its address range to other hosts, so the upper
/// sections may belong to a host that is down.
pub(crate) const PARTS: [Range<u32>; 4] = [8..14, 4..7, 2..4, 1..2];

/// Chooses one virtual IP per address family from `part` of the subnets, avoiding the virtual IPs of existing services.
/// A family without a free address is left out.
pub(crate) fn choose(subnets: &[String], part: &Range<u32>, services: &[Service]) -> Vec<String> {
    let used: Vec<IpAddr> = services.iter().flat_map(Service::vips).collect();
    let subnets = || subnets.iter().filter_map(|subnet| subnet.parse::<IpNet>().ok());
    let first = |is_v4| subnets().find(|subnet| subnet.addr().is_ipv4() == is_v4);
    let chosen = [true, false].into_iter().filter_map(first);
    let chosen =
        chosen.filter_map(|subnet| candidates(subnet, part).find(|vip| !used.contains(vip)));
    chosen.map(|vip| vip.to_string()).collect()
}

/// The addresses in one part of a subnet, in descending order. IPv4 addresses whose last byte is a multiple of five are
/// skipped.
fn candidates(subnet: IpNet, part: &Range<u32>) -> impl Iterator<Item = IpAddr> + use<> {
    let size = 1_u32 << (subnet.max_prefix_len() - subnet.prefix_len()).min(MAX_SIZE_BITS);
    let offsets = size * part.start / 16..size / 8 * part.end / 2;
    let addresses = offsets.rev().map(move |offset| match subnet.network() {
        IpAddr::V4(first) => IpAddr::V4(Ipv4Addr::from_bits(first.to_bits() | offset)),
        IpAddr::V6(first) => IpAddr::V6(Ipv6Addr::from_bits(first.to_bits() | u128::from(offset))),
    });
    addresses.filter(|address| !matches!(address, IpAddr::V4(v4) if v4.octets()[3] % 5 == 0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chosen_virtual_ips_avoid_both_ends_of_the_subnet_and_round_numbers() {
        let first = |subnet: &str| {
            candidates(subnet.parse().unwrap(), &PARTS[0]).take(4).map(|it| it.to_string())
        };
        assert!(first("10.9.0.0/24").eq(["10.9.0.223", "10.9.0.222", "10.9.0.221", "10.9.0.219"]));
        assert_eq!(first("10.9.0.0/30").count(), 0);
        let both = ["fd00::/64", "172.20.0.0/16", "10.9.0.0/24"].map(String::from);
        assert_eq!(choose(&both, &PARTS[0], &[]), ["172.20.13.254", "fd00::dff"]);
    }
}
