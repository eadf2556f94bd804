//! Bulk removal deletes links as a group, without affecting other links.

use std::path::Path;

use netnode_kernel::Kernel;
use netnode_plan::{
    host::{
        links::{Mark, Netns},
        reconcile::Action,
    },
    records::NetworkId,
};

use crate::lab::{Lab, by_hand, link, links};

/// Adds a veth pair whose first end is marked as belonging to netnode.
fn add_marked(host: &Path, name: &str, group: u32) {
    let mark = Mark::network(NetworkId([1; 16]));
    by_hand(
        host,
        &format!("ip link add name {name} group {group} type veth peer name {name}-peer"),
    );
    by_hand(host, &format!("ip link set dev {name} alias {mark}"));
}

fn removals(names: &[&str]) -> Vec<Action> {
    names.iter().map(|name| Action::RemoveLink { at: Netns::Host, name: link(name) }).collect()
}

#[test]
fn bulk_link_removal_deletes_only_the_requested_links() {
    let Some(mut lab) = Lab::new("bulk_link_removal_deletes_only_the_requested_links", 1) else {
        return;
    };
    let host = lab.hosts[0].namespace.clone();
    add_marked(&host, "stays", 0x6e6e);
    // Simulate a link that an earlier netnode had moved into its deletion group, but was killed before deleting.
    add_marked(&host, "left", 1 << 30);
    by_hand(&host, "ip link add name foreign group 1073741825 type bridge");
    let before = links(&host);
    for name in ["a", "b", "c"] {
        add_marked(&host, name, 0x6e6e);
    }
    add_marked(&host, "left-too", 1 << 30);
    by_hand(&host, "ip link add name unfinished group 28270 type bridge");
    let names = ["a", "a-peer", "b", "c", "gone", "left-too", "unfinished"];
    let failures = lab.hosts[0].kernel.act(&removals(&names));
    assert!(failures.is_empty(), "{failures:?}");
    assert_eq!(links(&host), before);
}

#[test]
fn failing_to_remove_one_link_does_not_prevent_removing_the_others() {
    let Some(mut lab) =
        Lab::new("failing_to_remove_one_link_does_not_prevent_removing_the_others", 1)
    else {
        return;
    };
    let host = lab.hosts[0].namespace.clone();
    let before = links(&host);
    for name in ["a", "b"] {
        add_marked(&host, name, 0x6e6e);
    }
    // The kernel refuses to delete a group that has the loopback in it.
    by_hand(&host, &format!("ip link set dev lo alias {}", Mark::network(NetworkId([1; 16]))));
    let actions = removals(&["a", "lo", "b"]);
    let failures = lab.hosts[0].kernel.act(&actions);
    let failed: Vec<&Action> = failures.iter().map(|failure| &failure.action).collect();
    assert_eq!(failed, [&actions[1]]);
    assert_eq!(links(&host), before);
}
