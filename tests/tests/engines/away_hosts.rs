//! Tests that the names of a placed service resolve while its host is away, and that connections to it are refused.

use anyhow::ensure;
use netdb_tests::{
    engines::{Debian, Engines, Machine},
    wait::until,
};

use crate::{
    guides::{save, shell_in},
    life::{cut_off, use_fast_detection},
    vendor_networks::{resolve, start_on, wait_names},
};

const FILE: &str = r#"services:
  client: { image: bb, container_name: client, stop_signal: KILL }
  db:
    image: bb
    stop_signal: KILL
    command: [nc, -ll, -p, "80", -e, cat]
    networks: { default: { aliases: [sql] } }
  old: { image: bb, stop_signal: KILL }
networks:
  default:
    enable_ipv6: true
    ipam: { config: [{ subnet: 10.77.0.0/24 }, { subnet: "fd00:77::/64" }] }
"#;
const NAMES: &[&str] = &["db", "sql", "shop-db-1"];

/// Starts the client on the first host, and the other services on the second. The container of `old` predates its pin.
/// Returns the IPv4 and IPv6 addresses of `db`.
async fn start(test: &str) -> Option<(Engines, [String; 2])> {
    let mut engines = start_on(test, Debian::Trixie).await?;
    use_fast_detection(&mut engines).await;
    let [a, b] = &engines.machines[..] else { panic!("two hosts") };
    save([a, b], "shop/compose.yml", FILE);
    run(a, "netdbctl compose place client && docker compose up -d").await;
    run(b, "netdbctl compose && docker compose up -d old").await;
    run(b, "netdbctl compose place db old && docker compose up -d db").await;
    let format = "{{range .NetworkSettings.Networks}}{{.IPAddress}} {{.GlobalIPv6Address}}{{end}}";
    let listed = run(b, &format!("docker inspect -f '{format}' shop-db-1")).await;
    let addresses: [&str; 2] = listed.split_once(' ').unwrap().into();
    wait_names(a, NAMES, &[addresses[0]]).await;
    wait_reply(a, addresses[0], "hello").await;
    until("the first host knows which pins are used", async || {
        ensure!(engines.cluster.nodes[0].client().projects().await?.pin_uses.len() == 3);
        Ok(())
    })
    .await
    .unwrap();
    Some((engines, addresses.map(str::to_owned)))
}

#[tokio::test]
async fn a_host_that_is_cut_off_keeps_its_names_and_its_established_connections() {
    let test = "a_host_that_is_cut_off_keeps_its_names_and_its_established_connections";
    let Some((mut engines, addresses)) = start(test).await else { return };
    let [a, b] = &engines.machines[..] else { panic!("two hosts") };
    let connect = "echo before >/sent; tail -f /sent | nc db 80 >/received";
    a.docker(&["exec", "-d", "client", "sh", "-c", connect]).await.unwrap();
    wait_received(a, "before").await;

    cut_off(b, &engines.cluster.nodes).await;
    check_away(a, &addresses).await;
    run(a, "docker exec client sh -c 'echo during >>/sent'").await;
    // If a probe were refused too, the container would seem to answer, and its address would be unblocked.
    let why = run(a, "! netdbctl why client db:80 2>&1").await;
    assert!(why.contains("which is down or unreachable"), "{why}");
    check_away(a, &addresses).await;
    run(b, "ip link set eth0 up").await;
    wait_received(a, "during").await;
    wait_reply(a, "db", "hello").await;

    // The container answers probes, although its host has failed.
    engines.cluster.nodes[1].kill().unwrap();
    let [a, _] = &engines.machines[..] else { panic!("two hosts") };
    until("the host has failed", async || {
        ensure!(run(a, "netdbctl hosts").await.contains("failed"));
        Ok(())
    })
    .await
    .unwrap();
    assert_eq!(reply(a, "db").await, "hello");
    // Without rows, the restarted daemon can't probe the container, and must not guess.
    restart_first(&mut engines).await;
    assert_eq!(reply(&engines.machines[0], &addresses[0]).await, "hello");
}

#[tokio::test]
async fn a_host_records_the_use_of_a_pin_before_the_container_starts() {
    let test = "a_host_records_the_use_of_a_pin_before_the_container_starts";
    let Some(engines) = start_on(test, Debian::Trixie).await else { return };
    let (host, client) = (&engines.machines[0], engines.cluster.nodes[0].client());
    save([host, &engines.machines[1]], "shop/compose.yml", FILE);
    run(host, "netdbctl compose place client db old").await;
    // The later services start while the plugin pauses between two reviews.
    for (before, service) in ["client", "db", "old"].into_iter().enumerate() {
        run(host, &format!("docker compose up -d {service}")).await;
        assert_eq!(client.projects().await.unwrap().pin_uses.len(), before + 1, "{service}");
    }
}

#[tokio::test]
async fn a_host_that_has_shut_down_keeps_its_names_until_it_is_removed() {
    let test = "a_host_that_has_shut_down_keeps_its_names_until_it_is_removed";
    let Some((mut engines, addresses)) = start(test).await else { return };
    let [a, b] = &engines.machines[..] else { panic!("two hosts") };
    run(b, "docker compose stop").await;
    wait_names(a, NAMES, &[]).await;
    let name = engines.cluster.nodes[1].name().to_owned();
    engines.cluster.nodes[1].terminate().await.unwrap();
    run(&engines.machines[1], "ip link set eth0 down").await;
    check_away(&engines.machines[0], &addresses).await;

    run(&engines.machines[0], "docker compose stop").await;
    restart_first(&mut engines).await;
    let a = &engines.machines[0];
    run(a, "docker compose start").await;
    assert_eq!(resolve(a, NAMES).await, [&*addresses[0]; 3]);
    check_away(a, &addresses).await;
    let why = run(a, "! netdbctl why client db:80 2>&1").await;
    assert!(
        why.contains(&format!("db of project shop is on host {name}, which was shut")),
        "{why}"
    );

    run(a, &format!("netdbctl host rm {name} --yes")).await;
    wait_names(a, NAMES, &[]).await;
}

async fn restart_first(engines: &mut Engines) {
    engines.cluster.nodes[0].terminate().await.unwrap();
    engines.cluster.nodes[0].start().await.unwrap();
}

async fn check_away(host: &Machine, addresses: &[String; 2]) {
    for address in addresses {
        wait_reply(host, address, "Connection refused").await;
    }
    assert_eq!(resolve(host, NAMES).await, [&*addresses[0]; 3]);
    wait_names(host, &["old"], &[]).await;
}

/// Sends a line to port 80, and returns the echo or the error.
async fn reply(host: &Machine, server: &str) -> String {
    let script = format!("echo hello | timeout 3 nc {server} 80 2>&1 || true");
    host.docker(&["exec", "client", "sh", "-c", &script]).await.unwrap()
}

async fn wait_reply(host: &Machine, server: &str, expected: &str) {
    until(&format!("{server} replies with {expected:?}"), async || {
        let found = reply(host, server).await;
        ensure!(found.ends_with(expected), "{found:?}");
        Ok(())
    })
    .await
    .unwrap();
}

async fn wait_received(host: &Machine, line: &str) {
    let search = ["exec", "client", "grep", line, "/received"];
    until(&format!("the connection has echoed {line:?}"), async || host.docker(&search).await)
        .await
        .unwrap();
}

async fn run(host: &Machine, command: &str) -> String {
    println!("{command}");
    shell_in(host, "shop", command).await.unwrap()
}
