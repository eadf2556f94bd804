//! Hosts find their best path again automatically: after an outage, in a renumbered LAN, over a private network, and beside
//! a forwarded port.

use std::fs;

use super::site::{
    Router, batch, behind, findings, found, join, private_hosts_file, renumber, router, until_path,
    way,
};
use crate::{
    daemon::{Daemon, until, until_slowly},
    lab::{Lab, by_hand},
};

#[test]
fn host_behind_nat_reconnects_after_an_uplink_outage() {
    let Some(lab) = Lab::new("host_behind_nat_reconnects_after_an_uplink_outage", 2) else {
        return;
    };
    let strict = router(&lab, 1, Router::Strict);
    let (cloud, token) = found(&lab.hosts[0].namespace, "cloud");
    let home = join(&behind(&lab, strict, "home", 2), "home", &token, "192.0.2.1");
    until_path(&home, &cloud, "direct");
    let rules = "table ip line {
        counter handshakes {}
        chain seen { type filter hook prerouting priority -300; iifname lan udp length 156 counter name handshakes; }
        chain down { type filter hook prerouting priority -250; drop; }
    }";
    batch(strict, "nft", rules);
    until_slowly("the host keeps dialling", || {
        let counter = by_hand(strict, "nft list counter ip line handshakes");
        let mut words = counter.split_whitespace().skip_while(|word| *word != "packets");
        words.nth(1).unwrap().parse::<u32>().unwrap() >= 5
    });
    by_hand(strict, "conntrack -F");
    by_hand(strict, "nft delete table ip line");
    until_path(&home, &cloud, "direct");
}

#[test]
fn host_that_lost_its_state_file_still_finds_the_public_host_by_name() {
    let test = "host_that_lost_its_state_file_still_finds_the_public_host_by_name";
    let Some(lab) = Lab::new(test, 2) else { return };
    let hosts_file = private_hosts_file("192.0.2.1 cloud.example.org\n");
    let at = behind(&lab, router(&lab, 1, Router::Strict), "home", 2);
    let (cloud, token) = found(&lab.hosts[0].namespace, "cloud");
    let mut home = join(&at, "home", &token, "cloud.example.org");
    until_path(&home, &cloud, "direct");
    home.stop();
    fs::remove_file(home.state("wireguard.json")).unwrap();
    by_hand(&at, "ip link del nn-wg");
    renumber(&lab, 0, 101);
    fs::write(&hosts_file, "192.0.2.101 cloud.example.org\n").unwrap();
    home.start();
    until_slowly("the name leads to the new address", || {
        way(&home, "cloud") == "direct 192.0.2.101:7941"
    });
}

#[test]
fn hosts_that_lose_their_state_file_before_the_first_start_use_wireguard() {
    let test = "hosts_that_lose_their_state_file_before_the_first_start_use_wireguard";
    let Some(lab) = Lab::new(test, 2) else { return };
    let start_without_file = |host: usize, name, command: &[&str]| {
        let mut daemon = Daemon::anywhere(&lab.hosts[host].namespace, name);
        let output = daemon.once(command);
        fs::remove_file(daemon.state("wireguard.json")).unwrap();
        daemon.start();
        assert!(daemon.ask(daemon.client.wireguard()).unwrap().on);
        until("the file has replaced its copy", || {
            daemon.state("wireguard.json").exists()
                && !daemon.state("initial-wireguard.json").exists()
        });
        (daemon, output)
    };
    let (one, token) = start_without_file(0, "one", &["init"]);
    let (two, _) = start_without_file(1, "two", &["join", &token, "192.0.2.1:7117"]);
    until_path(&one, &two, "direct");
}

#[test]
fn hosts_of_one_lan_find_each_other_with_new_addresses() {
    let Some(lab) = Lab::new("hosts_of_one_lan_find_each_other_with_new_addresses", 1) else {
        return;
    };
    let strict = router(&lab, 0, Router::Strict);
    let hosts = [("one", 2), ("two", 3)].map(|(name, last)| behind(&lab, strict, name, last));
    let (mut one, token) = found(&hosts[0], "one");
    let mut two = join(&hosts[1], "two", &token, "192.168.1.2");
    until_path(&one, &two, "direct");
    one.stop();
    two.stop();
    for (host, last) in hosts.iter().zip([20, 21]) {
        let address = format!("address add 192.168.178.{last}/24 dev eth0");
        let lines = [
            "link del nn-wg",
            "address flush dev eth0",
            &address,
            "route add default via 192.168.178.1",
        ];
        batch(host, "ip", &lines.join("\n"));
    }
    one.start();
    two.start();
    until_path(&one, &two, "direct 192.168.178.");
}

#[test]
fn public_hosts_use_their_private_network_whenever_it_works() {
    let test = "public_hosts_use_their_private_network_whenever_it_works";
    let Some(lab) = Lab::new(test, 2) else { return };
    let [first, second] = [0, 1].map(|host| &lab.hosts[host].namespace);
    by_hand(
        first,
        &format!("ip link add eth1 type veth peer name eth1 netns {}", second.display()),
    );
    let [mut one, mut two] = [(first, "one", 1), (second, "two", 2)].map(|(at, name, last)| {
        batch(at, "ip", &format!("address add 10.9.0.{last}/24 dev eth1\nlink set eth1 up"));
        let mut daemon = Daemon::anywhere(at, name);
        daemon.set("NETNODE_ADVERTISE", &format!("192.0.2.{last}:7117"));
        daemon.set("NETNODE_ADVERTISE_FURTHER", &format!("10.9.0.{last}"));
        daemon.set("NETNODE_WIREGUARD_MTU", "1300");
        daemon
    });
    let token = one.once(&["init"]);
    one.start();
    two.once(&["join", &token, "192.0.2.1:7117"]);
    two.start();
    until_path(&one, &two, "direct 10.9.0.");
    assert!(by_hand(first, "ip link show nn-wg").contains("mtu 1300"));
    by_hand(first, "ip link set eth1 down");
    until_path(&one, &two, "direct 192.0.2.");
    by_hand(first, "ip link set eth1 up");
    until_path(&one, &two, "direct 10.9.0.");
}

#[test]
fn a_port_forwarded_host_is_reached_directly_on_its_lan_and_leave_warns_of_losing_it() {
    let test = "a_port_forwarded_host_is_reached_directly_on_its_lan_and_leave_warns_of_losing_it";
    let Some(lab) = Lab::new(test, 2) else { return };
    let [home, office] = [0, 1].map(|host| router(&lab, host, Router::Strict));
    let forwarding = "add chain ip router pre { type nat hook prerouting priority -100; }
        add rule ip router pre ip daddr 192.0.2.1 udp dport 7941 dnat to 192.168.1.2
        add rule ip router pre ip daddr 192.0.2.1 tcp dport 7117 dnat to 192.168.1.2
        add rule ip router post ip saddr 192.168.1.0/24 ct status dnat masquerade
        insert rule ip router through ct status dnat accept";
    batch(home, "nft", forwarding);
    let (nas, token) = found(&behind(&lab, home, "nas", 2), "nas");
    let pi = join(&behind(&lab, home, "pi", 3), "pi", &token, "192.0.2.1");
    let work = join(&behind(&lab, office, "work", 4), "work", &token, "192.0.2.1");
    until_slowly("the LAN is used", || way(&pi, "nas") == "direct 192.168.1.2:7941");
    until_path(&pi, &work, "direct 192.0.2.");
    let left = nas.ask(nas.client.force_leave()).unwrap();
    assert!(left.warnings.concat().contains("the only public host"), "{left:?}");
    until("doctor says what is missing", || {
        findings(&work)
            .iter()
            .any(|finding| finding.what.contains("has no publicly reachable host"))
    });
}
