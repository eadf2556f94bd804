//! Published ports in mode host: open on the hosts with a backend only.

use std::{
    io::ErrorKind,
    net::{TcpListener, TcpStream, UdpSocket},
    time::Duration,
};

use netnode_api::{
    doctor::Cause,
    endpoints::{AttachEndpoint, ChangeBackend, Endpoint, EndpointState},
    services::{
        CreateService, PublishedPort, SelectPorts, ServiceState, TargetPort, UpdateService,
    },
};

use crate::{
    daemon::{serving, until},
    lab::inside,
    outbound::Site,
    silence::is_refused,
    talk::{Call, Flow, ask, ask_udp, serve_as},
};

fn port(published: u16, protocol: &str) -> PublishedPort {
    let (protocol, mode) = (protocol.to_owned(), "host".to_owned());
    PublishedPort { published, target: 80, protocol, mode, bind: None, count: None }
}

fn plug(site: &Site, host: usize, name: &str) -> Endpoint {
    let wanted = serving("web", name, &site.sandbox(name));
    site.daemons[host].ask(site.daemons[host].client.attach_endpoint(&wanted)).unwrap()
}

fn shown(site: &Site, host: usize, name: &str) -> Endpoint {
    let all = site.daemons[host].ask(site.daemons[host].client.endpoints()).unwrap();
    all.into_iter().find(|endpoint| endpoint.name == name).unwrap()
}

fn is_ready(endpoint: &Endpoint) -> bool {
    endpoint.state == EndpointState::Ready
}

fn conflict(endpoint: &Endpoint) -> &str {
    match &endpoint.state {
        EndpointState::Conflict(with) => with,
        other => panic!("{other:?}"),
    }
}

#[test]
fn host_mode_port_is_open_only_on_hosts_with_a_backend() {
    let Some(site) = Site::new("host_mode_port_is_open_only_on_hosts_with_a_backend", 2) else {
        return;
    };
    let ports = vec![port(8080, "tcp"), port(8080, "udp")];
    let (name, network) = ("api".to_owned(), "web".to_owned());
    let wanted = CreateService { name, network, ports, ..CreateService::default() };
    site.daemons[0].ask(site.daemons[0].client.create_service(&wanted)).unwrap();
    until("both know it", || site.daemons[1].ask(site.daemons[1].client.service("api")).is_ok());
    let first = plug(&site, 0, "api-1");
    assert!(is_ready(&first), "{first:?}");
    assert_eq!(first.published, ["8080:80/tcp", "8080:80/udp"]);
    // The backend sees the client's address.
    assert_eq!(ask(site.outside(), "192.0.2.1:8080"), Some("::ffff:192.0.2.3".into()));
    assert_eq!(ask(site.outside(), "[2001:db8::1]:8080"), Some("2001:db8::3".into()));
    assert_eq!(ask_udp(site.outside(), "192.0.2.1:8080"), Some("::ffff:192.0.2.3".into()));
    assert!(is_refused(site.outside(), "192.0.2.2:8080"));
    // On each host, only one backend can have the host-mode port. A second backend gets the port once the first stops
    // accepting new connections.
    let second = plug(&site, 0, "api-2");
    assert!(
        conflict(&second).contains("endpoint api-1 on this host already publishes"),
        "{second:?}"
    );
    // The service's status also shows the port conflict, when queried on the host that has the conflict.
    let detail = site.daemons[0].ask(site.daemons[0].client.service("api")).unwrap();
    let [hindered] = &detail.service.hindered[..] else { panic!("{detail:?}") };
    assert_eq!((&*hindered.endpoint, &hindered.state), ("api-2", &second.state));
    let ServiceState::Conflict(why) = &detail.service.state else { panic!("{detail:?}") };
    let expected = "endpoint api-2: cannot publish 8080:80/tcp of service api: endpoint api-1";
    assert!(why.starts_with(expected), "{why}");
    let netns = site.sandbox("other").to_str().unwrap().to_owned();
    let (network, published) = ("web".to_owned(), vec!["192.0.2.1:8080:80".to_owned()]);
    let own = AttachEndpoint {
        network,
        name: "other".into(),
        netns,
        published,
        ..AttachEndpoint::default()
    };
    let refused = site.daemons[0].ask(site.daemons[0].client.attach_endpoint(&own)).unwrap_err();
    assert!(
        refused.to_string().contains("endpoint api-1 on this host already publishes"),
        "{refused}"
    );
    let drain = ChangeBackend { state: Some("draining".into()), ..ChangeBackend::default() };
    site.daemons[0].ask(site.daemons[0].client.change_backend("api-1", &drain)).unwrap();
    until("the other has it", || is_ready(&shown(&site, 0, "api-2")));
    assert_eq!(shown(&site, 0, "api-1").published, [""; 0]);
    assert!(ask(site.outside(), "192.0.2.1:8080").is_some());
    // If a program on the host already listens on the port, publishing fails there until the port is claimed.
    let held = inside(site.host(1), || TcpListener::bind("0.0.0.0:8080").unwrap());
    let third = plug(&site, 1, "api-3");
    assert!(conflict(&third).contains("failed to publish 8080:80/tcp on this host"), "{third:?}");
    drop(held);
    site.daemons[1]
        .ask(site.daemons[1].client.claim_ports("api", &SelectPorts::default()))
        .unwrap();
    until("it is free", || is_ready(&shown(&site, 1, "api-3")));
    assert!(ask(site.outside(), "192.0.2.2:8080").is_some());
    let unpublish = vec![TargetPort { target: 80, protocol: "tcp".into() }];
    let change = UpdateService { unpublish, ..UpdateService::default() };
    site.daemons[1].ask(site.daemons[1].client.update_service("api", &change)).unwrap();
    until("only UDP is left", || {
        [(0, "api-2"), (1, "api-3")]
            .into_iter()
            .all(|(host, name)| shown(&site, host, name).published == ["8080:80/udp"])
    });
    until("nobody answers there", || is_refused(site.outside(), "192.0.2.2:8080"));
    assert!(ask_udp(site.outside(), "192.0.2.2:8080").is_some());
}

/// Also covers flows that began while the port had no backend. Another endpoint keeps connection tracking active
/// throughout.
#[test]
fn an_ongoing_udp_flow_to_a_published_port_switches_to_the_ports_new_backend() {
    let Some(site) =
        Site::new("an_ongoing_udp_flow_to_a_published_port_switches_to_the_ports_new_backend", 1)
    else {
        return;
    };
    let plug = |name: &str, ports: &[&str]| {
        let sandbox = site.lab.namespace(name);
        serve_as(&sandbox, "[::]:80", name);
        site.daemons[0].publish("web", name, &sandbox, ports).unwrap();
    };
    plug("stays", &["8081:80"]);
    let fronts = ["192.0.2.1:8080", "[2001:db8::1]:8080"].map(|front| front.parse().unwrap());
    let flows = fronts.map(|front| Flow::to(site.outside(), front));
    for name in ["one", "two"] {
        until("nobody answers", || flows.iter().all(Flow::is_refused));
        plug(name, &["8080:80/udp"]);
        let is_there = |flow: &Flow| flow.poll().is_ok_and(|said| said.starts_with(name));
        until("it answers", || flows.iter().all(is_there));
        site.daemons[0].ask(site.daemons[0].client.detach_endpoint("web", name)).unwrap();
    }
}

#[test]
fn clients_of_a_detached_endpoint_reach_its_replacement_immediately() {
    let test = "clients_of_a_detached_endpoint_reach_its_replacement_immediately";
    let Some(site) = Site::new(test, 2) else { return };
    let plug = |host: usize, name: &str| {
        let sandbox = site.lab.namespace(name);
        let ports = ["8080:80", "8080:80/udp"];
        site.daemons[host].publish("web", name, &sandbox, &ports).unwrap();
        serve_as(&sandbox, "[::]:80", name);
    };
    plug(0, "one");
    let fronts = ["192.0.2.1:8080", "[2001:db8::1]:8080"].map(|front| front.parse().unwrap());
    let flows = fronts.map(|front| Flow::to(site.outside(), front));
    let mut call = Call::to(site.outside(), fronts[0]).unwrap();
    for flow in &flows {
        until("it answers", || flow.poll().is_ok_and(|said| said.starts_with("one ")));
    }
    assert!(call.hello.starts_with("one ") && call.goes_on().is_ok());
    site.daemons[0].ask(site.daemons[0].client.detach_endpoint("web", "one")).unwrap();
    // Without a backend, clients are refused and don't wait.
    until("its clients hear of it", || flows.iter().all(Flow::is_refused));
    assert_eq!(call.goes_on().unwrap_err().kind(), ErrorKind::ConnectionReset);
    plug(0, "two");
    for flow in &flows {
        until("the next answers", || flow.poll().is_ok_and(|said| said.starts_with("two ")));
    }
    // An endpoint that moves has the port on its new host.
    let sandbox = site.lab.namespace("two-there");
    let wanted = AttachEndpoint {
        network: "web".into(),
        name: "two".into(),
        netns: sandbox.to_str().unwrap().into(),
        move_here: true,
        ..AttachEndpoint::default()
    };
    site.daemons[1].ask(site.daemons[1].client.attach_endpoint(&wanted)).unwrap();
    until("its clients hear of that, too", || flows.iter().all(Flow::is_refused));
}

#[test]
fn host_port_connections_survive_draining_until_the_backend_is_disabled() {
    let test = "host_port_connections_survive_draining_until_the_backend_is_disabled";
    let Some(site) = Site::new(test, 1) else { return };
    let daemon = &site.daemons[0];
    let ports = vec![port(8080, "tcp"), port(8080, "udp")];
    let (name, network) = ("api".to_owned(), "web".to_owned());
    let wanted = CreateService { name, network, ports, ..CreateService::default() };
    daemon.ask(daemon.client.create_service(&wanted)).unwrap();
    for name in ["api-1", "api-2"] {
        let sandbox = site.lab.namespace(name);
        daemon.ask(daemon.client.attach_endpoint(&serving("web", name, &sandbox))).unwrap();
        serve_as(&sandbox, "[::]:80", name);
    }
    let front = "192.0.2.1:8080".parse().unwrap();
    let flow = Flow::to(site.outside(), front);
    let mut call = Call::to(site.outside(), front).unwrap();
    let is_with = |name: &str| flow.ask().is_ok_and(|said| said.starts_with(name));
    assert!(is_with("api-1 ") && call.hello.starts_with("api-1 "));
    let change = |state: &str| {
        let change = ChangeBackend { state: Some(state.to_owned()), ..Default::default() };
        daemon.ask(daemon.client.change_backend("api-1", &change)).unwrap();
    };
    change("draining");
    let next = || Call::to(site.outside(), front).is_ok_and(|c| c.hello.starts_with("api-2 "));
    until("what is new goes to the next", next);
    assert!(is_with("api-1 ") && call.goes_on().is_ok());
    change("disabled");
    until("what went on ends", || is_with("api-2 "));
    assert_eq!(call.goes_on().unwrap_err().kind(), ErrorKind::ConnectionReset);
}

#[test]
fn a_stopped_host_process_keeps_its_port_that_a_service_publishes() {
    let test = "a_stopped_host_process_keeps_its_port_that_a_service_publishes";
    let Some(mut site) = Site::new(test, 1) else { return };
    let (host, outside) = (site.host(0).to_owned(), site.outside().to_owned());
    let (all, front) = ("0.0.0.0:8080", "192.0.2.1:8080");
    let start =
        || inside(&host, || (TcpListener::bind(all).unwrap(), UdpSocket::bind(all).unwrap()));
    let mut program = start();
    let ports =
        vec![PublishedPort { mode: "ingress".into(), ..port(8080, "tcp") }, port(8080, "udp")];
    let (name, network) = ("api".to_owned(), "web".to_owned());
    let wanted = CreateService { name, network, ports, ..CreateService::default() };
    site.daemons[0].ask(site.daemons[0].client.create_service(&wanted)).unwrap();
    plug(&site, 0, "api-1");
    let notes = |site: &Site| {
        let found = site.daemons[0].ask(site.daemons[0].client.doctor()).unwrap().findings;
        found.iter().filter(|finding| finding.cause == Cause::Port).count()
    };
    until("both ports are noted", || notes(&site) == 2);
    let client = inside(&outside, || UdpSocket::bind("0.0.0.0:0").unwrap());
    for netnode_restarts in [false, true] {
        drop(program);
        if netnode_restarts {
            site.daemons[0].kill();
            site.daemons[0].start();
        }
        until("the ports are withheld", || {
            let service =
                site.daemons[0].ask(site.daemons[0].client.service("api")).unwrap().service;
            format!("{service:?}").matches("service claim api 8080").count() == 3
        });
        assert!(ask(&outside, front).is_none() && ask_udp(&outside, front).is_none());
        program = start();
        let (tcp, udp) = &program;
        tcp.set_nonblocking(true).unwrap();
        udp.set_nonblocking(true).unwrap();
        until("the program has its clients back", || {
            let (to, limit) = (front.parse().unwrap(), Duration::from_secs(1));
            let _call = inside(&outside, || TcpStream::connect_timeout(&to, limit));
            client.send_to(b"hello", to).unwrap();
            tcp.accept().is_ok() && udp.recv(&mut [0; 8]).is_ok()
        });
    }
    let unpublish = vec![TargetPort { target: 80, protocol: "tcp".into() }];
    let change = UpdateService { unpublish, ..UpdateService::default() };
    site.daemons[0].ask(site.daemons[0].client.update_service("api", &change)).unwrap();
    until("that port is forgotten", || notes(&site) == 1);
}
