//! Hosts with routing rules of their own: a VPN that takes all traffic, and a second uplink that is routed by source.

use std::path::{Path, PathBuf};

use netnode_api::services::CreateService;

use crate::{
    daemon::until,
    ingress::{create, plug},
    lab::by_hand,
    outbound::Site,
    talk::{Call, Flow, ask, serve_as},
};

/// Connects a new namespace to a host. The link has the same name at both ends.
fn wire(site: &Site, host: usize, name: &str) -> PathBuf {
    let far = site.sandbox(&format!("{name}-{host}"));
    let add = format!("ip link add {name} type veth peer name {name} netns {}", far.display());
    by_hand(site.host(host), &add);
    for end in [site.host(host), &far] {
        by_hand(end, &format!("ip link set {name} up"));
    }
    far
}

fn ip(at: &Path, commands: &[&str]) {
    for command in commands {
        by_hand(at, &format!("ip {command}"));
    }
}

/// Sets up two hosts. Port 8080 is published for a service with a backend on the second host, and port 8081 of the
/// first host for a local container. Also returns that container's namespace.
fn site(test: &str) -> Option<(Site, PathBuf)> {
    let site = Site::new(test, 2)?;
    create(&site, &["tcp", "udp"], CreateService::default());
    plug(&site, 1);
    let direct = site.lab.namespace("direct");
    serve_as(&direct, "[::]:80", "direct");
    site.daemons[0].publish("web", "direct", &direct, &["8081:80", "8081:80/udp"]).unwrap();
    Some((site, direct))
}

fn until_answered(from: &Path, hosts: &[&str]) {
    for to in hosts.iter().flat_map(|host| [8080, 8081].map(|port| format!("{host}:{port}"))) {
        let (what, at) = (format!("{to} from {}", from.display()), to.parse().unwrap());
        until(&what, || Flow::to(from, at).poll().is_ok() && Call::to(from, at).is_ok());
    }
}

#[test]
fn full_tunnel_vpn_does_not_break_published_ports_or_egress() {
    let Some((site, direct)) = site("full_tunnel_vpn_does_not_break_published_ports_or_egress")
    else {
        return;
    };
    let on_all = |commands: &[&str]| {
        for (host, family) in [(0, 4), (0, 6), (1, 4), (1, 6)] {
            for command in commands {
                by_hand(site.host(host), &format!("ip -{family} {command}"));
            }
        }
    };
    for host in 0..2 {
        let far = wire(&site, host, "vpn");
        ip(&far, &["address add 203.0.113.9/32 dev vpn", "route add default dev vpn"]);
        ip(
            site.host(host),
            &[
                "address add 100.64.0.1/32 dev vpn",
                "route add throw 192.0.2.0/24 table 52",
                "route add throw 2001:db8::/64 table 52",
            ],
        );
    }
    let works = || {
        for from in [site.outside(), site.host(0), &direct] {
            until_answered(from, &["192.0.2.1", "[2001:db8::1]"]);
        }
        // Outbound traffic from containers follows the host's routing, so it goes through the VPN.
        until("it gets out", || {
            ask(&direct, "203.0.113.9:80").as_deref() == Some("::ffff:100.64.0.1")
        });
    };
    // Add routing rules like Tailscale's, then like wg-quick's. wg-quick sets no priority, so its rules precede all
    // others.
    on_all(&["route add default dev vpn table 52", "rule add pref 5270 lookup 52"]);
    works();
    on_all(&[
        "rule add not fwmark 51820 lookup 52",
        "rule add lookup main suppress_prefixlength 0",
    ]);
    works();
    on_all(&["rule del lookup 52", "rule del lookup 52", "rule del suppress_prefixlength 0"]);
    until("ours are as without a VPN", || {
        let rules = by_hand(site.host(0), "ip rule");
        rules.lines().filter(|rule| rule.contains("proto 110")).all(|rule| rule.starts_with("3007"))
    });
    ip(site.host(0), &["rule add pref 1 lookup 52"]);
    until("a rule that leaves no room is named", || {
        let found = site.daemons[0].ask(site.daemons[0].client.doctor()).unwrap();
        found.findings.iter().any(|finding| finding.what.starts_with("routing rule 1 "))
    });
}

#[test]
fn published_ports_reply_through_the_incoming_uplink() {
    let Some((site, direct)) = site("published_ports_reply_through_the_incoming_uplink") else {
        return;
    };
    let (host, far, beside) = (site.host(0), wire(&site, 0, "eth1"), wire(&site, 0, "docker0"));
    by_hand(host, "sysctl -qw net.ipv4.conf.all.rp_filter=0 net.ipv4.conf.eth1.rp_filter=0");
    ip(
        &far,
        &[
            "address add 198.51.100.254/24 dev eth1",
            "address add 203.0.113.9/32 dev eth1",
            "route add 198.51.100.1 dev eth1 src 203.0.113.9",
            "address add fe80::9/64 dev eth1 nodad",
            "address add 2001:db8:9::9/128 dev eth1 nodad",
            "route add 2001:db8:1::/64 dev eth1",
        ],
    );
    ip(&beside, &["address add 100.64.0.2/24 dev docker0", "route add default via 100.64.0.1"]);
    ip(
        host,
        &[
            "address add 100.64.0.1/24 dev docker0",
            "address add 198.51.100.1/24 dev eth1",
            "address add 2001:db8:1::1/64 dev eth1 nodad",
            "route add default via 192.0.2.3",
            "route add default via 198.51.100.254 table 79",
            "route add default via fe80::9 dev eth1 table 79",
            "rule add from 198.51.100.1 table 79",
            "-6 rule add from 2001:db8:1::/64 table 79",
        ],
    );
    for from in [&*far, host, &direct] {
        until_answered(from, &["198.51.100.1", "[2001:db8:1::1]"]);
    }
    until_answered(&beside, &["198.51.100.1"]);
    until_answered(site.outside(), &["192.0.2.1", "[2001:db8::1]"]);
    by_hand(host, "sysctl -qw net.ipv4.conf.eth1.rp_filter=1 net.ipv4.conf.all.src_valid_mark=0");
    let found = site.daemons[0].ask(site.daemons[0].client.doctor()).unwrap().findings;
    let strict = found.iter().find(|finding| finding.what.contains("rp_filter")).unwrap();
    by_hand(host, strict.command.as_deref().unwrap());
    until_answered(&far, &["198.51.100.1"]);
}
