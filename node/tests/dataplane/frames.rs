//! Tests that forged VXLAN frames are dropped, whether they come from local users, containers or other machines on the
//! underlay.

use std::{
    io::{self, ErrorKind},
    iter,
    net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket},
    path::{Path, PathBuf},
    time::Duration,
};

use netnode_api::endpoints::Endpoint;

use crate::{
    attacks::{self, HIGH, LOW, VXLAN_PORT},
    daemon::{Daemon, addresses, members, until, until_known, use_clear_text},
    lab::{Lab, by_hand, inside},
    ping::answers,
    silence::drain_all,
    talk::{Call, serve_as},
};

const PORT: u16 = 7777;
const FORGED: &[u8] = b"forged";
const MARKER: &[u8] = b"marker";
/// The timeout for the marker, a legitimate frame that is sent after each forged frame. The marker always arrives, so
/// this only keeps a broken test from hanging.
const MARKER_TIMEOUT: Duration = Duration::from_secs(30);

/// A forged VXLAN frame for an endpoint on the second host, and the socket that would receive its payload.
pub(crate) struct Forgery {
    frame: Vec<u8>,
    /// The same frame with a different payload. It is sent legitimately after the forgery, and its arrival ends the
    /// wait.
    marker: Vec<u8>,
    /// A host whose root user is allowed to send frames.
    host: PathBuf,
    /// The address and port at which the victim's host receives the network's VXLAN.
    to: SocketAddr,
    inbox: UdpSocket,
}

impl Forgery {
    pub(crate) fn new(
        (daemon, host): (&Daemon, &Path),
        network: &str,
        port: u16,
        (sandbox, victim): (&Path, &Endpoint),
    ) -> Self {
        let vni = attacks::vni(daemon, network);
        let [frame, marker] = [FORGED, MARKER].map(|text| attacks::frame(vni, victim, PORT, text));
        let inbox = inside(sandbox, || UdpSocket::bind(("0.0.0.0", PORT)).unwrap());
        inbox.set_read_timeout(Some(MARKER_TIMEOUT)).unwrap();
        Self { frame, marker, host: host.to_owned(), to: ([192, 0, 2, 2], port).into(), inbox }
    }

    /// Whether the forged frame reaches the endpoint when it is sent from `port` in the namespace `from`. To avoid
    /// waiting for a timeout, a legitimate marker frame follows it, through IPsec if the network is encrypted.
    pub(crate) fn arrives(&self, from: &Path, port: u16) -> bool {
        if let Err(error) = self.send(from, port, &self.frame) {
            // The sender's own packet filter or IPsec policy may reject the frame.
            assert_eq!(error.kind(), ErrorKind::PermissionDenied, "{error}");
        }
        self.has_arrived()
    }

    /// Like `arrives`, with a function that sends the frame in this namespace.
    fn arrives_by(
        &self,
        from: &Path,
        send: impl FnOnce(&[u8]) -> io::Result<usize> + Send,
    ) -> bool {
        inside(from, || send(&self.frame)).unwrap();
        self.has_arrived()
    }

    fn send(&self, from: &Path, port: u16, frame: &[u8]) -> io::Result<usize> {
        let socket = inside(from, || UdpSocket::bind(("0.0.0.0", port)).unwrap());
        socket.send_to(frame, self.to)
    }

    fn has_arrived(&self) -> bool {
        drain_all();
        self.send(&self.host, LOW, &self.marker).unwrap();
        let received = iter::repeat_with(|| {
            let mut text = [0; MARKER.len()];
            self.inbox.recv(&mut text).expect("the marker arrives");
            text
        });
        received.take_while(|text| text != MARKER).count() > 0
    }
}

#[test]
fn vxlan_frames_are_accepted_only_from_tunnels_of_member_hosts() {
    use_clear_text();
    let Some(lab) = Lab::new("vxlan_frames_are_accepted_only_from_tunnels_of_member_hosts", 3)
    else {
        return;
    };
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
    // Another program's VXLAN tunnels, which use the same UDP port with a different VNI, must keep working.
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

/// Puts `teller` on the first host and `vault` on the second one, both on the network `bank`.
fn bank(lab: &Lab, daemons: &[Daemon]) -> Forgery {
    daemons[0].create("overlay", "bank", false);
    until_known(daemons, "bank");
    let [teller, vault] = ["teller", "vault"].map(|name| lab.namespace(name));
    daemons[0].attach("bank", "teller", &teller);
    let victim = daemons[1].attach("bank", "vault", &vault);
    until("they reach each other", || answers(&teller, addresses(&victim)[0], 56));
    Forgery::new((&daemons[0], &lab.hosts[0].namespace), "bank", VXLAN_PORT, (&vault, &victim))
}

#[test]
fn users_and_containers_cannot_send_vxlan_frames_through_wireguard() {
    let test = "users_and_containers_cannot_send_vxlan_frames_through_wireguard";
    let Some(lab) = Lab::new(test, 2) else { return };
    let daemons = members(&lab, 2);
    let to = (daemons[1].tunnel_address(), VXLAN_PORT).into();
    let forgery = Forgery { to, ..bank(&lab, &daemons) };
    daemons[0].create("overlay", "shop", false);
    until_known(&daemons, "shop");
    assert!(forgery.arrives(&lab.hosts[0].namespace, LOW), "root of a host can send the frame");
    for (host, daemon) in lab.hosts.iter().zip(&daemons) {
        let guest = lab.namespace(&format!("guest-{}", daemon.name));
        daemon.attach("shop", &format!("guest-{}", daemon.name), &guest);
        for (who, from, port) in [
            ("a user", &host.namespace, HIGH),
            ("a container", &guest, HIGH),
            ("its root", &guest, LOW),
        ] {
            assert!(!forgery.arrives(from, port), "{who} on {}", daemon.name);
        }
    }
}

#[test]
fn container_cannot_inject_vxlan_frames_with_any_address() {
    use_clear_text();
    let test = "container_cannot_inject_vxlan_frames_with_any_address";
    let Some(lab) = Lab::new(test, 4) else { return };
    let daemons = members(&lab, 3);
    let forgery = bank(&lab, &daemons);
    daemons[0].create("overlay", "shop", false);
    until_known(&daemons, "shop");
    by_hand(&lab.hosts[1].namespace, "ip address add 192.0.2.102/24 dev eth0");
    let [member, first, second] = [1, 2, 102].map(|last| Ipv4Addr::new(192, 0, 2, last));
    let outside = &lab.hosts[3].namespace;
    assert!(forgery.arrives_by(outside, |frame| attacks::send_as(member, frame, second)));
    // Attack from a container on each host: a host on the network, the victim's host, and a host that is not on the
    // network.
    for (host, daemon) in daemons.iter().enumerate() {
        let guest = lab.namespace(&format!("guest-{host}"));
        daemon.attach("shop", &format!("guest-{host}"), &guest);
        for to in [first, second] {
            assert!(
                !forgery.arrives_by(&guest, |frame| attacks::send(frame, to.into())),
                "{host} {to}"
            );
            assert!(
                !forgery.arrives_by(&guest, |frame| attacks::send_as(member, frame, to)),
                "{host} {to}"
            );
        }
    }
    // Also attack from behind a bridge that a container engine has just created. netnode has not seen this bridge, and
    // the engine may install no firewall rules.
    let (host, guest) = (&lab.hosts[1].namespace, lab.namespace("foreign"));
    by_hand(
        host,
        &format!("ip link add docker0 up type veth peer name eth0 netns {}", guest.display()),
    );
    by_hand(host, "ip address add 172.31.0.1/24 dev docker0");
    by_hand(&guest, "ip address add 172.31.0.2/24 dev eth0");
    by_hand(&guest, "ip link set eth0 up");
    let gateway = Ipv4Addr::new(172, 31, 0, 1);
    until("the engine's bridge works", || answers(&guest, gateway.into(), 56));
    assert!(!forgery.arrives_by(&guest, |frame| attacks::send_as(member, frame, gateway)));
    let guest = lab.namespace("own");
    daemons[0].attach("shop", "own", &guest);
    let inbox = inside(outside, || UdpSocket::bind(("0.0.0.0", VXLAN_PORT)).unwrap());
    inbox.set_read_timeout(Some(MARKER_TIMEOUT)).unwrap();
    let other_vni = [8, 0, 0, 0, 0, 0, 77, 0];
    inside(&guest, || attacks::send(&other_vni, [192, 0, 2, 4].into())).unwrap();
    assert_eq!(inbox.recv(&mut [0; 64]).expect("a container's own VXLAN works"), other_vni.len());
}

#[test]
fn the_filter_against_forged_vxlan_frames_is_restored_when_a_host_restarts_without_peers() {
    use_clear_text();
    let test =
        "the_filter_against_forged_vxlan_frames_is_restored_when_a_host_restarts_without_peers";
    let Some(lab) = Lab::new(test, 3) else { return };
    let mut daemons = members(&lab, 2);
    let forgery = bank(&lab, &daemons);
    for daemon in &mut daemons {
        daemon.kill();
    }
    by_hand(&lab.hosts[1].namespace, "nft flush ruleset");
    daemons[1].start();
    // When this attach returns, the restarted daemon has installed its packet filter.
    daemons[1].attach_slowly("bank", "late", &lab.namespace("late"));
    assert!(!forgery.arrives(&lab.hosts[2].namespace, LOW));
    assert!(
        forgery.arrives(&lab.hosts[0].namespace, LOW),
        "a host without netnode is still accepted"
    );
}

#[test]
fn a_container_cannot_claim_an_address_on_the_gateway_bridge() {
    let test = "a_container_cannot_claim_an_address_on_the_gateway_bridge";
    let Some(lab) = Lab::new(test, 2) else { return };
    let daemons = members(&lab, 1);
    let [guest, vault] = ["guest", "vault"].map(|name| lab.namespace(name));
    for network in ["shop", "bank"] {
        daemons[0].create("overlay", network, false);
    }
    daemons[0].attach("shop", "guest", &guest);
    daemons[0].publish("bank", "vault", &vault, &["8443:80"]).unwrap();
    serve_as(&vault, "[::]:80", "vault");
    let host = &lab.hosts[0];
    let is_served = || {
        [&host.v4, &host.v6].iter().all(|at| {
            let call =
                Call::to(&lab.hosts[1].namespace, (at.parse::<IpAddr>().unwrap(), 8443).into());
            call.is_ok_and(|call| call.hello.starts_with("vault"))
        })
    };
    until("the port answers", is_served);
    let (mac, claimed) = attacks::on_gateway(&vault).unwrap();
    assert_eq!(claimed.len(), 2, "one address of each IP version");
    attacks::claim(&guest, &claimed).unwrap();
    drain_all();
    let sent = attacks::sent_to(&host.namespace, mac);
    assert!(claimed.iter().all(|address| sent.contains(address)), "{sent:?}");
    assert!(is_served());
}
