//! Endpoints that move to another host.

use std::path::PathBuf;

use netdb_tests::blocking::use_fast_detection;
use netnode_api::{
    client::ClientError,
    endpoints::{AttachEndpoint, EndpointState},
    error::Code,
};

use crate::{
    daemon::{addresses, cluster, until, until_slowly},
    lab::{Lab, by_hand, links},
    ping::answers,
};

#[test]
fn moved_endpoint_is_reachable_on_its_new_host() {
    let test = "moved_endpoint_is_reachable_on_its_new_host";
    let Some(lab) = Lab::new(test, 3) else { return };
    let mut daemons = cluster(&lab, lab.hosts.len());
    let (old, new, watcher) =
        (lab.namespace("old"), lab.namespace("new"), lab.namespace("watcher"));
    let before = daemons[0].attach("web", "api", &old);
    daemons[2].attach("web", "watcher", &watcher);
    let to = addresses(&before)[0];
    assert!(answers(&watcher, to, 56));
    let moved = AttachEndpoint {
        network: "web".to_owned(),
        name: "api".to_owned(),
        netns: new.to_str().unwrap().to_owned(),
        move_here: true,
        ..AttachEndpoint::default()
    };
    // Moving the endpoint to the host that already has it must fail.
    assert!(daemons[0].ask(daemons[0].client.attach_endpoint(&moved)).is_err());
    let after = daemons[1].ask(daemons[1].client.attach_endpoint(&moved)).unwrap();
    assert_eq!(
        (&after.id, &after.addresses, &after.mac),
        (&before.id, &before.addresses, &before.mac)
    );
    until("its old host has given it up", || {
        let all = daemons[0].ask(daemons[0].client.endpoints()).unwrap();
        all.is_empty() && links(&old) == ["lo"]
    });
    assert!(answers(&watcher, to, 56));
    // The endpoint's former host must not allocate the moved address to another endpoint.
    let third = lab.namespace("third");
    assert!(!addresses(&daemons[0].attach("web", "third", &third)).contains(&to));
    // The endpoint moves back while its current host is down. That host releases the endpoint when it
    // returns.
    daemons[1].kill();
    let moved = AttachEndpoint { netns: old.to_str().unwrap().to_owned(), ..moved };
    daemons[0].ask(daemons[0].client.attach_endpoint(&moved)).unwrap();
    assert!(answers(&watcher, to, 56));
    daemons[1].start();
    until("it is given up there", || links(&new) == ["lo"]);
    assert!(answers(&watcher, to, 56));
    assert!(daemons[1].ask(daemons[1].client.endpoints()).unwrap().is_empty());
}

#[test]
fn an_endpoint_moved_to_two_hosts_at_once_shows_a_conflict_on_the_losing_host() {
    let test = "an_endpoint_moved_to_two_hosts_at_once_shows_a_conflict_on_the_losing_host";
    let Some(lab) = Lab::new(test, 3) else { return };
    let mut daemons = cluster(&lab, lab.hosts.len());
    let boxes: Vec<PathBuf> = (0..3).map(|nth| lab.namespace(&format!("box{nth}"))).collect();
    daemons[0].attach("web", "api", &boxes[0]);
    for nth in [1, 2] {
        // Attach another endpoint on each host, so that the host already replicates the network's rows when it takes
        // the endpoint over.
        daemons[nth].attach("web", &format!("other{nth}"), &lab.namespace(&format!("o{nth}")));
    }
    let cut = |state| {
        for nth in [1, 2] {
            by_hand(&lab.hosts[nth].namespace, &format!("ip link set dev eth0 {state}"));
        }
    };
    cut("down");
    daemons[0].kill();
    for nth in [1, 2] {
        let moved = AttachEndpoint {
            network: "web".to_owned(),
            name: "api".to_owned(),
            netns: boxes[nth].to_str().unwrap().to_owned(),
            move_here: true,
            ..AttachEndpoint::default()
        };
        daemons[nth].ask(daemons[nth].client.attach_endpoint(&moved)).unwrap();
    }
    cut("up");
    until("one has it, and the other says so", || {
        let states = [1, 2].map(|nth| {
            let all = daemons[nth].ask(daemons[nth].client.endpoints()).unwrap();
            all.into_iter().find(|endpoint| endpoint.name == "api").unwrap().state
        });
        let lost = states.iter().filter(|state| matches!(state, EndpointState::Conflict(_)));
        lost.count() == 1 && states.contains(&EndpointState::Ready)
    });
}

#[test]
fn cleanup_keeps_an_endpoint_that_has_moved_away_and_back() {
    use_fast_detection();
    let test = "cleanup_keeps_an_endpoint_that_has_moved_away_and_back";
    let Some(lab) = Lab::new(test, 2) else { return };
    let daemons = cluster(&lab, lab.hosts.len());
    let names: Vec<String> = (0..24).map(|nth| format!("api{nth}")).collect();
    let attach = |nth: usize, name: &str, move_here| {
        let netns = lab.namespace(&format!("{name}-{nth}-{move_here}")).to_str().unwrap().into();
        let (network, name) = ("web".into(), name.into());
        let wanted = AttachEndpoint { network, name, netns, move_here, ..Default::default() };
        daemons[nth].ask(daemons[nth].client.attach_endpoint(&wanted)).unwrap()
    };
    let mut ids: Vec<_> = names.iter().map(|name| (attach(0, name, false).id, name)).collect();
    // Attach another endpoint on the second host, so that it already replicates the network's rows during the moves.
    attach(1, "other", false);
    let cut = |state| by_hand(&lab.hosts[0].namespace, &format!("ip link set dev eth0 {state}"));
    cut("down");
    for name in &names {
        attach(1, name, true);
    }
    cut("up");
    let here = || daemons[0].ask(daemons[0].client.endpoints()).unwrap();
    until("some are given up", || here().len() + 4 < names.len());
    // Pick the endpoint with the highest ID, because the host releases moved endpoints in ID order and reaches that
    // endpoint last.
    ids.sort();
    let last = ids.last().unwrap().1;
    // On a fast machine, the host may already have released the endpoint.
    match daemons[0].ask(daemons[0].client.detach_endpoint("web", last)) {
        Err(ClientError::Refused(problem)) => assert_eq!(problem.code, Code::NotFound),
        detached => detached.unwrap(),
    }
    attach(0, last, true);
    until("all others are given up", || here().len() <= 1);
    let left: Vec<String> = here().into_iter().map(|endpoint| endpoint.name).collect();
    assert_eq!(left, [last.as_str()]);
}

#[test]
fn a_moved_endpoint_keeps_its_address_if_its_old_host_restarts_alone_and_reuses_it() {
    use_fast_detection();
    let test = "a_moved_endpoint_keeps_its_address_if_its_old_host_restarts_alone_and_reuses_it";
    let Some(lab) = Lab::new(test, 2) else { return };
    let mut daemons = cluster(&lab, 2);
    let [old, new, rebooted, client] =
        ["old", "new", "rebooted", "client"].map(|it| lab.namespace(it));
    let before = daemons[0].attach("web", "db", &old);
    daemons[1].attach("web", "client", &client);
    assert!(answers(&client, addresses(&before)[0], 56));
    daemons[0].kill();
    (0..2).for_each(|host| lab.set_connected(host, false));
    lab.remove_namespace(&old);
    let (network, name, netns) = ("web".into(), "db".into(), new.display().to_string());
    let moved = AttachEndpoint { network, name, netns, move_here: true, ..Default::default() };
    daemons[1].ask(daemons[1].client.attach_endpoint(&moved)).unwrap();
    daemons[0].start();
    let state_of_db = |nth: usize| {
        let all = daemons[nth].ask(daemons[nth].client.endpoints()).unwrap();
        all.into_iter().find(|it| it.name == "db").map(|it| it.state)
    };
    until("the old endpoint has ended", || state_of_db(0).is_none());
    assert_eq!(daemons[0].attach_slowly("web", "db", &rebooted).addresses, before.addresses);
    (0..2).for_each(|host| lab.set_connected(host, true));
    until_slowly("doctor reports the duplicate on the old host", || {
        assert!(state_of_db(1).is_some(), "the moved endpoint was detached");
        let findings = daemons[0].ask(daemons[0].client.findings()).unwrap();
        findings.iter().any(|it| it.what.contains("in use by the older endpoint db on host n1"))
    });
    let findings = daemons[0].ask(daemons[0].client.findings()).unwrap();
    let advice = "`netdbctl endpoint detach --network web --name db`";
    assert!(findings.iter().any(|it| it.told().contains(advice)), "{findings:?}");
    assert!(findings.iter().all(|it| !it.told().contains("endpoint attach")), "{findings:?}");
    until("the new host knows of the duplicate", || {
        assert!(state_of_db(1).is_some(), "the moved endpoint was detached");
        let all = daemons[1].ask(daemons[1].client.all_endpoints()).unwrap();
        all.endpoints.iter().filter(|it| it.endpoint.name == "db").count() == 2
    });
    daemons[0].ask(daemons[0].client.detach_endpoint("web", "db")).unwrap();
    assert!(answers(&client, addresses(&before)[0], 56));
    until("the conflict has ended", || state_of_db(1) == Some(EndpointState::Ready));
}
