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

use self::filter::{Choices, HookContext, Packet, run_hook};
pub use self::links::{WIRE, default_routes};

/// The maximum number of namespaces that a packet may cross; more than any valid path needs.
const MAX_HOPS: usize = 8;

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
            fates.insert(self.send(from, &mut packet).unwrap_or(Fate::Lost));
            choices = packet.choices;
            if !choices.advance() {
                return fates;
            }
        }
    }

    fn send(&self, from: &Spot, packet: &mut Packet) -> Option<Fate> {
        let kernel = self.0.get(from.host)?.kernel;
        let links = kernel.seen.get(&from.place)?;
        // The route to the original destination, before any DNAT, determines the source address.
        let first = links::route(links, packet.to)?;
        packet.from = links::source(links, &first.link, packet.to)?;
        let at = HookContext {
            hook: &Hook::Output,
            in_link: None,
            out_link: Some(&first.link),
            is_local: links::is_local(links, packet.to),
        };
        self.filter(from, at, packet)?;
        if links::is_local(links, packet.to) {
            return Some(Fate::Answered(from.clone(), packet.port));
        }
        self.route_out(from, None, packet, MAX_HOPS)
    }

    fn filter(&self, at: &Spot, how: HookContext<'_>, packet: &mut Packet) -> Option<()> {
        let tables = self.0.get(at.host)?.kernel.firewalls.get(&at.place);
        tables.map_or(Some(()), |there| run_hook(&there.ours, how, packet))
    }

    /// Routes a packet out of a namespace.
    fn route_out(
        &self,
        from: &Spot,
        in_link: Option<&LinkName>,
        packet: &mut Packet,
        hops: usize,
    ) -> Option<Fate> {
        let hops = hops.checked_sub(1)?;
        let machine = self.0.get(from.host)?;
        let links = machine.kernel.seen.get(&from.place)?;
        let route = links::route(links, packet.to)?;
        let out_link = Some(&route.link);
        if in_link.is_some() {
            let at = HookContext { hook: &Hook::Forward, in_link, out_link, is_local: false };
            self.filter(from, at, packet)?;
        }
        let at = HookContext { hook: &Hook::Postrouting, in_link, out_link, is_local: false };
        self.filter(from, at, packet)?;
        if std::mem::take(&mut packet.masqueraded) {
            packet.from = links::source(links, &route.link, packet.to)?;
        }
        packet.sender = links.get(&route.link)?.mac.unwrap_or(Mac([0; 6]));
        let port = Port { spot: from.clone(), link: route.link };
        let to = links::receiving_port(self.0, &port, route.next)?;
        self.receive(to, from, packet, hops)
    }

    fn receive(
        &self,
        Port { spot, link }: Port,
        last: &Spot,
        packet: &mut Packet,
        hops: usize,
    ) -> Option<Fate> {
        let links = self.0.get(spot.host)?.kernel.seen.get(&spot.place)?;
        // Reset the packet's NAT state and mark when it enters a namespace, because each namespace has its own
        // connection tracking.
        (packet.translated, packet.mark) = (false, 0);
        packet.original = (packet.to, packet.port);
        // With `br_netfilter`, the bridge of an overlay passes its frames to the forward hook.
        if let Some((place @ Netns::Network(_), _, bridge)) =
            links::veth_peer(self.0.get(spot.host)?, &spot.place, &link)
        {
            let (in_link, out_link) = (Some(bridge), Some(bridge));
            let at = HookContext { hook: &Hook::Forward, in_link, out_link, is_local: false };
            self.filter(&Spot { host: spot.host, place: place.clone() }, at, packet)?;
        }
        let is_local = links::is_local(links, packet.to);
        let at =
            HookContext { hook: &Hook::Prerouting, in_link: Some(&link), out_link: None, is_local };
        self.filter(&spot, at, packet)?;
        if links::is_local(links, packet.to) {
            let at = HookContext { hook: &Hook::Input, is_local: true, ..at };
            self.filter(&spot, at, packet)?;
            let has_return_path = self.has_return_path(&spot, last, packet.from);
            let fate = if has_return_path { Fate::Answered } else { Fate::Unanswered };
            return Some(fate(spot, packet.port));
        }
        // Only the host's namespace forwards packets. A sandbox drops packets that are not addressed to it.
        if spot.place == Netns::Host {
            self.route_out(&spot, Some(&link), packet, hops)
        } else {
            None
        }
    }

    /// Whether a reply reaches the namespace that the request came from, which tracks the connection.
    fn has_return_path(&self, from: &Spot, last: &Spot, to: IpAddr) -> bool {
        let back = || {
            let links = self.0.get(from.host)?.kernel.seen.get(&from.place)?;
            let route = links::route(links, to)?;
            let port = Port { spot: from.clone(), link: route.link };
            links::receiving_port(self.0, &port, route.next)
        };
        // Assume that a reply always gets back to the host's namespace, because the routing mesh steers replies by
        // firewall marks rather than by routes.
        from.place == Netns::Host || back().is_some_and(|port| port.spot == *last)
    }
}
