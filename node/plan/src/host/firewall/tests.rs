//! Tests that firewall edits reach the desired state, and touch only the parts that changed.

use alloc::{string::String, vec, vec::Vec};

use super::*;
use crate::{
    host::{
        desired::Desired,
        lb::Spread,
        links::HOST,
        reconcile::{Action, Model, plan_filters},
    },
    records::{Driver, NetworkOptions, NetworkRecord, Subnet},
};

impl HostFirewall {
    /// Renders the `inet` table, if any rules are needed.
    pub(super) fn table(&self) -> Option<Table> {
        Firewall::from(self.clone()).tables(&BTreeMap::new()).remove(&Layer::Packets)
    }
}

fn name(text: &str) -> LinkName {
    LinkName::new(text).unwrap()
}

fn front(bind: Bind, port: u16) -> Front {
    Front { bind, protocol: Protocol::Tcp, port, count: 1 }
}

fn back(to: &str) -> Backs {
    Backs { v4: vec![to.parse().unwrap()], v6: vec![], hash_seed: None }
}

fn firewall() -> HostFirewall {
    let subnets = |subnet: &str| BTreeSet::from([subnet.parse().unwrap()]);
    let out = Bridge { subnets: subnets("10.1.0.0/24"), egress: Egress::Masqueraded };
    let closed = Bridge { subnets: subnets("fd01::/64"), egress: Egress::Closed };
    let bridges = [(name("br1"), out), (name("br2"), closed)].into();
    let published = [
        (front(Bind::Any, 80), back("10.1.0.2:8080")),
        (front(Bind::Address("192.0.2.1".parse().unwrap()), 80), back("10.1.0.3:8080")),
        (front(Bind::Link(name("eth0")), 81), back("10.1.0.4:8080")),
    ]
    .into();
    HostFirewall { bridges, published, tunnels: [4789].into(), ..HostFirewall::default() }
}

fn model() -> Model {
    let mut model = Model::default();
    model.firewalls.insert(Netns::Host, SeenFirewall::default());
    model.seen.insert(Netns::Host, [].into());
    model
}

/// Applies the edits for `firewall` to the simulated kernel, and asserts that planning again yields no further edits.
fn settle(model: &mut Model, firewall: &HostFirewall) -> Vec<Edit> {
    let wanted = [(Netns::Host, firewall.clone().into())].into();
    let actions = plan_filters(&wanted, &model.firewalls, &model.seen);
    for action in &actions {
        model.apply(action).unwrap();
    }
    assert_eq!(plan_filters(&wanted, &model.firewalls, &model.seen), []);
    assert_eq!(model.firewalls[&Netns::Host].ours.get(&Layer::Packets), firewall.table().as_ref());
    let edits = actions.into_iter().flat_map(|action| match action {
        Action::Filter { edits, .. } => edits.into_values().flatten().collect(),
        _ => Vec::new(),
    });
    edits.collect()
}

#[test]
fn rules_are_installed_once_and_removed_when_unused() {
    let mut model = model();
    assert!(!settle(&mut model, &firewall()).is_empty());
    assert_eq!(settle(&mut model, &firewall()), []);
    assert_eq!(settle(&mut model, &HostFirewall::default()), [Edit::RemoveTable]);
    assert_eq!(settle(&mut model, &HostFirewall::default()), []);
}

#[test]
fn vxlan_ports_are_exempted_from_conntrack_only_if_other_rules_need_an_nftables_table() {
    let tunnels = [4789].into();
    assert_eq!(HostFirewall { tunnels, ..HostFirewall::default() }.table(), None);
    let rules =
        |firewall: &HostFirewall, chain| firewall.table().unwrap().chains[chain].rules.len();
    assert_eq!((rules(&firewall(), "guard"), rules(&firewall(), "leaving")), (2, 1));
    let none = HostFirewall { tunnels: [].into(), ..firewall() };
    assert_eq!((rules(&none, "guard"), rules(&none, "leaving")), (1, 0));
}

#[test]
fn ipsec_ports_get_mandatory_rules_that_drop_cleartext_in_both_directions() {
    let sealed = HostFirewall { sealed: [4790].into(), ..HostFirewall::default() };
    let table = sealed.table().unwrap();
    let rules = |chain: &str| table.chains[chain].rules.len();
    assert_eq!((table.chains.len(), rules("clear-in"), rules("clear-out")), (2, 1, 1));
    assert!(!sealed.is_optional());
    assert_eq!(settle(&mut model(), &sealed).len(), 5);
}

#[test]
fn publishing_another_port_only_adds_an_element_to_the_port_set_and_the_backend_map() {
    let mut model = model();
    settle(&mut model, &firewall());
    let mut more = firewall();
    more.published.insert(front(Bind::Any, 443), back("10.1.0.2:8443"));
    let key = vec![6, 0, 0, 0, 1, 187, 0, 0];
    let slot = [key.clone(), 0_u32.to_ne_bytes().into()].concat();
    let value = vec![10, 1, 0, 2, 32, 251, 0, 0];
    let port: Elements = [(key, vec![])].into();
    let slot: Elements = [(slot, value)].into();
    let all = |edit: fn(String, Elements) -> Edit| {
        [edit("ports-v4-1".into(), port.clone()), edit("ports-v4-slots".into(), slot.clone())]
    };
    assert_eq!(settle(&mut model, &more), all(Edit::AddElements));
    assert_eq!(settle(&mut model, &firewall()), all(Edit::RemoveElements));
}

#[test]
fn published_ports_with_the_same_number_of_backend_slots_share_one_dnat_rule() {
    let mut model = model();
    settle(&mut model, &firewall());
    let rules = |more: &HostFirewall| more.table().unwrap().chains["publish"].rules.len();
    let one_slot_each = rules(&firewall());
    let mut more = firewall();
    let both = || Backs {
        v4: [back("10.1.0.2:1").v4, back("10.1.0.3:1").v4].concat(),
        v6: vec![],
        hash_seed: None,
    };
    more.published.insert(front(Bind::Any, 443), both());
    assert_eq!(rules(&more), one_slot_each + 1);
    settle(&mut model, &more);
    more.published.insert(front(Bind::Any, 444), both());
    assert_eq!(rules(&more), one_slot_each + 1);
    assert!(settle(&mut model, &more).iter().all(|edit| matches!(edit, Edit::AddElements(..))));
    // The set of two-slot ports is removed with its last port.
    let edits = settle(&mut model, &firewall());
    assert!(edits.contains(&Edit::RemoveSet("ports-v4-2".into())), "{edits:?}");
}

#[test]
fn changing_the_backend_of_a_published_port_edits_only_that_ports_map_elements() {
    let mut model = model();
    settle(&mut model, &firewall());
    let mut moved = firewall();
    moved.published.insert(front(Bind::Any, 80), back("10.1.0.9:8080"));
    let edits = settle(&mut model, &moved);
    assert!(matches!(edits.as_slice(), [Edit::RemoveElements(..), Edit::AddElements(..)]));
}

#[test]
fn adding_a_bridge_edits_only_the_bridge_sets_and_the_postrouting_chain() {
    let mut model = model();
    settle(&mut model, &firewall());
    let mut more = firewall();
    let third = Bridge { subnets: [].into(), egress: Egress::Masqueraded };
    more.bridges.insert(name("br3"), third.clone());
    let sets = |edits: &[Edit]| -> Vec<_> {
        let name = |edit: &Edit| match edit {
            Edit::AddElements(name, _) | Edit::SetRules(name, _) => name.clone(),
            other => panic!("{other:?}"),
        };
        edits.iter().map(name).collect()
    };
    assert_eq!(sets(&settle(&mut model, &more)), ["bridges", "within"]);
    let subnets = [subnet("10.3.0.0/24")].into();
    more.bridges.insert(name("br3"), Bridge { subnets, ..third });
    assert_eq!(sets(&settle(&mut model, &more)), ["postrouting"]);
}

#[test]
fn the_administrators_nftables_chain_is_evaluated_first_and_never_modified() {
    let mut model = model();
    settle(&mut model, &firewall());
    let jump = Expr::Verdict(Verdict::Jump(USER.into()));
    assert_eq!(firewall().table().unwrap().chains["forward"].rules[0], [jump]);
    let theirs = vec![vec![Expr::Verdict(Verdict::Drop)]];
    let ours = |model: &mut Model| -> Table {
        let seen = model.firewalls.get_mut(&Netns::Host).unwrap();
        seen.ours.get_mut(&Layer::Packets).unwrap().clone()
    };
    let seen = model.firewalls.get_mut(&Netns::Host).unwrap();
    let table = seen.ours.get_mut(&Layer::Packets).unwrap();
    table.chains.get_mut(USER).unwrap().rules.clone_from(&theirs);
    let change = |model: &mut Model, to: &HostFirewall| {
        let wanted = [(Netns::Host, to.clone().into())].into();
        for action in plan_filters(&wanted, &model.firewalls, &model.seen) {
            model.apply(&action).unwrap();
        }
        assert_eq!(plan_filters(&wanted, &model.firewalls, &model.seen), []);
    };
    // Adding and removing our chains leaves the user chain intact.
    let mut balance = Balance::default();
    balance.put("10.1.0.9".parse().unwrap(), Some(Spread::default()));
    let balances = [(NetworkId([1; 16]), balance)].into();
    let sandbox = SandboxFirewall { balances, ..SandboxFirewall::default() };
    change(&mut model, &HostFirewall { sandbox, ..firewall() });
    assert_eq!(ours(&mut model).chains[USER].rules, theirs);
    assert!(ours(&mut model).chains.contains_key("balance-out"));
    change(&mut model, &firewall());
    assert!(!ours(&mut model).chains.contains_key("balance-out"));
    // The user chain remains even when the firewall is empty.
    change(&mut model, &HostFirewall::default());
    let left = ours(&mut model);
    assert_eq!((left.chains.len(), left.sets.len()), (1, 0));
    assert_eq!(left.chains[USER].rules, theirs);
}

#[test]
fn a_published_port_without_backends_does_not_fall_through_to_other_dnat_rules() {
    let mut closed = firewall();
    closed
        .published
        .insert(front(Bind::Address("192.0.2.1".parse().unwrap()), 90), Backs::default());
    let table = closed.table().unwrap();
    assert_eq!(table.sets["address-ports-v4-0"].elements.len(), 1);
    assert!(!table.sets.contains_key("address-ports-v6-0"));
    let accept = Some(&Expr::Verdict(Verdict::Accept));
    let rules = &table.chains["publish"].rules;
    assert_eq!(rules.iter().filter(|rule| rule.last() == accept).count(), 1);
}

fn subnet(text: &str) -> IpNet {
    text.parse().unwrap()
}

#[test]
fn a_damaged_table_is_repaired() {
    let breaks: [fn(&mut Table); 7] = [
        |table| table.chains.clear(),
        |table| drop(table.chains.remove("forward")),
        |table| table.chains.get_mut("forward").unwrap().rules.clear(),
        |table| table.chains.get_mut("forward").unwrap().base.as_mut().unwrap().drops = true,
        |table| drop(table.sets.remove("bridges")),
        |table| table.sets.get_mut("ports-v4-slots").unwrap().elements.clear(),
        |table| drop(table.chains.insert("theirs".into(), Chain::default())),
    ];
    for harm in breaks {
        let mut model = model();
        settle(&mut model, &firewall());
        let ours = &mut model.firewalls.get_mut(&Netns::Host).unwrap().ours;
        harm(ours.get_mut(&Layer::Packets).unwrap());
        assert_ne!(settle(&mut model, &firewall()), []);
    }
}

#[test]
fn a_change_planned_for_an_older_ruleset_is_refused() {
    let mut model = model();
    let wanted = [(Netns::Host, firewall().into())].into();
    let planned = plan_filters(&wanted, &model.firewalls, &model.seen);
    model.firewalls.get_mut(&Netns::Host).unwrap().generation += 1;
    assert!(model.apply(&planned[0]).is_err());
}

#[test]
fn the_first_definition_of_a_port_or_bridge_wins_when_firewalls_are_merged() {
    let mut all = firewall();
    let mut other = HostFirewall::default();
    other.published.insert(front(Bind::Any, 80), back("10.7.0.2:1"));
    other.published.insert(front(Bind::Any, 82), back("10.7.0.2:2"));
    other.bridges.insert(name("br1"), Bridge::default());
    all.absorb(other);
    assert_eq!(all.published[&front(Bind::Any, 80)], back("10.1.0.2:8080"));
    assert_eq!(all.published[&front(Bind::Any, 82)], back("10.7.0.2:2"));
    assert_eq!(all.bridges, firewall().bridges);
}

#[test]
fn a_host_on_a_network_load_balances_its_own_connections_but_not_forwarded_ones() {
    let mut balance = Balance::default();
    balance.put("10.1.0.9".parse().unwrap(), Some(Spread::default()));
    let balances = [(NetworkId([1; 16]), balance)].into();
    let sandbox = SandboxFirewall { balances, ..SandboxFirewall::default() };
    let mut desired = Desired::default();
    desired.add_sandbox_firewall("/run/netns/1", sandbox.clone());
    desired.add_sandbox_firewall(HOST, sandbox);
    desired.add_host_firewall(firewall());
    let has_chains = |path| {
        let tables = desired.firewalls[&Netns::of_sandbox(path)].tables(&BTreeMap::new());
        ["balance-out", "balance-in", "publish"]
            .map(|name| tables[&Layer::Packets].chains.contains_key(name))
    };
    assert_eq!(has_chains("/run/netns/1"), [true, true, false]);
    assert_eq!(has_chains(HOST), [true, false, true]);
}

#[test]
fn ipv4_ports_are_absent_from_ipv6_maps() {
    let table = firewall().table().unwrap();
    let count = |set: &str| table.sets[&alloc::format!("{set}-slots")].elements.len();
    let sets = ["address-ports-v4", "link-ports-v4", "ports-v4"];
    assert_eq!(sets.map(count), [1, 1, 1]);
    let sets = ["address-ports-v6", "link-ports-v6", "ports-v6"];
    assert_eq!(sets.map(count), [0, 0, 0]);
}

#[test]
fn set_keys_and_values_have_the_byte_lengths_of_their_nftables_types() {
    for set in firewall().table().unwrap().sets.values() {
        for (key, value) in &set.elements {
            let bytes = (Field::width(&set.key), Field::width(&set.value));
            assert_eq!((key.len(), value.len()), bytes);
        }
    }
}

#[test]
fn dns_queries_to_netnode_gateways_are_redirected_to_the_resolver() {
    let at: SocketAddr = "127.0.0.11:53".parse().unwrap();
    let mut record = NetworkRecord {
        name: "web".parse().unwrap(),
        driver: Driver::Overlay,
        subnets: ["10.1.0.0/24", "fd01::/64"].map(|net| Subnet::of(net.parse().unwrap())).into(),
        options: NetworkOptions::default(),
        created_us: 1,
    };
    record.subnets[0].gateway = Some("10.1.0.1".parse().unwrap());
    record.subnets[1].gateway = Some("fd01::1".parse().unwrap());
    // The IPv6 gateway is not redirected, because an IPv6 query can't be translated to the resolver's IPv4 address.
    let names = routers(&record, at);
    assert_eq!(names, [("10.1.0.1".parse().unwrap(), at)].into());
    record.driver = Driver::Macvlan;
    assert_eq!(routers(&record, at), [].into());
    let sandbox = SandboxFirewall { names, ..SandboxFirewall::default() };
    let firewall = HostFirewall { sandbox: sandbox.clone(), ..HostFirewall::default() };
    let mut model = model();
    settle(&mut model, &firewall);
    let table = firewall.table().unwrap();
    let to: Elements = [17, 6]
        .map(|protocol| {
            let key = vec![10, 1, 0, 1, protocol, 0, 0, 0, 0, 53, 0, 0];
            (key, vec![127, 0, 0, 11, 0, 53, 0, 0])
        })
        .into();
    assert_eq!((&table.sets["names-v4"].elements, table.sets["names-v6"].elements.len()), (&to, 0));
    let firewall = Firewall::Sandbox(sandbox);
    assert_eq!(firewall.tables(&BTreeMap::new()), [(Layer::Packets, table)].into());
    assert!(firewall.is_optional() && !firewall.is_empty());
    assert_eq!(settle(&mut model, &HostFirewall::default()), [Edit::RemoveTable]);
}

/// The filter table of Docker 20.10, with `user` as the rules of `DOCKER-USER`.
fn engine(user: &[(u64, bool, Rule)]) -> Other {
    let drops = Base { kind: Kind::Filter, hook: Hook::Forward, priority: 0, drops: true };
    let to_docker0 = vec![
        Expr::Meta(Meta::OutLink, Register(0)),
        Expr::Compare { from: Register(0), equal: true, value: b"docker0\0".into() },
        Expr::Verdict(Verdict::Drop),
    ];
    let jump = vec![Expr::Verdict(Verdict::Jump(ENGINE_USER.into()))];
    let chain = |base, rules| Chain { base, rules };
    let chains = [
        ("FORWARD".into(), chain(Some(drops), vec![jump])),
        (ENGINE_USER.into(), chain(None, user.iter().map(|(.., rule)| rule.clone()).collect())),
        ("DOCKER-ISOLATION-STAGE-2".into(), chain(None, vec![to_docker0])),
    ];
    let table = Table { chains: chains.into(), ..Table::default() };
    Other { scope: Scope::Ip, table, user: UserChain::of(user) }
}

#[test]
fn accept_rule_in_dockers_chain_is_added_last_and_removed_when_unused() {
    let returns = || vec![Expr::Aside("counter".into()), Expr::Verdict(Verdict::Return)];
    let drops = || vec![Expr::Verdict(Verdict::Drop)];
    let plan = |wanted: &HostFirewall, user: &[(u64, bool, Rule)]| {
        let (wanted, others) = (&Firewall::from(wanted.clone()), vec![engine(user)]);
        // Install our own table first, so that the planned edits concern only `DOCKER-USER`.
        let mut there = SeenFirewall { others, ..SeenFirewall::default() };
        let first = edits(wanted, &there, &[].into());
        if !first.is_empty() && !wanted.is_empty() {
            there = there.edited(0, &first).unwrap();
        }
        edits(wanted, &there, &[].into()).into_values().flatten().collect::<Vec<_>>()
    };
    let ours = || (7, true, vec![Expr::Other("match".into()), Expr::Verdict(Verdict::Accept)]);
    let (add, remove) = (|end| Edit::AddPass(Scope::Ip, end), Edit::RemovePass(Scope::Ip, 7));
    let firewall = firewall();
    // Our rule goes after the administrator's rules and before Docker's final `return`.
    assert_eq!(plan(&firewall, &[]), [add(None)]);
    assert_eq!(plan(&firewall, &[(1, false, drops()), (2, false, returns())]), [add(Some(2))]);
    assert_eq!(plan(&firewall, &[(1, false, drops()), ours(), (2, false, returns())]), []);
    let moved = [ours(), (1, false, drops())];
    assert_eq!(plan(&firewall, &moved), [remove.clone(), add(None)]);
    assert_eq!(plan(&HostFirewall::default(), &[ours()]), [remove]);
    assert_eq!(plan(&HostFirewall::default(), &[(1, false, returns())]), []);
}

#[test]
fn only_netnode_traffic_gets_the_mark_that_lets_it_through_dockers_firewall() {
    let there = SeenFirewall { others: vec![engine(&[])], ..SeenFirewall::default() };
    let after = there.edited(0, &edits(&firewall().into(), &there, &[].into())).unwrap();
    let table = &after.ours[&Layer::Packets];
    let names = |set: &str| -> Vec<String> {
        let name = |key: &Vec<u8>| String::from_utf8(key.clone()).unwrap();
        table.sets[set].elements.keys().map(name).collect()
    };
    assert_eq!(names("engine-links")[0].trim_end_matches('\0'), "docker0");
    // Only `br1` is allowed through Docker's firewall, because the second bridge belongs to an internal network.
    assert_eq!((names("engine-ours").len(), names("engine-ours")[0].starts_with("br1")), (1, true));
    let without = edits(&firewall().into(), &SeenFirewall::default(), &[].into());
    let has_mark = |edit: &Edit| matches!(edit, Edit::AddChain(name, _) if name == "engine-mark");
    assert!(!without.values().flatten().any(has_mark));
}
