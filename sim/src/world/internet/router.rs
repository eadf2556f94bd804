//! The edge router of a site: translates and filters UDP packets as netfilter does.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use netdb_gossip_core::time::Time;

/// The timeouts of unanswered and answered flows (`nf_conntrack_udp_timeout`, `…_stream`).
const UNANSWERED_TIMEOUT: Duration = Duration::from_secs(30);
const ANSWERED_TIMEOUT: Duration = Duration::from_mins(2);
/// The longest time between two collections of expired flows (`GC_SCAN_INTERVAL_MAX`).
const GC_INTERVAL: Duration = Duration::from_mins(1);
/// The first port allocated when a source port can't be preserved.
const FIRST_SPARE_PORT: u16 = 32_768;

/// The NAT and firewall behaviour of a site's edge router.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Edge {
    /// No NAT: the site's only host has the public address.
    Public,
    /// All ports are forwarded to the site's only host, as in a cloud.
    Forwarded,
    /// A router that preserves ports and drops unsolicited packets.
    Strict,
    /// Like `Strict`, but replies with "port unreachable", as `OpenWrt` does.
    Rejecting,
    /// Like `Strict`, but uses a different source port for each destination.
    Random,
    /// A NAT router that preserves source ports and accepts unsolicited packets as addressed to itself. Such a packet
    /// creates a flow that occupies the public port.
    Open,
}

impl Edge {
    /// Whether unsolicited packets reach the host behind this edge.
    pub fn is_dialable(self) -> bool {
        matches!(self, Self::Public | Self::Forwarded)
    }

    /// Whether this edge replies to unsolicited datagrams.
    pub(super) fn replies_to_unsolicited(self) -> bool {
        matches!(self, Self::Rejecting | Self::Open)
    }
}

#[derive(Clone, Copy, Debug)]
struct Flow {
    /// The internal socket address of the flow; `None` if the flow ends at the router itself.
    inside: Option<SocketAddr>,
    is_answered: bool,
    created: Time,
    until: Time,
}

impl Flow {
    fn refresh(&mut self, now: Time) {
        self.until = now + if self.is_answered { ANSWERED_TIMEOUT } else { UNANSWERED_TIMEOUT };
    }
}

/// The edge router of a site, with its connection tracking table.
#[derive(Debug)]
pub struct Router {
    /// The NAT behaviour.
    pub edge: Edge,
    /// The public address.
    pub address: IpAddr,
    /// The tracked flows, by remote socket and public port.
    flows: BTreeMap<(SocketAddr, u16), Flow>,
    port_counter: u16,
    /// When expired flows are collected next.
    collect_at: Time,
}

impl Router {
    /// Creates a router without flows.
    pub fn new(edge: Edge, address: IpAddr) -> Self {
        Self { edge, address, flows: BTreeMap::new(), port_counter: 0, collect_at: Time(0) }
    }

    /// Returns the translated source of an outbound packet.
    pub(super) fn translate_outbound(
        &mut self,
        now: Time,
        from: SocketAddr,
        to: SocketAddr,
    ) -> SocketAddr {
        if self.edge.is_dialable() {
            return SocketAddr::new(self.address, from.port());
        }
        if self.collect_at <= now {
            let last = Time(now.0 - now.0 % u64::try_from(GC_INTERVAL.as_micros()).unwrap_or(1));
            self.flows.retain(|_, flow| flow.until > last);
            self.collect_at = last + GC_INTERVAL;
        }
        let with_remote = (to, 0)..=(to, u16::MAX);
        self.flows.extract_if(with_remote.clone(), |_, flow| flow.until <= now).for_each(drop);
        let known = self.flows.range(with_remote).find(|(_, flow)| flow.inside == Some(from));
        let port = known.map(|((_, port), _)| *port);
        let port = port.unwrap_or_else(|| self.new_port(from, to));
        let new = Flow { inside: Some(from), is_answered: false, created: now, until: now };
        self.flows.entry((to, port)).or_insert(new).refresh(now);
        SocketAddr::new(self.address, port)
    }

    /// Chooses the public port of a new NAT flow. As in netfilter's `find_appropriate_src`, the flow reuses the public
    /// port of the latest flow from the same internal socket, even if that flow has expired but is still in the table.
    fn new_port(&mut self, from: SocketAddr, to: SocketAddr) -> u16 {
        let of_socket = self.flows.iter().filter(|(_, flow)| flow.inside == Some(from));
        let inherited = of_socket.max_by_key(|(_, flow)| flow.created).map(|((_, port), _)| *port);
        let mut wanted = inherited.into_iter().chain([from.port()]);
        let free = wanted.find(|port| !self.flows.contains_key(&(to, *port)));
        free.filter(|_| self.edge != Edge::Random).unwrap_or_else(|| {
            self.port_counter = (self.port_counter + 1) % FIRST_SPARE_PORT;
            FIRST_SPARE_PORT + self.port_counter
        })
    }

    /// Returns the internal destination of an inbound packet; `None` if it is not forwarded.
    pub(super) fn translate_inbound(
        &mut self,
        now: Time,
        from: SocketAddr,
        port: u16,
    ) -> Option<SocketAddr> {
        if let Some(flow) = self.flows.get_mut(&(from, port)).filter(|flow| flow.until > now) {
            flow.is_answered = flow.inside.is_some();
            flow.refresh(now);
            return flow.inside;
        }
        if self.edge == Edge::Open {
            self.flows.insert(
                (from, port),
                Flow {
                    inside: None,
                    is_answered: false,
                    created: now,
                    until: now + UNANSWERED_TIMEOUT,
                },
            );
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates hole punching: two hosts each send to the other's listen port. Returns whether the second packet gets
    /// through.
    fn punches(first: Edge, second: Edge) -> bool {
        let inside: SocketAddr = ([192, 168, 1, 2], 7941).into();
        let [mut one, mut other] =
            [(first, 1), (second, 2)].map(|(edge, n)| Router::new(edge, [198, 51, 100, n].into()));
        let from = one.translate_outbound(Time(0), inside, (other.address, 7941).into());
        assert_eq!(other.translate_inbound(Time(0), from, 7941), None);
        let from = other.translate_outbound(Time(1), inside, (one.address, 7941).into());
        one.translate_inbound(Time(1), from, 7941) == Some(inside)
    }

    /// The expected port numbers match the behaviour observed with a real netfilter NAT.
    #[test]
    fn a_remapped_nat_port_is_reused_until_its_flow_expires() {
        let inside: SocketAddr = ([192, 168, 1, 2], 7941).into();
        let mut router = Router::new(Edge::Open, [198, 51, 100, 1].into());
        let remote = |port| SocketAddr::from(([198, 51, 100, 2], port));
        router.translate_inbound(Time(0), remote(1), 7941);
        let mut port = |seconds, to| {
            router
                .translate_outbound(Time(0) + Duration::from_secs(seconds), inside, remote(to))
                .port()
        };
        let changed = port(1, 1);
        assert_ne!(changed, 7941);
        assert_eq!((port(41, 2), port(141, 3)), (changed, 7941));
    }

    /// The expected results match the behaviour observed with a real netfilter NAT.
    #[test]
    fn hole_punching_succeeds_unless_a_port_is_remapped() {
        assert!(punches(Edge::Strict, Edge::Strict) && punches(Edge::Open, Edge::Strict));
        assert!(!punches(Edge::Strict, Edge::Open) && !punches(Edge::Open, Edge::Open));
        assert!(!punches(Edge::Random, Edge::Strict) && !punches(Edge::Strict, Edge::Random));
    }
}
