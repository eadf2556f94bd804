//! Docker networks on hosts with a non-default setup.

use std::fs;

use anyhow::{Context, ensure};
use netdb_tests::{
    engines::{Debian, Engines, Machine},
    node::Node,
    wait::until,
};
use netnode_api::{compose::PROJECT_LABEL, doctor::Finding, networks::CreateNetwork};
use nix::sys::signal::Signal;
use serde_json::Value;

use crate::docker::{CREATE, wait_network, wait_ping};

async fn create(machine: &Machine, words: &[&str]) -> Result<String, String> {
    machine.docker(&[&CREATE[..], words].concat()).await.map_err(|error| format!("{error:#}"))
}

pub(crate) fn overlay(name: &str, subnets: &[&str]) -> CreateNetwork {
    let subnets = subnets.iter().map(|subnet| (*subnet).to_owned()).collect();
    CreateNetwork { name: name.into(), driver: "overlay".into(), subnets, ..Default::default() }
}

on_old_and_new_docker!(network_create_fails_with_a_hint_if_docker_cannot_use_the_subnet, 1);
async fn network_create_fails_with_a_hint_if_docker_cannot_use_the_subnet(engines: Engines) {
    let (machine, client) = (&engines.machines[0], engines.cluster.nodes[0].client());
    client.create_network(&overlay("shop", &[])).await.unwrap();
    let named = ["netnode", "--opt", "netnode.network=shop", "mine"];
    let told = create(machine, &named).await.unwrap_err();
    assert!(told.contains("--ipam-opt netnode.network=shop"), "{told}");
    create(machine, &["netnode", "--ipam-opt", "netnode.network=shop", "mine"]).await.unwrap();
    // Create twelve networks concurrently. netnode must not mistake the requests for retries of a single request, and
    // must give each network its own subnet.
    let all = "for n in $(seq 12); do docker network create -d netnode --ipam-driver netnode n$n & done; wait";
    machine.run(&["sh", "-c", all]).await.unwrap();
    for n in 1..=12 {
        let name = format!("n{n}");
        until(&name, async || Ok(client.network(&name).await?)).await.unwrap();
    }
    let vpn = "ip link add wg0 type veth peer name wg1; ip link set wg1 up; ip link set wg0 up; \
               ip route add 10.0.0.0/8 dev wg0";
    machine.run(&["sh", "-ec", vpn]).await.unwrap();
    for words in [&["netnode", "web"][..], &["netnode", "--ipam-opt", "netnode.network=db", "db"]] {
        let told = create(machine, words).await.unwrap_err();
        assert!(told.contains("`--subnet`") && told.contains("`--ipam-driver null`"), "{told}");
    }
    let left = client.networks().await.unwrap();
    assert!(left.iter().all(|network| !network.name.starts_with("docker-subnet")), "{left:?}");
    create(machine, &["null", "web"]).await.unwrap();
    create(machine, &["netnode", "--subnet", "172.29.0.0/24", "other"]).await.unwrap();
}

on_old_and_new_docker!(starting_a_container_recreates_its_removed_network, 1);
async fn starting_a_container_recreates_its_removed_network(engines: Engines) {
    let (machine, client) = (&engines.machines[0], engines.cluster.nodes[0].client());
    let names = ["null", "netnode", "followed", "unused"];
    for ipam in &names[..2] {
        create(machine, &[ipam, "--internal", ipam]).await.unwrap();
        machine.container(ipam, &["--network", ipam], &[]).await.unwrap();
        machine.docker(&["stop", "-t", "0", ipam]).await.unwrap();
    }
    for name in &names[2..] {
        client
            .create_network(&CreateNetwork { internal: true, ..overlay(name, &[]) })
            .await
            .unwrap();
        wait_network(machine, name, true).await;
    }
    machine.docker(&["create", "--name", "followed", "--network", "followed", "bb"]).await.unwrap();
    for name in names {
        client.remove_network(name).await.unwrap();
    }
    // `unused` is the last network that was removed from the cluster. Once it is gone from Docker, the plugin has
    // processed all the removals.
    wait_network(machine, "unused", false).await;
    for name in &names[..3] {
        machine.docker(&["start", name]).await.unwrap();
        assert!(client.network(name).await.unwrap().network.internal);
    }
}

#[tokio::test]
async fn doctor_does_not_advise_starting_a_container_on_a_refused_network() {
    let test = "doctor_does_not_advise_starting_a_container_on_a_refused_network";
    let Some(engines) = Engines::start(test, 1).await.unwrap() else { return };
    let (machine, node) = (&engines.machines[0], &engines.cluster.nodes[0]);
    node.client().create_network(&overlay("shop", &[])).await.unwrap();
    wait_network(machine, "shop", true).await;
    machine.container("app", &["--network=shop", "--restart=always"], &[]).await.unwrap();
    let change = "docker stop -t 0 app && docker network disconnect shop app && docker network rm shop && \
                  docker network create -d netnode --ipam-driver null --internal shop && docker network connect shop app";
    machine.shell(change).await.unwrap();
    assert_refused(machine, "docker start app", "internal").await;
    assert!(finding(node, "does not match Docker network shop").await.is_fault);
    let all = node.client().doctor().await.unwrap().findings;
    assert!(all.iter().all(|it| it.command.as_deref() != Some("docker start app")), "{all:?}");
}

#[tokio::test]
async fn ipv6_networks_work_on_old_and_new_engines() {
    let test = "ipv6_networks_work_on_old_and_new_engines";
    let systems = [Some(Debian::Forky), Some(Debian::Forky), None];
    let Some(engines) = Engines::start_on(test, &systems).await.unwrap() else { return };
    let (first, client) = (&engines.machines[0], engines.cluster.nodes[0].client());
    create(first, &["netnode", "--ipv4=false", "--ipv6", "only"]).await.unwrap();
    create(first, &["null", "--ipv6", "both"]).await.unwrap();
    client.create_network(&overlay("ours", &["fd00:45::/64"])).await.unwrap();
    let told = create(first, &["null", "--ipv4=false", "--ipv6", "wrong"]).await.unwrap_err();
    assert!(told.contains("`--ipam-driver netnode`"), "{told}");
    for network in ["only", "both", "ours"] {
        for (n, machine) in engines.machines.iter().enumerate() {
            let name = format!("{network}{n}");
            wait_network(machine, network, true).await;
            machine.container(&name, &["--network", network], &[]).await.unwrap();
            let shown = ["exec", &name, "ip", "address", "show", "eth0"];
            let shown = machine.docker(&shown).await.unwrap();
            assert!(shown.contains("inet6 fd"), "{name}: {shown}");
            assert_eq!(shown.contains("inet "), network == "both", "{name}: {shown}");
            let routes = machine.docker(&["exec", &name, "ip", "-4", "route"]).await.unwrap();
            assert_eq!(routes.contains("default"), network == "both", "{name}: {routes}");
            wait_ping(machine, &name, &format!("{network}0")).await;
        }
    }
}

/// The settings of a vendor's file, with IPv6 addresses that are not canonical and options that netnode ignores.
const PINNED: &str = "docker network create -d netnode --ipam-driver netnode --subnet 10.96.0.0/24 --ipv6 \
    --subnet fd00:BEEF:0::/64 --gateway fd00:BEEF:0::9 --ip-range fd00:BEEF:0::100/120 \
    -o com.docker.network.bridge.name=br-mail -o com.docker.network.bridge.enable_icc=true";

pub(crate) async fn assert_refused(machine: &Machine, line: &str, reason: &str) {
    let error = format!("{:#}", machine.shell(line).await.unwrap_err());
    assert!(error.contains(reason), "{line}: {error}");
}

pub(crate) async fn finding(node: &Node, text: &str) -> Finding {
    let find = async || {
        let all = node.client().doctor().await?.findings;
        all.iter().find(|it| it.what.contains(text)).cloned().with_context(|| format!("{all:?}"))
    };
    until(text, find).await.unwrap()
}

/// Waits until a host has recorded in the cluster that it uses the Docker network with this name.
async fn wait_claim(node: &Node, name: &str) {
    let key = format!("/{}", node.client().status().await.unwrap().node);
    let is_claimed = async || {
        let dump = ["table", "dump", "--jsonl", "_cluster", "docker-networks"];
        let rows = node.netdbctl(&dump).await?.succeeded()?.stdout;
        ensure!(rows.lines().any(|row| row.contains(&key) && row.contains(name)), "{rows}");
        Ok(())
    };
    until("the host claims the network", is_claimed).await.unwrap();
}

#[tokio::test]
async fn colliding_networks_stay_apart_and_are_reported() {
    let test = "colliding_networks_stay_apart_and_are_reported";
    let systems = [Some(Debian::Trixie), None];
    let Some(mut engines) = Engines::start_on(test, &systems).await.unwrap() else { return };
    let ([a, b], nodes) = (&engines.machines[..], &mut engines.cluster.nodes) else { panic!() };
    Box::pin(move_overlapping_gateway_bridge(a, &nodes[0])).await;
    Box::pin(keep_out_of_foreign_project(a, &nodes[0])).await;

    a.shell(&format!("{PINNED} first")).await.unwrap();
    a.container("db", &["--network=first", "--ip=10.96.0.5", "--ip6=fd00:BEEF:0::5"], &[])
        .await
        .unwrap();
    let subnets = nodes[0].client().network("first").await.unwrap().network.subnets;
    assert_eq!(subnets[1].ip_range.as_deref(), Some("fd00:beef::100/120"));
    let taken = "in use by cluster network first";
    assert_refused(a, &format!("{PINNED} second"), taken).await;
    let closed = "docker network create -d netnode --ipam-driver null -o com.docker.network.bridge.enable_icc=false closed";
    assert_refused(a, closed, "enable_icc").await;

    // Without the mirror, only the name tells a second project from a second host of the first project.
    wait_network(b, "first", true).await;
    b.shell(&format!("docker network rm first && {PINNED} second")).await.unwrap();
    assert_refused(b, "docker run --rm --network second --ip 10.96.0.5 bb true", taken).await;
    b.shell(&format!("{PINNED} first")).await.unwrap();
    b.container("app", &["--network=first"], &[]).await.unwrap();
    assert_refused(b, "docker run --rm --network second bb true", taken).await;
    b.shell("docker network rm second").await.unwrap();
    wait_ping(b, "app", "db").await;
    b.shell("docker rm -f app && docker network rm first").await.unwrap();
    Box::pin(keep_network_joined_by_subnet(b, &mut nodes[1])).await;

    b.shell("docker network create first").await.unwrap();
    assert!(finding(&nodes[1], "first uses the bridge driver").await.is_fault);
}

#[tokio::test]
async fn networks_from_another_cluster_are_not_joined_on_a_guess() {
    let test = "networks_from_another_cluster_are_not_joined_on_a_guess";
    let Some(mut engines) = Engines::start(test, 2).await.unwrap() else { return };
    let other_cluster = engines.cluster.directory().join("other");
    let (machines, node) = (&engines.machines, &mut engines.cluster.nodes[1]);
    let first_cluster = node.state_dir().to_owned();
    node.terminate().await.unwrap();
    node.set_state_dir(other_cluster);
    node.init().await.unwrap();
    node.start().await.unwrap();
    for (machine, pinned) in machines.iter().zip(["shop", "blog"]) {
        create(machine, &["netnode", "--subnet=10.96.0.0/24", pinned]).await.unwrap();
        create(machine, &["null", "same"]).await.unwrap();
        for name in [pinned, "same"] {
            machine.container(name, &["--network", name], &[]).await.unwrap();
        }
    }
    node.terminate().await.unwrap();
    // The namespaces in the other state directory would keep their VNIs.
    node.netnode(&["cleanup"]).await.unwrap().succeeded().unwrap();
    node.set_state_dir(first_cluster);
    node.start().await.unwrap();
    let taken = "the subnet is already in use by cluster network shop";
    wait_network(&machines[1], "shop", true).await;
    machines[1].container("guest", &["--network=shop", "--restart=always"], &[]).await.unwrap();
    wait_claim(node, "shop").await;
    let lost = "restore its records of Docker's networks";
    assert!(finding(node, lost).await.what.contains("network blog"));
    assert_refused(&machines[1], "docker restart -t 0 blog", taken).await;
    machines[1].shell("docker rm blog && docker network rm blog").await.unwrap();
    until("the fault ends with the repair", async || {
        let all = node.client().findings().await?;
        ensure!(all.iter().all(|it| !it.what.contains(lost)), "{all:?}");
        Ok(())
    })
    .await
    .unwrap();
    finding(node, "network same. Other hosts have a network with that name").await;
    // A boot neither joins the network nor waits for it. Starting the container is the user's decision to join.
    let machine = &mut engines.machines[1];
    machine.shell("docker update --restart always same").await.unwrap();
    machine.end("dockerd", Signal::SIGKILL).await.unwrap();
    machine.start_docker(&[]).await.unwrap();
    wait_ping(machine, "guest", "shop").await;
    let error = machine.shell("docker inspect --format {{.State.Error}} same").await.unwrap();
    assert!(error.contains("run `docker start`"), "{error}");
    machine.shell("docker start same").await.unwrap();
}

on_old_and_new_docker!(networks_with_the_same_subnet_allocate_their_own_addresses, 1);
async fn networks_with_the_same_subnet_allocate_their_own_addresses(mut engines: Engines) {
    let (machine, node) = (&engines.machines[0], &mut engines.cluster.nodes[0]);
    let run = async |network: &str| {
        let line = format!("docker run -d --init --network {network} bb sleep 600");
        let id = machine.shell(&line).await.unwrap();
        let format = "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}";
        machine.docker(&["inspect", "--format", format, &id]).await.unwrap()
    };
    for name in ["shop", "blog", "wiki"] {
        node.client().create_network(&overlay(name, &["10.96.0.0/24"])).await.unwrap();
        wait_network(machine, name, true).await;
        assert_eq!(run(name).await, "10.96.0.2", "{name}");
    }
    assert_eq!(run("shop").await, "10.96.0.3");
    let both = "docker network connect blog $(docker ps -lq)";
    assert_refused(machine, both, "both network blog and network shop").await;

    // Release 0.4.0 doesn't record pool IDs.
    node.terminate().await.unwrap();
    let path = node.state_dir().join("docker.json");
    fs::write(&path, fs::read_to_string(&path).unwrap().replace("pool_ids", "lost")).unwrap();
    node.start().await.unwrap();
    run("shop").await;
    assert!(finding(node, "whether an address in 10.96.0.0/24 is for network").await.is_fault);
    let endpoints = node.client().endpoints().await.unwrap();
    assert_eq!(endpoints.iter().filter(|it| it.key.is_some()).count(), 5, "{endpoints:?}");
}

/// Docker creates the bridge for the first container, when the network already exists.
async fn move_overlapping_gateway_bridge(machine: &Machine, node: &Node) {
    node.client().create_network(&overlay("low", &["172.18.0.0/24"])).await.unwrap();
    wait_network(machine, "low", true).await;
    machine.container("low", &["--network=low"], &[]).await.unwrap_err();
    let found = finding(node, "of docker_gwbridge").await;
    assert!(found.is_fault);
    let command = found.what.split('`').nth(1).unwrap().replace("SUBNET", "172.30.0.0/16");
    machine.shell(&format!("{command} && docker start low")).await.unwrap();
    wait_ping(machine, "low", "172.30.0.1").await;
}

async fn keep_out_of_foreign_project(machine: &Machine, node: &Node) {
    let labels = [(PROJECT_LABEL.into(), "shop".into())].into();
    node.client().create_network(&CreateNetwork { labels, ..overlay("shop", &[]) }).await.unwrap();
    machine.shell("docker network create shop").await.unwrap();
    let found = finding(node, "shop uses the bridge driver").await;
    assert!(!found.is_fault && found.what.contains("`netdbctl compose`"), "{found:?}");
    let run = |options| {
        format!(
            "docker network rm shop && docker network create -d netnode --ipam-driver null {options} shop && \
             docker run --rm --network shop bb true"
        )
    };
    assert_refused(machine, &run(""), "this host takes no part").await;
    machine.shell(&run("-o netnode.network=shop")).await.unwrap();
}

/// Links a network to `first` as release 0.3 did, and then loses that record.
async fn keep_network_joined_by_subnet(machine: &Machine, node: &mut Node) {
    let id = machine.shell(&format!("{PINNED} joined")).await.unwrap();
    let first = node.client().network("first").await.unwrap().network.id;
    let path = node.state_dir().join("docker.json");
    node.terminate().await.unwrap();
    let mut state: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    state["networks"][&id]["network"] = first.into();
    state["networks"][&id]["wish"]["name"] = "first".into();
    fs::write(&path, state.to_string()).unwrap();
    node.start().await.unwrap();
    machine.shell("docker run --name old --network joined bb true").await.unwrap();
    wait_claim(node, "joined").await;
    node.terminate().await.unwrap();
    fs::remove_file(&path).unwrap();
    node.start().await.unwrap();
    wait_network(machine, "first", true).await;
    machine.shell("docker start --attach old && docker network rm first").await.unwrap();
    assert!(finding(node, "joined was joined to cluster network first").await.is_fault);
}
