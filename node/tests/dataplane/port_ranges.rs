//! Ranges of published ports: one rule each, for endpoints and for services in both modes.

use std::{collections::BTreeSet, net::TcpListener, path::PathBuf};

use netnode_api::{
    client::ClientError,
    endpoints::ChangeBackend,
    services::{CreateService, SelectPorts, Service, ServiceState, UpdateService},
};

use crate::{
    daemon::{serving, until},
    lab::{by_hand, inside},
    outbound::Site,
    silence::is_refused,
    talk::{Call, Flow, serve_as},
};

const TCP: &str = "30000-39999:30000-39999";
const UDP: &str = "30000-39999:30000-39999/udp";
const SHIFTED: &str = "8000-8009:9000-9009";

/// A sandbox that answers with its name and its port, at both ends of the ranges and just outside.
fn sandbox(site: &Site, name: &str) -> PathBuf {
    let sandbox = site.lab.namespace(name);
    for port in [21, 9000, 9009, 9010, 29_999, 30_000, 30_022, 39_999, 40_000] {
        serve_as(&sandbox, &format!("[::]:{port}"), &format!("{name} {port}"));
    }
    sandbox
}

fn plug(site: &Site, host: usize, name: &str) {
    let (daemon, wanted) = (&site.daemons[host], serving("web", name, &sandbox(site, name)));
    daemon.ask(daemon.client.attach_endpoint(&wanted)).unwrap();
}

fn create(site: &Site, name: &str, ports: &[&str]) -> Result<Service, ClientError> {
    let ports = ports.iter().map(|port| port.parse().unwrap()).collect();
    let (name, network) = (name.to_owned(), "web".to_owned());
    let wanted = CreateService { name, network, ports, ..CreateService::default() };
    site.daemons[0].ask(site.daemons[0].client.create_service(&wanted))
}

/// The answer to a client outside by TCP; empty if there is none.
fn hello(site: &Site, to: &str) -> String {
    Call::to(site.outside(), to.parse().unwrap()).map_or_default(|call| call.hello)
}

/// Checks that the first and last port of each range on `host` forward to `backend`, and also checks the ports just
/// outside the ranges.
fn check(site: &Site, host: usize, backend: &str) {
    let client = site.lab.hosts.len();
    let v4 = (format!("192.0.2.{}", host + 1), format!("::ffff:192.0.2.{client}"));
    let v6 = (format!("[2001:db8::{}]", host + 1), format!("2001:db8::{client}"));
    for (at, from) in [v4, v6] {
        for (port, target) in [(30_000, 30_000), (39_999, 39_999), (8000, 9000), (8009, 9009)] {
            let (to, expected) = (format!("{at}:{port}"), format!("{backend} {target} {from}"));
            until(&format!("{to} leads to {expected}"), || hello(site, &to) == expected);
            if port == target {
                let flow = Flow::to(site.outside(), to.parse().unwrap());
                until("UDP is led alike", || flow.poll().is_ok_and(|said| said == expected));
            }
        }
        for port in [8010, 29_999, 40_000] {
            assert!(is_refused(site.outside(), &format!("{at}:{port}")), "{at}:{port}");
        }
    }
}

#[test]
fn port_range_forwards_to_an_endpoint_with_one_rule() {
    let Some(mut site) = Site::new("port_range_forwards_to_an_endpoint_with_one_rule", 1) else {
        return;
    };
    let daemon = &site.daemons[0];
    // A process that listens on a loopback address keeps its port, even inside a large published range.
    let at_loopback = ["127.0.0.1:39999", "[::1]:39999"];
    for at in at_loopback {
        serve_as(site.host(0), at, "program");
    }
    let ports = [&format!("{TCP}/tcp"), UDP, &format!("{SHIFTED}/tcp"), "20-29:20-29/tcp"];
    let one = daemon.publish("web", "one", &sandbox(&site, "one"), &ports).unwrap();
    assert_eq!(one.published, ports);
    check(&site, 0, "one");
    let from_host = |to: &str| Call::to(site.host(0), to.parse().unwrap()).unwrap().hello;
    for to in at_loopback {
        assert!(from_host(to).starts_with("program "), "{to}");
    }
    for to in ["127.0.0.1:21", "[::1]:21", "127.0.0.1:8009", "192.0.2.1:39999"] {
        assert!(from_host(to).starts_with("one "), "{to}");
    }
    // The range appears in one rule for each protocol and IP version.
    let table = by_hand(site.host(0), "nft list table inet netnode");
    let words = table.split(|c: char| !c.is_alphanumeric());
    assert_eq!(words.filter(|word| *word == "30000").count(), 4, "{table}");
    let other = site.lab.namespace("other");
    let refused = |port| daemon.publish("web", "other", &other, &[port]).unwrap_err().to_string();
    assert!(
        refused("29999-30000:29999-30000").contains("endpoint one on this host already publishes")
    );
    let _program = inside(site.host(0), || TcpListener::bind("0.0.0.0:20500").unwrap());
    assert!(refused("20000-20999:20000-20999").ends_with("another process is using port 20500"));
    site.daemons[0].kill();
    site.daemons[0].start();
    site.daemons[0].until_ready(&one);
    check(&site, 0, "one");
}

#[test]
fn a_services_port_range_is_open_on_every_host_until_it_is_unpublished() {
    let test = "a_services_port_range_is_open_on_every_host_until_it_is_unpublished";
    let Some(site) = Site::new(test, 2) else { return };
    create(&site, "api", &[TCP, UDP, SHIFTED]).unwrap();
    plug(&site, 1, "api-1");
    for host in 0..2 {
        check(&site, host, "api-1");
    }
    let refused = create(&site, "other", &["192.0.2.1:35000:80"]).unwrap_err().to_string();
    assert!(refused.contains("is already in use by service api"), "{refused}");
    // TCP connections must survive the draining of their backend, and a UDP flow must move to another backend once its
    // backend is gone.
    let to = "192.0.2.1:39999".parse().unwrap();
    let (mut call, flow) = (Call::to(site.outside(), to).unwrap(), Flow::to(site.outside(), to));
    assert!(flow.ask().unwrap().starts_with("api-1 "));
    plug(&site, 0, "api-2");
    let daemon = &site.daemons[1];
    let drain = ChangeBackend { state: Some("draining".into()), ..ChangeBackend::default() };
    daemon.ask(daemon.client.change_backend("api-1", &drain)).unwrap();
    check(&site, 1, "api-2");
    assert!(call.goes_on().is_ok() && flow.ask().unwrap().starts_with("api-1 "));
    daemon.ask(daemon.client.detach_endpoint("web", "api-1")).unwrap();
    until("UDP moves", || flow.poll().is_ok_and(|said| said.starts_with("api-2 39999 ")));
    let unpublish = vec!["30000".parse().unwrap()];
    let change = UpdateService { unpublish, ..UpdateService::default() };
    let left = daemon.ask(daemon.client.update_service("api", &change)).unwrap();
    assert_eq!(left.ports, [UDP, SHIFTED].map(|port| port.parse().unwrap()));
    assert!(left.labels.is_empty(), "{left:?}");
    until("it is closed", || hello(&site, "192.0.2.1:39999").is_empty());
}

#[test]
fn host_mode_range_is_open_only_on_hosts_with_a_backend() {
    let test = "host_mode_range_is_open_only_on_hosts_with_a_backend";
    let Some(site) = Site::new(test, 2) else { return };
    let ports = [
        "mode=host,published=30000-39999,target=30000-39999",
        "mode=host,published=30000-39999,target=30000-39999,protocol=udp",
        "mode=host,published=8000-8009,target=9000-9009",
    ];
    create(&site, "api", &ports).unwrap();
    plug(&site, 0, "api-1");
    check(&site, 0, "api-1");
    assert_eq!(hello(&site, "192.0.2.2:30000"), "");
}

#[test]
fn client_gets_the_same_backend_on_all_ports_of_a_service_with_a_range() {
    let test = "client_gets_the_same_backend_on_all_ports_of_a_service_with_a_range";
    let Some(site) = Site::new(test, 2) else { return };
    create(&site, "api", &["21:21", TCP]).unwrap();
    for (host, name) in [(0, "api-1"), (1, "api-2"), (1, "api-3")] {
        plug(&site, host, name);
    }
    let clients = 100..124;
    for client in clients.clone() {
        by_hand(site.outside(), &format!("ip address add 192.0.2.{client}/24 dev eth0"));
    }
    let backends_of = |client: u8, ports: &[u16]| -> BTreeSet<String> {
        let route = format!("ip route replace 192.0.2.1 dev eth0 src 192.0.2.{client}");
        by_hand(site.outside(), &route);
        let said = ports.iter().map(|port| hello(&site, &format!("192.0.2.1:{port}")));
        said.map(|said| said.split(' ').next().unwrap().to_owned()).collect()
    };
    let all = ["api-1", "api-2", "api-3"].map(str::to_owned).into();
    for port in [21, 30_000] {
        until("each backend has clients", || {
            clients.clone().flat_map(|client| backends_of(client, &[port])).collect::<BTreeSet<_>>()
                == all
        });
    }
    for client in clients {
        let backends = backends_of(client, &[21, 30_000, 21, 39_999, 30_022]);
        assert_eq!(backends.len(), 1, "{client}: {backends:?}");
    }
}

#[test]
fn host_process_keeps_its_port_inside_a_published_range() {
    let Some(site) = Site::new("host_process_keeps_its_port_inside_a_published_range", 1) else {
        return;
    };
    let daemon = &site.daemons[0];
    let listen = |port: u16| inside(site.host(0), || TcpListener::bind(("0.0.0.0", port)).unwrap());
    let program = listen(30_022);
    create(&site, "api", &[TCP]).unwrap();
    plug(&site, 0, "api-1");
    until("the conflict shows", || {
        let state = daemon.ask(daemon.client.service("api")).unwrap().service.state;
        matches!(state, ServiceState::Conflict(why) if why.ends_with("another process is using port 30022"))
    });
    until("the range is closed", || hello(&site, "192.0.2.1:30000").is_empty());
    drop(program);
    until("the range opens", || hello(&site, "192.0.2.1:30000").starts_with("api-1 "));
    assert_eq!(hello(&site, "192.0.2.1:30022"), "");
    daemon.ask(daemon.client.claim_ports("api", &SelectPorts { port: Some(30_022) })).unwrap();
    until("the port opens", || hello(&site, "192.0.2.1:30022").starts_with("api-1 "));
    // A listener that starts later gets no clients, and `doctor` reports it.
    let _late = listen(31_000);
    until("the doctor names it", || {
        let found = daemon.ask(daemon.client.doctor()).unwrap().findings;
        format!("{found:?}").contains("listens on port 31000")
    });
}
