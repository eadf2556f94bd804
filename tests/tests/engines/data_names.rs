//! Tests that the names of a service stay with its data.

use anyhow::ensure;
use netdb_tests::{command, engines::Machine, node::Node, wait::until};
use tokio::process::Command;

use crate::{
    guides::{save, wait_output},
    vendor_networks::{refused, run, start, start_copy, wait_names, wait_remedies},
};

/// `db` has a host name for each host, and `cache` has an anonymous volume.
const FILE: &str = r#"services:
  db:
    image: bb
    stop_signal: KILL
    container_name: database
    hostname: db-${ON:-}
    volumes: ["data:/data"]
    networks: [default, front]
  cache: { image: bb, stop_signal: KILL, volumes: [/data], networks: [default, front] }
networks: { front: { external: true } }
volumes: { data: {} }
"#;

const SOCKET: &str = "/run/netnode/docker.sock";

#[tokio::test]
async fn after_down_a_database_keeps_its_names_on_all_networks_until_another_host_is_promoted() {
    let test =
        "after_down_a_database_keeps_its_names_on_all_networks_until_another_host_is_promoted";
    let Some(mut engines) = start(test).await else { return };
    let ([a, b], nodes) = (&engines.machines[..], &mut engines.cluster.nodes) else {
        panic!("two hosts")
    };
    save([a, b], "shop/compose.yml", FILE);
    run(a, "netdbctl network create front").await;
    for host in [a, b] {
        wait_output(host, ".", "docker network inspect -f '{{.Name}}' front", "front").await;
        run(host, "netdbctl compose").await;
    }
    b.container("client", &["--network=front"], &[]).await.unwrap();
    run(a, "ON=a docker compose up -d").await;
    wait_rows(&nodes[1], &["cache", "db"]).await;
    run(a, "docker compose down").await;
    wait_rows(&nodes[1], &["db removed"]).await;
    let promote = "netdbctl compose promote db";
    assert!(run(b, "netdbctl compose").await.contains(promote));

    refused(b, "ON=b docker compose up -d", promote.trim_start_matches("netdbctl compose ")).await;
    run(b, "netdbctl compose place cache --dry-run && docker compose up -d cache").await;
    wait_names(b, &["shop-cache-1"], &[&address(b, "shop-cache-1").await]).await;
    let why = run(b, "! netdbctl why client db:80 2>&1").await;
    assert!(why.contains("promote db") && !why.contains("has just started"), "{why}");

    run(a, "ON=a docker compose up -d db").await;
    start_copy([a, b], "ON=b docker compose up -d").await;
    let copy = address(b, "database").await;
    wait_names(b, &["database", "tasks.db", "db-a"], &[&address(a, "database").await]).await;
    wait_names(b, &["db-b"], &[&copy]).await;
    assert!(wait_remedies(b).await[0].contains("allow-copies"), "the host names differ");
    let listed = format!("docker -H unix://{SOCKET} ps --format '{{{{.Names}}}}' | sort | xargs");
    wait_output(b, ".", &listed, "client shop-cache-1").await;
    run(a, "docker compose stop db").await;
    wait_names(b, &["database", "database.front", "tasks.db"], &[]).await;
    check_without_netnode(b, &mut nodes[1], &copy).await;

    run(b, promote).await;
    wait_names(b, &["database", "tasks.db", "db-b"], &[&copy]).await;
}

/// Docker's resolver must not answer with the copy while netnode is stopped.
async fn check_without_netnode(host: &Machine, node: &mut Node, copy: &str) {
    let (init, pid) = (host.host.init.unwrap(), host.pid("client").await.unwrap());
    let netns = format!("--net=/proc/{init}/root/proc/{pid}/ns/net");
    until("Docker's resolver is blocked", async || {
        let list = [&netns, "nft", "list", "table", "ip", "netnode-names-guard"];
        command::run(Command::new("nsenter").args(list)).await?.succeeded()
    })
    .await
    .unwrap();
    node.kill().unwrap();
    let lookup = "docker exec client timeout 2 nslookup -type=a database. || :";
    assert!(!run(host, lookup).await.contains(copy));
    node.start().await.unwrap();
}

/// Waits until a node knows exactly these instances of services.
pub(crate) async fn wait_rows(node: &Node, expected: &[&str]) {
    until(&format!("the instances are {expected:?}"), async || {
        let rows = node.client().projects().await?.instances.into_iter().map(|it| it.record);
        let found: Vec<_> =
            rows.map(|it| it.service + if it.is_removed { " removed" } else { "" }).collect();
        ensure!(found == expected, "{found:?}");
        Ok(())
    })
    .await
    .unwrap();
}

async fn address(host: &Machine, container: &str) -> String {
    let format = "{{.NetworkSettings.Networks.front.IPAddress}}";
    host.docker(&["inspect", "-f", format, container]).await.unwrap()
}
