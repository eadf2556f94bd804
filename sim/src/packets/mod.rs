//! Traces packets through the links, routes and packet filters that netnode configured on simulated hosts.
//! Tracing uses kernel state rather than plans, so it exposes a bug in any layer.
//!
//! | module | what it owns |
//! | --- | --- |
//! | `filter` | the chains of one namespace |
//! | `links` | the link that a packet leaves by, and where it arrives |

mod filter;
mod links;

use std::{collections::BTreeSet, net::IpAddr};

use netnode_plan::{
    host::{firewall::Hook, links::Netns, reconcile::Model},
    records::{LinkName, Mac},
};

use self::filter::{At, Choices, Packet, pass};
pub use self::links::{WIRE, default_routes};

/// The maximum number of namespaces that a packet may cross; more than any valid path needs.
const HOPS: usize = 8;

/// A host. Its link [`WIRE`] connects it to the others.
#[derive(Clone, Copy, Debug)]
pub struct Machine<'a> {
    /// The simulated kernel state.
    pub kernel: &'a Model,
    /// Whether the host can reach the other hosts.
    pub is_joined: bool,
}

/// A network namespace on a specific host.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Spot {
    /// The host, by its index.
    pub host: usize,
    /// The namespace on that host.
    pub place: Netns,
}

/// The outcome of sending a packet.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fate {
    /// The packet reached this namespace and port, and the reply reaches the sender.
    Answered(Spot, u16),
    /// The packet arrived, but the reply is lost.
    Unanswered(Spot, u16),
    /// The packet was dropped, or had no route.
    Lost,
}

/// A network interface in a specific namespace.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Port {
    spot: Spot,
    link: LinkName,
}

/// The hosts between which packets are traced.
#[derive(Clone, Copy, Debug)]
pub struct Site<'a>(pub &'a [Machine<'a>]);

impl Site<'_> {
    /// Sends the first packet of a TCP connection from a namespace. Returns all possible outcomes, because
    /// packet filters choose backends at random.
    pub fn connect(&self, from: &Spot, to: IpAddr, port: u16) -> BTreeSet<Fate> {
        let (mut fates, mut choices) = (BTreeSet::new(), Choices::default());
        loop {
            let mut packet = Packet::new(to, port, choices);
            fates.insert(self.sent(from, &mut packet).unwrap_or(Fate::Lost));
            choices = packet.choices;
            if !choices.turn() {
                return fates;
            }
        }
    }

    fn sent(&self, from: &Spot, packet: &mut Packet) -> Option<Fate> {
        let kernel = self.0.get(from.host)?.kernel;
        let links = kernel.seen.get(&from.place)?;
        // The source is chosen by the route to the first destination.
        let first = links::route(links, packet.to)?;
        packet.from = links::source(links, &first.link, packet.to)?;
        let at = At {
            hook: &Hook::Output,
            came_by: None,
            leaves_by: Some(&first.link),
            is_here: links::is_here(links, packet.to),
        };
        self.filter(from, at, packet)?;
        if links::is_here(links, packet.to) {
            return Some(Fate::Answered(from.clone(), packet.port));
        }
        self.leave(from, None, packet, HOPS)
    }

    fn filter(&self, at: &Spot, how: At<'_>, packet: &mut Packet) -> Option<()> {
        let tables = self.0.get(at.host)?.kernel.firewalls.get(&at.place);
        tables.map_or(Some(()), |there| pass(&there.ours, how, packet))
    }

    /// Routes a packet out of a namespace.
    fn leave(
        &self,
        from: &Spot,
        came_by: Option<&LinkName>,
        packet: &mut Packet,
        hops: usize,
    ) -> Option<Fate> {
        let hops = hops.checked_sub(1)?;
        let machine = self.0.get(from.host)?;
        let links = machine.kernel.seen.get(&from.place)?;
        let route = links::route(links, packet.to)?;
        let leaves_by = Some(&route.link);
        if came_by.is_some() {
            let at = At { hook: &Hook::Forward, came_by, leaves_by, is_here: false };
            self.filter(from, at, packet)?;
        }
        let at = At { hook: &Hook::Postrouting, came_by, leaves_by, is_here: false };
        self.filter(from, at, packet)?;
        if std::mem::take(&mut packet.masqueraded) {
            packet.from = links::source(links, &route.link, packet.to)?;
        }
        packet.sender = links.get(&route.link)?.mac.unwrap_or(Mac([0; 6]));
        let port = Port { spot: from.clone(), link: route.link };
        let to = links::arrival(self.0, &port, route.next)?;
        self.arrive(to, from, packet, hops)
    }

    fn arrive(
        &self,
        Port { spot, link }: Port,
        last: &Spot,
        packet: &mut Packet,
        hops: usize,
    ) -> Option<Fate> {
        let links = self.0.get(spot.host)?.kernel.seen.get(&spot.place)?;
        // Each namespace tracks connections for itself.
        (packet.translated, packet.mark) = (false, 0);
        let is_here = links::is_here(links, packet.to);
        let at = At { hook: &Hook::Prerouting, came_by: Some(&link), leaves_by: None, is_here };
        self.filter(&spot, at, packet)?;
        if links::is_here(links, packet.to) {
            let at = At { hook: &Hook::Input, is_here: true, ..at };
            self.filter(&spot, at, packet)?;
            let comes_back = self.comes_back(&spot, last, packet.from);
            let fate = if comes_back { Fate::Answered } else { Fate::Unanswered };
            return Some(fate(spot, packet.port));
        }
        // Sandboxes forward nothing.
        if spot.place == Netns::Host { self.leave(&spot, Some(&link), packet, hops) } else { None }
    }

    /// Whether a reply reaches the namespace that the request came from, which tracks the connection.
    fn comes_back(&self, from: &Spot, last: &Spot, to: IpAddr) -> bool {
        let back = || {
            let links = self.0.get(from.host)?.kernel.seen.get(&from.place)?;
            let route = links::route(links, to)?;
            let port = Port { spot: from.clone(), link: route.link };
            links::arrival(self.0, &port, route.next)
        };
        // The routing mesh steers replies by marks, not by routes.
        from.place == Netns::Host || back().is_some_and(|port| port.spot == *last)
    }
}
