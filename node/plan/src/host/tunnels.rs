//! Where the tunnels between hosts begin and end, for hosts with several addresses.
//!
//! Tunnels take the addresses that gossip takes: the first at which the other node answers.

use alloc::{collections::BTreeMap, vec::Vec};
use core::{
    iter,
    net::{IpAddr, Ipv4Addr},
};

use netdb_gossip_core::{address::may_name, identity::NodeId};

/// The ends of a host's tunnels.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tunnels {
    /// This host's address that all others can reach. Tunnels are of its IP version.
    pub local: IpAddr,
    /// Further addresses of this host.
    pub further: Vec<IpAddr>,
    /// Where other nodes answer, if that is a further address of theirs.
    pub routes: BTreeMap<NodeId, IpAddr>,
    /// From which address of this host packets to other hosts leave, where that is not `local`.
    pub sources: BTreeMap<IpAddr, IpAddr>,
}

impl Tunnels {
    /// Those of a host with one address.
    pub const fn at(local: IpAddr) -> Self {
        Self { local, further: Vec::new(), routes: BTreeMap::new(), sources: BTreeMap::new() }
    }

    /// The same host with another address, and other ways to others. `sources`: the source address of packets to each.
    #[must_use]
    pub fn moved(
        self,
        local: IpAddr,
        routes: BTreeMap<NodeId, IpAddr>,
        mut sources: BTreeMap<IpAddr, IpAddr>,
    ) -> Self {
        let mut moved = Self { local, routes, sources: BTreeMap::new(), ..self };
        // A host that has not told its address in a private network is sent to by its first one, and has to answer from
        // that: tunnels and their keys have the same two ends in both directions.
        moved.routes.retain(|_, at| {
            let is_told = |from: &IpAddr| *from == local || moved.further.contains(from);
            sources.get(at).is_none_or(is_told)
        });
        // If there is one source address for all, it is that.
        sources.retain(|_, from| moved.source().is_unspecified() && moved.further.contains(from));
        Self { sources, ..moved }
    }

    /// All addresses of this host, as they are told to others: older releases take the first of their IP version.
    pub fn advertised(&self) -> Vec<IpAddr> {
        iter::once(self.local).chain(self.further.iter().copied()).collect()
    }

    /// The end at another host, which tells these addresses.
    pub fn to(&self, node: NodeId, told: &[IpAddr]) -> Option<IpAddr> {
        let is_usable = |at: &&IpAddr| self.reaches(at) && may_name(self.local, **at);
        let answers = self.routes.get(&node).filter(|at| told.contains(at)).filter(is_usable);
        answers.or_else(|| told.iter().find(is_usable)).copied()
    }

    /// Whether an address is of the IP version of the tunnels.
    pub fn reaches(&self, at: &IpAddr) -> bool {
        at.is_ipv4() == self.local.is_ipv4()
    }

    /// The source address of packets to another host's address.
    pub fn from(&self, to: IpAddr) -> IpAddr {
        self.sources.get(&to).copied().unwrap_or(self.local)
    }

    /// The source address that the tunnel of a network is made with. The kernel chooses one for each packet if there are
    /// several; with IPv6 it can't say afterwards that it was told so.
    pub fn source(&self) -> IpAddr {
        let has_several = self.local.is_ipv4() && self.further.iter().any(IpAddr::is_ipv4);
        if has_several { Ipv4Addr::UNSPECIFIED.into() } else { self.local }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tunnels_end_where_the_other_node_answers() {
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
        tunnels.further = alloc::vec![ip("10.0.0.1")];
        let tunnels = moved(tunnels);
        assert_eq!([near, far].map(|to| tunnels.from(to)), ["10.0.0.1", "192.0.2.1"].map(ip));
        assert_eq!(tunnels.source(), ip("0.0.0.0"));
    }
}
