//! Docker's defaults for new networks, and the ports that it publishes for containers on netnode's networks.

use anyhow::ensure;
use netdb_tests::{
    engines::{Engines, IMAGE},
    wait::until,
};
use nix::sys::signal::Signal;

use crate::{
    docker::wait_network,
    docker_networks::{assert_refused, finding, overlay},
};

#[tokio::test]
async fn ports_follow_the_default_bind_address_and_doctor_reports_those_that_do_not() {
    let test = "ports_follow_the_default_bind_address_and_doctor_reports_those_that_do_not";
    let Some(mut engines) = Engines::on_debian_13(test, 1).await.unwrap() else { return };
    let (machine, node) = (&mut engines.machines[0], &engines.cluster.nodes[0]);
    machine.start_docker(&[]).await.unwrap();
    let create =
        "docker network create -d netnode --ipam-driver netnode --subnet 10.96.0.0/24 shop";
    machine.shell(create).await.unwrap();
    let flags = ["--network=shop", "--restart=always", "--stop-signal=KILL", "--publish=8080:80"];
    machine.container("web", &flags, &[]).await.unwrap();

    // The bridge is older than the defaults, so it stays until the user removes it.
    machine.end("dockerd", Signal::SIGTERM).await.unwrap();
    let defaults = ["bridge.host_binding_ipv4=127.0.0.1", "host_ipv4=192.0.2.7"]
        .map(|it| format!("--default-network-opt=bridge=com.docker.network.{it}"));
    machine.start_docker(&[&defaults[0], &defaults[1]]).await.unwrap();
    assert!(
        finding(node, "container web: Docker has published 0.0.0.0:8080:80/tcp").await.is_fault
    );
    assert!(finding(node, "com.docker.network.host_ipv4=192.0.2.7").await.is_fault);
    machine.docker(&["create", "--name=new", "--network=shop", IMAGE]).await.unwrap();
    assert_refused(machine, "docker start new", "add host_ipv4 to `accept_differences`").await;
    let own = "docker network create -d netnode --ipam-driver netnode --internal inner";
    machine.shell(own).await.unwrap();
    machine.container("inner", &["--network=inner"], &[]).await.unwrap();
    let bridge = finding(node, "docker_gwbridge keeps the setting").await;
    machine.shell(&bridge.command.unwrap()).await.unwrap();
    assert_eq!(machine.shell("docker port web").await.unwrap(), "80/tcp -> 127.0.0.1:8080");

    machine.shell("docker stop web && docker network rm docker_gwbridge").await.unwrap();
    let is_restored = async || {
        let shown = machine.shell("docker network inspect docker_gwbridge").await?;
        ensure!(shown.contains("127.0.0.1") && !shown.contains("192.0.2.7"), "{shown}");
        ensure!(shown.contains(r#"enable_icc": "false""#), "{shown}");
        Ok(())
    };
    until("the bridge returns without a container", is_restored).await.unwrap();

    let lan = "docker network create -d macvlan --subnet 192.0.2.0/24 -o parent=eth0 lan";
    machine
        .shell(&format!("{lan} && docker network connect lan web && docker start web"))
        .await
        .unwrap();
    assert!(
        finding(node, "not published 8080:80/tcp, because the macvlan network lan").await.is_fault
    );
}

#[tokio::test]
async fn only_a_new_service_is_refused_for_what_netnode_cannot_honour() {
    let test = "only_a_new_service_is_refused_for_what_netnode_cannot_honour";
    let Some(mut engines) = Engines::on_debian_13(test, 1).await.unwrap() else { return };
    let (machine, node) = (&mut engines.machines[0], &engines.cluster.nodes[0]);
    machine.start_docker(&[]).await.unwrap();
    let create = "docker network create -d netnode --ipam-driver netnode";
    let networks = format!(
        "{create} --subnet 10.96.0.0/24 shop && {create} --subnet fd00:45::/64 --ipv6 dual
         docker network create -d macvlan --subnet 192.0.2.0/24 -o parent=eth0 lan"
    );
    machine.shell(&networks).await.unwrap();
    let run = |name: &str, flags: &str| {
        format!("docker run -d --stop-signal=KILL --name={name} {flags} {IMAGE}")
    };
    machine.shell(&run("web", "--network=shop")).await.unwrap();
    assert_refused(
        machine,
        &run("both", "--network=dual --network=lan -p 81:80"),
        "network lan becomes its gateway",
    )
    .await;

    machine.end("dockerd", Signal::SIGTERM).await.unwrap();
    let default =
        "--default-network-opt=bridge=com.docker.network.bridge.host_binding_ipv4=127.0.0.1";
    machine.start_docker(&[default]).await.unwrap();
    assert_refused(machine, &run("open", "--network=dual -p 82:80"), "default address 127.0.0.1")
        .await;
    machine.shell(&run("bound", "--network=dual -p 127.0.0.1:82:80")).await.unwrap();

    machine.shell("ip rule add from 10.96.0.0/24 lookup 51 pref 100").await.unwrap();
    assert_refused(machine, &run("new", "--network=shop"), "the routing rule with priority 100")
        .await;
    machine.shell(&format!("docker rm -f web && {}", run("web", "--network=shop"))).await.unwrap();
    assert!(finding(node, "applies to the subnet 10.96.0.0/24 of network shop").await.is_fault);

    node.client().create_network(&overlay("only6", &["fd00:46::/64"])).await.unwrap();
    wait_network(machine, "only6", true).await;
    assert_refused(machine, &run("server6", "--network=only6 -p [::]:83:80"), "without IPv4").await;
    machine.shell(&run("client6", "--network=only6")).await.unwrap();
    for (version, has_route) in [("-4", false), ("-6", true)] {
        let routes = machine.docker(&["exec", "client6", "ip", version, "route"]).await.unwrap();
        assert_eq!(routes.contains("default"), has_route, "{routes}");
    }
}
