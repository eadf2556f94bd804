//! Tests that a plan depends on the current inputs, and not on their history.

mod incremental;
mod refusals;
mod resets;

use alloc::{format, vec};
use core::net::IpAddr;

use netdb_core::view::OwnerState;
use netdb_gossip_core::identity::Name;
use proptest::prelude::*;

use super::*;
use crate::{
    host::{
        firewall::Firewall,
        links::{self, Kind},
        reconcile,
    },
    records::{
        Backend, Driver, EndpointRecord, Mac, NetworkOptions, NetworkRecord, PeerRecord, Protocol,
        PublishMode, PublishedPort, ServiceMode, ServiceRecord, Subnet,
    },
    tables::OwnedRow,
};

const ME: NodeId = NodeId([1; 16]);
const WEB: NetworkId = NetworkId([1; 16]);
const SEALED: NetworkId = NetworkId([2; 16]);
const HOSTED: NetworkId = NetworkId([3; 16]);

fn name(text: &str) -> Name {
    Name::new(text).unwrap()
}

fn id(n: u8) -> EndpointId {
    EndpointId([n; 16])
}

fn network(text: &str, driver: Driver, subnet: &str, vni: Option<u32>) -> NetworkRecord {
    NetworkRecord {
        name: name(text),
        driver,
        subnets: vec![Subnet::of(subnet.parse().unwrap())],
        options: NetworkOptions { vni, encrypted: text == "sealed", ..NetworkOptions::default() },
        created_us: 1,
    }
}

fn catalog() -> Arc<Catalog> {
    let shared = [
        (WEB, network("web", Driver::Overlay, "10.0.0.0/24", Some(5000))),
        (SEALED, network("sealed", Driver::Overlay, "10.0.1.0/24", Some(5001))),
    ];
    let own = [(HOSTED, network("hosted", Driver::Bridge, "172.18.0.0/24", None))];
    Arc::new(Catalog::new(shared, own))
}

fn services() -> Arc<Services> {
    let port = |published, mode| PublishedPort {
        protocol: Protocol::Tcp,
        published,
        target: 80,
        mode,
        bind: None,
        count: 1,
    };
    let record = ServiceRecord {
        vips: vec!["10.0.0.200".parse().unwrap()],
        ports: vec![port(8080, PublishMode::Host), port(8081, PublishMode::Ingress)],
        ..ServiceRecord::new(name("api"), WEB, ServiceMode::Vip)
    };
    Arc::new(Services::new([(ServiceId([1; 16]), record)]))
}

fn host() -> Host {
    Host {
        node: ME,
        vxlan_port: 4789,
        sealed_port: 4790,
        resolver: None,
        names_at: Some("127.0.0.11:53".parse().unwrap()),
        labels: BTreeMap::new(),
        tunnels: Tunnels::at("192.0.2.1".parse().unwrap()),
        uplink_mtu: 1500,
        links: BTreeMap::new(),
        names: BTreeMap::new(),
    }
}

fn planner() -> Planner {
    let mut planner = Planner::new(host(), Arc::default());
    planner.handle_catalog(catalog());
    planner.handle_services(services());
    planner
}

/// A local endpoint in its own sandbox.
fn local(network: NetworkId, n: u8) -> Local {
    let subnet = if network == WEB { "10.0.0" } else { "10.0.1" };
    Local {
        default_route: true,
        egress_link: Some(EgressLink::new(
            HOSTED,
            LinkName::new("gw0").unwrap(),
            vec![format!("172.18.0.{n}/24").parse().unwrap()],
            Mac([2, 0, 0, 0, 1, n]),
        )),
        backend: n.is_multiple_of(2).then(|| Backend::new(name("api"), name(&format!("api-{n}")))),
        ..Local::new(
            network,
            name(&format!("here-{n}")),
            format!("/run/netns/{n}"),
            LinkName::new("eth0").unwrap(),
            vec![format!("{subnet}.{n}/24").parse().unwrap()],
            Mac([2, 0, 0, 0, 0, n]),
        )
    }
}

fn record(network: NetworkId, node: u8, n: u8, address: u8, moves: u32) -> EndpointRecord {
    let of = local(network, n);
    EndpointRecord {
        addresses: vec![format!("10.0.0.{address}/24").parse().unwrap()],
        name: name(&format!("there-{n}")),
        moves,
        ..of.record(&[format!("192.0.2.{node}").parse().unwrap()], 1400)
    }
}

/// A change to the planner's inputs.
#[derive(Clone, Debug)]
enum Step {
    Endpoint { network: NetworkId, node: u8, n: u8, row: Option<(u8, u32, OwnerState)> },
    Peer { network: NetworkId, node: u8, mtu: Option<u32> },
    Local { network: NetworkId, n: u8, is_there: bool },
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    proptest::collection::vec(step(), 0..40)
}

fn step() -> impl Strategy<Value = Step> {
    let network = || prop_oneof![Just(WEB), Just(SEALED)];
    let state =
        prop_oneof![Just(OwnerState::Alive), Just(OwnerState::Suspect), Just(OwnerState::Failed)];
    let row = proptest::option::of((1..9_u8, 0..3_u32, state));
    let endpoint = (network(), 2..5_u8, 10..16_u8, row)
        .prop_map(|(network, node, n, row)| Step::Endpoint { network, node, n, row });
    let peer = (network(), 2..5_u8, proptest::option::of(1280..1500_u32))
        .prop_map(|(network, node, mtu)| Step::Peer { network, node, mtu });
    let local = (network(), 1..7_u8, any::<bool>())
        .prop_map(|(network, n, is_there)| Step::Local { network, n, is_there });
    prop_oneof![3 => endpoint, 1 => peer, 2 => local]
}

impl Step {
    /// A key that identifies the endpoint or peer that this step changes. A later step with the same key overwrites the
    /// effect of this step.
    fn place(&self) -> (u8, NetworkId, u8, u8) {
        match self {
            Self::Endpoint { network, node, n, .. } => (0, *network, *node, *n),
            Self::Peer { network, node, .. } => (1, *network, *node, 0),
            // A local endpoint is on only one network at a time, so its key does not depend on the network.
            Self::Local { n, .. } => (2, WEB, 0, *n),
        }
    }

    fn happen(&self, planner: &mut Planner) {
        match self.clone() {
            Self::Endpoint { network, node, n, row } => {
                let row = row.map(|(address, moves, state)| OwnedRow {
                    state,
                    record: Arc::new(record(network, node, n, address, moves)),
                });
                let place = (NodeId([node; 16]), id(n));
                planner.handle_change(RowChange::Endpoint(network, place, row));
            }
            Self::Peer { network, node, mtu } => {
                let tunnels = vec![format!("192.0.2.{node}").parse().unwrap()];
                let row = mtu.map(|mtu| OwnedRow {
                    state: OwnerState::Alive,
                    record: Arc::new(PeerRecord { tunnels, mtu }),
                });
                planner.handle_change(RowChange::Peer(network, NodeId([node; 16]), row));
            }
            Self::Local { network, n, is_there } => {
                let mut locals = Locals::clone(planner.locals());
                locals.remove(&id(n));
                if is_there {
                    locals.insert(id(n), local(network, n));
                }
                planner.handle_locals(Arc::new(locals));
            }
        }
    }
}

/// For each virtual IP in each namespace, the number of load balancer slots of each backend.
type Shares = BTreeMap<(Netns, IpAddr), BTreeMap<IpAddr, usize>>;

/// Computes a plan, and strips the parts that depend on earlier plans so that two plans can be compared: the order of
/// load balancer slots, and the ingress ports reserved for future backends. Also returns each backend's number of
/// slots.
fn comparable(planner: &mut Planner) -> (Plan, Shares) {
    let mut plan = planner.plan(&Busy::new()).clone();
    let mut shares = Shares::new();
    plan.mesh.entrances.clear();
    let firewalls = &mut Arc::make_mut(&mut plan.desired).firewalls;
    let places: Vec<Netns> = firewalls.keys().cloned().collect();
    for (place, firewall) in places.iter().zip(firewalls.values_mut()) {
        let Some(sandbox) = firewall.sandbox_mut() else { continue };
        for (vip, spread) in sandbox.balances.values().flat_map(Balance::iter) {
            let of = shares.entry((place.clone(), vip)).or_default();
            spread.slots().iter().for_each(|slot| *of.entry(*slot).or_default() += 1);
        }
        sandbox.balances.clear();
    }
    for backs in firewalls.host_mut().unwrap().published.values_mut() {
        backs.v4.sort();
    }
    (plan, shares)
}

proptest! {
    /// Compares planning after every step with planning once after applying the steps in another order.
    #[test]
    fn host_plan_is_the_same_regardless_of_the_order_of_input_changes(steps in steps()) {
        let mut slow = planner();
        let mut last = BTreeMap::new();
        for step in &steps {
            step.happen(&mut slow);
            slow.plan(&Busy::new());
            last.insert(step.place(), step.clone());
        }
        slow.handle_settled();
        let mut quick = planner();
        last.values().rev().for_each(|step| step.happen(&mut quick));
        quick.handle_settled();
        // A host port stays with the endpoint that had it first, so the two plans may differ if several endpoints
        // compete for it. In that case, reset the port assignments before comparing.
        let serving = quick.locals().values().filter(|l| l.backend.is_some() && l.network == WEB);
        if serving.count() > 1 {
            for planner in [&mut slow, &mut quick] {
                planner.handle_services(Arc::default());
                planner.plan(&Busy::new());
            }
        }
        prop_assert_eq!(comparable(&mut slow), comparable(&mut quick));
    }
}

proptest! {
    /// Incremental reconciliation produces the same kernel state as a full comparison.
    #[test]
    fn incremental_reconciliation_matches_a_full_comparison(steps in steps()) {
        let (mut planner, mut before) = (planner(), links::Wanted::new());
        let mut model = reconcile::Model::default();
        model.seen.insert(Netns::Host, BTreeMap::new());
        for n in 1..7 {
            let lo = (LinkName::new("lo").unwrap(), links::SeenLink::default());
            model.seen.insert(Netns::Sandbox(format!("/run/netns/{n}")), [lo].into());
        }
        for step in steps {
            step.happen(&mut planner);
            let now = planner.plan(&Busy::new()).desired.links.clone();
            let plan = reconcile::Part::new(&before, &now).plan(&model.seen);
            prop_assert_eq!(&plan, &reconcile::plan(&now, &model.seen));
            plan.actions.iter().for_each(|action| model.apply(action).unwrap());
            prop_assert_eq!(reconcile::plan(&now, &model.seen), reconcile::Plan::default());
            planner.handle_settled();
            before = now;
        }
    }
}

#[test]
fn endpoint_plan_includes_links_load_balancing_and_ports() {
    let mut planner = planner();
    planner.handle_locals(Arc::new([(id(2), local(WEB, 2))].into()));
    let port = |text: &str| text.parse::<crate::host::publish::Published>().unwrap();
    assert_eq!(planner.ports_to_try(), [port("8080:80"), port("8081:80")].into());
    let plan = planner.plan(&Busy::new());
    let sandbox = Netns::Sandbox("/run/netns/2".into());
    assert_eq!(plan.desired.links[&sandbox].len(), 2, "its own interface and the one for egress");
    let tunnels = plan.desired.links[&Netns::Network(WEB)].values();
    assert!(tunnels.into_iter().any(|link| matches!(link.kind, Kind::Vxlan { vni: 5000, .. })));
    assert_eq!(plan.desired.firewalls[&sandbox].sandbox().unwrap().balances[&WEB].len(), 1);
    assert_eq!(plan.ports.given[&id(2)], [port("8080:80")]);
    assert_eq!((plan.mesh.open.len(), &plan.faults), (1, &BTreeMap::new()));
    assert_eq!(planner.ports_to_try(), BTreeSet::new(), "it has them");
}

#[test]
fn a_service_with_only_host_mode_ports_publishes_them() {
    let mut record = services().iter().next().unwrap().1.record.clone();
    record.ports.retain(|it| it.mode == PublishMode::Host);
    let mut planner = planner();
    planner.handle_services(Arc::new(Services::new([(ServiceId([1; 16]), record)])));
    planner.handle_locals(Arc::new([(id(2), local(WEB, 2))].into()));
    assert_eq!(planner.ports_to_try().len(), 1);
    assert_eq!(planner.plan(&Busy::new()).ports.given[&id(2)].len(), 1);
}

#[test]
fn port_used_by_another_process_is_published_only_once_free() {
    let mut planner = planner();
    planner.handle_locals(Arc::new([(id(2), local(WEB, 2))].into()));
    let in_use = || Hindrance::InUse("in use".into());
    let busy: Busy = planner.ports_to_try().into_iter().map(|port| (port, in_use())).collect();
    let plan = planner.plan(&busy);
    assert!(plan.ports.given.values().all(Vec::is_empty), "{:?}", plan.ports);
    assert!(matches!(&plan.faults[&id(2)], State::Conflict(why) if why.contains("in use")));
    assert_eq!((plan.mesh.open.len(), plan.mesh.closed.len()), (0, 1));
    // Once the port is free, the next plan publishes it.
    assert_eq!(planner.ports_to_try().len(), 2);
    assert_eq!(planner.plan(&Busy::new()).faults, BTreeMap::new());
}

#[test]
fn container_without_endpoints_stays_in_the_plan_until_its_links_are_removed() {
    let mut planner = planner();
    planner.handle_locals(Arc::new([(id(1), local(WEB, 1))].into()));
    planner.plan(&Busy::new());
    planner.handle_locals(Arc::default());
    let sandbox = Netns::Sandbox("/run/netns/1".into());
    assert_eq!(planner.plan(&Busy::new()).desired.links[&sandbox], Links::new());
    planner.handle_settled();
    assert_eq!(planner.plan(&Busy::new()).desired.links.get(&sandbox), None);
}

#[test]
fn detached_sandbox_is_still_cleaned_up_if_a_plan_from_before_the_detach_completes() {
    let mut planner = planner();
    planner.handle_locals(Arc::new([(id(1), local(WEB, 1))].into()));
    planner.plan(&Busy::new());
    planner.handle_locals(Arc::default());
    planner.handle_settled();
    let sandbox = Netns::Sandbox("/run/netns/1".into());
    assert_eq!(planner.plan(&Busy::new()).desired.links.get(&sandbox), Some(&Links::new()));
}

#[test]
fn duplicate_endpoint_name_or_interface_is_rejected() {
    let planner = {
        let mut planner = planner();
        planner.handle_locals(Arc::new([(id(1), local(WEB, 1))].into()));
        planner
    };
    let other = Local { netns: "/run/netns/other".into(), ..local(WEB, 1) };
    assert!(matches!(planner.check(planner.locals(), id(3), &other), Err(Taken::Name { .. })));
    assert_eq!(planner.check(planner.locals(), id(1), &other), Ok(()), "it is what it was");
    let beside = Local { name: name("beside"), ..local(SEALED, 1) };
    assert!(matches!(
        planner.check(planner.locals(), id(3), &beside),
        Err(Taken::Interface { .. })
    ));
}

#[test]
fn new_connections_prefer_reachable_hosts() {
    let mut planner = planner();
    let vip = "10.0.0.200".parse().unwrap();
    for node in [2, 3] {
        let row = OwnedRow {
            state: OwnerState::Alive,
            record: Arc::new(record(WEB, node, node * 2, node, 0)),
        };
        planner.handle_change(RowChange::Endpoint(
            WEB,
            (NodeId([node; 16]), id(node * 2)),
            Some(row),
        ));
    }
    let shares = |planner: &Planner| {
        let spread = planner.balance(WEB).get(vip).cloned().unwrap();
        ["10.0.0.2", "10.0.0.3"].map(|to| spread.count(to.parse().unwrap()) > 0)
    };
    assert_eq!(shares(&planner), [true, true]);
    let cut_off = |nodes: &[u8]| nodes.iter().map(|node| NodeId([*node; 16])).collect();
    planner.handle_cut_off(cut_off(&[3]));
    assert_eq!(shares(&planner), [true, false]);
    planner.handle_cut_off(cut_off(&[2, 3]));
    assert_eq!(shares(&planner), [true, true], "nobody is better than another");
    planner.handle_cut_off(cut_off(&[]));
    assert_eq!(shares(&planner), [true, true]);
}

const TUNNEL: [u8; 4] = [192, 0, 2, 1];

/// Writes the correct value of one of this host's rows, as the daemon would.
fn publish(planner: &mut Planner, row: OwnRow) {
    let (tunnels, mtu) = ([IpAddr::from(TUNNEL)], planner.host().tunnel_mtu());
    let locals = Arc::clone(planner.locals());
    let on = |network| locals.values().any(|local| local.network == network);
    let state = OwnerState::Alive;
    match row {
        OwnRow::Endpoint(network, id) => {
            let local = locals.get(&id).filter(|local| local.network == network);
            let row = local.map(|l| OwnedRow { state, record: Arc::new(l.record(&tunnels, mtu)) });
            planner.handle_change(RowChange::Endpoint(network, (ME, id), row));
        }
        OwnRow::Peer(network) => {
            let record = Arc::new(PeerRecord { tunnels: tunnels.to_vec(), mtu });
            let row = on(network).then_some(OwnedRow { state, record });
            planner.handle_change(RowChange::Peer(network, ME, row));
        }
        OwnRow::Shares(network) => {
            let entrances = &planner.latest().mesh.entrances;
            let rows = mesh_rows(&planner.services, planner.catalog(), &locals, entrances);
            for (id, record) in rows.shares {
                let row = OwnedRow { state, record: Arc::new(record) };
                planner.handle_change(RowChange::Share(network, (ME, id), Some(row)));
            }
            for (id, record) in rows.announced {
                let row = OwnedRow { state, record: Arc::new(record) };
                planner.handle_change(RowChange::IngressPorts(network, (ME, id), Some(row)));
            }
        }
    }
}

proptest! {
    /// Rewriting the differing rows repairs all missing and orphaned rows.
    #[test]
    fn published_rows_are_repaired_to_match_local_endpoints_after_lost_writes(
        steps in steps(),
        lost in proptest::collection::vec(any::<bool>(), 20),
    ) {
        let mut planner = planner();
        let tunnels = [IpAddr::from(TUNNEL)];
        for (step, lost) in steps.iter().zip(lost.into_iter().cycle()) {
            step.happen(&mut planner);
            if !lost {
                let differing = planner.differing_rows(&tunnels);
                for row in differing {
                    publish(&mut planner, row);
                }
                prop_assert_eq!(planner.differing_rows(&tunnels), BTreeSet::new());
            }
        }
    }
}

#[test]
fn unpublished_backend_weights_of_the_routing_mesh_are_detected() {
    let ingress = NetworkId([4; 16]);
    let mut planner = planner();
    let all = catalog();
    let shared = [WEB, SEALED].map(|id| (id, all.get(id).unwrap().record.clone()));
    let mesh = (ingress, network("ingress", Driver::Overlay, "10.0.2.0/24", Some(5002)));
    let own = (HOSTED, all.get(HOSTED).unwrap().record.clone());
    planner.handle_catalog(Arc::new(Catalog::new(shared.into_iter().chain([mesh]), [own])));
    let link = Local { network: ingress, netns: HOST.into(), ..local(WEB, 9) };
    planner.handle_locals(Arc::new([(id(2), local(WEB, 2)), (id(9), link)].into()));
    let tunnels = [IpAddr::from(TUNNEL)];
    let differing = planner.differing_rows(&tunnels);
    assert!(differing.contains(&OwnRow::Shares(ingress)), "{differing:?}");
    assert_eq!(differing.len(), 5, "two endpoints on two networks, and the weights");
    for row in differing {
        publish(&mut planner, row);
    }
    assert_eq!(planner.differing_rows(&tunnels), BTreeSet::new());
    // The host has moved to another address.
    assert_eq!(planner.differing_rows(&[[192, 0, 2, 9].into()]).len(), 4);
}

#[test]
fn kernel_without_conntrack_labels_gets_all_egress_rules_except_those_for_domain_names() {
    let with_egress = |egress: &str| {
        let mut job = local(WEB, 3);
        job.policy.egress = Some(egress.into());
        let mut planner = Planner::new(host(), Arc::new([(id(3), job)].into_iter().collect()));
        planner.handle_catalog(catalog());
        planner.plan(&Busy::new());
        planner
    };
    for (rules, remaining) in [("example.org, lan", "lan"), ("example.org", "none")] {
        let (mut planner, expected) = (with_egress(rules), with_egress(remaining));
        assert!(planner.needs_conntrack_labels() && !expected.needs_conntrack_labels());
        planner.handle_missing_conntrack_labels();
        planner.plan(&Busy::new());
        assert_eq!(planner.latest().desired, expected.latest().desired);
    }
}
