//! `netdbctl why` names the cause of each everyday fault, on whichever host it is asked.

use std::{
    fs,
    net::{TcpListener, UdpSocket},
    path::{Path, PathBuf},
    thread,
};

use netdb_tests::blocking::use_fast_detection;
use netnode_api::{
    endpoints::{AttachEndpoint, ChangeBackend},
    services::{CreateService, PublishedPort},
    why::{Step, WhyRequest},
};

use crate::{
    daemon::{Daemon, serving, until, until_known},
    doctor::netdbctl,
    lab::{by_hand, in_shell, inside},
    outbound::Site,
};

const INPUT: &str =
    "nft add table inet f && nft add chain inet f i '{ type filter hook input priority 0; }'";

/// Runs `why` for a connection, and returns the first diagnostic step that fails.
fn failure(daemon: &Daemon, from: &str, to: &str) -> Option<Step> {
    let explanation = daemon.ask(daemon.client.why(&WhyRequest::new(from, to))).unwrap();
    let failure = explanation.steps.into_iter().find(Step::is_failure);
    assert_eq!(explanation.works, failure.is_none());
    failure
}

/// Asserts that the first failing step of `why` has this cause, and that its detail or advice contains `text`.
fn expect(daemon: &Daemon, (from, to): (&str, &str), cause: &str, text: &str) {
    let step = failure(daemon, from, to).unwrap_or_else(|| panic!("{from} reaches {to}"));
    let words = format!("{} {}", step.detail, step.advice.as_deref().unwrap_or_default());
    assert!(
        step.cause.as_deref() == Some(cause) && words.contains(text),
        "{from} to {to}: {step:?}"
    );
}

/// The container `client` on the first host, and `api-1` of the service `api` on the last one, with port 8080 published.
struct Shop {
    site: Site,
    resolv_conf: PathBuf,
    backend: PathBuf,
}

impl Shop {
    fn new(test: &str, hosts: u8) -> Option<Self> {
        let mut site = Site::new(test, hosts)?;
        site.daemons[0].stop();
        site.daemons[0].set("NETNODE_DNS_RESOLVERS", "192.0.2.3");
        site.daemons[0].start();
        let (first, last) = (&site.daemons[0], site.daemons.last().unwrap());
        let ports = vec!["8080:80".parse::<PublishedPort>().unwrap()];
        let service = CreateService {
            name: "api".into(),
            network: "web".into(),
            ports,
            ..CreateService::default()
        };
        first.ask(first.client.create_service(&service)).unwrap();
        let (resolv_conf, backend) = (first.state("resolv.conf"), site.sandbox("api-1"));
        attach(first, ("web", "client"), &site.lab.namespace("client"), &resolv_conf);
        last.ask(last.client.attach_endpoint(&serving("web", "api-1", &backend))).unwrap();
        until("the service has its backend", || {
            let all = first.ask(first.client.services()).unwrap();
            all[0].backends.is_some_and(|count| count.ready == 1)
        });
        Some(Self { site, resolv_conf, backend })
    }
}

fn attach(daemon: &Daemon, (network, name): (&str, &str), sandbox: &Path, resolv_conf: &Path) {
    let [netns, file] = [sandbox, resolv_conf].map(|path| path.display().to_string());
    let (network, name, resolv_conf) = (network.into(), name.into(), Some(file));
    let request = AttachEndpoint { network, name, netns, resolv_conf, ..AttachEndpoint::default() };
    daemon.ask(daemon.client.attach_endpoint(&request)).unwrap();
}

/// Answers every DNS query with NXDOMAIN.
fn deny_all_names(socket: &UdpSocket) {
    let mut message = [0; 512];
    while let Ok((length, from)) = socket.recv_from(&mut message) {
        message[2..4].copy_from_slice(&[0x81, 0x83]);
        socket.send_to(&message[..length], from).unwrap();
    }
}

#[test]
fn names_backends_and_listeners_that_break_a_connection_are_diagnosed_by_the_why_command() {
    let Some(Shop { site, resolv_conf, backend }) = Shop::new(
        "names_backends_and_listeners_that_break_a_connection_are_diagnosed_by_the_why_command",
        1,
    ) else {
        return;
    };
    let daemon = &site.daemons[0];
    let (code, out) = netdbctl(&site.lab, 0, daemon, &["why", "client", "api:80"]);
    let checks: Vec<_> =
        out.lines().filter_map(|line| line.strip_prefix("ok")?.split_whitespace().next()).collect();
    assert_eq!(
        (code, checks),
        (0, vec!["source", "name", "backends", "listener", "connect"]),
        "{out}"
    );
    let (code, out) = netdbctl(&site.lab, 0, daemon, &["why", "client", "api:81", "--json"]);
    let printed: serde_json::Value = serde_json::from_str(&out).unwrap();
    assert_eq!((code, &printed["works"]), (1, &false.into()), "{out}");
    assert_eq!(netdbctl(&site.lab, 0, daemon, &["why", "nobody", "api:80"]).0, 3);
    for (from, to) in
        [("client", "api-1"), ("client", "192.0.2.2:80"), ("outside", "api"), ("outside", "8080")]
    {
        assert_eq!(failure(daemon, from, to), None, "{from} to {to}");
    }
    let _hidden = inside(&backend, || TcpListener::bind("127.0.0.1:5432").unwrap());
    daemon.create("overlay", "other", false);
    daemon.attach("other", "stranger", &site.sandbox("stranger"));
    for (to, cause, text) in [
        ("api:5432", "listen-address", "api-1 listens only on 127.0.0.1:5432"),
        ("api:81", "no-listener", "listens on 80 and 5432 instead"),
        ("api:8080", "no-listener", "Between containers, use port 80"),
        ("apj:80", "unknown-name", "Did you mean api?"),
        ("stranger:80", "no-common-network", "on network other"),
        ("127.0.0.1:80", "loopback", "client itself"),
        ("www.example:80", "dead-resolver", "192.0.2.3"),
    ] {
        expect(daemon, ("client", to), cause, text);
    }
    expect(daemon, ("outside", "api:80"), "not-published", "8080:80");

    // `why` must detect a server that listens only on IPv4 while its client prefers IPv6.
    daemon.create("overlay", "dual", false);
    let server = site.lab.namespace("server");
    daemon.attach("dual", "server", &server);
    attach(
        daemon,
        ("dual", "client6"),
        &site.lab.namespace("client6"),
        &daemon.state("resolv6.conf"),
    );
    crate::talk::serve(&server, "0.0.0.0:90");
    let (code, out) = netdbctl(&site.lab, 0, daemon, &["why", "client6", "server:90"]);
    assert!(code == 0 && out.contains("]:90 was refused"), "{out}");

    in_shell(site.host(0), "nft add rule inet netnode user tcp dport 80 reject");
    expect(daemon, ("client", "192.0.2.2:80"), "firewall", "a rule in the chain user");
    expect(daemon, ("outside", "api"), "firewall", "a rule in the chain user");
    in_shell(&backend, &format!("{INPUT} && nft add rule inet f i tcp dport 80 reject"));
    expect(daemon, ("client", "api:80"), "inside-container", "inside api-1");
    let change = ChangeBackend { state: Some("draining".into()), ..ChangeBackend::default() };
    daemon.ask(daemon.client.change_backend("api-1", &change)).unwrap();
    expect(daemon, ("client", "api:80"), "no-ready-backend", "api-1 on host n0 is draining");
    fs::write(resolv_conf, "nameserver 192.0.2.2\n").unwrap();
    expect(daemon, ("client", "api:80"), "resolv-conf", "lists 192.0.2.2");
}

#[test]
fn firewalls_and_failed_hosts_are_diagnosed_by_the_why_command_on_any_host() {
    use_fast_detection();
    let test = "firewalls_and_failed_hosts_are_diagnosed_by_the_why_command_on_any_host";
    let Some(Shop { mut site, backend, .. }) = Shop::new(test, 2) else { return };
    until_known(&site.daemons, "web");
    assert_eq!(failure(&site.daemons[1], "client", "api:80"), None);
    in_shell(&backend, &format!("{INPUT} && nft add rule inet f i tcp dport 80 reject"));
    expect(&site.daemons[0], ("outside", "api"), "inside-container", "api-1 on host n1");
    by_hand(&backend, "nft delete table inet f");
    in_shell(site.host(1), &format!("{INPUT} && nft add rule inet f i udp dport 4789 drop"));
    expect(&site.daemons[1], ("client", "api:80"), "firewall", "Run `netdbctl doctor` on host n1");
    site.lab.set_connected(1, false);
    site.daemons[1].kill();
    let daemon = &site.daemons[0];
    until("the host is down", || {
        daemon.ask(daemon.client.services()).unwrap()[0].backends.is_some_and(|it| it.ready == 0)
    });
    for connection in [("client", "api:80"), ("client", "api-1:80"), ("api-1", "client")] {
        expect(daemon, connection, "host-down", "host n1, which is down");
    }
    in_shell(site.host(0), &format!("{INPUT} && nft add rule inet f i udp dport 7117 drop"));
    expect(daemon, ("client", "api:80"), "firewall", "netnode doesn't edit that table");
}

#[test]
fn the_why_command_diagnoses_packet_loss_and_a_path_mtu_that_is_too_small() {
    let Some(Shop { site, .. }) =
        Shop::new("the_why_command_diagnoses_packet_loss_and_a_path_mtu_that_is_too_small", 2)
    else {
        return;
    };
    let (daemon, host) = (&site.daemons[0], site.host(1));
    in_shell(
        host,
        &format!("{INPUT} && nft add rule inet f i udp dport 4789 numgen inc mod 7 0 drop"),
    );
    expect(daemon, ("client", "api:80"), "packet-loss", "packet loss on round trips to host n1");
    by_hand(host, "nft flush chain inet f i");
    // The sender drops the packets, because the receiver's tunnel merges them, and a rule there would see their sum.
    in_shell(
        site.host(0),
        "nft 'table inet f { chain o { type filter hook postrouting priority 0;
        udp dport 4789 meta length gt 1400 drop; }; }'",
    );
    expect(daemon, ("client", "api:80"), "mtu", "larger than 1400 bytes");
}

#[test]
fn the_why_command_reports_a_failure_as_soon_as_the_target_host_goes_down() {
    let test = "the_why_command_reports_a_failure_as_soon_as_the_target_host_goes_down";
    let Some(Shop { site, .. }) = Shop::new(test, 2) else { return };
    let why = || netdbctl(&site.lab, 0, &site.daemons[0], &["why", "client", "api-1:80"]);
    until("the path works", || why().1.contains("no loss"));
    let output = "nft add chain inet f o '{ type filter hook output priority 0; policy drop; }'";
    in_shell(site.host(1), &format!("{INPUT} && {output}"));
    let (code, out) = why();
    assert!(code == 1 && !out.contains("no loss"), "{out}");
}

#[test]
fn the_why_command_detects_dns_queries_that_are_diverted_to_another_resolver() {
    let test = "the_why_command_detects_dns_queries_that_are_diverted_to_another_resolver";
    let Some(Shop { site, .. }) = Shop::new(test, 1) else { return };
    let daemon = &site.daemons[0];
    let client = site.lab.namespace("diverted");
    attach(daemon, ("web", "diverted"), &client, &daemon.state("diverted.conf"));
    let resolver = inside(&client, || UdpSocket::bind("127.0.0.11:5300").unwrap());
    thread::spawn(move || deny_all_names(&resolver));
    in_shell(
        &client,
        "nft 'table ip n { chain o { type filter hook output priority -310;
        udp dport 53 udp dport set 5300; udp sport 5300 udp sport set 53; }; }'",
    );
    expect(daemon, ("diverted", "api-1:80"), "resolver-blocked", "api-1 is ready, but");
}
