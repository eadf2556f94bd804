//! Two hosts whose routers allow no direct path, and two public hosts.

use std::{
    net::{IpAddr, SocketAddr},
    path::Path,
};

use netnode_api::{doctor::Cause, evict::Evict, networks::CreateNetwork, services::CreateService};

use super::site::{
    Router, batch, behind, findings, found, join, lab_with_module, outage, renumber, router,
    until_path, until_well,
};
use crate::{
    daemon::{Daemon, addresses, serving, until, until_known},
    lab::{Lab, by_hand, links},
    names::short,
    ping::{answers, assert_no_loss_during},
    silence::{Fate, PACKETS, Probe, is_silent},
    talk::{Call, Flow, ask, serve, serve_as},
};

/// The firewall of a public cloud host. It allows only WireGuard's UDP port and the TCP port for joining, and counts
/// IPv4 packets that leave unencrypted. The counter comes last, after netnode has dropped the packets with which it tests
/// the firewall. The host has forwarding disabled.
const CLOUD: &str = "table ip cloud {
  chain in { type filter hook input priority 0; iifname eth0 udp dport 7941 accept; iifname eth0 tcp dport 7117 accept; iifname eth0 drop; }
  set sent { type inet_proto . ipv4_addr . inet_service . ipv4_addr . inet_service; flags dynamic; }
  chain out {
    type filter hook postrouting priority 2147483647; udp sport 7941 accept; tcp sport 7117 accept
    oifname eth0 counter add @sent { ip protocol . ip saddr . th sport . ip daddr . th dport }
  }
}";

#[test]
fn containers_behind_two_nats_stay_connected_through_a_relay() {
    let test = "containers_behind_two_nats_stay_connected_through_a_relay";
    let Some(lab) = lab_with_module(test, 4) else { return };
    let at_home = behind(&lab, router(&lab, 2, Router::Strict), "home", 2);
    let at_work = behind(&lab, router(&lab, 3, Router::Random), "work", 2);
    batch(&lab.hosts[0].namespace, "nft", CLOUD);
    let (cloud, token) = found(&lab.hosts[0].namespace, "cloud");
    let others = [(&at_home, "home"), (&at_work, "work"), (&lab.hosts[1].namespace, "spare")];
    let [mut home, work, spare] = others.map(|(at, name)| join(at, name, &token, "192.0.2.1"));
    until_path(&home, &work, "by cloud");
    let (client, server, mut call) = talk(&lab, &home, &work);
    sealed(&lab, &home, &work);
    explained(&home, &work);
    for daemon in [&cloud, &home] {
        assert_eq!(daemon.ask(daemon.client.token()).unwrap().address, "192.0.2.1:7117");
    }

    assert_no_loss_during(&client, server, |_| {
        home.stop();
        home.start();
        until_path(&home, &work, "by cloud");
    });
    outage("the router has a new address", &client, server, || renumber(&lab, 2, 103));
    call.goes_on().unwrap();
    until_path(&home, &spare, "direct");
    until_path(&work, &spare, "direct");
    outage("the relay is gone", &client, server, || {
        by_hand(&lab.hosts[0].namespace, "ip link set eth0 down");
    });
    until_path(&home, &work, "by spare");
    until("the connection goes on", || call.goes_on().is_ok());
    by_hand(&lab.hosts[0].namespace, "ip link set eth0 up");
    until_path(&home, &work, "by cloud");

    guarded(&lab, &cloud, &mut home, &at_home);

    let evict =
        Evict { nodes: vec!["work".into()], with_let_in: false, force: false, check: false };
    cloud.ask(cloud.client.evict(&evict)).unwrap();
    for at in [&at_home, &lab.hosts[0].namespace, &lab.hosts[1].namespace] {
        until("its peer is gone", || by_hand(at, "wg show nn-wg peers").lines().count() == 2);
    }
    let relay = cloud.tunnel_address();
    let probe = Probe::ping(&at_work, relay, 56);
    // A successful ping through the relay's WireGuard interface proves that the earlier probe has been processed. The
    // evicted host can't get a reply, so a remaining member sends the ping.
    until("a member still reaches the relay", || answers(&at_home, relay, 56));
    assert_eq!(probe.fate(), Fate::Blocked);
    home.ask(home.client.leave()).unwrap();
    assert!(!links(&at_home).contains(&"nn-wg".to_owned()));
}

/// Checks that a container reaches a server on the other host by name, by virtual IP and by published port. Returns the
/// client's namespace, the server's address and an open connection.
fn talk(lab: &Lab, home: &Daemon, work: &Daemon) -> (std::path::PathBuf, IpAddr, Call) {
    home.create("overlay", "web", false);
    until_known(std::slice::from_ref(work), "web");
    let (name, network, ports) =
        ("api".to_owned(), "web".to_owned(), vec!["8080:80".parse().unwrap()]);
    let service = CreateService { name, network, ports, ..CreateService::default() };
    let vip: IpAddr =
        work.ask(work.client.create_service(&service)).unwrap().vips[0].parse().unwrap();
    let (near, far) = (lab.namespace("near"), lab.namespace("far"));
    home.attach_slowly("web", "near", &near);
    let there = work.ask(work.client.attach_endpoint(&serving("web", "far", &far))).unwrap();
    work.until_ready(&there);
    serve_as(&far, "0.0.0.0:80", "far");
    until("the MTU follows", || by_hand(&near, "ip link show eth0").contains("mtu 1370 "));
    for address in addresses(&there) {
        until("large packets pass", || answers(&near, address, 3_000));
    }
    until("the name is known", || short(&near, "far A").len() == 1);
    let published = "192.168.1.2:8080".parse().unwrap();
    until("the port answers", || Call::to(&lab.hosts[2].namespace, published).is_ok());
    let call = Call::to(&near, SocketAddr::new(vip, 80)).unwrap();
    (near, addresses(&there)[0], call)
}

/// Checks that the relay forwards an encrypted network's traffic and sees only ESP packets.
fn sealed(lab: &Lab, home: &Daemon, work: &Daemon) {
    let options = [("encrypted".to_owned(), "true".to_owned())].into();
    let (name, driver) = ("secret".to_owned(), "overlay".to_owned());
    let wanted = CreateNetwork { name, driver, options, ..CreateNetwork::default() };
    home.ask(home.client.create_network(&wanted)).unwrap();
    until_known(std::slice::from_ref(work), "secret");
    let relay = &lab.hosts[0].namespace;
    let counting = "table ip spy { chain through { type filter hook forward priority 0; meta l4proto esp counter; udp dport 4790 counter; }; }";
    batch(relay, "nft", counting);
    let (near, far) = (lab.namespace("sealed-near"), lab.namespace("sealed-far"));
    home.attach_slowly("secret", "near", &near);
    let there = work.attach_slowly("secret", "far", &far);
    until("it passes", || answers(&near, addresses(&there)[0], 3_000));
    let seen = by_hand(relay, "nft list table ip spy");
    assert!(
        !seen.contains("esp counter packets 0 ") && seen.contains("4790 counter packets 0 "),
        "{seen}"
    );
}

fn explained(home: &Daemon, work: &Daemon) {
    for (daemon, why) in [
        (home, "both hosts are behind NAT"),
        (work, "a different source port for each destination"),
    ] {
        until("doctor says why", || {
            let mut found =
                findings(daemon).into_iter().filter(|finding| finding.cause == Cause::WireGuard);
            found.any(|finding| {
                !finding.is_fault
                    && finding.what.contains("relayed through host cloud")
                    && finding.what.contains(why)
            })
        });
    }
    until_well(home);
}

/// The relay sends no clear text, forwards nothing out of WireGuard, and accepts WireGuard addresses on no
/// other link.
fn guarded(lab: &Lab, cloud: &Daemon, home: &mut Daemon, at_home: &Path) {
    let (relay, stranger) = (&lab.hosts[0].namespace, &lab.hosts[3].namespace);
    let outside = by_hand(relay, "nft list table ip cloud");
    assert!(outside.contains("counter packets 0 "), "{outside}");
    by_hand(relay, "sysctl -qw net.ipv4.ip_forward=1");
    let key = by_hand(relay, "wg show nn-wg public-key");
    let spy = "table ip spy { chain in { type filter hook prerouting priority -400; udp dport 9 counter; }; }";
    batch(stranger, "nft", spy);
    batch(relay, "nft", spy);
    // Act as a malicious administrator of a member host, who routes a packet for the relay's LAN into the WireGuard
    // interface.
    home.kill();
    by_hand(at_home, &format!("wg set nn-wg peer {} allowed-ips 0.0.0.0/0", key.trim()));
    by_hand(at_home, "ip route add 192.0.2.4 dev nn-wg");
    let probe = Probe::datagram(at_home, &Flow::to(at_home, "192.0.2.4:9".parse().unwrap()));
    // Ping the relay after the probe. WireGuard keeps a peer's packets in order, so a reply proves that the relay has
    // handled the probe.
    until("the marker is answered", || answers(at_home, cloud.tunnel_address(), 56));
    assert_eq!(probe.fate(), Fate::Blocked);
    by_hand(at_home, "ip route del 192.0.2.4 dev nn-wg");
    home.start();
    assert!(
        by_hand(relay, "nft list chain ip spy in").contains(&format!("counter packets {PACKETS} "))
    );
    assert!(by_hand(stranger, "nft list chain ip spy in").contains("counter packets 0 "));

    let neighbour = &lab.hosts[2].namespace;
    serve(at_home, "0.0.0.0:9");
    until("the neighbour reaches the host", || ask(neighbour, "192.168.1.2:9").is_some());
    let counting = "table ip spy { chain in { type filter hook input priority 0; iifname eth0 ip saddr 244.0.0.0/6 counter; }; }";
    batch(at_home, "nft", counting);
    let forged = cloud.tunnel_address();
    batch(
        neighbour,
        "ip",
        &format!("address add {forged}/32 dev lan\nroute add 192.168.1.2 dev lan src {forged}"),
    );
    assert!(is_silent(neighbour, "192.168.1.2".parse().unwrap()));
    batch(neighbour, "ip", &format!("address del {forged}/32 dev lan"));
    assert!(by_hand(at_home, "nft list table ip spy").contains("counter packets 0 "));
}
