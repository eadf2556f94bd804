//! The traffic that the WireGuard link admits, and joining an IPv6-only host.

use std::{io::ErrorKind, net::UdpSocket};

use super::site::{Router, batch, behind, found, join, lab, router, until_path};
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
fn a_new_host_can_join_an_ipv6_only_member_at_the_join_address_that_it_prints() {
    let test = "a_new_host_can_join_an_ipv6_only_member_at_the_join_address_that_it_prints";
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
}
