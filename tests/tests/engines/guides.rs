//! Follows the guides for migrating a Compose stack and for keepalived, and runs code blocks for other guides' tests.
//! The application and its database are stand-ins.

use std::{env, fs, iter, process::Command, time::Duration};

use anyhow::{Result, ensure};
use netdb_tests::{
    engines::{Debian, Engines, Machine, PROXIES},
    namespaces::by_hand,
    skips,
    wait::until,
};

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
/// The time limit of a command from a guide. A deployment or a move runs dozens of Docker commands on several hosts.
const SCRIPT_TIMEOUT: Duration = Duration::from_mins(2);
/// The stand-in application waits for its database, then takes a second to start. It keeps serving for a second after
/// its stop signal.
const SHOP: &str = "until nc db 5432 </dev/null; do sleep 1; done; sleep 1; echo shop $0 > /www/index.html; httpd -h /www; \
                    trap 'sleep 1; exit' TERM; sleep 3600 & wait";

/// Starts two hosts with the stand-in images, and returns them with the folder of the real programs.
pub(crate) async fn start(test: &str) -> Option<(Engines, String)> {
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
pub(crate) fn blocks(page: &str) -> impl Iterator<Item = &str> {
    page.split("```").skip(1).step_by(2)
}

async fn follow(machines: [&Machine; 2], block: &str) {
    follow_in(machines, ".", block).await;
}

/// Applies a code block from a guide in `directory`. A file is saved on both hosts, and the commands of a `console`
/// block are run. If the block shows a command's output, the command is repeated until it prints that output.
pub(crate) async fn follow_in([a, b]: [&Machine; 2], directory: &str, block: &str) {
    let (language, content) = block.split_once('\n').unwrap();
    let mut lines = content.lines().peekable();
    if language != "console" {
        let comment = lines.next().unwrap();
        let relative = format!("{directory}/{}", comment.rsplit([' ', '/']).next().unwrap());
        save([a, b], comment.strip_prefix("# ~/").unwrap_or(&relative), content);
        return;
    }
    while let Some(line) = lines.next() {
        let (host, command) = line.split_once("# ").unwrap();
        let machine = if host == "a" { a } else { b };
        let shown: Vec<_> = iter::from_fn(|| lines.next_if(|next| !next.contains("# "))).collect();
        println!("{line}");
        if !shown.is_empty() {
            wait_output(machine, directory, command, &shown.join("\n")).await;
        } else if let Err(error) = shell_in(machine, directory, command).await {
            panic!("{error:#}\n{:?}", shell_in(machine, directory, "docker compose logs").await);
        }
    }
}

/// Saves a file on both hosts, at a path relative to the home directory.
pub(crate) fn save(machines: [&Machine; 2], path: &str, content: &str) {
    for path in machines.map(|machine| machine.folder().join(path)) {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }
}

/// Repeats a command until it prints `expected`.
pub(crate) async fn wait_output(machine: &Machine, directory: &str, command: &str, expected: &str) {
    until(command, async || {
        let output = shell_in(machine, directory, command).await?;
        ensure!(output == expected, "{output}");
        Ok(())
    })
    .await
    .unwrap();
}

/// Runs a command in a directory below the host's folder, which serves as the home directory.
pub(crate) async fn shell_in(machine: &Machine, directory: &str, command: &str) -> Result<String> {
    let script =
        format!("{SHIMS}\nHOME=$PWD PATH=$PWD/bin:$PATH; cd {directory} || exit\n{command}");
    machine.shell_within(SCRIPT_TIMEOUT, &script).await
}
