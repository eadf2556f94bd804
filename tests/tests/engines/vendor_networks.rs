//! Tests which hosts get the networks of `netdbctl compose`, and which containers their names lead to.

use anyhow::{Context, ensure};
use netdb_tests::{
    binaries::Binaries,
    engines::{Debian, Engines, Machine},
    node::Node,
    wait::until,
};

use crate::{
    guides::{save, shell_in, wait_output},
    life::{cut_off, use_fast_detection},
};

/// The network pins only an IPv6 subnet, and `web` is never healthy.
const FILE: &str = r#"services:
  web:
    image: bb
    stop_signal: KILL
    healthcheck: { test: "false", interval: 1s, retries: 1 }
  db:
    image: bb
    stop_signal: KILL
    container_name: database
    volumes: ["data:/data"]
    networks: { default: { aliases: [store] } }
networks:
  default:
    enable_ipv6: true
    ipam: { config: [{ subnet: "fd00:5::/64" }] }
volumes: { data: {} }
"#;
/// The service name, container name and alias of `db`.
const DB_NAMES: &[&str] = &["db", "database", "store"];
const WEB: &str = "shop-web-1";
const DRIVER: &str = "docker network ls -f name=shop_default --format '{{.Driver}}'";

/// Starts two hosts with Compose 2, on which [`shell_in`] finds `netdbctl`.
pub(crate) async fn start(test: &str) -> Option<Engines> {
    start_on(test, Debian::Trixie).await
}

/// Like [`start`], with another release of Docker.
pub(crate) async fn start_on(test: &str, system: Debian) -> Option<Engines> {
    let engines = Engines::start_on(test, &[Some(system); 2]).await.unwrap()?;
    install_netdbctl(&engines).await;
    Some(engines)
}

/// Puts `netdbctl` where [`shell_in`] finds it on each host.
pub(crate) async fn install_netdbctl(engines: &Engines) {
    let netdbctl = Binaries::find().unwrap().netdbctl;
    for (machine, node) in engines.machines.iter().zip(&engines.cluster.nodes) {
        let script =
            format!(r#"exec "{}" --socket "{}" "$@""#, netdbctl.display(), node.socket().display());
        let install =
            format!("mkdir bin; echo '#!/bin/sh\n{script}' >bin/netdbctl; chmod +x bin/*");
        machine.shell(&install).await.unwrap();
    }
}

#[tokio::test]
async fn a_project_network_behaves_like_a_bridge_and_hides_a_second_database() {
    let test = "a_project_network_behaves_like_a_bridge_and_hides_a_second_database";
    let Some(engines) = start(test).await else { return };
    let [a, b] = &engines.machines[..] else { panic!("two hosts") };
    save([a, b], "shop/compose.yml", FILE);
    check_participation(a, b).await;
    check_addresses(a, b).await;
    check_copy(a, b).await;
    check_remedies(a, b).await;
    check_update([a, b], &engines.cluster.nodes[0]).await;
    check_removal([a, b]).await;
}

/// An update with `down` and `up` keeps the names from the copy.
async fn check_update([a, b]: [&Machine; 2], first: &Node) {
    until("the first host knows of the copy", async || {
        let instances = first.client().projects().await?.instances;
        ensure!(instances.iter().any(|it| it.is_self && it.record.has_copy));
        ensure!(instances.iter().any(|it| it.record.original.is_some()));
        Ok(())
    })
    .await
    .unwrap();
    run(a, "docker compose down").await;
    // The plugin updates this table after its records of services with data.
    let hosts_of_db =
        "netdbctl table dump -n _cluster -t docker-services --jsonl | grep -c shop_db/";
    wait_output(a, ".", hosts_of_db, "1").await;
    wait_names(b, DB_NAMES, &[]).await;
    run(a, "docker compose up -d db").await;
    wait_names(b, DB_NAMES, &[&address(a, "database").await]).await;
}

/// `undo` neither gives the names to the copy, nor deletes policy rules.
async fn check_removal([a, b]: [&Machine; 2]) {
    refused(a, "docker compose down && netdbctl compose undo", "undo --force").await;
    run_json(a, "netdbctl compose undo --force").await;
    refused(b, "docker compose up -d --force-recreate db", "already has its data").await;
    run(b, "netdbctl compose promote db && docker compose up -d db").await;
    wait_names(b, DB_NAMES, &[&address(b, "database").await]).await;

    run(b, "netdbctl policy isolate shop_default && docker rm -f client && docker compose down")
        .await;
    assert!(run(b, "! netdbctl compose undo 2>&1").await.contains("policy rules"));
    run(b, "netdbctl policy isolate shop_default --off && netdbctl compose undo").await;
}

#[tokio::test]
async fn right_after_a_boot_undo_removes_a_network_or_says_that_it_remains() {
    let test = "right_after_a_boot_undo_removes_a_network_or_says_that_it_remains";
    let Some(mut engines) = start(test).await else { return };
    use_fast_detection(&mut engines).await;
    let [a, b] = &engines.machines[..] else { panic!("two hosts") };
    save([a, b], "shop/compose.yml", "services: { web: { image: bb } }");
    run(a, "netdbctl compose").await;
    cut_off(b, &engines.cluster.nodes).await;
    run(a, "netdbctl compose -p unshared").await;
    // A host whose peer is off needs some seconds until it counts as synchronised.
    engines.power_off(&[0, 1]).unwrap();
    engines.power_on(0).await.unwrap();
    let a = &engines.machines[0];
    let said = run(a, "netdbctl compose -p unshared undo 2>&1").await;
    assert!(said.contains("from this host and from the cluster"), "{said}");
    // The other host knows this network, and may have used it since.
    let said = run(a, "! netdbctl compose undo 2>&1").await;
    assert!(said.contains("from this host, but shop_default remains in the cluster"), "{said}");
}

async fn check_participation(a: &Machine, b: &Machine) {
    run(a, "netdbctl compose").await;
    assert!(run(a, "docker network prune -f").await.contains("shop_default"));
    wait_output(a, ".", DRIVER, "netnode").await;
    run(a, "docker compose up -d").await;
    // When the second host's Docker has a later network, its plugin has also seen the project's network.
    run(a, "netdbctl network create later").await;
    wait_output(b, ".", "docker network inspect -f '{{.Name}}' later", "later").await;
    save([a, b], "other/shop/compose.yml", "services: { db: { image: mysql } }");
    let refusal = shell_in(b, "other/shop", "! netdbctl compose 2>&1").await.unwrap();
    assert!(refusal.contains("belongs to project shop") && refusal.contains("`-p`"), "{refusal}");
    assert_eq!(run(b, DRIVER).await, "");
    assert_eq!(run_json(b, "netdbctl compose --dry-run").await["networks"][0]["action"], "add");
    assert_eq!(run_json(b, "netdbctl compose").await["networks"][0]["action"], "add");
    assert_eq!(run(b, DRIVER).await, "netnode");
}

async fn check_addresses(a: &Machine, b: &Machine) {
    b.container("client", &["--network=shop_default"], &[]).await.unwrap();
    let health = format!("docker inspect -f '{{{{.State.Health.Status}}}}' {WEB}");
    wait_output(a, ".", &health, "unhealthy").await;
    let before = address(a, WEB).await;
    wait_names(b, &["web"], &[&before]).await;
    run(a, "docker compose restart web").await;
    assert_eq!(address(a, WEB).await, before);
    run(a, &format!("docker exec {WEB} ip -6 address | grep fd00:5:")).await;
}

/// Starts all services on the second host. Only the service without data gets its name there.
async fn check_copy(a: &Machine, b: &Machine) {
    let first = address(a, "database").await;
    wait_names(b, DB_NAMES, &[&first]).await;
    start_copy([a, b], "docker compose up -d").await;
    wait_names(b, DB_NAMES, &[&first]).await;
    wait_names(b, &["web"], &[&address(a, WEB).await, &address(b, WEB).await]).await;
    wait_remedies(a).await;
    assert_eq!(resolve(b, DB_NAMES).await, [first.as_str(); 3]);
}

/// Runs each command that `doctor` prints, outside the project's directory. Afterwards, the second host has a copy again.
async fn check_remedies(a: &Machine, b: &Machine) {
    let (first, copy) = (address(a, "database").await, address(b, "database").await);
    let [promote, allow, remove] = wait_remedies(b).await;
    for (host, command, expected) in
        [(b, &allow, &[&*first, &*copy][..]), (b, &promote, &[&*copy]), (a, &promote, &[&*first])]
    {
        assert!(run_json(host, &format!("cd .. && {command}")).await["result"].is_string());
        wait_names(b, DB_NAMES, expected).await;
    }
    shell_in(b, ".", &remove).await.unwrap();
    wait_output(b, ".", "netdbctl doctor --json | grep 'second copy' | wc -l", "0").await;
    start_copy([a, b], "docker compose up -d").await;
}

/// Waits until `doctor` reports a copy as a fault, and returns the commands in that finding.
pub(crate) async fn wait_remedies(host: &Machine) -> [String; 3] {
    let reported = until("doctor reports the copy", async || {
        let report = shell_in(host, ".", "! netdbctl doctor --json").await?;
        let (_, finding) = report.split_once("second copy").with_context(|| report.clone())?;
        let parts: Vec<_> = finding.split('`').collect();
        Ok([1, 3, 5].map(|index| parts[index].to_owned()))
    });
    reported.await.unwrap()
}

/// Waits until each name resolves to exactly these addresses.
pub(crate) async fn wait_names(host: &Machine, names: &[&str], addresses: &[&str]) {
    let mut addresses = addresses.to_vec();
    addresses.sort_unstable();
    until(&format!("{names:?} resolve to {addresses:?}"), async || {
        let found = resolve(host, names).await;
        ensure!(found == vec![addresses.join(" "); names.len()], "{found:?}");
        Ok(())
    })
    .await
    .unwrap();
}

/// Returns the sorted IPv4 addresses of each name, as the container `client` sees them.
pub(crate) async fn resolve(host: &Machine, names: &[&str]) -> Vec<String> {
    let lookup = "nslookup -type=a $name. | sed -n 's/^Address: //p' | sort";
    let script = format!("for name in {}; do echo =$({lookup}); done", names.join(" "));
    let output = host.docker(&["exec", "client", "sh", "-c", &script]).await.unwrap();
    output.lines().map(|line| line.trim_start_matches('=').to_owned()).collect()
}

async fn address(host: &Machine, container: &str) -> String {
    let format = "{{.NetworkSettings.Networks.shop_default.IPAddress}}";
    let address = host.docker(&["inspect", "-f", format, container]).await.unwrap();
    assert!(address.contains('.'), "{container} has no IPv4 address");
    address
}

pub(crate) async fn run(host: &Machine, command: &str) -> String {
    println!("{command}");
    shell_in(host, "shop", command).await.unwrap()
}

/// Runs a command that must fail with this reason, and returns its output.
pub(crate) async fn refused(host: &Machine, command: &str, reason: &str) -> String {
    let output = run(host, &format!("! {{ {command}; }} 2>&1")).await;
    assert!(output.contains(reason), "{output}");
    output
}

/// Starts `db` on the second host with the command `up`, and gives its names back to the first host.
pub(crate) async fn start_copy([a, b]: [&Machine; 2], up: &str) {
    run(b, &format!("netdbctl compose promote db && {up}")).await;
    wait_remedies(a).await;
    run(a, "netdbctl compose promote db").await;
}

async fn run_json(host: &Machine, command: &str) -> serde_json::Value {
    serde_json::from_str(&run(host, &format!("{command} --json")).await).unwrap()
}
