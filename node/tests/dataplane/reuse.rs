//! Tests that addresses are reused after short-lived containers exit or their host expires, but never while a moved
//! endpoint still has them.

use std::collections::BTreeSet;

use netdb_tests::blocking::use_fast_detection;
use netnode_api::{
    compose::PROJECT_LABEL,
    endpoints::{AttachEndpoint, EndpointState},
    ipam::Reclaim,
    networks::CreateNetwork,
};

use crate::{
    daemon::{Daemon, addresses, cluster, create_small, until},
    lab::{Lab, by_hand},
    ping::answers,
};

fn wanted(lab: &Lab, name: &str, sandbox: &str) -> AttachEndpoint {
    let netns = lab.namespace(sandbox).to_str().unwrap().to_owned();
    AttachEndpoint { network: "web".into(), name: name.into(), netns, ..Default::default() }
}

fn names(daemon: &Daemon) -> Vec<String> {
    daemon.ask(daemon.client.endpoints()).unwrap().into_iter().map(|one| one.name).collect()
}

#[test]
fn short_lived_containers_reuse_the_addresses_of_a_small_subnet() {
    let Some(lab) = Lab::new("short_lived_containers_reuse_the_addresses_of_a_small_subnet", 2)
    else {
        return;
    };
    let daemons = cluster(&lab, 2);
    let (daemon, sandbox) = (&daemons[0], lab.namespace("job"));
    create_small(&daemons);
    let job = |nth| {
        let name = format!("job-{nth}");
        let endpoint = daemon.attach("small", &name, &sandbox);
        daemon.ask(daemon.client.detach_endpoint("small", &name)).unwrap();
        addresses(&endpoint)[0].to_string()
    };
    let given: Vec<String> = (0..7).map(job).collect();
    assert_eq!(given[..5].iter().collect::<BTreeSet<_>>().len(), 5, "{given:?}");
    assert_eq!(given[5..], given[..2]);
}

#[test]
fn a_docker_address_is_reused_only_after_a_single_release_and_never_after_a_restart() {
    let test = "a_docker_address_is_reused_only_after_a_single_release_and_never_after_a_restart";
    let Some(lab) = Lab::new(test, 1) else { return };
    let mut daemon = cluster(&lab, 1).remove(0);
    let labels = [(PROJECT_LABEL.into(), "shop".into())].into();
    let network = CreateNetwork { name: "shop".into(), labels, ..CreateNetwork::default() };
    daemon.ask(daemon.client.create_network(&network)).unwrap();
    let start = |daemon: &Daemon, name: &str| {
        let (network, name, netns) = ("shop".into(), name.into(), "host".into());
        let wanted = AttachEndpoint { network, name, netns, hand_over: true, ..Default::default() };
        addresses(&daemon.ask(daemon.client.attach_endpoint(&wanted)).unwrap())[0]
    };
    let stop = |daemon: &Daemon, name: &str| {
        daemon.ask(daemon.client.detach_endpoint("shop", name)).unwrap();
    };
    // The sandbox of a restarting container can end before Docker deletes the endpoint.
    let sandbox = lab.namespace("restarting");
    let first = addresses(&daemon.attach("shop", "restarting", &sandbox))[0];
    lab.remove_namespace(&sandbox);
    until("the endpoint is removed", || names(&daemon).is_empty());
    let mut used = vec![start(&daemon, "a"), start(&daemon, "b")];
    assert_eq!(used[0], first);
    stop(&daemon, "b");
    assert_eq!(start(&daemon, "c"), used[1]);
    stop(&daemon, "a");
    stop(&daemon, "c");
    used.push(start(&daemon, "d"));
    stop(&daemon, "d");
    daemon.kill();
    // The host stays off for longer than the quarantine.
    daemon.set("NETNODE_ADDRESS_REST", "0s");
    daemon.start();
    used.push(start(&daemon, "e"));
    assert_eq!(used.iter().collect::<BTreeSet<_>>().len(), 4, "{used:?}");
}

#[test]
fn a_moved_endpoints_address_is_not_reused_while_its_host_is_cut_off_and_the_rest_restart() {
    let test =
        "a_moved_endpoints_address_is_not_reused_while_its_host_is_cut_off_and_the_rest_restart";
    let Some(lab) = Lab::new(test, 3) else { return };
    let mut daemons = cluster(&lab, 3);
    let address = addresses(&daemons[0].attach("web", "db", &lab.namespace("old")))[0];
    let moved = AttachEndpoint { move_here: true, ..wanted(&lab, "db", "new") };
    daemons[1].ask(daemons[1].client.attach_endpoint(&moved)).unwrap();
    until("its old host has let go", || names(&daemons[0]).is_empty());
    // Create a network only to force a disk write, which also persists all rows that the host has received.
    daemons[0].create("overlay", "other", false);
    by_hand(&lab.hosts[1].namespace, "ip link set dev eth0 down");
    daemons.iter_mut().step_by(2).for_each(|daemon| daemon.kill());
    daemons.iter_mut().step_by(2).for_each(Daemon::start);
    let (any, exact) = (wanted(&lab, "any", "any"), wanted(&lab, "exact", "exact"));
    let attach = |wanted| daemons[0].ask(daemons[0].client.attach_endpoint(wanted));
    until("addresses are given", || attach(&any).is_ok());
    let exact = AttachEndpoint { addresses: vec![address.to_string()], ..exact };
    let refused = attach(&exact).unwrap_err().to_string();
    // The error is "is not responding" if the address has already been transferred to the unreachable host.
    assert!(refused.contains("is in use by") || refused.contains("is not responding"), "{refused}");
}

#[test]
fn a_host_returning_after_being_declared_lost_keeps_only_addresses_not_reallocated_since() {
    use_fast_detection();
    let test =
        "a_host_returning_after_being_declared_lost_keeps_only_addresses_not_reallocated_since";
    let Some(lab) = Lab::new(test, 2) else { return };
    let mut daemons = cluster(&lab, 2);
    let kept = lab.namespace("kept");
    daemons[1].attach("web", "kept", &kept);
    let address = addresses(&daemons[1].attach("web", "old", &lab.namespace("old")))[0];
    for daemon in &mut daemons {
        daemon.kill();
    }
    daemons[0].set("NETNODE_ADDRESS_REST", "0s");
    daemons[0].set("NETNODE_TAKEOVER_AFTER", "1s");
    daemons[0].start();
    let lost = Reclaim { nodes: vec!["n1".into()], check: false };
    until("it is given up", || daemons[0].ask(daemons[0].client.reclaim(&lost)).is_ok());
    let new = AttachEndpoint { addresses: vec![address.to_string()], ..wanted(&lab, "new", "new") };
    until("its address is given", || {
        daemons[0].ask(daemons[0].client.attach_endpoint(&new)).is_ok()
    });
    daemons[1].start();
    until("it says what it lost", || {
        let warnings = daemons[1].ask(daemons[1].client.status()).unwrap().warnings;
        warnings
            .iter()
            .any(|told| told.contains(&format!("{address} was reassigned to endpoint new")))
    });
    assert_eq!(names(&daemons[1]), ["kept"]);
    let command = "netdbctl endpoint attach --network web --name old --netns";
    until("its events name the command", || {
        daemons[1]
            .ask(async {
                let mut events = daemons[1].client.past_events(60).await?;
                while let Some(event) = events.next().await? {
                    if event.what.contains(command) {
                        return Ok(true);
                    }
                }
                Ok(false)
            })
            .unwrap()
    });
    until("the new endpoint has it", || {
        let all = daemons[0].ask(daemons[0].client.endpoints()).unwrap();
        all[0].state == EndpointState::Ready && answers(&kept, address, 56)
    });
}
