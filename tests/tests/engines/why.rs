//! `netdbctl why` and `doctor` account for Docker's own published ports, gateway and container states.

use anyhow::ensure;
use netdb_tests::{engines::Engines, node::Node, wait::until};

use crate::docker::CREATE;

/// Asserts the exit code of a command, and a part of its output.
async fn expect(node: &Node, line: &str, code: i32, text: &str) {
    let ended = node.netdbctl(&line.split(' ').collect::<Vec<_>>()).await.unwrap();
    assert!(
        ended.code == Some(code) && ended.stdout.contains(text),
        "{line}:\n{}{}",
        ended.stdout,
        ended.stderr
    );
}

#[tokio::test]
async fn dockers_ports_gateway_and_states_are_explained() {
    let engines = Engines::start("dockers_ports_gateway_and_states_are_explained", 1).await;
    let Some(engines) = engines.unwrap() else { return };
    let (machine, node) = (&engines.machines[0], &engines.cluster.nodes[0]);
    machine.docker(&[&CREATE[..], &["null", "shop"]].concat()).await.unwrap();
    let serve = ["httpd", "-f", "-h", "/www"];
    let ports = ["--network=shop", "-p", "9090:80", "-p", "9091:81", "-p", "127.0.0.1:9092:80"];
    machine.container("web", &ports, &serve).await.unwrap();
    machine.container("app", &["--network=shop"], &[]).await.unwrap();
    machine.container("sidecar", &["--network=container:app"], &[]).await.unwrap();
    machine.container("plain", &["-p", "9093:80"], &serve).await.unwrap();
    // Endpoints get the names of their containers a moment after the start.
    until("both containers have their names", async || {
        let ended = node.netdbctl(&["why", "app", "web:80"]).await?;
        // DNS knows a container's name before its endpoint does.
        let is_named = ended.code == Some(0) && ended.stdout.contains("web listens");
        ensure!(is_named, "{}{}", ended.stdout, ended.stderr);
        Ok(())
    })
    .await
    .unwrap();
    for (line, code, text) in [
        ("why sidecar web:80", 0, "web listens on port 80/tcp"),
        ("why plain web:80", 1, "default bridge"),
        ("why outside web:9090", 0, "Docker container web"),
        ("why outside 9093", 0, "Docker container plain"),
        ("why outside web:9091", 1, "listens on 80 instead of port 81"),
        ("why outside web:9092", 1, "published only on 127.0.0.1"),
        ("doctor", 0, "published port 9091/tcp forwards to container web"),
    ] {
        expect(node, line, code, text).await;
    }
    machine.docker(&["pause", "web"]).await.unwrap();
    expect(node, "why app web:80", 1, "is paused").await;
    machine.docker(&["rm", "--force", "web"]).await.unwrap();

    let chain = "nft add table inet f && nft add chain inet f f '{ type filter hook forward priority 10; }'";
    let rule = "nft add rule inet f f iifname docker_gwbridge reject";
    machine.shell(&format!("{chain} && {rule}")).await.unwrap();
    expect(node, "why app 192.0.2.200:80", 1, "inet f/f on host").await;
    expect(node, "doctor", 1, "blocks outbound traffic from Docker containers").await;
}
