//! Tests that a mesh node forwards connections only to nodes with backends, and that no connection is forwarded twice.

use alloc::{string::String, string::ToString, vec};

use netdb_gossip_core::identity::Name;

use super::*;
use crate::{
    host::firewall::Protocol,
    records::{Backend, ExternalTraffic, ServiceMode},
};

const NET: NetworkId = NetworkId([1; 16]);
const WEB: ServiceId = ServiceId([1; 16]);

fn name(text: &str) -> Name {
    Name::new(text).unwrap()
}

fn node(number: u8) -> NodeId {
    NodeId([number; 16])
}

fn port(bind: Option<&str>) -> PublishedPort {
    PublishedPort {
        protocol: Protocol::Tcp,
        published: 8080,
        target: 80,
        mode: PublishMode::Ingress,
        bind: bind.map(|bind| bind.parse().unwrap()),
        count: 1,
    }
}

fn record(text: &str, port: PublishedPort, created_us: u64) -> ServiceRecord {
    ServiceRecord {
        vips: vec!["10.0.0.9".parse().unwrap()],
        ports: vec![port],
        created_us,
        ..ServiceRecord::new(name(text), NET, ServiceMode::Vip)
    }
}

fn services(bind: Option<&str>) -> Services {
    Services::new([(WEB, record("web", port(bind), 1))])
}

fn endpoint(number: u8) -> EndpointRecord {
    EndpointRecord {
        network: NetworkId([2; 16]),
        name: name("node"),
        aliases: vec![],
        addresses: vec![
            alloc::format!("10.255.0.{number}/24").parse().unwrap(),
            alloc::format!("fd00::{number}/64").parse().unwrap(),
        ],
        mac: Mac::random([number; 6]),
        netns: "host".into(),
        tunnels: vec![],
        moves: 0,
        mtu: 1450,
        backend: None,
    }
}

fn peer(endpoint: &EndpointRecord, weight: u32, state: OwnerState) -> Peer<'_> {
    let share = MeshRecord { v4: weight, v6: 0 };
    Peer { state, endpoint, host: &[], shares: [(WEB, share)].into(), announced: BTreeMap::new() }
}

/// Computes the mesh state of the first node.
fn settled(
    services: &Services,
    own: &[Own<'_>],
    peers: &BTreeMap<NodeId, Peer<'_>>,
    closed: &[PublishedPort],
) -> Mesh {
    let closed = closed.iter().copied().collect();
    settle(node(1), services, own, peers, &closed, &IngressPorts::new())
}

struct Backends(Vec<(Backend, Vec<IpNet>)>);

impl Backends {
    fn new(addresses: &[&str]) -> Self {
        let one = |address: &&str| {
            (Backend::new(name("web"), name("web-1")), vec![address.parse().unwrap()])
        };
        Self(addresses.iter().map(one).collect())
    }

    fn own(&self) -> Vec<Own<'_>> {
        let own = self.0.iter();
        own.map(|(backend, at)| Own { network: NET, backend, reached: Ok(at) }).collect()
    }
}

/// The IPv4 backends of each port, by its binding.
fn shown(mesh: &Mesh) -> Vec<(String, Vec<String>)> {
    let shown = mesh.published.iter().map(|(front, backs)| {
        let at = match &front.bind {
            Bind::Address(at) => at.to_string(),
            Bind::Link(_) | Bind::Any => "any".into(),
        };
        (at, backs.v4.iter().map(ToString::to_string).collect())
    });
    shown.collect()
}

/// Returns the IPv4 backends of the port that is published on all addresses.
fn anywhere(mesh: &Mesh) -> Vec<String> {
    let mut all = shown(mesh).into_iter();
    all.find(|(at, _)| at == "any").map_or_default(|(_, to)| to)
}

#[test]
fn mesh_balances_across_nodes_and_never_forwards_twice() {
    let endpoints = [endpoint(1), endpoint(2), endpoint(3)];
    let states = [OwnerState::Alive; 3];
    let mut peers: BTreeMap<NodeId, Peer<'_>> = BTreeMap::new();
    for ((n, at), state) in (1..).zip(&endpoints).zip(states) {
        peers.insert(node(n), peer(at, u32::from(n) - 1, state));
    }
    let backends = Backends::new(&["172.18.0.2/16"]);
    let services = services(None);
    let mesh = settled(&services, &backends.own(), &peers, &[]);
    let to_own = "172.18.0.2:80".to_string();
    let others = ["10.255.0.2:8080", "10.255.0.3:8080", "10.255.0.3:8080"].map(ToString::to_string);
    let expected = [
        ("10.255.0.1".into(), vec![to_own.clone()]),
        ("fd00::1".into(), vec![]),
        ("any".into(), [&others[..], &[to_own]].concat()),
    ];
    assert_eq!(shown(&mesh), expected);
    assert_eq!(
        mesh.peers.values().copied().collect::<BTreeSet<u32>>(),
        [0xff_0002, 0xff_0003].into()
    );
    assert_eq!(shares(&services, &backends.own()), [(WEB, MeshRecord { v4: 1, v6: 0 })].into());
    // Another program uses the published port on this node. Connections from other nodes still reach the local
    // backends.
    let closed = settled(&services, &backends.own(), &peers, &[port(None)]);
    assert_eq!(shown(&closed), expected[..2]);
}

#[test]
fn suspected_nodes_are_a_last_resort_and_failed_nodes_are_skipped() {
    let endpoints = [endpoint(2), endpoint(3)];
    let to = |states: [OwnerState; 2], own: &Backends| {
        let peers = [
            (node(2), peer(&endpoints[0], 1, states[0])),
            (node(3), peer(&endpoints[1], 1, states[1])),
        ];
        let mesh = settled(&services(None), &own.own(), &peers.into(), &[]);
        anywhere(&mesh)
    };
    let (alive, suspect) = (OwnerState::Alive, OwnerState::Suspect);
    let (nobody, one) = (Backends::new(&[]), Backends::new(&["172.18.0.2/16"]));
    assert_eq!(to([alive, suspect], &nobody), ["10.255.0.2:8080"]);
    assert_eq!(to([suspect, suspect], &nobody).len(), 2);
    assert_eq!(to([suspect, suspect], &one), ["172.18.0.2:80"]);
    assert_eq!(to([OwnerState::Failed, suspect], &nobody), ["10.255.0.3:8080"]);
    assert!(to([OwnerState::Failed; 2], &nobody).is_empty());
}

#[test]
fn local_external_traffic_policy_uses_only_local_backends() {
    let mut record = record("web", port(None), 1);
    record.external = ExternalTraffic::Local;
    let services = Services::new([(WEB, record)]);
    let endpoint = endpoint(2);
    let peers = [(node(2), peer(&endpoint, 1, OwnerState::Alive))].into();
    let slots = |own: &Backends| {
        let mesh = settled(&services, &own.own(), &peers, &[]);
        anywhere(&mesh)
    };
    assert!(slots(&Backends::new(&[])).is_empty());
    assert_eq!(slots(&Backends::new(&["172.18.0.2/16"])), ["172.18.0.2:80"]);
}

#[test]
fn mesh_connections_to_another_node_are_not_flushed_while_that_node_has_backends() {
    let endpoints = [endpoint(2), endpoint(3), endpoint(4)];
    let mut peers: BTreeMap<NodeId, Peer<'_>> = BTreeMap::new();
    // One node is draining, one has failed, and one has no backends.
    peers.insert(node(2), peer(&endpoints[0], 0, OwnerState::Alive));
    peers.insert(node(3), peer(&endpoints[1], 1, OwnerState::Failed));
    let idle = peer(&endpoints[2], 0, OwnerState::Alive);
    peers.insert(node(4), Peer { shares: BTreeMap::new(), ..idle });
    let mesh = settled(&services(None), &[], &peers, &[]);
    assert!(anywhere(&mesh).is_empty());
    let at = |text: &str| (Protocol::Tcp.number(), 8080, None, text.parse().unwrap(), 1);
    assert_eq!(mesh.leads, [at("10.255.0.2:8080"), at("[fd00::2]:8080")].into());
    assert_eq!((mesh.kept.len(), mesh.peers.len()), (6, 3));
}

#[test]
fn a_node_advertises_weight_0_for_draining_backends_and_nothing_for_disabled_backends() {
    let services = services(None);
    let mut backends = Backends::new(&["172.18.0.2/16"]);
    let share = |backends: &Backends| shares(&services, &backends.own()).get(&WEB).copied();
    backends.0[0].0.weight = 7;
    assert_eq!(share(&backends), Some(MeshRecord { v4: 7, v6: 0 }));
    backends.0[0].0.state = BackendState::Draining;
    assert_eq!(share(&backends), Some(MeshRecord::default()));
    backends.0[0].0.state = BackendState::Disabled;
    assert_eq!(share(&backends), None);
}

#[test]
fn published_port_respects_its_bind_address() {
    let backends = Backends::new(&["172.18.0.2/16"]);
    let fronts = |bind| {
        let services = services(Some(bind));
        let mesh = settled(&services, &backends.own(), &BTreeMap::new(), &[]);
        shown(&mesh)
    };
    assert_eq!(fronts("0.0.0.0"), [("any".into(), vec!["172.18.0.2:80".into()])]);
    assert_eq!(fronts("::"), []);
    assert_eq!(fronts("192.0.2.1"), [("192.0.2.1".into(), vec!["172.18.0.2:80".into()])]);
}

#[test]
fn older_service_wins_a_port_conflict() {
    let other = ServiceId([2; 16]);
    let all = [(WEB, record("web", port(None), 2)), (other, record("shop", port(None), 1))];
    let services = Services::new(all);
    let open: Vec<ServiceId> = open(&services).map(|(id, ..)| id).collect();
    assert_eq!(open, [other]);
}

#[test]
fn a_draining_backend_keeps_both_direct_connections_and_those_forwarded_by_other_nodes() {
    let services = services(None);
    let mut backends = Backends::new(&["172.18.0.2/16"]);
    backends.0[0].0.state = BackendState::Draining;
    let target = Target { service: WEB, protocol: Protocol::Tcp, port: 80, range: None };
    let link = ["10.255.0.1/24".parse().unwrap()];
    let leads = |own: &[Own<'_>]| {
        let all = going_on_here(&services, own, &link, &[(target, 50_000)].into());
        let shown = all.into_iter().map(|(_, port, at, to, _)| {
            let at = at.map_or("any".into(), |at| at.to_string());
            alloc::format!("{at}:{port} {to}")
        });
        shown.collect::<Vec<_>>()
    };
    let to = ["any:8080", "10.255.0.1:8080", "10.255.0.1:50000"];
    assert_eq!(leads(&backends.own()), to.map(|at| alloc::format!("{at} 172.18.0.2:80")));
    backends.0[0].0.state = BackendState::Disabled;
    assert!(leads(&backends.own()).is_empty());
}

/// Returns a service that publishes port 8080, and also the whole dynamic port range (49152 to 65535).
fn with_range() -> Services {
    let range = PublishedPort { published: 49_152, target: 49_152, count: 16_384, ..port(None) };
    let mut record = record("web", port(None), 1);
    record.ports.push(range);
    Services::new([(WEB, record)])
}

#[test]
fn a_published_port_range_keeps_its_numbers_between_nodes_and_displaces_ingress_ports() {
    let (services, backends) = (with_range(), Backends::new(&["172.18.0.2/16"]));
    let before = choose(&self::services(None), &backends.own(), &IngressPorts::new());
    let rows = rows(&services, &backends.own(), &choose(&services, &backends.own(), &before));
    let ports: Vec<_> = rows.announced[&WEB].ports.iter().map(|of| (of.target, of.port)).collect();
    assert_eq!(ports, [(80, 1024), (49_152, 49_152)]);
}

#[test]
fn a_published_port_range_is_balanced_by_client_address_across_nodes_that_announce_it() {
    let (services, backends) = (with_range(), Backends::new(&["172.18.0.2/16", "172.18.0.3/16"]));
    let entrances = choose(&services, &backends.own(), &IngressPorts::new());
    let rows = rows(&services, &backends.own(), &entrances);
    let endpoints = [endpoint(1), endpoint(2), endpoint(3)];
    let peers = (1..).zip(&endpoints).map(|(n, at)| (node(n), peer(at, 2, OwnerState::Alive)));
    let mut peers: BTreeMap<NodeId, Peer<'_>> = peers.collect();
    // The third node has not announced the range.
    peers.get_mut(&node(2)).unwrap().announced =
        rows.announced.iter().map(|(id, row)| (*id, row)).collect();
    let mesh = settle(node(1), &services, &backends.own(), &peers, &BTreeSet::new(), &entrances);
    let at =
        |bind, port, count| &mesh.published[&Front { bind, protocol: Protocol::Tcp, port, count }];
    let range = at(Bind::Any, 49_152, 16_384);
    let to: BTreeSet<String> = range.iter().map(|to| to.to_string()).collect();
    assert!(to.iter().eq(["10.255.0.2:49152", "172.18.0.2:49152", "172.18.0.3:49152"]), "{to:?}");
    assert_eq!([range.hash_seed, at(Bind::Any, 8080, 1).hash_seed], [Some(ENTRY_SEED); 2]);
    let entrance = at(Bind::Address([10, 255, 0, 1].into()), 49_152, 16_384);
    assert_eq!((entrance.v4.len(), entrance.hash_seed), (2, Some(BACKEND_SEED)));
}
