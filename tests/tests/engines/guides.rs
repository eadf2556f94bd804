//! Follows the guides for Compose stacks with the real Caddy, Traefik, Prometheus and keepalived. The application and its
//! database are stand-ins.

use std::{env, fs, process::Command};

use anyhow::ensure;
use netdb_tests::{
    engines::{Debian, Engines, Machine, PROXIES},
    namespaces::by_hand,
    skips,
    wait::until,
};

const COMPOSE: &str = include_str!("../../../docs/guides/compose.md");
const PROMETHEUS: &str = include_str!("../../../docs/guides/prometheus.md");
const MIGRATE: &str = include_str!("../../../docs/guides/migrate.md");
const FLOATING_IP: &str = include_str!("../../../docs/guides/floating-ip.md");
/// The Compose file before its migration to netnode. Swarm requires the `version` field.
const OLD_STACK: &str = r#"version: "3.8"
services:
  web: { image: "example/shop:1" }
  db: { image: "postgres:17", volumes: ["data:/var/lib/postgresql/data"] }
volumes: { data: {} }
"#;
/// Shell functions that replace `apt` and `systemctl`, which the simulated hosts can't run. The `systemctl` replacement
/// starts keepalived from the directory `keepalived` in the host's folder.
const SHIMS: &str = r#"apt() { :; }
systemctl() { ./$2/run -f "$PWD/$2.conf" -p "$PWD/$2.pid" -r "$PWD/vrrp.pid" </dev/null >/dev/null 2>&1; }"#;
/// The stand-in application waits for its database, then takes a second to start. It keeps serving for a second after
/// its stop signal.
const SHOP: &str = "until nc db 5432 </dev/null; do sleep 1; done; sleep 1; echo shop $0 > /www/index.html; httpd -h /www; \
                    trap 'sleep 1; exit' TERM; sleep 3600 & wait";
/// Sends requests until the file `stop` exists, and prints each status.
const LOAD: &str = "rm -f stop; while [ ! -e stop ]; do
curl -sk -m 10 -o /dev/null -w '%{http_code}\\n' --resolve shop.internal:443:127.0.0.1 https://shop.internal/ || :; done";

/// Starts two hosts with the stand-in images, and returns them with the folder of the real programs.
async fn start(test: &str) -> Option<(Engines, String)> {
    let Ok(programs) = env::var(PROXIES) else {
        skips::left_out(
            test,
            &format!("${PROXIES} names no folder with caddy, traefik and prometheus"),
        );
        return None;
    };
    let engines = Engines::start_on(test, &[Some(Debian::Forky); 2]).await.unwrap()?;
    for machine in &engines.machines {
        for version in ["1", "2", "3"] {
            let command = format!("CMD {}", serde_json::json!(["sh", "-c", SHOP, version]));
            machine.import(&format!("example/shop:{version}"), &[&command]).await.unwrap();
        }
    }
    let database = r#"CMD ["sh", "-c", "trap exit TERM; nc -ll -p 5432 -e true & wait"]"#;
    engines.machines[0].import_with("postgres:17", "/usr/bin/true", database).await.unwrap();
    Some((engines, programs))
}

#[tokio::test]
async fn the_compose_guide_works_with_compose_2() {
    let Some((engines, programs)) = start("the_compose_guide_works_with_compose_2").await else {
        return;
    };
    let [a, b] = &engines.machines[..] else { panic!("two hosts") };
    let caddy = r#"CMD ["caddy", "run", "--config", "/etc/caddy/Caddyfile"]"#;
    a.import_with("caddy:2", &format!("{programs}/caddy"), caddy).await.unwrap();
    let traefik = r#"ENTRYPOINT ["traefik"]"#;
    a.import_with("traefik:3", &format!("{programs}/traefik"), traefik).await.unwrap();
    let mut updates = 0;
    for block in blocks(COMPOSE) {
        if block.starts_with("console") && block.contains("VERSION=") {
            let update = async {
                follow([a, b], block).await;
                fs::write(a.folder().join("stop"), "").unwrap();
            };
            let (statuses, ()) = tokio::join!(a.shell(LOAD), update);
            let statuses = statuses.unwrap();
            let (all, failed) =
                (statuses.lines().count(), statuses.lines().filter(|it| *it != "200"));
            assert_eq!(failed.collect::<Vec<_>>(), [""; 0], "of {all} requests");
            assert!(all > 10, "{all} requests");
            println!("{all} requests during the update, none lost");
            updates += 1;
        } else {
            follow([a, b], block).await;
        }
    }
    assert_eq!(updates, 2);
    let services = engines.cluster.nodes[1].client().services().await.unwrap();
    assert!(services.iter().all(|service| service.notes.is_empty()), "{services:?}");
}

#[tokio::test]
async fn prometheus_scrapes_both_hosts_with_compose_2() {
    let test = "prometheus_scrapes_both_hosts_with_compose_2";
    let Some((engines, programs)) = start(test).await else { return };
    let [a, b] = &engines.machines[..] else { panic!("two hosts") };
    let server = r#"CMD ["prometheus", "--config.file=/etc/prometheus/prometheus.yml"]"#;
    a.import_with("prom/prometheus", &format!("{programs}/prometheus"), server).await.unwrap();
    let exporter = r#"CMD ["sh", "-c", "cd /www; mkdir metrics; echo app_up 1 >metrics/m.txt; echo I:m.txt >c; echo .html:text/plain >>c; httpd -f -c c"]"#;
    for machine in [a, b] {
        machine.import("example/exporter", &[exporter]).await.unwrap();
    }
    for block in blocks(PROMETHEUS) {
        follow([a, b], block).await;
    }
}

#[tokio::test]
async fn a_stack_migrates_from_a_docker_bridge_to_netnode_with_compose_2() {
    let test = "a_stack_migrates_from_a_docker_bridge_to_netnode_with_compose_2";
    move_stack(test, "From a bridge", "docker compose -p shop -f old.yml up -d").await;
}

#[tokio::test]
async fn a_stack_migrates_from_docker_swarm_to_netnode_with_compose_2() {
    // Deploy the Swarm services with DNS round robin, because Swarm's virtual IPs need IPVS, which some test machines
    // lack.
    let deploy = "echo 'networks: { default: { attachable: true } }' >>old.yml
        sed -i 's/{ image/{ deploy: { endpoint_mode: dnsrr }, image/' old.yml
        docker swarm init --advertise-addr eth0 && docker stack deploy --resolve-image never -c old.yml shop";
    move_stack(
        "a_stack_migrates_from_docker_swarm_to_netnode_with_compose_2",
        "From a swarm",
        deploy,
    )
    .await;
}

/// Deploys a stack with the command `deploy`, and migrates it to netnode by following `section` of the guide. After
/// each step, every `web` container on the first host must reach the database, unless the step has stopped the
/// database.
async fn move_stack(test: &str, section: &str, deploy: &str) {
    let Some((engines, _)) = start(test).await else { return };
    let [a, b] = &engines.machines[..] else { panic!("two hosts") };
    fs::write(a.folder().join("old.yml"), OLD_STACK).unwrap();
    a.shell(deploy).await.unwrap();
    let check = "set -e; all=$(docker ps -qf name=web); [ -n \"$all\" ]; for id in $all; do docker exec $id nc -w 2 db 5432; done";
    let connects = async || until("web reaches db", async || a.shell(check).await).await.unwrap();
    connects().await;
    for block in blocks(MIGRATE.split("\n## ").find(|it| it.starts_with(section)).unwrap()) {
        let steps = block.strip_prefix("console\n").filter(|_| !block.contains("exec"));
        let Some(steps) = steps else {
            follow([a, b], block).await;
            connects().await;
            continue;
        };
        for step in steps.lines() {
            println!("{step}");
            follow([a, b], &format!("console\n{step}")).await;
            if !step.contains("shop_db") {
                connects().await;
            }
        }
    }
}

#[tokio::test]
async fn a_keepalived_address_fails_over_to_another_host_with_compose_2() {
    let test = "a_keepalived_address_fails_over_to_another_host_with_compose_2";
    let Some((mut engines, _)) = start(test).await else { return };
    let client = engines.hosts.add().unwrap();
    let [a, b] = &engines.machines[..] else { panic!("two hosts") };
    for machine in [a, b] {
        machine
            .import("nginx", &[r#"CMD ["sh", "-c", "echo >/www/index.html; httpd -f -h /www"]"#])
            .await
            .unwrap();
        // Copy keepalived together with its libraries, because the hosts run a different Debian release.
        let copy = r#"mkdir keepalived; cd keepalived; cp /usr/sbin/keepalived $(ldd /usr/sbin/keepalived | grep -o '/[^ ]*') .
            printf '#!/bin/sh\nexec %s/ld-* --library-path %s %s/keepalived "$@"' $PWD $PWD $PWD >run; chmod +x run"#;
        let copied = Command::new("sh").args(["-ec", copy]).current_dir(machine.folder()).status();
        assert!(copied.unwrap().success());
    }
    for block in blocks(FLOATING_IP) {
        follow([a, b], block).await;
    }
    let request = async || by_hand(&client.namespace, "curl -sf -m 2 http://192.0.2.100:8080/");
    until("the LAN reaches the address", request).await.unwrap();
    let holder = if a.shell("ip address | grep 192.0.2.100").await.is_ok() { a } else { b };
    holder.shell("ip link set eth0 down").await.unwrap();
    until("the other host answers", request).await.unwrap();
}

/// The code blocks of a page, each starting with its language.
fn blocks(page: &str) -> impl Iterator<Item = &str> {
    page.split("```").skip(1).step_by(2)
}

/// Applies a code block from the guide. A file is saved on both hosts, and the commands of a `console` block are run.
/// If the block shows a command's output, the command is repeated until it prints that output.
async fn follow([a, b]: [&Machine; 2], block: &str) {
    let (language, content) = block.split_once('\n').unwrap();
    let mut lines = content.lines().peekable();
    if language != "console" {
        let name = lines.next().unwrap().rsplit([' ', '/']).next().unwrap();
        for machine in [a, b] {
            fs::write(machine.folder().join(name), content).unwrap();
        }
        return;
    }
    while let Some(line) = lines.next() {
        let (host, command) = line.split_once("# ").unwrap();
        let machine = if host == "a" { a } else { b };
        let Some(shown) = lines.next_if(|next| !next.contains("# ")) else {
            if let Err(error) = machine.shell(&format!("{SHIMS}\n{command}")).await {
                panic!("{error:#}\n{:?}", machine.shell("docker compose logs").await);
            }
            continue;
        };
        until(command, async || {
            let output = machine.shell(command).await?;
            ensure!(output == shown, "{output}");
            Ok(())
        })
        .await
        .unwrap();
    }
}
