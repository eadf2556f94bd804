//! Tests `host_access` and its names, with a stand-in for systemd-resolved.

use std::{
    env, fs,
    io::{Read, Write},
    net::{SocketAddr, UdpSocket},
    os::unix::fs::{PermissionsExt, symlink},
    path::Path,
    thread,
    time::Duration,
};

use netdb_tests::wait::{WAIT_TIMEOUT, poll};
use netnode_api::endpoints::EndpointState;
use socket2::{Domain, Socket, Type};

use crate::{
    access_commands::{attach, knock, run},
    access_records::addresses_of,
    daemon::{Daemon, cluster, until},
    lab::{Lab, by_hand, inside},
    outbound::Site,
    talk::ask,
};

/// A query for the IPv4 address of `db.web.netnode.internal`.
const QUERY: &[u8] =
    b"\0\x01\x01\0\0\x01\0\0\0\0\0\0\x02db\x03web\x07netnode\x08internal\0\0\x01\0\x01";

/// Connects to netnode's DNS server as systemd 249 does, from a socket that is bound to the interface.
fn connect(host: &Path, link: &str, kind: Type) -> Socket {
    let socket = inside(host, || Socket::new(Domain::IPV4, kind, None).unwrap());
    socket.bind_device(Some(link.as_bytes())).unwrap();
    socket.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    socket.connect(&SocketAddr::from(([127, 0, 0, 11], 53)).into()).unwrap();
    socket
}

#[test]
fn resolved_is_configured_only_while_it_runs_and_reaches_netnode_through_the_interface() {
    let test =
        "resolved_is_configured_only_while_it_runs_and_reaches_netnode_through_the_interface";
    let Some(lab) = Lab::new(test, 1) else { return };
    let host = &lab.hosts[0].namespace;
    // The lab has its own mounts. A stopped resolved leaves its files behind.
    by_hand(host, "mount -t tmpfs tmpfs /run");
    by_hand(host, "mkdir -p /run/systemd/resolve /run/systemd/units /run/bin");
    fs::write("/run/systemd/resolve/stub-resolv.conf", "").unwrap();
    fs::write("/run/bin/resolvectl", "#!/bin/sh\necho \"$@\" >>/run/calls\n").unwrap();
    fs::set_permissions("/run/bin/resolvectl", fs::Permissions::from_mode(0o755)).unwrap();
    let calls = || fs::read_to_string("/run/calls").unwrap_or_default();

    let mut daemon = cluster(&lab, 1).remove(0);
    daemon.stop();
    daemon.set("PATH", &format!("/run/bin:{}", env::var("PATH").unwrap()));
    daemon.add_flags(&["--host-access", "*"]);
    daemon.start();
    daemon.attach_slowly("web", "db", &lab.namespace("db"));
    let advises = |text: &str| {
        let findings = daemon.ask(daemon.client.doctor()).unwrap().findings;
        findings.iter().any(|it| it.what.contains(text))
    };
    until("doctor suggests resolved", || advises("Use systemd-resolved"));
    assert_eq!(calls(), "", "resolvectl would start the stopped service");

    symlink("id", "/run/systemd/units/invocation:systemd-resolved.service").unwrap();
    until("resolved is configured", || calls().contains("127.0.0.11"));
    let link = calls().split(' ').nth(1).unwrap().to_owned();
    let (mut udp, mut response) = (connect(host, &link, Type::DGRAM), [0; 512]);
    udp.write_all(QUERY).unwrap();
    assert!(udp.read(&mut response).unwrap() > QUERY.len());
    assert_eq!(response[6..8], [0, 1], "the response has one answer");
    connect(host, &link, Type::STREAM);
    assert!(advises("although systemd-resolved is running"));
}

/// Returns the address of `db`, if the caller's namespace can resolve the name.
fn resolve() -> Option<[u8; 4]> {
    let (socket, mut response) = (UdpSocket::bind("0.0.0.0:0").unwrap(), [0; 512]);
    socket.set_read_timeout(Some(Duration::from_secs(1))).unwrap();
    socket.connect("127.0.0.11:53").unwrap();
    let length = socket.send(QUERY).and_then(|_| socket.recv(&mut response)).ok()?;
    response[QUERY.len().min(length)..length].last_chunk().copied().filter(|_| response[7] == 1)
}

#[test]
fn the_host_resolves_a_name_only_when_it_has_a_route_to_the_address() {
    let test = "the_host_resolves_a_name_only_when_it_has_a_route_to_the_address";
    let Some(lab) = Lab::new(test, 1) else { return };
    let mut daemon = cluster(&lab, 1).remove(0);
    daemon.attach_slowly("web", "db", &lab.namespace("db"));
    daemon.stop();
    daemon.add_flags(&["--host-access", "*"]);
    assert_route_precedes_name(&lab, &mut daemon);
}

#[test]
fn the_route_also_precedes_the_name_after_the_endpoints_file_is_lost() {
    let test = "the_route_also_precedes_the_name_after_the_endpoints_file_is_lost";
    let Some(lab) = Lab::new(test, 2) else { return };
    let mut daemons = cluster(&lab, 2);
    daemons[1].attach_slowly("web", "db", &lab.namespace("db"));
    daemons[0].add_flags(&["--host-access", "*"]);
    for _ in 0..3 {
        daemons[0].kill();
        fs::write(daemons[0].endpoints_file(), r#"{"version":1,"endpoints":[]}"#).unwrap();
        assert_route_precedes_name(&lab, &mut daemons[0]);
    }
}

/// Starts the first host's daemon. As soon as the host resolves `db`, it must use its new endpoint to reach it.
fn assert_route_precedes_name(lab: &Lab, daemon: &mut Daemon) {
    let client = || {
        poll(WAIT_TIMEOUT, Duration::from_millis(1), "db resolves", || resolve().is_some())
            .unwrap();
        let to = SocketAddr::from((resolve().unwrap(), 9));
        let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
        socket.connect(to).expect("the host has a route");
        (socket.local_addr().unwrap().ip(), fs::read_to_string("/proc/thread-self/net/igmp"))
    };
    let host = &lab.hosts[0].namespace;
    let (source, interfaces) = thread::scope(|scope| {
        let client = scope.spawn(|| inside(host, client));
        daemon.start();
        client.join().unwrap()
    });
    assert_ne!(source.to_string(), lab.hosts[0].v4, "the connection would take the default route");
    until("the host is attached", || {
        let all = daemon.ask(daemon.client.endpoints()).unwrap();
        !all.is_empty() && all.iter().all(|it| it.state == EndpointState::Ready)
    });
    // This file lists the index of each interface that is up.
    let indexes = |igmp: String| -> Vec<String> {
        igmp.lines()
            .filter_map(|it| Some(it.split_once('\t')?.0.to_owned()))
            .filter(|it| !it.is_empty())
            .collect()
    };
    let now = inside(host, || fs::read_to_string("/proc/thread-self/net/igmp"));
    assert_eq!(indexes(interfaces.unwrap()), indexes(now.unwrap()), "the interface was replaced");
}

#[test]
fn host_access_returns_after_the_endpoints_file_is_lost() {
    let Some(lab) = Lab::new("host_access_returns_after_the_endpoints_file_is_lost", 1) else {
        return;
    };
    let mut daemon = cluster(&lab, 1).remove(0);
    daemon.stop();
    daemon.add_flags(&["--host-access", "*"]);
    for _ in 0..2 {
        daemon.start();
        until("the host is attached", || {
            let all = daemon.ask(daemon.client.endpoints()).unwrap();
            all.iter().any(|it| it.state == EndpointState::Ready)
        });
        daemon.stop();
        fs::remove_file(daemon.state_dir().join("endpoints.json")).unwrap();
    }
}

#[test]
fn a_rule_for_a_host_does_not_admit_a_container_with_its_name() {
    let test = "a_rule_for_a_host_does_not_admit_a_container_with_its_name";
    let Some(mut site) = Site::new(test, 2) else { return };
    run(&site, 0, "why n0 db:80", 3, &["host_access"]);
    site.daemons[0].stop();
    site.daemons[0].add_flags(&["--host-access", "*"]);
    site.daemons[0].start();
    attach(&site, 1, "db", "-n web --allow none");
    let db = format!("{}:80", addresses_of(&site, 1, "db")[0]);
    until("the host is attached", || run(&site, 1, "ps --all", 0, &[]).contains("web\t@n0"));
    until("the host is denied", || {
        knock(site.host(0), &db);
        run(&site, 0, "policy denied", 0, &[]).contains("@n0\tdb")
    });
    run(&site, 1, &format!("why @n0 {db}"), 1, &["the rule `@n0:80`"]);
    let namesake = attach(&site, 0, "n0", "-n web");
    run(&site, 1, "policy learn web", 0, &[]);
    run(&site, 1, "policy allow web @missing db:80", 3, &["missing"]);
    run(&site, 1, "policy allow web @n0 db:80", 0, &["@n0:80"]);
    until("the host connects", || ask(site.host(0), &db).is_some());
    assert_eq!(ask(&namesake, &db), None);
    run(&site, 1, "policy ls", 0, &["@n0:80"]);
    run(&site, 1, "policy ls --json", 0, &["\"host-"]);
    run(&site, 1, "policy suggest web", 0, &["is host n0"]);
    for command in ["endpoint inspect @N0 -n web", "network inspect web", "find @n0"] {
        assert!(!run(&site, 0, command, 0, &["@n0"]).contains("host-"), "{command}");
        run(&site, 0, &format!("{command} --json"), 0, &["\"host-"]);
    }
    run(&site, 1, "endpoint inspect @n0 -n web", 3, &["is on host n0"]);
    run(&site, 1, &format!("why @n0 {db}"), 0, &["from host n0"]);
    run(&site, 1, "why @n0 db:80", 1, &["db.web.netnode.internal"]);
    run(&site, 1, "policy rm web db --allow @n0:80", 0, &[]);
}
