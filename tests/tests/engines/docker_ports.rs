//! The host's rules for the ports that Docker publishes: the addresses of IPv6 clients, and connections between
//! containers without Docker's proxy.

use std::process::Command;

use anyhow::ensure;
use netdb_tests::{
    engines::{Engines, Machine},
    namespaces::inside,
    wait::until,
};
use nix::sys::signal::Signal;

use crate::{
    docker_networks::finding,
    outside::{Outside, run_in},
};

const NETNODE: [&str; 6] = ["network", "create", "--driver", "netnode", "--ipam-driver", "netnode"];
/// Serves the client's address at `/cgi-bin/who`, on port 80 for both IP versions and on port 25 only for IPv4.
const SERVE: &str = "mkdir /www/cgi-bin; printf '#!/bin/sh\\necho; echo $REMOTE_ADDR' > /www/cgi-bin/who; \
                     chmod +x /www/cgi-bin/who; httpd -h /www -p 0.0.0.0:25; exec httpd -f -h /www -p 80";
/// The exit status of `curl` for a connection that was refused.
const REFUSED: &str = "7";

fn request(at: &str) -> String {
    format!("curl -gsm2 http://{at}/cgi-bin/who || echo $?")
}

async fn serve(machine: &Machine, name: &str, flags: &str) -> u32 {
    let flags: Vec<_> = flags.split(' ').collect();
    machine.container(name, &flags, &["sh", "-c", SERVE]).await.unwrap()
}

on_old_and_new_docker!(ipv6_clients_keep_their_addresses_if_the_hosts_firewall_admits_them, 1);
async fn ipv6_clients_keep_their_addresses_if_the_hosts_firewall_admits_them(mut engines: Engines) {
    let outside = Outside::start(&mut engines);
    let machine = &engines.machines[0];
    machine
        .docker(&[&NETNODE[..], &["--ipv6", "--subnet", "fd00:5::/64", "six"]].concat())
        .await
        .unwrap();
    let ports = "-p 8080:80 -p 0.0.0.0:8081:80 -p 8025:25";
    serve(machine, "web", &format!("--network six {ports}")).await;
    let ports = "-p 9080:80 -p 9587:587 -p 9100-9102:9100-9102";
    let other = serve(machine, "other", &format!("--network six {ports}")).await;
    let seen_at = async |port: u16| {
        let (namespace, line) =
            (&outside.host.namespace, request(&format!("[2001:db8::1]:{port}")));
        let output = inside(namespace, || Command::new("sh").args(["-c", &line]).output())??;
        anyhow::Ok(String::from_utf8(output.stdout)?.trim().to_owned())
    };
    let expect = async |port, wanted: &str| {
        let is_seen = async || {
            let seen = seen_at(port).await?;
            assert!(!seen.contains("172."), "the proxy has relayed a client of port {port}");
            ensure!(seen == wanted, "{seen}");
            Ok(())
        };
        until(&format!("port {port} answers with {wanted}"), is_seen).await.unwrap();
    };
    expect(8080, "[2001:db8::9]").await;
    assert_eq!(seen_at(8081).await.unwrap(), REFUSED, "the port is bound to IPv4");
    let mail = async || {
        ensure!(machine.run(&["sh", "-c", &request("[::1]:8025")]).await?.contains("172."));
        Ok(())
    };
    until("the host reaches the server through Docker's proxy", mail).await.unwrap();
    assert_eq!(seen_at(8025).await.unwrap(), REFUSED, "the server listens only on IPv4");

    expect(9080, "[2001:db8::9]").await;
    // Docker's proxy would accept these connections, although no server listens yet.
    assert_eq!(
        seen_at(9587).await.unwrap(),
        REFUSED,
        "a mail server never sees the proxy's address"
    );
    assert_eq!(seen_at(9101).await.unwrap(), REFUSED, "passive FTP follows its control connection");
    // The last of these kill switches admits the connections, but drops neighbour discovery.
    for rules in ["tcp sport 80 drop", "meta l4proto != tcp drop"] {
        let chain = format!("chain out {{ type filter hook output priority 0; {rules}; }}");
        run_in(machine, other, &format!("nft 'table ip6 vpn {{ {chain}; }}'")).await.unwrap();
        expect(9080, REFUSED).await;
        run_in(machine, other, "nft delete table ip6 vpn").await.unwrap();
        expect(9080, "[2001:db8::9]").await;
    }
    // A firewall that keeps the proxy out, and has no IPv6 rules, must keep IPv6 clients out too.
    let chain =
        "chain in { type filter hook input priority 0; tcp dport 80 reject with tcp reset; }";
    run_in(machine, other, &format!("nft 'table ip own {{ {chain}; }}'")).await.unwrap();
    finding(&engines.cluster.nodes[0], "IPv6 clients can't reach 9080/tcp of container other")
        .await;
    expect(9080, REFUSED).await;

    let nft = async |rules| drop(machine.run(&["nft", rules]).await.unwrap());
    nft("add table inet own; add chain inet own in { type filter hook input priority 1000; }; \
         add rule inet own in ip6 saddr 2001:db8::9 tcp dport 8080 reject with tcp reset")
    .await;
    assert_eq!(seen_at(8080).await.unwrap(), REFUSED, "the input firewall rejects the client");
    nft("flush chain inet own in").await;
    expect(8080, "[2001:db8::9]").await;
    nft("add chain inet own forward { type filter hook forward priority 0; policy drop; }").await;
    expect(8080, REFUSED).await;
    finding(
        &engines.cluster.nodes[0],
        "IPv6 clients can't reach 8025/tcp and 8080/tcp of container web",
    )
    .await;
}

on_old_and_new_docker!(containers_reach_the_ports_of_their_network_without_dockers_proxy, 1);
async fn containers_reach_the_ports_of_their_network_without_dockers_proxy(mut engines: Engines) {
    let machine = &mut engines.machines[0];
    machine.end("dockerd", Signal::SIGTERM).await.unwrap();
    machine.start_docker(&["--userland-proxy=false"]).await.unwrap();
    for network in ["one", "two"] {
        machine.docker(&[&NETNODE[..], &[network]].concat()).await.unwrap();
    }
    let stranger = serve(machine, "stranger", "--network two -p 8081:80").await;
    let web = serve(machine, "web", "--network one -p 8080:80").await;
    let neighbour = serve(machine, "neighbour", "--network one").await;
    let port = request(&format!("{}:8080", machine.host.address));
    for client in [neighbour, web] {
        let connects = async || {
            let seen = run_in(machine, client, &port).await?;
            ensure!(seen.contains("172."), "{seen}");
            Ok(())
        };
        until("the container reaches the published port", connects).await.unwrap();
    }
    let own = "ip -o -4 address show eth1 | awk '{print $4}' | cut -d/ -f1";
    let direct = request(&run_in(machine, web, own).await.unwrap());
    // Count the connections that pass Docker's rules, because a timeout doesn't prove that a connection was blocked.
    let count = "add table ip own; add chain ip own passed { type filter hook forward priority 100; }; \
                 add rule ip own passed iifname docker_gwbridge oifname docker_gwbridge ct state new counter";
    machine.run(&["nft", count]).await.unwrap();
    let (across, around) =
        tokio::join!(run_in(machine, stranger, &port), run_in(machine, neighbour, &direct));
    let passed = machine.run(&["nft", "list chain ip own passed"]).await.unwrap();
    assert!(passed.contains("packets 0 "), "{across:?}, {around:?}: {passed}");
}
