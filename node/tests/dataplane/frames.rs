//! Frames that don't come from a tunnel of a host on the network: from users, containers, neighbours on the underlay.

use std::{
    io::ErrorKind,
    iter,
    net::{IpAddr, Ipv4Addr, UdpSocket},
    path::{Path, PathBuf},
    time::Duration,
};

use netnode_api::endpoints::Endpoint;
use netnode_plan::records::Mac;

use crate::{
    daemon::{Daemon, addresses, members, until, until_known},
    lab::{Lab, by_hand, inside},
    ping::answers,
    silence::drain_all,
};

const PORT: u16 = 7777;
const FORGED: &[u8] = b"forged";
const MARKER: &[u8] = b"marker";
/// The marker must arrive, so this only keeps a broken test from hanging.
const MARKER_TIMEOUT: Duration = Duration::from_secs(30);
/// A source port that users can have, and one that only tunnels and root have.
pub(crate) const HIGH: u16 = 40_000;
pub(crate) const LOW: u16 = 800;

/// A datagram of VXLAN (RFC 7348) with one of UDP for an endpoint.
fn frame(vni: u32, to: &Endpoint, text: &[u8]) -> Vec<u8> {
    let IpAddr::V4(address) = addresses(to)[0] else { panic!("IPv4 comes first") };
    let [a, b, c, _] = address.octets();
    let from = Ipv4Addr::new(a, b, c, 250);
    let length = u16::try_from(28 + text.len()).unwrap().to_be_bytes();
    let mut ip = [&[0x45, 0][..], &length, &[0, 0, 0, 0, 64, 17, 0, 0]].concat();
    ip.extend([from.octets(), address.octets()].concat());
    let sum: u32 = ip.chunks(2).map(|two| u32::from(u16::from_be_bytes([two[0], two[1]]))).sum();
    let sum = !u16::try_from((sum & 0xffff) + (sum >> 16)).unwrap();
    ip[10..12].copy_from_slice(&sum.to_be_bytes());
    let length = u16::try_from(8 + text.len()).unwrap().to_be_bytes();
    let udp = [&PORT.to_be_bytes()[..], &PORT.to_be_bytes(), &length, &[0, 0], text].concat();
    let mac: Mac = to.mac.parse().unwrap();
    let ethernet = [&mac.0[..], &[2, 0, 0, 0, 0, 99, 8, 0]].concat();
    [&[8, 0, 0, 0][..], &(vni << 8).to_be_bytes(), &ethernet, &ip, &udp].concat()
}

/// A frame for an endpoint on the second host, and the socket that would get what is in it.
pub(crate) struct Forgery {
    frame: Vec<u8>,
    /// The same frame with another payload.
    marker: Vec<u8>,
    /// A host whose root user is allowed to send frames.
    host: PathBuf,
    /// The UDP port of the network's tunnels.
    port: u16,
    inbox: UdpSocket,
}

impl Forgery {
    pub(crate) fn new(
        (daemon, host): (&Daemon, &Path),
        network: &str,
        port: u16,
        (sandbox, victim): (&Path, &Endpoint),
    ) -> Self {
        let network = daemon.ask(daemon.client.network(network)).unwrap().network;
        let vni = network.options["vni"].parse().unwrap();
        let [frame, marker] = [FORGED, MARKER].map(|text| frame(vni, victim, text));
        let inbox = inside(sandbox, || UdpSocket::bind(("0.0.0.0", PORT)).unwrap());
        inbox.set_read_timeout(Some(MARKER_TIMEOUT)).unwrap();
        Self { frame, marker, host: host.to_owned(), port, inbox }
    }

    /// Whether the frame gets there from a socket in this namespace, bound to this port. A marker that must arrive follows
    /// the frame, through IPsec as well if the network is encrypted.
    pub(crate) fn arrives(&self, from: &Path, port: u16) -> bool {
        let send = |from, port, frame: &[u8]| {
            let socket = inside(from, || UdpSocket::bind(("0.0.0.0", port)).unwrap());
            socket.send_to(frame, ("192.0.2.2", self.port))
        };
        if let Err(error) = send(from, port, &self.frame) {
            // The sender's own packet filter or IPsec policy may reject the frame.
            assert_eq!(error.kind(), ErrorKind::PermissionDenied, "{error}");
        }
        drain_all();
        send(&self.host, LOW, &self.marker).unwrap();
        let received = iter::repeat_with(|| {
            let mut text = [0; MARKER.len()];
            self.inbox.recv(&mut text).expect("the marker arrives");
            text
        });
        received.take_while(|text| text != MARKER).count() > 0
    }
}

#[test]
fn frames_come_from_tunnels_of_hosts_alone() {
    let Some(lab) = Lab::new("frames_come_from_tunnels_of_hosts_alone", 3) else { return };
    let daemons = members(&lab, 2);
    daemons[0].create("overlay", "shop", false);
    until_known(&daemons, "shop");
    let [here, there] = ["here", "there"].map(|name| lab.namespace(name));
    daemons[0].attach("shop", "here", &here);
    let victim = daemons[1].attach("shop", "there", &there);
    until("they reach each other", || answers(&here, addresses(&victim)[0], 56));
    let [host, outside] = [0, 2].map(|host| &lab.hosts[host].namespace);
    let forgery = Forgery::new((&daemons[0], host), "shop", 4789, (&there, &victim));
    assert!(forgery.arrives(host, LOW), "the frame is well made: root of a host can send it");
    for (who, from, port) in [
        ("a user of a host", &**host, HIGH),
        ("a container", &here, HIGH),
        ("its root", &here, LOW),
        ("a neighbour", outside, LOW),
    ] {
        assert!(!forgery.arrives(from, port), "{who}");
    }
    // Tunnels of somebody else have the same port, and other networks.
    for (host, own, other) in [(1, 2, 3), (2, 3, 2)] {
        for command in [
            format!("ip link add other type vxlan id 77 remote 192.0.2.{other} dstport 4789"),
            format!("ip address add 10.200.0.{own}/24 dev other"),
            "ip link set other up".to_owned(),
        ] {
            by_hand(&lab.hosts[host].namespace, &command);
        }
    }
    until("they go on", || answers(outside, "10.200.0.2".parse().unwrap(), 56));
    assert!(answers(&here, addresses(&victim)[0], 56));
}
