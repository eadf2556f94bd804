//! Tests that `netdbctl doctor` reports the true cause first, for faults that resemble a blocked tunnel or have no
//! obvious symptom.

use std::{fmt::Write as _, fs};

use netdb_tests::blocking::use_fast_detection;
use netnode_api::{
    doctor::{Cause, Place},
    endpoints::AttachEndpoint,
    networks::CreateNetwork,
    why::{Step, WhyRequest},
};

use crate::{
    daemon::{Daemon, addresses, cluster, members, until, until_known, use_clear_text},
    doctor::{doctor, faults, first, typed},
    lab::{Lab, by_hand, inside},
    ping::answers,
};

/// The texts of all findings with a cause.
fn texts(daemon: &Daemon, cause: Cause) -> String {
    let found = doctor(daemon).findings.into_iter().filter(|finding| finding.cause == cause);
    found.map(|finding| finding.told() + "\n").collect()
}

#[test]
fn occupied_or_mismatched_vxlan_port_is_reported_on_both_hosts() {
    let Some(lab) = Lab::new("occupied_or_mismatched_vxlan_port_is_reported_on_both_hosts", 2)
    else {
        return;
    };
    let mut daemons = cluster(&lab, 2);
    let host = &lab.hosts[0].namespace;
    by_hand(host, "ip link add vx0 up type vxlan external dstport 4789");
    daemons[0].publish("web", "a", &lab.namespace("a"), &[]).unwrap();
    daemons[1].attach("web", "b", &lab.namespace("b"));
    assert!(
        first(&daemons[0], Cause::Endpoint)
            .what
            .starts_with("a is not working: UDP port 4789 is already in use")
    );
    assert!(texts(&daemons[1], Cause::Endpoint).contains("endpoints on host n0 are not working"));
    daemons[0].stop();
    daemons[0].set("NETNODE_VXLAN_PORT", "4799");
    daemons[0].start();
    for (daemon, what) in daemons
        .iter()
        .zip(["4789 on host n1 but 4799 on this host", "4799 on host n0 but 4789 on this host"])
    {
        until(
            "the setting is named, and nothing else",
            || matches!(&faults(daemon)[..], [only] if only.cause == Cause::Setting && only.what.contains(what)),
        );
    }
}

#[test]
fn all_missing_firewall_rules_of_a_new_host_are_reported_and_fixed() {
    let Some(lab) = Lab::new("all_missing_firewall_rules_of_a_new_host_are_reported_and_fixed", 2)
    else {
        return;
    };
    let daemons = members(&lab, 2);
    let host = &lab.hosts[1].namespace;
    for family in ["inet", "ip"] {
        let rules = "tcp dport != 7117 accept ; udp dport != 4789 accept ; drop ;";
        let chain = format!("chain input {{ type filter hook input priority 0 ; {rules} }}");
        by_hand(host, &format!("nft table {family} filter {{ {chain} ; }}"));
    }
    let other = first(&daemons[0], Cause::Firewall);
    assert_eq!(other.place, Some(Place::There));
    assert_eq!(other.command.as_deref(), Some("netdbctl doctor"));
    // Two tables drop the VXLAN port, but the second is detected only after the first has been fixed.
    assert!(texts(&daemons[1], Cause::Firewall).contains("udp dport 4789 accept"));
    let (code, out) = typed(&lab, 1, &daemons[1], &["--fix"]);
    assert!(code == 0 && !out.contains("firewall"), "{out}");
}

#[test]
fn doctor_does_not_mistake_a_reinstalled_host_for_a_firewall_that_blocks_udp() {
    use_fast_detection();
    let Some(lab) =
        Lab::new("doctor_does_not_mistake_a_reinstalled_host_for_a_firewall_that_blocks_udp", 3)
    else {
        return;
    };
    // With WireGuard, a reinstalled host ignores handshakes, and looks exactly like a blocked port.
    use_clear_text();
    let mut daemons = members(&lab, 3);
    daemons[2].kill();
    let stranger = inside(&lab.hosts[2].namespace, || std::net::TcpListener::bind("0.0.0.0:7117"));
    until("it is down", || texts(&daemons[0], Cause::Down).contains("was reinstalled"));
    assert_eq!(faults(&daemons[0]), []);
    drop(stranger.unwrap());
    // In contrast, if the real node accepts TCP connections on the port, blocked UDP is reported as the cause.
    let host = &lab.hosts[1].namespace;
    by_hand(host, "nft add table inet fw");
    by_hand(host, "nft add chain inet fw input { type filter hook input priority 0 ; }");
    by_hand(host, "nft add rule inet fw input udp dport 7117 drop");
    until("its rule is named", || {
        texts(&daemons[0], Cause::Firewall)
            .contains("inet fw/input on host n1 blocks UDP port 7117")
    });
}

#[test]
fn doctor_advises_renaming_the_newer_of_two_hosts_with_the_same_name() {
    let Some(lab) =
        Lab::new("doctor_advises_renaming_the_newer_of_two_hosts_with_the_same_name", 2)
    else {
        return;
    };
    let mut daemons = members(&lab, 2);
    daemons[1].stop();
    daemons[1].add_flags(&["--name", "n0"]);
    daemons[1].start();
    until("both hosts know", || {
        daemons.iter().all(|daemon| !texts(daemon, Cause::Copy).is_empty())
    });
    assert!(first(&daemons[1], Cause::Copy).what.contains("Rename this host"));
    assert_eq!(first(&daemons[0], Cause::Copy).place, Some(Place::There));
    daemons[1].stop();
    daemons[1].add_flags(&["--name", "renamed"]);
    daemons[1].start();
    until("the remedy works", || daemons.iter().all(|daemon| faults(daemon).is_empty()));
}

#[test]
fn networks_that_shadow_a_lan_or_vpn_route_are_reported() {
    let Some(lab) = Lab::new("networks_that_shadow_a_lan_or_vpn_route_are_reported", 1) else {
        return;
    };
    let daemons = members(&lab, 1);
    let (daemon, host) = (&daemons[0], &lab.hosts[0].namespace);
    for command in [
        "link add lan up type veth peer name far",
        "link set far up",
        "address add 10.79.0.1/24 dev lan",
        "route add 10.90.0.0/16 dev lan",
        "route add 0.0.0.0/1 dev lan",
    ] {
        by_hand(host, &format!("ip {command}"));
    }
    for (name, subnet) in
        [("lan", "10.79.0.0/24"), ("vpn", "10.90.1.0/24"), ("free", "10.91.0.0/24")]
    {
        let (driver, subnets) = ("overlay".into(), vec![subnet.into()]);
        let wish = CreateNetwork { name: name.into(), driver, subnets, ..CreateNetwork::default() };
        daemon.ask(daemon.client.create_network(&wish)).unwrap();
        until_known(&daemons, name);
        daemon.attach(name, name, &lab.namespace(name));
    }
    let told = texts(daemon, Cause::Routes);
    assert!(
        told.contains("interface lan (10.79.0.0/24)") && told.contains("(10.90.0.0/16)"),
        "{told}"
    );
    assert_eq!(told.lines().count(), 2, "{told}");
    by_hand(host, "ip route add 10.91.0.0/24 dev lan");
    assert!(texts(daemon, Cause::Routes).contains("a route on this host (10.91.0.0/24)"));
    let netns = lab.namespace("c").display().to_string();
    let (network, name, published) = ("free".into(), "c".into(), vec!["nosuch0:8080:80".into()]);
    let wish = AttachEndpoint { network, name, netns, published, ..AttachEndpoint::default() };
    let refused = daemon.ask(daemon.client.attach_endpoint(&wish)).unwrap_err().to_string();
    assert!(refused.contains("interface nosuch0 does not exist"), "{refused}");
}

#[test]
fn full_conntrack_table_is_the_first_finding() {
    let test = "full_conntrack_table_is_the_first_finding";
    let Some(lab) = Lab::new(test, 2) else { return };
    let daemons = cluster(&lab, 2);
    daemons[0].attach("web", "a", &lab.namespace("a"));
    // The conntrack limit applies to the whole machine, but entries are counted per namespace, so the test can fill
    // just one host's table.
    let max: usize = fs::read_to_string("/proc/sys/net/netfilter/nf_conntrack_max")
        .unwrap()
        .trim()
        .parse()
        .unwrap();
    if max > 1 << 20 {
        return netdb_tests::skips::left_out(
            test,
            "this machine's conntrack table is too large to fill",
        );
    }
    let mut entries = String::new();
    for n in 0..max - max / 200 {
        let (to, port) = (n / 60_000, 1024 + n % 60_000);
        let flow = format!("-s 198.18.255.1 -d 198.18.{to}.1 -p udp --sport {port} --dport 9");
        writeln!(entries, "-I {flow} --timeout 600 -u SEEN_REPLY,ASSURED").unwrap();
    }
    let file = daemons[0].state("entries");
    fs::write(&file, entries).unwrap();
    by_hand(&lab.hosts[0].namespace, &format!("conntrack --load-file {}", file.display()));
    assert!(first(&daemons[0], Cause::Conntrack).told().contains("nf_conntrack_max="));
    assert!(first(&daemons[1], Cause::Conntrack).what.contains("is full on host n0"));
    by_hand(&lab.hosts[0].namespace, "conntrack --flush");
}

#[test]
fn doctor_and_why_report_hosts_that_advertise_different_ip_versions() {
    use_clear_text();
    let test = "doctor_and_why_report_hosts_that_advertise_different_ip_versions";
    let Some(lab) = Lab::new(test, 2) else { return };
    let mut daemons = cluster(&lab, 2);
    let advertise = |daemon: &mut Daemon, address| {
        daemon.stop();
        daemon.set("NETNODE_LISTEN", "[::]:7117");
        daemon.set("NETNODE_ADVERTISE", address);
        daemon.start();
    };
    let sandbox = lab.namespace("a");
    let a = addresses(&daemons[0].attach("web", "a", &sandbox))[0];
    let b = addresses(&daemons[1].attach("web", "b", &lab.namespace("b")))[0];
    advertise(&mut daemons[0], "192.0.2.1:7117");
    advertise(&mut daemons[1], "[2001:db8::2]:7117");
    for (daemon, from, to, cause) in [
        (&daemons[0], "a", b, "host n1, because the advertised address is IPv6 there but IPv4"),
        (&daemons[1], "b", a, "host n0, because the advertised address is IPv4 there but IPv6"),
    ] {
        until("doctor names the cause", || texts(daemon, Cause::Address).contains(cause));
        until("why names the cause first", || {
            let request = WhyRequest::new(from, to.to_string());
            let steps = daemon.ask(daemon.client.why(&request)).unwrap().steps;
            steps.into_iter().find(Step::is_failure).is_some_and(|it| it.detail.contains(cause))
        });
    }
    advertise(&mut daemons[0], "[2001:db8::1]:7117");
    until("the advice has restored the tunnel", || answers(&sandbox, b, 56));
    until("the fault is gone", || texts(&daemons[1], Cause::Address).is_empty());
}
