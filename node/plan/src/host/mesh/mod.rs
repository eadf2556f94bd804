//! The routing mesh: a port that a service publishes is open on every node, and leads to backends on any.
//!
//! The nodes are connected by an overlay network of their own, [`INGRESS`]. Each has an endpoint there, in its host's
//! namespace, and publishes the total weight of its backends for each service. So a node that accepts a connection
//! from outside needs to know nothing of the service's own network: it chooses by weight among its own backends and
//! the other nodes, and the chosen node chooses among its backends. That is one hop, but for the moment in which a
//! node has lost its last backend and the others have yet to hear of it: then it passes their connections on.
//! If a service has a range of ports, both choices follow from the client's address, for all its ports: the connections
//! of one client belong together, as in FTP.
//! `numbers` has the ports by which the nodes reach each other's backends.

mod numbers;
mod peers;
#[cfg(test)]
mod tests;

use alloc::{
    collections::{BTreeMap, BTreeSet},
    string::String,
    vec::Vec,
};
use core::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use netdb_core::view::OwnerState;
use netdb_gossip_core::identity::{Name, NodeId};

use crate::{
    collect::CollectSmall,
    host::{
        firewall::{Backs, Bind, Front, PortBackend},
        host_ports::NoWay,
        lb::{Kept, slots},
    },
    records::{
        ANNOUNCES, AddressesRecord, Backend, BackendState, EndpointRecord, ExternalTraffic,
        INGRESS, IngressPort, IngressRecord, MAX_MESH_WEIGHT, Mac, MeshRecord, NetworkId,
        PublishMode, PublishedPort, ServiceId, ServiceRecord,
    },
    tables::{
        catalog::{self, Catalog, Scope},
        services::{Claim, Listed, Services},
    },
};
pub use numbers::{ByNumber, IngressPorts, Target, choose, shares_number};
pub use peers::{peers, published_by};

/// Seeds for the hash of a client's address: on the node that it connects to, and on the one that is chosen there. With
/// the same seed, a node would get just those clients that hash to some of its backends.
const FIRST_SEED: u32 = 1;
const SECOND_SEED: u32 = 2;

/// The network that connects the nodes. `None` if nobody has created it, or if another kind of network has the name.
pub fn network(catalog: &Catalog) -> Option<(NetworkId, &catalog::Listed)> {
    let claim = catalog::Claim::Name(Name::new(INGRESS).ok()?);
    let id = catalog.holder(&claim)?;
    let listed = catalog.get(id)?;
    let is_one = listed.scope == Scope::Cluster && listed.record.driver.is_tunnelled();
    is_one.then_some((id, listed))
}

/// A backend on this node.
#[derive(Clone, Copy, Debug)]
pub struct Own<'a> {
    /// Its network.
    pub network: NetworkId,
    /// Its role in the service.
    pub backend: &'a Backend,
    /// The addresses at which its host reaches it.
    pub reached: Result<&'a [IpNet], NoWay>,
}

/// A node of the mesh, as the rows of [`INGRESS`] show it.
#[derive(Clone, Debug)]
pub struct Peer<'a> {
    /// Its state.
    pub state: OwnerState,
    /// Its endpoint there.
    pub endpoint: &'a EndpointRecord,
    /// The addresses of its host; none if it is of an earlier release.
    pub host: &'a [IpAddr],
    /// Weights of its backends, by service: those that the published port leads to.
    pub shares: BTreeMap<ServiceId, MeshRecord>,
    /// The same with the ports that lead there, as nodes announce them since there is [`ANNOUNCES`].
    pub announced: BTreeMap<ServiceId, &'a IngressRecord>,
}

impl Peer<'_> {
    /// Whether it sends connections to published ports alone, as earlier releases do.
    pub fn is_earlier(&self) -> bool {
        self.state != OwnerState::Failed && !self.announced.contains_key(&ANNOUNCES)
    }

    /// The weight of its backends of a service, and the port that leads to them; `None` if none does.
    fn entrance(
        &self,
        (service, record): (ServiceId, &ServiceRecord),
        port: &PublishedPort,
        numbers: &ByNumber,
    ) -> Option<(MeshRecord, u16)> {
        if port.is_range() {
            // Nodes of earlier releases announce nothing, and take the first port alone.
            let announced = self.announced.get(&service)?;
            let (protocol, target) = (port.protocol, port.target);
            let takes =
                announced.ports.contains(&IngressPort { protocol, target, port: port.published });
            return takes.then_some((announced.share, port.published));
        }
        if let Some(announced) = self.announced.get(&service) {
            let leads =
                |of: &&IngressPort| (of.protocol, of.target) == (port.protocol, port.target);
            if let Some(entrance) = announced.ports.iter().find(leads) {
                return Some((announced.share, entrance.port));
            }
            // It has yet to hear that the service has other ports. The published one leads there before and after.
            let is_past = |of: &IngressPort| {
                let mut now = record.ports.iter();
                !now.any(|now| (now.protocol, now.target) == (of.protocol, of.target))
            };
            if !announced.ports.iter().any(is_past) {
                return None;
            }
        }
        let announces = self.announced.contains_key(&ANNOUNCES);
        let leads = numbers.leads_there(service, port, announces);
        let share = self.shares.get(&service).filter(|_| leads)?;
        Some((*share, port.published))
    }
}

/// The routing mesh as one node needs it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Mesh {
    /// Published ports and their backends.
    pub published: BTreeMap<Front, Backs>,
    /// Hardware addresses of the other nodes, each with the node's number on this host, which is never 0.
    pub peers: BTreeMap<Mac, u32>,
    /// Neighbour entries for the other nodes on the ingress network.
    pub neighbours: BTreeMap<IpAddr, Mac>,
    /// Each address of another node's host with one of its addresses on that network.
    pub hosts: BTreeSet<(IpAddr, IpAddr)>,
    /// Backends on other nodes whose connections are kept.
    pub leads: BTreeSet<PortBackend>,
    /// Which connections to other addresses there are kept. The other node decides about them itself.
    pub kept: BTreeMap<IpAddr, Kept>,
}

/// The ports that every node is to open, each with its service. If two services claim a port, one has it.
pub fn open(
    services: &Services,
) -> impl Iterator<Item = (ServiceId, &ServiceRecord, PublishedPort)> {
    let has_name = |id, record: &ServiceRecord| {
        services.named(&record.name).is_some_and(|(holder, _)| holder == id)
    };
    let all = services.with_ports().filter(move |(id, listed)| has_name(*id, &listed.record));
    all.flat_map(|(id, listed)| {
        let lost = |port: &PublishedPort| {
            let claim = Claim::Port(*port);
            listed.conflicts.iter().any(|conflict| conflict.claim == claim)
        };
        let ports = listed.record.ports.iter().filter(|port| port.mode == PublishMode::Ingress);
        let ports = ports.filter(move |port| !lost(port));
        ports.map(move |port| (id, &listed.record, *port))
    })
}

/// Whether a node with these labels opens the ports of a service.
pub fn is_for(record: &ServiceRecord, labels: &BTreeMap<String, String>) -> bool {
    record.publish_on.as_deref().is_none_or(|wanted| match wanted.split_once('=') {
        Some((name, value)) => labels.get(name).is_some_and(|has| has == value),
        None => labels.contains_key(wanted),
    })
}

/// The rows that this node publishes for the others.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rows {
    /// For nodes of earlier releases. A service one of whose ports would lead them to another service has none.
    pub shares: BTreeMap<ServiceId, MeshRecord>,
    /// For the others.
    pub announced: BTreeMap<ServiceId, IngressRecord>,
    /// The addresses of its host.
    pub host: AddressesRecord,
}

/// The rows about the backends of a node that has chosen these ports.
pub fn rows(services: &Services, own: &[Own<'_>], ports: &IngressPorts) -> Rows {
    let mut shares = shares(services, own);
    let announce = |(id, share): (&ServiceId, &MeshRecord)| {
        let ports = numbers::of_service(ports, *id);
        (!ports.is_empty()).then_some((*id, IngressRecord { share: *share, ports }))
    };
    let mut announced: BTreeMap<_, _> = shares.iter().filter_map(announce).collect_small();
    announced.insert(ANNOUNCES, IngressRecord::default());
    for service in ByNumber::new(services).misled(services) {
        shares.remove(&service);
    }
    Rows { shares, announced, ..Rows::default() }
}

/// The weights of this node's backends, for each service that has ports in the mesh.
pub fn shares(services: &Services, own: &[Own<'_>]) -> BTreeMap<ServiceId, MeshRecord> {
    let mut shares = BTreeMap::new();
    let open: BTreeMap<ServiceId, &ServiceRecord> =
        open(services).map(|(id, record, _)| (id, record)).collect();
    for (id, record) in open {
        let mut serving = serving(record, own).peekable();
        if serving.peek().is_none() {
            continue;
        }
        let mut share = MeshRecord::default();
        for (backend, reached) in serving.filter(|(backend, _)| backend.takes_new()) {
            let weight = u32::from(backend.weight);
            for (sum, is_v4) in [(&mut share.v4, true), (&mut share.v6, false)] {
                if reached.iter().any(|net| net.addr().is_ipv4() == is_v4) {
                    *sum = sum.saturating_add(weight).min(MAX_MESH_WEIGHT);
                }
            }
        }
        shares.insert(id, share);
    }
    shares
}

/// This node's backends of a service that its host reaches and that are not disabled.
fn serving<'a>(
    record: &'a ServiceRecord,
    own: &'a [Own<'_>],
) -> impl Iterator<Item = (&'a Backend, &'a [IpNet])> {
    let of = move |own: &&Own<'_>| {
        own.network == record.network
            && own.backend.service == record.name
            && own.backend.state != BackendState::Disabled
    };
    own.iter().filter(of).filter_map(|own| Some((own.backend, own.reached.ok()?)))
}

/// Settles the backends of all ports. Ports in `closed` are not opened on this node, since another program has them;
/// other nodes can still lead connections to its backends, by the ports in `entrances`.
pub fn settle(
    node: NodeId,
    services: &Services,
    own: &[Own<'_>],
    peers: &BTreeMap<NodeId, Peer<'_>>,
    closed: &BTreeSet<PublishedPort>,
    entrances: &IngressPorts,
) -> Mesh {
    let mut mesh = Mesh::default();
    let numbers = ByNumber::new(services);
    for (id, record, port) in open(services) {
        let mut to_own = Vec::new();
        for (backend, reached) in serving(record, own).filter(|(backend, _)| backend.takes_new()) {
            let at = reached.iter().map(|net| SocketAddr::new(net.addr(), port.target));
            to_own.extend(at.map(|at| (at, usize::from(backend.weight))));
        }
        let others = match record.external {
            ExternalTraffic::Cluster => {
                let entrance = |peer: &Peer<'_>| peer.entrance((id, record), &port, &numbers);
                to_others(node, peers, to_own.is_empty(), entrance)
            }
            ExternalTraffic::Local => Vec::new(),
        };
        let by_client = record.ports.iter().any(|of| of.is_range() && of.mode == port.mode);
        let by_number = numbers.leads(id, &port).then_some(port.published);
        let entrance = entrances.get(&Target::new(id, &port)).copied();
        for net in peers.get(&node).iter().flat_map(|peer| &peer.endpoint.addresses) {
            let fits = |(to, _): &(SocketAddr, usize)| to.is_ipv4() == net.addr().is_ipv4();
            // Only a node that had backends has an entrance, and gets connections that it can't serve.
            let passes_on = entrance.is_some() && !to_own.iter().any(fits);
            let to = if passes_on { &others } else { &to_own };
            let backs = backs(to.iter().copied().filter(fits), by_client.then_some(SECOND_SEED));
            for number in by_number.into_iter().chain(entrance) {
                let front = front(Bind::Address(net.addr()), &port, number);
                mesh.published.insert(front, backs.clone());
            }
        }
        if closed.contains(&port) {
            continue;
        }
        let bind = match port.bind.filter(|bind| !bind.is_unspecified()) {
            Some(bind) => Bind::Address(bind),
            None => Bind::Any,
        };
        let fits = |to: &SocketAddr| port.bind.is_none_or(|bind| bind.is_ipv4() == to.is_ipv4());
        mesh.leads.extend(going_on(node, (id, record), port, peers, &numbers));
        let all = to_own.into_iter().chain(others).filter(|(to, _)| fits(to));
        let backs = backs(all, by_client.then_some(FIRST_SEED));
        // A port without a backend is refused like any closed port. Two services can share one, each with the addresses
        // of one IP version.
        if backs != Backs::default() {
            let there = mesh.published.entry(front(bind, &port, port.published));
            there.or_default().absorb(backs);
        }
    }
    for (_, Peer { endpoint, host, .. }) in peers.iter().filter(|(id, _)| **id != node) {
        mesh.peers.insert(endpoint.mac, number(endpoint));
        let at = endpoint.addresses.iter().map(IpNet::addr);
        let hosts = endpoint.tunnels.iter().chain(*host).copied().chain(at.clone());
        mesh.hosts.extend(hosts.flat_map(|host| at.clone().map(move |at| (host, at))));
        mesh.kept.extend(at.clone().map(|at| (at, Kept::Connections)));
        mesh.neighbours.extend(at.map(|at| (at, endpoint.mac)));
    }
    mesh
}

/// Backends on other nodes whose connections are kept: as long as the node is up and has backends that serve.
fn going_on<'a>(
    node: NodeId,
    (service, record): (ServiceId, &'a ServiceRecord),
    port: PublishedPort,
    peers: &'a BTreeMap<NodeId, Peer<'_>>,
    numbers: &'a ByNumber,
) -> impl Iterator<Item = PortBackend> + 'a {
    let others = peers.iter().filter(move |(id, peer)| {
        let (shares, announced) = (&peer.shares, &peer.announced);
        let serves = shares.contains_key(&service) || announced.contains_key(&service);
        **id != node && peer.state != OwnerState::Failed && serves
    });
    // Connections from before the node announced its ports came by the published port.
    let led = numbers.leads(service, &port) || numbers.leads_there(service, &port, false);
    let before = led.then_some(port.published);
    let bound = port.bind.filter(|bind| !bind.is_unspecified());
    others.flat_map(move |(_, peer)| {
        let now = peer.entrance((service, record), &port, numbers).map(|(_, entrance)| entrance);
        let entrances: BTreeSet<u16> = before.into_iter().chain(now).collect_small();
        let addresses = peer.endpoint.addresses.iter().map(IpNet::addr);
        addresses.flat_map(move |at| {
            let to = entrances.clone().into_iter().map(move |entrance| (at, entrance).into());
            to.map(move |to: SocketAddr| {
                (port.protocol.number(), port.published, bound, to, port.count)
            })
        })
    })
}

/// Backends here whose connections are kept, though they may get no new ones: those of the service that has the port.
/// `addresses` are this node's on the ingress network.
pub fn going_on_here(
    services: &Services,
    own: &[Own<'_>],
    addresses: &[IpNet],
    entrances: &IngressPorts,
) -> BTreeSet<PortBackend> {
    let mut leads = BTreeSet::new();
    for Own { network, backend, reached } in own {
        let named = services.named(&backend.service);
        let Some((id, Listed { record, .. })) =
            named.filter(|(_, listed)| listed.record.network == *network)
        else {
            continue;
        };
        for port in record.ports.iter().filter(|_| backend.state != BackendState::Disabled) {
            let bound = port.bind.filter(|bind| !bind.is_unspecified());
            let entrance = entrances.get(&Target::new(id, port)).copied();
            let numbers = entrance.into_iter().chain([port.published]);
            let at_link = numbers.flat_map(|number| {
                addresses.iter().map(move |address| (number, Some(address.addr())))
            });
            let fronts: Vec<_> = at_link.chain([(port.published, bound)]).collect();
            for to in reached.iter().copied().flatten() {
                let to = SocketAddr::new(to.addr(), port.target);
                let lead = |(number, at): &(u16, _)| {
                    (port.protocol.number(), *number, *at, to, port.count)
                };
                leads.extend(fronts.iter().map(lead));
            }
        }
    }
    leads
}

/// The other nodes that accept new connections to a service, by the `entrance` of each, with their weights. Suspected
/// nodes count only if there is nothing else.
fn to_others(
    node: NodeId,
    peers: &BTreeMap<NodeId, Peer<'_>>,
    alone: bool,
    entrance: impl Fn(&Peer<'_>) -> Option<(MeshRecord, u16)>,
) -> Vec<(SocketAddr, usize)> {
    let mut others = Vec::new();
    for (_, peer) in peers.iter().filter(|(id, _)| **id != node) {
        let Some((share, entrance)) = entrance(peer) else { continue };
        for net in &peer.endpoint.addresses {
            let weight = if net.addr().is_ipv4() { share.v4 } else { share.v6 };
            let weight = usize::try_from(weight).unwrap_or(usize::MAX);
            if weight > 0 && peer.state != OwnerState::Failed {
                let to = SocketAddr::new(net.addr(), entrance);
                others.push((peer.state, to, weight));
            }
        }
    }
    let is_sound = |state: OwnerState| state != OwnerState::Suspect;
    let sound = !alone || others.iter().any(|(state, ..)| is_sound(*state));
    others.retain(|(state, ..)| !sound || is_sound(*state));
    others.into_iter().map(|(_, to, weight)| (to, weight)).collect()
}

fn front(bind: Bind, of: &PublishedPort, port: u16) -> Front {
    Front { bind, protocol: of.protocol, port, count: of.count }
}

/// Turns weights into slots.
fn backs(weights: impl Iterator<Item = (SocketAddr, usize)>, hash_seed: Option<u32>) -> Backs {
    let (mut v4, mut v6) = (BTreeMap::new(), BTreeMap::new());
    for (to, weight) in weights {
        match to {
            SocketAddr::V4(to) => drop(v4.insert(to, weight)),
            SocketAddr::V6(to) => drop(v6.insert(to, weight)),
        }
    }
    let hash_seed = hash_seed.filter(|_| v4.len().max(v6.len()) > 1);
    let (v4, v6) = (slots::give(&[], slots::counts(&v4)), slots::give(&[], slots::counts(&v6)));
    Backs { v4, v6, hash_seed }
}

/// A node's number: the last 24 bits of its address on the ingress network. No other node has it, and it stays as
/// long as connections may be marked with it.
fn number(endpoint: &EndpointRecord) -> u32 {
    let last = |octets: &[u8]| match octets.last_chunk() {
        Some([high, middle, low]) => u32::from_be_bytes([0, *high, *middle, *low]),
        None => 0,
    };
    match endpoint.addresses.first().map(IpNet::addr) {
        Some(IpAddr::V4(address)) => last(&address.octets()),
        Some(IpAddr::V6(address)) => last(&address.octets()),
        None => 0,
    }
}
