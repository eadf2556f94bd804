//! Interfaces that a container runtime moves into the sandbox and sets up itself, as Docker does.

use std::{
    fs,
    net::{IpAddr, UdpSocket},
    os::unix::fs::symlink,
    path::Path,
};

use netdb_tests::{dns::question, wait::WAIT_TIMEOUT};
use netnode_api::{
    endpoints::{AttachEndpoint, ChangeEndpoint, Endpoint, EndpointState, PrepareContainer},
    networks::CreateNetwork,
};

use crate::{
    daemon::{Daemon, addresses, cluster, until},
    lab::{Lab, by_hand, inside, links},
    ping::answers,
};

const KEY: &str = "docker:1";

fn waiting(daemon: &Daemon) -> Endpoint {
    let wanted = AttachEndpoint {
        network: "web".to_owned(),
        name: "not-known-yet".to_owned(),
        netns: "host".to_owned(),
        hand_over: true,
        key: Some(KEY.to_owned()),
        ..AttachEndpoint::default()
    };
    daemon.ask(daemon.client.attach_endpoint(&wanted)).unwrap()
}

/// Moves the driver's interface into the sandbox and configures it, as Docker does.
pub(crate) fn take(host: &Path, endpoint: &Endpoint, sandbox: &Path) {
    by_hand(host, &format!("ip link set dev {} netns {}", endpoint.interface, sandbox.display()));
    by_hand(sandbox, &format!("ip link set dev {} name eth7", endpoint.interface));
    for address in &endpoint.addresses {
        by_hand(sandbox, &format!("ip addr add {address} dev eth7 nodad"));
    }
    by_hand(sandbox, "ip link set dev eth7 up");
}

fn change(daemon: &Daemon, netns: &Path, name: &str) -> Endpoint {
    let wanted = ChangeEndpoint {
        netns: Some(netns.to_str().unwrap().to_owned()),
        name: Some(name.to_owned()),
        aliases: Some(vec!["front".to_owned()]),
        ..ChangeEndpoint::default()
    };
    daemon.ask(daemon.client.change_endpoint(KEY, &wanted)).unwrap()
}

fn prepare(daemon: &Daemon, endpoint: &Endpoint, container: PrepareContainer) {
    let wanted = ChangeEndpoint { prepare: Some(container), ..ChangeEndpoint::default() };
    daemon.ask(daemon.client.change_endpoint(&endpoint.id, &wanted)).unwrap();
}

/// Sends one query, which is never repeated.
fn send_query(sandbox: &Path, name: &str) -> UdpSocket {
    let socket = inside(sandbox, || UdpSocket::bind("127.0.0.1:0").unwrap());
    socket.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    socket.connect("127.0.0.11:53").unwrap();
    socket.send(&question(1, name)).unwrap();
    socket
}

fn assert_answer(socket: &UdpSocket, server: &Endpoint) {
    let mut response = [0; 512];
    let length = socket.recv(&mut response).expect("the query has waited");
    let IpAddr::V4(address) = addresses(server)[0] else { panic!("IPv4 comes first") };
    assert!(response[..length].ends_with(&address.octets()), "{:?}", &response[..length]);
}

#[test]
fn a_starting_containers_first_query_waits_for_all_of_its_networks() {
    let test = "a_starting_containers_first_query_waits_for_all_of_its_networks";
    let Some(lab) = Lab::new(test, 1) else { return };
    let (daemons, sandbox) = (cluster(&lab, 1), lab.namespace("client"));
    let daemon = &daemons[0];
    let back = CreateNetwork { name: "back".into(), ..CreateNetwork::default() };
    daemon.ask(daemon.client.create_network(&back)).unwrap();
    let server = daemon.attach("back", "db", &lab.namespace("db"));
    let netns = sandbox.to_str().unwrap().to_owned();
    let endpoints = ["web", "back"].map(|network| {
        let (network, name, host) = (network.into(), "client".into(), "host".into());
        let wanted =
            AttachEndpoint { network, name, netns: host, hand_over: true, ..Default::default() };
        let endpoint = daemon.ask(daemon.client.attach_endpoint(&wanted)).unwrap();
        prepare(daemon, &endpoint, PrepareContainer { netns: netns.clone(), ..Default::default() });
        endpoint
    });
    let query = send_query(&sandbox, "db");
    for endpoint in endpoints {
        let interface = &endpoint.interface;
        by_hand(&lab.hosts[0].namespace, &format!("ip link set dev {interface} netns {netns} up"));
        let moved = ChangeEndpoint { netns: Some(netns.clone()), ..ChangeEndpoint::default() };
        daemon.ask(daemon.client.change_endpoint(&endpoint.id, &moved)).unwrap();
    }
    assert_answer(&query, &server);
}

#[test]
fn a_runtime_that_creates_the_namespace_late_waits_until_queries_are_queued() {
    let test = "a_runtime_that_creates_the_namespace_late_waits_until_queries_are_queued";
    let Some(lab) = Lab::new(test, 1) else { return };
    let (daemons, folder) = (cluster(&lab, 1), tempfile::tempdir().unwrap());
    let (daemon, sandbox) = (&daemons[0], lab.namespace("client"));
    let server = daemon.attach("web", "db", &lab.namespace("db"));
    let (endpoint, late) = (waiting(daemon), sandbox.with_file_name("late"));
    let (netns, folders) =
        (late.to_str().unwrap().into(), vec![folder.path().to_str().unwrap().into()]);
    prepare(daemon, &endpoint, PrepareContainer { netns, folders, ..Default::default() });
    // Docker also opens the container's files before the namespace exists.
    fs::write(folder.path().join("hosts"), "").unwrap();
    symlink(&sandbox, &late).unwrap();
    fs::write(folder.path().join("resolv.conf"), "").unwrap();
    let query = send_query(&sandbox, "db");
    take(&lab.hosts[0].namespace, &endpoint, &sandbox);
    change(daemon, &late, "client");
    assert_answer(&query, &server);
}

#[test]
fn a_container_runtime_can_move_an_endpoints_interface_between_sandboxes() {
    let test = "a_container_runtime_can_move_an_endpoints_interface_between_sandboxes";
    let Some(lab) = Lab::new(test, 2) else { return };
    let mut daemons = cluster(&lab, lab.hosts.len());
    let (here, there) = (lab.namespace("here"), lab.namespace("there"));
    let host = lab.hosts[0].namespace.clone();
    let before = links(&host);
    daemons[1].attach("web", "there", &there);
    let endpoint = waiting(&daemons[0]);
    assert_eq!((endpoint.netns.as_str(), &endpoint.state), ("host", &EndpointState::Ready));
    assert!(links(&host).contains(&endpoint.interface));
    // Runtimes retry when a response is lost.
    assert_eq!(waiting(&daemons[0]).id, endpoint.id);

    take(&host, &endpoint, &here);
    let changed = change(&daemons[0], &here, "api");
    let is = (changed.name.as_str(), changed.interface.as_str(), &changed.state);
    assert_eq!(is, ("api", "eth7", &EndpointState::Ready));
    assert_eq!((&changed.addresses, changed.default_route), (&endpoint.addresses, false));
    for to in addresses(&changed) {
        assert!(answers(&there, to, 56));
    }
    for name in ["api", "front"] {
        until("its names are known elsewhere", || {
            let answer = daemons[1].ask(daemons[1].client.dns_query("there", name, "A"));
            answer.is_ok_and(|answer| !answer.records.is_empty())
        });
    }

    // After a restart, netnode neither reports the moved interface as missing nor creates another one.
    daemons[0].kill();
    daemons[0].start();
    daemons[0].until_ready(&changed);
    assert!(answers(&there, addresses(&changed)[0], 56));
    assert_eq!(links(&here), ["lo", "eth7"]);

    // Hand the interface back to the runtime, which moves it out of the sandbox and may move it into another sandbox.
    let back = change(&daemons[0], Path::new("host"), "api");
    assert_eq!((&back.interface, &back.addresses), (&endpoint.interface, &endpoint.addresses));
    assert_eq!(links(&here), ["lo", "eth7"]);
    by_hand(&here, &format!("ip link set dev eth7 down name {}", back.interface));
    by_hand(&here, &format!("ip link set dev {} netns {}", back.interface, host.display()));
    let second = lab.namespace("second");
    take(&host, &back, &second);
    change(&daemons[0], &second, "api");
    assert!(answers(&there, addresses(&changed)[0], 56));

    daemons[0].ask(daemons[0].client.remove_endpoint(KEY)).unwrap();
    until("nothing of it is left", || links(&second) == ["lo"] && links(&host) == before);
    assert!(daemons[0].ask(daemons[0].client.endpoint(KEY)).is_err());
}
