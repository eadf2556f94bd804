//! A client that has closed its sending side keeps its address translation while it waits for the reply.

use std::{
    io::{Read, Write},
    net::{Shutdown, SocketAddr, TcpListener, TcpStream},
    path::Path,
    process::Command,
};

use netnode_api::services::CreateService;

use crate::{
    daemon::{cluster, serving, until},
    lab::{Lab, inside},
};

/// The seconds until each half-closed entry of the IP version of `to` expires in a namespace.
fn expiries(namespace: &Path, to: SocketAddr) -> Vec<u32> {
    let family = if to.is_ipv4() { "ipv4" } else { "ipv6" };
    let words = ["-L", "-f", family, "-p", "tcp", "--state", "CLOSE_WAIT"];
    let listed = inside(namespace, || Command::new("conntrack").args(words).output().unwrap());
    let listed = String::from_utf8(listed.stdout).unwrap();
    listed.lines().map(|line| line.split_whitespace().nth(2).unwrap().parse().unwrap()).collect()
}

#[test]
fn half_closed_tcp_connections_keep_their_nat_conntrack_entry_for_hours() {
    let test = "half_closed_tcp_connections_keep_their_nat_conntrack_entry_for_hours";
    let Some(lab) = Lab::new(test, 2) else { return };
    let daemons = cluster(&lab, 2);
    let (client, backend) = (lab.namespace("client"), lab.namespace("backend"));
    daemons[0].attach("web", "client", &client);
    let (name, network, ports) = ("api".into(), "web".into(), vec!["8080:80".parse().unwrap()]);
    let wanted = CreateService { name, network, ports, ..CreateService::default() };
    let service = daemons[0].ask(daemons[0].client.create_service(&wanted)).unwrap();
    let listener = inside(&backend, || TcpListener::bind("[::]:80").unwrap());
    daemons[1]
        .ask(daemons[1].client.attach_endpoint(&serving("web", "backend", &backend)))
        .unwrap();

    let hosts: Vec<&Path> = lab.hosts.iter().map(|host| host.namespace.as_path()).collect();
    let vips = service.vips.iter().map(|vip| SocketAddr::new(vip.parse().unwrap(), 80));
    let vips = vips.map(|vip| (client.as_path(), vip, vec![client.as_path()]));
    let port = (hosts[0], SocketAddr::from(([127, 0, 0, 1], 8080)), hosts.clone());
    for (from, to, translating) in vips.chain([port]) {
        let mut stream = None;
        until("the service accepts a connection", || {
            stream = inside(from, || TcpStream::connect(to).ok());
            stream.is_some()
        });
        let (mut stream, (mut accepted, _)) = (stream.unwrap(), listener.accept().unwrap());
        stream.shutdown(Shutdown::Write).unwrap();
        assert_eq!(accepted.read(&mut [0]).unwrap(), 0);
        for namespace in translating {
            until("the connection is half-closed", || !expiries(namespace, to).is_empty());
            let expiries = expiries(namespace, to);
            assert!(expiries.iter().all(|seconds| *seconds > 80_000), "{to}: {expiries:?}");
        }
        accepted.write_all(b"done").unwrap();
        drop(accepted);
        let mut reply = String::new();
        stream.read_to_string(&mut reply).unwrap();
        assert_eq!(reply, "done");
    }
}
