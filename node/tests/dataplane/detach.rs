//! The packet filter applies to a container until its interface is gone.

use std::{
    io, iter,
    net::{Ipv4Addr, UdpSocket},
    path::Path,
    thread,
};

use crate::{
    attacks::{self, VXLAN_PORT},
    daemon::addresses,
    doctor::netdbctl,
    lab::{by_hand, inside},
    outbound::Site,
    silence::queues::drain_backlogs,
};

const HOST: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
const OUTSIDE: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 2);
const FORGED_SOURCE: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 77);

fn run(site: &Site, words: &[&str]) {
    let (code, out) = netdbctl(&site.lab, 0, &site.daemons[0], words);
    assert_eq!(code, 0, "{out}");
}

/// Detaches the endpoint `last` while `send` runs repeatedly in `from`. Returns how many datagrams reached `to`.
fn leaked(
    site: &Site,
    from: &Path,
    to: &Path,
    send: impl Fn() -> io::Result<usize> + Sync,
) -> usize {
    let receiver = inside(to, || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, VXLAN_PORT)).unwrap());
    receiver.set_nonblocking(true).unwrap();
    thread::scope(|scope| {
        let detach = scope.spawn(|| run(site, &["endpoint", "detach", "last"]));
        inside(from, || {
            while !detach.is_finished() {
                // Sending fails once the interface is gone.
                drop(send());
            }
        });
    });
    drain_backlogs();
    iter::from_fn(|| receiver.recv(&mut [0; 8]).ok()).count()
}

#[test]
fn a_hosts_last_container_cannot_forge_packets_while_it_is_being_detached() {
    let Some(site) =
        Site::new("a_hosts_last_container_cannot_forge_packets_while_it_is_being_detached", 1)
    else {
        return;
    };
    site.daemons[0].create("bridge", "side", false);
    for network in ["web", "side"] {
        let container = site.lab.namespace(network);
        site.daemons[0].attach(network, "last", &container);
        let send = || attacks::send_as(FORGED_SOURCE, &[0; 8], OUTSIDE);
        assert_eq!(leaked(&site, &container, site.outside(), send), 0, "{network}");
    }
}

#[test]
fn a_hosts_last_container_receives_no_forged_frames_while_it_is_being_detached() {
    let Some(site) =
        Site::new("a_hosts_last_container_receives_no_forged_frames_while_it_is_being_detached", 1)
    else {
        return;
    };
    let (daemon, container) = (&site.daemons[0], site.lab.namespace("last"));
    let endpoint = daemon.attach("web", "last", &container);
    let frame = attacks::frame(attacks::vni(daemon, "web"), &endpoint, VXLAN_PORT, &[0; 8]);
    assert_eq!(leaked(&site, site.outside(), &container, || attacks::send(&frame, HOST.into())), 0);
}

#[test]
fn a_routed_container_is_unreachable_from_the_lan_while_it_is_being_detached() {
    let Some(site) =
        Site::new("a_routed_container_is_unreachable_from_the_lan_while_it_is_being_detached", 1)
    else {
        return;
    };
    run(&site, &["network", "create", "-o", "routed=true", "pods"]);
    let container = site.lab.namespace("last");
    let address = addresses(&site.daemons[0].attach("pods", "last", &container))[0];
    by_hand(site.outside(), &format!("ip route add {address} via {HOST}"));
    assert_eq!(leaked(&site, site.outside(), &container, || attacks::send(&[0; 8], address)), 0);
}
