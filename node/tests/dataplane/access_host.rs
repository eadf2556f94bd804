//! Policies in the host's namespace: egress, the clients of published ports, and Docker's gateway bridge.

use std::{
    io::ErrorKind,
    net::UdpSocket,
    path::{Path, PathBuf},
    time::Duration,
};

use netdb_tests::namespaces::inside;
use netnode_api::{
    endpoints::{AttachEndpoint, ChangeEndpoint, DockerPorts, Endpoint, EndpointState},
    policies::EndpointPolicy,
};
use netnode_plan::{access::Target, host::firewall::domain_set, records::Family};

use crate::{
    access_commands::run,
    daemon::until,
    handed_over::take,
    lab::{by_hand, in_shell},
    outbound::Site,
    talk::{Call, Flow, serve_as},
};

const HOST: &str = "192.0.2.1:81";
const LAN: &str = "192.0.2.2:81";
const INTERNET: &str = "203.0.113.9:81";
const INTERNET_V6: &str = "[2001:db8:ffff::9]:81";

/// One host, and a neighbour that also stands in for the internet.
fn site(test: &str) -> Option<Site> {
    let site = Site::new(test, 1)?;
    let router = &site.lab.hosts[1];
    in_shell(
        site.outside(),
        "ip addr add 203.0.113.9 dev lo && ip addr add 2001:db8:ffff::9 dev lo nodad",
    );
    by_hand(site.host(0), &format!("ip route add 203.0.113.9 via {}", router.v4));
    by_hand(site.host(0), &format!("ip route add 2001:db8:ffff::9 via {}", router.v6));
    serve_as(site.outside(), "[::]:81", "outside");
    serve_as(site.host(0), HOST, "host");
    Some(site)
}

fn egress(rules: &str) -> EndpointPolicy {
    EndpointPolicy { egress: Some(rules.into()), ..EndpointPolicy::default() }
}

fn allow(rules: &str) -> EndpointPolicy {
    EndpointPolicy { allow: Some(rules.into()), ..EndpointPolicy::default() }
}

fn attach(site: &Site, request: AttachEndpoint) -> Endpoint {
    let request = AttachEndpoint { network: "web".into(), name: "job".into(), ..request };
    let daemon = &site.daemons[0];
    let endpoint = daemon.ask(daemon.client.attach_endpoint(&request)).unwrap();
    daemon.until_ready(&endpoint);
    endpoint
}

/// Starts a container whose port 80 is published as 8080.
fn start(site: &Site, policy: EndpointPolicy) -> (PathBuf, Endpoint) {
    let sandbox = site.lab.namespace("job");
    serve_as(&sandbox, "[::]:80", "job");
    let (netns, published) =
        (sandbox.to_str().unwrap().into(), vec!["8080:80".into(), "8080:80/udp".into()]);
    (
        sandbox,
        attach(site, AttachEndpoint { netns, published, policy, ..AttachEndpoint::default() }),
    )
}

fn change(site: &Site, endpoint: &Endpoint, change: &ChangeEndpoint) {
    let daemon = &site.daemons[0];
    daemon.until_ready(&daemon.ask(daemon.client.change_endpoint(&endpoint.id, change)).unwrap());
}

fn relabel(site: &Site, endpoint: &Endpoint, policy: EndpointPolicy) {
    change(site, endpoint, &ChangeEndpoint { policy: Some(policy), ..ChangeEndpoint::default() });
}

fn call(from: &Path, to: &str) -> Result<Call, ErrorKind> {
    Call::to(from, to.parse().unwrap()).map_err(|error| error.kind())
}

fn is_rejected(from: &Path, to: &str) -> bool {
    call(from, to).err() == Some(ErrorKind::ConnectionRefused)
}

fn flow(from: &Path, to: &str) -> Flow {
    Flow::to(from, to.parse().unwrap())
}

/// Whether any server answers a broadcast to port 8080.
fn broadcast_answers(from: &Path) -> bool {
    let socket = inside(from, || UdpSocket::bind("0.0.0.0:0")).unwrap().unwrap();
    socket.set_broadcast(true).unwrap();
    socket.set_read_timeout(Some(Duration::from_millis(300))).unwrap();
    socket.send_to(b"?", "192.0.2.255:8080").unwrap();
    socket.recv(&mut [0; 64]).is_ok()
}

/// Connects a sandbox to Docker's gateway bridge, in the same order as Docker.
pub(crate) fn plug_into_docker(host: &Path, sandbox: &Path, number: u8) {
    by_hand(
        host,
        &format!("ip link add veth{number} up master docker_gwbridge type veth peer name inner"),
    );
    by_hand(host, &format!("ip link set inner netns {}", sandbox.display()));
    by_hand(sandbox, &format!("ip addr add 198.51.100.{number}/24 dev inner"));
    in_shell(sandbox, "ip link set inner up && ip route add default via 198.51.100.1");
}

#[test]
fn egress_rules_distinguish_internet_lan_and_host_and_denials_are_counted() {
    let Some(site) = site("egress_rules_distinguish_internet_lan_and_host_and_denials_are_counted")
    else {
        return;
    };
    let (job, endpoint) = start(&site, egress("any"));
    until("IPv6 is ready", || call(&job, INTERNET_V6).is_ok());
    let mut running = call(&job, LAN).unwrap();
    let mut denied = 0;
    for (rules, allowed) in [
        ("internet:81", &[INTERNET, INTERNET_V6][..]),
        ("lan, internet:81/udp", &[LAN]),
        ("host:80-90", &[HOST]),
        ("192.0.2.0/24", &[HOST, LAN]),
        ("none", &[]),
    ] {
        relabel(&site, &endpoint, egress(rules));
        assert!(by_hand(site.host(0), "nft list ruleset").contains("guarded"));
        for to in [HOST, LAN, INTERNET, INTERNET_V6] {
            let expected = (!allowed.contains(&to)).then_some(ErrorKind::ConnectionRefused);
            assert_eq!(call(&job, to).err(), expected, "{rules} to {to}");
            denied += u64::from(expected.is_some());
        }
    }
    let daemon = &site.daemons[0];
    assert!(daemon.ask(daemon.client.policies(None)).unwrap().policies[0].denied >= denied);
    assert_eq!(running.goes_on().unwrap_err().kind(), ErrorKind::ConnectionReset);
    assert_eq!(flow(&job, LAN).ask().unwrap_err().kind(), ErrorKind::HostUnreachable);
    call(site.outside(), "192.0.2.1:8080").unwrap();
    call(site.host(0), "127.0.0.1:8080").unwrap();

    relabel(&site, &endpoint, EndpointPolicy::default());
    call(&job, LAN).unwrap();
    assert!(!by_hand(site.host(0), "nft list ruleset").contains("guarded"));
}

#[test]
fn a_connection_survives_expiry_of_its_dns_answer_but_not_removal_of_its_egress_rule() {
    let Some(site) =
        site("a_connection_survives_expiry_of_its_dns_answer_but_not_removal_of_its_egress_rule")
    else {
        return;
    };
    let (job, endpoint) = start(&site, egress("example.org:81"));
    assert!(is_rejected(&job, INTERNET));
    let Ok(Target::Domain(domain)) = "example.org".parse() else { panic!("not a domain") };
    let set = format!("inet netnode {}", domain_set(&endpoint.netns, &domain, Family::V4));
    by_hand(site.host(0), &format!("nft add element {set} {{ 203.0.113.9 timeout 1h }}"));
    relabel(&site, &endpoint, egress("example.org:81, example.net:81"));
    let mut running = call(&job, INTERNET).unwrap();
    by_hand(site.host(0), &format!("nft flush set {set}"));
    assert!(is_rejected(&job, INTERNET));
    running.goes_on().unwrap();
    relabel(&site, &endpoint, egress("example.net:81"));
    assert_eq!(running.goes_on().unwrap_err().kind(), ErrorKind::ConnectionReset);
}

#[test]
fn allow_rules_restrict_a_published_port_to_clients_in_the_listed_subnets() {
    let Some(site) = site("allow_rules_restrict_a_published_port_to_clients_in_the_listed_subnets")
    else {
        return;
    };
    let (job, endpoint) = start(&site, allow("any:80/udp"));
    let client = flow(site.outside(), "192.0.2.1:8080");
    client.ask().unwrap();
    for rules in ["proxy", "any:80", "203.0.113.0/24:80/udp"] {
        relabel(&site, &endpoint, allow(rules));
        assert!(client.poll().is_err(), "{rules}");
    }
    for local in [site.host(0), &job] {
        flow(local, "192.0.2.1:8080").ask().unwrap();
    }
    relabel(&site, &endpoint, allow("192.0.2.2:80/udp"));
    client.ask().unwrap();
    for closed in [allow("192.0.2.2:eighty"), EndpointPolicy { pending: true, ..allow("any") }] {
        relabel(&site, &endpoint, closed);
        assert!(client.poll().is_err());
    }
}

#[test]
fn a_restricted_docker_container_is_blocked_until_its_gateway_bridge_port_is_known() {
    let Some(mut site) =
        site("a_restricted_docker_container_is_blocked_until_its_gateway_bridge_port_is_known")
    else {
        return;
    };
    let host = site.host(0).to_owned();
    by_hand(&host, "ip link add docker_gwbridge up address 02:00:00:00:00:01 type bridge");
    by_hand(&host, "ip addr add 198.51.100.1/24 dev docker_gwbridge");
    let [older, job, newer] = ["older", "job", "newer"].map(|name| site.lab.namespace(name));
    serve_as(&job, "[::]:80", "job");
    plug_into_docker(&host, &older, 2);
    let (netns, policy) = ("host".into(), egress("host:81/udp"));
    let endpoint = attach(
        &site,
        AttachEndpoint { netns, policy, hand_over: true, ..AttachEndpoint::default() },
    );

    site.daemons[0].kill();
    plug_into_docker(&host, &job, 3);
    take(&host, &endpoint, &job);
    assert!(flow(&job, HOST).poll().is_err());
    site.daemons[0].start();
    site.daemons[0].until_ready(&endpoint);
    assert!(flow(&job, HOST).poll().is_err());
    call(&older, HOST).unwrap();

    let netns = Some(job.to_str().unwrap().into());
    change(&site, &endpoint, &ChangeEndpoint { netns, ..ChangeEndpoint::default() });
    flow(&job, HOST).ask().unwrap();
    assert!(is_rejected(&job, HOST));
    assert!(flow(&older, "198.51.100.3:80").poll().is_err());

    // Docker replaces the port when the container joins and leaves one of Docker's own networks.
    by_hand(&host, "ip link del veth3");
    until("new ports are held", || by_hand(&host, "nft list chains").contains("hold-from"));
    plug_into_docker(&host, &newer, 4);
    until("another container is released", || flow(&newer, HOST).poll().is_ok());
    plug_into_docker(&host, &job, 5);
    until("the new port is found", || flow(&job, HOST).poll().is_ok());
    site.daemons[0].kill();
    site.daemons[0].start();
    site.daemons[0].until_ready(&endpoint);
    assert!(is_rejected(&job, HOST));

    relabel(&site, &endpoint, egress("host"));
    flow(&job, HOST).ask().unwrap();
    by_hand(&job, "ip addr add 198.51.100.77/24 dev inner");
    by_hand(&job, "ip route replace default via 198.51.100.1 src 198.51.100.77");
    assert!(flow(&job, HOST).poll().is_err());
}

#[test]
fn dockers_proxy_relays_only_the_host_and_the_clients_that_the_rules_allow() {
    let Some(mut site) =
        site("dockers_proxy_relays_only_the_host_and_the_clients_that_the_rules_allow")
    else {
        return;
    };
    let (host, outside) = (site.host(0).to_owned(), site.outside().to_owned());
    by_hand(&host, "ip link add docker_gwbridge up address 02:00:00:00:00:01 type bridge");
    by_hand(&host, "ip addr add 198.51.100.1/24 dev docker_gwbridge");
    let [job, other] = ["job", "other"].map(|name| site.lab.namespace(name));
    serve_as(&job, "[::]:80", "job");
    serve_as(&host, "[::]:8080", "proxy");
    plug_into_docker(&host, &other, 2);
    let (netns, policy) = ("host".into(), allow("web"));
    let endpoint = attach(
        &site,
        AttachEndpoint { netns, policy, hand_over: true, ..AttachEndpoint::default() },
    );
    let report = |is_complete| {
        let others = (10_000..10_600).map(|port| format!("{port}:81/udp"));
        let published = others.chain(["8080:80/udp".into(), "8080:80".into()]).collect();
        ChangeEndpoint {
            docker_ports: Some(DockerPorts { published, is_complete, ..DockerPorts::default() }),
            ..ChangeEndpoint::default()
        }
    };
    let clients = [
        (&outside, "192.0.2.1:8080"),
        (&outside, "[2001:db8::1]:8080"),
        (&other, "198.51.100.1:8080"),
    ];
    let clients = clients.map(|(from, to)| flow(from, to));
    let answered = || clients.each_ref().map(|it| it.poll().is_ok());
    until("all clients reach the proxy", || answered() == [true; 3]);
    until("the proxy receives a broadcast", || broadcast_answers(&outside));
    change(&site, &endpoint, &report(false));
    until("the port is closed before the container starts", || answered() == [false; 3]);

    plug_into_docker(&host, &job, 3);
    take(&host, &endpoint, &job);
    let netns = Some(job.to_str().unwrap().into());
    change(&site, &endpoint, &ChangeEndpoint { netns, ..ChangeEndpoint::default() });
    until("the proxy is refused while it may have other ports", || {
        is_rejected(&host, "198.51.100.3:80")
    });
    change(&site, &endpoint, &report(true));
    until("the proxy connects", || call(&host, "198.51.100.3:80").is_ok());
    site.daemons[0].kill();
    site.daemons[0].start();
    site.daemons[0].until_ready(&endpoint);
    for own in ["127.0.0.1:8080", "[::1]:8080", "192.0.2.1:8080", "198.51.100.3:80"] {
        call(&host, own).unwrap();
    }
    assert_eq!(answered(), [false; 3]);
    assert!(!broadcast_answers(&outside));
    until("the denial names the container's port", || {
        // Only new connections are recorded.
        drop(flow(&outside, "192.0.2.1:8080").poll());
        run(&site, 0, "policy denied", 0, &[]).contains("192.0.2.2\tjob\t80/udp")
    });
    for (rules, expected) in
        [("[2001:db8::/32]:80/udp", [false, true, false]), ("any:80/udp", [true; 3])]
    {
        relabel(&site, &endpoint, allow(rules));
        until(rules, || answered() == expected);
    }

    // The same port in the other IP version may belong to another container.
    relabel(&site, &endpoint, allow("web"));
    for (bind, expected) in [("0.0.0.0", [false, true, false]), ("[::]", [true, false, true])] {
        let mut change_ports = report(true);
        for port in change_ports.docker_ports.iter_mut().flat_map(|it| &mut it.published) {
            *port = format!("{bind}:{port}");
        }
        change(&site, &endpoint, &change_ports);
        until(bind, || answered() == expected);
    }
    // The lab loads this ruleset with `nft`, which can't send a rule for each port in a user namespace.
    assert!(by_hand(&host, "nft list chain inet netnode docker-ports-0").lines().count() < 10);
}

#[test]
fn a_failed_interface_hand_over_to_docker_is_reported_and_blocks_only_that_container() {
    let Some(site) =
        site("a_failed_interface_hand_over_to_docker_is_reported_and_blocks_only_that_container")
    else {
        return;
    };
    let (host, daemon) = (site.host(0), &site.daemons[0]);
    by_hand(host, "ip link add docker_gwbridge up address 02:00:00:00:00:01 type bridge");
    by_hand(host, "ip addr add 198.51.100.1/24 dev docker_gwbridge");
    let [job, later] = ["job", "later"].map(|name| site.lab.namespace(name));
    let waiting =
        AttachEndpoint { netns: "host".into(), hand_over: true, ..AttachEndpoint::default() };
    let endpoint =
        attach(&site, AttachEndpoint { policy: egress("host:81/udp"), ..waiting.clone() });
    plug_into_docker(host, &job, 2);
    take(host, &endpoint, &job);

    let error = EndpointState::Error("no sandbox".into());
    daemon.ask(daemon.client.report_endpoint(&endpoint.id, &error)).unwrap();
    let unrestricted = AttachEndpoint { network: "web".into(), name: "later".into(), ..waiting };
    daemon.ask(daemon.client.attach_endpoint(&unrestricted)).unwrap();
    plug_into_docker(host, &later, 3);
    until("the later container is released", || flow(&later, HOST).poll().is_ok());
    assert!(flow(&job, HOST).poll().is_err());
    assert_eq!(daemon.ask(daemon.client.endpoint(&endpoint.id)).unwrap().state, error);

    let netns = Some(job.to_str().unwrap().into());
    change(&site, &endpoint, &ChangeEndpoint { netns, ..ChangeEndpoint::default() });
    flow(&job, HOST).ask().unwrap();
    assert!(is_rejected(&job, HOST));
}
