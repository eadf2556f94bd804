//! Tests DNS in sandboxes that also have Docker's resolver, on kernels that lack socket-owned nftables tables or refuse
//! to rewrite packets.

use std::{
    env,
    io::{ErrorKind, Read, Write},
    net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket},
    path::Path,
    thread,
    time::Duration,
};

use hickory_proto::{
    op::{Message, OpCode},
    rr::{RData, Record},
};
use netdb_tests::{dns::question, wait::WAIT_TIMEOUT};
use netnode_api::{
    endpoints::{ChangeEndpoint, EndpointState},
    policies::EndpointPolicy,
};

use crate::{
    daemon::{Daemon, addresses, members, members_with, until},
    lab::{Lab, by_hand, in_shell, inside},
};

const RESOLVER: &str = "127.0.0.11:53";
/// The response of Docker's resolver to every query.
const OF_DOCKER: &str = "198.51.100.1";
/// The rules with which Docker's resolver takes port 53.
const DOCKER_RULES: &str = "nft 'table ip docker { chain out { type nat hook output priority -100;
    ip daddr 127.0.0.11 udp dport 53 dnat to 127.0.0.11:5300;
    ip daddr 127.0.0.11 tcp dport 53 dnat to 127.0.0.11:5300; }; }'";
/// An existing table makes the creation of an owned table fail, as a kernel before Linux 5.12 does.
const PREVENT_OWNED_TABLE: &str = "nft add table ip netnode-names";

/// Returns the first address in a response, or else the response code.
fn outcome(response: &[u8]) -> String {
    let response = Message::from_vec(response).unwrap();
    let code = || format!("{:?}", response.metadata.response_code);
    response.answers.first().map_or_else(code, |record| record.data.to_string())
}

/// A client that keeps its source port, as nginx does.
fn client(sandbox: &Path) -> UdpSocket {
    let socket = inside(sandbox, || UdpSocket::bind("127.0.0.1:0").unwrap());
    socket.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    socket.connect(RESOLVER).unwrap();
    socket
}

fn by_udp(client: &UdpSocket, name: &str) -> Result<String, ErrorKind> {
    let mut response = [0; 512];
    let length = client.send(&question(1, name)).and_then(|_| client.recv(&mut response));
    Ok(outcome(&response[..length.map_err(|error| error.kind())?]))
}

/// Whether `name` resolves to `address`. Uses a short timeout, because callers poll while the nftables rules change,
/// which can lose a query.
fn has_address(sandbox: &Path, name: &str, address: &str) -> bool {
    let client = client(sandbox);
    client.set_read_timeout(Some(Duration::from_secs(1))).unwrap();
    by_udp(&client, name).as_deref() == Ok(address)
}

fn by_tcp(sandbox: &Path, name: &str) -> Result<String, ErrorKind> {
    let at: SocketAddr = RESOLVER.parse().unwrap();
    let connected = inside(sandbox, || TcpStream::connect_timeout(&at, WAIT_TIMEOUT));
    let mut stream = connected.map_err(|error| error.kind())?;
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    write_message(&mut stream, &question(1, name));
    Ok(outcome(&read_message(&mut stream)))
}

fn write_message(stream: &mut TcpStream, message: &[u8]) {
    let length = u16::try_from(message.len()).unwrap().to_be_bytes();
    stream.write_all(&[&length, message].concat()).unwrap();
}

fn read_message(stream: &mut TcpStream) -> Vec<u8> {
    let mut length = [0; 2];
    stream.read_exact(&mut length).unwrap();
    let mut message = vec![0; u16::from_be_bytes(length).into()];
    stream.read_exact(&mut message).unwrap();
    message
}

/// Starts an imitation of Docker's resolver in a sandbox.
fn start_dockers_resolver(sandbox: &Path) {
    let respond = |query: &[u8]| {
        let mut query = Message::from_vec(query).unwrap();
        let (mut response, asked) =
            (Message::response(query.metadata.id, OpCode::Query), query.queries.remove(0));
        let address = RData::A(OF_DOCKER.parse::<Ipv4Addr>().unwrap().into());
        response.add_answer(Record::from_rdata(asked.name.clone(), 600, address)).add_query(asked);
        response.to_vec().unwrap()
    };
    in_shell(sandbox, &format!("ip link set lo up && {DOCKER_RULES}"));
    let (udp, tcp) = bind(sandbox, "127.0.0.11:5300");
    thread::spawn(move || {
        let mut query = [0; 512];
        while let Ok((length, from)) = udp.recv_from(&mut query) {
            udp.send_to(&respond(&query[..length]), from).unwrap();
        }
    });
    thread::spawn(move || {
        for mut stream in tcp.incoming().flatten() {
            let response = respond(&read_message(&mut stream));
            write_message(&mut stream, &response);
        }
    });
}

fn bind(sandbox: &Path, at: &str) -> (UdpSocket, TcpListener) {
    inside(sandbox, || (UdpSocket::bind(at).unwrap(), TcpListener::bind(at).unwrap()))
}

fn start(test: &str) -> Option<(Lab, Daemon)> {
    let lab = Lab::new(test, 1)?;
    let daemon = members(&lab, 1).remove(0);
    daemon.create("overlay", "web", false);
    Some((lab, daemon))
}

/// Checks DNS at each step from attach to detach, for a container that runs its own server on port 53.
fn check_life_cycle(daemon: &mut Daemon, sandbox: &Path) {
    start_dockers_resolver(sandbox);
    let (_own_server, early) = (bind(sandbox, "0.0.0.0:53"), client(sandbox));
    let resolves = |name: &str, expected: &str| {
        assert_eq!(by_udp(&client(sandbox), name).as_deref(), Ok(expected), "{name} by UDP");
        assert_eq!(by_tcp(sandbox, name).as_deref(), Ok(expected), "{name} by TCP");
    };
    assert_eq!(by_udp(&early, "one").unwrap(), OF_DOCKER);
    let endpoint = daemon.attach_slowly("web", "one", sandbox);
    let own = addresses(&endpoint)[0].to_string();
    let is_served = || has_address(sandbox, "one", &own);
    until("netnode answers", is_served);
    assert_eq!(by_udp(&early, "one").unwrap(), own);
    resolves("one", &own);
    resolves("of-docker", OF_DOCKER);
    assert_eq!(daemon.ask(daemon.client.endpoint("one")).unwrap().degraded, [""; 0]);

    daemon.stop();
    let waiting = client(sandbox);
    waiting.send(&question(1, "one")).unwrap();
    daemon.start();
    // Skip this check on an emulated machine, where the restart can take longer than the sockets are kept open.
    if env::var_os("NETDB_EMULATED").is_none() {
        let mut response = [0; 512];
        let length = waiting.recv(&mut response).unwrap();
        assert_eq!(outcome(&response[..length]), own, "a query waits during a restart");
    }
    until("netnode answers after a restart", is_served);

    daemon.kill();
    until("Docker's resolver takes over", || by_tcp(sandbox, "one").as_deref() == Ok(OF_DOCKER));
    resolves("one", OF_DOCKER);
    daemon.start();
    until("netnode answers again", is_served);

    let policy = EndpointPolicy { egress: Some("api.example".into()), ..EndpointPolicy::default() };
    let change = ChangeEndpoint { policy: Some(policy), ..ChangeEndpoint::default() };
    daemon.ask(daemon.client.change_endpoint("one", &change)).unwrap();
    until("the rules apply", || by_hand(sandbox, "nft list tables").contains("guard"));
    resolves("one", &own);
    resolves("other.example", "NXDomain");

    daemon.ask(daemon.client.detach_endpoint("web", "one")).unwrap();
    until("no table is left", || by_hand(sandbox, "nft list tables").trim() == "table ip docker");
    resolves("one", OF_DOCKER);
}

#[test]
fn names_resolve_without_socket_owned_nftables_tables() {
    let Some((lab, mut daemon)) = start("names_resolve_without_socket_owned_nftables_tables")
    else {
        return;
    };
    let sandbox = lab.namespace("one");
    by_hand(&sandbox, PREVENT_OWNED_TABLE);
    check_life_cycle(&mut daemon, &sandbox);
}

#[test]
fn names_resolve_in_a_user_namespace() {
    let Some((lab, mut daemon)) = start("names_resolve_in_a_user_namespace") else { return };
    check_life_cycle(&mut daemon, &lab.remapped_namespace("one"));
}

#[test]
fn the_fallback_dns_redirect_is_repaired_and_yields_to_docker_when_netnode_dies() {
    let test = "the_fallback_dns_redirect_is_repaired_and_yields_to_docker_when_netnode_dies";
    let Some((lab, mut daemon)) = start(test) else { return };
    let sandboxes = [lab.namespace("plain"), lab.remapped_namespace("remapped")];
    for (sandbox, name) in sandboxes.iter().zip(["plain", "remapped"]) {
        by_hand(sandbox, PREVENT_OWNED_TABLE);
        start_dockers_resolver(sandbox);
        let own = addresses(&daemon.attach_slowly("web", name, sandbox))[0].to_string();
        let is_served = || has_address(sandbox, name, &own);
        until("netnode answers", is_served);
        by_hand(
            sandbox,
            &format!("nft delete table ip netnode-names ; {}", &PREVENT_OWNED_TABLE[4..]),
        );
        until("the table is restored", is_served);
    }
    daemon.kill();
    for sandbox in &sandboxes {
        // After netnode dies, the first query must be refused immediately instead of timing out. Docker's resolver
        // answers the next query.
        assert_eq!(by_udp(&client(sandbox), "one"), Err(ErrorKind::ConnectionRefused));
        assert_eq!(by_udp(&client(sandbox), "one").unwrap(), OF_DOCKER);
        // If Docker's NAT rules are absent, queries must reach whatever listens on port 53, such as the DNS server of
        // release 0.2.0.
        by_hand(sandbox, "nft delete table ip docker");
        let (server, _) = bind(sandbox, RESOLVER);
        server.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        client(sandbox).send(b"query").unwrap();
        server.recv(&mut [0; 8]).unwrap();
    }
}

#[test]
fn an_endpoint_is_reported_as_degraded_if_the_kernel_rejects_its_dns_redirect() {
    let Some(lab) =
        Lab::new("an_endpoint_is_reported_as_degraded_if_the_kernel_rejects_its_dns_redirect", 1)
    else {
        return;
    };
    // Make the DNS server listen on IPv6, for which the port 53 redirect has no fallback method.
    let daemon = members_with(&lab, &[[("NETNODE_DNS_LISTEN", "[::1]:53")]]).remove(0);
    daemon.create("overlay", "web", false);
    let sandbox = lab.namespace("one");
    by_hand(&sandbox, "nft add table ip6 netnode-names");
    daemon.attach_slowly("web", "one", &sandbox);
    until("the endpoint is degraded", || {
        let endpoint = daemon.ask(daemon.client.endpoint("one")).unwrap();
        let is_reason = |why: &String| why.starts_with("failed to redirect DNS port 53");
        endpoint.state == EndpointState::Ready && endpoint.degraded.iter().any(is_reason)
    });
    let is_reported = |daemon: &Daemon| {
        let findings = daemon.ask(daemon.client.findings()).unwrap();
        findings.iter().any(|it| it.is_fault && it.what.starts_with("one is degraded: failed to"))
    };
    assert!(is_reported(&daemon));
    daemon.ask(daemon.client.detach_endpoint("web", "one")).unwrap();
    assert!(!is_reported(&daemon));
}

#[test]
fn cleanup_returns_dns_to_dockers_resolver_and_leaves_no_table_in_a_container() {
    let test = "cleanup_returns_dns_to_dockers_resolver_and_leaves_no_table_in_a_container";
    let Some((lab, mut daemon)) = start(test) else { return };
    let sandbox = lab.namespace("one");
    by_hand(&sandbox, PREVENT_OWNED_TABLE);
    start_dockers_resolver(&sandbox);
    daemon.attach_slowly("web", "one", &sandbox);
    let policy = EndpointPolicy { egress: Some("api.example".into()), ..EndpointPolicy::default() };
    let change = ChangeEndpoint { policy: Some(policy), ..ChangeEndpoint::default() };
    daemon.ask(daemon.client.change_endpoint("one", &change)).unwrap();
    until("the rules apply", || by_hand(&sandbox, "nft list tables").contains("guard"));
    daemon.kill();
    daemon.once(&["cleanup"]);
    until("Docker's resolver answers", || has_address(&sandbox, "one", OF_DOCKER));
    assert_eq!(by_hand(&sandbox, "nft list tables").trim(), "table ip docker");
}
