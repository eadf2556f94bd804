//! The packet filter applies to a container until its interface is gone.

use std::{
    iter,
    net::{Ipv4Addr, UdpSocket},
    thread,
};

use crate::{
    attacks::{self, VXLAN_PORT},
    doctor::netdbctl,
    lab::{inside, links},
    silence::queues::drain_backlogs,
    ways::Site,
};

const OUTSIDE: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 2);
const FORGED_SOURCE: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 77);

#[test]
fn the_last_container_cannot_forge_packets_while_it_is_detached() {
    let test = "the_last_container_cannot_forge_packets_while_it_is_detached";
    let Some(site) = Site::new(test, 1) else { return };
    let run = |words: &[&str]| {
        let (code, out) = netdbctl(&site.lab, 0, &site.daemons[0], words);
        assert_eq!(code, 0, "{out}");
    };
    site.daemons[0].create("bridge", "side", false);
    run(&["network", "create", "-o", "routed=true", "pods"]);
    let receiver = inside(site.outside(), || UdpSocket::bind((OUTSIDE, VXLAN_PORT)).unwrap());
    receiver.set_nonblocking(true).unwrap();
    let leaks = |network: &&str| {
        let container = site.lab.namespace(network);
        site.daemons[0].attach(network, "last", &container);
        thread::scope(|scope| {
            let detach = scope.spawn(|| run(&["endpoint", "detach", "last"]));
            inside(&container, || {
                while !detach.is_finished() {
                    // Sending fails once the interface is gone.
                    drop(attacks::send_as(FORGED_SOURCE, &[0; 8], OUTSIDE));
                }
            });
        });
        assert!(links(&container).iter().all(|name| name == "lo"));
        drain_backlogs();
        iter::from_fn(|| receiver.recv(&mut [0; 8]).ok()).count() > 0
    };
    let leaking: Vec<_> = ["web", "side", "pods"].into_iter().filter(leaks).collect();
    assert!(leaking.is_empty(), "forged packets left the networks {leaking:?}");
}
