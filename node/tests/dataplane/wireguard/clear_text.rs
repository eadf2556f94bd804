//! A default cluster never sends or accepts container traffic in clear text.

use std::{
    net::{IpAddr, Ipv4Addr, UdpSocket},
    path::{Path, PathBuf},
    time::Duration,
};

use netdb_tests::{
    capture::{Capture, SECRET},
    tunnels,
};
use netnode_api::endpoints::Endpoint;
use nix::sys::signal::{Signal, kill};

use super::site::{batch, found, join, lab_with_module, outage, until_path};
use crate::{
    attacks,
    daemon::{Daemon, addresses, members, until, until_known},
    lab::{Lab, by_hand, inside},
    ping::{answers, assert_no_loss_during},
    talk::{Call, serve_as},
};

/// The UDP port on which containers receive test datagrams.
const PORT: u16 = 7777;

/// Starts a capture on the lab's switch.
pub(super) fn capture() -> Capture {
    Capture::start(Path::new("/proc/thread-self/ns/net")).unwrap()
}

/// Makes a host's provider drop WireGuard's packets in both directions, or ends that.
pub(super) fn set_blocked(host: &Path, is_blocked: bool) {
    let rules = "table inet provider {
        chain in { type filter hook prerouting priority -400; udp dport 7941 drop; }
        chain out { type filter hook postrouting priority 400; udp sport 7941 drop; }
    }";
    batch(host, "nft", if is_blocked { rules } else { "delete table inet provider" });
}

/// A container on the network `web`, which answers TCP connections with the secret.
pub(super) struct Container {
    pub(super) sandbox: PathBuf,
    pub(super) address: IpAddr,
    endpoint: Endpoint,
}

impl Container {
    pub(super) fn attach(lab: &Lab, daemon: &Daemon) -> Self {
        let name = format!("on-{}", daemon.name);
        let sandbox = lab.namespace(&name);
        until("it knows the network", || daemon.ask(daemon.client.network("web")).is_ok());
        let endpoint = daemon.attach_slowly("web", &name, &sandbox);
        serve_as(&sandbox, "0.0.0.0:80", SECRET);
        Self { address: addresses(&endpoint)[0], sandbox, endpoint }
    }

    pub(super) fn reaches(&self, other: &Self) -> bool {
        answers(&self.sandbox, other.address, 1_400)
    }

    pub(super) fn call(&self, other: &Self) -> Call {
        until("the containers talk", || self.reaches(other));
        Call::to(&self.sandbox, (other.address, 80).into()).unwrap()
    }

    /// Sends the secret without waiting for a response.
    pub(super) fn tell(&self, other: &Self) {
        let socket = inside(&self.sandbox, || UdpSocket::bind("0.0.0.0:0").unwrap());
        socket.send_to(SECRET.as_bytes(), (other.address, PORT)).unwrap();
    }

    /// Whether a VXLAN packet for this container arrives if the machine `from` sends it in clear text. `peer` sends a
    /// genuine packet afterwards.
    pub(super) fn accepts_forgery(
        &self,
        (daemon, peer): (&Daemon, &Self),
        from: &Path,
        (source, host): (Ipv4Addr, Ipv4Addr),
    ) -> bool {
        let inbox = inside(&self.sandbox, || UdpSocket::bind(("0.0.0.0", PORT)).unwrap());
        inbox.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
        let frame = attacks::frame(attacks::vni(daemon, "web"), &self.endpoint, PORT, b"forged");
        inside(from, || attacks::send_as(source, &frame, host)).unwrap();
        crate::silence::drain_all();
        peer.tell(self);
        inbox.recv(&mut [0; 64]).unwrap() != SECRET.len()
    }
}

fn v4(address: IpAddr) -> Ipv4Addr {
    address.to_string().parse().unwrap()
}

#[test]
fn the_capture_shows_each_secret_as_soon_as_it_has_arrived() {
    let test = "the_capture_shows_each_secret_as_soon_as_it_has_arrived";
    let Some(lab) = Lab::new(test, 2) else { return };
    let bind = || UdpSocket::bind(("0.0.0.0", PORT)).unwrap();
    let [sender, inbox] = [0, 1].map(|host| inside(&lab.hosts[host].namespace, bind));
    let capture = capture();
    for _ in 0..1_000 {
        sender.send_to(SECRET.as_bytes(), ("192.0.2.2", PORT)).unwrap();
        inbox.recv(&mut [0; 64]).unwrap();
        assert_eq!(capture.take().clear.len(), 1);
        assert!(capture.take().clear.is_empty());
    }
}

#[test]
fn no_clear_text_is_sent_through_a_join_restarts_a_killed_tunnel_and_a_blocked_port() {
    let test = "no_clear_text_is_sent_through_a_join_restarts_a_killed_tunnel_and_a_blocked_port";
    let Some(lab) = Lab::new(test, 3) else { return };
    let (capture, [at_a, at_b, stranger]) =
        (capture(), [0, 1, 2].map(|it| &*lab.hosts[it].namespace));
    // Packets for the tunnel's addresses could take these routes if the link is missing.
    for host in [at_a, at_b] {
        by_hand(host, "ip route add default via 192.0.2.3");
    }
    let (a, token) = found(at_a, "a");
    a.create("overlay", "web", false);
    let near = Container::attach(&lab, &a);
    let mut b = join(at_b, "b", &token, "192.0.2.1");
    let far = Container::attach(&lab, &b);
    let mut call = near.call(&far);
    assert!(call.hello.contains(SECRET));
    let status = a.ask(a.client.status()).unwrap();
    assert_eq!(
        (status.encryption.unwrap().summary.as_str(), status.address.as_str()),
        ("on (WireGuard)", "192.0.2.1:7117")
    );

    let tunnel = tunnels::of_host(at_b);
    assert_no_loss_during(&near.sandbox, far.address, |pings| {
        b.kill();
        pings.wait_for(10).unwrap();
        b.start();
        until_path(&b, &a, "direct");
    });
    assert_eq!(tunnels::of_host(at_b), tunnel);
    // With the kernel's WireGuard, there is no process.
    if let Some(tunnel) = tunnel {
        outage("the tunnel is killed", &near.sandbox, far.address, || {
            kill(tunnel, Signal::SIGKILL).unwrap();
        });
        assert_ne!(tunnels::of_host(at_b), Some(tunnel));
    }
    b.stop();
    by_hand(at_b, "ip link delete nn-wg");
    far.tell(&near);
    b.start();
    until("the link is back", || far.reaches(&near));
    call.goes_on().unwrap();

    set_blocked(at_b, true);
    b.stop();
    b.start();
    until("the path is reported as lost", || {
        near.tell(&far);
        far.tell(&near);
        super::site::way(&a, "b") == "none" && super::site::way(&b, "a") == "none"
    });
    set_blocked(at_b, false);
    until("the connection goes on", || near.reaches(&far) && call.goes_on().is_ok());
    let seen = capture.take();
    assert!(seen.packets > 50 && seen.clear.is_empty(), "{seen:?}");

    let (outside, inner) = (v4(lab.hosts[1].v4.parse().unwrap()), v4(b.tunnel_address()));
    by_hand(stranger, &format!("ip route add {inner} via {outside}"));
    for source in [Ipv4Addr::new(192, 0, 2, 1), v4(a.tunnel_address())] {
        for host in [outside, inner] {
            assert!(!far.accepts_forgery((&a, &near), stranger, (source, host)), "{source} {host}");
        }
    }
    // The same frame arrives from inside the tunnel, and the capture has noticed the forgeries.
    assert!(far.accepts_forgery((&a, &near), at_a, (v4(a.tunnel_address()), inner)));
    assert!(!capture.take().clear.is_empty());

    b.ask(b.client.leave()).unwrap();
    until("leave ends the tunnel", || tunnels::of_host(at_b).is_none());
}

#[test]
fn a_host_with_the_kernel_module_and_a_host_with_the_userspace_tunnel_interoperate() {
    let test = "a_host_with_the_kernel_module_and_a_host_with_the_userspace_tunnel_interoperate";
    let Some(lab) = lab_with_module(test, 2) else { return };
    // netnode keeps the kind of link that it finds.
    by_hand(&lab.hosts[1].namespace, "ip tuntap add nn-wg mode tun");
    let daemons = members(&lab, 2);
    let is_userspace = |it: &Daemon| it.ask(it.client.wireguard()).unwrap().is_userspace;
    assert_eq!([is_userspace(&daemons[0]), is_userspace(&daemons[1])], [false, true]);
    daemons[0].create("overlay", "web", false);
    until_known(&daemons, "web");
    let [near, far] = [0, 1].map(|host| Container::attach(&lab, &daemons[host]));
    let mut call = near.call(&far);
    let tunnel = tunnels::of_host(&lab.hosts[1].namespace).unwrap();
    outage("the tunnel is killed", &near.sandbox, far.address, || {
        kill(tunnel, Signal::SIGKILL).unwrap();
    });
    call.goes_on().unwrap();
}
