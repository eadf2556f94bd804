//! Tests that the rules of the mesh don't depend on its link, and that adding a node changes few rules.

use alloc::vec;

use super::*;
use crate::host::{
    firewall::{Bridge, Edit, Egress, Firewall, HostFirewall, Layer, SeenFirewall, Tables},
    links::Netns,
    reconcile::{Action, Model, plan_filters},
};

fn name(text: &str) -> LinkName {
    LinkName::new(text).unwrap()
}

fn firewall(nodes: &[u8]) -> HostFirewall {
    let nodes = nodes.iter().map(|n| (Mac([2, 0, 0, 0, 0, *n]), u32::from(*n)));
    let mesh = Mesh {
        link: name("mesh0"),
        addresses: BTreeSet::new(),
        nodes: nodes.collect(),
        hosts: BTreeSet::new(),
        masquerades: false,
    };
    HostFirewall { mesh: Some(mesh), ..HostFirewall::default() }
}

/// Returns a simulated kernel in which the mesh link doesn't exist.
fn model() -> Model {
    let mut model = Model::default();
    model.firewalls.insert(Netns::Host, SeenFirewall::default());
    model.seen.insert(Netns::Host, BTreeMap::new());
    model
}

/// Applies the edits for `firewall` to the simulated kernel, and asserts that planning again yields no further edits.
fn settle(model: &mut Model, firewall: &HostFirewall) -> Vec<(Layer, Edit)> {
    let wanted = [(Netns::Host, firewall.clone().into())].into();
    let actions = plan_filters(&wanted, &model.firewalls, &model.seen);
    for action in &actions {
        model.apply(action).unwrap();
    }
    assert_eq!(plan_filters(&wanted, &model.firewalls, &model.seen), []);
    let edits = actions.into_iter().flat_map(|action| match action {
        Action::Filter { edits, .. } => edits,
        other => panic!("{other}"),
    });
    edits.flat_map(|(layer, edits)| edits.into_iter().map(move |edit| (layer, edit))).collect()
}

fn ours(model: &Model) -> &Tables {
    &model.firewalls[&Netns::Host].ours
}

#[test]
fn mesh_table_is_created_once_and_removed_when_unused() {
    let mut model = model();
    settle(&mut model, &firewall(&[1]));
    assert_eq!(settle(&mut model, &firewall(&[1])), []);
    let gone = [(Layer::Packets, Edit::RemoveTable)];
    assert_eq!(settle(&mut model, &HostFirewall::default()), gone);
}

#[test]
fn adding_a_mesh_node_rewrites_only_the_zone_rules_of_nodes_with_similar_mac_addresses() {
    let mut model = model();
    let mut nodes: Vec<u8> = (1..=48).collect();
    settle(&mut model, &firewall(&nodes));
    nodes.push(0x37);
    let edits = settle(&mut model, &firewall(&nodes));
    let [(_, marks), (_, Edit::SetRules(chain, rules))] = &edits[..] else { panic!("{edits:?}") };
    let mark = (vec![2, 0, 0, 0, 0, 0x37], 0x4d00_0037_u32.to_ne_bytes().into());
    assert_eq!(*marks, Edit::AddElements("mesh-marks".into(), [mark].into()));
    assert_eq!((chain.as_str(), rules.len()), ("mesh-zone-7", 4));
    let set_zone = vec![
        equals(vec![2, 0, 0, 0, 0, 0x37]),
        Expr::Immediate(0x37_u16.to_ne_bytes().into(), FIRST),
        Expr::Put(Target::OriginalZone, FIRST),
    ];
    assert_eq!(rules[3], rule(&[Mesh::load_sender().into(), set_zone], Verdict::Accept));
}

#[test]
fn mesh_map_keys_and_values_have_the_byte_lengths_of_their_nftables_types() {
    let mut firewall = firewall(&[1, 2]);
    let hosts = [("192.0.2.1", "10.255.0.1"), ("2001:db8::1", "fd00::1"), ("192.0.2.2", "fd00::2")];
    firewall.mesh.as_mut().unwrap().hosts =
        hosts.map(|(host, node)| (host.parse().unwrap(), node.parse().unwrap())).into();
    let tables = Firewall::from(firewall).tables(&BTreeMap::new());
    let count = |set: &str| tables[&Layer::Packets].sets[set].elements.len();
    assert_eq!((count("mesh-hosts-v4"), count("mesh-hosts-v6")), (1, 1));
    for set in tables.values().flat_map(|table| table.sets.values()) {
        for (key, value) in &set.elements {
            assert_eq!(key.len(), Field::width(&set.key));
            assert_eq!(value.len(), Field::width(&set.value));
        }
    }
}

#[test]
fn a_masquerading_routing_mesh_has_no_rules_that_mark_replies() {
    let mut model = model();
    let mut wanted = firewall(&[]);
    wanted.mesh.as_mut().unwrap().masquerades = true;
    settle(&mut model, &wanted);
    let table = &ours(&model)[&Layer::Packets];
    assert!(!table.chains.contains_key("mesh-in") && !table.sets.contains_key("mesh-marks"));
    let masquerades = table.chains["postrouting"].rules.iter();
    assert_eq!(masquerades.filter(|rule| rule.contains(&Expr::Masquerade)).count(), 3);
}

#[test]
fn enabling_the_routing_mesh_keeps_all_firewall_rules_of_bridge_networks() {
    let bridge = Bridge { subnets: [].into(), egress: Egress::Masqueraded };
    let bridges: BTreeMap<_, _> = [(name("br1"), bridge)].into();
    let alone = HostFirewall { bridges: bridges.clone(), ..HostFirewall::default() };
    let mut both = HostFirewall { bridges, ..firewall(&[1]) };
    let (alone, table) = (alone.table().unwrap(), both.table().unwrap());
    for (name, chain) in &alone.chains {
        assert!(chain.rules.iter().all(|rule| table.chains[name].rules.contains(rule)), "{name}");
    }
    assert_eq!(Firewall::from(both.clone()).edits_since(&firewall(&[1]).into(), 0), None);
    // If two drivers both define a mesh, the first definition wins.
    both.absorb(firewall(&[1, 2]));
    assert_eq!(both.mesh, firewall(&[1]).mesh);
}
