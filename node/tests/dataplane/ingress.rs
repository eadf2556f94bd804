//! The routing mesh: a published port is open on every host, and backends see the client's address.

use std::{
    collections::BTreeSet,
    io::{self, Read, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    path::Path,
    time::Duration,
};

use netdb_tests::blocking::use_fast_detection;
use netnode_api::{
    endpoints::ChangeBackend,
    networks::CreateNetwork,
    services::{CreateService, PublishedPort, SelectPorts, ServiceState, UpdateService},
};

use crate::{
    daemon::{serving, until, until_known},
    hosts_off::until_alive,
    lab::{by_hand, in_shell, inside, links},
    outbound::Site,
    silence::{Fate, Probe},
    talk::{Call, Flow, ask, ask_udp, serve_as},
};

/// The number of hosts that run netnode. The lab has one additional host outside the cluster.
const HOSTS: u8 = 3;

/// How long a client waits for an answer.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(3);

fn port(protocol: &str) -> PublishedPort {
    let (protocol, mode) = (protocol.to_owned(), "ingress".to_owned());
    PublishedPort { published: 8080, target: 80, protocol, mode, bind: None, count: None }
}

/// Creates `api`, published at port 8080 of these protocols, with further options.
pub(crate) fn create(site: &Site, protocols: &[&str], more: CreateService) {
    let ports = protocols.iter().map(|protocol| port(protocol)).collect();
    let (name, network) = ("api".to_owned(), "web".to_owned());
    let wanted = CreateService { name, network, ports, ..more };
    site.daemons[0].ask(site.daemons[0].client.create_service(&wanted)).unwrap();
}

/// Service options that make each host forward external traffic only to its own backends, and answer health checks on
/// port 8081.
pub(crate) fn local() -> CreateService {
    let external_traffic = Some("local".into());
    CreateService { external_traffic, health_port: Some(8081), ..CreateService::default() }
}

/// Creates a service with a backend on each of these hosts.
fn publish(site: &Site, on: &[usize]) {
    create(site, &["tcp", "udp"], CreateService::default());
    for host in on {
        plug(site, *host);
    }
    for host in 0..usize::from(HOSTS) {
        until("each host leads to each", || answering(site, &at(host)).len() == on.len());
    }
}

pub(crate) fn plug(site: &Site, host: usize) {
    let name = format!("api-{}", host + 1);
    let sandbox = site.lab.namespace(&name);
    serve_as(&sandbox, "[::]:80", &name);
    let daemon = &site.daemons[host];
    daemon.ask(daemon.client.attach_endpoint(&serving("web", &name, &sandbox))).unwrap();
}

/// The published port on a host.
fn at(host: usize) -> [String; 2] {
    [format!("192.0.2.{}:8080", host + 1), format!("[2001:db8::{}]:8080", host + 1)]
}

/// Connects to the addresses in `at` many times, and returns the names of the backends that answer.
fn answering(site: &Site, at: &[String; 2]) -> BTreeSet<String> {
    let asked = (0..24).filter_map(|n| {
        let to: SocketAddr = at[n % 2].parse().unwrap();
        Some(Call::to(site.outside(), to).ok()?.hello.split(' ').next()?.to_owned())
    });
    asked.collect()
}

#[test]
fn ingress_port_is_open_on_every_host_and_preserves_the_client_address() {
    let Some(site) =
        Site::new("ingress_port_is_open_on_every_host_and_preserves_the_client_address", HOSTS)
    else {
        return;
    };
    publish(&site, &[1, 2]);
    for host in 0..usize::from(HOSTS) {
        let [v4, v6] = at(host);
        for _ in 0..8 {
            let seen = |to: &str| Call::to(site.outside(), to.parse().unwrap()).unwrap().hello;
            assert!(seen(&v4).ends_with(" ::ffff:192.0.2.4"), "{}", seen(&v4));
            assert!(seen(&v6).ends_with(" 2001:db8::4"), "{}", seen(&v6));
            let seen = |to: &str| Flow::to(site.outside(), to.parse().unwrap()).ask().unwrap();
            assert!(seen(&v4).ends_with(" ::ffff:192.0.2.4"), "{}", seen(&v4));
            assert!(seen(&v6).ends_with(" 2001:db8::4"), "{}", seen(&v6));
        }
        // The port is also reachable from each host itself.
        for to in [&*v4, &*v6, "127.0.0.1:8080"] {
            let call = Call::to(site.host(host), to.parse().unwrap());
            assert!(call.is_ok(), "host {host} at {to}: {:?}", call.err());
            assert!(ask_udp(site.host(host), to).is_some(), "host {host} at {to}");
        }
    }
    // A container reaches the port both on its own host and on another host.
    let sandbox = site.sandbox("client");
    site.daemons[0].attach("web", "client", &sandbox);
    for to in at(0).iter().chain(&at(2)) {
        assert!(Call::to(&sandbox, to.parse().unwrap()).is_ok(), "{to}");
    }
}

#[test]
fn udp_flows_from_a_host_reach_a_remote_backend_whatever_their_vxlan_source_port() {
    let test = "udp_flows_from_a_host_reach_a_remote_backend_whatever_their_vxlan_source_port";
    let Some(site) = Site::new(test, HOSTS) else { return };
    publish(&site, &[1]);
    // Send many flows, because each flow's hash selects one of about 256 VXLAN source ports.
    let [to, _] = at(0);
    assert!((0..1500).all(|_| ask_udp(site.host(0), &to).is_some()));
}

#[test]
fn drained_backends_get_no_new_connections() {
    let test = "drained_backends_get_no_new_connections";
    let Some(site) = Site::new(test, HOSTS) else { return };
    publish(&site, &[1, 2]);
    let to_second = |at: &str| loop {
        let call = Call::to(site.outside(), at.parse().unwrap()).unwrap();
        if call.hello.starts_with("api-2 ") {
            break call;
        }
    };
    let mut calls: Vec<Call> =
        (0..usize::from(HOSTS)).flat_map(|host| at(host).map(|at| to_second(&at))).collect();
    let drain = ChangeBackend { state: Some("draining".into()), ..ChangeBackend::default() };
    site.daemons[1].ask(site.daemons[1].client.change_backend("api-2", &drain)).unwrap();
    for host in 0..usize::from(HOSTS) {
        until("one is left", || answering(&site, &at(host)) == ["api-3".to_owned()].into());
    }
    // Connections that were opened before the drain must keep working.
    for call in &mut calls {
        call.goes_on().unwrap();
    }
    site.daemons[2].ask(site.daemons[2].client.detach_endpoint("web", "api-3")).unwrap();
    for host in 0..usize::from(HOSTS) {
        let [v4, v6] = at(host);
        until("nobody is there", || is_refused(&site, &v4) && is_refused(&site, &v6));
    }
    for call in &mut calls {
        call.goes_on().unwrap();
    }
    site.daemons[1].ask(site.daemons[1].client.detach_endpoint("web", "api-2")).unwrap();
    site.daemons[0].ask(site.daemons[0].client.remove_service("api")).unwrap();
    // Without published ports the mesh is removed.
    for host in 0..usize::from(HOSTS) {
        until("the link goes", || links(site.host(host)) == ["lo", "eth0", "nn-wg"]);
    }
}

#[test]
fn active_udp_flow_fails_over_to_another_backend() {
    use_fast_detection();
    let Some(mut site) = Site::new("active_udp_flow_fails_over_to_another_backend", HOSTS) else {
        return;
    };
    publish(&site, &[1, 2]);
    let talking_to = |site: &Site, who: &str| loop {
        let flow = Flow::to(site.outside(), "192.0.2.1:8080".parse().unwrap());
        if flow.poll().is_ok_and(|by| by.starts_with(who)) {
            break flow;
        }
    };
    let turns = |flow: &Flow, to: &str| {
        until("it turns", || flow.poll().is_ok_and(|by| by.starts_with(to)));
    };
    // The backend is detached.
    let flow = talking_to(&site, "api-2 ");
    site.daemons[1].ask(site.daemons[1].client.detach_endpoint("web", "api-2")).unwrap();
    turns(&flow, "api-3 ");
    // Simulate a power cut on the backend's host: its daemon dies and its link goes down.
    plug(&site, 0);
    until("it serves", || answering(&site, &at(0)).len() == 2);
    let flow = talking_to(&site, "api-3 ");
    by_hand(site.host(2), "ip link set eth0 down");
    site.daemons[2].kill();
    turns(&flow, "api-1 ");
}

#[test]
fn a_restart_keeps_the_connections_of_a_published_port_that_wait_for_an_absent_host() {
    use_fast_detection();
    let test = "a_restart_keeps_the_connections_of_a_published_port_that_wait_for_an_absent_host";
    let Some(mut site) = Site::new(test, 2) else { return };
    create(&site, &["tcp"], CreateService::default());
    plug(&site, 1);
    let call = |to: &String| Call::to(site.outside(), to.parse().unwrap());
    until("the port is open", || at(0).iter().all(|to| call(to).is_ok()));
    let calls = at(0).map(|to| call(&to).unwrap());
    site.lab.set_connected(1, false);
    until_alive(&site.daemons[0], 1);
    site.daemons[0].stop();
    site.daemons[0].start();
    // A new backend after the first plan makes the new process check all connections.
    site.daemons[0].attach("web", "other", &site.lab.namespace("other"));
    plug(&site, 0);
    until("the local backend answers", || answering(&site, &at(0)).len() == 1);
    site.lab.set_connected(1, true);
    until_alive(&site.daemons[0], 2);
    until("both backends answer", || answering(&site, &at(0)).len() == 2);
    for mut call in calls {
        call.goes_on().unwrap();
    }
}

#[test]
fn request_to_another_hosts_ingress_port_reaches_a_local_backend() {
    let test = "request_to_another_hosts_ingress_port_reaches_a_local_backend";
    let Some(site) = Site::new(test, 2) else { return };
    create(&site, &["tcp", "udp"], CreateService::default());
    plug(&site, 0);
    // Also test from a container, whose traffic to another host is masqueraded.
    let sandbox = site.sandbox("client");
    site.daemons[0].attach("web", "client", &sandbox);
    // Also test host addresses that are added after startup, and that the cluster doesn't use.
    by_hand(site.host(0), "ip address add 198.51.100.1/24 dev eth0");
    by_hand(site.host(1), "ip address add 198.51.100.2/24 dev eth0");
    for from in [site.host(0), &sandbox] {
        for to in ["192.0.2.2:8080", "[2001:db8::2]:8080", "198.51.100.2:8080"] {
            let other = to.parse().unwrap();
            until(to, || Call::to(from, other).is_ok());
            for _ in 0..8 {
                let hello = Call::to(from, other).unwrap().hello;
                assert!(hello.starts_with("api-1 "), "{hello}");
                assert!(ask_udp(from, to).is_some());
            }
        }
    }
}

#[test]
fn host_that_lost_its_last_backend_forwards_connections_to_other_hosts() {
    let test = "host_that_lost_its_last_backend_forwards_connections_to_other_hosts";
    let Some(mut site) = Site::new(test, HOSTS) else { return };
    by_hand(site.host(1), "sysctl -qw net.ipv4.conf.all.rp_filter=1");
    by_hand(site.host(1), "ip route add default via 192.0.2.4");
    publish(&site, &[0, 1, 2]);
    // Stop the first host's daemon, so that its kernel keeps forwarding with an outdated list of backends.
    site.daemons[0].stop();
    let second = &site.daemons[1];
    let all_are_served = || {
        for from in [site.outside(), site.host(0)] {
            for to in at(0).iter().cycle().take(60) {
                let hello = Call::to(from, to.parse().unwrap()).expect(to).hello;
                assert!(!hello.starts_with("api-2 "), "{hello}");
                let is_client = hello.ends_with("192.0.2.4") || hello.ends_with("2001:db8::4");
                assert_eq!(is_client, from == site.outside(), "{hello}");
                assert!(ask_udp(from, to).is_some(), "{to}");
            }
        }
    };
    let drain = ChangeBackend { state: Some("draining".into()), ..ChangeBackend::default() };
    second.ask(second.client.change_backend("api-2", &drain)).unwrap();
    until("no port leads to it", || {
        let map = by_hand(site.host(1), "nft list map inet netnode address-ports-v4-slots");
        !map.split([' ', ',']).any(|word| word == "80")
    });
    all_are_served();
    second.ask(second.client.detach_endpoint("web", "api-2")).unwrap();
    all_are_served();
}

/// Whether a connection is refused at once.
pub(crate) fn is_refused(site: &Site, at: &str) -> bool {
    let refused = inside(site.outside(), || TcpStream::connect(at));
    refused.is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused)
}

/// Connects from this port.
fn from_port(outside: &Path, from: &str, to: &str) -> TcpStream {
    inside(outside, || {
        let socket = socket2::Socket::new(
            socket2::Domain::for_address(to.parse().unwrap()),
            socket2::Type::STREAM,
            None,
        )
        .unwrap();
        socket.set_reuse_address(true).unwrap();
        socket.bind(&from.parse::<SocketAddr>().unwrap().into()).unwrap();
        let to: SocketAddr = to.parse().unwrap();
        socket.connect_timeout(&to.into(), CLIENT_TIMEOUT).unwrap();
        socket.into()
    })
}

#[test]
fn same_client_address_and_port_can_connect_through_every_host_at_once() {
    let Some(site) =
        Site::new("same_client_address_and_port_can_connect_through_every_host_at_once", HOSTS)
    else {
        return;
    };
    publish(&site, &[2]);
    let mut calls = Vec::new();
    for host in 0..usize::from(HOSTS) {
        let [v4, v6] = at(host);
        calls.push(from_port(site.outside(), "192.0.2.4:5000", &v4));
        calls.push(from_port(site.outside(), "[2001:db8::4]:5000", &v6));
    }
    for call in &mut calls {
        call.set_read_timeout(Some(CLIENT_TIMEOUT)).unwrap();
        let mut hello = [0; 6];
        call.read_exact(&mut hello).unwrap();
        assert_eq!(&hello, b"api-3 ");
        call.write_all(b"?").unwrap();
    }
}

#[test]
fn existing_firewall_is_reported_and_the_suggested_rules_fix_ingress() {
    let test = "existing_firewall_is_reported_and_the_suggested_rules_fix_ingress";
    let Some(site) = Site::new(test, HOSTS) else { return };
    for host in 0..usize::from(HOSTS) {
        let nft = |words: &str| by_hand(site.host(host), &format!("nft {words}"));
        nft("add table inet filter");
        for hook in ["input", "forward"] {
            let chain = format!("add chain inet filter {hook}");
            nft(&format!("{chain} {{ type filter hook {hook} priority 0 ; policy drop ; }}"));
            nft(&format!("add rule inet filter {hook} ct state established,related accept"));
        }
        // Allow what an administrator would for netnode: its two ports, the tunnel and IPv6 neighbour discovery.
        nft("add rule inet filter input iifname lo accept");
        nft("add rule inet filter input iifname nn-wg accept");
        nft("add rule inet filter input tcp dport 7117 accept");
        nft("add rule inet filter input udp dport 7941 accept");
        nft("add rule inet filter input meta l4proto ipv6-icmp accept");
    }
    create(&site, &["tcp"], CreateService::default());
    let sandbox = site.sandbox("api-2");
    let daemon = &site.daemons[1];
    daemon.ask(daemon.client.attach_endpoint(&serving("web", "api-2", &sandbox))).unwrap();
    until("each host leads to it", || {
        // Each host must report the firewall rules that it lacks, whether or not it runs a container.
        for (host, daemon) in site.daemons.iter().enumerate() {
            for finding in daemon.ask(daemon.client.findings()).unwrap() {
                if let Some(command) = finding.command.filter(|_| finding.is_safe) {
                    assert!(
                        finding.what.starts_with("inet filter/forward blocks"),
                        "{}",
                        finding.what
                    );
                    in_shell(site.host(host), &command);
                }
            }
        }
        // Try the packet probe before the real request, because the probe fails immediately while the port is blocked,
        // whereas the request would wait for a timeout.
        (0..usize::from(HOSTS)).flat_map(at).all(|at| {
            Probe::connect(site.outside(), &at).fate() == Fate::Answered
                && ask(site.outside(), &at).is_some()
        })
    });
}

#[test]
fn the_publish_on_option_opens_a_services_port_only_on_hosts_with_that_label() {
    let Some(mut site) = Site::new(
        "the_publish_on_option_opens_a_services_port_only_on_hosts_with_that_label",
        HOSTS,
    ) else {
        return;
    };
    site.daemons[0].kill();
    site.daemons[0].set("NETNODE_LABELS", "edge,zone=a");
    site.daemons[0].start();
    let publish_on = Some("zone=a".into());
    create(&site, &["tcp"], CreateService { publish_on, ..CreateService::default() });
    plug(&site, 1);
    until("the host with the label leads to it", || answering(&site, &at(0)).len() == 1);
    let [v4, v6] = at(1);
    assert!(is_refused(&site, &v4) && is_refused(&site, &v6));
    let change = UpdateService { publish_on: Some(String::new()), ..UpdateService::default() };
    site.daemons[2].ask(site.daemons[2].client.update_service("api", &change)).unwrap();
    until("each leads to it", || (0..3).all(|host| answering(&site, &at(host)).len() == 1));
}

#[test]
fn routing_mesh_with_masquerading_works_without_policy_routing_rules_for_replies() {
    let Some(site) = Site::new(
        "routing_mesh_with_masquerading_works_without_policy_routing_rules_for_replies",
        HOSTS,
    ) else {
        return;
    };
    let ingress = CreateNetwork {
        name: "ingress".into(),
        driver: "overlay".into(),
        subnets: vec!["10.200.0.0/24".into()],
        options: [("masquerade".into(), "true".into())].into(),
        ..CreateNetwork::default()
    };
    site.daemons[0].ask(site.daemons[0].client.create_network(&ingress)).unwrap();
    until_known(&site.daemons, "ingress");
    create(&site, &["tcp"], CreateService::default());
    plug(&site, 1);
    let [elsewhere, _] = at(0);
    let hello = || Call::to(site.outside(), elsewhere.parse().unwrap()).map(|call| call.hello);
    until("it is led to", || {
        hello().is_ok_and(|hello| hello.starts_with("api-2 ::ffff:10.200.0."))
    });
    assert!(!by_hand(site.host(1), "ip rule").contains("0x4d000000"));
    // Ordinary endpoints can't be attached to the ingress network.
    let sandbox = site.lab.namespace("other");
    let refused = site.daemons[0].publish("ingress", "other", &sandbox, &[]).unwrap_err();
    assert!(refused.to_string().contains("reserved for the routing mesh"), "{refused}");
}

/// A host's response to a health check of the service.
fn health(site: &Site, host: usize) -> String {
    let to = format!("192.0.2.{}:8081", host + 1);
    let answer = inside(site.outside(), || {
        let mut stream = TcpStream::connect(to)?;
        stream.set_read_timeout(Some(CLIENT_TIMEOUT))?;
        stream.write_all(b"GET /healthz HTTP/1.1\r\nHost: api\r\nConnection: close\r\n\r\n")?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer)?;
        Ok::<String, io::Error>(answer)
    });
    answer.unwrap_or_else(|error| error.to_string())
}

#[test]
fn local_traffic_policy_uses_only_local_backends_and_the_health_port_reports_them() {
    let test = "local_traffic_policy_uses_only_local_backends_and_the_health_port_reports_them";
    let Some(site) = Site::new(test, HOSTS) else { return };
    create(&site, &["tcp"], local());
    plug(&site, 1);
    until("its host leads to it", || answering(&site, &at(1)) == ["api-2".to_owned()].into());
    let [elsewhere, _] = at(0);
    assert!(is_refused(&site, &elsewhere));
    let says = |host, status: &str, body: &str| {
        let told = health(&site, host);
        told.starts_with(status) && told.ends_with(body)
    };
    let (serves, none) =
        (r#"{"serves":true,"service":"api"}"#, r#"{"serves":false,"service":"api"}"#);
    until("it says so", || says(1, "HTTP/1.1 200 ", serves));
    until("the others, too", || says(0, "HTTP/1.1 503 ", none) && says(2, "HTTP/1.1 503 ", none));
    let drain = ChangeBackend { state: Some("draining".into()), ..ChangeBackend::default() };
    site.daemons[1].ask(site.daemons[1].client.change_backend("api-2", &drain)).unwrap();
    until("it says so", || says(1, "HTTP/1.1 503 ", none));
    let change = UpdateService { health_port: Some(0), ..UpdateService::default() };
    site.daemons[2].ask(site.daemons[2].client.update_service("api", &change)).unwrap();
    until("nobody says anything", || (0..3).all(|host| health(&site, host).contains("refused")));
}

#[test]
fn a_port_conflict_on_one_host_is_reported_and_its_backend_is_reached_via_other_hosts() {
    let test = "a_port_conflict_on_one_host_is_reported_and_its_backend_is_reached_via_other_hosts";
    let Some(site) = Site::new(test, HOSTS) else { return };
    let held = inside(site.host(1), || TcpListener::bind("0.0.0.0:8080").unwrap());
    create(&site, &["tcp"], CreateService::default());
    plug(&site, 1);
    for host in [0, 2] {
        until("the others lead to it", || answering(&site, &at(host)).len() == 1);
    }
    let state = || site.daemons[1].ask(site.daemons[1].client.service("api")).unwrap().service;
    let told = format!("{:?}", state().state);
    assert!(
        told.contains("port 8080:80/tcp is not open on this host: the port is not available"),
        "{told}"
    );
    let claim =
        || site.daemons[1].ask(site.daemons[1].client.claim_ports("api", &SelectPorts::default()));
    assert!(claim().unwrap_err().to_string().contains("still listens on port 8080"));
    drop(held);
    until("the remedy shows", || format!("{:?}", state().state).contains("service claim api 8080"));
    assert!(is_refused(&site, &at(1)[0]));
    claim().unwrap();
    until("it is free", || answering(&site, &at(1)).len() == 1);
    assert_eq!((state().state, state().closed), (ServiceState::Ready, vec![]));
}
