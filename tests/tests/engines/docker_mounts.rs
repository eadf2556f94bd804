//! Docker in its own mount namespace, as in Ubuntu's snap. The host sees only empty files at its sandbox paths.

use std::{env, process::Command};

use anyhow::ensure;
use netdb_tests::{
    engines::{Engines, Machine},
    node::Node,
    wait::until,
};
use netnode_api::endpoints::EndpointState;
use nix::sys::signal::Signal;

use crate::docker::{CREATE, wait_ping};

/// Creates a mount namespace that outlives the engine, as snapd does, and runs `setup` in it.
async fn create_mounts(machine: &mut Machine, setup: &str) {
    let script = format!("{setup} && echo $$ >/run/mounts.pid && exec sleep infinity");
    let mut holder = Command::new("unshare");
    machine.start("mounts", holder.args(["--mount", "sh", "-c", &script])).unwrap();
    until("the mount namespace exists", async || machine.shell("test -s /run/mounts.pid").await)
        .await
        .unwrap();
}

async fn start_docker(machine: &mut Machine, flags: &[&str]) {
    let pid = machine.shell("cat /run/mounts.pid").await.unwrap();
    let mut dockerd = Command::new("nsenter");
    dockerd.args(["--mount", "--target", &pid, "dockerd"]);
    machine.start_docker_with(dockerd, flags).await.unwrap();
}

/// Waits until the container `from` can ping `web` by its `netnode.internal` name, which only netnode's DNS server
/// resolves.
async fn wait_resolves(machine: &Machine, from: &str) {
    wait_ping(machine, from, "web.shop.netnode.internal").await;
}

async fn reaches_host(machine: &Machine, from: &str) -> anyhow::Result<String> {
    machine.docker(&["exec", from, "ping", "-c1", "-W1", "192.0.2.1"]).await
}

async fn start_containers(machine: &Machine) {
    machine.docker(&[&CREATE[..], &["null", "shop"]].concat()).await.unwrap();
    let flags = ["--network=shop", "--restart=always", "--label=netnode.egress=none"];
    machine.container("job", &flags, &[]).await.unwrap();
    machine.container("web", &flags[..2], &[]).await.unwrap();
}

async fn check_containers(machine: &Machine) {
    for from in ["job", "web"] {
        wait_resolves(machine, from).await;
    }
    until("web reaches the host", async || reaches_host(machine, "web").await).await.unwrap();
    assert!(reaches_host(machine, "job").await.is_err());
}

async fn restart(node: &mut Node) {
    node.kill().unwrap();
    node.start().await.unwrap();
}

#[tokio::test]
async fn docker_works_in_its_own_mount_namespace() {
    let test = "docker_works_in_its_own_mount_namespace";
    let Some(mut engines) = Engines::without_engines(test, 1).await.unwrap() else { return };
    let (node, machine) = (&mut engines.cluster.nodes[0], &mut engines.machines[0]);
    create_mounts(machine, "true").await;
    start_docker(machine, &["--live-restore"]).await;
    start_containers(machine).await;
    check_containers(machine).await;
    restart(node).await;
    check_containers(machine).await;
    if env::var_os("NETDB_LONG").is_none() {
        return;
    }

    machine.end("dockerd", Signal::SIGTERM).await.unwrap();
    restart(node).await;
    assert_eq!(node.client().endpoints().await.unwrap().len(), 2);
    start_docker(machine, &["--live-restore"]).await;
    check_containers(machine).await;
    machine.end("dockerd", Signal::SIGKILL).await.unwrap();
    start_docker(machine, &[]).await;
    check_containers(machine).await;
}

#[tokio::test]
async fn an_endpoint_reports_an_error_if_its_containers_network_namespace_cannot_be_found() {
    // Only long runs include this test, because netnode tries for 20 s to move the endpoint into the container before
    // it reports the error. The data plane tests cover the effects of the error.
    let test = "an_endpoint_reports_an_error_if_its_containers_network_namespace_cannot_be_found";
    let Some(mut engines) = Engines::without_engines(test, 1).await.unwrap() else { return };
    let (node, machine) = (&engines.cluster.nodes[0], &mut engines.machines[0]);
    create_mounts(machine, "mkdir /run/private && mount -t tmpfs tmpfs /run/private").await;
    start_docker(machine, &["--exec-root=/run/private"]).await;
    start_containers(machine).await;
    until("both endpoints have an error", async || {
        let all = node.client().endpoints().await?;
        let is_error = |state: &EndpointState| matches!(state, EndpointState::Error(why) if why.contains("/run/private"));
        ensure!(all.iter().all(|it| is_error(&it.state)), "{all:?}");
        Ok(())
    })
    .await
    .unwrap();
    machine.container("later", &["--network=shop"], &[]).await.unwrap();
    until("later reaches the host", async || reaches_host(machine, "later").await).await.unwrap();
    assert!(reaches_host(machine, "job").await.is_err());
    let why = node.netdbctl(&["why", "job", "web"]).await.unwrap().stdout;
    assert!(why.contains("/run/private"), "{why}");
}
