//! Tests that `doctor` probes with real packets from containers, traces the host's own packets, and doesn't report an
//! orderly shutdown as a fault.

use netdb_tests::blocking::use_fast_detection;
use netnode_api::{doctor::Tested, node::MemberState};

use crate::{
    access_commands::{attach, run},
    access_records::addresses_of,
    daemon::until,
    doctor::{doctor, faults},
    lab::{by_hand, in_shell},
    outbound::Site,
    resolvers::{Dnsmasq, has},
};

/// Two hosts, the first of which has the outside host as its gateway and resolver.
pub(crate) fn online_site(test: &str) -> Option<(Site, Dnsmasq)> {
    let mut site = Site::new(test, 2).filter(|_| has("dnsmasq", "dnsmasq-base", test))?;
    let resolver = Dnsmasq::at(site.outside(), "192.0.2.3", &[]);
    by_hand(site.outside(), "ip address add 198.51.100.1/32 dev eth0");
    by_hand(site.host(0), "ip route add default via 192.0.2.3");
    site.daemons[0].stop();
    site.daemons[0].set("NETNODE_DNS_RESOLVERS", "192.0.2.3");
    site.daemons[0].start();
    Some((site, resolver))
}

/// A shell line that adds a chain with one rule to a namespace.
pub(crate) fn chain(hook: &str, rule: &str) -> String {
    format!(
        "nft 'add table inet t; add chain inet t c {{ type filter hook {hook} priority 0; }}; add rule inet t c {rule}'"
    )
}

#[test]
fn doctor_says_what_it_tested_and_reports_packets_that_vanish() {
    let test = "doctor_says_what_it_tested_and_reports_packets_that_vanish";
    let Some((site, _resolver)) = online_site(test) else { return };
    run(&site, 0, "doctor", 0, &["no running container to test"]);
    let app = attach(&site, 0, "app", "-n web -p 8080:80");
    attach(&site, 0, "job", "-n web --egress none");
    let servers = ["one", "two"].map(|name| attach(&site, 1, name, "-n web"));
    attach(&site, 1, "closed", "-n web --allow none");
    let expected = Tested { containers: 2, names: 2, exits: 2, peers: 4, ports: 2 };
    until("all probes pass", || {
        let found = doctor(&site.daemons[0]);
        found.tested == expected && found.findings.iter().all(|it| !it.is_fault)
    });
    assert!(!run(&site, 0, "policy denied", 0, &[]).contains("web"), "the probes respect policies");

    let check = |namespaces: &[&std::path::Path], line: &str, text: &str| {
        for namespace in namespaces {
            in_shell(namespace, line);
        }
        run(&site, 0, "doctor", (!text.starts_with("no faults")).into(), &[text]);
        for namespace in namespaces {
            by_hand(namespace, "nft delete table inet t");
        }
    };
    check(&[&app], &chain("output", "drop"), "no faults");
    check(&[&servers[0]], &chain("input", "drop"), "no faults");
    check(&[&servers[0], &servers[1]], &chain("input", "drop"), "on host n1 get no answer");
    check(&[&servers[0], &servers[1]], &chain("input", "icmp type echo-request drop"), "no faults");
    check(&[&app], &chain("input", "iifname != lo ip saddr 192.0.2.3 drop"), "no faults");
    check(&[site.host(0)], &chain("forward", "icmp type echo-request drop"), "no faults");
    // The first three queries for a name that starts with "doctor" are lost. A real client waits longer than that.
    let slow = "iifname lo udp dport 53 @th,168,48 0x646f63746f72 numgen inc mod 1000 lt 3 drop";
    check(&[&app], &chain("input", slow), "no faults");
    check(&[site.outside()], &chain("input", "ip ttl 63 drop"), "The cause is unknown");
    check(
        &[site.host(0)],
        &chain("output", "meta l4proto tcp ct original proto-dst 8080 drop"),
        "its published port fails at 192.0.2.1:8080",
    );
}

#[test]
fn doctor_identifies_and_fixes_a_firewall_that_drops_outgoing_vxlan_packets() {
    let test = "doctor_identifies_and_fixes_a_firewall_that_drops_outgoing_vxlan_packets";
    let Some(site) = Site::new(test, 2) else { return };
    attach(&site, 0, "app", "-n web");
    attach(&site, 1, "db", "-n web");
    let why = format!("why app {}:80", addresses_of(&site, 1, "db")[0]);
    in_shell(site.host(0), &chain("output", "udp dport 4789 drop"));
    let cause = "on host n0, inet t/c blocks outgoing traffic to UDP port 4789";
    run(&site, 0, &why, 1, &[cause, "netnode doesn't edit that table"]);
    run(
        &site,
        1,
        &format!("why db {}:80", addresses_of(&site, 0, "app")[0]),
        1,
        &["on host n0, inet t/c blocks"],
    );
    let found = faults(&site.daemons[0]);
    assert!(
        matches!(&found[..], [it] if it.what.starts_with("inet t/c blocks outgoing")),
        "{found:?}"
    );
    let rules = "meta l4proto != udp accept; udp dport != 4789 accept; drop;";
    let table = format!(
        "table inet filter {{ chain c {{ type filter hook output priority 0; {rules} }}; }}"
    );
    in_shell(site.host(0), &format!("nft 'delete table inet t; {table}'"));
    run(&site, 0, "doctor --fix", 0, &["no faults"]);
    run(&site, 0, &why, 0, &[]);
}

#[test]
fn doctor_reports_a_cleanly_shut_down_host_as_a_note_and_a_vanished_host_as_a_fault() {
    use_fast_detection();
    let test = "doctor_reports_a_cleanly_shut_down_host_as_a_note_and_a_vanished_host_as_a_fault";
    let Some(mut site) = Site::new(test, 2) else { return };
    let other = |site: &Site| {
        let all = site.daemons[0].ask(site.daemons[0].client.members()).unwrap();
        all.into_iter().find(|it| !it.is_self).unwrap()
    };
    site.daemons[1].stop();
    site.lab.set_connected(1, false);
    until("the other host is off", || other(&site).shut_down_us.is_some());
    run(&site, 0, "doctor", 0, &["note down: host n1 was shut down at"]);
    site.daemons[0].stop();
    site.daemons[0].start();
    until("the other host has failed", || other(&site).state == MemberState::Failed);
    let said = run(&site, 0, "doctor", 0, &["note down: host n1 was shut down at"]);
    assert!(!said.contains("reclaim"), "{said}");
    run(&site, 0, "hosts", 0, &["n1\tfailed"]);

    site.lab.set_connected(1, true);
    site.daemons[1].start();
    until("both hosts have withdrawn their records", || {
        other(&site).state == MemberState::Alive
            && !run(&site, 0, "table dump --json", 0, &[]).contains("at_us")
    });
    site.daemons[1].kill();
    run(&site, 0, "doctor", 1, &["this host is isolated"]);
    until("the other host has failed", || other(&site).state == MemberState::Failed);
    run(&site, 0, "doctor", 1, &["this host is isolated"]);
}
