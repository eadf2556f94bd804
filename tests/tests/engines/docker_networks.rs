//! Docker networks on hosts with a non-default setup.

use netdb_tests::engines::{Debian, Engines, Machine};
use netnode_api::networks::CreateNetwork;

use crate::docker::{CREATE, wait_network, wait_ping};

async fn create(machine: &Machine, words: &[&str]) -> Result<String, String> {
    machine.docker(&[&CREATE[..], words].concat()).await.map_err(|error| format!("{error:#}"))
}

fn overlay(name: &str, subnets: &[&str]) -> CreateNetwork {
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
        netdb_tests::wait::until(&name, async || Ok(client.network(&name).await?)).await.unwrap();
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
            wait_ping(machine, &name, &format!("{network}0")).await;
        }
    }
}
