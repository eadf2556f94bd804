//! Tests of the rules for lists of groups.

use alloc::{format, string::String, vec};

use super::*;
use crate::access::Group;

const SERVER: [u8; 4] = [10, 0, 0, 2];
const CLIENT: [u8; 4] = [10, 0, 0, 3];

fn groups(count: usize) -> Vec<Group> {
    (0..count).map(|nth| Group::Name(format!("service{nth}"))).collect()
}

/// Builds the policies of an overlay with one server that allows the groups in `allowed`, and one client that belongs
/// to the group `of`.
fn access(allowed: &[Group], of: &str) -> OverlayAccess {
    let rule = Rule { peer: Clients::Groups(GroupList::new(allowed)), ports: None };
    let port = OverlayPort {
        name: LinkName::new("p1").unwrap(),
        mac: Mac([2, 0, 0, 0, 0, 1]),
        addresses: vec![SERVER.into()],
        mode: PortMode::Restricted([rule].into()),
    };
    OverlayAccess {
        binds_addresses: true,
        tracking: Some(BridgeTracking::Netfilter),
        ports: [(EndpointId([1; 16]), port)].into(),
        members: [(CLIENT.into(), Identity([Group::Name(String::from(of))].into()))].into(),
        ..OverlayAccess::default()
    }
}

fn client_element(allowed: &[Group]) -> Vec<u8> {
    [&CLIENT[..], &GroupList::new(allowed).key].concat()
}

#[test]
fn an_ingress_rule_that_lists_many_services_matches_only_clients_of_those_services() {
    let allowed = groups(50);
    for (group, is_member) in [("service0", true), ("service49", true), ("service50", false)] {
        let members = &access(&allowed, group).tables()[&Layer::Packets].sets["members-v4"];
        assert_eq!(members.elements.contains_key(&client_element(&allowed)), is_member, "{group}");
    }
}

#[test]
fn ingress_rules_changed_after_a_restart_match_clients_whose_rows_have_not_arrived_yet() {
    let (before, allowed) = (access(&groups(1), "service1"), groups(3));
    let kernel = SeenFirewall { ours: before.tables(), ..SeenFirewall::default() };
    let restarted =
        OverlayAccess { members: CowMap::new(), is_partial: true, ..access(&allowed, "") };
    let added =
        Edit::AddElements("members-v4".into(), [(client_element(&allowed), Vec::new())].into());
    assert!(restarted.edits(&kernel)[&Layer::Packets].contains(&added));
}
