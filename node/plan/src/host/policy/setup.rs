//! The parts of a host's existing network setup that affect planning.

use alloc::{collections::BTreeSet, vec::Vec};

use ipnet::IpNet;

use crate::{
    host::{firewall::BridgeTracking, policy::ForeignRule},
    records::{AddressesRecord, MAX_HOST_ADDRESSES},
};

/// The host's network settings that netnode doesn't manage.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HostSetup {
    /// The addresses of the links that netnode doesn't manage, each with its prefix length.
    pub addresses: BTreeSet<IpNet>,
    /// The public networks to which the host has on-link routes. They can't be derived from `addresses` if an address
    /// is a /32 or /128, as with `DHCPv6`.
    pub lans: Vec<IpNet>,
    /// The routing rules of other programs, in the kernel's order.
    pub rules: Vec<ForeignRule>,
    /// Whether `br_netfilter` is enabled and the kernel supports nftables tables of the `bridge` family.
    pub filters_bridges: bool,
    /// How the kernel tracks bridged connections, or `None` if it can't.
    pub bridge_tracking: Option<BridgeTracking>,
    /// Whether the kernel lacks timeout policies for conntrack.
    pub lacks_timeouts: bool,
    /// Whether the kernel is unable to pass denied packets to netnode.
    pub lacks_log: bool,
}

impl HostSetup {
    /// The host addresses to advertise to the other routing mesh nodes.
    pub fn record(&self) -> AddressesRecord {
        let addresses = self.addresses.iter().map(IpNet::addr).take(MAX_HOST_ADDRESSES);
        AddressesRecord { addresses: addresses.collect() }
    }
}
