//! Two overlays with one VNI, made on the two sides of a partition.

use netnode_api::{doctor::Cause, endpoints::EndpointState, networks::CreateNetwork};

use crate::{
    daemon::{addresses, cluster, until, until_known},
    lab::{Lab, by_hand},
    ping::answers,
};

#[test]
fn newer_network_with_a_duplicate_vni_works_only_after_the_older_is_removed() {
    let test = "newer_network_with_a_duplicate_vni_works_only_after_the_older_is_removed";
    let Some(lab) = Lab::new(test, 2) else { return };
    let daemons = cluster(&lab, 2);
    let [here, there] = &daemons[..] else { panic!("two hosts") };
    let [first, one, two, blue, late] =
        ["first", "one", "two", "blue", "late"].map(|name| lab.namespace(name));
    // Attach an endpoint before the partition, so that the host owns an address range and can keep allocating while it
    // is cut off.
    there.attach_slowly("web", "first", &first);
    by_hand(&lab.hosts[1].namespace, "ip link set dev eth0 down");
    for (daemon, name) in [(here, "red"), (there, "blue")] {
        let wanted = CreateNetwork {
            name: name.into(),
            driver: "overlay".into(),
            subnets: vec!["10.99.0.0/24".into()],
            options: [("vni".into(), "5000".into())].into(),
            internal: true,
            ..CreateNetwork::default()
        };
        daemon.ask(daemon.client.create_network(&wanted)).unwrap();
    }
    let loser = there.publish("blue", "blue", &blue, &[]).unwrap();
    by_hand(&lab.hosts[1].namespace, "ip link set dev eth0 up");
    until_known(&daemons, "red");
    until_known(&daemons, "blue");
    until("its endpoint tells of it", || {
        let endpoint = there.ask(there.client.endpoint("blue")).unwrap();
        matches!(endpoint.state, EndpointState::Conflict(_))
    });
    let told = "network blue conflicts with network red, which already uses VNI 5000";
    let refused = there.publish("blue", "late", &late, &[]).unwrap_err();
    assert!(refused.to_string().contains(told), "{refused}");
    let found = here.ask(here.client.doctor()).unwrap().findings;
    assert!(found.iter().any(|it| it.cause == Cause::Network && it.what.contains(told)));

    let winner = here.attach_slowly("red", "one", &one);
    until("the other host gets an address", || there.publish("red", "two", &two, &[]).is_ok());
    until("the older one works on both hosts", || answers(&two, addresses(&winner)[0], 56));

    here.ask(here.client.remove_endpoint("one")).unwrap();
    there.ask(there.client.remove_endpoint("two")).unwrap();
    until("the older one is removed", || here.ask(here.client.remove_network("red")).is_ok());
    here.attach_slowly("blue", "late", &late);
    until("the younger one works", || answers(&late, addresses(&loser)[0], 56));
}
