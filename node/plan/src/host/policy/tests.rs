//! Tests that policy routing converges: after the planned changes are applied, the next plan is empty.

use super::*;
use crate::{
    host::{
        links::{Mark, Netns},
        reconcile::{Action, Model},
    },
    records::NetworkId,
};

fn name(text: &str) -> LinkName {
    LinkName::new(text).unwrap()
}

fn policy() -> Policy {
    Policy { link: name("mesh0"), families: Family::BOTH.into(), nodes: BTreeMap::new() }
}

/// A kernel model that has the mesh link.
fn model() -> Model {
    let mark = Some(Mark::network(NetworkId([1; 16])));
    let link = SeenLink { mark, up: true, ..SeenLink::default() };
    let mut model = Model::default();
    model.seen.insert(Netns::Host, [(name("mesh0"), link)].into());
    model
}

/// Applies the planned changes, and asserts that the next plan is empty.
fn settle(model: &mut Model, wanted: Option<&Policy>) -> Vec<PolicyChange> {
    let changes = plan(wanted, &Routing::default(), &model.policy, &model.seen[&Netns::Host]);
    for change in &changes {
        model.apply(&Action::Policy(change.clone())).unwrap();
    }
    assert_eq!(plan(wanted, &Routing::default(), &model.policy, &model.seen[&Netns::Host]), []);
    changes
}

#[test]
fn policy_routing_rules_are_installed_once_and_removed_when_unused() {
    let mut model = model();
    assert_eq!(settle(&mut model, Some(&policy())).len(), 6);
    assert_eq!(settle(&mut model, Some(&policy())), []);
    let v4 = Policy { families: [Family::V4].into(), ..policy() };
    assert_eq!(settle(&mut model, Some(&v4)).len(), 2);
    assert_eq!(settle(&mut model, None).len(), 4);
    assert_eq!(model.policy, Seen::default());
}

#[test]
fn goto_rule_skips_many_per_node_ip_rules_unless_it_would_skip_another_programs_rule() {
    let rules = |count: u8, routing: &Routing| {
        let nodes = (1..=count).map(|it| ((it.into(), Family::V4), IpAddr::from([10, 9, 0, it])));
        let rules = Policy { nodes: nodes.collect(), ..policy() }.rules(routing).into_iter();
        rules
            .map(|it| (it.priority - PRIORITY, it.mark, it.table, it.others_go_to))
            .collect::<Vec<_>>()
    };
    let [first, second] = [1, 2].map(|it| (0, mark::reply(it), mark::reply(it), None));
    assert_eq!(rules(2, &Routing::default())[..3], [first, second, (1, mark::BACK, TABLE, None)]);
    assert_eq!(
        rules(17, &Routing::default())[..2],
        [(0, mark::BACK, 0, Some(PRIORITY + 1)), first]
    );
    let nodes = [((2, Family::V4), IpAddr::from([10, 9, 0, 2]))].into();
    let mut model = model();
    settle(&mut model, Some(&Policy { nodes, ..policy() }));
    let route = model.policy.routes.iter().find(|it| it.table == mark::reply(2)).unwrap();
    assert_eq!(route.route.via, Some([10, 9, 0, 2].into()));
    let ban = ForeignRule { refuses: true, ..ForeignRule::new(Family::V4, PRIORITY, 0) };
    let setup = HostSetup { rules: [ban].into(), ..HostSetup::default() };
    assert_eq!(rules(17, &Fit::new(&setup, &BTreeSet::new()).routing)[0], first);
}

#[test]
fn routes_are_added_before_the_ip_rules_that_select_them_and_removed_after_those_rules() {
    let mut model = model();
    let changes = settle(&mut model, Some(&policy()));
    let rules = changes.iter().skip_while(|change| matches!(change, PolicyChange::PutRoute(_)));
    assert_eq!(rules.count(), 4);
    let changes = settle(&mut model, None);
    let routes = changes.iter().skip_while(|change| matches!(change, PolicyChange::RemoveRule(_)));
    assert_eq!(routes.count(), 2);
}

#[test]
fn missing_routing_rules_are_restored_and_extra_rules_are_removed() {
    let mut whole = model();
    settle(&mut whole, Some(&policy()));
    for nth in 0..whole.policy.rules.len() {
        let mut model = whole.clone();
        let lost = model.policy.rules.remove(nth);
        assert_eq!(settle(&mut model, Some(&policy())), [PolicyChange::AddRule(lost.clone())]);
        model.policy.rules.push(lost.clone());
        assert_eq!(settle(&mut model, Some(&policy())), [PolicyChange::RemoveRule(lost.clone())]);
        let old = Rule { priority: 7, ..lost };
        model.policy.rules.push(old.clone());
        assert_eq!(settle(&mut model, Some(&policy())), [PolicyChange::RemoveRule(old)]);
    }
    let mut model = whole.clone();
    let lost = model.policy.routes.pop_first().unwrap();
    assert_eq!(settle(&mut model, Some(&policy())), [PolicyChange::PutRoute(lost.clone())]);
    model.policy.routes.insert(TableRoute { table: 7, ..lost });
    assert_eq!(settle(&mut model, Some(&policy())).len(), 1);
    assert_eq!(model.policy.routes, whole.policy.routes);
}

#[test]
fn policy_routes_are_added_only_once_the_mesh_link_is_up_and_are_removed_with_that_link() {
    let mut model = model();
    let link = |model: &mut Model, change: fn(&mut SeenLink)| {
        change(model.seen.get_mut(&Netns::Host).unwrap().get_mut(&name("mesh0")).unwrap());
    };
    for harm in [|link: &mut SeenLink| link.up = false, |link: &mut SeenLink| link.mark = None] {
        link(&mut model, harm);
        assert_eq!(settle(&mut model, Some(&policy())), []);
        link(&mut model, |link| {
            link.up = true;
            link.mark = Some(Mark::UNFINISHED);
        });
    }
    settle(&mut model, Some(&policy()));
    let gone = Action::RemoveLink { at: Netns::Host, name: name("mesh0") };
    model.apply(&gone).unwrap();
    assert_eq!(settle(&mut model, Some(&policy())).len(), 4, "rules alone are left");
}

#[test]
fn mesh_link_has_neighbour_entries_for_the_policy_route_gateways() {
    let neighbours = policy().neighbours();
    for entry in policy().routes() {
        assert!(neighbours[&entry.route.via.unwrap()].is_an_interfaces());
    }
}

#[test]
fn netnode_copy_of_another_programs_ip_rule_is_moved_after_the_original() {
    let copy = Rule { mark: mark::UPLINK, mask: u32::MAX, ..Rule::new(Family::V4, 100, 7) };
    let routing = Routing { rules: [copy.clone()].into(), ..Routing::default() };
    let seen =
        Seen { rules: routing.rules.clone(), ahead: [copy.clone()].into(), ..Seen::default() };
    let changes = plan(None, &routing, &seen, &BTreeMap::new());
    assert_eq!(changes, [PolicyChange::AddRule(copy.clone()), PolicyChange::RemoveRule(copy)]);
}
