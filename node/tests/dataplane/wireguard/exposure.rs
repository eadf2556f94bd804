//! The traffic that the WireGuard link admits, and clusters that use IPv6.

use std::{fs, io::ErrorKind, net::UdpSocket};

use netnode_api::wireguard::Stage;

use super::{
    site::{Router, batch, behind, found, join, lab, router, until_path},
    switch::{switch, until_stage},
};
use crate::{
    daemon::{Daemon, until},
    lab::{by_hand, inside},
    silence::is_blocked,
    talk::{ask, serve},
};

#[test]
fn a_cluster_member_cannot_reach_another_hosts_lan_address_through_wireguard() {
    let test = "a_cluster_member_cannot_reach_another_hosts_lan_address_through_wireguard";
    let Some(lab) = lab(test, 2) else { return };
    let (at_cloud, strict) = (&lab.hosts[0].namespace, router(&lab, 1, Router::Strict));
    let at_home = behind(&lab, strict, "home", 2);
    let (mut cloud, token) = found(at_cloud, "cloud");
    let home = join(&at_home, "home", &token, "192.0.2.1");
    until_path(&home, &cloud, "direct");
    until("the guards are there", || {
        by_hand(&at_home, "nft list ruleset").contains("wireguard-in")
    });
    serve(&at_home, "0.0.0.0:5432");
    let inner = home.ask(home.client.status()).unwrap().address.replace(":7117", ":5432");
    cloud.kill();
    let peer = by_hand(at_cloud, "wg show nn-wg allowed-ips");
    let (key, allowed) = peer.trim().split_once('\t').unwrap();
    let allowed = allowed.replace(' ', ",");
    by_hand(at_cloud, &format!("wg set nn-wg peer {key} allowed-ips {allowed},192.168.1.2/32"));
    by_hand(at_cloud, "ip route add 192.168.1.2 dev nn-wg");
    assert!(is_blocked(at_cloud, "192.168.1.2:5432"));
    until("the inner address answers", || ask(at_cloud, &inner).is_some());
}

#[test]
fn icmp_errors_from_a_router_whose_address_is_in_the_wireguard_subnet_are_not_dropped() {
    let Some(lab) = lab(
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
    let Some(lab) = lab(test, 2) else { return };
    let [mut cloud, mut home] = [(0, "cloud"), (1, "home")].map(|(host, name)| {
        by_hand(&lab.hosts[host].namespace, "ip -4 address flush dev eth0");
        let mut daemon = Daemon::anywhere(&lab.hosts[host].namespace, name);
        daemon.use_default_listen();
        daemon
    });
    cloud.once(&["init", "--wireguard"]);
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
    let Some(lab) = lab(test, 4) else { return };
    by_hand(&lab.hosts[3].namespace, "ip -6 address flush dev eth0 scope global");
    let mut daemons = [0, 1, 2, 3].map(|host| {
        by_hand(&lab.hosts[host].namespace, "ip route add default via 192.0.2.254");
        let mut daemon = Daemon::anywhere(&lab.hosts[host].namespace, &format!("n{host}"));
        daemon.use_default_listen();
        daemon
    });
    let token = daemons[0].once(&["init", "--wireguard"]);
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
