//! Tests conflicts between endpoints on two hosts: the same address, the same name, or both hosts taking over the same
//! endpoint.

use std::{fs, path::Path};

use netnode_api::{
    client::ClientError,
    endpoints::{AttachEndpoint, Endpoint, EndpointState},
};
use tokio::join;

use crate::{
    daemon::{Daemon, addresses, cluster, until},
    lab::{Lab, by_hand},
    ping::answers,
};

fn wanted(name: &str, sandbox: &Path) -> AttachEndpoint {
    AttachEndpoint {
        network: "web".to_owned(),
        name: name.to_owned(),
        netns: sandbox.to_str().unwrap().to_owned(),
        ..AttachEndpoint::default()
    }
}

fn endpoint(daemon: &Daemon, name: &str) -> Option<Endpoint> {
    daemon.ask(daemon.client.endpoints()).unwrap().into_iter().find(|one| one.name == name)
}

/// The conflict that an endpoint shows.
fn conflict(daemon: &Daemon, name: &str) -> Option<String> {
    match endpoint(daemon, name)?.state {
        EndpointState::Conflict(with) => Some(with),
        _ => None,
    }
}

/// Attaches endpoints on two hosts at the same moment.
fn at_once(
    daemons: [&Daemon; 2],
    wanted: [&AttachEndpoint; 2],
) -> [Result<Endpoint, ClientError>; 2] {
    let [one, two] = daemons;
    let both = one.ask(async {
        let (here, there) =
            join!(one.client.attach_endpoint(wanted[0]), two.client.attach_endpoint(wanted[1]));
        Ok([here, there])
    });
    both.unwrap()
}

#[test]
fn the_older_of_two_endpoints_with_one_address_keeps_its_traffic() {
    let test = "the_older_of_two_endpoints_with_one_address_keeps_its_traffic";
    let Some(lab) = Lab::new(test, 3) else { return };
    let mut daemons = cluster(&lab, 3);
    let [old, young, near, far] = ["old", "young", "near", "far"].map(|name| lab.namespace(name));
    for daemon in &mut daemons[..2] {
        daemon.kill();
        daemon.set("NETNODE_ADDRESS_REST", "0s");
        daemon.start();
    }
    daemons[1].attach("web", "near", &near);
    daemons[2].attach("web", "far", &far);
    let first = daemons[0].attach("web", "old", &old);
    let address = addresses(&first)[0];
    let copy = fs::read(daemons[0].endpoints_file()).unwrap();
    daemons[0].ask(daemons[0].client.detach_endpoint("web", "old")).unwrap();
    // Give the detached endpoint's address to a new endpoint on the second host. Restoring both hosts' state files from
    // copies then produces two endpoints with that address.
    let again = AttachEndpoint { addresses: vec![address.to_string()], ..wanted("young", &young) };
    until("the address is free", || {
        daemons[1].ask(daemons[1].client.attach_endpoint(&again)).is_ok()
    });
    let copies = [copy, fs::read(daemons[1].endpoints_file()).unwrap()];
    daemons[1].ask(daemons[1].client.detach_endpoint("web", "young")).unwrap();
    // Move the address back to the first host's ranges. Otherwise, that host would not use the address after the
    // restore.
    until("it is free again", || daemons[0].ask(daemons[0].client.attach_endpoint(&again)).is_ok());
    daemons[0].ask(daemons[0].client.detach_endpoint("web", "young")).unwrap();
    for (daemon, copy) in daemons.iter_mut().zip(copies) {
        daemon.kill();
        fs::write(daemon.endpoints_file(), copy).unwrap();
        daemon.start();
    }
    daemons[0].until_ready(&first);
    until("the younger says so", || conflict(&daemons[1], "young").is_some());
    let why = conflict(&daemons[1], "young").unwrap();
    assert!(
        why.starts_with(&format!(
            "{address} is already in use by the older endpoint old on host n0"
        )),
        "{why}"
    );
    assert!(daemons[1].log().contains(&why));
    let status = daemons[1].ask(daemons[1].client.status()).unwrap();
    assert!(status.warnings.iter().any(|warning| warning.contains(&why)), "{status:?}");
    // Only the older endpoint keeps the address and gets its traffic, even from the newer endpoint's host.
    let has = |sandbox: &Path| {
        by_hand(sandbox, "ip address show dev eth0").contains(&*format!("{address}/"))
    };
    until("the older alone has it", || has(&old) && !has(&young));
    assert!(answers(&near, address, 56) && answers(&far, address, 56));
    assert_eq!(endpoint(&daemons[0], "old").unwrap().state, EndpointState::Ready);
    daemons[0].ask(daemons[0].client.detach_endpoint("web", "old")).unwrap();
    until("the younger has it again", || has(&young) && conflict(&daemons[1], "young").is_none());
}

#[test]
fn concurrent_attaches_with_one_name_report_a_conflict_on_both_hosts() {
    let test = "concurrent_attaches_with_one_name_report_a_conflict_on_both_hosts";
    let Some(lab) = Lab::new(test, 2) else { return };
    let daemons = cluster(&lab, 2);
    let boxes = ["a", "b", "c", "d"].map(|name| lab.namespace(name));
    let [one, two] = [wanted("same", &boxes[0]), wanted("same", &boxes[1])];
    for attached in at_once([&daemons[0], &daemons[1]], [&one, &two]) {
        assert!(attached.unwrap().works);
    }
    for (here, there) in [(0, "host n1 has a"), (1, "host n0 has a")] {
        until("each names the other's host", || {
            conflict(&daemons[here], "same").is_some_and(|with| with.starts_with(there))
        });
    }
    // Replicas of a service may share a name.
    let serving =
        |sandbox| AttachEndpoint { service: Some("api".into()), ..wanted("api", sandbox) };
    let [one, two] = [serving(&boxes[2]), serving(&boxes[3])];
    for attached in at_once([&daemons[0], &daemons[1]], [&one, &two]) {
        attached.unwrap();
    }
    daemons[0].ask(daemons[0].client.detach_endpoint("web", "same")).unwrap();
    until("the conflict is over", || conflict(&daemons[1], "same").is_none());
    assert!(daemons.iter().all(|daemon| conflict(daemon, "api").is_none()));
    // On a single host the second attach is refused, however soon it comes.
    for _ in 0..5 {
        let [one, two] = [wanted("twice", &boxes[0]), wanted("twice", &boxes[2])];
        let both = at_once([&daemons[0], &daemons[0]], [&one, &two]);
        assert_eq!(both.iter().filter(|attached| attached.is_ok()).count(), 1, "{both:?}");
        daemons[0].ask(daemons[0].client.detach_endpoint("web", "twice")).unwrap();
    }
}

#[test]
fn if_two_hosts_take_over_one_endpoint_concurrently_the_loser_names_the_winning_host() {
    let test = "if_two_hosts_take_over_one_endpoint_concurrently_the_loser_names_the_winning_host";
    let Some(lab) = Lab::new(test, 3) else { return };
    let daemons = cluster(&lab, 3);
    for round in 0..10 {
        let name = format!("api{round}");
        let boxes = [0, 1, 2].map(|host| lab.namespace(&format!("box{round}-{host}")));
        daemons[0].attach("web", &name, &boxes[0]);
        let [one, two] = [&boxes[1], &boxes[2]]
            .map(|to| AttachEndpoint { move_here: true, ..wanted(&name, to) });
        let moved = at_once([&daemons[1], &daemons[2]], [&one, &two]);
        for (lost, winner) in [(&moved[0], "host n2"), (&moved[1], "host n1")] {
            let Err(error) = lost else { continue };
            assert!(error.to_string().contains(&format!("was moved to {winner} by")), "{error}");
        }
        until("one has it, or the other says who does", || {
            let here = [1, 2].map(|host| endpoint(&daemons[host], &name).map(|one| one.state));
            let ready = here.iter().flatten().filter(|state| **state == EndpointState::Ready);
            let told = |state: &EndpointState| {
                let EndpointState::Conflict(why) = state else { return false };
                why.starts_with("host n") || why.starts_with("this endpoint was moved to host n")
            };
            ready.count() == 1
                && here.iter().flatten().all(|state| *state == EndpointState::Ready || told(state))
        });
    }
}
