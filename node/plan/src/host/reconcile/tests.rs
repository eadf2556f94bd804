//! Tests that reconciliation converges in one pass, and never modifies links that netnode doesn't manage.

use alloc::{
    collections::{BTreeMap, BTreeSet},
    string::ToString,
    vec,
    vec::Vec,
};

use super::*;
use crate::{
    host::links::{
        Kind, Link, Links, Mark, Netns, NotAMark, Port, Route, SeenLink, Setting, Wanted,
    },
    records::{EndpointId, LinkName, Mac, NetworkId},
};

const NETWORK: NetworkId = NetworkId([7; 16]);

fn name(text: &str) -> LinkName {
    LinkName::new(text).unwrap()
}

fn sandbox() -> Netns {
    Netns::Sandbox("/run/x".into())
}

fn mac(last: u8) -> Mac {
    Mac([2, 0, 0, 0, 0, last])
}

fn wanted() -> Wanted {
    let mark = Mark::network(NETWORK);
    let local = "192.0.2.1".parse().unwrap();
    let bridge = Link::new(mark, Kind::Bridge, 1450).with(Setting::AcceptRa, 0);
    let mut vxlan =
        Link::new(mark, Kind::Vxlan { vni: 9, port: 4789, local, low_ports: false }, 1450);
    vxlan.port_of = Some((name("br0"), Port::STATIC));
    vxlan.fdb_remote.insert(mac(9), "192.0.2.9".parse().unwrap());
    vxlan.fdb_local.insert(mac(9), ());
    vxlan.neighbours.insert("10.0.0.9".parse().unwrap(), mac(9));
    let mark = Mark::endpoint(NETWORK, EndpointId([3; 16]));
    let mut port = Link::new(mark, Kind::Veth { peer_at: sandbox(), peer: name("eth0") }, 1450);
    port.port_of = Some((name("br0"), Port::STATIC));
    port.fdb_local.insert(mac(3), ());
    let mut end = Link::new(mark, Kind::VethEnd, 1450).with(Setting::DisableV6, 1);
    end.mac = Some(mac(3));
    end.addresses.insert("10.0.0.3/24".parse().unwrap());
    end.routes.insert(Route {
        to: "0.0.0.0/0".parse().unwrap(),
        via: Some("10.0.0.1".parse().unwrap()),
        metric: 0,
    });
    let links = [(name("br0"), bridge), (name("vxlan0"), vxlan), (name("p3"), port)];
    let ends = [(name("eth0"), end)];
    [(Netns::Network(NETWORK), links.into()), (sandbox(), ends.into())].into()
}

fn model() -> Model {
    let mut model = Model::default();
    model.seen.insert(Netns::Host, [(name("eth0"), SeenLink::default())].into());
    model.seen.insert(sandbox(), [(name("lo"), SeenLink::default())].into());
    model
}

/// Applies the planned actions, and asserts that the next plan is empty.
fn settle(model: &mut Model, wanted: &Wanted) -> Vec<Action> {
    let plan = plan(wanted, &model.seen);
    assert_eq!(plan.obstacles, []);
    for action in &plan.actions {
        model.apply(action).unwrap();
    }
    assert_eq!(super::plan(wanted, &model.seen), Plan::default());
    plan.actions
}

#[test]
fn missing_links_are_created_and_unwanted_ones_removed() {
    let mut model = model();
    settle(&mut model, &wanted());
    let mut left = wanted();
    left.remove(&Netns::Network(NETWORK));
    left.insert(sandbox(), Links::new());
    settle(&mut model, &left);
    // Loopback stays up, and everything else is removed.
    let mut empty = self::model();
    empty.seen.get_mut(&sandbox()).unwrap().get_mut(&name("lo")).unwrap().up = true;
    assert_eq!(model.seen, empty.seen);
}

#[test]
fn second_reconciliation_changes_nothing() {
    let mut model = model();
    settle(&mut model, &wanted());
    assert_eq!(settle(&mut model, &wanted()), []);
}

#[test]
fn one_changed_fdb_entry_yields_one_action() {
    let mut model = model();
    settle(&mut model, &wanted());
    let mut moved = wanted();
    let to = "192.0.2.8".parse().unwrap();
    let links = moved.get_mut(&Netns::Network(NETWORK)).unwrap();
    links.get_mut(&name("vxlan0")).unwrap().fdb_remote.insert(mac(9), to);
    let change = LinkChange::PutFdbRemote(mac(9), to);
    let (at, link) = (Netns::Network(NETWORK), name("vxlan0"));
    assert_eq!(settle(&mut model, &moved), vec![Action::Change { at, name: link, change }]);
}

#[test]
fn externally_deleted_links_are_recreated() {
    let whole = {
        let mut model = model();
        settle(&mut model, &wanted());
        model
    };
    let networks_end = [Action::RemoveNamespace(NETWORK)];
    let all = wanted();
    let single = all.iter().flat_map(|(at, links)| {
        links.keys().map(move |name| Action::RemoveLink { at: at.clone(), name: name.clone() })
    });
    for loss in single.chain(networks_end) {
        let mut model = whole.clone();
        model.apply(&loss).unwrap();
        settle(&mut model, &wanted());
    }
}

#[test]
fn interface_moved_by_a_runtime_is_neither_recreated_nor_removed() {
    let (network, waiting) = (Netns::Network(NETWORK), name("n3"));
    let mut on_host = wanted();
    let mut end = on_host.remove(&sandbox()).unwrap()[&name("eth0")].clone();
    (end.handed_over, end.addresses, end.routes) = (true, BTreeSet::new(), BTreeSet::new());
    let kind = Kind::Veth { peer_at: Netns::Host, peer: waiting.clone() };
    on_host.get_mut(&network).unwrap().get_mut(&name("p3")).unwrap().kind = kind;
    on_host.insert(Netns::Host, Links::from([(waiting.clone(), end)]));
    let mut model = model();
    settle(&mut model, &on_host);
    // Simulate a container runtime that moves the link into the sandbox and renames it. Reconciliation must change
    // nothing until the runtime reports the move.
    let mut link = model.seen.get_mut(&Netns::Host).unwrap().remove(&waiting).unwrap();
    (link.up, link.settings) = (true, BTreeMap::new());
    link.addresses.insert("10.0.0.3/24".parse().unwrap(), false);
    model.seen.get_mut(&sandbox()).unwrap().insert(name("eth0"), link);
    assert_eq!(settle(&mut model, &on_host), []);
    let mut in_sandbox = wanted();
    let end = in_sandbox.get_mut(&sandbox()).unwrap().get_mut(&name("eth0")).unwrap();
    (end.handed_over, end.routes) = (true, BTreeSet::new());
    // Before the runtime has reported the move, another endpoint joins the same sandbox.
    let mut more = on_host.clone();
    let mark = Mark::endpoint(NETWORK, EndpointId([4; 16]));
    let kind = Kind::Veth { peer_at: sandbox(), peer: name("eth1") };
    more.get_mut(&network).unwrap().insert(name("p4"), Link::new(mark, kind, 1450));
    let end = Link::new(mark, Kind::VethEnd, 1450);
    more.insert(sandbox(), [(name("eth1"), end)].into());
    let steps = Part::new(&on_host, &more).plan(&model.seen);
    assert_eq!(steps, plan(&more, &model.seen));
    assert!(!steps.actions.iter().any(|step| matches!(step, Action::RemoveLink { .. })));
    let changes = settle(&mut model, &in_sandbox);
    assert!(changes.iter().all(|step| matches!(step, Action::Change { .. })), "{changes:?}");
    // Remove all desired links from the sandbox, as happens while the runtime is moving the link back to the host.
    // Reconciliation must leave the link alone.
    on_host.insert(sandbox(), Links::new());
    assert_eq!(settle(&mut model, &on_host), []);
    on_host.remove(&network);
    on_host.remove(&Netns::Host);
    settle(&mut model, &on_host);
    assert_eq!(model.seen[&sandbox()].len(), 1);
}

#[test]
fn link_is_recreated_when_its_kind_changes() {
    let mut model = model();
    settle(&mut model, &wanted());
    let mut other = wanted();
    let links = other.get_mut(&Netns::Network(NETWORK)).unwrap();
    let local = "192.0.2.1".parse().unwrap();
    links.get_mut(&name("vxlan0")).unwrap().kind =
        Kind::Vxlan { vni: 10, port: 4789, local, low_ports: false };
    let actions = settle(&mut model, &other);
    assert!(matches!(&actions[0], Action::RemoveLink { name, .. } if name.as_str() == "vxlan0"));
}

#[test]
fn links_and_entries_not_managed_by_netnode_are_left_unchanged() {
    let mut model = model();
    settle(&mut model, &wanted());
    let place = Netns::Network(NETWORK);
    let links = model.seen.get_mut(&place).unwrap();
    links.insert(name("theirs"), SeenLink { kind: Some(Kind::Bridge), ..SeenLink::default() });
    let vxlan = links.get_mut(&name("vxlan0")).unwrap();
    let elsewhere = "192.0.2.77".parse().unwrap();
    vxlan.fdb_remote.insert(mac(77), (elsewhere, false));
    vxlan.neighbours.insert(elsewhere, (mac(77), false));
    let end = model.seen.get_mut(&sandbox()).unwrap().get_mut(&name("eth0")).unwrap();
    end.addresses.insert("10.0.0.200/24".parse().unwrap(), false);
    let before = model.seen.clone();
    assert_eq!(settle(&mut model, &wanted()), []);
    assert_eq!(model.seen, before);
}

#[test]
fn name_clash_with_an_unmanaged_interface_is_reported_and_other_links_are_still_created() {
    let mut model = model();
    let links = model.seen.get_mut(&sandbox()).unwrap();
    links.insert(name("eth0"), SeenLink { up: true, ..SeenLink::default() });
    let plan = plan(&wanted(), &model.seen);
    let at = sandbox();
    assert_eq!(plan.obstacles, [Obstacle::Foreign { at, name: name("eth0") }]);
    for action in &plan.actions {
        model.apply(action).unwrap();
    }
    assert!(model.seen[&Netns::Network(NETWORK)].contains_key(&name("vxlan0")));
    assert!(!model.seen[&Netns::Network(NETWORK)].contains_key(&name("p3")));
}

#[test]
fn missing_container_namespace_is_reported() {
    let mut model = model();
    model.seen.remove(&sandbox());
    let plan = plan(&wanted(), &model.seen);
    assert_eq!(plan.obstacles, [Obstacle::SandboxGone("/run/x".into())]);
}

#[test]
fn link_ownership_marks_round_trip_through_the_interface_alias_text() {
    for endpoint in [None, Some(EndpointId([5; 16]))] {
        let mark = Mark { network: NETWORK, endpoint };
        assert_eq!(mark.to_string().parse(), Ok(mark));
        // The text must fit in an interface alias, which holds `IFALIASZ` - 1 bytes.
        assert!(mark.to_string().len() < 256);
    }
    for other in ["", "netnode:", "netnode:7", "eth0", "netnode:07:07"] {
        assert_eq!(other.parse::<Mark>(), Err(NotAMark));
    }
}

#[test]
fn vlan_is_kept_while_another_network_uses_it() {
    let vlan = |network| {
        let kind = Kind::Vlan { parent: name("eth0"), id: 41 };
        let link = Link::new(Mark::network(network), kind, 1500);
        Wanted::from([(Netns::Host, [(name("eth0.41"), link)].into())])
    };
    let mut model = model();
    settle(&mut model, &vlan(NETWORK));
    // The first network's last endpoint is gone.
    let steps = settle(&mut model, &vlan(NetworkId([8; 16])));
    assert!(
        matches!(&steps[..], [Action::Change { change: LinkChange::Mark(_), .. }]),
        "{steps:?}"
    );
}

#[test]
fn new_or_changed_mac_address_is_announced_to_neighbours() {
    let mut model = model();
    let told = |actions: Vec<Action>| -> Vec<(LinkName, Vec<Neighbour>)> {
        let told = actions.into_iter().filter_map(|action| match action {
            Action::Change { name, change: LinkChange::Announce(told, _), .. } => {
                Some((name, told))
            }
            _ => None,
        });
        told.collect()
    };
    // A new bridge needs no announcements, because no neighbour has stale entries yet.
    assert_eq!(told(settle(&mut model, &wanted())), []);
    let mut other = wanted();
    let at = Netns::Network(NETWORK);
    let elsewhere = "10.0.0.9".parse().unwrap();
    let links = other.get_mut(&at).unwrap();
    links.get_mut(&name("vxlan0")).unwrap().neighbours.insert(elsewhere, mac(8));
    assert_eq!(told(settle(&mut model, &other)), [(name("br0"), vec![(elsewhere, mac(8))])]);
    let (place, mark) = (Netns::Sandbox("/run/y".into()), Mark::network(NETWORK));
    model.seen.insert(place.clone(), [(name("lo"), SeenLink::default())].into());
    let kind = Kind::Veth { peer_at: place.clone(), peer: name("eth0") };
    let mut port = Link::new(mark, kind, 1450);
    port.port_of = Some((name("br0"), Port::STATIC));
    let mut end = Link::new(mark, Kind::VethEnd, 1450);
    end.mac = Some(mac(4));
    end.addresses.insert("10.0.0.4/24".parse().unwrap());
    other.get_mut(&at).unwrap().insert(name("p4"), port);
    other.insert(place, Links::from([(name("eth0"), end)]));
    let new = ("10.0.0.4".parse().unwrap(), mac(4));
    assert_eq!(told(settle(&mut model, &other)), [(name("eth0"), vec![new])]);
}
