//! Network policies for Docker and Podman containers, from their first packet on.

use std::{env, fs, iter, net::UdpSocket, process::Command};

use anyhow::ensure;
use netdb_tests::{
    engines::{Debian, Engines, IMAGE, Machine},
    namespaces::inside,
    node::{LAN_PROFILE, Node},
    wait::until,
};
use netnode_api::doctor::Cause;
use nix::sys::signal::Signal;
use serde_json::json;

use crate::{
    docker::{CREATE, findings, wait_ping},
    docker_labels::wait_note,
};

const COMPOSE: &str = r#"
x-base: &base { image: bb, command: "sh -c 'httpd -p 80; exec httpd -f -p 5432'" }
services:
  web: { <<: *base, labels: { netnode.allow: "proxy:80", netnode.egress: "api.example.org:443" } }
  db: { <<: *base, labels: { netnode.allow: "web:5432, proxy:8o", netnode.egress: none } }
  typo: { <<: *base, labels: { netnode.alow: any }, deploy: { labels: { netnode.egress: any } } }
networks:
  default: { driver: netnode, driver_opts: { isolate: "true" }, ipam: { driver: "null" } }
"#;
/// A server on the second host.
const LAN: &str = "192.0.2.2:8000";
const SERVERS: &str = "web:80 web:5432 db:80 db:5432 typo:80 proxy:80";
/// Connects to [`LAN`] as a container's first action, and logs the result.
const FIRST_PACKET: &str =
    "nc -w 2 192.0.2.2 8000 -e echo && echo open || echo closed; exec sleep 600";

#[tokio::test]
async fn policies_apply_from_the_first_packet() {
    let test = "policies_apply_from_the_first_packet";
    // Use Docker 28 on the first host if it is available, as in long test runs, because it connects networks at a
    // different stage of a container's start.
    let newer = Some(Debian::Forky).filter(|it| env::var_os(it.variable()).is_some());
    let Some(mut engines) = Engines::start_on(test, &[newer, None]).await.unwrap() else { return };
    let ([a, b], [n1, n2]) = (&mut engines.machines[..], &mut engines.cluster.nodes[..]) else {
        panic!()
    };
    b.start("httpd", Command::new("busybox").args(["httpd", "-f", "-p", LAN])).unwrap();
    check_starts(a, n1).await;
    if env::var_os("NETDB_LONG").is_some() {
        n2.kill().unwrap();
        check_power_cut(a, n1).await;
        n2.start().await.unwrap();
    }
    check_route_to_bridge(a, b).await;
    Box::pin(check_truth_table([a, b], n2)).await;
}

/// Checks container starts on a network with neither `isolate` nor stored rules, where only a container's labels
/// restrict it.
async fn check_starts(machine: &Machine, node: &Node) {
    // Use an upstream resolver on the host's loopback. Docker's resolver queries such an upstream from the host's
    // network namespace, which would bypass the container's egress rules.
    let upstream =
        inside(&machine.host.namespace, || UdpSocket::bind("127.0.0.1:53")).unwrap().unwrap();
    upstream.set_nonblocking(true).unwrap();
    fs::write(machine.folder().join("resolv.conf"), "nameserver 127.0.0.1\n").unwrap();
    machine.docker(&[&CREATE[..], &["netnode", "plain"]].concat()).await.unwrap();
    for (name, label) in [("job", "netnode.egress=none"), ("free", "other")] {
        let flags = ["--network=plain", "--restart=always", "--label", label];
        machine.container(name, &flags, &["sh", "-c", FIRST_PACKET]).await.unwrap();
    }
    wait_log(machine, "free", &["open"]).await;
    wait_log(machine, "job", &["closed"]).await;
    machine.docker(&["restart", "-t0", "job"]).await.unwrap();
    wait_log(machine, "job", &["closed"; 2]).await;
    for (name, query) in [("job", "secret"), ("free", "public")] {
        // Wait until netnode serves DNS in the container, because only then are its queries filtered by the egress
        // rules.
        wait_ping(machine, name, "free.netnode.internal").await;
        let script = format!("timeout 1 nslookup {query}.example.org; true");
        machine.docker(&["exec", name, "sh", "-c", &script]).await.unwrap();
    }
    let (mut queries, mut buffer) = (String::new(), [0; 512]);
    until("the unrestricted container's query arrives", async || {
        queries.extend(iter::from_fn(|| {
            let len = upstream.recv(&mut buffer).ok()?;
            Some(String::from_utf8_lossy(&buffer[..len]).into_owned())
        }));
        ensure!(queries.contains("public"));
        Ok(())
    })
    .await
    .unwrap();
    assert!(!queries.contains("secret"), "{queries:?}");

    let flags =
        ["--label=netnode.allow=job", "--volume=/run/docker.sock:/sock", crate::discovery::MOUNT];
    machine.container("late", &flags, &[]).await.unwrap();
    wait_finding(node, "netnode.allow=job has no effect").await;
    machine.docker(&["network", "connect", "plain", "late"]).await.unwrap();
    let endpoints = node.client().endpoints().await.unwrap();
    assert!(endpoints.iter().any(|it| it.policy.allow.as_deref() == Some("job")));
    wait_gap(node, "late on host n1: it is also on network bridge, where rules don't apply").await;
    wait_finding(node, "the mount of /run/docker.sock").await;
    let status = node.netdbctl(&["status"]).await.unwrap().stdout;
    assert_eq!(status.matches("controls Docker").count(), 1, "{status}");

    machine
        .docker(&[&CREATE[..], &["null", "--opt=netnode.driver=bridge", "local"]].concat())
        .await
        .unwrap();
    let flags = ["--network=local", "--label=netnode.egress=none"];
    let error = format!("{:#}", machine.container("refused", &flags, &[]).await.unwrap_err());
    assert!(error.contains("does not support policies"), "{error}");
    check_second_network(machine, node).await;
}

/// Checks containers with egress rules that are also connected to a second network. The rules can't be enforced on
/// Docker's own networks.
async fn check_second_network(machine: &Machine, node: &Node) {
    let start = async |name: &str, other: &str| {
        let create =
            format!("docker create --name {name} --network plain -l netnode.egress=none {IMAGE}");
        machine
            .shell(&format!(
                "{create} && docker network connect {other} {name} && docker start {name}"
            ))
            .await
    };
    let error = format!("{:#}", start("leaky", "bridge").await.unwrap_err());
    assert!(error.contains("the container is also on network bridge"), "{error}");
    for (flags, why) in [
        ("-l netnode.allow=any:8080 -p 8080:80", "write `any:80`"),
        ("-l netnode.allow=any:8080 -l netnode.publish=8080:80", "write `any:80`"),
        ("-l 'netnode.allow=job 5432'", "Write \"job:5432\""),
    ] {
        let run = format!("docker run --rm --network plain {flags} {IMAGE} true");
        let error = format!("{:#}", machine.shell(&run).await.unwrap_err());
        assert!(error.contains(why), "{error}");
    }
    machine.docker(&["network", "create", "--internal", "inner"]).await.unwrap();
    start("tight", "inner").await.unwrap();
    wait_gap(node, "network inner, through which it can reach its host").await;
    // A container that has run before can still be restarted after it is connected to Docker's bridge, where its egress
    // rules don't apply. netnode only reports that the rules can be bypassed.
    machine.shell("docker network connect bridge tight && docker restart -t0 tight").await.unwrap();
    wait_gap(node, "tight on host n1: it is also on network bridge, through which").await;
    // So can its successor, as after an update.
    until("the service is known", async || {
        machine.docker(&["rm", "--force", "tight"]).await?;
        start("tight", "bridge").await
    })
    .await
    .unwrap();
    machine.docker(&["rm", "--force", "leaky", "tight"]).await.unwrap();

    let flags = ["null", "--label=netnode.allow=web", "labelled"];
    machine.docker(&[&CREATE[..], &flags].concat()).await.unwrap();
    wait_gap(node, "the label netnode.allow of network labelled has no effect").await;
    machine.docker(&["network", "rm", "labelled"]).await.unwrap();
}

/// Checks a restricted container that is also on its project's bridge, for a machine with a route to that bridge.
async fn check_route_to_bridge(machine: &Machine, neighbour: &Machine) {
    const PROJECT: &str = "--label com.docker.compose.project=shop";
    let script = format!(
        "docker network create {PROJECT} --subnet 172.30.9.0/24 side &&
        docker create --name till --network side --ip 172.30.9.9 -p 8080:80 -p 8081:81 {PROJECT} \
            --label com.docker.compose.oneoff=False --label com.docker.compose.service=till \
            --label netnode.allow=project,any:81 {IMAGE} sh -c 'httpd -p 81; exec httpd -f -p 80' &&
        docker network connect plain till && docker start till && iptables -I DOCKER-USER -d 172.30.9.9 -j ACCEPT"
    );
    machine.shell(&script).await.unwrap();
    neighbour.shell("ip route add 172.30.9.0/24 via 192.0.2.1").await.unwrap();
    let connect = |port| format!("nc -w 2 172.30.9.9 {port} -e true");
    let is_open = async |port| neighbour.shell(&format!("busybox {}", connect(port))).await.is_ok();
    // Docker 28 drops such packets itself.
    if !machine.shell("iptables -t raw -S").await.unwrap().contains("172.30.9.9") {
        until("only the public port is open", async || {
            ensure!(is_open(81).await && !is_open(80).await && is_open(81).await);
            Ok(())
        })
        .await
        .unwrap();
    }
    let script = format!("docker run --rm --network side {IMAGE} {}", connect(80));
    machine.shell(&format!("{script} && busybox {}", connect(80))).await.unwrap();
    machine.shell("docker rm --force till && docker network rm side").await.unwrap();
}

async fn check_power_cut(machine: &mut Machine, node: &mut Node) {
    let pids =
        machine.shell("echo $(docker inspect -f '{{.State.Pid}}' job free late)").await.unwrap();
    node.kill().unwrap();
    machine.end("dockerd", Signal::SIGKILL).await.unwrap();
    machine.shell(&format!("kill -9 {pids}; nft flush ruleset")).await.unwrap();
    fs::write(node.state_dir().join("docker-containers.json"), "").unwrap();
    // Use production timers. With the tests' default timers, Docker would give up before the stopped host is declared
    // failed.
    node.add_flags(LAN_PROFILE);
    node.start().await.unwrap();
    machine.start_docker(&[]).await.unwrap();
    wait_log(machine, "job", &["closed"; 3]).await;
    for script in ["ping -c1 -W1 job".to_owned(), format!("[ $({}) ]", probe(LAN))] {
        let passes = async || machine.docker(&["exec", "free", "sh", "-c", &script]).await;
        until("the containers are no longer pending", passes).await.unwrap();
    }
}

async fn check_truth_table([docker, podman]: [&Machine; 2], node: &Node) {
    let (up, set_up) = tokio::join!(
        docker.compose(&[COMPOSE], &[], &["up", "--detach"]),
        podman.set_up_podman(node)
    );
    up.and(set_up).unwrap();
    for note in ["\"proxy:8o\"", "netnode.alow is misspelt", "netnode.egress is misplaced"] {
        wait_note(node, "service", note, true).await;
    }
    for rule in [
        ["policy", "allow", "shop_default", "shop_db", "proxy:80"],
        ["policy", "egress", "shop_default", "proxy", LAN],
    ] {
        node.netdbctl(&rule).await.unwrap().succeeded().unwrap();
    }
    let plugin = json!({ "type": "netnode-cni", "network": "shop_default", "socket": node.client().socket() });
    let list = json!({ "cniVersion": "1.0.0", "name": "shop", "plugins": [plugin] });
    fs::write(podman.folder().join("net.d/shop.conflist"), list.to_string()).unwrap();
    let parent = format!("--cgroup-parent=/{}", podman.cgroup());
    podman
        .podman(&[
            "run",
            "--detach",
            &parent,
            "--name=proxy",
            "--network=shop",
            IMAGE,
            "httpd",
            "-f",
        ])
        .await
        .unwrap();

    let row = async |client: &str, expected: &[&str]| {
        let others: Vec<_> =
            SERVERS.split(' ').filter(|it| !it.starts_with(client)).chain([LAN]).collect();
        let script = probe(&others.join(" "));
        until(&format!("{client} reaches exactly {expected:?}"), async || {
            let reached = if client == "proxy" {
                podman.podman(&["exec", client, "sh", "-c", &script]).await?
            } else {
                docker
                    .shell(&format!(
                        "docker exec $(docker ps -qf name=shop.{client}.1) sh -c '{script}'"
                    ))
                    .await?
            };
            ensure!(reached.lines().eq(expected.iter().copied()), "{reached}");
            Ok(())
        })
        .await
        .unwrap();
    };
    let script = format!("nc -w 20 db 5432 -e echo && [ ! $({}) ]", probe(LAN));
    let one_off = ["run", "-T", "web", "sh", "-c", &script];
    let (one_off, ..) = tokio::join!(
        docker.compose(&[COMPOSE], &[], &one_off),
        row("proxy", &[LAN, "web:80"]),
        row("web", &["db:5432"]),
        row("db", &["proxy:80"]),
        row("typo", &[]),
    );
    one_off.unwrap();
}

/// A script that prints the servers that accept a connection, in sorted order.
pub(crate) fn probe(servers: &str) -> String {
    format!(
        "for to in {servers}; do nc -w 1 ${{to%:*}} ${{to#*:}} -e echo && echo $to & done | sort"
    )
}

async fn wait_log(machine: &Machine, container: &str, expected: &[&str]) {
    until(&format!("{container} logs {expected:?}"), async || {
        let log = machine.docker(&["logs", container]).await?;
        ensure!(log.lines().eq(expected.iter().copied()), "{log}");
        Ok(())
    })
    .await
    .unwrap();
}

pub(crate) async fn wait_finding(node: &Node, text: &str) {
    wait_cause(node, Cause::Container, text).await;
}

async fn wait_gap(node: &Node, text: &str) {
    wait_cause(node, Cause::Network, text).await;
}

pub(crate) async fn wait_cause(node: &Node, cause: Cause, text: &str) {
    until(&format!("doctor reports {text:?}"), async || {
        let all = findings(node, cause).await.join("\n");
        ensure!(all.contains(text), "{all}");
        Ok(())
    })
    .await
    .unwrap();
}
