//! Connectivity invariants that must hold after convergence, checked by sending packets through the simulated
//! kernels.

use std::{collections::BTreeSet, net::IpAddr};

use netnode_plan::{
    host::{
        links::{HOST, Netns as Namespace, Route, SeenLink},
        planner::Local,
        reconcile::Model,
    },
    records::LinkName,
};

use super::{
    Hosts, PUBLISHED, Workload, daemon,
    daemon::{Daemon, SIDE},
    has_egress, policies, vips,
};
use crate::packets::{Fate, Machine, Site, Spot, WIRE, default_routes};

/// The name under which violations are reported.
pub(super) const NAME: &str = "packets get where they are to";

/// The port of all servers.
pub(super) const PORT: u16 = 80;

/// An endpoint with its workload and network.
type Attachment<'a> = (&'a Workload, u8, &'a Local);

/// Describes the first violated invariant.
pub(super) fn broken(hosts: &Hosts) -> Option<String> {
    let attached = attachments(hosts);
    let neighbour = hosts.daemons.len();
    // Repeat the checks once for each host, with an outside machine that uses this host as its gateway to all networks.
    for by in 0..neighbour {
        let outside = external_host(neighbour, by);
        let mut machines: Vec<Machine<'_>> = Vec::new();
        for (host, Daemon { kernel, .. }) in hosts.daemons.iter().enumerate() {
            machines.push(Machine { kernel, is_joined: hosts.isolated_host != Some(host) });
        }
        machines.push(Machine { kernel: &outside, is_joined: true });
        let site = Site(&machines);
        let neighbour = Spot { host: neighbour, place: Namespace::Host };
        let first = || {
            check_default_routes(hosts, site, &attached)
                .or_else(|| check_reachability(hosts, site, &attached))
                .or_else(|| check_services(hosts, site, &attached))
        };
        let found = if by == 0 { first() } else { None };
        let found = found.or_else(|| check_isolation(hosts, site, &attached, &neighbour));
        if found.is_some() {
            return found;
        }
    }
    None
}

fn attachments(hosts: &Hosts) -> Vec<Attachment<'_>> {
    let mut attached = Vec::new();
    for place in &hosts.workloads {
        let Some(daemon) = hosts.daemons.get(place.host) else { continue };
        for network in 0..=SIDE {
            let local = daemon.locals.get(&Daemon::endpoint(network, place.number));
            attached.extend(local.map(|local| (place, network, local)));
        }
    }
    attached
}

/// A host without netnode that routes to all networks through host `by`.
fn external_host(number: usize, by: usize) -> Model {
    let addresses = daemon::underlay_addresses(number).map(|net| (net, false)).into();
    let via = daemon::underlay_addresses(by).map(|net| net.addr());
    let nets = (0..=SIDE).flat_map(|network| daemon::addresses(network, 0));
    let route = |net: ipnet::IpNet| {
        let via = via.into_iter().find(|via| via.is_ipv4() == net.addr().is_ipv4());
        Route { to: net.trunc(), via, metric: 0 }
    };
    let wire =
        SeenLink { up: true, addresses, routes: nets.map(route).collect(), ..SeenLink::default() };
    let links = LinkName::new(WIRE).map(|name| (name, wire)).into_iter().collect();
    Model::of([(Namespace::Host, links)].into())
}

impl Workload {
    pub(super) fn spot(&self) -> Spot {
        Spot { host: self.host, place: Namespace::of_sandbox(&self.sandbox) }
    }
}

impl Hosts {
    fn are_connected(&self, one: usize, other: usize) -> bool {
        one == other || ![one, other].iter().any(|host| self.isolated_host == Some(*host))
    }
}

/// Checks that a container has one working default route if any of its networks has external connectivity,
/// and none otherwise.
fn check_default_routes(
    hosts: &Hosts,
    site: Site<'_>,
    attached: &[Attachment<'_>],
) -> Option<String> {
    let [outside, _] = daemon::underlay_addresses(hosts.daemons.len());
    hosts.workloads.iter().filter(|place| place.sandbox != HOST).find_map(|place| {
        let leads = attached.iter().any(|(of, network, _)| *of == place && has_egress(*network));
        let (spot, wanted) = (place.spot(), usize::from(leads));
        let links = site.0.get(place.host)?.kernel.seen.get(&spot.place)?;
        for v4 in [true, false] {
            let there = default_routes(links, v4);
            if there != wanted {
                return Some(format!("{place:?} has {there} default routes, not {wanted}"));
            }
        }
        let fates = site.connect(&spot, outside.addr(), PORT);
        if !policies::may_leave(hosts.daemons.get(place.host)?, place, outside.addr()) {
            let escapes = fates != [Fate::Lost].into();
            return escapes.then(|| format!("{place:?} bypasses its egress rules: {fates:?}"));
        }
        let gets_out = fates.iter().all(|fate| matches!(fate, Fate::Answered(..)));
        let is_cut = leads && hosts.isolated_host != Some(place.host) && !gets_out;
        is_cut.then(|| format!("{place:?} does not get out: {fates:?}"))
    })
}

/// Checks that the members of a network, and only they, reach the other members that accept them.
fn check_reachability(
    hosts: &Hosts,
    site: Site<'_>,
    attached: &[Attachment<'_>],
) -> Option<String> {
    for from in &hosts.workloads {
        let is_on = |network: u8| attached.iter().any(|(of, on, _)| *of == from && *on == network);
        for (to, network, local) in attached.iter().filter(|(to, ..)| *to != from) {
            let on_one = is_on(*network) && (*network != SIDE || from.host == to.host);
            for at in
                local.addresses.iter().filter(|_| on_one && hosts.are_connected(from.host, to.host))
            {
                let fates = site.connect(&from.spot(), at.addr(), PORT);
                let expected = expected_fate(hosts, (to, local), &from.spot(), at.addr());
                if !fates.iter().eq([&expected]) {
                    return Some(format!(
                        "{from:?} to {to:?} at {at}: {fates:?}, not {expected:?}"
                    ));
                }
            }
        }
        let strays = check_isolation(hosts, site, attached, &from.spot());
        if strays.is_some() {
            return strays;
        }
    }
    None
}

/// The outcome that a server's policy prescribes for a connection.
fn expected_fate(hosts: &Hosts, server: (&Workload, &Local), from: &Spot, to: IpAddr) -> Fate {
    if policies::accepts(hosts, server, from, to) {
        Fate::Answered(server.0.spot(), PORT)
    } else {
        Fate::Lost
    }
}

/// Checks that no packet reaches a container through a network that the sender is not on.
fn check_isolation(
    hosts: &Hosts,
    site: Site<'_>,
    attached: &[Attachment<'_>],
    from: &Spot,
) -> Option<String> {
    let is_on = |network: u8, host: usize| {
        let beside = |(of, on, _): &Attachment<'_>| of.spot() == *from && *on == network;
        let is_gateway = from.place == Namespace::Host && from.host == host;
        (network != SIDE || from.host == host) && attached.iter().any(beside)
            || network == SIDE && is_gateway
    };
    let all: BTreeSet<IpAddr> = attached
        .iter()
        .flat_map(|(_, _, local)| &local.addresses)
        .map(ipnet::IpNet::addr)
        .collect();
    for to in all {
        for fate in site.connect(from, to, PORT) {
            let (Fate::Answered(at, _) | Fate::Unanswered(at, _)) = &fate else { continue };
            let may = |(of, on, local): &Attachment<'_>| {
                of.spot() == *at
                    && local.addresses.iter().any(|net| net.addr() == to)
                    && is_on(*on, at.host)
            };
            // A packet that reaches a host's own namespace is not a violation, because a host accepts packets for its
            // own sockets at any of its addresses.
            if at.place != Namespace::Host && !attached.iter().any(may) && at != from {
                let from = if from.host == hosts.daemons.len() {
                    "a neighbour".into()
                } else {
                    format!("{from:?}")
                };
                return Some(format!("{from} gets to {at:?} at {to}, and is not on that network"));
            }
        }
    }
    None
}

/// Checks that ports and virtual addresses forward only to their service's backends, and reach one if any
/// exists.
fn check_services(hosts: &Hosts, site: Site<'_>, attached: &[Attachment<'_>]) -> Option<String> {
    requests(hosts, attached).into_iter().find_map(|(service, from, by, to, port)| {
        let backends = attached.iter().filter(|(of, _, local)| {
            let serves = local.backend.as_ref().is_some_and(|b| b.service.as_str() == service);
            serves && hosts.are_connected(by, of.host)
        });
        let backends: BTreeSet<Fate> =
            backends.map(|(of, _, local)| expected_fate(hosts, (of, local), &from, to)).collect();
        let fates = site.connect(&from, to, port);
        let leads_in =
            |fate: &Fate| matches!(fate, Fate::Answered(at, _) if at.place != Namespace::Host);
        let is_right = if backends.is_empty() {
            !fates.iter().any(leads_in)
        } else {
            fates.is_subset(&backends)
        };
        (!is_right).then(|| {
            format!("{service} at {to}:{port} leads {from:?} to {fates:?}, not to {backends:?}")
        })
    })
}

/// A request, as (service, source, forwarding host, destination address, port).
type Request = (&'static str, Spot, usize, IpAddr, u16);

/// Lists requests from outside to each published port, and from containers to each virtual address of their
/// networks.
fn requests(hosts: &Hosts, attached: &[Attachment<'_>]) -> Vec<Request> {
    let outside = Spot { host: hosts.daemons.len(), place: Namespace::Host };
    let mut requests = Vec::new();
    for (number, (service, network, bind, port)) in (0..).zip(PUBLISHED) {
        let bind: Option<IpAddr> = bind.parse().ok();
        let is_open = |at: &IpAddr| {
            bind.is_some_and(|b| b == *at || b.is_unspecified() && b.is_ipv4() == at.is_ipv4())
        };
        for by in (0..hosts.daemons.len()).filter(|by| hosts.isolated_host != Some(*by)) {
            let open =
                daemon::underlay_addresses(by).map(|net| net.addr()).into_iter().filter(is_open);
            requests.extend(open.map(|at| (service, outside.clone(), by, at, port)));
        }
        let on_it = attached.iter().filter(|(of, on, _)| *on == network && of.sandbox != HOST);
        for (from, ..) in on_it {
            let vips = vips(network, number).into_iter();
            requests.extend(vips.map(|vip| (service, from.spot(), from.host, vip, PORT)));
        }
    }
    // A partitioned host may have missed the creation or removal of a service.
    let knows = |by: usize, service: &str| {
        let daemon = hosts.daemons.get(by);
        hosts.services.contains(&service) && daemon.is_some_and(|daemon| daemon.knows(service))
    };
    requests.retain(|(service, _, by, ..)| knows(*by, service));
    requests
}
