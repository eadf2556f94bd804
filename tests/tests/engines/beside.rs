//! Tests containers whose engine has no netnode integration, and which are attached with `netdbctl endpoint attach`.

use anyhow::{Result, ensure};
use netdb_tests::{
    endpoints::create_overlay,
    engines::{Engines, Machine},
    hosts::Host,
    namespaces::by_hand,
    node::Node,
    wait::until,
};
use nix::sys::signal::Signal;

fn on(engines: &Engines, place: usize) -> (&Node, &Machine) {
    (&engines.cluster.nodes[place], &engines.machines[place])
}

/// Plugs a container into a network by `netdbctl endpoint attach --pid`, with these further flags.
pub(crate) async fn plug(
    node: &Node,
    machine: &Machine,
    network: &str,
    name: &str,
    flags: &[&str],
) {
    let pid = machine.pid(name).await.unwrap().to_string();
    let resolv =
        machine.docker(&["inspect", "--format", "{{.ResolvConfPath}}", name]).await.unwrap();
    let words = ["endpoint", "attach", "--network", network, "--name", name, "--pid", &pid];
    let words = [&words[..], &["--resolv-conf", &*resolv], flags].concat();
    node.netdbctl(&words).await.unwrap().succeeded().unwrap();
}

#[tokio::test]
async fn containers_on_two_docker_hosts_reach_each_other_by_name() {
    let test = "containers_on_two_docker_hosts_reach_each_other_by_name";
    let Some(engines) = Engines::start(test, 2).await.unwrap() else { return };
    create_overlay(&engines.cluster.nodes, "web").await.unwrap();
    for (place, name) in ["c1", "c2"].into_iter().enumerate() {
        let (node, machine) = on(&engines, place);
        machine.container(name, &["--network", "none"], &[]).await.unwrap();
        plug(node, machine, "web", name, &[]).await;
    }
    for (place, from, to) in [(0, "c1", "c2"), (1, "c2", "c1")] {
        let (_, machine) = on(&engines, place);
        machine.docker(&["exec", from, "ping", "-c1", "-W5", to]).await.unwrap();
    }
}

#[tokio::test]
async fn a_container_resolves_names_on_both_docker_and_netnode_networks() {
    let test = "a_container_resolves_names_on_both_docker_and_netnode_networks";
    let Some(engines) = Engines::start(test, 2).await.unwrap() else { return };
    create_overlay(&engines.cluster.nodes, "web").await.unwrap();
    let (far_node, far) = on(&engines, 1);
    far.container("far", &["--network", "none"], &[]).await.unwrap();
    plug(far_node, far, "web", "far", &[]).await;
    let (node, machine) = on(&engines, 0);
    machine.docker(&["network", "create", "own"]).await.unwrap();
    for name in ["asks", "friend"] {
        machine.container(name, &["--network", "own"], &[]).await.unwrap();
    }
    plug(node, machine, "web", "asks", &[]).await;
    let reach = async |name| machine.docker(&["exec", "asks", "ping", "-c1", "-W5", name]).await;
    for name in ["far", "friend", "far.web"] {
        reach(name).await.unwrap();
    }
}

/// The command of a container that serves its name at port 80.
fn serves(name: &str) -> [String; 3] {
    let command = format!("echo {name} > /www/index.html; exec httpd -f -h /www -p 80");
    ["sh".into(), "-c".into(), command]
}

/// Waits until an HTTP request from `from` to `port` on the first host returns `name`.
async fn wait_served(from: &Host, port: u16, name: &str) {
    until(&format!("{name} answers at port {port}"), async || served(from, port, name))
        .await
        .unwrap();
}

fn served(from: &Host, port: u16, name: &str) -> Result<()> {
    let ask = format!("curl --silent --show-error --max-time 1 http://192.0.2.1:{port}/");
    let answer = by_hand(&from.namespace, &ask)?;
    ensure!(answer.trim() == name, "{answer}");
    Ok(())
}

#[tokio::test]
async fn dockers_firewall_passes_traffic_of_netnode_networks() {
    let test = "dockers_firewall_passes_traffic_of_netnode_networks";
    let Some(mut engines) = Engines::start(test, 1).await.unwrap() else { return };
    let outside = engines.hosts.add().unwrap();
    let (node, machine) = on(&engines, 0);
    let rules = async |chain| machine.run(&["iptables", "-S", chain]).await.unwrap();
    assert!(rules("FORWARD").await.contains("-P FORWARD DROP"));
    create_overlay(&engines.cluster.nodes, "web").await.unwrap();
    for (name, flags) in [("ours", ["--network", "none"]), ("both", ["--publish", "7071:80"])] {
        let command = serves(name);
        let command: Vec<&str> = command.iter().map(String::as_str).collect();
        machine.container(name, &flags, &command).await.unwrap();
    }
    plug(node, machine, "web", "ours", &["--publish", "9090:80"]).await;
    plug(node, machine, "web", "both", &[]).await;
    for (name, port) in [("ours", 9090), ("both", 7071)] {
        wait_served(&outside, port, name).await;
        let out = ["exec", name, "ping", "-c1", "-W5", &outside.address.to_string()];
        machine.docker(&out).await.unwrap();
    }
    // Flush `DOCKER-USER` as an administrator might, and then add a custom rule. netnode's traffic must recover, and
    // the custom rule must stay in effect.
    machine.run(&["iptables", "-F", "DOCKER-USER"]).await.unwrap();
    wait_served(&outside, 9090, "ours").await;
    machine.run(&["iptables", "-A", "DOCKER-USER", "-s", "192.0.2.2", "-j", "DROP"]).await.unwrap();
    until("the administrator's rule holds", async || {
        ensure!(served(&outside, 9090, "ours").is_err(), "it is served");
        Ok(())
    })
    .await
    .unwrap();
    assert!(rules("DOCKER-USER").await.contains("--comment netnode"));
    // netnode must remove its rule from `DOCKER-USER` when the last endpoint that needs the rule is detached, and
    // Docker must keep working. A host with WireGuard keeps the rule for the traffic that it relays.
    node.netdbctl(&["wireguard", "off"]).await.unwrap().succeeded().unwrap();
    for name in ["ours", "both"] {
        let detach = ["endpoint", "detach", "--network", "web", "--name", name];
        node.netdbctl(&detach).await.unwrap().succeeded().unwrap();
    }
    until("nothing of netnode is left there", async || {
        let left = machine.run(&["iptables", "-S", "DOCKER-USER"]).await?;
        ensure!(!left.contains("netnode"), "{left}");
        Ok(())
    })
    .await
    .unwrap();
}

#[tokio::test]
async fn docker_cannot_publish_a_port_that_netnode_publishes() {
    let test = "docker_cannot_publish_a_port_that_netnode_publishes";
    let Some(mut engines) = Engines::start(test, 1).await.unwrap() else { return };
    let outside = engines.hosts.add().unwrap();
    let (node, machine) = on(&engines, 0);
    create_overlay(&engines.cluster.nodes, "web").await.unwrap();
    let service = ["service", "create", "--network", "web", "--publish", "8080:80", "www"];
    node.netdbctl(&service).await.unwrap().succeeded().unwrap();
    let command = serves("ours");
    let command: Vec<&str> = command.iter().map(String::as_str).collect();
    machine.container("ours", &["--network", "none"], &command).await.unwrap();
    plug(node, machine, "web", "ours", &["--publish", "9090:80", "--service", "www"]).await;
    for port in [9090, 8080] {
        wait_served(&outside, port, "ours").await;
        let (name, publish) = (format!("docker-{port}"), format!("{port}:80"));
        let refused = machine.container(&name, &["--publish", &publish], &[]).await.unwrap_err();
        assert!(refused.to_string().contains("address already in use"), "{refused}");
        wait_served(&outside, port, "ours").await;
    }
    let detach = ["endpoint", "detach", "--network", "web", "--name", "ours"];
    node.netdbctl(&detach).await.unwrap().succeeded().unwrap();
    machine.container("later", &["--publish", "9090:80"], &[]).await.unwrap();
}

#[tokio::test]
async fn docker_network_connect_works_on_containers_attached_by_netnode() {
    let test = "docker_network_connect_works_on_containers_attached_by_netnode";
    let Some(mut engines) = Engines::start(test, 1).await.unwrap() else { return };
    let outside = engines.hosts.add().unwrap();
    let (node, machine) = on(&engines, 0);
    create_overlay(&engines.cluster.nodes, "web").await.unwrap();
    for network in ["first", "later"] {
        machine.docker(&["network", "create", network]).await.unwrap();
    }
    for (port, first) in (9090..).zip(["none", "bridge", "first"]) {
        let name = format!("on-{first}");
        let command = serves(&name);
        let command: Vec<&str> = command.iter().map(String::as_str).collect();
        machine.container(&name, &["--network", first], &command).await.unwrap();
        plug(node, machine, "web", &name, &["--publish", &format!("{port}:80")]).await;
        let docker = async |verb, network| {
            machine.docker(&["network", verb, network, &name]).await.unwrap();
        };
        let works = async || {
            wait_served(&outside, port, &name).await;
            let out = ["exec", &name, "ping", "-c1", "-W5", &outside.address.to_string()];
            machine.docker(&out).await.unwrap();
        };
        works().await;
        if first == "none" {
            docker("disconnect", "none").await;
        }
        docker("connect", "later").await;
        works().await;
        docker("disconnect", "later").await;
        if first != "none" {
            docker("disconnect", first).await;
            works().await;
            docker("connect", first).await;
        }
        works().await;
    }
}

#[tokio::test]
async fn an_endpoint_is_removed_if_its_container_exits_while_docker_is_down() {
    let test = "an_endpoint_is_removed_if_its_container_exits_while_docker_is_down";
    let Some(mut engines) = Engines::start(test, 1).await.unwrap() else { return };
    let (node, machine) = (&engines.cluster.nodes[0], &mut engines.machines[0]);
    let create = ["network", "create", "--driver", "netnode", "--ipam-driver", "null", "web"];
    machine.docker(&create).await.unwrap();
    let wait_names = async |wanted: &[&str]| {
        until(&format!("{wanted:?} are there"), async || {
            let all = node.client().endpoints().await?;
            let mut names: Vec<&str> = all.iter().map(|one| one.name.as_str()).collect();
            names.sort_unstable();
            ensure!(names == wanted, "{names:?}");
            Ok(())
        })
        .await
        .unwrap();
    };
    let pid = machine.container("ends", &["--network", "web"], &[]).await.unwrap();
    machine.container("stays", &["--network", "web"], &[]).await.unwrap();
    wait_names(&["ends", "stays"]).await;
    machine.end("dockerd", Signal::SIGKILL).await.unwrap();
    machine.run(&["kill", "-KILL", &pid.to_string()]).await.unwrap();
    wait_names(&["stays"]).await;
    machine.start_docker(&[]).await.unwrap();
    wait_names(&[]).await;
    machine.docker(&["start", "ends"]).await.unwrap();
    wait_names(&["ends"]).await;
}

#[tokio::test]
async fn containers_use_swarm_and_netnode_networks_together() {
    let test = "containers_use_swarm_and_netnode_networks_together";
    let Some(engines) = Engines::start(test, 2).await.unwrap() else { return };
    let [a, b] = &engines.machines[..] else { panic!("two hosts") };
    let [manager, worker] = [a, b].map(|machine| machine.host.address.to_string());
    a.docker(&["swarm", "init", "--advertise-addr", &manager]).await.unwrap();
    let token = a.docker(&["swarm", "join-token", "--quiet", "worker"]).await.unwrap();
    let join = ["swarm", "join", "--advertise-addr", &worker, "--token", &token, &manager];
    b.docker(&join).await.unwrap();
    let create = ["network", "create", "--driver", "overlay", "--attachable", "theirs"];
    a.docker(&create).await.unwrap();
    for (machine, name) in [(a, "c1"), (b, "c2")] {
        machine.container(name, &["--network", "theirs"], &[]).await.unwrap();
    }
    create_overlay(&engines.cluster.nodes, "ours").await.unwrap();
    for (place, name) in ["c1", "c2"].into_iter().enumerate() {
        let (node, machine) = on(&engines, place);
        plug(node, machine, "ours", name, &[]).await;
    }
    let format = "{{.NetworkSettings.Networks.theirs.IPAddress}}";
    let theirs = b.docker(&["inspect", "--format", format, "c2"]).await.unwrap();
    for to in [&theirs, "c2.ours"] {
        a.docker(&["exec", "c1", "ping", "-c1", "-W5", to]).await.unwrap();
    }
    // Swarm allocates subnets from 10.0.0.0 upwards, so netnode must have chosen a subnet that avoids them.
    let ours = engines.cluster.nodes[0].client().network("ours").await.unwrap().network;
    assert_eq!(ours.subnets[0].subnet, "10.0.16.0/20");
}
