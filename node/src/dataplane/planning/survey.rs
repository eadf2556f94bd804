//! Reads the part of the host's network configuration that netnode does not manage, as an input to the
//! planner.

use std::{collections::BTreeMap, net::IpAddr};

use netdb::NodeId;
use netnode_kernel::{KernelError, Underlay, Uplinks, host_setup, uplinks};
use netnode_plan::{
    host::{planner::ETHERNET_MTU, policy::HostSetup, tunnels::TunnelPolicy},
    records::LinkName,
};

/// The host's own network configuration at one point in time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Survey {
    /// Source address and MTU of tunnels.
    pub(crate) underlay: Underlay,
    /// This host's additional addresses, and the restrictions that WireGuard imposes.
    pub(crate) policy: TunnelPolicy,
    /// For each node that this host reaches at a secondary address instead of its primary address, that secondary
    /// address.
    pub(crate) routes: BTreeMap<NodeId, IpAddr>,
    /// The source address of packets to each host.
    pub(crate) sources: BTreeMap<IpAddr, IpAddr>,
    /// The MTU in bytes of each host link that netnode does not manage.
    pub(crate) foreign: BTreeMap<LinkName, u32>,
    /// The host's addresses, routing rules and `br_netfilter` settings.
    pub(crate) setup: HostSetup,
}

impl Survey {
    /// Reads the configuration from the kernel, including the routes to `others`. The caller fills in
    /// `policy` and `routes`.
    pub(crate) fn read(own: IpAddr, others: &[IpAddr]) -> Result<Self, KernelError> {
        let others: Vec<IpAddr> =
            others.iter().copied().filter(|address| address.is_ipv4() == own.is_ipv4()).collect();
        let Uplinks { foreign, underlays } = uplinks(&others)?;
        let mtu = underlays.values().map(|underlay| underlay.mtu).min().unwrap_or(ETHERNET_MTU);
        let sources = underlays.into_iter().map(|(to, underlay)| (to, underlay.from)).collect();
        let routes = BTreeMap::new();
        Ok(Self {
            underlay: Underlay { from: own, mtu },
            policy: TunnelPolicy::default(),
            routes,
            sources,
            foreign,
            setup: host_setup()?,
        })
    }
}
