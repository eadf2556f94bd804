//! Many endpoints on one host, endpoints that come and go, and hosts and sandboxes that are cut off or gone.

use std::{
    path::{Path, PathBuf},
    thread,
};

use netdb_tests::{blocking::use_fast_detection, effort::few_or_many};
use netnode_api::endpoints::AttachEndpoint;

use crate::{
    daemon::{Daemon, addresses, cluster, until},
    lab::{Lab, by_hand, links},
    ping::answers,
    restarts::unanswered,
    silence::is_silent,
};

/// The number of endpoints on one host, in a normal run and in a long run.
const MANY: (usize, usize) = (100, 500);
/// The number of times that an endpoint is attached and detached, in a normal run and in a long run.
const CYCLES: (usize, usize) = (50, 1_000);

#[test]
fn many_endpoints_on_one_host_are_reachable_and_have_distinct_addresses() {
    let Some(lab) =
        Lab::new("many_endpoints_on_one_host_are_reachable_and_have_distinct_addresses", 2)
    else {
        return;
    };
    let mut daemons = cluster(&lab, 2);
    let elsewhere = lab.namespace("elsewhere");
    daemons[1].attach("web", "elsewhere", &elsewhere);
    let count = few_or_many(MANY.0, MANY.1);
    let plugged: Vec<_> = (0..count)
        .map(|nth| {
            let sandbox = lab.namespace(&format!("box{nth}"));
            // Use a long timeout: with hundreds of endpoints, an attach takes half a second, or several seconds if
            // other programs keep the kernel busy.
            let endpoint = daemons[0].attach_slowly("web", &format!("e{nth}"), &sandbox);
            (sandbox, endpoint)
        })
        .collect();
    for (sandbox, endpoint) in &plugged {
        for address in addresses(endpoint) {
            assert!(answers(&elsewhere, address, 56), "{} at {address}", sandbox.display());
        }
    }
    // All addresses are different.
    let mut all: Vec<_> = plugged.iter().flat_map(|(_, endpoint)| addresses(endpoint)).collect();
    all.sort_unstable();
    all.dedup();
    assert_eq!(all.len(), 2 * count);
    // Every endpoint's name must resolve even while netnode is restarting.
    let names: Vec<String> = (0..count.min(MANY.0)).map(|nth| format!("e{nth}")).collect();
    assert_eq!(unanswered(&mut daemons[1], &elsewhere, &names), 0);
}

/// Lists the kernel state of a namespace that a detach could leak, for comparison with a baseline.
fn traces(at: &Path) -> Vec<String> {
    let commands = [
        "ip -o link show",
        "ip -o address show",
        "ip route show table all",
        "ip -6 route show table all",
        "ip neigh show nud permanent",
        "bridge fdb show",
    ];
    // The kernel adds link-local addresses shortly after the link appears.
    let by_itself = |line: &&str| line.contains(" fe80::");
    let lines = commands.map(|command| by_hand(at, command));
    let lines = lines.iter().flat_map(|text| text.lines().map(str::trim));
    lines.filter(|line| !by_itself(line)).map(str::to_owned).collect()
}

#[test]
fn repeated_attach_and_detach_leaks_no_kernel_state() {
    let Some(lab) = Lab::new("repeated_attach_and_detach_leaks_no_kernel_state", 2) else { return };
    let daemons = cluster(&lab, 2);
    let (first, other, box0) =
        (lab.namespace("first"), lab.namespace("other"), lab.namespace("box"));
    // Keep one endpoint on each host, so that the network stays set up there throughout the test.
    daemons[0].attach("web", "first", &first);
    daemons[1].attach("web", "other", &other);
    let namespaces = |nth: usize| daemons[nth].namespaces();
    let places = || -> Vec<PathBuf> {
        let hosts = lab.hosts.iter().map(|host| host.namespace.clone());
        hosts.chain(namespaces(0)).chain(namespaces(1)).chain([box0.clone()]).collect()
    };
    let look = || places().iter().map(|place| traces(place)).collect::<Vec<_>>();
    let cycle = |nth: usize| {
        let endpoint = daemons[nth % 2].attach("web", &format!("e{nth}"), &box0);
        daemons[nth % 2]
            .ask(daemons[nth % 2].client.detach_endpoint("web", &endpoint.name))
            .unwrap();
    };
    // Run one cycle on each host before taking the baseline, because the first endpoint leaves state that is created
    // only once.
    (0..2).for_each(cycle);
    let before = look();
    (2..few_or_many(CYCLES.0, CYCLES.1)).for_each(cycle);
    let left = || -> Vec<String> {
        let pairs = look().into_iter().zip(&before);
        pairs.flat_map(|(now, before)| now.into_iter().filter(|n| !before.contains(n))).collect()
    };
    until("all is as it was", || left().is_empty());
}

#[test]
fn partitioned_host_can_still_attach_endpoints() {
    use_fast_detection();
    let Some(lab) = Lab::new("partitioned_host_can_still_attach_endpoints", 3) else { return };
    let daemons = cluster(&lab, 3);
    let boxes: Vec<PathBuf> = (0..3).map(|nth| lab.namespace(&format!("box{nth}"))).collect();
    let plugged: Vec<_> =
        (0..3).map(|nth| daemons[nth].attach("web", &format!("e{nth}"), &boxes[nth])).collect();
    let host = &lab.hosts[2].namespace;
    by_hand(host, "ip link set dev eth0 down");
    until("it is cut off", || {
        let members = daemons[2].ask(daemons[2].client.members()).unwrap();
        members.iter().filter(|m| m.state == netnode_api::node::MemberState::Failed).count() == 2
    });
    // The address comes from the host's own share, without asking another node.
    let late = lab.namespace("late");
    let endpoint = daemons[2].attach("web", "late", &late);
    assert!(answers(&boxes[2], addresses(&endpoint)[0], 56));
    assert!(is_silent(&boxes[0], addresses(&endpoint)[0]));
    by_hand(host, "ip link set dev eth0 up");
    until("it is reached from the others", || answers(&boxes[0], addresses(&endpoint)[0], 56));
    for other in &plugged {
        // Each pair of hosts restores its path separately.
        until("it reaches all others", || answers(&late, addresses(other)[0], 56));
    }
}

#[test]
fn deleted_sandbox_leaves_no_links_or_fdb_entries() {
    let Some(lab) = Lab::new("deleted_sandbox_leaves_no_links_or_fdb_entries", 2) else { return };
    let daemons = cluster(&lab, 2);
    let (gone, other) = (lab.namespace("gone"), lab.namespace("other"));
    let endpoint = daemons[0].attach("web", "gone", &gone);
    daemons[1].attach("web", "other", &other);
    lab.remove_namespace(&gone);
    until("nothing leads there", || daemons[1].tunnels().is_empty());
    assert!(is_silent(&other, addresses(&endpoint)[0]));
    until("its host has no end of it", || {
        !links(&lab.hosts[0].namespace).iter().any(|name| name.starts_with('p'))
    });
}

#[test]
fn host_replicates_only_networks_on_which_it_has_endpoints() {
    let test = "host_replicates_only_networks_on_which_it_has_endpoints";
    let Some(lab) = Lab::new(test, 2) else { return };
    let mut daemons = cluster(&lab, lab.hosts.len());
    let first = lab.namespace("first");
    let endpoint = daemons[0].attach("web", "first", &first);
    let takes_part = |daemon: &Daemon| {
        let scopes = daemon.ask(daemon.client.scopes()).unwrap();
        scopes.attached.iter().any(|scope| scope.name == endpoint.network)
    };
    assert!(takes_part(&daemons[0]) && !takes_part(&daemons[1]));
    let (network, name) = ("web".to_owned(), "second".to_owned());
    let netns = lab.namespace("second").to_str().unwrap().to_owned();
    let addresses = vec!["203.0.113.1".to_owned()];
    let refused = AttachEndpoint { network, name, netns, addresses, ..AttachEndpoint::default() };
    assert!(daemons[1].ask(daemons[1].client.attach_endpoint(&refused)).is_err());
    assert!(!takes_part(&daemons[1]));
    // Detach the last endpoint, and restart the node before it has left the network's gossip scope. It must still leave
    // the scope.
    daemons[0].ask(daemons[0].client.detach_endpoint("web", "first")).unwrap();
    assert!(takes_part(&daemons[0]));
    daemons[0].kill();
    daemons[0].start();
    until("it has left", || !takes_part(&daemons[0]));
}

#[test]
fn a_remote_endpoint_becomes_reachable_even_while_local_attaches_keep_failing() {
    let test = "a_remote_endpoint_becomes_reachable_even_while_local_attaches_keep_failing";
    let Some(lab) = Lab::new(test, 2) else { return };
    let daemons = cluster(&lab, 2);
    let near = lab.namespace("near");
    daemons[0].attach("web", "near", &near);
    let (network, name, netns) = ("web".into(), "twin".into(), near.to_str().unwrap().into());
    let interface = Some("eth0".into());
    let twin = AttachEndpoint { network, name, netns, interface, ..AttachEndpoint::default() };
    for nth in 0..8 {
        let far = lab.namespace(&format!("far{nth}"));
        let endpoint = thread::scope(|scope| {
            let attach = scope.spawn(|| daemons[1].attach("web", &format!("far{nth}"), &far));
            while !attach.is_finished() {
                daemons[0].ask(daemons[0].client.attach_endpoint(&twin)).unwrap_err();
            }
            attach.join().unwrap()
        });
        until("it is reached", || answers(&near, addresses(&endpoint)[0], 56));
    }
}
