//! Containers can reach other containers on the same host through published ports, but are otherwise isolated from
//! them.

use std::{fs, net::IpAddr, path::Path};

use netdb_tests::skips;
use netnode_api::services::CreateService;

use crate::{
    daemon::{serving, until},
    ingress::create,
    lab::{by_hand, inside},
    outbound::Site,
    silence::is_silent,
    talk::{ask, ask_udp},
};

/// The word after `key` in the output of a command.
fn word(at: &Path, command: &str, key: &str) -> String {
    let said = by_hand(at, command);
    said.split([' ', '/']).skip_while(|word| *word != key).nth(1).unwrap().to_owned()
}

#[test]
fn published_ports_are_reachable_from_containers_on_the_same_host() {
    let test = "published_ports_are_reachable_from_containers_on_the_same_host";
    let Some(site) = Site::new(test, 1) else { return };
    let (host, daemon) = (site.host(0), &site.daemons[0]);
    create(&site, &["tcp", "udp"], CreateService::default());
    let [backend, direct, client] = ["backend", "direct", "client"].map(|name| site.sandbox(name));
    daemon.ask(daemon.client.attach_endpoint(&serving("web", "backend", &backend))).unwrap();
    daemon.publish("web", "direct", &direct, &["8081:80", "8081:80/udp"]).unwrap();
    daemon.attach_slowly("web", "client", &client);
    for on in [0, 1] {
        let set =
            |name| fs::write(format!("/proc/sys/net/bridge/bridge-nf-call-{name}"), on.to_string());
        if inside(host, || set("iptables").and(set("ip6tables"))).is_err() && on == 1 {
            return skips::left_out(test, "br_netfilter is not loaded");
        }
        // Creating a bridge triggers netnode's check for `br_netfilter`. Docker loads that module when it creates its
        // own bridge.
        by_hand(host, &format!("ip link add docker{on} type bridge"));
        until("the ports follow", || {
            by_hand(host, "bridge -d link").contains("isolated off") == (on == 1)
        });
        for from in [&backend, &direct, &client] {
            for to in
                ["192.0.2.1:8080", "192.0.2.1:8081", "[2001:db8::1]:8080", "[2001:db8::1]:8081"]
            {
                until(to, || ask(from, to).is_some() && ask_udp(from, to).is_some());
            }
        }
    }
    // The containers can't reach each other directly, either over the gateway bridge or through the host.
    let own = |at: &Path, key| word(at, "ip address show dev gw0", key);
    let to: IpAddr = own(&direct, "inet").parse().unwrap();
    let pairs = [(&client, &direct), (&direct, &client)];
    for (from, other) in pairs {
        let address = own(other, "inet");
        assert!(is_silent(from, address.parse().unwrap()));
        assert!(!by_hand(other, "ip -4 neighbour").contains(&own(from, "ether")), "ARP passes");
    }
    for (from, other) in pairs {
        let (address, gateway) = (own(other, "inet"), word(from, "ip route show default", "via"));
        by_hand(from, &format!("ip route add {address} via {gateway}"));
    }
    assert!(is_silent(&client, to));
    for name in ["backend", "direct"] {
        daemon.ask(daemon.client.detach_endpoint("web", name)).unwrap();
    }
    until("the table goes", || !by_hand(host, "nft list tables").contains("bridge"));
}
