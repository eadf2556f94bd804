//! The traffic that the WireGuard link admits, and clusters that use IPv6.

use std::{fs, io::ErrorKind, net::UdpSocket, path::Path};

use netnode_api::wireguard::Stage;

use super::{
    site::{Router, batch, behind, found, join, lab_with_module, router, until_path},
    switch::{switch, until_stage},
};
use crate::{
    daemon::{Daemon, members, until},
    lab::{Lab, by_hand, inside},
    ping::answers,
    silence::{Fate, Probe},
    talk::{Call, serve, serve_as},
};

#[test]
fn a_cluster_member_cannot_reach_another_hosts_lan_address_through_wireguard() {
    let test = "a_cluster_member_cannot_reach_another_hosts_lan_address_through_wireguard";
    let Some(lab) = lab_with_module(test, 2) else { return };
    let (at_cloud, strict) = (&lab.hosts[0].namespace, router(&lab, 1, Router::Strict));
    let at_home = behind(&lab, strict, "home", 2);
    let (mut cloud, token) = found(at_cloud, "cloud");
    let home = join(&at_home, "home", &token, "192.0.2.1");
    until_path(&home, &cloud, "direct");
    until("the guards are there", || {
        by_hand(&at_home, "nft list ruleset").contains("wireguard-in")
    });
    serve(&at_home, "0.0.0.0:5432");
    cloud.kill();
    let peer = by_hand(at_cloud, "wg show nn-wg allowed-ips");
    let (key, allowed) = peer.trim().split_once('\t').unwrap();
    let allowed = allowed.replace(' ', ",");
    by_hand(at_cloud, &format!("wg set nn-wg peer {key} allowed-ips {allowed},192.168.1.2/32"));
    by_hand(at_cloud, "ip route add 192.168.1.2 dev nn-wg");
    let probe = Probe::connect(at_cloud, "192.168.1.2:5432");
    until("a later packet is answered", || answers(at_cloud, home.tunnel_address(), 56));
    assert_eq!(probe.fate(), Fate::Blocked);
}

/// Forwards port 9000 of a host to a server behind a bridge, as Docker does for a published port.
fn publish(lab: &Lab, host: &Path) {
    let app = lab.namespace("app");
    let bridge = format!("link add docker0 up type veth peer name eth0 netns {}", app.display());
    batch(host, "ip", &format!("{bridge}\naddress add 172.17.0.1/24 dev docker0"));
    let own =
        "link set eth0 up\naddress add 172.17.0.2/24 dev eth0\nroute add default via 172.17.0.1";
    batch(&app, "ip", own);
    by_hand(host, "sysctl -qw net.ipv4.ip_forward=1");
    let rules = "table ip ports { chain pre { type nat hook prerouting priority -100; tcp dport 9000 dnat to 172.17.0.2:80; }; }";
    batch(host, "nft", rules);
    serve_as(&app, "0.0.0.0:80", "app");
}

#[test]
fn only_the_ports_that_a_setting_names_are_reachable_through_the_tunnel() {
    let test = "only_the_ports_that_a_setting_names_are_reachable_through_the_tunnel";
    let Some(lab) = Lab::new(test, 2) else { return };
    let [cloud, home] = [0, 1].map(|host| &*lab.hosts[host].namespace);
    let (mut daemons, file) = (members(&lab, 2), tempfile::NamedTempFile::new().unwrap());
    publish(&lab, home);
    for at in ["0.0.0.0:22", "0.0.0.0:445"] {
        serve_as(home, at, "home");
    }
    let inner = daemons[1].tunnel_address();
    let is_closed = |port: u16| {
        let probe = Probe::connect(cloud, &format!("{inner}:{port}"));
        until("a later packet is answered", || answers(cloud, inner, 56));
        probe.fate() == Fate::Blocked
    };
    let is_open = |port: u16| Call::to(cloud, (inner, port).into()).is_ok();
    for at in ["192.0.2.2:445", "192.0.2.2:9000"] {
        until("the LAN reaches the port", || Call::to(cloud, at.parse().unwrap()).is_ok());
    }
    assert!([22, 445, 9000].into_iter().all(is_closed));

    // After a reboot, the rules are there before the link.
    daemons[1].kill();
    by_hand(home, "ip link delete nn-wg");
    by_hand(home, "nft delete table inet netnode");
    daemons[1].add_flags(&["--config", file.path().to_str().unwrap()]);
    daemons[1].start();
    assert!(by_hand(home, "nft list table inet netnode").contains("wireguard-host"));

    let reload = |daemon: &Daemon, text: &str| {
        fs::write(file.path(), text).unwrap();
        daemon.ask(daemon.client.reload()).unwrap();
    };
    reload(&daemons[1], "wireguard_open_ports = \"445, 9000\"\n");
    until("the named ports open", || is_open(445) && is_open(9000));
    assert!(is_closed(22));
    let mut call = Call::to(cloud, (inner, 445).into()).unwrap();

    // An upgrade from 0.5.0, whose file lacks the list of SSH ports, keeps SSH and the open connections.
    daemons[1].stop();
    fs::write(file.path(), "").unwrap();
    let path = daemons[1].state("wireguard.json");
    let mut stored: serde_json::Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    assert!(stored.as_object_mut().unwrap().remove("ssh_ports").is_some());
    fs::write(&path, stored.to_string()).unwrap();
    daemons[1].start();
    until("only SSH is open", || is_open(22) && is_closed(445));
    call.goes_on().unwrap();
    reload(&daemons[1], "wireguard_open_ports = \"none\"\n");
    until("SSH is closed", || is_closed(22));
}

#[test]
fn tailscales_probes_do_not_pass_through_the_tunnel_even_if_both_ends_send_them() {
    let test = "tailscales_probes_do_not_pass_through_the_tunnel_even_if_both_ends_send_them";
    let Some(lab) = Lab::new(test, 2) else { return };
    let daemons = members(&lab, 2);
    let inner = [0, 1].map(|host| daemons[host].tunnel_address());
    let passes = |port: u16, payload: &str| {
        let sockets = [0, 1].map(|host| {
            inside(&lab.hosts[host].namespace, || UdpSocket::bind(("0.0.0.0", port)).unwrap())
        });
        for host in [0, 1, 0, 1] {
            sockets[host].send_to(payload.as_bytes(), (inner[1 - host], port)).unwrap();
            until("a later packet is answered", || {
                answers(&lab.hosts[host].namespace, inner[1 - host], 56)
            });
        }
        sockets.iter().any(|it| it.set_nonblocking(true).and(it.recv(&mut [0; 64])).is_ok())
    };
    assert!(passes(5000, "each end takes this for a reply"));
    assert!(!passes(41_641, "anything") && !passes(5001, "TS💬 on another port"));
}

#[test]
fn icmp_errors_from_a_router_whose_address_is_in_the_wireguard_subnet_are_not_dropped() {
    let Some(lab) = Lab::new(
        "icmp_errors_from_a_router_whose_address_is_in_the_wireguard_subnet_are_not_dropped",
        1,
    ) else {
        return;
    };
    let hop = router(&lab, 0, Router::Open);
    let rules = "table ip as {
        chain out { type filter hook postrouting priority 200; icmp type destination-unreachable ip saddr set 244.5.0.1; }
    }";
    batch(hop, "nft", rules);
    let host = behind(&lab, hop, "cloud", 2);
    let _cloud = found(&host, "cloud");
    until("the guards are there", || by_hand(&host, "nft list ruleset").contains("wireguard-in"));
    let socket = inside(&host, || UdpSocket::bind("0.0.0.0:0").unwrap());
    socket.connect("192.168.1.1:9").unwrap();
    until("the error arrives", || {
        socket.send(&[0]).is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
    });
}

#[test]
fn ipv6_only_hosts_join_with_wireguard_and_stay_connected_after_it_is_turned_off() {
    let test = "ipv6_only_hosts_join_with_wireguard_and_stay_connected_after_it_is_turned_off";
    let Some(lab) = Lab::new(test, 2) else { return };
    let [mut cloud, mut home] = [(0, "cloud"), (1, "home")].map(|(host, name)| {
        by_hand(&lab.hosts[host].namespace, "ip -4 address flush dev eth0");
        let mut daemon = Daemon::anywhere(&lab.hosts[host].namespace, name);
        daemon.use_default_listen();
        daemon
    });
    cloud.once(&["init"]);
    cloud.start();
    let token = cloud.ask(cloud.client.token()).unwrap();
    assert_eq!(token.address, format!("[{}]:7940", lab.hosts[0].v6));
    home.once(&["join", &token.text, &token.address]);
    home.start();
    until_path(&home, &cloud, "direct [");
    let mut daemons = [cloud, home];
    until_stage(&daemons, Stage::On);
    switch(&daemons[0], false, false).unwrap();
    until_stage(&daemons, Stage::Off);
    daemons[1].stop();
    // A host that joined with 0.2.0 doesn't have this file.
    fs::remove_file(daemons[1].state("ipv6")).unwrap();
    daemons[1].start();
    let address = daemons[1].ask(daemons[1].client.status()).unwrap().address;
    assert_eq!(address, format!("[{}]:7940", lab.hosts[1].v6));
    until_stage(&daemons, Stage::Off);
}

#[test]
fn dual_stack_hosts_advertise_ipv4_without_wireguard_if_a_member_has_no_ipv6() {
    let test = "dual_stack_hosts_advertise_ipv4_without_wireguard_if_a_member_has_no_ipv6";
    let Some(lab) = Lab::new(test, 4) else { return };
    by_hand(&lab.hosts[3].namespace, "ip -6 address flush dev eth0 scope global");
    let mut daemons = [0, 1, 2, 3].map(|host| {
        by_hand(&lab.hosts[host].namespace, "ip route add default via 192.0.2.254");
        let mut daemon = Daemon::anywhere(&lab.hosts[host].namespace, &format!("n{host}"));
        daemon.use_default_listen();
        daemon
    });
    let token = daemons[0].once(&["init"]);
    daemons[0].start();
    let first = &lab.hosts[0];
    for (host, address) in [(1, &first.v6), (2, &first.v6), (3, &first.v4)] {
        daemons[host].once(&["join", &token, address]);
        daemons[host].start();
        daemons[..host].iter().for_each(|other| until_path(&daemons[host], other, "direct"));
    }
    until_stage(&daemons, Stage::On);
    switch(&daemons[0], false, false).unwrap();
    until_stage(&daemons, Stage::Off);
    for (daemon, host) in daemons.iter().zip(&lab.hosts) {
        let address = daemon.ask(daemon.client.status()).unwrap().address;
        assert_eq!(address, format!("{}:7940", host.v4));
    }
}
