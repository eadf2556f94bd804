//! Tests that incremental planning produces the same plan as planning from scratch.

use super::*;
use crate::{
    host::firewall::{self, BridgeTracking, Edit, SeenFirewall},
    records::{Direction, Parent, PolicyLabels, StoredRule},
};

const LAN: NetworkId = NetworkId([5; 16]);
const STATES: [OwnerState; 3] = [OwnerState::Alive, OwnerState::Suspect, OwnerState::Failed];

/// A random input to the planner. IDs, names, addresses and sandboxes come from small sets, so that they often collide.
#[derive(Clone, Debug)]
enum Input {
    Other(Step),
    Row { network: NetworkId, n: u8, claims: [u8; 3], moves: u32, is_there: bool },
    Local { network: NetworkId, n: u8, claims: [u8; 3], netns: u8, publishes: bool },
    Catalog { web_vni: Option<u32>, has_gateway: bool },
    Labels { n: u8, is_local: bool, labels: PolicyLabels },
    Rule { subject: u8, exists: bool },
    HostState { node: u8, state: OwnerState },
    Services(bool),
    Mtu(u32),
    Link { name: &'static str, mtu: Option<u32> },
    FiltersBridges(bool),
    Heard,
    Settled,
}

fn inputs() -> impl Strategy<Value = Vec<(Input, bool)>> {
    let network = || proptest::sample::select(&[WEB, WEB, SEALED, HOSTED, LAN][..]);
    let (claims, bool) = (|| [1..7_u8, 1..7, 1..7], any::<bool>);
    let allow = proptest::option::of("(name-[1-6](:80)?,){0,3}(name-[1-6](:80)?|project)");
    let labels = (proptest::option::of("[ab]"), allow, proptest::bool::weighted(0.1)).prop_map(
        |(project, allow, is_pending)| PolicyLabels {
            project,
            allow,
            is_pending,
            ..PolicyLabels::default()
        },
    );
    let input = prop_oneof![
        5 => (1..7_u8, bool(), labels).prop_map(|(n, is_local, labels)| Input::Labels { n, is_local, labels }),
        2 => (1..7_u8, bool()).prop_map(|(subject, exists)| Input::Rule { subject, exists }),
        3 => step().prop_map(Input::Other),
        3 => (2..5_u8, proptest::sample::select(&STATES[..])).prop_map(|(node, state)| Input::HostState { node, state }),
        3 => (network(), 1..9_u8, claims(), 0..2_u32, bool()).prop_map(
            |(network, n, claims, moves, is_there)| Input::Row { network, n, claims, moves, is_there }
        ),
        6 => (network(), 1..7_u8, claims(), 0..5_u8, bool()).prop_map(
            |(network, n, claims, sandbox, publishes)| Input::Local { network, n, claims, netns: sandbox, publishes }
        ),
        1 => (proptest::option::of(5000..5002_u32), bool())
            .prop_map(|(web_vni, has_gateway)| Input::Catalog { web_vni, has_gateway }),
        2 => (proptest::sample::select(&["eth0", "eth0.41", "veth1"][..]), proptest::option::of(1400..1402_u32))
            .prop_map(|(name, mtu)| Input::Link { name, mtu }),
        1 => prop_oneof![
            bool().prop_map(Input::Services),
            (1400..1402_u32).prop_map(Input::Mtu),
            bool().prop_map(Input::FiltersBridges),
            Just(Input::Heard),
            Just(Input::Settled),
        ],
    ];
    proptest::collection::vec((input, proptest::bool::weighted(0.8)), 0..50)
}

/// Builds an endpoint whose name, IP address and MAC address are derived from the three given numbers.
fn claiming(network: NetworkId, n: u8, [called, address, mac]: [u8; 3]) -> Local {
    let plain = local(network, n);
    let egress_link = plain.egress_link.clone().filter(|_| [WEB, SEALED].contains(&network));
    Local {
        name: name(&format!("name-{called}")),
        addresses: vec![format!("10.0.0.{address}/24").parse().unwrap()],
        mac: Mac([2, 0, 0, 0, 0, mac]),
        interface: format!("eth{n}").parse().unwrap(),
        egress_link: egress_link
            .map(|out| EgressLink { interface: format!("gw{n}").parse().unwrap(), ..out }),
        ..plain
    }
}

fn catalog_with(web_vni: Option<u32>, has_gateway: bool) -> Arc<Catalog> {
    let mut lan = network("lan", Driver::Macvlan, "10.9.0.0/24", None);
    lan.options.parent = Some(Parent::new("eth0.41").unwrap());
    let mut sealed = network("sealed", Driver::Overlay, "10.0.1.0/24", Some(5001));
    sealed.options.labels.insert(crate::records::ROUTED_LABEL.into(), format!("{has_gateway}"));
    let shared = [
        (WEB, network("web", Driver::Overlay, "10.0.0.0/24", web_vni)),
        (SEALED, NetworkRecord { created_us: 0, ..sealed }),
        (LAN, lan),
    ];
    let own = network(crate::records::GATEWAY, Driver::Bridge, "172.18.0.0/24", None);
    Arc::new(Catalog::new(shared, has_gateway.then_some((HOSTED, own))))
}

/// Without their hosts' rows, changes to remote endpoints would always cause a full plan.
fn add_peers(planner: &mut Planner) {
    for (network, node) in
        [WEB, SEALED].into_iter().flat_map(|on| (2..5).map(move |node| (on, node)))
    {
        Step::Peer { network, node, mtu: Some(1400) }.happen(planner);
    }
}

/// Changes the state of all rows of a host, as its failure or return does.
fn set_state(planner: &mut Planner, node: NodeId, state: OwnerState) {
    for mut change in planner.tables().changes_since(&Tables::default()) {
        match &mut change {
            RowChange::Endpoint(_, (of, _), Some(row)) if *of == node => row.state = state,
            RowChange::Peer(_, of, Some(row)) if *of == node => row.state = state,
            _ => continue,
        }
        planner.handle_change(change);
    }
}

impl Input {
    fn happen(self, planner: &mut Planner) {
        match self {
            Self::Other(step) => step.happen(planner),
            Self::Row { network, n, claims, moves, is_there } => {
                let mut local = Local { moves, ..claiming(network, n, claims) };
                if n > 6 {
                    local.netns = HOST.into();
                }
                let record = Arc::new(local.record(&["192.0.2.2".parse().unwrap()], 1400));
                let row = is_there.then_some(OwnedRow { state: OwnerState::Alive, record });
                planner.handle_change(RowChange::Endpoint(network, (NodeId([2; 16]), id(n)), row));
            }
            Self::Local { network, n, claims, netns: sandbox, publishes } => {
                let mut locals = Locals::clone(planner.locals());
                let sandbox =
                    if sandbox == 0 { HOST.into() } else { format!("/run/netns/{sandbox}") };
                let published = publishes.then(|| format!("900{n}:80").parse().unwrap());
                let published = published.into_iter().collect();
                locals.insert(
                    id(n),
                    Local { netns: sandbox, published, ..claiming(network, n, claims) },
                );
                planner.handle_locals(Arc::new(locals));
            }
            Self::Catalog { web_vni, has_gateway } => {
                planner.handle_catalog(catalog_with(web_vni, has_gateway));
            }
            Self::Labels { n, is_local: true, labels } => {
                let mut locals = Locals::clone(planner.locals());
                if let Some(local) = locals.get_mut(&id(n)) {
                    local.policy = labels;
                }
                planner.handle_locals(Arc::new(locals));
            }
            Self::Labels { n, labels, .. } => {
                let row = Some(OwnedRow { state: OwnerState::Alive, record: Arc::new(labels) });
                planner.handle_change(RowChange::Labels(WEB, (NodeId([2; 16]), id(n)), row));
            }
            Self::Rule { subject, exists } => {
                let mut catalog = Catalog::clone(planner.catalog());
                let (subject, direction) = (format!("name-{subject}"), Direction::Ingress);
                catalog.handle_rule(
                    StoredRule { network: WEB, subject, direction, rule: "name-1".into() },
                    exists,
                );
                planner.handle_catalog(Arc::new(catalog));
            }
            Self::HostState { node, state } => set_state(planner, NodeId([node; 16]), state),
            Self::Services(any) => {
                planner.handle_services(if any { services() } else { Arc::default() });
            }
            Self::Mtu(uplink_mtu) => planner.handle_host(Host { uplink_mtu, ..host() }),
            Self::Link { name, mtu } => {
                let mut host = planner.host().clone();
                host.links.retain(|link, _| link.as_str() != name);
                host.links.extend(mtu.map(|mtu| (name.parse().unwrap(), mtu)));
                planner.handle_host(host);
            }
            Self::FiltersBridges(filters_bridges) => {
                let bridge_tracking = Some(if filters_bridges {
                    BridgeTracking::Netfilter
                } else {
                    BridgeTracking::Native
                });
                planner.handle_setup(HostSetup {
                    filters_bridges,
                    bridge_tracking,
                    ..HostSetup::default()
                });
            }
            Self::Heard => planner.handle_heard(),
            Self::Settled => planner.handle_settled(),
        }
    }
}

proptest! {
    #[test]
    fn incremental_policy_updates_leave_nothing_for_a_full_reconciliation_to_change(inputs in inputs()) {
        let mut planner = planner();
        planner.handle_heard();
        Input::FiltersBridges(false).happen(&mut planner);
        let (mut kernel, mut before) = (SeenFirewall::default(), Firewall::Overlay(None));
        for (input, _) in inputs {
            let is_remote = matches!(input, Input::Labels { is_local: false, .. });
            input.happen(&mut planner);
            let firewalls = &planner.plan(&Busy::new()).desired.firewalls;
            let now = firewalls.get(&Netns::Network(WEB)).cloned().unwrap_or(Firewall::Overlay(None));
            let compare = |kernel: &SeenFirewall| firewall::edits(&now, kernel, &BTreeMap::new());
            let edits = now.edits_since(&before, kernel.generation);
            for edit in edits.iter().flat_map(BTreeMap::values).flatten().filter(|_| is_remote) {
                prop_assert!(edit.elements() > 0 || matches!(edit, Edit::ClearElements(_)));
            }
            kernel = kernel.edited(kernel.generation, &edits.unwrap_or_else(|| compare(&kernel))).unwrap();
            prop_assert_eq!(compare(&kernel), BTreeMap::new());
            before = now;
        }
    }

    #[test]
    fn incremental_plan_equals_a_plan_from_scratch(inputs in inputs()) {
        let mut planner = planner();
        planner.heard = false;
        Input::FiltersBridges(false).happen(&mut planner);
        planner.handle_catalog(catalog_with(Some(5000), true));
        add_peers(&mut planner);
        for (input, plans) in inputs {
            input.happen(&mut planner);
            if plans {
                let mut from_nothing = planner.clone();
                (from_nothing.networks, from_nothing.containers) = Default::default();
                from_nothing.plan.path_params = Arc::default();
                from_nothing.outdated.all = true;
                prop_assert_eq!(planner.plan(&Busy::new()), from_nothing.plan(&Busy::new()));
                for (network, full) in planner.networks.values().zip(from_nothing.networks.values()) {
                    prop_assert_eq!(&network.remote.next_hops, &full.remote.next_hops);
                }
            }
        }
    }
}

/// Unchanged parts must be shared between plans, because the reconciler compares only the parts that are not shared.
#[test]
fn adding_an_endpoint_reuses_the_plans_of_other_endpoints() {
    let mut planner = planner();
    let plain = |n| (id(n), Local { backend: None, ..local(WEB, n) });
    planner.handle_locals(Arc::new((1..200).map(plain).collect()));
    let before = Arc::clone(&planner.plan(&Busy::new()).desired);
    planner.handle_locals(Arc::new((1..=200).map(plain).collect()));
    let now = &planner.plan(&Busy::new()).desired;
    let links = now.links.changes_since(&before.links).into_iter();
    let none = Links::new();
    let links = links.flat_map(|(_, was, is)| is.unwrap().changes_since(was.unwrap_or(&none)));
    assert_eq!(links.count(), 5, "two veth pairs, and the gateway's bridge");
    let filters = now.firewalls.changes_since(&before.firewalls);
    assert_eq!(filters.len(), 3, "those of the container, its network and the host");
}

#[test]
fn the_link_of_an_unrelated_container_needs_no_plan() {
    let mut planner = planner();
    planner.handle_locals(Arc::new([(id(1), local(WEB, 1))].into()));
    planner.plan(&Busy::new());
    Input::Link { name: "veth1", mtu: Some(1500) }.happen(&mut planner);
    assert!(!planner.stale && !planner.outdated.all);
}

#[test]
fn a_remote_endpoint_changes_only_its_own_entries() {
    let mut planner = planner();
    add_peers(&mut planner);
    planner.handle_locals(Arc::new([(id(1), local(WEB, 1))].into()));
    let mut put = |n, is_there: bool| {
        let row = is_there.then_some((n, 0, OwnerState::Alive));
        Step::Endpoint { network: WEB, node: 2, n, row }.happen(&mut planner);
        planner.plan(&Busy::new()).desired.links[&Netns::Network(WEB)]
            [&links::VXLAN.parse().unwrap()]
            .clone()
    };
    let mut before = put(2, true);
    for (n, is_there) in (3..150).map(|n| (n, true)).chain([(70, false)]) {
        let now = put(n, is_there);
        assert_eq!(now.neighbours.changes_since(&before.neighbours).len(), 1);
        assert_eq!(now.fdb_remote.changes_since(&before.fdb_remote).len(), 1);
        before = now;
    }
}

#[test]
fn the_failure_and_return_of_a_host_leave_the_entries_of_its_networks_untouched() {
    let mut planner = planner();
    add_peers(&mut planner);
    planner.handle_locals(Arc::new([(id(1), local(WEB, 1)), (id(3), local(SEALED, 3))].into()));
    for (n, node) in (10..100).zip((2..5).cycle()) {
        Step::Endpoint { network: WEB, node, n, row: Some((n, 0, OwnerState::Alive)) }
            .happen(&mut planner);
    }
    let neighbours = |plan: &Plan| {
        plan.desired.links[&Netns::Network(WEB)][&links::VXLAN.parse().unwrap()].neighbours.clone()
    };
    let (before, node) = (neighbours(planner.plan(&Busy::new())), NodeId([2; 16]));
    for state in [OwnerState::Suspect, OwnerState::Failed, OwnerState::Alive] {
        set_state(&mut planner, node, state);
        let (plan, is_live) = (planner.plan(&Busy::new()), state != OwnerState::Failed);
        assert_eq!(neighbours(plan).changes_since(&before).len(), 0, "{state:?}");
        assert_eq!(plan.path_params.keys().any(|path| path.node == node), is_live);
        assert_eq!(plan.sealed[&SEALED][&([192, 0, 2, 2].into(), node)], is_live);
    }
}

#[test]
fn paths_are_planned_again_when_a_host_fails_but_not_when_it_is_suspected() {
    let mut planner = planner();
    planner.handle_locals(Arc::new([(id(1), local(WEB, 1))].into()));
    let [alive, suspected, failed] = STATES.map(|state| {
        let record = Arc::new(PeerRecord { tunnels: vec![[192, 0, 2, 2].into()], mtu: 1400 });
        planner.handle_change(RowChange::Peer(
            WEB,
            NodeId([2; 16]),
            Some(OwnedRow { state, record }),
        ));
        Arc::clone(&planner.plan(&Busy::new()).path_params)
    });
    assert!(Arc::ptr_eq(&alive, &suspected));
    assert_eq!((alive.len(), failed.len()), (1, 0));
}

#[test]
fn plans_share_the_paths_of_several_overlays_until_the_host_leaves_one() {
    let mut planner = planner();
    planner.handle_locals(Arc::new([(id(1), local(WEB, 1)), (id(3), local(SEALED, 3))].into()));
    for network in [WEB, SEALED] {
        let record = Arc::new(PeerRecord { tunnels: vec![[192, 0, 2, 2].into()], mtu: 1400 });
        let row = OwnedRow { state: OwnerState::Alive, record };
        planner.handle_change(RowChange::Peer(network, NodeId([2; 16]), Some(row)));
    }
    let first = Arc::clone(&planner.plan(&Busy::new()).path_params);
    assert!(Arc::ptr_eq(&first, &planner.plan(&Busy::new()).path_params));
    planner.handle_locals(Arc::new([(id(1), local(WEB, 1))].into()));
    assert_eq!((first.len(), planner.plan(&Busy::new()).path_params.len()), (2, 1));
}
