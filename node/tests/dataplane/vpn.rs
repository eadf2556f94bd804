//! Tests a cluster over an existing VPN, as in `docs/guides/vpn.md`: first plain `wg-quick`, then `wg-quick` with the
//! routing rules, packet filter and MTU of Tailscale.

use std::{fs, path::Path, process::Command};

use netdb_tests::skips;

use crate::{
    daemon::{Daemon, addresses, members_advertising, until, until_known, use_clear_text},
    lab::{Lab, by_hand, inside},
    names::short,
    ping::answers,
    talk::{ask, serve},
};

/// The addresses of the hosts in the VPN.
const VPN_ADDRESSES: [&str; 2] = ["100.64.0.1", "100.64.0.2"];
/// WireGuard key pairs (private, public) that are used only in this test.
const KEYS: [(&str, &str); 2] = [
    (
        "CAgICAgICAgICAgICAgICAgICAgICAgICAgICAgICEA=",
        "N8lGvdVlWafnRXIGrQXWmbtLvOocy2+YuihMQVYoKG0=",
    ),
    (
        "EBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEEA=",
        "OztUG1EXfGsWeiS4XRnWc7W7Z6OaslD0qIswGyLe8nA=",
    ),
];
/// Firewall rules that block all inbound IPv4 traffic on the underlay except for the VPN's UDP port.
const UNDERLAY_RULES: [&str; 4] = [
    "nft add table ip outside",
    "nft add chain ip outside input { type filter hook input priority 0 ; }",
    "nft add rule ip outside input iifname eth0 udp dport 51820 accept",
    "nft add rule ip outside input iifname eth0 drop",
];
/// Imitates Tailscale, which keeps its routes in a table that precedes `main`, and drops packets from its address range
/// on other interfaces.
const LIKE_TAILSCALE: &str = "MTU = 1280
Table = 52
FwMark = 0x80000
PostUp = ip rule add pref 5210 fwmark 0x80000/0xff0000 lookup main
PostUp = ip rule add pref 5250 fwmark 0x80000/0xff0000 unreachable
PostUp = ip rule add pref 5270 lookup 52
PostUp = nft add rule ip outside input iifname != { vpn0, lo } ip saddr 100.64.0.0/10 drop
";

#[test]
fn containers_connect_over_wg_quick_and_tailscale_routing_rules() {
    let test = "containers_connect_over_wg_quick_and_tailscale_routing_rules";
    let Some(lab) = Lab::new(test, 2) else { return };
    let hosts: Vec<&Path> = lab.hosts.iter().map(|host| &*host.namespace).collect();
    if !has_wireguard(&lab.namespace("trial")) {
        return skips::left_to_vm(test, "this machine has no WireGuard, or no wg-quick");
    }
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("vpn0.conf");
    let wg_quick = |verb: &str, more: &str| {
        for (own, host) in hosts.iter().enumerate() {
            fs::write(&file, config(&lab, own, more)).unwrap();
            by_hand(host, &format!("wg-quick {verb} {}", file.display()));
        }
    };
    for (host, rule) in hosts.iter().flat_map(|host| UNDERLAY_RULES.map(|rule| (host, rule))) {
        by_hand(host, rule);
    }
    wg_quick("up", "");
    use_clear_text();
    let mut daemons = members_advertising(&lab, &["100.64.0.1:7117", "100.64.0.2:7117"]);
    daemons[0].create("overlay", "web", false);
    until_known(&daemons, "web");
    let (near, far) = (lab.namespace("near"), lab.namespace("far"));
    daemons[0].attach_slowly("web", "near", &near);
    let there = daemons[1].publish("web", "far", &far, &["8080:80"]).unwrap();
    daemons[1].until_ready(&there);
    serve(&far, "0.0.0.0:80");
    let works = |daemons: &[Daemon], mtu: &str| {
        until("the MTU follows", || by_hand(&near, "ip link show eth0").contains(mtu));
        for address in addresses(&there) {
            until("large packets pass", || answers(&near, address, 3_000));
        }
        until("the name is known", || short(&near, "far A").len() == 1);
        until("the port answers", || {
            ask(hosts[0], &format!("{}:8080", VPN_ADDRESSES[1])).is_some()
        });
        until("doctor finds no fault", || {
            let found = daemons[0].ask(daemons[0].client.doctor()).unwrap().findings;
            !found.iter().any(|finding| finding.is_fault)
        });
    };
    works(&daemons, "mtu 1370 ");

    // netnode starts before the VPN, as at a boot.
    wg_quick("down", "");
    daemons[1].kill();
    daemons[1].start();
    wg_quick("up", LIKE_TAILSCALE);
    // The network has IPv6, which needs an MTU of at least 1280, so the overlay's packets are fragmented inside the
    // VPN.
    works(&daemons, "mtu 1280 ");
}

fn has_wireguard(namespace: &Path) -> bool {
    let works = |words: &[&str]| {
        let done = inside(namespace, || Command::new(words[0]).args(&words[1..]).output());
        done.is_ok_and(|done| done.status.success())
    };
    works(&["ip", "link", "add", "vpn0", "type", "wireguard"]) && works(&["wg-quick", "--help"])
}

fn config(lab: &Lab, own: usize, more: &str) -> String {
    let (other, (private, _)) = (1 - own, KEYS[own]);
    let (public, endpoint) = (KEYS[other].1, &lab.hosts[other].v4);
    format!(
        "[Interface]\nPrivateKey = {private}\nAddress = {}/32\nListenPort = 51820\n{more}\n\
         [Peer]\nPublicKey = {public}\nAllowedIPs = {}/32\nEndpoint = {endpoint}:51820\nPersistentKeepalive = 25\n",
        VPN_ADDRESSES[own], VPN_ADDRESSES[other]
    )
}
