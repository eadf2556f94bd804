//! The state of the host apart from our own links, as the kernel has it.

use std::{collections::BTreeMap, net::IpAddr};

use netdb::NodeId;
use netnode_plan::{
    host::{planner::ETHERNET_MTU, policy::HostSetup},
    records::LinkName,
};

use crate::kernel::{KernelError, Underlay, Uplinks, host_setup, uplinks};

/// State of the host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Survey {
    /// Source address and MTU of tunnels.
    pub(crate) underlay: Underlay,
    /// Addresses of this host beside that one.
    pub(crate) further: Vec<IpAddr>,
    /// Where other nodes answer, if that is a further address of theirs.
    pub(crate) routes: BTreeMap<NodeId, IpAddr>,
    /// The source address of packets to each host.
    pub(crate) sources: BTreeMap<IpAddr, IpAddr>,
    /// Links of the host that are not ours, each with its MTU in bytes.
    pub(crate) foreign: BTreeMap<LinkName, u32>,
    /// Its addresses, routing rules and `br_netfilter`.
    pub(crate) setup: HostSetup,
}

impl Survey {
    /// The route to other nodes, and the links that are not ours.
    pub(crate) fn read(own: IpAddr, others: &[IpAddr]) -> Result<Self, KernelError> {
        let others: Vec<IpAddr> =
            others.iter().copied().filter(|address| address.is_ipv4() == own.is_ipv4()).collect();
        let Uplinks { foreign, underlays } = uplinks(&others)?;
        let mtu = underlays.values().map(|underlay| underlay.mtu).min().unwrap_or(ETHERNET_MTU);
        let sources = underlays.into_iter().map(|(to, underlay)| (to, underlay.from)).collect();
        let routes = BTreeMap::new();
        Ok(Self {
            underlay: Underlay { from: own, mtu },
            further: Vec::new(),
            routes,
            sources,
            foreign,
            setup: host_setup()?,
        })
    }
}
