//! Tests of egress planning for containers that join and leave networks of each kind in random order.

use alloc::{format, string::ToString, sync::Arc, vec};

use netdb_gossip_core::identity::{Name, NodeId};
use proptest::prelude::*;

use super::*;
use crate::{
    host::{
        links::{Netns, Route},
        planner::{Busy, Host, Planner},
        tunnels::Tunnels,
    },
    records::{
        Backend,
        BackendState::{Disabled, Ready},
        Driver, Mac, NetworkOptions, Parent, Subnet,
    },
};

const GATEWAY: NetworkId = NetworkId([9; 16]);
/// The number of the dual-stack bridge network.
const DUAL: u8 = 4;
/// Overlays, bridges, a macvlan, and an internal overlay.
const KINDS: [(u8, Driver, bool); 6] = [
    (1, Driver::Overlay, false),
    (2, Driver::Overlay, false),
    (3, Driver::Bridge, false),
    (4, Driver::Bridge, false),
    (5, Driver::Macvlan, false),
    (6, Driver::Overlay, true),
];

fn name(text: &str) -> Name {
    Name::new(text).unwrap()
}

fn id(n: u8) -> EndpointId {
    EndpointId([n; 16])
}

fn network(n: u8, driver: Driver, internal: bool) -> (NetworkId, NetworkRecord) {
    let gateway = Some(format!("10.{n}.0.254").parse().unwrap());
    let subnet = Subnet { gateway, ..Subnet::of(format!("10.{n}.0.0/16").parse().unwrap()) };
    let mut subnets = vec![subnet];
    if n == DUAL {
        let gateway = Some("fd00::1".parse().unwrap());
        subnets.push(Subnet { gateway, ..Subnet::of("fd00::/64".parse().unwrap()) });
    }
    let parent =
        (driver == Driver::Macvlan).then(|| Parent { name: "eth0".parse().unwrap(), vlan: None });
    let vni = (driver == Driver::Overlay).then(|| 5000 + u32::from(n));
    let options = NetworkOptions { vni, internal, parent, ..NetworkOptions::default() };
    let name = name(&format!("net{n}"));
    (NetworkId([n; 16]), NetworkRecord { name, driver, subnets, options, created_us: 1 })
}

fn catalog() -> Catalog {
    let all = KINDS.map(|(n, driver, internal)| network(n, driver, internal));
    let (shared, own): (Vec<_>, Vec<_>) =
        all.into_iter().partition(|(_, record)| record.driver != Driver::Bridge);
    let (_, gateway) = network(9, Driver::Bridge, false);
    Catalog::new(shared, own.into_iter().chain([(GATEWAY, gateway)]))
}

/// Builds endpoint number `n`, on network number `on` and in sandbox number `sandbox`.
fn local(n: u8, on: u8, sandbox: u8, gw_priority: i32) -> Local {
    Local {
        gw_priority,
        ..Local::new(
            NetworkId([on; 16]),
            name(&format!("e{n}")),
            format!("/run/netns/{sandbox}"),
            format!("eth{n}").parse().unwrap(),
            [format!("10.{on}.0.{n}/16"), format!("fd00::{n}/64")]
                .iter()
                .take(if on == DUAL { 2 } else { 1 })
                .map(|text| text.parse().unwrap())
                .collect(),
            Mac([2, 0, 0, 0, 0, n]),
        )
    }
}

fn link(n: u8) -> EgressLink {
    EgressLink::new(
        GATEWAY,
        "gw0".parse().unwrap(),
        vec![format!("10.9.0.{n}/16").parse().unwrap()],
        Mac([2, 0, 0, 0, 1, n]),
    )
}

/// Attaches an endpoint as the daemon does, adding a gateway link if the container needs one.
fn attach(locals: &mut Locals, n: u8, mut new: Local, catalog: &Catalog) {
    let sandbox = new.netns.clone();
    let mut there = locals.clone();
    there.insert(id(n), new.clone());
    settle(&mut there, &sandbox, catalog, None);
    new.egress_link = there.values().any(|local| lacks_link(local, catalog)).then(|| link(n));
    locals.insert(id(n), new);
    settle(locals, &sandbox, catalog, None);
}

fn detach(locals: &mut Locals, n: u8, catalog: &Catalog) {
    let Some(gone) = locals.remove(&id(n)) else { return };
    let links = [gone.egress_link.clone(), Some(link(n + 100))].into_iter().flatten();
    settle(locals, &gone.netns, catalog, links.map(|link| (id(n), link)));
}

/// Counts the default routes planned for a sandbox.
fn default_routes(planner: &mut Planner, sandbox: &str, is_v4: bool) -> usize {
    let plan = planner.plan(&Busy::new());
    let links = plan.desired.links.get(&Netns::Sandbox(sandbox.to_string()));
    let routes = links.into_iter().flatten().flat_map(|(_, link)| &link.routes);
    let all = routes.filter(|Route { to, .. }| to.prefix_len() == 0);
    all.filter(|route| route.to.addr().is_ipv4() == is_v4).count()
}

fn planner(catalog: &Catalog) -> Planner {
    let host = Host {
        node: NodeId([1; 16]),
        vxlan_port: 4789,
        sealed_port: 4790,
        resolver: None,
        names_at: None,
        labels: BTreeMap::new(),
        tunnels: Tunnels::at("192.0.2.1".parse().unwrap()),
        uplink_mtu: 1500,
        links: [("eth0".parse().unwrap(), 1500)].into(),
        names: BTreeMap::new(),
    };
    let mut planner = Planner::new(host, Arc::default());
    planner.handle_catalog(Arc::new(catalog.clone()));
    planner
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]
    /// After any sequence of changes, a container has exactly one default route if any of its networks has
    /// external connectivity.
    #[test]
    fn container_has_one_default_route_if_any_network_has_egress(
        steps in proptest::collection::vec(
            (any::<bool>(), any::<proptest::sample::Index>(), 0..KINDS.len(), 0..2_u8, 0..3_i32),
            0..40,
        ),
    ) {
        let (catalog, mut locals) = (catalog(), Locals::new());
        let mut planner = planner(&catalog);
        for (n, (comes, which, kind, sandbox, priority)) in (1..).zip(steps) {
            if comes || locals.is_empty() {
                attach(&mut locals, n, local(n, KINDS[kind].0, sandbox, priority), &catalog);
            } else {
                let gone = *locals.keys().nth(which.index(locals.len())).unwrap();
                detach(&mut locals, gone.0[0], &catalog);
            }
            planner.handle_locals(Arc::new(locals.clone()));
            for sandbox in ["/run/netns/0", "/run/netns/1"] {
                let there: Vec<&Local> = locals.values().filter(|l| l.netns == sandbox).collect();
                let is_open = |l: &&&Local| l.network != NetworkId([6; 16]);
                let open = usize::from(there.iter().any(|l| is_open(&l)));
                prop_assert_eq!(default_routes(&mut planner, sandbox, true), open, "{:?}", there);
                let dual = usize::from(there.iter().any(|l| l.network == NetworkId([DUAL; 16])));
                prop_assert_eq!(default_routes(&mut planner, sandbox, false), dual, "{:?}", there);
                let highest = there.iter().filter(is_open).map(|l| l.gw_priority).max();
                let leading = there.iter().find(|l| l.default_route);
                prop_assert_eq!(leading.map(|l| l.gw_priority), highest);
                prop_assert!(there.iter().filter(|l| l.egress_link.is_some()).count() <= 1);
            }
        }
    }
}

#[test]
fn container_keeps_its_gateway_link_when_it_leaves_the_overlay_that_created_the_link() {
    let (catalog, mut locals) = (catalog(), Locals::new());
    attach(&mut locals, 1, local(1, 1, 0, 0), &catalog);
    attach(&mut locals, 2, local(2, 2, 0, 0), &catalog);
    let before = locals[&id(1)].egress_link.clone().unwrap();
    let mut planner = planner(&catalog);
    let mut links = |locals: &Locals| {
        planner.handle_locals(Arc::new(locals.clone()));
        let links = planner.plan(&Busy::new()).desired.links.clone();
        let of_gateway = |link: &Link| link.mark.network == GATEWAY;
        let all = links.iter().flat_map(|(at, links)| links.iter().map(move |link| (at, link)));
        let all = all.filter(|(_, (_, link))| of_gateway(link));
        all.map(|(at, (name, link))| (at.clone(), (name.clone(), link.clone()))).collect::<Vec<_>>()
    };
    let before_it = links(&locals);
    detach(&mut locals, 1, &catalog);
    let after = locals[&id(2)].egress_link.clone().unwrap();
    assert_eq!(after, EgressLink { id: Some(id(1)), ..before });
    assert_eq!(links(&locals), before_it, "the kernel has nothing to change");
}

#[test]
fn a_gateway_link_that_arrives_with_a_bridge_endpoint_does_not_take_the_name_of_that_endpoints_link()
 {
    let (catalog, mut locals) = (catalog(), Locals::new());
    // The overlay's endpoint has no link, because the container's last one left with a concurrent detach.
    locals.insert(id(1), local(1, 1, 0, 1));
    attach(&mut locals, 2, local(2, 3, 0, 0), &catalog);
    let link = locals.get(&id(1)).unwrap().egress_link.as_ref().unwrap();
    assert_eq!(link.id.unwrap_or(id(1)), id(1));
}

#[test]
fn published_ports_follow_the_network_with_the_default_route() {
    let (catalog, mut locals) = (catalog(), Locals::new());
    let publishes = |port: &str, of| Local { published: vec![port.parse().unwrap()], ..of };
    let led = |locals: &Locals| -> Vec<_> {
        let mut planner = planner(&catalog);
        planner.handle_locals(Arc::new(locals.clone()));
        let plan = planner.plan(&Busy::new());
        assert_eq!(plan.faults, BTreeMap::new());
        let host = plan.desired.firewalls.host().unwrap();
        host.published.iter().map(|(front, to)| (front.port, to.v4[0].to_string())).collect()
    };
    attach(&mut locals, 1, publishes("8081:80", local(1, 1, 0, 0)), &catalog);
    assert_eq!(led(&locals), [(8081, "10.9.0.1:80".into())]);
    attach(&mut locals, 3, publishes("8083:80", local(3, 3, 0, 5)), &catalog);
    let on_bridge = "10.3.0.3:80".to_string();
    assert_eq!(led(&locals), [(8081, on_bridge.clone()), (8083, on_bridge)]);
    detach(&mut locals, 3, &catalog);
    assert_eq!(led(&locals), [(8081, "10.9.0.103:80".into())]);
    // Once the macvlan has the default route, the published port is unreachable, because replies would leave through
    // the macvlan's gateway.
    attach(&mut locals, 5, local(5, 5, 0, 9), &catalog);
    let (of, port, why) = unreached(&locals, &catalog).unwrap();
    assert_eq!(
        (of, port.to_string(), why),
        (id(1), "8081:80/tcp".into(), Some(NoRoute::Elsewhere))
    );
}

#[test]
fn endpoint_keeps_its_default_route_and_gateway_link_while_its_network_record_is_missing() {
    let (catalog, mut locals) = (catalog(), Locals::new());
    attach(&mut locals, 1, local(1, 1, 0, 0), &catalog);
    attach(&mut locals, 6, local(6, 6, 0, 0), &catalog);
    let before = locals.clone();
    assert!(settle(&mut locals, "/run/netns/0", &Catalog::default(), None).is_empty());
    assert_eq!(locals, before);
}

#[test]
fn container_keeps_connections_while_any_of_its_backends_is_enabled() {
    let serves = |service: &str, state| {
        let backend = Backend { state, ..Backend::new(name(service), name("one")) };
        Local { backend: Some(backend), ..local(1, 1, 0, 0) }
    };
    let kept =
        |all: &[&Local]| kept_connections(&all.iter().map(|l| (id(1), *l)).collect::<Vec<_>>());
    let (on, off, none) = (serves("web", Ready), serves("api", Disabled), local(2, 2, 0, 0));
    assert_eq!(kept(&[&off, &none]), None);
    assert_eq!(kept(&[&on, &off]), Some(Kept::All));
    assert_eq!(kept(&[&none]), Some(Kept::All));
}
