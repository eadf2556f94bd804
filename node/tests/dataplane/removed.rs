//! A network that is removed while a host which uses it is cut off.

use netdb_tests::blocking::use_fast_detection;
use netnode_api::{client::ClientError, doctor::Cause, endpoints::EndpointState, error::Code};

use crate::{
    daemon::{addresses, cluster, until},
    lab::{Lab, by_hand},
    ping::answers,
};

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
