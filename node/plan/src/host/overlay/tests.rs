//! Tests of one node's desired state for an overlay, given the rows of all nodes.

use alloc::{collections::BTreeMap, string::ToString, vec, vec::Vec};
use core::net::Ipv4Addr;

use ipnet::IpNet;
use netdb_gossip_core::identity::Name;
use proptest::prelude::*;

use super::*;
use crate::records::{Backend, Driver, Mac, NetworkOptions, Subnet};
use crate::{
    host::{
        links::SeenLink,
        reconcile::{Model, plan},
    },
    tables::Holder,
};

const SEALED: u16 = 4790;
const ME: NodeId = NodeId([1; 16]);
const OTHER: NodeId = NodeId([2; 16]);
const THIRD: NodeId = NodeId([3; 16]);

static TUNNELS: Tunnels = Tunnels::at(IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)));

fn id(n: u8) -> EndpointId {
    EndpointId([n; 16])
}

fn endpoint(n: u8, tunnel: &str, moves: u32) -> EndpointRecord {
    EndpointRecord {
        network: NetworkId([9; 16]),
        name: Name::new(&alloc::format!("e{n}")).unwrap(),
        aliases: vec![],
        addresses: vec![
            alloc::format!("10.0.0.{n}/24").parse().unwrap(),
            alloc::format!("fd00::{n}/64").parse().unwrap(),
        ],
        mac: Mac([2, 0, 0, 0, 0, n]),
        netns: "x".into(),
        tunnels: vec![tunnel.parse().unwrap()],
        moves,
        mtu: 1450,
        backend: None,
    }
}

fn record() -> NetworkRecord {
    NetworkRecord {
        name: Name::new("web").unwrap(),
        driver: Driver::Overlay,
        subnets: ["10.0.0.0/24", "fd00::/64"].map(|s| Subnet::of(s.parse().unwrap())).into(),
        options: NetworkOptions { vni: Some(4097), ..NetworkOptions::default() },
        created_us: 1,
    }
}

fn network<'a>(
    record: &'a NetworkRecord,
    rows: &'a [(NodeId, u8, bool, EndpointRecord)],
) -> Network<'a> {
    let endpoints = rows.iter().map(|(owner, n, live, record)| {
        ((*owner, id(*n)), Row { owner: *owner, live: *live, record })
    });
    let attached = rows.iter().filter(|(owner, ..)| *owner == ME).map(|(_, n, ..)| {
        let sandbox = alloc::format!("/run/{n}");
        (
            id(*n),
            Attached {
                netns: sandbox,
                interface: LinkName::new("eth0").unwrap(),
                default_route: false,
                handed_over: false,
                beside_docker: false,
            },
        )
    });
    Network {
        id: NetworkId([9; 16]),
        record,
        node: ME,
        tunnels: &TUNNELS,
        port: DEFAULT_PORT,
        sealed_port: SEALED,
        underlay_mtu: 1500,
        peers: vec![],
        endpoints: endpoints.collect(),
        attached: attached.collect(),
        heard: true,
    }
}

fn vxlan(outcome: &Outcome) -> &Link {
    &outcome.wanted.links[&Netns::Network(NetworkId([9; 16]))][&LinkName::new(VXLAN).unwrap()]
}

#[test]
fn remote_endpoints_get_fdb_entries_and_local_endpoints_get_links() {
    let rows = [
        (ME, 1, true, endpoint(1, "192.0.2.1", 0)),
        (OTHER, 2, true, endpoint(2, "192.0.2.2", 0)),
        // This node is down, but its endpoint still gets entries, because a host may keep forwarding while its daemon
        // is down.
        (THIRD, 3, false, endpoint(3, "192.0.2.3", 0)),
    ];
    let record = record();
    let outcome = desired(&network(&record, &rows));
    let tunnels: Vec<_> = vxlan(&outcome).fdb_remote.values().map(ToString::to_string).collect();
    assert_eq!(tunnels, ["192.0.2.2", "192.0.2.3"]);
    assert_eq!(vxlan(&outcome).neighbours.len(), 4);
    assert_eq!(vxlan(&outcome).mtu, 1450);
    let sandbox = &outcome.wanted.links[&Netns::Sandbox("/run/1".into())];
    let end = &sandbox[&LinkName::new("eth0").unwrap()];
    assert_eq!((end.mac, end.mtu), (Some(Mac([2, 0, 0, 0, 0, 1])), 1450));
    assert_eq!(end.settings[&Setting::AcceptRa], 0);
    assert_eq!(outcome.remote.settled.clashes, []);
}

#[test]
fn host_interfaces_on_an_overlay_are_added_to_the_firewall() {
    let rows = [(ME, 1, true, endpoint(1, "192.0.2.1", 0))];
    let own_links = |internal: bool, sandbox: &str, handed_over: bool| {
        let mut record = record();
        record.options.internal = internal;
        let mut network = network(&record, &rows);
        for attached in network.attached.values_mut() {
            (attached.netns, attached.handed_over) = (sandbox.into(), handed_over);
        }
        desired(&network).wanted.firewalls.host().unwrap().own_links.clone()
    };
    let link = LinkName::new("eth0").unwrap();
    assert_eq!(own_links(false, HOST, false), [(link.clone(), Egress::Masqueraded)].into());
    assert_eq!(own_links(true, HOST, false), [(link, Egress::Closed)].into());
    assert_eq!(own_links(false, "/run/1", false), BTreeMap::new());
    // An interface that is on the host only until a container runtime moves it is not added to the firewall.
    assert_eq!(own_links(false, HOST, true), BTreeMap::new());
}

#[test]
fn fdb_entry_follows_a_moved_endpoint() {
    let old = (OTHER, 2, true, endpoint(2, "192.0.2.2", 4));
    let new = (THIRD, 2, true, endpoint(2, "192.0.2.3", 5));
    let mine = (ME, 1, true, endpoint(1, "192.0.2.1", 0));
    let record = record();
    for live in [true, false] {
        let rows = [mine.clone(), old.clone(), (new.0, new.1, live, new.3.clone())];
        let outcome = desired(&network(&record, &rows));
        let tunnels: Vec<_> = vxlan(&outcome).fdb_remote.values().collect();
        // The entry points to the new node even if that node fails before the old node has deleted its row.
        assert_eq!(tunnels, [&"192.0.2.3".parse::<IpAddr>().unwrap()]);
        assert_eq!(outcome.remote.settled.clashes, []);
    }
    let same = [mine, old, (THIRD, 2, true, endpoint(2, "192.0.2.3", 4))];
    let outcome = desired(&network(&record, &same));
    let (winner, loser) = ((THIRD, id(2)), (OTHER, id(2)));
    assert_eq!(outcome.remote.settled.clashes, [Clash { claim: Claim::Endpoint, winner, loser }]);
}

#[test]
fn an_endpoint_counts_as_moved_away_if_another_node_lists_it_with_a_higher_move_counter() {
    let rows = [
        ((ME, id(1)), endpoint(1, "192.0.2.1", 0)),
        ((OTHER, id(1)), endpoint(1, "192.0.2.2", 1)),
        ((THIRD, id(1)), endpoint(1, "192.0.2.3", 2)),
        // Endpoint 2 has the same move counter on both nodes, which is a conflict rather than a move.
        ((OTHER, id(2)), endpoint(2, "192.0.2.2", 0)),
        ((OTHER, id(3)), endpoint(3, "192.0.2.2", 9)),
    ];
    let own = [(id(1), 0), (id(2), 0)].into();
    let moved = moved_away(rows.iter().map(|(holder, record)| (holder, record)), ME, &own);
    assert_eq!(moved, [(id(1), THIRD)].into());
}

#[test]
fn an_endpoint_on_a_live_node_wins_an_address_conflict_with_one_on_a_failed_node() {
    let mut given_again = endpoint(3, "192.0.2.3", 0);
    given_again.addresses = endpoint(2, "192.0.2.2", 0).addresses;
    let mine = (ME, 1, true, endpoint(1, "192.0.2.1", 0));
    let record = record();
    for (live, clashes) in [(false, 0), (true, 2)] {
        let first = (OTHER, 2, live, endpoint(2, "192.0.2.2", 0));
        let rows = [mine.clone(), first, (THIRD, 3, true, given_again.clone())];
        let outcome = desired(&network(&record, &rows));
        assert!(vxlan(&outcome).neighbours.values().all(|mac| *mac == given_again.mac));
        assert_eq!(
            outcome.remote.settled.clashes.len(),
            clashes,
            "one for each family, if both are alive"
        );
    }
}

#[test]
fn duplicate_mac_address_gets_only_one_fdb_entry() {
    let record = record();
    let mine = (ME, 1, true, endpoint(1, "192.0.2.1", 0));
    for (owner, live) in [(ME, true), (OTHER, true), (OTHER, false)] {
        let mut same = endpoint(2, "192.0.2.2", 0);
        same.mac = mine.3.mac;
        let outcome = desired(&network(&record, &[mine.clone(), (owner, 2, live, same)]));
        let links = &outcome.wanted.links[&Netns::Network(NetworkId([9; 16]))];
        let ports = links.values().filter(|link| link.fdb_local.contains_key(&mine.3.mac));
        assert_eq!(ports.count(), 1, "{owner} {live}");
        let (winner, loser, claim) = ((owner, id(2)), (ME, id(1)), Claim::Mac(mine.3.mac));
        let clash = live.then_some(Clash { claim, winner, loser });
        assert_eq!(outcome.remote.settled.clashes, Vec::from_iter(clash));
    }
}

#[test]
fn overlay_mtu_is_the_minimum_across_all_hosts() {
    let rows = [(ME, 1, true, endpoint(1, "192.0.2.1", 0))];
    let mut record = record();
    let small = PeerRecord { tunnels: vec![], mtu: 1400 };
    let tiny = PeerRecord { tunnels: vec![], mtu: 100 };
    let row = |record| Row { owner: OTHER, live: true, record };
    let mtu = |record: &NetworkRecord, peers: Vec<Row<'_, PeerRecord>>| {
        desired(&Network { peers, ..network(record, &rows) }).mtu
    };
    assert_eq!(mtu(&record, vec![]), 1450);
    assert_eq!(mtu(&record, vec![row(&small)]), 1400);
    assert_eq!(mtu(&record, vec![row(&tiny)]), MIN_MTU_V6);
    record.options.mtu = Some(1300);
    assert_eq!(mtu(&record, vec![row(&small)]), 1300);
    assert_eq!(mtu_over("2001:db8::1".parse().unwrap(), 1500), 1430);
}

#[test]
fn an_overlay_needs_a_vni_and_skips_peers_without_a_usable_tunnel_address() {
    let mut record = record();
    let rows = [
        (ME, 1, true, endpoint(1, "192.0.2.1", 0)),
        (OTHER, 2, true, endpoint(2, "2001:db8::2", 0)),
    ];
    let outcome = desired(&network(&record, &rows));
    assert!(vxlan(&outcome).fdb_remote.is_empty());
    record.options.vni = None;
    assert_eq!(desired(&network(&record, &rows)).wanted, Desired::default());
}

#[test]
fn encrypted_network_uses_the_ipsec_port_and_a_smaller_mtu() {
    let mut record = record();
    let rows = [(ME, 1, true, endpoint(1, "192.0.2.1", 0))];
    let of_host = |outcome: &Outcome| outcome.wanted.firewalls.host().unwrap().clone();
    let plain = desired(&network(&record, &rows));
    assert_eq!((of_host(&plain).sealed, plain.mtu), ([].into(), 1450));
    record.options.encrypted = true;
    let sealed = desired(&network(&record, &rows));
    assert_eq!((of_host(&sealed).sealed, sealed.mtu), ([SEALED].into(), 1416));
    let Kind::Vxlan { port, .. } = &vxlan(&sealed).kind else { panic!("a tunnel") };
    assert_eq!(*port, SEALED);
    record.options.mtu = Some(1400);
    assert_eq!(desired(&network(&record, &rows)).mtu, 1400);
}

#[test]
fn an_overlay_without_local_endpoints_needs_no_kernel_state_on_the_host() {
    let record = record();
    let rows = [(OTHER, 2, true, endpoint(2, "192.0.2.2", 0))];
    assert_eq!(desired(&network(&record, &rows)).wanted, Desired::default());
}

/// A node that starts during a partition knows only its own rows, but its containers must still reach other hosts.
#[test]
fn remote_fdb_entries_are_kept_until_the_first_sync() {
    let record = record();
    let all =
        [(ME, 1, true, endpoint(1, "192.0.2.1", 0)), (OTHER, 2, true, endpoint(2, "192.0.2.2", 0))];
    let mut model = Model::default();
    model.seen.insert(Netns::Host, BTreeMap::new());
    let loopback = [(LinkName::new("lo").unwrap(), SeenLink::default())];
    model.seen.insert(Netns::Sandbox("/run/1".into()), loopback.into());
    let mut settle = |network: Network<'_>| {
        for action in plan(&desired(&network).wanted.links, &model.seen).actions {
            model.apply(&action).unwrap();
        }
        let links = &model.seen[&Netns::Network(NetworkId([9; 16]))];
        let vxlan = &links[&LinkName::new(VXLAN).unwrap()];
        (vxlan.fdb_remote.len(), vxlan.fdb_local.len(), vxlan.neighbours.len())
    };
    assert_eq!(settle(network(&record, &all)), (1, 1, 2));
    let own = &all[..1];
    assert_eq!(settle(Network { heard: false, ..network(&record, own) }), (1, 1, 2));
    assert_eq!(settle(network(&record, own)), (0, 0, 0));
}

#[test]
fn duplicate_endpoint_names_conflict_unless_they_are_aliases_or_replicas_of_one_service() {
    let called = |name: &str, service: Option<&str>, alias: &str| {
        let backend =
            service.map(|of| Backend::new(Name::new(of).unwrap(), Name::new(name).unwrap()));
        let aliases = vec![Name::new(alias).unwrap()];
        let record = endpoint(1, "192.0.2.1", 0);
        EndpointRecord { name: Name::new(name).unwrap(), aliases, backend, ..record }
    };
    let (old, new, late) =
        (EndpointId::new([9; 8], 5), EndpointId::new([1; 8], 6), EndpointId::new([2; 8], 7));
    let told = |node, rows: &[(Holder, bool, EndpointRecord)]| {
        let rows =
            rows.iter().map(|(at, live, record)| (*at, Row { owner: at.0, live: *live, record }));
        let found = namesakes(node, &rows.collect());
        found.values().map(|rival| (rival.node, rival.wins)).collect::<Vec<_>>()
    };
    let both = [
        ((ME, new), true, called("api", None, "a")),
        ((OTHER, old), true, called("Api", Some("web"), "a")),
        ((THIRD, late), true, called("api", None, "a")),
    ];
    assert_eq!(told(ME, &both), [(OTHER, true)]);
    assert_eq!(told(OTHER, &both), [(ME, false)]);
    assert_eq!(told(THIRD, &both), [(OTHER, true)]);
    let none = |other: EndpointRecord, live, id| {
        let mine = ((ME, new), true, called("api", Some("web"), "a"));
        assert_eq!(told(ME, &[mine, ((OTHER, id), live, other)]), []);
    };
    none(called("api", Some("Web"), "a"), true, old);
    none(called("b", None, "api"), true, old);
    none(called("api", None, "a"), false, old);
    // The endpoint is moving, and its old node still has a row for it.
    none(called("api", None, "a"), true, new);
}

#[test]
fn address_conflict_message_names_the_winner_and_its_host() {
    let record = record();
    let mut young = endpoint(2, "192.0.2.1", 0);
    young.addresses.truncate(1);
    let old =
        EndpointRecord { name: Name::new("web-1").unwrap(), mac: Mac([2; 6]), ..young.clone() };
    let rows = [(ME, 2, true, young), (OTHER, 3, true, old)];
    let network = network(&record, &rows);
    let lost = winners(ME, &desired(&network).remote.settled.clashes, &network.endpoints);
    let told = lost[&id(2)].describe("host h2");
    assert!(
        told.starts_with("10.0.0.2 is already in use by the older endpoint web-1 on host h2"),
        "{told}"
    );
    assert!(
        winners(OTHER, &desired(&network).remote.settled.clashes, &network.endpoints).is_empty()
    );
}

proptest! {
    /// All nodes assign a contested address to the oldest live endpoint, regardless of node IDs, move
    /// counters and row order. No other endpoint's interface gets the address.
    #[test]
    fn oldest_live_endpoint_wins_an_address_conflict(
        rows in prop::collection::btree_map(1u8..9, (1u8..5, 1u8..4, 0u64..4, 0u32..3, any::<bool>()), 1..9),
    ) {
        // An attach time of 0 (one endpoint in four) stands for an endpoint of an earlier release, whose ID has no
        // timestamp.
        let id = |n: u8, at: u64| if at == 0 { id(n) } else { EndpointId::new([n; 8], at) };
        let records: Vec<_> = rows.iter().map(|(n, (node, address, at, moves, live))| {
            let mut record = endpoint(*n, "192.0.2.9", *moves);
            record.addresses = endpoint(*address, "192.0.2.9", 0).addresses;
            ((NodeId([*node; 16]), id(*n, *at)), *live, record)
        }).collect();
        let map: BTreeMap<_, _> = records.iter()
            .map(|(at, live, record)| (*at, Row { owner: at.0, live: *live, record }))
            .collect();
        let network_record = record();
        let mut with_address: BTreeMap<IpNet, Vec<Holder>> = BTreeMap::new();
        for node in (1..5).map(|n| NodeId([n; 16])) {
            let own = map.keys().filter(|(owner, _)| *owner == node);
            let attached = own.map(|(_, id)| {
                let (sandbox, interface) = (alloc::format!("/{id}"), LinkName::new("eth0").unwrap());
                (*id, Attached { netns: sandbox, interface, default_route: false, handed_over: false, beside_docker: false })
            });
            let (endpoints, attached) = (map.clone(), attached.collect());
            let outcome = desired(&Network { node, endpoints, attached, ..network(&network_record, &[]) });
            for (at, links) in &outcome.wanted.links {
                let Netns::Sandbox(path) = at else { continue };
                let holder = (node, path[1..].parse().unwrap());
                for address in links.values().flat_map(|link| &link.addresses) {
                    with_address.entry(*address).or_default().push(holder);
                }
            }
        }
        for net in records.iter().flat_map(|(.., record)| &record.addresses) {
            let claimants = map.iter().filter(|(_, row)| row.record.addresses.contains(net));
            let age = |(at, row): &(&Holder, &Row<'_, _>)| (!row.live, at.1.attached_ms());
            let oldest = claimants.clone().map(|one| age(&one)).min();
            let [holder] = with_address[net][..] else { panic!("{net}: {with_address:?}") };
            prop_assert_eq!(Some(age(&(&holder, &map[&holder]))), oldest);
            prop_assert_eq!(settle(&map).addresses[&net.addr()], holder);
        }
    }

    /// Every node that has the same rows sends packets for an address to the same endpoint.
    #[test]
    fn conflict_resolution_assigns_every_address_to_one_of_the_endpoints_that_claim_it(
        rows in prop::collection::vec((1u8..5, 1u8..6, 1u8..6, 0u32..3, any::<bool>()), 0..20)
    ) {
        let mut map = BTreeMap::new();
        let records: Vec<_> = rows.iter().map(|(node, n, address, moves, live)| {
            let mut record = endpoint(*n, "192.0.2.9", *moves);
            record.addresses = endpoint(*address, "192.0.2.9", 0).addresses;
            ((NodeId([*node; 16]), id(*n)), *live, record)
        }).collect();
        for (place, live, record) in &records {
            map.insert(*place, Row { owner: place.0, live: *live, record });
        }
        let settled = settle(&map);
        for (address, holder) in &settled.addresses {
            let held = map[holder].record.addresses.iter().any(|net| net.addr() == *address);
            prop_assert!(held);
        }
        // Every address that a row claims is assigned to some endpoint, unless that row's endpoint has moved.
        for (place, row) in &map {
            for net in &row.record.addresses {
                let moved = map.iter().any(|((_, other), there)| {
                    *other == place.1 && there.record.moves >= row.record.moves
                });
                prop_assert!(settled.addresses.contains_key(&net.addr()) || moved);
            }
        }
    }
}

/// The desired state of a network together with the interfaces of its local endpoints.
fn desired(network: &Network<'_>) -> Outcome {
    let mut outcome = super::desired(network);
    if network.record.options.vni.is_none() {
        return outcome;
    }
    for (id, attached) in &network.attached {
        let Some(row) = network.endpoints.get(&(network.node, *id)) else { continue };
        let (mac, addresses) = (row.record.mac, row.record.addresses.clone());
        let interface = Interface { id: *id, attached: attached.clone(), mac, addresses };
        let links = plug((network.id, network.record), outcome.mtu, interface, &outcome.lost);
        outcome.wanted.absorb(&links);
    }
    outcome
}
