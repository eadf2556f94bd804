//! The gateway link of a container whose runtime provides the default route, and the sysctls and routes that belong to
//! the container.

use std::{
    io::ErrorKind,
    net::{IpAddr, UdpSocket},
    path::Path,
};

use netnode_api::{
    endpoints::{AttachEndpoint, ChangeEndpoint, Endpoint, PrepareContainer},
    networks::CreateNetwork,
    policies::EndpointPolicy,
    services::{CreateService, PublishedPort},
};

use crate::{
    access_host::plug_into_docker,
    daemon::{Daemon, until},
    doctor::doctor,
    handed_over::take,
    lab::{by_hand, in_shell, inside, links},
    outbound::Site,
    talk::{Call, ask, ask_udp, serve},
};

/// A host with Docker's gateway bridge, and the service `web`, which publishes port 80 as 8080 for TCP and UDP.
fn site(test: &str) -> Option<Site> {
    let site = Site::new(test, 1)?;
    by_hand(site.host(0), "ip link add docker_gwbridge up type bridge");
    by_hand(site.host(0), "ip addr add 198.51.100.1/24 dev docker_gwbridge");
    let port = |protocol: &str| {
        let (protocol, mode) = (protocol.into(), "ingress".into());
        PublishedPort { published: 8080, target: 80, protocol, mode, bind: None, count: None }
    };
    let (name, network, ports) = ("web".into(), "web".into(), vec![port("tcp"), port("udp")]);
    let daemon = &site.daemons[0];
    let wanted = CreateService { name, network, ports, ..CreateService::default() };
    daemon.ask(daemon.client.create_service(&wanted)).unwrap();
    Some(site)
}

/// Sends the daemon the requests that the Docker plugin makes when Docker calls its `Join` method.
fn join(daemon: &Daemon, sandbox: &Path, ipv6_gateway: bool, policy: EndpointPolicy) -> Endpoint {
    let (network, name, netns) = ("web".into(), "app".into(), "host".into());
    let wanted = AttachEndpoint {
        network,
        name,
        netns,
        hand_over: true,
        policy,
        ..AttachEndpoint::default()
    };
    let endpoint = daemon.ask(daemon.client.attach_endpoint(&wanted)).unwrap();
    let netns = sandbox.to_str().unwrap().into();
    let prepare =
        Some(PrepareContainer { netns, publishes: true, ipv6_gateway, ..Default::default() });
    let change = ChangeEndpoint { prepare, ..ChangeEndpoint::default() };
    daemon.ask(daemon.client.change_endpoint(&endpoint.id, &change)).unwrap()
}

/// Imitates what Docker does after the plugin's `Join` call (moves the interface into the sandbox and connects it to
/// Docker's gateway bridge), and makes the container a backend of the service.
fn start(site: &Site, sandbox: &Path, endpoint: &Endpoint) {
    take(site.host(0), endpoint, sandbox);
    plug_into_docker(site.host(0), sandbox, 2);
    let (netns, service) = (Some(sandbox.to_str().unwrap().into()), Some("web".into()));
    let (daemon, change) =
        (&site.daemons[0], ChangeEndpoint { netns, service, ..ChangeEndpoint::default() });
    daemon.until_ready(&daemon.ask(daemon.client.change_endpoint(&endpoint.id, &change)).unwrap());
    until("the port is open", || ask(site.outside(), "192.0.2.1:8080").is_some());
}

/// Restarts the daemon, and waits until it has reconciled the container's network configuration.
fn compare_again(site: &mut Site, sandbox: &Path) {
    site.daemons[0].stop();
    by_hand(sandbox, "ip link set gw0 mtu 1400");
    site.daemons[0].start();
    until("the link is repaired", || by_hand(sandbox, "ip link show gw0").contains("mtu 1500"));
}

fn defaults(sandbox: &Path) -> String {
    ["-4", "-6"].map(|family| by_hand(sandbox, &format!("ip {family} route show default"))).concat()
}

fn link_addresses(sandbox: &Path) -> Vec<IpAddr> {
    let shown = by_hand(sandbox, "ip -brief address show dev gw0 scope global");
    shown.split_whitespace().filter_map(|word| word.split('/').next()?.parse().ok()).collect()
}

#[test]
fn a_container_interface_added_only_for_published_ports_sends_nothing_but_replies() {
    let Some(site) =
        site("a_container_interface_added_only_for_published_ports_sends_nothing_but_replies")
    else {
        return;
    };
    let sandbox = site.sandbox("app");
    let endpoint = join(&site.daemons[0], &sandbox, false, EndpointPolicy::default());
    assert_eq!(
        (links(&sandbox), defaults(&sandbox)),
        (vec!["lo".into(), "gw0".into()], String::new())
    );
    let link = by_hand(&sandbox, "ip -o link show gw0");
    start(&site, &sandbox, &endpoint);
    assert_eq!(by_hand(&sandbox, "ip -o link show gw0"), link, "the link was recreated");
    assert!(!defaults(&sandbox).contains("gw0"));
    let [host, outside] = &site.lab.hosts[..] else { panic!("two hosts") };
    for (to, client) in
        [("192.0.2.1:8080".into(), &outside.v4), (format!("[{}]:8080", host.v6), &outside.v6)]
    {
        let is_seen =
            |seen: Option<String>| seen.is_some_and(|seen| seen.ends_with(client.as_str()));
        until("TCP is answered", || is_seen(ask(site.outside(), &to)));
        until("UDP is answered", || is_seen(ask_udp(site.outside(), &to)));
    }
    let unreachable = Call::to(&sandbox, format!("[{}]:80", outside.v6).parse().unwrap());
    assert_eq!(unreachable.err().map(|it| it.kind()), Some(ErrorKind::NetworkUnreachable));
    // Simulate Docker giving the container an IPv6 default route too.
    in_shell(
        &sandbox,
        "ip addr add fd00:d::2/64 dev inner nodad && ip route add default via fd00:d::1",
    );
    let over_v6 = format!("[{}]:8080", host.v6);
    until("UDP is still answered", || ask_udp(site.outside(), &over_v6).is_some());
    let server = inside(site.outside(), || UdpSocket::bind("[::]:99").unwrap());
    let sources = link_addresses(&sandbox);
    assert_eq!(sources.len(), 2);
    for (from, to) in sources.into_iter().zip([&outside.v4, &outside.v6]) {
        let socket = inside(&sandbox, || UdpSocket::bind((from, 0)).unwrap());
        socket.send_to(b"past the VPN", (to.as_str(), 99)).unwrap();
    }
    // Send a request along the same path as the datagrams. Any datagram that leaked has arrived by the time this
    // request is answered.
    assert!(ask_udp(site.outside(), "192.0.2.1:8080").is_some());
    server.set_nonblocking(true).unwrap();
    assert!(server.recv(&mut [0; 16]).is_err(), "a datagram has left");
}

#[test]
fn a_guarded_port_refuses_outside_ipv6_clients_before_the_container_exists_and_after_a_restart() {
    let test = "a_guarded_port_refuses_outside_ipv6_clients_before_the_container_exists_and_after_a_restart";
    let Some(mut site) = Site::new(test, 1) else { return };
    // These servers stand in for Docker's proxy.
    serve(site.host(0), "[::]:8025");
    serve(site.host(0), "[::]:8026");
    let (network, name, netns) = ("web".into(), "app".into(), "host".into());
    let wanted = AttachEndpoint { network, name, netns, hand_over: true, ..Default::default() };
    let daemon = &site.daemons[0];
    let endpoint = daemon.ask(daemon.client.attach_endpoint(&wanted)).unwrap();
    let prepare = Some(PrepareContainer {
        netns: "/nonexistent".into(),
        ipv6_gateway: true,
        guarded_ports: vec!["8025:25/tcp".into(), "8025:25/udp".into()],
        ..PrepareContainer::default()
    });
    let change = ChangeEndpoint { prepare, ..ChangeEndpoint::default() };
    daemon.ask(daemon.client.change_endpoint(&endpoint.id, &change)).unwrap();
    let [guarded, other] = [8025, 8026].map(|port| format!("[{}]:{port}", site.lab.hosts[0].v6));
    let is_refused = |site: &Site| {
        let error = Call::to(site.outside(), guarded.parse().unwrap()).err();
        error.is_some_and(|it| it.kind() == ErrorKind::ConnectionRefused)
    };
    assert!(is_refused(&site) && ask_udp(site.outside(), &guarded).is_none());
    assert!(
        ask(site.outside(), &other).is_some() && ask(site.outside(), "192.0.2.1:8025").is_some()
    );
    assert!(ask(site.host(0), "[::1]:8025").is_some() && ask(site.host(0), &guarded).is_some());

    site.daemons[0].stop();
    assert!(is_refused(&site));
    by_hand(site.host(0), "nft flush ruleset");
    site.daemons[0].start();
    until("the rules are back", || is_refused(&site));
    let daemon = &site.daemons[0];
    daemon.ask(daemon.client.remove_endpoint(&endpoint.id)).unwrap();
    until("the port is free", || ask(site.outside(), &guarded).is_some());
}

/// Returns the notes in which `doctor` reports that a container diverts its replies.
fn reply_notes(site: &Site) -> Vec<String> {
    let all = doctor(&site.daemons[0]).findings.into_iter().map(|it| it.what);
    all.filter(|what| what.contains("may not reach the published ports of container app")).collect()
}

#[test]
fn doctor_suggests_a_working_rule_if_wg_quick_captures_replies() {
    let Some(site) = site("doctor_suggests_a_working_rule_if_wg_quick_captures_replies") else {
        return;
    };
    let sandbox = site.sandbox("app");
    start(&site, &sandbox, &join(&site.daemons[0], &sandbox, false, EndpointPolicy::default()));
    assert_eq!(reply_notes(&site), [""; 0]);
    by_hand(&sandbox, "ip link add vpn up type bridge");
    for ip in ["ip -4", "ip -6"] {
        by_hand(&sandbox, &format!("{ip} route add default dev vpn table 51820"));
        by_hand(&sandbox, &format!("{ip} rule add not fwmark 51820 table 51820"));
        by_hand(&sandbox, &format!("{ip} rule add table main suppress_prefixlength 0"));
    }
    let notes = reply_notes(&site);
    assert_eq!(notes.len(), 2, "{notes:?}");
    for note in notes {
        assert!(note.contains("through vpn instead of gw0"), "{note}");
        by_hand(&sandbox, note.split('`').nth(1).unwrap());
    }
    for to in ["192.0.2.1:8080".into(), format!("[{}]:8080", site.lab.hosts[0].v6)] {
        until("the port works again", || ask(site.outside(), &to).is_some());
    }
    assert_eq!(reply_notes(&site), [""; 0]);
}

#[test]
fn doctor_reports_replies_that_have_lost_their_ipv6_route() {
    let Some(site) = site("doctor_reports_replies_that_have_lost_their_ipv6_route") else { return };
    let sandbox = site.sandbox("app");
    start(&site, &sandbox, &join(&site.daemons[0], &sandbox, true, EndpointPolicy::default()));
    assert_eq!(reply_notes(&site), [""; 0]);
    for (change, problem) in [
        ("ip -6 route del default", "has no route"),
        ("ip -6 route add default dev inner", "through inner instead of gw0"),
    ] {
        by_hand(&sandbox, change);
        let notes = reply_notes(&site);
        let [note] = &notes[..] else { panic!("{notes:?}") };
        assert!(note.contains("IPv6 clients") && note.contains(problem), "{note}");
    }
}

#[test]
fn the_ipv6_default_route_is_restored_unless_the_container_removed_it() {
    let Some(mut site) = site("the_ipv6_default_route_is_restored_unless_the_container_removed_it")
    else {
        return;
    };
    let sandbox = site.sandbox("app");
    let endpoint = join(&site.daemons[0], &sandbox, true, EndpointPolicy::default());
    assert!(defaults(&sandbox).contains("gw0"));
    start(&site, &sandbox, &endpoint);
    let outside = format!("[{}]:80", site.lab.hosts[1].v6);
    until("IPv6 leads outside", || ask(&sandbox, &outside).is_some());
    // Simulate a rollback to release 0.2.0, which replaces the route with one that has a different metric.
    site.daemons[0].stop();
    let route = by_hand(&sandbox, "ip -6 route show default").replace("metric 2048", "metric 512");
    in_shell(&sandbox, &format!("ip -6 route del default && ip -6 route add {route}"));
    site.daemons[0].start();
    until("the route is back", || {
        defaults(&sandbox).contains("metric 2048") && !defaults(&sandbox).contains("metric 512")
    });
    by_hand(&sandbox, "ip -6 route del default");
    compare_again(&mut site, &sandbox);
    assert!(!defaults(&sandbox).contains("gw0"));
}

#[test]
fn a_containers_gateway_interface_has_no_carrier_until_its_policy_rules_are_installed() {
    let test = "a_containers_gateway_interface_has_no_carrier_until_its_policy_rules_are_installed";
    let Some(site) = site(test) else { return };
    let sandbox = site.sandbox("app");
    let policy = EndpointPolicy { egress: Some("none".into()), ..EndpointPolicy::default() };
    let endpoint = join(&site.daemons[0], &sandbox, true, policy);
    // Check `LOWER_UP` instead of `NO-CARRIER`, which older kernels set up to a second late.
    let link = by_hand(&sandbox, "ip link show gw0");
    assert!(!link.contains("LOWER_UP"), "{link}");
    start(&site, &sandbox, &endpoint);
}

#[test]
fn a_pre_created_gateway_interface_is_removed_if_the_container_fails_to_start() {
    let Some(site) =
        site("a_pre_created_gateway_interface_is_removed_if_the_container_fails_to_start")
    else {
        return;
    };
    let (sandbox, daemon) = (site.sandbox("app"), &site.daemons[0]);
    let endpoint = join(daemon, &sandbox, true, EndpointPolicy::default());
    daemon.ask(daemon.client.remove_endpoint(&endpoint.id)).unwrap();
    assert_eq!(links(&sandbox), ["lo"]);
}

#[test]
fn a_containers_sysctls_are_never_overridden() {
    let Some(mut site) = Site::new("a_containers_sysctls_are_never_overridden", 1) else { return };
    let sandbox = site.sandbox("app");
    let endpoint = site.daemons[0].publish("web", "app", &sandbox, &["8080:80"]).unwrap();
    let sysctls = "net.ipv6.conf.all.disable_ipv6=1 net.ipv6.conf.eth0.accept_ra=2";
    by_hand(&sandbox, &format!("busybox sysctl -w {sysctls}"));
    compare_again(&mut site, &sandbox);
    in_shell(
        &sandbox,
        "cd /proc/sys/net/ipv6/conf; grep -q 2 eth0/accept_ra && ! grep 0 */disable_ipv6",
    );
    site.daemons[0].until_ready(&endpoint);
    assert!(ask(site.outside(), "192.0.2.1:8080").is_some());
    let over_v6 = format!("[{}]:8080", site.lab.hosts[0].v6);
    let connect = || Call::to(site.outside(), over_v6.parse().unwrap()).err().map(|it| it.kind());
    until("IPv6 clients are refused", || connect() == Some(ErrorKind::ConnectionRefused));
    by_hand(&sandbox, "busybox sysctl -w net.ipv6.conf.all.disable_ipv6=0");
    until("IPv6 works again", || ask(site.outside(), &over_v6).is_some());
}

#[test]
fn ipv6_clients_are_refused_if_a_container_on_two_networks_disables_ipv6() {
    let test = "ipv6_clients_are_refused_if_a_container_on_two_networks_disables_ipv6";
    let Some(site) = Site::new(test, 1) else { return };
    let (daemon, sandbox) = (&site.daemons[0], site.sandbox("app"));
    let wanted = CreateNetwork { name: "first".into(), ..CreateNetwork::default() };
    daemon.ask(daemon.client.create_network(&wanted)).unwrap();
    // This endpoint gets the gateway link, although it has no ports.
    daemon.attach("first", "app", &sandbox);
    daemon.publish("web", "app", &sandbox, &["8080:80"]).unwrap();
    let over_v6 = format!("[{}]:8080", site.lab.hosts[0].v6);
    until("IPv6 works", || ask(site.outside(), &over_v6).is_some());
    by_hand(&sandbox, "busybox sysctl -w net.ipv6.conf.all.disable_ipv6=1");
    let connect = || Call::to(site.outside(), over_v6.parse().unwrap()).err().map(|it| it.kind());
    until("IPv6 clients are refused", || connect() == Some(ErrorKind::ConnectionRefused));
}

#[test]
fn a_containers_default_routes_use_the_smallest_mtu_among_its_networks() {
    let test = "a_containers_default_routes_use_the_smallest_mtu_among_its_networks";
    let Some(site) = Site::new(test, 1) else { return };
    let (daemon, sandbox) = (&site.daemons[0], site.sandbox("app"));
    for (mtu, smallest) in [(1400, 1400), (1300, 1300), (1380, 1300)] {
        let (name, options) = (format!("net{mtu}"), [("mtu".into(), mtu.to_string())].into());
        let wanted = CreateNetwork { name, options, ..CreateNetwork::default() };
        daemon.ask(daemon.client.create_network(&wanted)).unwrap();
        daemon.attach(&wanted.name, "app", &sandbox);
        let routes = defaults(&sandbox);
        assert_eq!(routes.matches(&format!("mtu {smallest}")).count(), 2, "{routes}");
    }
}
