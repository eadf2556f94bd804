//! Invariants of a converged cluster, each checked with real packets.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr, UdpSocket},
    path::{Path, PathBuf},
    sync::{
        Mutex,
        atomic::{AtomicU64, Ordering},
    },
};

use netnode_api::endpoints::EndpointState;

use super::{
    site::{Attached, SERVICES, Site, in_each},
    steps::{HOSTS, Member, Net},
};
use crate::{
    lab::{by_hand, inside},
    silence::queues::drain_backlogs,
    talk::{Call, ask},
};

/// The UDP port on which each container and host listens for test datagrams.
pub(super) const PORT: u16 = 7000;
/// The number of requests to each service, which is enough to notice if some of them reach a container that is not a
/// backend.
const REQUESTS: usize = 4;

/// Collects the datagrams that reach a container or host. Each datagram is identified by the number in its payload.
pub(super) struct Received {
    socket: UdpSocket,
    numbers: Mutex<BTreeSet<u64>>,
}

impl Received {
    pub(super) fn at(namespace: &Path) -> Self {
        let socket = inside(namespace, || UdpSocket::bind(("::", PORT)).unwrap());
        socket.set_nonblocking(true).unwrap();
        Self { socket, numbers: Mutex::default() }
    }

    /// The socket is read here, because a thread that reads it in the background could lag behind.
    pub(super) fn has(&self, number: u64) -> bool {
        let (mut numbers, mut buffer) = (self.numbers.lock().unwrap(), [0; 8]);
        while self.socket.recv(&mut buffer).is_ok() {
            numbers.insert(u64::from_be_bytes(buffer));
        }
        numbers.contains(&number)
    }
}

/// The current invariant violations.
pub(super) fn broken(site: &Site) -> Vec<String> {
    let attached = site.attached();
    let mut broken = Vec::new();
    for Attached { place, net, endpoint } in &attached {
        if endpoint.state != EndpointState::Ready {
            broken.push(format!("{place:?} on {}: {:?}", net.name(), endpoint.state));
        }
    }
    broken.extend(default_routes(site, &attached));
    broken.extend(datagrams(site, &attached));
    broken.extend(services(site, &attached));
    broken
}

/// Checks that a container has exactly one working default route if any of its networks has egress, and otherwise none.
fn default_routes(site: &Site, attached: &[Attached]) -> Vec<String> {
    let look = |place: Member| {
        let nets = attached.iter().filter(|there| there.place == place).map(|there| there.net);
        let wanted = usize::from(nets.into_iter().any(|net| net != Net::Inner));
        let joined = site.are_joined(place.host(), HOSTS);
        let at = site.at(place).to_owned();
        let work = move || {
            for version in ["-4", "-6"] {
                let routes = by_hand(&at, &format!("ip {version} route show default"));
                if routes.lines().count() != wanted {
                    return Some(format!("{place:?}: {wanted} default routes wanted: {routes:?}"));
                }
            }
            let outside = format!("192.0.2.{}:80", HOSTS + 1);
            let is_cut = wanted == 1 && joined && ask(&at, &outside).is_none();
            is_cut.then(|| format!("{place:?} does not get out"))
        };
        (site.at(place).to_owned(), work)
    };
    let containers = Member::all().filter(|place| !place.is_host());
    in_each(containers.map(look).collect()).into_iter().flatten().collect()
}

/// The sender and destination address of a datagram. `None` stands for the machine on the LAN that is outside the
/// cluster.
type Way = (Option<Member>, IpAddr);

/// Checks that a datagram arrives exactly if its sender and receiver share a network.
fn datagrams(site: &Site, attached: &[Attached]) -> Vec<String> {
    let vips = virtual_addresses(site);
    lead_outsiders_in(site, attached, &vips);
    let mut numbered = send_all(site, attached, &vips);
    // Wait only for the kernel's receive queues to empty. Many of the addresses are unreachable by design, so waiting
    // for neighbour resolution to fail would be slow.
    drain_backlogs();
    // A datagram must reach every member that has its destination address on one of the sender's networks, and no other
    // member.
    let is_for = |there: &Attached, (from, to): Way| {
        let Some(from) = from.filter(|_| there.addresses().any(|at| at == to)) else {
            return false;
        };
        let beside = |other: &Attached| {
            other.place == from && other.endpoint.network == there.endpoint.network
        };
        let is_gateway = there.net == Net::Side && from.0 == there.place.host();
        site.are_joined(from.host(), there.place.host())
            && (is_gateway || attached.iter().any(beside))
    };
    // Collect the virtual IPs that the partitioned host knows. It may still have a removed service, whose address the
    // other hosts have since reused.
    let services = site
        .cut_off
        .map(|host| &site.daemons[host])
        .map(|it| it.ask(it.client.services()).unwrap());
    let stale = services.iter().flatten().flat_map(|service| &service.vips);
    let stale: Vec<IpAddr> = stale.map(|vip| vip.parse().unwrap()).collect();
    let is_reused = |to: &IpAddr| stale.contains(to) && !vips.contains_key(to);
    numbered.retain(|_, (from, to)| from.map(Member::host) != site.cut_off || !is_reused(to));
    let mut broken = Vec::new();
    for (number, way) in numbered {
        let (from, to) = (way.0.map_or("the LAN".into(), |from| format!("{from:?}")), way.1);
        let wanted: BTreeSet<Member> =
            attached.iter().filter(|there| is_for(there, way)).map(|there| there.place).collect();
        for (place, (_, received)) in &site.places {
            match (received.has(number), wanted.contains(place)) {
                (false, true) => broken.push(format!("{place:?} gets nothing from {from} at {to}")),
                // An unexpected datagram is a violation only if a container receives it. A host legitimately accepts
                // packets for its own sockets at any of its addresses.
                (true, false) if !place.is_host() => {
                    let stray = format!("{place:?} gets what {from} sends to {to}");
                    broken.push(format!("{stray}, which is on no network of it"));
                }
                _ => {}
            }
        }
    }
    broken
}

/// The virtual addresses of all services, with their networks.
fn virtual_addresses(site: &Site) -> BTreeMap<IpAddr, Net> {
    let daemon = &site.daemons[usize::from(site.cut_off == Some(0))];
    let mut all = BTreeMap::new();
    for service in daemon.ask(daemon.client.services()).unwrap() {
        let net =
            Net::ALL.into_iter().find(|net| net.services().contains(&&*service.name)).unwrap();
        all.extend(service.vips.iter().map(|vip| (vip.parse::<IpAddr>().unwrap(), net)));
    }
    all
}

/// Sends a datagram from each member, and from a neighbour, to each address of the others, and to the virtual
/// addresses of the networks that the sender is not on.
fn send_all(
    site: &Site,
    attached: &[Attached],
    vips: &BTreeMap<IpAddr, Net>,
) -> BTreeMap<u64, Way> {
    static NUMBERS: AtomicU64 = AtomicU64::new(1);
    let (mut numbered, mut sources) = (BTreeMap::new(), Vec::new());
    let all: BTreeSet<IpAddr> = attached.iter().flat_map(Attached::addresses).collect();
    for from in Member::all().map(Some).chain([None]) {
        let own = attached.iter().filter(|there| Some(there.place) == from);
        let nets: BTreeSet<Net> = own.clone().map(|there| there.net).collect();
        let own: BTreeSet<IpAddr> = own.flat_map(Attached::addresses).collect();
        let foreign = vips.iter().filter(|(_, net)| !nets.contains(net)).map(|(vip, _)| vip);
        let to = all.difference(&own).chain(foreign);
        let to: Vec<(u64, IpAddr)> =
            to.map(|to| (NUMBERS.fetch_add(1, Ordering::Relaxed), *to)).collect();
        numbered.extend(to.iter().map(|(number, to)| (*number, (from, *to))));
        let work = move || {
            let socket = UdpSocket::bind(("::", 0)).unwrap();
            for (number, to) in to {
                let to = match to {
                    IpAddr::V4(to) => to.to_ipv6_mapped(),
                    IpAddr::V6(to) => to,
                };
                // Ignore the error that occurs if the sender has no route to the destination.
                drop(socket.send_to(&number.to_be_bytes(), (to, PORT)));
            }
        };
        sources.push((from.map_or(site.outside(), |from| site.at(from)).to_owned(), work));
    }
    in_each(sources);
    numbered
}

/// Adds routes on the outside machine to every network, so that it can attempt to get in. Each route leads through a
/// host that is itself attached to the network if there is one, and otherwise through the endpoint's host.
fn lead_outsiders_in(site: &Site, attached: &[Attached], vips: &BTreeMap<IpAddr, Net>) {
    for there in attached {
        let on_it = attached.iter().find(|other| other.place.is_host() && other.net == there.net);
        let by = on_it.map_or(there.place, |other| other.place).host();
        let vips = vips.iter().filter(|(_, net)| there.place.is_host() && **net == there.net);
        for to in there.addresses().chain(vips.map(|(vip, _)| *vip)).filter(IpAddr::is_ipv4) {
            by_hand(site.outside(), &format!("ip route replace {to}/32 via 192.0.2.{}", by + 1));
        }
    }
}

/// The source namespace, destination, service and permitted backends of a request.
type Request = (PathBuf, SocketAddr, String, BTreeSet<String>);

/// Checks that published ports and virtual IPs lead only to backends of their service, and that they work if the
/// service has a backend.
fn services(site: &Site, attached: &[Attached]) -> Vec<String> {
    let mut requests = own_ports(site, attached);
    for (service, bind, port) in SERVICES {
        let daemon = &site.daemons[usize::from(site.cut_off == Some(0))];
        let Ok(known) = daemon.ask(daemon.client.service(service)) else { continue };
        // The backends that a host can reach.
        let backends = |host: usize| {
            let serve = attached
                .iter()
                .filter(|there| there.serves(service) && site.are_joined(host, there.place.host()));
            serve.map(|there| there.place.name()).collect::<BTreeSet<_>>()
        };
        for host in (0..HOSTS).filter(|host| site.are_joined(*host, HOSTS)) {
            let (v4, v6) = (&site.lab.hosts[host].v4, &site.lab.hosts[host].v6);
            let at = match bind {
                "0.0.0.0" => v4,
                "::" => v6,
                bind if bind == v4 => v4,
                _ => continue,
            };
            let to = SocketAddr::new(at.parse().unwrap(), port);
            requests.push((site.outside().to_owned(), to, service.into(), backends(host)));
        }
        let on_it = |there: &&Attached| there.endpoint.network == known.service.network;
        // Skip clients whose host doesn't know the service yet, which can happen while that host is partitioned.
        let has_heard = |there: &&Attached| {
            let daemon = &site.daemons[there.place.host()];
            daemon
                .ask(daemon.client.service(service))
                .is_ok_and(|it| it.service.id == known.service.id)
        };
        for there in attached.iter().filter(on_it).filter(has_heard) {
            for vip in &known.service.vips {
                let to = SocketAddr::new(vip.parse().unwrap(), 80);
                let at = site.at(there.place).to_owned();
                requests.push((at, to, service.into(), backends(there.place.host())));
            }
        }
    }
    let work = |request: Request| (request.0.clone(), move || wrong_answer(&request));
    in_each(requests.into_iter().map(work).collect()).into_iter().flatten().collect()
}

/// Builds a request for each host port that a single container publishes, as opposed to a service.
fn own_ports(site: &Site, attached: &[Attached]) -> Vec<Request> {
    let open = attached.iter().filter(|there| {
        site.are_joined(there.place.host(), HOSTS) && !there.endpoint.published.is_empty()
    });
    let open = open.filter(|there| there.endpoint.published.contains(&there.place.port()));
    let request = |there: &Attached| {
        let at = format!("{}:{}", site.lab.hosts[there.place.host()].v4, 9000 + there.place.0);
        let backends = [there.place.name()].into();
        (site.outside().to_owned(), at.parse().unwrap(), "its own port".into(), backends)
    };
    open.map(request).collect()
}

fn wrong_answer((from, to, service, backends): &Request) -> Option<String> {
    (0..REQUESTS).find_map(|_| {
        let call = Call::to(from, *to).ok();
        let by = call.and_then(|call| Some(call.hello.split_once(' ')?.0.to_owned()));
        let is_right = by.as_ref().map_or(backends.is_empty(), |by| backends.contains(by));
        let from = from.file_name().unwrap().to_string_lossy();
        let told = || format!("{from} asks {to}, {service}: {by:?} answers, of {backends:?}");
        (!is_right).then(told)
    })
}
