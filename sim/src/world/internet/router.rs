//! The edge of a site: what it does with the addresses and ports of UDP packets, as netfilter does.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use netdb_gossip_core::time::Time;

/// How long a flow is remembered without an answer, and with one (`nf_conntrack_udp_timeout`, `…_stream`).
const UNANSWERED: Duration = Duration::from_secs(30);
const ANSWERED: Duration = Duration::from_mins(2);
/// The first of the ports that are given where a host can't keep its own.
const SPARE: u16 = 32_768;

/// The kind of a site's edge.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Edge {
    /// Its one host has the public address.
    Public,
    /// All ports lead to its one host, as in a cloud.
    Forwarded,
    /// A router that keeps ports, and drops what nobody asked for.
    Strict,
    /// The same, but each destination gets another port.
    Random,
    /// A router that keeps ports, and takes what nobody asked for itself: that port is then in use.
    Open,
}

impl Edge {
    /// Whether a stranger reaches the host behind it.
    pub fn is_dialable(self) -> bool {
        matches!(self, Self::Public | Self::Forwarded)
    }
}

#[derive(Clone, Copy, Debug)]
struct Flow {
    /// The socket behind the router; `None` if the flow is the router's own.
    inside: Option<SocketAddr>,
    is_answered: bool,
    until: Time,
}

impl Flow {
    fn refresh(&mut self, now: Time) {
        self.until = now + if self.is_answered { ANSWERED } else { UNANSWERED };
    }
}

/// The edge of one site.
#[derive(Debug)]
pub struct Router {
    /// Its kind.
    pub edge: Edge,
    /// Its address on the internet.
    pub address: IpAddr,
    /// By remote socket and own port.
    flows: BTreeMap<(SocketAddr, u16), Flow>,
    given: u16,
}

impl Router {
    /// One without flows.
    pub fn new(edge: Edge, address: IpAddr) -> Self {
        Self { edge, address, flows: BTreeMap::new(), given: 0 }
    }

    /// The source of a packet that leaves.
    pub(super) fn leave(&mut self, now: Time, from: SocketAddr, to: SocketAddr) -> SocketAddr {
        if self.edge.is_dialable() {
            return SocketAddr::new(self.address, from.port());
        }
        let with_remote = (to, 0)..=(to, u16::MAX);
        self.flows.extract_if(with_remote.clone(), |_, flow| flow.until <= now).for_each(drop);
        let known = self.flows.range(with_remote).find(|(_, flow)| flow.inside == Some(from));
        let keeps = self.edge != Edge::Random && !self.flows.contains_key(&(to, from.port()));
        let port = known
            .map(|((_, port), _)| *port)
            .or(keeps.then_some(from.port()))
            .unwrap_or_else(|| {
                self.given = (self.given + 1) % SPARE;
                SPARE + self.given
            });
        let new = Flow { inside: Some(from), is_answered: false, until: now };
        self.flows.entry((to, port)).or_insert(new).refresh(now);
        SocketAddr::new(self.address, port)
    }

    /// The socket that a packet from outside is for, behind a router; `None` if it gets no further.
    pub(super) fn enter(&mut self, now: Time, from: SocketAddr, port: u16) -> Option<SocketAddr> {
        if let Some(flow) = self.flows.get_mut(&(from, port)).filter(|flow| flow.until > now) {
            flow.is_answered = flow.inside.is_some();
            flow.refresh(now);
            return flow.inside;
        }
        if self.edge == Edge::Open {
            self.flows.insert(
                (from, port),
                Flow { inside: None, is_answered: false, until: now + UNANSWERED },
            );
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether the second of two hosts gets through, if each sends to the port that the other listens at.
    fn punches(first: Edge, second: Edge) -> bool {
        let inside: SocketAddr = ([192, 168, 1, 2], 7941).into();
        let [mut one, mut other] =
            [(first, 1), (second, 2)].map(|(edge, n)| Router::new(edge, [198, 51, 100, n].into()));
        let from = one.leave(Time(0), inside, (other.address, 7941).into());
        assert_eq!(other.enter(Time(0), from, 7941), None);
        let from = other.leave(Time(1), inside, (one.address, 7941).into());
        one.enter(Time(1), from, 7941) == Some(inside)
    }

    /// As in trials with netfilter.
    #[test]
    fn a_hole_is_punched_unless_a_port_changes() {
        assert!(punches(Edge::Strict, Edge::Strict) && punches(Edge::Open, Edge::Strict));
        assert!(!punches(Edge::Strict, Edge::Open) && !punches(Edge::Open, Edge::Open));
        assert!(!punches(Edge::Random, Edge::Strict) && !punches(Edge::Strict, Edge::Random));
    }
}
