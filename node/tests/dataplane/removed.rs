//! A network that is removed while a host which uses it is cut off, or has just returned.

use std::time::Duration;

use netdb_tests::blocking::use_fast_detection;
use netnode_api::{
    client::ClientError,
    doctor::Cause,
    endpoints::{AttachEndpoint, EndpointState},
    error::Code,
};
use tokio::time::sleep;

use crate::{
    daemon::{addresses, cluster, members_with, serving, until, until_known},
    lab::{Lab, by_hand},
    ping::answers,
};

#[test]
fn a_network_is_not_removed_if_a_host_has_an_endpoint_whose_row_has_not_arrived() {
    let test = "a_network_is_not_removed_if_a_host_has_an_endpoint_whose_row_has_not_arrived";
    let Some(lab) = Lab::new(test, 2) else { return };
    // The hosts don't notice the short partition, and don't compare their rows soon after it.
    let slow = ["NETNODE_PROBE_PERIOD", "NETNODE_COMPARE_INTERVAL", "NETNODE_COMPARE_INTERVAL_MAX"];
    let [probes, compare, compare_max] = slow.map(|name| (name, "1m"));
    // Each retry doubles the time until a frame is given up. Seven take 128 round trips, which are slow on a busy machine.
    let settings = ["7", "5"].map(|it| [probes, compare, compare_max, ("NETNODE_MAX_RETRIES", it)]);
    let daemons = members_with(&lab, &settings);
    let [here, there] = &daemons[..] else { panic!("two hosts") };
    here.create("overlay", "web", false);
    until_known(&daemons, "web");
    // Before the partition, the first host has the network's rows, and the second host has an address range.
    let sandbox = lab.namespace("one");
    here.attach("web", "other", &lab.namespace("other"));
    there.attach("web", "one", &sandbox);
    there.ask(there.client.remove_endpoint("one")).unwrap();
    // Drop only the gossip. After an outage of the link, WireGuard would need a new handshake.
    let host = &lab.hosts[1].namespace;
    let chain = "chain out { type filter hook output priority 0 ; udp dport 7117 drop ; }";
    by_hand(host, &format!("nft table inet cut {{ {chain} ; }}"));
    let lost = there.counter("netnode_frames_lost_total");
    there.attach("web", "one", &sandbox);
    until("the host has given up sending the row", || {
        there.counter("netnode_frames_lost_total") > lost
    });
    here.ask(here.client.remove_endpoint("other")).unwrap();
    by_hand(host, "nft delete table inet cut");
    let error = here.ask(here.client.remove_network("web")).unwrap_err().to_string();
    assert!(error.contains("it still has endpoints on n1"), "{error}");
}

#[test]
fn an_endpoint_that_is_attached_while_a_removal_waits_for_a_host_keeps_its_network() {
    let test = "an_endpoint_that_is_attached_while_a_removal_waits_for_a_host_keeps_its_network";
    let Some(lab) = Lab::new(test, 2) else { return };
    let daemons = members_with(&lab, &[[("NETNODE_PROBE_PERIOD", "1m")]; 2]);
    let (here, sandbox) = (&daemons[0], lab.namespace("one"));
    here.create("overlay", "web", false);
    until_known(&daemons, "web");
    by_hand(&lab.hosts[1].namespace, "ip link set dev eth0 down");
    let results = here.ask(async {
        let attach = async {
            sleep(Duration::from_millis(200)).await;
            let request = AttachEndpoint { service: None, ..serving("web", "one", &sandbox) };
            here.client.attach_endpoint(&request).await
        };
        Ok(tokio::join!(here.client.remove_network("web"), attach))
    });
    let (removed, attached) = results.unwrap();
    assert!(removed.is_ok() != attached.is_ok(), "{removed:?}, {attached:?}");
}

#[test]
fn a_network_is_not_removed_if_a_host_that_has_used_it_does_not_respond() {
    let test = "a_network_is_not_removed_if_a_host_that_has_used_it_does_not_respond";
    let Some(lab) = Lab::new(test, 2) else { return };
    let daemons = members_with(&lab, &[[("NETNODE_PROBE_PERIOD", "1m")]; 2]);
    let [here, there] = &daemons[..] else { panic!("two hosts") };
    here.create("overlay", "web", false);
    until_known(&daemons, "web");
    let other = lab.namespace("other");
    here.attach("web", "other", &other);
    let address = addresses(&there.attach("web", "one", &lab.namespace("one")))[0];
    until("the first host knows the endpoint", || answers(&other, address, 56));
    there.ask(there.client.remove_endpoint("one")).unwrap();
    by_hand(&lab.hosts[1].namespace, "ip link set dev eth0 down");
    here.ask(here.client.remove_endpoint("other")).unwrap();
    let error = here.ask(here.client.remove_network("web")).unwrap_err().to_string();
    assert!(error.contains("endpoints on n1"), "{error}");
}

#[test]
fn network_used_by_a_partitioned_host_can_be_removed_only_with_force() {
    use_fast_detection();
    let test = "network_used_by_a_partitioned_host_can_be_removed_only_with_force";
    let Some(lab) = Lab::new(test, 2) else { return };
    let daemons = cluster(&lab, 2);
    let [here, there] = &daemons[..] else { panic!("two hosts") };
    let (one, other) = (lab.namespace("one"), lab.namespace("other"));
    let endpoint = there.attach("web", "one", &one);
    there.attach("web", "other", &other);
    let remove = || here.ask(here.client.remove_network("web"));
    let refused = || match remove() {
        Err(ClientError::Refused(problem)) => problem,
        done => panic!("{done:?}"),
    };
    assert!(refused().message.contains("has endpoints on"));
    by_hand(&lab.hosts[1].namespace, "ip link set dev eth0 down");
    // Once the second host counts as down, its endpoint rows are hidden, but the removal must still be refused.
    until("the other host is down", || refused().message.contains("cannot be reached"));
    let problem = refused();
    assert_eq!(problem.code, Code::Conflict);
    assert!(problem.hint.unwrap().contains("network rm --force web"));
    assert!(answers(&other, addresses(&endpoint)[0], 56));

    here.ask(here.client.force_remove_network("web")).unwrap();
    by_hand(&lab.hosts[1].namespace, "ip link set dev eth0 up");
    until("the other host has heard of it", || {
        let endpoint = there.ask(there.client.endpoint("one")).unwrap();
        matches!(endpoint.state, EndpointState::Error(_))
    });
    let found = there.ask(there.client.doctor()).unwrap().findings;
    let found = found.iter().find(|finding| finding.cause == Cause::Network);
    let told = &found.expect("the doctor tells of it").what;
    assert!(
        told.contains("network web, which was removed") && told.contains("one and other"),
        "{told}"
    );
    // The removed network's endpoints can still be detached, either by its former name (even after a new network takes
    // that name) or by their own names alone.
    here.create("overlay", "web", false);
    until("the other host has the new one", || there.ask(there.client.network("web")).is_ok());
    there.ask(there.client.detach_endpoint("web", "one")).unwrap();
    there.ask(there.client.remove_endpoint("other")).unwrap();
    let found = there.ask(there.client.doctor()).unwrap().findings;
    assert!(found.iter().all(|finding| finding.cause != Cause::Network), "{found:?}");
}
