//! Decides which conntrack entries to flush when published ports change.
//!
//! Without a flush, a client that sends continuously, for example over UDP, would never reach the current
//! backend. It would stay pinned to a removed endpoint, or stay untranslated if it started before the port
//! had a backend.

use alloc::collections::{BTreeMap, BTreeSet};
use core::net::{IpAddr, Ipv4Addr, SocketAddr};

use ipnet::IpNet;

use super::{Bind, Egress, Flow, Front, HostFirewall, PrivatePorts, Protocol};
use crate::host::lb::Kept;

/// A port mapping: (protocol number, published port, bind address, backend, port count). The count is 1
/// except for a range.
pub type PortBackend = (u8, u16, Option<IpAddr>, SocketAddr, u16);

/// Backends of published ports on other nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RemoteBackends {
    /// The subnets that contain these backends.
    pub subnets: BTreeSet<IpNet>,
    /// The remote backends whose existing connections are kept, even if they get no new connections. For any other
    /// destination in `subnets`, [`HostFirewall::endpoints`] determines which connections are kept.
    pub leads: BTreeSet<PortBackend>,
}

/// A filter that selects the connections through published ports to keep. All others are flushed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConntrackFlush {
    /// Current and previous endpoint subnets.
    subnets: BTreeSet<IpNet>,
    endpoints: BTreeMap<IpAddr, Kept>,
    leads: BTreeSet<PortBackend>,
    /// The subset of the port mappings in `leads` that cover a port range. They are stored separately, because a lookup
    /// by port number can't find them.
    ranges: BTreeSet<PortBackend>,
    /// Subnets whose outbound traffic is masqueraded.
    masqueraded: BTreeSet<IpNet>,
    yielded: BTreeSet<Front>,
    private: PrivatePorts,
    attached: BTreeSet<IpAddr>,
    /// Addresses of endpoints that were just removed. The next user of an address must not receive replies to
    /// the old connections.
    gone: BTreeSet<IpAddr>,
    /// The subnets that contain the backends on other nodes.
    remote_subnets: BTreeSet<IpNet>,
    /// The value of `endpoints` before the change.
    previous_endpoints: BTreeMap<IpAddr, Kept>,
}

impl ConntrackFlush {
    /// Builds the filter from a host's desired firewall.
    pub fn of(wanted: &HostFirewall) -> Self {
        let subnets = wanted.bridges.values().flat_map(|bridge| bridge.subnets.iter().copied());
        let subnets = subnets.chain(wanted.away.subnets.iter().copied());
        let mut leads = wanted.away.leads.clone();
        for (front, backs) in &wanted.published {
            let at = match front.bind {
                Bind::Address(at) => Some(at),
                Bind::Link(_) | Bind::Any => None,
            };
            let lead = |to| (front.protocol.number(), front.port, at, to, front.count);
            leads.extend(backs.iter().map(lead));
        }
        leads.extend(wanted.direct.iter().map(|(it, to)| {
            (it.protocol.number(), it.port, it.address.map(IpAddr::V6), (*to).into(), 1)
        }));
        let out = wanted.bridges.values().filter(|bridge| bridge.egress == Egress::Masqueraded);
        let masqueraded = out.flat_map(|bridge| bridge.subnets.iter().copied()).collect();
        let endpoints = wanted.endpoints.clone();
        Self {
            subnets: subnets.collect(),
            endpoints,
            ranges: leads.iter().filter(|lead| lead.4 > 1).copied().collect(),
            leads,
            masqueraded,
            yielded: wanted.yielded.clone(),
            private: wanted.private.clone(),
            attached: wanted.attached.clone(),
            remote_subnets: wanted.away.subnets.clone(),
            ..Self::default()
        }
    }

    /// Returns the conntrack flush to run after netnode has restored its missing nftables rules. It removes only the
    /// connections that escaped NAT while the rules were missing.
    pub fn untranslated(&self) -> Option<Self> {
        let is_needed = !self.leads.is_empty() || !self.masqueraded.is_empty();
        is_needed.then(|| Self { subnets: BTreeSet::new(), ..self.clone() })
    }

    /// Returns the conntrack flush that is needed after the published ports have changed from `before`, or `None` if no
    /// flush is needed. The flush also covers subnets that have been removed, and connections that started before their
    /// port had a backend.
    pub fn ends_of(&self, before: &Self) -> Option<Self> {
        // Both endpoint maps are sorted by address, so one iterator over the current map can serve all lookups.
        let mut present = self.endpoints.iter();
        let keeps_less = |(at, kept): (&IpAddr, &Kept)| {
            present.find(|(address, _)| *address == at).is_none_or(|(_, now)| now < kept)
        };
        let gone = &before.attached - &self.attached;
        let ends = before.endpoints.iter().any(keeps_less)
            || !gone.is_empty()
            || before.leads != self.leads
            || before.private != self.private
            || !self.yielded.is_subset(&before.yielded);
        ends.then(|| {
            let subnets = self.subnets.union(&before.subnets).copied().collect();
            Self { subnets, gone, previous_endpoints: before.endpoints.clone(), ..self.clone() }
        })
    }

    /// Whether a connection is kept. `is_own` identifies the host's own addresses.
    pub fn keeps(&self, flow: &Flow, is_own: impl Fn(IpAddr) -> bool) -> bool {
        if self.gone.contains(&flow.from) {
            return false;
        }
        if flow.front.ip() != flow.to.ip() {
            return self.keeps_translated(flow, is_own);
        }
        let is_forwarded = || self.backends_for(flow).next().is_some() && is_own(flow.front.ip());
        flow.is_established() || !(self.lacks_snat(flow, &is_own) || is_forwarded())
    }

    /// Whether to keep a connection with DNAT. A connection to one of our endpoints is kept if the published port still
    /// forwards to that endpoint, or if `endpoints` says that the endpoint keeps its existing connections. Connections
    /// to any other destination are always kept.
    fn keeps_translated(&self, flow: &Flow, is_own: impl Fn(IpAddr) -> bool) -> bool {
        let to = flow.to;
        let is_forwarded = || self.backends_for(flow).any(|lead| lead == to);
        if !self.subnets.iter().any(|subnet| subnet.contains(&to.ip())) {
            return true;
        }
        // TCP connections outlast the closing of a public address, as they outlast the removal of a port.
        let is_closed = flow.protocol == Protocol::Udp.number()
            && self.private.closes(flow.protocol, flow.front.ip(), flow.front.port());
        if (is_closed || self.targets_host_process(flow)) && is_own(flow.front.ip()) {
            return false;
        }
        if is_forwarded() {
            return true;
        }
        let is_tcp = flow.protocol == Protocol::Tcp.number();
        match self.endpoints.get(&to.ip()) {
            // Flush UDP flows if the port now forwards to another service, or to another port of the same
            // endpoint.
            Some(Kept::All) => {
                let mut now = self.backends_for(flow);
                is_tcp || !(is_own(flow.front.ip()) && now.any(|l| l.is_ipv4() == to.is_ipv4()))
            }
            Some(Kept::Connections) => is_tcp && flow.is_answered,
            None if self.previous_endpoints.contains_key(&to.ip()) => false,
            // This node has had no row of the other node since it restarted, so that node may only be absent.
            None => is_tcp && self.remote_subnets.iter().any(|it| it.contains(&to.ip())),
        }
    }

    /// Whether this is a UDP flow to a service port that netnode has stopped forwarding, because a process on the host
    /// listens on that port.
    fn targets_host_process(&self, flow: &Flow) -> bool {
        let at = flow.front.ip();
        let has_address = |front: &Front| match front.bind {
            Bind::Address(all) if all.is_unspecified() => all.is_ipv4() == at.is_ipv4(),
            Bind::Address(own) => own == at,
            Bind::Link(_) | Bind::Any => true,
        };
        let has_port = |front: &Front| {
            front.protocol == Protocol::Udp && front.numbers().contains(flow.front.port())
        };
        flow.protocol == Protocol::Udp.number()
            && self.yielded.iter().any(|is| has_port(is) && has_address(is))
    }

    /// The current backends of a connection's destination port.
    fn backends_for(&self, flow: &Flow) -> impl Iterator<Item = SocketAddr> {
        let by = (flow.protocol, flow.front.port());
        let first = (by.0, by.1, None, SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), 0), 0);
        let all = move || {
            let same = self.leads.range(first..).take_while(move |lead| (lead.0, lead.1) == by);
            let within = self.ranges.iter().filter_map(move |&(protocol, port, at, to, count)| {
                let offset = by.1.checked_sub(port).filter(|offset| *offset < count)?;
                let to = SocketAddr::new(to.ip(), to.port().checked_add(offset)?);
                (protocol == by.0).then_some((at, to))
            });
            same.filter(|lead| lead.4 == 1).map(|lead| (lead.2, lead.3)).chain(within)
        };
        // A port bound to a specific address takes precedence over a wildcard binding.
        let own = Some(flow.front.ip());
        let at = own.filter(|_| all().any(|(bound, _)| bound == own));
        all().filter(move |(bound, _)| *bound == at).map(|(_, to)| to)
    }

    /// Whether an outbound entry lacks SNAT, because it was created while the masquerade rule was missing.
    fn lacks_snat(&self, flow: &Flow, is_own: impl Fn(IpAddr) -> bool) -> bool {
        let to = flow.to.ip();
        let leaves = |subnet: &IpNet| subnet.contains(&flow.from) && !subnet.contains(&to);
        flow.from == flow.back
            && self.masqueraded.iter().any(leaves)
            && !is_own(to)
            && !to.is_multicast()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::firewall::{Backs, Bind, Bridge, Egress, Front};

    fn host(endpoints: &[(&str, Kept)], leads_to: &str) -> ConntrackFlush {
        let mut firewall = HostFirewall::default();
        let subnets = [IpNet::V4("10.1.0.0/24".parse().unwrap())].into();
        let bridge = Bridge { subnets, egress: Egress::Masqueraded };
        firewall.bridges.insert("br1".parse().unwrap(), bridge);
        let endpoints = endpoints.iter().map(|(at, kept)| (at.parse().unwrap(), *kept));
        firewall.endpoints = endpoints.collect();
        firewall.attached = firewall.endpoints.keys().copied().collect();
        let front = Front { bind: Bind::Any, protocol: Protocol::Udp, port: 53, count: 1 };
        let backs =
            Backs { v4: [leads_to.parse().unwrap()].into(), v6: [].into(), hash_seed: None };
        firewall.published.insert(front, backs);
        ConntrackFlush::of(&firewall)
    }

    fn flow(protocol: Protocol, front: &str, to: &str) -> Flow {
        Flow {
            protocol: protocol.number(),
            from: [198, 51, 100, 1].into(),
            front: front.parse().unwrap(),
            to: to.parse().unwrap(),
            back: [198, 51, 100, 1].into(),
            is_answered: true,
        }
    }

    /// Evaluates the filter for a host with the address 192.0.2.1.
    fn keeps(flush: &ConntrackFlush, flow: &Flow) -> bool {
        flush.keeps(flow, |address| address == IpAddr::from([192, 0, 2, 1]))
    }

    const FRONT: &str = "192.0.2.1:53";
    const ONE: &str = "10.1.0.2:5353";
    const TWO: &str = "10.1.0.3:5353";

    #[test]
    fn published_port_flows_are_flushed_only_if_their_backend_is_removed_or_replaced() {
        let udp = |to| flow(Protocol::Udp, FRONT, to);
        let tcp = |to| flow(Protocol::Tcp, FRONT, to);
        let both = |kept| host(&[("10.1.0.2", kept), ("10.1.0.3", Kept::All)], ONE);
        let before = both(Kept::All);
        assert_eq!(before.ends_of(&before), None);
        let gone = host(&[("10.1.0.3", Kept::All)], TWO);
        let ends = gone.ends_of(&before).unwrap();
        assert!(!keeps(&ends, &udp(ONE)) && !keeps(&ends, &tcp(ONE)));
        assert!(keeps(&ends, &udp(TWO)) && keeps(&ends, &udp("10.2.0.2:5353")));
        // The flush also works if the endpoint's bridge was removed along with the endpoint.
        let ends = ConntrackFlush::default().ends_of(&before).unwrap();
        assert!(!keeps(&ends, &udp(ONE)) && keeps(&ends, &udp("10.2.0.2:5353")));
        // An unresponsive endpoint keeps its TCP connections, and its UDP flows while the port forwards to
        // it.
        let silent = both(Kept::Connections);
        let ends = silent.ends_of(&before).unwrap();
        assert!(keeps(&ends, &tcp(ONE)) && keeps(&ends, &udp(ONE)));
        let passed = host(&[("10.1.0.2", Kept::Connections), ("10.1.0.3", Kept::All)], TWO);
        let ends = passed.ends_of(&silent).unwrap();
        assert!(!keeps(&ends, &Flow { is_answered: false, ..tcp(ONE) }));
        assert!(keeps(&ends, &tcp(ONE)) && !keeps(&ends, &udp(ONE)));
        // The port has passed to another service's backend, so the old backend keeps TCP connections but loses UDP
        // flows.
        let mut other = host(&[("10.1.0.2", Kept::All), ("10.1.0.3", Kept::All)], TWO);
        let ends = other.ends_of(&before).unwrap();
        assert!(keeps(&ends, &tcp(ONE)) && !keeps(&ends, &udp(ONE)));
        // A backend that drains keeps its connections.
        other.leads.insert((Protocol::Udp.number(), 53, None, ONE.parse().unwrap(), 1));
        let ends = other.ends_of(&before).unwrap();
        assert!(keeps(&ends, &tcp(ONE)) && keeps(&ends, &udp(ONE)));
        // UDP flows are flushed if the port now forwards to another port of the same endpoint.
        let other = host(&[("10.1.0.2", Kept::All)], "10.1.0.2:53");
        let ends = other.ends_of(&before).unwrap();
        assert!(keeps(&ends, &tcp(ONE)) && !keeps(&ends, &udp(ONE)));
    }

    #[test]
    fn a_flow_to_a_published_port_range_is_flushed_unless_it_reaches_the_mapped_backend_port() {
        let mut firewall = HostFirewall::default();
        firewall.away.subnets = ["10.1.0.0/24".parse().unwrap()].into();
        let front = Front { bind: Bind::Any, protocol: Protocol::Udp, port: 50, count: 10 };
        let backs = Backs { v4: [ONE.parse().unwrap()].into(), ..Backs::default() };
        firewall.published.insert(front, backs);
        let ends = ConntrackFlush::of(&firewall).ends_of(&ConntrackFlush::default()).unwrap();
        let is_kept = |front, to| keeps(&ends, &flow(Protocol::Udp, front, to));
        assert!(is_kept("192.0.2.1:50", ONE) && is_kept("192.0.2.1:59", "10.1.0.2:5362"));
        assert!(!is_kept("192.0.2.1:59", ONE) && !is_kept("192.0.2.1:60", "10.1.0.2:5363"));
        // An untranslated flow from before the range was published is flushed, unless its port is outside the range.
        assert!(!is_kept(FRONT, FRONT) && is_kept("192.0.2.1:60", "192.0.2.1:60"));
    }

    #[test]
    fn outbound_flows_are_flushed_when_their_endpoint_is_removed() {
        let before = host(&[("10.1.0.2", Kept::All), ("10.1.0.3", Kept::All)], TWO);
        let ends = host(&[("10.1.0.3", Kept::All)], TWO).ends_of(&before).unwrap();
        let out = flow(Protocol::Udp, "203.0.113.1:514", "203.0.113.1:514");
        let from = |last| Flow { from: [10, 1, 0, last].into(), ..out };
        assert!(!keeps(&ends, &from(2)) && keeps(&ends, &from(3)));
        // Disabling a backend flushes only its inbound connections, so its outbound flow is kept.
        let disabled = ConntrackFlush { endpoints: BTreeMap::new(), ..before.clone() };
        assert!(keeps(&disabled.ends_of(&before).unwrap(), &from(2)));
    }

    #[test]
    fn conntrack_flush_treats_one_port_number_on_two_host_addresses_as_separate_ports() {
        let at = |first: &str, second: &str| {
            let mut firewall = HostFirewall::default();
            for (n, to) in [(1, first), (2, second)] {
                let bind = Bind::Address([192, 0, 2, n].into());
                let front = Front { bind, protocol: Protocol::Udp, port: 53, count: 1 };
                let backs =
                    Backs { v4: [to.parse().unwrap()].into(), v6: [].into(), hash_seed: None };
                firewall.published.insert(front, backs);
            }
            let subnets = ["10.1.0.0/24".parse().unwrap()].into();
            firewall.away.subnets = subnets;
            ConntrackFlush::of(&firewall)
        };
        let ends = at(TWO, ONE).ends_of(&at(ONE, TWO)).unwrap();
        let udp = |to| flow(Protocol::Udp, FRONT, to);
        assert!(keeps(&ends, &udp(TWO)) && !keeps(&ends, &udp(ONE)));
    }

    #[test]
    fn flows_opened_before_a_published_port_had_a_backend_are_flushed_from_conntrack() {
        let now = host(&[("10.1.0.2", Kept::All)], ONE);
        let nothing = host(&[("10.1.0.2", Kept::All)], "10.1.0.9:1");
        let nothing = ConntrackFlush { leads: BTreeSet::new(), ..nothing };
        for ends in [now.ends_of(&nothing).unwrap(), now.untranslated().unwrap()] {
            assert!(!keeps(&ends, &flow(Protocol::Udp, FRONT, FRONT)));
            let others = ["192.0.2.1:54", "203.0.113.1:53"];
            assert!(others.iter().all(|to| keeps(&ends, &flow(Protocol::Udp, to, to))));
            // TCP connections to the host itself, from before the port was published, are kept.
            assert!(keeps(&ends, &flow(Protocol::Tcp, FRONT, FRONT)));
            assert!(flow(Protocol::Sctp, FRONT, FRONT).is_established());
        }
        // The flush that follows a loss of our rules keeps a translated flow to an unknown endpoint, because that
        // endpoint's row may not have arrived yet.
        assert!(keeps(&now.untranslated().unwrap(), &flow(Protocol::Udp, FRONT, "10.1.0.7:53")));
        assert_eq!(ConntrackFlush::default().untranslated(), None);
    }

    #[test]
    fn unmasqueraded_outbound_flows_are_flushed() {
        let ends = host(&[("10.1.0.2", Kept::All)], ONE).untranslated().unwrap();
        let own = IpAddr::from([10, 1, 0, 2]);
        let to = |to| Flow { from: own, back: own, ..flow(Protocol::Udp, to, to) };
        assert!(!keeps(&ends, &to("203.0.113.1:514")));
        let masqueraded = Flow { back: [192, 0, 2, 1].into(), ..to("203.0.113.1:514") };
        assert!(keeps(&ends, &masqueraded));
        assert!(keeps(&ends, &to("10.1.0.3:514")) && keeps(&ends, &to("192.0.2.1:514")));
    }
}
