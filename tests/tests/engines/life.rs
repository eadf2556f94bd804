//! Tests Docker networks when hosts reconnect after a partition, allocate addresses while a host is off, and leave the
//! cluster.

use anyhow::ensure;
use netdb_tests::{
    engines::{Engines, Machine},
    node::{FAST_DETECTION, Node},
    wait::until,
};
use netnode_api::node::MemberState;

use crate::docker::CREATE;

async fn use_fast_detection(engines: &mut Engines) {
    for node in &mut engines.cluster.nodes {
        node.add_flags(FAST_DETECTION);
        node.terminate().await.unwrap();
        node.start().await.unwrap();
    }
    for node in &engines.cluster.nodes {
        node.wait_alive(engines.cluster.nodes.len()).await.unwrap();
    }
}

async fn cut_off(machine: &Machine, nodes: &[Node]) {
    machine.shell("ip link set eth0 down").await.unwrap();
    for node in nodes {
        until("the hosts are apart", async || {
            ensure!(
                node.client().members().await?.iter().any(|it| it.state == MemberState::Failed)
            );
            Ok(())
        })
        .await
        .unwrap();
    }
}

on_old_and_new_docker!(
    networks_created_during_a_partition_merge_only_if_no_container_loses_a_peer,
    2
);
async fn networks_created_during_a_partition_merge_only_if_no_container_loses_a_peer(
    mut engines: Engines,
) {
    use_fast_detection(&mut engines).await;
    let ([a, b], nodes) = (&engines.machines[..], &engines.cluster.nodes) else { panic!() };
    cut_off(b, nodes).await;
    for (machine, names) in [
        (a, &[("one", "db1"), ("two", "db2")][..]),
        (b, &[("one", "solo"), ("two", "app"), ("two", "job")]),
    ] {
        for network in ["one", "two"] {
            machine.docker(&[&CREATE[..], &["null", network]].concat()).await.unwrap();
        }
        for (network, name) in names {
            machine.container(name, &["--network", network], &["httpd", "-f"]).await.unwrap();
        }
    }
    let address = async || {
        b.docker(&["inspect", "-f", "{{.NetworkSettings.Networks.two.IPAddress}}", "app"])
            .await
            .unwrap()
    };
    let before = address().await;
    b.shell("ip link set eth0 up").await.unwrap();
    let connects = async |from, to| nodes[1].netdbctl(&["why", from, to]).await?.succeeded();
    until("the single container has moved", async || connects("solo", "db1:80").await)
        .await
        .unwrap();
    let said = nodes[1].netdbctl(&["doctor"]).await.unwrap().stdout;
    assert!(
        said.contains("fault network: two networks are named two")
            && said.contains("docker compose down"),
        "{said}"
    );
    assert_eq!(address().await, before);
    connects("app", "job:80").await.unwrap();

    b.docker(&["kill", "app", "job"]).await.unwrap();
    until("both have stopped", async || {
        ensure!(nodes[1].client().endpoints().await?.len() == 1);
        Ok(())
    })
    .await
    .unwrap();
    b.docker(&["start", "app", "job"]).await.unwrap();
    until("one network of each name is left", async || {
        connects("app", "db2:80").await?;
        ensure!(nodes[0].client().networks().await?.iter().all(|it| it.conflicts.is_empty()));
        Ok(())
    })
    .await
    .unwrap();
}

#[tokio::test]
async fn a_service_vip_allocated_while_a_host_is_off_leaves_low_addresses_free_for_static_ips() {
    let test =
        "a_service_vip_allocated_while_a_host_is_off_leaves_low_addresses_free_for_static_ips";
    let Some(mut engines) = Engines::start(test, 2).await.unwrap() else { return };
    use_fast_detection(&mut engines).await;
    let ([a, b], nodes) = (&engines.machines[..], &engines.cluster.nodes) else { panic!() };
    a.docker(&[&CREATE[..], &["netnode", "--subnet=10.99.0.0/24", "fixed"]].concat())
        .await
        .unwrap();
    until("the other host has the network", async || {
        b.docker(&["network", "inspect", "fixed"]).await
    })
    .await
    .unwrap();
    cut_off(b, nodes).await;
    a.container("one", &["--network=fixed", "--ip=10.99.0.2", "--label=netnode.service=one"], &[])
        .await
        .unwrap();
    until("the service exists", async || Ok(nodes[0].client().service("one").await?))
        .await
        .unwrap();
    a.container("two", &["--network=fixed", "--ip=10.99.0.3"], &[]).await.unwrap();
}

#[tokio::test]
async fn leaving_the_cluster_removes_unused_docker_networks_and_lists_attached_containers() {
    let test = "leaving_the_cluster_removes_unused_docker_networks_and_lists_attached_containers";
    let Some(engines) = Engines::start(test, 1).await.unwrap() else { return };
    let (machine, node) = (&engines.machines[0], &engines.cluster.nodes[0]);
    node.netdbctl(&["network", "create", "unused"]).await.unwrap().succeeded().unwrap();
    machine.docker(&[&CREATE[..], &["null", "used"]].concat()).await.unwrap();
    machine.container("app", &["--network=used"], &[]).await.unwrap();
    until("Docker has the network", async || {
        machine.docker(&["network", "inspect", "unused"]).await
    })
    .await
    .unwrap();
    let said = node.netdbctl(&["leave", "--yes"]).await.unwrap().succeeded().unwrap().stderr;
    assert!(said.contains("Docker keeps network used for its containers (app)"), "{said}");
    let left = machine
        .docker(&["network", "ls", "--filter=driver=netnode", "--format={{.Name}}"])
        .await
        .unwrap();
    assert_eq!(left.trim(), "used");
}

#[tokio::test]
async fn containers_on_a_network_that_was_removed_during_a_partition_are_reported_with_a_remedy() {
    let test =
        "containers_on_a_network_that_was_removed_during_a_partition_are_reported_with_a_remedy";
    let Some(mut engines) = Engines::start(test, 2).await.unwrap() else { return };
    use_fast_detection(&mut engines).await;
    let (b, nodes) = (&engines.machines[1], &engines.cluster.nodes);
    b.docker(&[&CREATE[..], &["null", "own"]].concat()).await.unwrap();
    b.container("app", &["--network=own", "--stop-timeout=0"], &[]).await.unwrap();
    let on_a = async |words: &[&str]| nodes[0].netdbctl(words).await?.succeeded();
    until("the other host has the network", async || on_a(&["network", "inspect", "own"]).await)
        .await
        .unwrap();
    cut_off(b, nodes).await;
    on_a(&["network", "rm", "--force", "own"]).await.unwrap();
    b.shell("ip link set eth0 up").await.unwrap();
    let commands = async || {
        let findings = nodes[1].client().findings().await.unwrap();
        findings.into_iter().filter_map(|it| it.command).collect::<Vec<_>>()
    };
    let remedy = "docker restart app".to_owned();
    until("doctor suggests a restart", async || {
        ensure!(commands().await.contains(&remedy));
        Ok(())
    })
    .await
    .unwrap();
    b.docker(&["restart", "app"]).await.unwrap();
    b.container("db", &["--network=own"], &[]).await.unwrap();
    crate::docker::wait_ping(b, "app", "db").await;
    assert!(!commands().await.contains(&remedy));
}
