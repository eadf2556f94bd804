//! Bandwidth limits of endpoints.

use std::{
    net::{IpAddr, UdpSocket},
    path::Path,
    time::Instant,
};

use netnode_api::endpoints::{AttachEndpoint, Bandwidth, EndpointState};

use crate::{
    daemon::{addresses, cluster, until},
    lab::{Lab, by_hand, inside},
    macvlan::filters_frames,
    ping::answers,
};

const DATAGRAM: usize = 1_000;
const DATAGRAMS: usize = 1_000;
/// The rate in bytes per second, and the burst size.
const RATE: usize = 10_000;
const BURST: usize = 128 * 1024 + RATE;

/// Sends a megabyte; returns whether no more of it came than the limit allows.
fn is_limited(from: &Path, to: &Path, address: IpAddr) -> bool {
    let receiver = inside(to, || UdpSocket::bind((address, 0)).unwrap());
    receiver.set_nonblocking(true).unwrap();
    let sender = inside(from, || UdpSocket::bind("0.0.0.0:0").unwrap());
    let (start, mut came) = (Instant::now(), 0);
    for _ in 0..DATAGRAMS {
        // The sender gets no error for dropped datagrams.
        sender.send_to(&[0; DATAGRAM], receiver.local_addr().unwrap()).unwrap();
        while let Ok(bytes) = receiver.recv(&mut [0; DATAGRAM]) {
            came += bytes;
        }
    }
    came <= BURST + RATE * (1 + usize::try_from(start.elapsed().as_secs()).unwrap())
}

#[test]
fn traffic_over_the_bandwidth_limit_is_dropped() {
    let test = "traffic_over_the_bandwidth_limit_is_dropped";
    let Some(lab) = Lab::new(test, 1) else { return };
    if !filters_frames(&lab) {
        return netdb_tests::skips::left_out(test, &netnode_kernel::EGRESS.to_string());
    }
    let daemons = cluster(&lab, 1);
    let (daemon, free) = (&daemons[0], lab.namespace("free"));
    let far = addresses(&daemon.attach("web", "free", &free))[0];
    let host: IpAddr = lab.hosts[0].v4.parse().unwrap();
    let limit = Some(8 * RATE as u64);
    for (name, ingress_bps, egress_bps) in [("in", limit, None), ("out", None, limit)] {
        let (sandbox, bandwidth) = (lab.namespace(name), Bandwidth { ingress_bps, egress_bps });
        let (network, netns) = ("web".into(), sandbox.display().to_string());
        let wanted =
            AttachEndpoint { network, name: name.into(), netns, bandwidth, ..Default::default() };
        let none = Bandwidth { egress_bps: Some(0), ..bandwidth };
        let refused = AttachEndpoint { bandwidth: none, ..wanted.clone() };
        daemon.ask(daemon.client.attach_endpoint(&refused)).unwrap_err();
        let endpoint = daemon.ask(daemon.client.attach_endpoint(&wanted)).unwrap();
        assert_eq!((&endpoint.state, endpoint.bandwidth), (&EndpointState::Ready, bandwidth));
        assert!(answers(&sandbox, far, 56) && answers(&sandbox, host, 56));
        assert_eq!(is_limited(&sandbox, &free, far), egress_bps.is_some(), "{name}");
        // Traffic to the host uses the gateway link.
        let to_host = is_limited(&sandbox, &lab.hosts[0].namespace, host);
        assert_eq!(to_host, egress_bps.is_some(), "{name}");
        let to_it = is_limited(&free, &sandbox, addresses(&endpoint)[0]);
        assert_eq!(to_it, ingress_bps.is_some(), "{name}");
        daemon.ask(daemon.client.detach_endpoint("web", name)).unwrap();
        until("its rules are gone", || !by_hand(&sandbox, "nft list ruleset").contains("limit"));
    }
}
