//! Selects the source and destination addresses of tunnels between hosts that have several addresses.
//!
//! Tunnels use the same address as gossip: the first of the other node's addresses that responds. With WireGuard, only
//! the [`TunnelPolicy`] decides whether a tunnel runs inside it, so that no lost packet can cause clear text.

use alloc::{
    collections::{BTreeMap, BTreeSet},
    vec::Vec,
};
use core::{
    iter,
    net::{IpAddr, Ipv4Addr},
};

use netdb_gossip_core::{address::may_name, identity::NodeId};

use crate::{records::Protocol, wireguard::is_inside};

/// The restrictions that WireGuard places on a host's tunnels and its packet filter.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TunnelPolicy {
    /// This host's secondary addresses.
    pub further: Vec<IpAddr>,
    /// If the host should have a WireGuard link, its main address outside the tunnel.
    pub outside: Option<IpAddr>,
    /// If the cluster encrypts, the only nodes with which this host may still exchange clear text.
    pub clear_peers: Option<BTreeSet<NodeId>>,
    /// The WireGuard address of each node that must be reached there, but that still advertises an outside address.
    pub inside_routes: BTreeMap<NodeId, IpAddr>,
    /// If the host should have a WireGuard link, the host's ports that are reachable through it.
    pub open_ports: Option<BTreeSet<(Protocol, u16)>>,
}

impl TunnelPolicy {
    /// Derives the secondary addresses that tunnels use from those that `gossip` uses.
    pub fn routes(&self, mut gossip: BTreeMap<NodeId, IpAddr>) -> BTreeMap<NodeId, IpAddr> {
        if let Some(clear) = &self.clear_peers {
            // Gossip may pass inside WireGuard although container traffic doesn't.
            gossip.retain(|node, at| clear.contains(node) && !is_inside(*at));
            gossip.extend(&self.inside_routes);
        }
        gossip
    }

    /// Whether VXLAN packets may be exchanged with this address of a node.
    pub fn allows(&self, node: NodeId, at: IpAddr) -> bool {
        is_inside(at) || self.clear_peers.as_ref().is_none_or(|clear| clear.contains(&node))
    }
}

/// The local and remote addresses of a host's tunnels.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tunnels {
    /// This host's primary address, which all other hosts can reach. It determines the IP version of tunnels.
    pub local: IpAddr,
    /// This host's secondary addresses, and the restrictions that WireGuard imposes.
    pub policy: TunnelPolicy,
    /// The address in use for each node that is reached at a secondary address.
    pub routes: BTreeMap<NodeId, IpAddr>,
    /// The source address for each destination, where it differs from `local`.
    pub sources: BTreeMap<IpAddr, IpAddr>,
}

impl Tunnels {
    /// Creates the tunnel addresses of a host with a single address.
    pub const fn at(local: IpAddr) -> Self {
        let policy = TunnelPolicy {
            further: Vec::new(),
            outside: None,
            clear_peers: None,
            inside_routes: BTreeMap::new(),
            open_ports: None,
        };
        Self { local, policy, routes: BTreeMap::new(), sources: BTreeMap::new() }
    }

    /// Updates the primary address and the routes to other nodes. `sources` maps each destination to its
    /// source address.
    #[must_use]
    pub fn moved(
        self,
        local: IpAddr,
        routes: BTreeMap<NodeId, IpAddr>,
        mut sources: BTreeMap<IpAddr, IpAddr>,
    ) -> Self {
        let mut moved = Self { local, routes, sources: BTreeMap::new(), ..self };
        // Don't use a peer's secondary address if packets to it would have a source address that this host doesn't
        // advertise. The peer then sends to this host's primary address, and tunnels and their keys must use the same
        // pair of addresses in both directions.
        moved.routes.retain(|_, at| {
            let is_advertised =
                |from: &IpAddr| *from == local || moved.policy.further.contains(from);
            sources.get(at).is_none_or(is_advertised)
        });
        // Keep the per-destination source addresses only if the tunnel device has no fixed source address, because a
        // fixed address applies to all destinations.
        sources.retain(|_, from| {
            moved.source().is_unspecified() && moved.policy.further.contains(from)
        });
        Self { sources, ..moved }
    }

    /// The addresses to advertise, with the primary first. Earlier releases use the first address of their IP
    /// version.
    pub fn advertised(&self) -> Vec<IpAddr> {
        iter::once(self.local).chain(self.policy.further.iter().copied()).collect()
    }

    /// Selects the tunnel destination for a node from the addresses that it advertises.
    pub fn to(&self, node: NodeId, advertised: &[IpAddr]) -> Option<IpAddr> {
        let is_usable = |at: &&IpAddr| self.accepts(node, **at) && may_name(self.local, **at);
        let answers = self.routes.get(&node).filter(|at| advertised.contains(at)).filter(is_usable);
        answers.or_else(|| advertised.iter().find(is_usable)).copied()
    }

    /// Whether an address of a node is of the IP version of the tunnels, and the policy allows it.
    pub fn accepts(&self, node: NodeId, at: IpAddr) -> bool {
        at.is_ipv4() == self.local.is_ipv4() && self.policy.allows(node, at)
    }

    /// The source address of packets to another host's address.
    pub fn from(&self, to: IpAddr) -> IpAddr {
        self.sources.get(&to).copied().unwrap_or(self.local)
    }

    /// The source address with which tunnels are created. With several IPv4 addresses it is unspecified, so that the
    /// kernel chooses per packet. IPv6 tunnels always have a fixed source, because the kernel can't report an
    /// unspecified source back.
    pub fn source(&self) -> IpAddr {
        let has_several = self.local.is_ipv4() && self.policy.further.iter().any(IpAddr::is_ipv4);
        if has_several { Ipv4Addr::UNSPECIFIED.into() } else { self.local }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_policy_moves_a_tunnel_into_wireguard_or_out_of_it() {
        let [outside, inside] = ["192.0.2.2", "244.0.0.2"].map(|at| at.parse::<IpAddr>().unwrap());
        let (node, mut tunnels) = (NodeId([2; 16]), Tunnels::at([192, 0, 2, 1].into()));
        tunnels.policy.clear_peers = Some([node].into());
        tunnels.routes = tunnels.policy.routes([(node, inside)].into());
        assert_eq!(tunnels.to(node, &[outside, inside]), Some(outside));
        tunnels.policy.clear_peers = Some(BTreeSet::new());
        tunnels.routes = [(node, outside)].into();
        assert_eq!(tunnels.to(node, &[outside, inside]), Some(inside));
        assert_eq!(tunnels.to(node, &[outside]), None);
        assert!(!tunnels.accepts(node, outside));
    }

    #[test]
    fn tunnel_to_a_node_with_several_addresses_uses_the_address_at_which_it_is_reachable() {
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        let (near, far, v6) = (ip("10.0.0.2"), ip("192.0.2.2"), ip("fd00::2"));
        let node = NodeId([2; 16]);
        let mut tunnels = Tunnels::at(ip("192.0.2.1"));
        assert_eq!(tunnels.to(node, &[v6, far, near]), Some(far));
        assert_eq!((tunnels.to(node, &[v6]), tunnels.source()), (None, ip("192.0.2.1")));
        assert_eq!(tunnels.to(node, &["127.0.0.1", "169.254.169.254"].map(ip)), None);
        tunnels.routes.insert(node, near);
        assert_eq!(tunnels.to(node, &[far, near]), Some(near));
        assert_eq!(tunnels.to(node, &[far]), Some(far), "its rows are not here yet");
        tunnels.routes.insert(node, v6);
        assert_eq!(tunnels.to(node, &[far, v6]), Some(far), "the tunnels are of IPv4");
        let sources: BTreeMap<_, _> = [(near, ip("10.0.0.1")), (far, ip("192.0.2.1"))].into();
        let moved =
            |tunnels: Tunnels| tunnels.moved(ip("192.0.2.1"), BTreeMap::new(), sources.clone());
        assert_eq!(moved(tunnels.clone()).from(near), ip("192.0.2.1"));
        let near_only = [(node, near)].into();
        let untold = tunnels.clone().moved(ip("192.0.2.1"), near_only, sources.clone());
        assert_eq!(untold.to(node, &[far, near]), Some(far), "it can't answer from a told address");
        tunnels.policy.further = alloc::vec![ip("10.0.0.1")];
        let tunnels = moved(tunnels);
        assert_eq!([near, far].map(|to| tunnels.from(to)), ["10.0.0.1", "192.0.2.1"].map(ip));
        assert_eq!(tunnels.source(), ip("0.0.0.0"));
    }
}
