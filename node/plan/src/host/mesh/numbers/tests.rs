//! Tests that a connection to a published port reaches the right service, even if other services use the same
//! number.

use alloc::{format, string::String, vec};
use core::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use netdb_core::view::OwnerState;
use netdb_gossip_core::identity::{Name, NodeId};
use proptest::{collection::vec as many, prelude::*};

use super::*;
use crate::{
    host::{
        firewall::{Bind, Front},
        mesh::{Mesh, Peer, Rows, rows, settle},
    },
    records::{Backend, EndpointRecord, Mac, NetworkId, PublishMode, ServiceMode, ServiceRecord},
};

const NODES: u8 = 3;
const NET: NetworkId = NetworkId([1; 16]);
const BINDS: [&str; 5] = ["any", "0.0.0.0", "::", "192.0.2.1", "192.0.2.2"];

fn node(n: u8) -> NodeId {
    NodeId([n; 16])
}

fn id(n: u8) -> ServiceId {
    ServiceId([n; 16])
}

fn name(n: u8) -> Name {
    Name::new(&format!("s{n}")).unwrap()
}

/// A service's published ports, each as (index of the bind address, published port, backend port).
type Ports = Vec<(usize, u16, u16)>;

fn service(n: u8, created_us: u64, ports: Ports) -> ServiceRecord {
    let port = |(bind, published, target): (usize, _, _)| {
        let (protocol, mode, bind) =
            (Protocol::Tcp, PublishMode::Ingress, BINDS[bind].parse().ok());
        PublishedPort { protocol, published, target, mode, bind, count: 1 }
    };
    let mut record = ServiceRecord::new(name(n), NET, ServiceMode::Vip);
    record.created_us = created_us;
    for port in ports.into_iter().map(port) {
        if !record.ports.iter().any(|other| other.clashes(&port)) {
            record.ports.push(port);
        }
    }
    record
}

/// A simulated mesh host that runs backends for some of the services.
struct Host {
    n: u8,
    backends: Vec<(u8, Backend, [IpNet; 2])>,
    endpoint: EndpointRecord,
    entrances: IngressPorts,
    rows: Rows,
}

impl Host {
    fn new(n: u8, serves: &[u8]) -> Self {
        let net = |text: String| text.parse::<IpNet>().unwrap();
        let backend = |of: &u8| {
            let at = [format!("172.18.{n}.{of}/24"), format!("fd12:{n}::{of}/64")].map(net);
            (*of, Backend::new(name(*of), name(*of)), at)
        };
        let endpoint = EndpointRecord {
            network: NetworkId([2; 16]),
            name: name(n),
            aliases: vec![],
            addresses: [format!("10.255.0.{n}/24"), format!("fd00::{n}/64")].map(net).into(),
            mac: Mac::random([n; 6]),
            netns: "host".into(),
            tunnels: vec![],
            moves: 0,
            mtu: 1450,
            backend: None,
        };
        let backends = serves.iter().map(backend).collect();
        let (entrances, rows) = (IngressPorts::new(), Rows::default());
        Self { n, backends, endpoint, entrances, rows }
    }

    fn own(&self) -> Vec<Own<'_>> {
        let own = self.backends.iter();
        own.map(|(_, backend, at)| Own { network: NET, backend, reached: Ok(at) }).collect()
    }

    /// Updates the rows that the host publishes.
    fn say(&mut self, services: &Services) {
        let entrances = choose(services, &self.own(), &self.entrances);
        let said = rows(services, &self.own(), &entrances);
        (self.entrances, self.rows) = (entrances, said);
    }

    /// The host as its peers see it.
    fn peer(&self) -> Peer<'_> {
        let announced = self.rows.announced.iter().map(|(id, row)| (*id, row)).collect();
        let (state, shares) = (OwnerState::Alive, self.rows.shares.clone());
        Peer { state, endpoint: &self.endpoint, host: &[], shares, announced }
    }

    /// Computes the host's port forwarding from the rows of all hosts.
    fn settle(&self, services: &Services, hosts: &[Self]) -> Mesh {
        let peers = hosts.iter().map(|host| (node(host.n), host.peer())).collect();
        let own = self.own();
        settle(node(self.n), services, &own, &peers, &BTreeSet::new(), &self.entrances)
    }
}

/// Returns the possible next hops of a new connection to a published port of this mesh node, for one IP version.
fn first(mesh: &Mesh, port: &PublishedPort, v4: bool) -> Vec<SocketAddr> {
    let bind = match port.bind.filter(|bind| !bind.is_unspecified()) {
        Some(bind) => Bind::Address(bind),
        None => Bind::Any,
    };
    backs(mesh, bind, port.published).into_iter().filter(|to| to.is_ipv4() == v4).collect()
}

fn backs(mesh: &Mesh, bind: Bind, port: u16) -> Vec<SocketAddr> {
    let front = Front { bind, protocol: Protocol::Tcp, port, count: 1 };
    mesh.published.get(&front).map_or_default(|backs| backs.iter().collect())
}

/// The (service, port) pairs that a connection forwarded to `to` can reach.
fn reached(meshes: &[Mesh], to: SocketAddr) -> Vec<(u8, u16)> {
    let host = |n: u8| usize::from(n - 1);
    let ends = match to.ip() {
        IpAddr::V4(at) if at.octets()[0] == 10 => {
            backs(&meshes[host(at.octets()[3])], Bind::Address(to.ip()), to.port())
        }
        IpAddr::V6(at) if at.segments()[0] == 0xfd00 => {
            let n = u8::try_from(at.segments()[7]).unwrap();
            backs(&meshes[host(n)], Bind::Address(to.ip()), to.port())
        }
        IpAddr::V4(at) => return vec![(at.octets()[3], to.port())],
        IpAddr::V6(at) => return vec![(u8::try_from(at.segments()[7]).unwrap(), to.port())],
    };
    ends.into_iter().flat_map(|next| reached(meshes, next)).collect()
}

fn all_services(ports: &[Ports]) -> Services {
    let row = |(n, ports): (u8, &Ports)| (id(n), service(n, u64::from(n * 7 % 5), ports.clone()));
    Services::new((1..).zip(ports).map(row))
}

fn ports() -> impl Strategy<Value = Vec<Ports>> {
    many(many((0..BINDS.len(), 80_u16..82, 8000_u16..8002), 0..4), 4)
}

fn hosts() -> impl Strategy<Value = Vec<BTreeSet<u8>>> {
    let serves = proptest::collection::btree_set(1_u8..5, 0..4);
    many(serves, usize::from(NODES))
}

fn cluster(hosts: &[BTreeSet<u8>], services: &Services) -> Vec<Host> {
    let host = |(n, serves): (u8, &BTreeSet<u8>)| {
        let serves: Vec<u8> = serves.iter().copied().collect();
        let mut host = Host::new(n, &serves);
        host.say(services);
        host
    };
    (1..).zip(hosts).map(host).collect()
}

proptest! {
    /// A connection must reach only the service that published the port.
    #[test]
    fn mesh_connections_reach_only_the_published_service(ports in ports(), hosts in hosts()) {
        let services = all_services(&ports);
        let hosts = cluster(&hosts, &services);
        let meshes: Vec<Mesh> = hosts.iter().map(|host| host.settle(&services, &hosts)).collect();
        for (service, _, port) in open(&services) {
            let own = (service.0[0], port.target);
            let serves = |host: &Host| host.backends.iter().any(|(of, ..)| *of == own.0);
            let is_served = hosts.iter().any(serves);
            // A peer falls back to the published port of each host that advertises a weight.
            for host in hosts.iter().filter(|host| host.rows.shares.contains_key(&service)) {
                let to = SocketAddr::new([10, 255, 0, host.n].into(), port.published);
                prop_assert!(reached(&meshes, to).iter().all(|(of, _)| *of == own.0));
            }
            for mesh in &meshes {
                for v4 in [true, false] {
                    let first = first(mesh, &port, v4);
                    let is_open = port.bind.is_none_or(|bind| bind.is_ipv4() == v4);
                    prop_assert!(!is_open || !is_served || !first.is_empty(), "{port}");
                    for to in first.into_iter().filter(|_| is_open) {
                        let ends = reached(&meshes, to);
                        prop_assert!(!ends.is_empty(), "{port} by {to}");
                        prop_assert!(ends.iter().all(|end| *end == own), "{port}: {ends:?}");
                    }
                }
            }
        }
    }

    /// Nodes that have not seen a change yet forward connections to the right service, or to none.
    #[test]
    fn a_mesh_node_that_missed_a_port_change_never_forwards_to_the_wrong_service(
        before in ports(), now in ports(), there in hosts(), then in hosts(),
    ) {
        let [before, now] = [before, now].map(|ports| all_services(&ports));
        let old = cluster(&there, &before);
        let late: Vec<Mesh> = old.iter().map(|host| host.settle(&before, &old)).collect();
        let mut new = cluster(&then, &now);
        for (host, old) in new.iter_mut().zip(&old) {
            host.entrances.clone_from(&old.entrances);
            host.say(&now);
        }
        let meshes: Vec<Mesh> = new.iter().map(|host| host.settle(&now, &new)).collect();
        for (service, _, port) in open(&before) {
            for to in late.iter().flat_map(|mesh| first(mesh, &port, true)) {
                // Check only connections that are forwarded to another node's ingress port. Connections to local
                // backends can't be affected, because a node's state for its own backends is never stale.
                if to.ip().is_ipv4() && to.port() >= FIRST_DYNAMIC_PORT && port.bind.is_none_or(|b| b.is_ipv4()) {
                    let own = (service.0[0], port.target);
                    prop_assert!(reached(&meshes, to).iter().all(|end| *end == own));
                }
            }
        }
    }
}

#[test]
fn ingress_port_allocation_is_stable_and_avoids_used_ports() {
    let services = all_services(&[vec![(0, 80, 8000), (0, 81, 8001)]]);
    let host = Host::new(1, &[1]);
    let first = choose(&services, &host.own(), &IngressPorts::new());
    assert_eq!(first.len(), 2);
    let [one, other] = [8000, 8001].map(|port| Target {
        service: id(1),
        protocol: Protocol::Tcp,
        port,
        range: None,
    });
    // Another target already has the preferred port.
    let before: IngressPorts = [(other, first[&one])].into();
    let now = choose(&services, &host.own(), &before);
    assert_eq!(now[&other], first[&one]);
    assert_ne!(now[&one], first[&one]);
    // The port stays allocated without backends, and is released with its service.
    let empty = Host::new(1, &[]);
    assert_eq!(choose(&services, &empty.own(), &now), now);
    assert_eq!(choose(&Services::default(), &empty.own(), &now), IngressPorts::new());
    // Published ports are never allocated.
    let published = all_services(&[vec![(0, first[&one], 8000)]]);
    assert_ne!(choose(&published, &host.own(), &first)[&one], first[&one]);
}

#[test]
fn a_published_port_stays_reachable_while_a_change_of_its_backend_port_propagates() {
    let serves = [BTreeSet::new(), BTreeSet::from([1])];
    let [before, now] = [8000, 8001].map(|target| all_services(&[vec![(0, 80, target)]]));
    let mut hosts = cluster(&serves, &before);
    let port = open(&now).next().unwrap().2;
    let reached_by = |hosts: &[Host], there: &Services| {
        let meshes = [hosts[0].settle(&now, hosts), hosts[1].settle(there, hosts)];
        let to = first(&meshes[0], &port, true);
        to.into_iter().flat_map(|to| reached(&meshes, to)).collect::<Vec<_>>()
    };
    assert_eq!(reached_by(&hosts, &before), [(1, 8000)]);
    // The backend's host has installed its new ingress port, but has not announced it yet.
    let entrances = choose(&now, &hosts[1].own(), &hosts[1].entrances);
    hosts[1].entrances = entrances;
    assert_eq!(reached_by(&hosts, &now), [(1, 8001)]);
    hosts[1].say(&now);
    assert_eq!(reached_by(&hosts, &now), [(1, 8001)]);
}
