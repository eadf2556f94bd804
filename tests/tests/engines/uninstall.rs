//! Follows the guide for removing netnode from hosts with a placed project, in the right order and in wrong ones.

use netdb_tests::{
    engines::{Debian, Engines, Machine},
    node::Node,
    wait::until,
};

use crate::{
    docker::wait_network,
    guides::{blocks, follow_in, save, shell_in, wait_output},
    vendor_networks::{install_netdbctl, refused},
};

const GUIDE: &str = include_str!("../../../docs/guides/remove-host.md");
const FILE: &str = "services:
  app: { image: bb, stop_signal: KILL }
  db: { image: bb, stop_signal: KILL, command: httpd -f -h /data, volumes: ['data:/data', /data/anonymous] }
volumes: { data: {} }
";
const WRITE: &str =
    "docker compose exec db sh -c 'echo one >/data/row; echo two >/data/anonymous/row'";
const READ: &str = "docker compose exec app wget -qO- http://db/row http://db/anonymous/row";
const NETWORKS: &str = "docker network ls -qf driver=netnode";

#[tokio::test]
async fn a_placed_project_returns_to_a_bridge_with_its_data_when_netnode_is_uninstalled() {
    let test = "a_placed_project_returns_to_a_bridge_with_its_data_when_netnode_is_uninstalled";
    let systems = [Some(Debian::Trixie), Some(Debian::Forky)];
    let Some(mut engines) = Engines::start_on(test, &systems).await.unwrap() else { return };
    install_netdbctl(&engines).await;
    let ([a, b], nodes) = (&engines.machines[..], &mut engines.cluster.nodes) else { panic!() };
    save([a, b], "shop/compose.yml", FILE);
    run(a, "netdbctl network create unused && netdbctl compose place db").await;
    run(a, &format!("docker compose up -d && {WRITE} && cp compose.override.yml ..")).await;
    run(b, "netdbctl compose place app --no-pins && docker compose up -d").await;
    refused(b, "netdbctl leave --yes", "`docker stop shop-app-1`").await;
    check_package_removal(b, &mut nodes[1]).await;

    let [.., uninstall, repair] = blocks(GUIDE).collect::<Vec<_>>()[..] else { panic!() };
    let (on_b, on_a) = uninstall.split_once("\na# ").unwrap();
    follow_in([a, b], "shop", on_b).await;
    nodes[0].wait_alive(1).await.unwrap();
    follow_in([a, b], "shop", &format!("console\na# {on_a}")).await;
    wait_output(a, "shop", READ, "one\ntwo").await;
    // Without pins, Compose starts the existing container instead of recreating it.
    run(b, "docker compose up -d app").await;
    for host in [a, b] {
        assert_eq!(run(host, &format!("{NETWORKS}; ls")).await, "compose.yml");
    }

    // Under a service manager, netnode stays idle on a host without a cluster.
    nodes[0].wait_end().await.unwrap();
    nodes[0].set("NOTIFY_SOCKET", &a.folder().join("notify").display().to_string());
    nodes[0].spawn().unwrap();
    until("netnode is idle", async || {
        shell_in(a, ".", "netdbctl status 2>&1 | grep 'not part of a cluster'").await
    })
    .await
    .unwrap();
    run(a, "mv ../compose.override.yml .").await;
    follow_in([a, b], "shop", repair).await;
    wait_output(a, "shop", READ, "one\ntwo").await;
}

/// Runs the commands of the package's removal on a host that has not left, and starts netnode again.
async fn check_package_removal(host: &Machine, node: &mut Node) {
    let refusal = node.netnode(&["cleanup", "--docker", "--dry-run"]).await.unwrap();
    let refusal = refusal.failed_with(1).unwrap().stderr;
    for remedy in ["`docker stop shop-app-1`", "`netdbctl compose -p shop undo`"] {
        assert!(refusal.contains(remedy), "{refusal}");
    }
    run(host, "docker compose stop").await;
    node.terminate().await.unwrap();
    let refusal =
        node.netnode(&["cleanup", "--docker"]).await.unwrap().failed_with(1).unwrap().stderr;
    assert!(refusal.contains("/shop/compose.override.yml`"), "{refusal}");
    // A file that the user has written under that name is no obstacle.
    run(host, "mv compose.override.yml ../placed.yml && echo 'services: {}' >compose.override.yml")
        .await;
    node.netnode(&["cleanup", "--docker"]).await.unwrap().succeeded().unwrap();
    run(host, "mv ../placed.yml compose.override.yml").await;
    assert_eq!(run(host, NETWORKS).await, "");
    node.start().await.unwrap();
    wait_network(host, "shop_default", true).await;
    run(host, "docker start shop-app-1").await;
    wait_output(host, "shop", READ, "one\ntwo").await;
}

async fn run(host: &Machine, command: &str) -> String {
    println!("{command}");
    shell_in(host, "shop", command).await.unwrap()
}
