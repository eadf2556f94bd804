//! Replicas with the default listening address, on hosts with IPv6, IPv4 or both.
//!
//! Each test runs in a network namespace of a child process, whose only link leads nowhere. The replicas share the
//! namespace's addresses, and differ in their ports. Without user namespaces, the tests are skipped and reported.

use std::{
    net::{IpAddr, Ipv6Addr, TcpListener},
    process::Command,
};

use netdb::{Config, Farewell, HealthProblem, NetDb, PeerError};

use crate::{
    cluster::{config, until},
    full_disk::left_out,
    memory::in_memory,
    replicas::{SECRET, assert_one_cluster},
};

/// The environment variable that marks the child process.
const CHILD: &str = "NETDB_TEST_NAMESPACE";
const ADD_IPV4: &str = "ip address add 10.9.0.1/24 dev eth0 && ip route add default via 10.9.0.254";
const ADD_IPV6: &str = "ip address add fd09::1/64 dev eth0 nodad";
const IPV4: &str = "10.9.0.1";
const IPV6: &str = "fd09::1";
const IPV6_PEERS: [&str; 2] = ["[fd09::1]:7000", "[fd09::1]:7001"];

/// In the child process, runs the shell commands `setup` and returns true. Otherwise runs the test in a child process.
fn enter_host(setup: &[&str]) -> bool {
    const LINK: &str = "ip link set lo up && ip link add eth0 type veth peer name end0 && \
                        ip link set eth0 up && ip link set end0 up";
    if std::env::var_os(CHILD).is_some() {
        [LINK].iter().chain(setup).for_each(|script| run(script));
        return true;
    }
    let test = std::thread::current().name().unwrap().to_owned();
    let unshare = || {
        let mut command = Command::new("unshare");
        command.args(["-Urn", "--"]).env(CHILD, "1");
        command
    };
    let trial = unshare().args(["sh", "-c", &format!("{LINK} && {ADD_IPV6}")]).output();
    if !trial.is_ok_and(|output| output.status.success()) {
        left_out(&test, "no user namespace with veth and IPv6");
        return false;
    }
    let output = unshare().arg(std::env::current_exe().unwrap()).args(["--exact", &test]).output();
    let output = output.unwrap();
    let (stdout, stderr) =
        (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(stdout.contains(" 1 passed"), "{stdout}\n{stderr}");
    false
}

fn run(script: &str) {
    assert!(Command::new("sh").args(["-c", script]).status().unwrap().success(), "{script}");
}

async fn open(config: Config, port: u16, peers: &[&str]) -> NetDb {
    let config = Config { listen: ([0, 0, 0, 0], port).into(), ..config };
    NetDb::open_replica(config, SECRET, peers).await.unwrap()
}

async fn open_pair(peers: &[&str]) -> [NetDb; 2] {
    let first = open(in_memory(0), 7000, peers).await;
    // Some of the peer lists have entries at which no replica runs.
    first.start_alone().await.unwrap();
    [first, open(in_memory(1), 7001, peers).await]
}

async fn advertised(db: &NetDb) -> IpAddr {
    db.info().await.unwrap().node.member.addr.ip()
}

async fn assert_cluster_at(ip: &str, nodes: &[NetDb; 2]) {
    for db in nodes {
        until("the address", async || advertised(db).await.to_string() == ip).await;
    }
    assert_one_cluster(&nodes.each_ref()).await;
}

fn is_ipv6_port_free(port: u16) -> bool {
    TcpListener::bind((Ipv6Addr::LOCALHOST, port)).is_ok()
}

#[tokio::test]
async fn replicas_on_an_ipv6_only_host_start_and_restart_with_its_address() {
    if !enter_host(&[ADD_IPV6]) {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    for _ in 0..2 {
        let seed = open(config(dir.path(), 0), 7000, &[]).await;
        assert_eq!(advertised(&seed).await.to_string(), IPV6);
        let nodes = [seed, open(config(dir.path(), 1), 7001, &IPV6_PEERS).await];
        assert_cluster_at(IPV6, &nodes).await;
        for db in nodes {
            db.stop(Farewell::Restarting).await.unwrap();
            assert!(is_ipv6_port_free(db.local_addr().port()));
        }
    }
}

#[tokio::test]
async fn replicas_on_a_dual_stack_host_use_ipv6_for_ipv6_only_peers() {
    if enter_host(&[ADD_IPV4, ADD_IPV6]) {
        assert_cluster_at(IPV6, &open_pair(&IPV6_PEERS).await).await;
    }
}

#[tokio::test]
async fn replicas_move_to_an_ipv6_address_that_arrives_after_their_start() {
    if enter_host(&[ADD_IPV4]) {
        let nodes = open_pair(&IPV6_PEERS).await;
        assert_eq!(advertised(&nodes[0]).await.to_string(), IPV4);
        run(ADD_IPV6);
        assert_cluster_at(IPV6, &nodes).await;
    }
}

#[tokio::test]
async fn a_replica_advertises_no_link_local_address_while_its_own_address_is_unconfirmed() {
    // Duplicate address detection takes one second for each probe.
    let tentative = "ip address add fe80::1/64 dev eth0 nodad && \
                     echo 600 >/proc/sys/net/ipv6/conf/eth0/dad_transmits && \
                     ip address add fd09::1/64 dev eth0";
    if enter_host(&[tentative]) {
        let db = open(in_memory(0), 7000, &[]).await;
        assert!(advertised(&db).await.is_loopback());
        run(&format!("ip address del fd09::1/64 dev eth0 && {ADD_IPV6}"));
        until("the address", async || advertised(&db).await.to_string() == IPV6).await;
    }
}

#[tokio::test]
async fn a_replica_returns_to_ipv4_if_ipv6_was_only_the_first_to_arrive() {
    if enter_host(&[ADD_IPV6]) {
        let nodes = open_pair(&["10.9.0.1:7000", "10.9.0.2"]).await;
        run(ADD_IPV4);
        assert_cluster_at(IPV4, &nodes).await;
        until("closed ports", async || is_ipv6_port_free(7000) && is_ipv6_port_free(7001)).await;
    }
}

#[tokio::test]
async fn a_cluster_that_formed_over_ipv4_waits_for_ipv4_after_a_restart() {
    if !enter_host(&[ADD_IPV4, ADD_IPV6]) {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let start = async |index, port| open(config(dir.path(), index), port, &["10.9.0.1:7000"]).await;
    let nodes = [start(0, 7000).await, start(1, 7001).await];
    assert_cluster_at(IPV4, &nodes).await;
    for db in nodes {
        db.stop(Farewell::Restarting).await.unwrap();
    }
    run("ip -4 address flush dev eth0");
    let second = start(1, 7001).await;
    assert!(is_ipv6_port_free(7001));
    run(ADD_IPV4);
    until("the address", async || advertised(&second).await.to_string() == IPV4).await;
}

#[tokio::test]
async fn a_replica_that_is_told_to_advertise_ipv4_opens_no_ipv6_port() {
    if enter_host(&[ADD_IPV4, ADD_IPV6]) {
        let config = Config { advertise: "10.9.0.1:7000".parse().ok(), ..in_memory(0) };
        let db = open(config, 7000, &IPV6_PEERS).await;
        assert_eq!(advertised(&db).await.to_string(), IPV4);
        assert!(is_ipv6_port_free(7000));
    }
}

#[tokio::test]
async fn replicas_with_ipv4_peers_open_no_ipv6_port() {
    if enter_host(&[ADD_IPV4, ADD_IPV6]) {
        assert_cluster_at(IPV4, &open_pair(&["10.9.0.1:7000"]).await).await;
        assert!(is_ipv6_port_free(7000) && is_ipv6_port_free(7001));
    }
}

#[tokio::test]
async fn a_host_with_several_ipv4_addresses_and_no_router_does_not_count_as_ipv6_only() {
    let add_ipv4 = "ip address add 10.9.0.1/24 dev eth0 && ip address add 10.8.0.1/24 dev eth0";
    if enter_host(&[add_ipv4, ADD_IPV6, "ip -6 route add default via fd09::fe"]) {
        let db = open(in_memory(0), 7000, &["10.9.0.1"]).await;
        assert_eq!(advertised(&db).await.to_string(), IPV4);
        assert!(is_ipv6_port_free(7000));
    }
}

#[tokio::test]
async fn one_ipv6_peer_does_not_move_replicas_away_from_their_ipv4_peers() {
    if enter_host(&[ADD_IPV4, ADD_IPV6]) {
        let nodes = open_pair(&["fd09::2", "10.9.0.2", "10.9.0.1:7000"]).await;
        assert_cluster_at(IPV4, &nodes).await;
        assert!(is_ipv6_port_free(7000) && is_ipv6_port_free(7001));
    }
}

#[tokio::test]
async fn replicas_use_ipv4_if_ipv6_is_disabled() {
    if enter_host(&["echo 1 >/proc/sys/net/ipv6/conf/all/disable_ipv6", ADD_IPV4]) {
        assert_cluster_at(IPV4, &open_pair(&["fd09::2", "10.9.0.1:7000"]).await).await;
    }
}

#[tokio::test]
async fn a_replica_whose_ipv6_port_is_taken_reports_that_and_takes_the_port_later() {
    if !enter_host(&[ADD_IPV6]) {
        return;
    }
    let taken = TcpListener::bind((Ipv6Addr::LOCALHOST, 7000)).unwrap();
    let first = open(in_memory(0), 7000, &IPV6_PEERS).await;
    let cause = PeerError::ListenAddress(first.local_addr());
    let problem = HealthProblem::Peer(IPV6_PEERS[1].to_owned(), cause);
    until("a report", async || first.health().await.unwrap().contains(&problem)).await;
    drop(taken);
    assert_cluster_at(IPV6, &[first, open(in_memory(1), 7001, &IPV6_PEERS).await]).await;
}
