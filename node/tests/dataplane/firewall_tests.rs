//! Tests that netnode's probe packets detect firewalls that block a host's traffic, and that the commands suggested by
//! `doctor` fix them.

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    process::Command,
};

use netdb_tests::skips;
use netnode_api::{
    doctor::{Cause, Finding},
    endpoints::{AttachEndpoint, EndpointState},
    networks::CreateNetwork,
};

use crate::{
    access_host::plug_into_docker,
    daemon::{Daemon, addresses, until},
    doctor::{doctor, netdbctl, typed},
    lab::{by_hand, in_shell, inside},
    outbound::Site,
    outcomes::chain,
    silence::{Fate, Probe, is_blocked},
    talk::ask,
};

const FORWARD: &str = "nft add table inet filter && nft add chain inet filter f '{ type filter hook forward priority 10; policy drop; }'";

fn firewall_findings(daemon: &Daemon) -> Vec<Finding> {
    doctor(daemon).findings.into_iter().filter(|it| it.cause == Cause::Firewall).collect()
}

fn only_finding(daemon: &Daemon) -> Finding {
    let mut all = firewall_findings(daemon);
    assert_eq!(all.len(), 1, "{:?}", doctor(daemon).findings);
    all.remove(0)
}

#[test]
fn doctor_detects_a_chain_that_blocks_egress_and_its_fix_covers_networks_created_later() {
    let test =
        "doctor_detects_a_chain_that_blocks_egress_and_its_fix_covers_networks_created_later";
    let Some(site) = Site::new(test, 1) else { return };
    let (daemon, host) = (&site.daemons[0], site.host(0));
    in_shell(host, FORWARD);
    by_hand(host, "nft add rule inet filter f ct state established,related accept");
    by_hand(host, "nft add rule inet filter f ct status dnat accept");
    let sandbox = site.sandbox("w");
    let endpoint = daemon.publish("web", "w", &sandbox, &["8080:80"]).unwrap();
    assert_eq!(endpoint.state, EndpointState::Ready, "it still reaches other containers");
    assert!(endpoint.degraded[0].starts_with("inet filter/f blocks"), "{endpoint:?}");
    assert!(
        is_blocked(&sandbox, "192.0.2.2:80") && ask(site.outside(), "192.0.2.1:8080").is_some()
    );
    assert_eq!(only_finding(daemon).what, "inet filter/f blocks outbound traffic from containers");
    let (_, status) = netdbctl(&site.lab, 0, daemon, &["status"]);
    assert!(status.contains("1 fault") && status.contains("inet filter/f blocks"), "{status}");

    assert_eq!(typed(&site.lab, 0, daemon, &["--fix"]).0, 0);
    assert!(daemon.ask(daemon.client.endpoints()).unwrap()[0].degraded.is_empty());
    daemon.create("bridge", "later", false);
    let later = site.sandbox("later");
    assert!(daemon.attach("later", "later", &later).degraded.is_empty());
    assert!([sandbox, later].iter().all(|from| ask(from, "192.0.2.2:80").is_some()));
}

#[test]
fn firewall_probes_detect_blocked_replies_and_published_ports_without_leaving_the_host() {
    let test =
        "firewall_probes_detect_blocked_replies_and_published_ports_without_leaving_the_host";
    let Some(site) = Site::new(test, 1) else { return };
    let (daemon, host) = (&site.daemons[0], site.host(0));
    daemon.publish("web", "w", &site.sandbox("w"), &["8080:80"]).unwrap();
    let watch = "nft add table inet seen && nft add chain inet seen in '{ type filter hook prerouting priority -400; }' && \
                 nft add rule inet seen in meta l4proto '{ tcp, udp, icmp }' counter";
    in_shell(site.outside(), watch);
    in_shell(host, FORWARD);
    by_hand(host, "nft add rule inet filter f reject with icmpx admin-prohibited");
    by_hand(host, "nft insert rule inet filter f oifname eth0 accept");
    assert!(
        only_finding(daemon).what.ends_with("from containers and connections to published ports")
    );
    by_hand(host, "nft insert rule inet filter f iifname eth0 ct state established accept");
    let note = only_finding(daemon);
    assert!(
        note.what.contains("blocks connections to published ports")
            && !note.is_fault
            && !note.is_safe,
        "{note:?}"
    );
    by_hand(host, "nft insert rule inet filter f iifname eth0 ct status dnat tcp dport 80 accept");
    assert_eq!(firewall_findings(daemon), []);
    assert!(by_hand(site.outside(), "nft list table inet seen").contains("packets 0 "));
    until("nothing of the tests is left", || {
        !by_hand(host, "nft list tables").contains("netnode-test")
            && !by_hand(host, "tc qdisc show dev lo").contains("clsact")
    });
}

#[test]
fn firewall_probes_skip_an_ip_version_for_which_the_host_has_no_route() {
    let Some(site) =
        Site::new("firewall_probes_skip_an_ip_version_for_which_the_host_has_no_route", 1)
    else {
        return;
    };
    let (daemon, host) = (&site.daemons[0], site.host(0));
    in_shell(host, &FORWARD.replace("inet", "ip6"));
    daemon.attach("web", "w", &site.sandbox("w"));
    assert!(only_finding(daemon).what.starts_with("ip6 filter/f blocks"));
    by_hand(host, "ip -6 address flush dev eth0 scope global");
    assert_eq!(firewall_findings(daemon), []);
}

#[test]
fn the_advice_from_doctor_opens_both_iptables_nft_and_iptables_legacy_firewalls() {
    let test = "the_advice_from_doctor_opens_both_iptables_nft_and_iptables_legacy_firewalls";
    let Some(site) = Site::new(test, 1) else { return };
    let (daemon, host) = (&site.daemons[0], site.host(0));
    let sandbox = site.sandbox("w");
    // Wait for the endpoint separately, because in the virtual machine, loading the kernel modules takes longer than
    // the attach timeout.
    daemon.until_ready(&daemon.publish("web", "w", &sandbox, &["8080:80"]).unwrap());
    for (tool, name) in [("iptables-nft", "iptables"), ("iptables-legacy", "iptables-legacy")] {
        let policy = || Command::new(tool).args(["-P", "FORWARD", "DROP"]).output();
        if !inside(host, policy).is_ok_and(|it| it.status.success()) {
            return skips::left_to_vm(test, "iptables or its part of the kernel is missing");
        }
        let finding = only_finding(daemon);
        assert!(finding.what.starts_with(&format!("{name} blocks")), "{finding:?}");
        in_shell(host, &finding.command.unwrap().replace("iptables ", "iptables-nft "));
        assert_eq!(firewall_findings(daemon), []);
        assert!(
            ask(&sandbox, "192.0.2.2:80").is_some()
                && ask(site.outside(), "192.0.2.1:8080").is_some()
        );
    }
    // The rules go between a ban and the final catch-all, and are not repeated while the ban blocks the traffic.
    let dockers = "-A FORWARD -i docker_gwbridge -o docker_gwbridge -j DROP";
    for change in ["-F", "-A FORWARD -o eth0 -j DROP", "-A FORWARD -j REJECT", dockers] {
        by_hand(host, &format!("iptables-legacy {change}"));
    }
    for _ in 0..2 {
        assert_eq!(typed(&site.lab, 0, daemon, &["--fix"]).0, 1);
    }
    in_shell(host, "test $(iptables-legacy -S FORWARD | grep -c ACCEPT) = 2");
    by_hand(host, "iptables-legacy -D FORWARD 1");
    assert_eq!(firewall_findings(daemon), []);
}

#[test]
fn single_host_reports_blocked_ports_that_other_hosts_will_need() {
    let Some(site) = Site::new("single_host_reports_blocked_ports_that_other_hosts_will_need", 1)
    else {
        return;
    };
    in_shell(site.host(0), &FORWARD.replace("forward", "input"));
    let all = firewall_findings(&site.daemons[0]);
    assert!(all.iter().all(|it| it.is_safe && !it.is_fault), "{all:?}");
    for port in ["UDP port 7941", "UDP port 7117", "TCP port 7117", "UDP port 4789"] {
        assert!(all.iter().any(|it| it.what.contains(port)), "{port}: {all:?}");
    }
    by_hand(site.host(0), "nft add rule inet filter f ip saddr 192.0.2.0/24 accept");
    by_hand(site.host(0), "nft add rule inet filter f iifname nn-wg accept");
    assert_eq!(firewall_findings(&site.daemons[0]), [], "the LAN and the tunnel are enough");
}

/// Attaches a client and a server to a new routed network. Returns the client and the server's socket addresses.
fn routed_pair(site: &Site) -> (PathBuf, Vec<String>) {
    let (daemon, client) = (&site.daemons[0], site.sandbox("client"));
    let options = [("routed".into(), "true".into())].into();
    let pods =
        CreateNetwork { name: "pods".into(), options, ipv6: true, ..CreateNetwork::default() };
    daemon.ask(daemon.client.create_network(&pods)).unwrap();
    daemon.attach_slowly("pods", "client", &client);
    let server = addresses(&daemon.attach_slowly("pods", "server", &site.sandbox("server")));
    (client, server.into_iter().map(|ip| SocketAddr::new(ip, 80).to_string()).collect())
}

#[test]
fn routed_traffic_overrides_the_iptables_forward_policy_but_not_explicit_drop_rules() {
    let test = "routed_traffic_overrides_the_iptables_forward_policy_but_not_explicit_drop_rules";
    let Some(site) = Site::new(test, 1) else { return };
    let (host, (client, servers)) = (site.host(0), routed_pair(&site));
    for (tool, server) in ["iptables-nft", "ip6tables-nft"].into_iter().zip(&servers) {
        let policy = || Command::new(tool).args(["-P", "FORWARD", "DROP"]).output();
        if !inside(host, policy).is_ok_and(|it| it.status.success()) {
            return skips::left_to_vm(test, "iptables or its part of the kernel is missing");
        }
        let rules = || by_hand(host, &format!("{tool} -S FORWARD"));
        let are_last = || {
            let rules = rules();
            rules.matches("nn-r+").count() == 2
                && rules.trim_end().ends_with("-o nn-r+ -m comment --comment netnode -j ACCEPT")
        };
        until("the rules are added", are_last);
        assert!(ask(&client, server).is_some());
        in_shell(host, &format!("{tool}-save | {tool}-restore"));
        by_hand(host, &format!("{tool} -A FORWARD -p tcp --dport 80 -j DROP"));
        until("the restored rules are moved", are_last);
        assert!(is_blocked(&client, server));
        assert_eq!(firewall_findings(&site.daemons[0]), []);
        by_hand(host, &format!("{tool} -P FORWARD ACCEPT"));
        until("the rules are removed", || !rules().contains("nn-r+"));
    }
}

#[test]
fn doctor_detects_and_fixes_a_firewall_that_blocks_a_routed_network() {
    let test = "doctor_detects_and_fixes_a_firewall_that_blocks_a_routed_network";
    let Some(site) = Site::new(test, 1) else { return };
    let (daemon, host, (client, servers)) = (&site.daemons[0], site.host(0), routed_pair(&site));
    in_shell(host, FORWARD);
    assert!(only_finding(daemon).what.ends_with("on routed networks"));
    assert!(is_blocked(&client, &servers[0]));
    in_shell(host, r#"nft add rule inet filter f iifname '"nn-r*"' oifname '"nn-r*"' accept"#);
    assert_eq!(only_finding(daemon).what, "inet filter/f blocks outbound traffic from containers");
    assert_eq!(typed(&site.lab, 0, daemon, &["--fix"]).0, 0);
    assert!(ask(&client, &servers[0]).is_some() && ask(&client, "192.0.2.2:80").is_some());

    // A network policy that isolates every container is not a fault.
    let endpoints = daemon.ask(daemon.client.endpoints()).unwrap();
    for address in endpoints.iter().map(|it| addresses(it)[0]) {
        by_hand(host, &format!("nft insert rule inet filter f ip saddr {address} drop"));
    }
    assert_eq!(firewall_findings(daemon), []);
}

#[test]
fn the_advice_from_doctor_fits_whichever_firewall_blocks_dockers_gateway_bridge() {
    let test = "the_advice_from_doctor_fits_whichever_firewall_blocks_dockers_gateway_bridge";
    let Some(site) = Site::new(test, 1) else { return };
    let (daemon, host, container) = (&site.daemons[0], site.host(0), site.sandbox("c"));
    by_hand(host, "sysctl -w net.ipv4.ip_forward=1");
    by_hand(host, "ip link add docker_gwbridge up type bridge");
    by_hand(host, "ip addr add 198.51.100.1/24 dev docker_gwbridge");
    by_hand(site.outside(), "ip route add 198.51.100.0/24 via 192.0.2.1");
    plug_into_docker(host, &container, 2);
    let (network, name, netns) = ("web".into(), "c".into(), "host".into());
    let request =
        AttachEndpoint { network, name, netns, hand_over: true, ..AttachEndpoint::default() };
    daemon.until_ready(&daemon.ask(daemon.client.attach_endpoint(&request)).unwrap());
    let check_fix = || {
        let fix = only_finding(daemon);
        assert!(fix.is_safe, "{fix:?}");
        in_shell(host, &fix.command.unwrap().replace("iptables ", "iptables-nft "));
        assert_eq!(firewall_findings(daemon), []);
        assert!(ask(&container, "192.0.2.2:80").is_some());
        assert!(is_blocked(site.outside(), "198.51.100.2:80"));
    };

    // Docker adds no rules to the administrator's own nftables table, whether it uses iptables or nftables.
    in_shell(host, FORWARD);
    check_fix();
    by_hand(host, "nft delete table inet filter");

    let policy = || Command::new("iptables-nft").args(["-P", "FORWARD", "DROP"]).output();
    if !inside(host, policy).is_ok_and(|it| it.status.success()) {
        return skips::left_to_vm(test, "iptables or its part of the kernel is missing");
    }
    in_shell(
        host,
        "iptables-nft -N ufw-user-forward && iptables-nft -A FORWARD -j ufw-user-forward",
    );
    let restart = only_finding(daemon);
    assert!(restart.what.contains("can stop all containers"), "{restart:?}");
    assert!(restart.command.unwrap().ends_with("restart docker") && !restart.is_safe);
    by_hand(host, "iptables-nft -A FORWARD -i docker_gwbridge -j DROP");
    assert_eq!(only_finding(daemon).command, None, "Docker would put its rules above the block");
    by_hand(host, "iptables-nft -D FORWARD -i docker_gwbridge -j DROP");
    by_hand(host, "nft add table ip docker-bridges");
    let command = only_finding(daemon).command.unwrap();
    assert_eq!(command, "ufw route allow in on docker_gwbridge comment netnode");
    by_hand(host, "iptables-nft -F FORWARD");
    check_fix();
}

#[test]
fn a_link_without_a_carrier_does_not_fail_the_firewall_test() {
    let test = "a_link_without_a_carrier_does_not_fail_the_firewall_test";
    let Some(site) = Site::new(test, 1) else { return };
    let (daemon, host) = (&site.daemons[0], site.host(0));
    daemon.attach_slowly("web", "w", &site.sandbox("w"));
    in_shell(host, FORWARD);
    // The other end of the pair stays down, like an unplugged cable.
    by_hand(host, "ip link add unplugged up type veth peer name cable");
    by_hand(host, "ip addr add 198.51.100.1/24 dev unplugged");
    by_hand(host, "ip route replace default via 198.51.100.2");
    let findings = doctor(daemon).findings;
    assert!(!findings.iter().any(|it| it.what.contains("failed to test")), "{findings:?}");
    assert!(only_finding(daemon).what.contains("blocks outbound traffic from containers"));
}

/// Loads an `inet` table whose forward chain has these rules. They may jump to the chain `refuse`.
fn load_forward_rules(host: &Path, table: &str, rules: &str) {
    let forward = format!("chain f {{ type filter hook forward priority 10; {rules}; }}");
    let chains = format!("chain refuse {{ counter; drop; }}; {forward};");
    in_shell(host, &format!("nft 'table inet {table} {{ {chains} }}'"));
}

#[test]
fn doctor_fix_leaves_deliberate_blocks_alone() {
    let Some(site) = Site::new("doctor_fix_leaves_deliberate_blocks_alone", 1) else { return };
    let (daemon, host, sandbox) = (&site.daemons[0], site.host(0), site.sandbox("w"));
    daemon.attach_slowly("web", "w", &sandbox);
    let holds = |table: &str, rules: &str, reason: &str| {
        load_forward_rules(host, table, rules);
        let (code, out) = typed(&site.lab, 0, daemon, &["--fix"]);
        assert!(code == 1 && out.contains(reason) && !out.contains("nft "), "{rules}: {out}");
        assert!(is_blocked(&sandbox, "192.0.2.2:80"), "{rules}");
        by_hand(host, &format!("nft delete table inet {table}"));
    };
    holds("vpn", "policy drop", "doesn't edit that table");
    holds("filter", "oifname eth0 drop", "denies this traffic explicitly");
    holds("filter", "oifname eth0 jump refuse", "denies this traffic explicitly");
    let zone = "chain filter_FWD_drop_pre {}; chain filter_FWD_drop { jump filter_FWD_drop_pre; };";
    in_shell(host, &format!("nft 'table inet firewalld {{ {zone} }}'"));
    let by_source = "ip saddr != 192.0.2.99 jump filter_FWD_drop; ip saddr != 192.0.2.99 drop";
    holds("firewalld", by_source, "denies this traffic explicitly");
    in_shell(host, &chain("output", "oifname eth0 ip daddr != 192.0.2.0/24 drop"));
    holds("filter", "policy drop", "are blocked too");
    by_hand(host, "ip route replace default via 192.0.2.2");
    holds("filter", "policy drop", "are blocked too");
}

#[test]
fn doctor_fix_adds_its_rules_between_bans_and_the_final_drop() {
    let test = "doctor_fix_adds_its_rules_between_bans_and_the_final_drop";
    let Some(site) = Site::new(test, 1) else { return };
    let (daemon, host, sandbox) = (&site.daemons[0], site.host(0), site.sandbox("w"));
    daemon.attach_slowly("web", "w", &sandbox);
    let check_fix = || {
        let command = only_finding(daemon).command.unwrap();
        in_shell(host, &command.replace("iptables ", "iptables-nft "));
        assert!(ask(&sandbox, "192.0.2.2:80").is_some(), "{command}");
        assert_eq!(Probe::connect(&sandbox, "192.0.2.2:81").fate(), Fate::Blocked, "{command}");
    };
    for end in [
        "counter",
        "limit rate 1/hour burst 1 packets reject",
        "jump refuse",
        "meta l4proto tcp reject with tcp reset; reject",
    ] {
        load_forward_rules(
            host,
            "filter",
            &format!("policy drop; tcp dport 81 jump refuse; {end}"),
        );
        check_fix();
        let rules = by_hand(host, "nft list chain inet filter f");
        assert!(!rules.trim_end_matches(['}', '\n', '\t']).ends_with("accept"), "{rules}");
        by_hand(host, "nft delete table inet filter");
    }
    let ban = || {
        Command::new("iptables-nft")
            .args("-A FORWARD -p tcp --dport 81 -j DROP".split(' '))
            .output()
    };
    if !inside(host, ban).is_ok_and(|it| it.status.success()) {
        return skips::left_to_vm(test, "iptables or its part of the kernel is missing");
    }
    by_hand(host, "iptables-nft -A FORWARD -m comment --comment last -j DROP");
    check_fix();
}
