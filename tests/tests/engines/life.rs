//! Tests Docker networks when hosts reconnect after a partition, and allocate addresses while a host is off.

use std::path::Path;

use anyhow::ensure;
use netdb_tests::{
    agreement::wait_agreed,
    endpoints::plug,
    engines::{Engines, Machine},
    node::{FAST_DETECTION, Node},
    wait::until,
};
use netnode_api::node::MemberState;

use crate::{
    docker::{CREATE, wait_network, wait_ping},
    docker_networks::finding,
};

pub(crate) async fn use_fast_detection(engines: &mut Engines) {
    for node in &mut engines.cluster.nodes {
        node.add_flags(FAST_DETECTION);
        node.terminate().await.unwrap();
        node.start().await.unwrap();
    }
    for node in &engines.cluster.nodes {
        node.wait_alive(engines.cluster.nodes.len()).await.unwrap();
    }
}

pub(crate) async fn cut_off(machine: &Machine, nodes: &[Node]) {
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
    networks_created_during_a_partition_stay_apart_until_the_user_removes_one,
    3
);
async fn networks_created_during_a_partition_stay_apart_until_the_user_removes_one(
    mut engines: Engines,
) {
    use_fast_detection(&mut engines).await;
    let ([a, b, c], nodes) = (&engines.machines[..], &engines.cluster.nodes) else { panic!() };
    cut_off(a, nodes).await;
    start_on_both_sides([a, b, c]).await;
    let routes = async || b.docker(&["exec", "vpn", "ip", "route"]).await.unwrap();
    b.docker(&["exec", "vpn", "ip", "route", "del", "default"]).await.unwrap();
    let before = routes().await;
    a.shell("ip link set eth0 up").await.unwrap();
    wait_split(&nodes[1], &["data", "empty", "lone", "options", "spread"]).await;

    let faults = async |node: &Node, network: &str| {
        let all = node.client().findings().await.unwrap().into_iter();
        let all = all.filter(|it| it.is_fault && it.network.as_deref() == Some(network));
        all.map(|it| it.what).collect::<Vec<_>>()
    };
    until("all hosts report the same fault", async || {
        let said = faults(&nodes[0], "spread").await;
        ensure!(said.len() == 1 && said[0].contains("SERVICE...` on hosts "), "{said:?}");
        ensure!(
            faults(&nodes[1], "spread").await == said && faults(&nodes[2], "spread").await == said
        );
        ensure!(faults(&nodes[0], "data").await.concat().contains("one copy of service store"));
        let why = nodes[1].netdbctl(&["why", "app", "job:80"]).await?.stdout;
        ensure!(why.contains("docker compose stop"), "{why}");
        Ok(())
    })
    .await
    .unwrap();
    assert_eq!(routes().await, before);

    b.docker(&["restart", "-t0", "app", "store2", "open", "vpn"]).await.unwrap();
    wait_ping(b, "app", "db").await;
    wait_split(&nodes[1], &["data", "empty", "lone", "options", "spread"]).await;

    // These are the steps that `doctor` prints, for a container without Compose.
    b.docker(&["rm", "--force", "vpn"]).await.unwrap();
    b.docker(&["network", "rm", "lone"]).await.unwrap();
    wait_split(&nodes[1], &["data", "empty", "options", "spread"]).await;
    wait_network(b, "lone", true).await;
    b.container("vpn", &["--network=lone"], &[]).await.unwrap();
    wait_ping(b, "vpn", "web").await;
}

/// Creates the same networks on host `a` and on the hosts that `a` can't reach.
async fn start_on_both_sides([a, b, c]: [&Machine; 3]) {
    for (machine, option) in [(a, "--internal"), (b, "--internal=false")] {
        for words in [&["data"][..], &["empty"], &["lone"], &["spread"], &[option, "options"]] {
            machine.docker(&[&CREATE[..], &["null"], words].concat()).await.unwrap();
        }
    }
    until("c has the network", async || c.docker(&["network", "inspect", "spread"]).await)
        .await
        .unwrap();
    let store = ["--network=data", "--label=netnode.service=store", "--volume=/data"];
    for (machine, name, flags) in [
        (a, "store1", &store[..]),
        (b, "store2", &store),
        (a, "web", &["--network=lone"]),
        (b, "vpn", &["--network=lone", "--cap-add=NET_ADMIN"]),
        (a, "job", &["--network=spread"]),
        (b, "app", &["--network=spread"]),
        (c, "db", &["--network=spread"]),
        (b, "open", &["--network=options"]),
    ] {
        machine.container(name, flags, &[]).await.unwrap();
    }
}

/// Waits until exactly these names belong to two networks.
async fn wait_split(node: &Node, expected: &[&str]) {
    until("the expected networks exist twice", async || {
        let all = node.client().networks().await?.into_iter();
        let mut split: Vec<_> =
            all.filter(|it| !it.conflicts.is_empty()).map(|it| it.name).collect();
        split.sort();
        ensure!(split == expected, "{split:?}");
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
    wait_ping(b, "app", "db").await;
    assert!(!commands().await.contains(&remedy));
}

#[tokio::test]
async fn a_network_stays_for_a_host_whose_failure_has_not_been_noticed() {
    let test = "a_network_stays_for_a_host_whose_failure_has_not_been_noticed";
    let Some(engines) = Engines::start(test, 2).await.unwrap() else { return };
    let ([a, b], nodes) = (&engines.machines[..], &engines.cluster.nodes) else { panic!() };
    create_for_both([a, b], &nodes[0], "web").await;
    b.shell("ip link set eth0 down").await.unwrap();
    a.docker(&["network", "rm", "web"]).await.unwrap();
    nodes[0].client().network("web").await.unwrap();
    b.container("app", &["--network=web"], &[]).await.unwrap();
    b.shell("ip link set eth0 up").await.unwrap();
    // WireGuard needs a new handshake before the first host can get the network's rows and addresses.
    wait_agreed(&Vec::from_iter(nodes), "_cluster").await.unwrap();
    a.docker(&[&CREATE[..], &["null", "web"]].concat()).await.unwrap();
    a.container("db", &["--network=web"], &[]).await.unwrap();
    wait_ping(b, "app", "db").await;
}

#[tokio::test]
async fn a_network_stays_for_a_host_that_was_shut_down_and_doctor_explains_why() {
    let test = "a_network_stays_for_a_host_that_was_shut_down_and_doctor_explains_why";
    let Some(mut engines) = Engines::start(test, 2).await.unwrap() else { return };
    use_fast_detection(&mut engines).await;
    let ([a, b], [n1, n2]) = (&engines.machines[..], &mut engines.cluster.nodes[..]) else {
        panic!()
    };
    for name in ["web", "changed", "later", "unused"] {
        create_for_both([a, b], n1, name).await;
    }
    n2.terminate().await.unwrap();
    until("the first host has noticed the shutdown", async || {
        ensure!(n1.state_of(n2.name()).await? != Some(MemberState::Alive));
        Ok(())
    })
    .await
    .unwrap();
    a.docker(&["network", "rm", "web", "changed", "later", "unused"]).await.unwrap();
    n1.client().network("web").await.unwrap();
    let note = finding(n1, "network web: it may have endpoints on n2").await;
    assert!(!note.is_fault, "{note:?}");
    a.docker(&[&CREATE[..], &["null", "--internal", "changed"]].concat()).await.unwrap();
    a.docker(&["run", "--rm", "--network=changed", "bb", "true"]).await.unwrap();

    // Another network can have the subnet, and a restart doesn't prevent a replacement.
    n1.terminate().await.unwrap();
    n1.start().await.unwrap();
    let subnet = format!(
        "--subnet={}",
        n1.client().network("unused").await.unwrap().network.subnets[0].subnet
    );
    a.docker(&[&CREATE[..], &["netnode", &subnet, "renamed"]].concat()).await.unwrap();
    a.docker(&["run", "--rm", "--network=renamed", "bb", "true"]).await.unwrap();
    n1.client().network("unused").await.unwrap();
    a.docker(&[&CREATE[..], &["null", "--internal", "later"]].concat()).await.unwrap();
    a.docker(&["run", "--rm", "--network=later", "bb", "true"]).await.unwrap();

    // The hosts take turns.
    n1.terminate().await.unwrap();
    n2.start().await.unwrap();
    b.container("app", &["--network=web"], &[]).await.unwrap();
    n1.start().await.unwrap();
    until("the first host removes the network that no host uses", async || {
        // Any change of Docker's networks saves the wait for the plugin's next attempt.
        a.shell("docker network create other && docker network rm other").await?;
        ensure!(n2.client().networks().await?.iter().all(|it| it.name != "unused"));
        Ok(())
    })
    .await
    .unwrap();
    b.container("db", &["--network=web"], &[]).await.unwrap();
    wait_ping(b, "app", "db").await;
}

#[tokio::test]
async fn after_a_power_cut_a_network_is_replaced_unless_the_absent_host_has_an_endpoint() {
    let test = "after_a_power_cut_a_network_is_replaced_unless_the_absent_host_has_an_endpoint";
    let Some(mut engines) = Engines::start(test, 2).await.unwrap() else { return };
    use_fast_detection(&mut engines).await;
    let ([a, b], [n1, n2]) = (&engines.machines[..], &mut engines.cluster.nodes[..]) else {
        panic!()
    };
    for name in ["used", "unused"] {
        create_for_both([a, b], n1, name).await;
    }
    b.shell("ip netns add job").await.unwrap();
    plug(n2, "used", "job", Path::new("/run/netns/job")).await.unwrap();
    until("the first host has stored the use", async || {
        let rows = n1.netdbctl(&["table", "dump", "_cluster", "outside-docker"]).await?;
        ensure!(rows.succeeded()?.stdout.contains("used"));
        Ok(())
    })
    .await
    .unwrap();
    n2.kill().unwrap();
    a.docker(&["network", "rm", "used", "unused"]).await.unwrap();
    n1.terminate().await.unwrap();
    n1.start().await.unwrap();

    let start_on_changed = async |name: &str| {
        a.docker(&[&CREATE[..], &["null", "--internal", name]].concat()).await?;
        a.docker(&["run", "--rm", "--network", name, "bb", "true"]).await
    };
    start_on_changed("unused").await.unwrap();
    let error = format!("{:#}", start_on_changed("used").await.unwrap_err());
    assert!(error.contains("it may have endpoints on n2"), "{error}");
}

#[tokio::test]
async fn a_remaining_macvlan_network_is_removed_only_for_a_network_that_needs_its_subnet() {
    let test = "a_remaining_macvlan_network_is_removed_only_for_a_network_that_needs_its_subnet";
    let Some(mut engines) = Engines::start(test, 2).await.unwrap() else { return };
    let ([a, b], [n1, n2]) = (&engines.machines[..], &mut engines.cluster.nodes[..]) else {
        panic!()
    };
    let create = async |words: &[&str]| {
        let macvlan = ["netnode", "--opt=netnode.driver=macvlan", "--opt=parent=eth0"];
        a.docker(&[&CREATE[..], &macvlan, words].concat()).await
    };
    create(&["--subnet=198.51.100.0/24", "old"]).await.unwrap();
    wait_network(b, "old", true).await;
    n2.terminate().await.unwrap();
    a.docker(&["network", "rm", "old"]).await.unwrap();
    n1.client().network("old").await.unwrap();

    let subnet = "--subnet=198.51.100.0/25";
    let error = create(&[subnet, "--opt=macvlan_mode=typo", "new"]).await.unwrap_err();
    assert!(format!("{error:#}").contains("macvlan_mode"), "{error:#}");
    n1.client().network("old").await.unwrap();

    create(&[subnet, "new"]).await.unwrap();
    a.docker(&["run", "--rm", "--network=new", "bb", "true"]).await.unwrap();
    assert!(n1.client().networks().await.unwrap().iter().all(|it| it.name != "old"));
}

/// Creates a network on the first host, and waits until the second host could start a container on it.
async fn create_for_both([a, b]: [&Machine; 2], first: &Node, name: &str) {
    a.docker(&[&CREATE[..], &["null", name]].concat()).await.unwrap();
    wait_network(b, name, true).await;
    until("both hosts have address ranges", async || {
        let usage = first.client().network(name).await?.usage;
        ensure!(usage.iter().flat_map(|it| &it.nodes).filter(|it| it.ranges > 0).count() == 2);
        Ok(())
    })
    .await
    .unwrap();
}
