//! Tests a home server whose internet connection either has a small MTU and drops ICMP errors, or has no IPv6.

use std::{
    io::{Read, Write},
    net::{IpAddr, TcpListener, TcpStream},
    path::Path,
    thread,
    time::Duration,
};

use netnode_api::{
    doctor::{Cause, Finding},
    services::CreateService,
};

use super::site::{Router, batch, behind, findings, found, join, router, until_path};
use crate::{
    daemon::{addresses, serving, until, until_known, until_slowly},
    lab::{Lab, by_hand, inside},
    ping::answers,
    talk::{ask, serve},
};

#[test]
fn only_the_path_that_loses_large_packets_gets_a_lower_mtu() {
    let test = "only_the_path_that_loses_large_packets_gets_a_lower_mtu";
    let Some(lab) = Lab::new(test, 3) else { return };
    let (at_cloud, line) = (&lab.hosts[0].namespace, router(&lab, 2, Router::Strict));
    let rule = "chain lose { type filter hook forward priority 0; meta length > 1400 drop; }";
    batch(line, "nft", &format!("table ip line {{ {rule}; }}"));
    let at_home = behind(&lab, line, "home", 2);
    // Unlike a cable, a veth pair would pass a batch of datagrams to the router as one large packet.
    for host in [at_cloud, &at_home] {
        by_hand(host, "ip link set eth0 gso_max_segs 1");
    }
    let (cloud, token) = found(at_cloud, "cloud");
    cloud.create("overlay", "web", false);
    let [home, office] = [(&at_home, "home"), (&lab.hosts[1].namespace, "office")]
        .map(|(at, name)| join(at, name, &token, "192.0.2.1"));
    let daemons = [cloud, home, office];
    until_known(&daemons, "web");
    let narrow_routes =
        |at: &Path| by_hand(at, "ip route show dev nn-wg").matches("mtu 13").count();
    until("only the path to the home is lowered", || narrow_routes(at_cloud) == 1);
    let is_noted = |it: &Finding| it.cause == Cause::Mtu && !it.is_fault;
    assert!(findings(&daemons[0]).iter().any(|it| is_noted(it) && it.what.contains("home")));

    let (near, far) = (lab.namespace("near"), lab.namespace("far"));
    let at_near = addresses(&daemons[0].attach_slowly("web", "near", &near))[0];
    let at_far = addresses(&daemons[1].attach_slowly("web", "far", &far))[0];
    until("the containers reach each other", || answers(&near, at_far, 56));
    until("the home has lowered its path", || narrow_routes(&at_home) > 0);
    transfer(&near, (&far, at_far));
    transfer(&far, (&near, at_near));
    until("large datagrams pass", || answers(&near, at_far, 3000));

    batch(line, "nft", "delete table ip line");
    until_slowly("the MTU is raised again", || narrow_routes(at_cloud) == 0);
}

/// Sends a stream that needs many full packets.
fn transfer(from: &Path, (to, address): (&Path, IpAddr)) {
    let (listener, data) =
        (inside(to, || TcpListener::bind((address, 80)).unwrap()), vec![7; 100_000]);
    let mut client = inside(from, || TcpStream::connect((address, 80)).unwrap());
    let (mut server, mut received) = (listener.accept().unwrap().0, Vec::new());
    server.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
    thread::spawn(move || client.write_all(&data));
    server.read_to_end(&mut received).unwrap();
    assert_eq!(received.len(), 100_000);
}

#[test]
fn an_ipv6_client_reaches_a_backend_on_an_ipv4_only_host() {
    let Some(lab) = Lab::new("an_ipv6_client_reaches_a_backend_on_an_ipv4_only_host", 3) else {
        return;
    };
    let at_home = behind(&lab, router(&lab, 2, Router::Strict), "home", 2);
    let (cloud, token) = found(&lab.hosts[0].namespace, "cloud");
    let home = join(&at_home, "home", &token, "192.0.2.1");
    until_path(&home, &cloud, "direct");
    home.create("overlay", "shop", false);
    let (name, network, ports) = ("api".into(), "shop".into(), vec!["8080:80".parse().unwrap()]);
    let service = CreateService { name, network, ports, ..CreateService::default() };
    home.ask(home.client.create_service(&service)).unwrap();
    let backend = lab.namespace("backend");
    home.ask(home.client.attach_endpoint(&serving("shop", "backend", &backend))).unwrap();
    serve(&backend, "[::]:80");
    let (visitor, port) = (&lab.hosts[1], format!("[{}]:8080", lab.hosts[0].v6));
    until_slowly("the visitor gets a reply", || ask(&visitor.namespace, &port).is_some());
    let setting = |name| by_hand(&at_home, &format!("sysctl -n net.ipv6.conf.eth0.{name}"));
    // The uplink must still accept router advertisements. If forwarding is enabled on it, that requires `accept_ra` to
    // be 2.
    assert!(setting("forwarding").trim() == "0" || setting("accept_ra").trim() == "2");
}
