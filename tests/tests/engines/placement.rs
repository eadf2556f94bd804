//! Tests that after `netdbctl compose place`, plain Compose commands start only the host's own services.

use anyhow::ensure;
use netdb_tests::{
    engines::{IMAGE, Machine},
    wait::until,
};
use serde_json::{Value, json};

use crate::{
    deploy::lab,
    docker::wait_network,
    guides::{blocks, follow_in, save, shell_in, wait_output},
    vendor_networks::{refused, start},
};

const TUTORIAL: &str = include_str!("../../../docs/getting-started.md");
/// `db` comes from an included file, and `app` inherits its dependencies.
const FILE: &str = r#"include: [db.yml]
services:
  cache: { image: bb, stop_signal: KILL }
  worker: { image: bb, stop_signal: KILL, depends_on: [db, cache] }
  app: { image: bb, stop_signal: KILL, depends_on: { db: { condition: service_healthy } } }
  backup: { extends: cache, volumes: ["data:/data:ro"] }
"#;
const INCLUDED: &str = r#"services:
  db:
    image: bb
    stop_signal: KILL
    command: sh -c 'echo rows > /data/index.html; exec httpd -f -h /data'
    healthcheck: { test: "true", interval: 1s }
    volumes: ["data:/data"]
volumes: { data: {} }
"#;
/// A vendor's update adds a service on a new network.
const UPDATE: &str =
    "  search: { image: bb, stop_signal: KILL, networks: [back] }\nnetworks: { back: {} }\n";
/// The profiles `cpu` and `gpu` exclude each other, `tools` needs `cpu`, and `broken` can't be read.
const PROFILES: &str = "services:
  cpu: { image: bb, container_name: model, profiles: [cpu] }
  gpu: { image: bb, container_name: model, profiles: [gpu], networks: [fast] }
  tools: { image: bb, profiles: [tools], depends_on: [cpu] }
  broken: { image: bb, profiles: [broken], env_file: missing }
networks: { fast: {} }
";
/// The volume `elsewhere` exists only on another host.
const TIES: &str = "services:
  player: { image: bb, volumes: ['media:/media:ro'] }
  loader: { image: bb, volumes: ['media:/media', 'elsewhere:/more'] }
  migrate: { image: bb }
  app: { image: bb, depends_on: { migrate: { condition: service_completed_successfully } } }
volumes: { media: { external: true }, elsewhere: { external: true } }
";
const RUNNING: &str =
    r#"docker ps --format '{{.Label "com.docker.compose.service"}}' | sort | xargs"#;
const SERVICES: &str = "docker compose config --services | sort | xargs";

#[tokio::test]
async fn plain_compose_commands_start_only_the_placed_services() {
    let Some(engines) = start("plain_compose_commands_start_only_the_placed_services").await else {
        return;
    };
    let [a, b] = &engines.machines[..] else { panic!("two hosts") };
    let first = engines.cluster.nodes[0].client().status().await.unwrap().name;
    save([a, b], "shop/compose.yml", FILE);
    save([a, b], "shop/db.yml", INCLUDED);

    refused(a, "netdbctl compose place db", "db must share a host with backup").await;
    run(a, "netdbctl compose place db backup --dry-run && test ! -e compose.override.yml").await;
    run(a, "netdbctl compose place db backup && docker compose up -d --wait").await;
    save([b, b], "shop/compose.override.yml", &run(a, "cat compose.override.yml").await);
    refused(b, "netdbctl compose", &format!("was copied from host {first}")).await;
    run(b, "netdbctl compose place app cache worker && docker compose up -d --wait").await;
    assert_eq!([run(a, RUNNING).await, run(b, RUNNING).await], ["backup db", "app cache worker"]);
    wait_output(b, "shop", "docker compose exec app wget -qO- http://db", "rows").await;
    refused(b, "docker compose up -d db", "no such service").await;
    assert_eq!(plan(b).await["hosts"]["db"], json!([first]));
    refused(a, "netdbctl compose place cache", "db has data on this host (volume shop_data)").await;

    check_docker_calls(b).await;
    check_update(a, b).await;
    check_own_files(b).await;

    run(a, "netdbctl compose place --drop db --drop backup").await;
    wait_fault(a, "service db of project shop runs on this host, but is placed on no host").await;
    run(a, "docker rm -f shop-db-1 shop-backup-1 && cd .. && netdbctl compose -p shop undo").await;
    assert_eq!(run(a, "ls | xargs").await, "compose.yml db.yml");
    let placements = engines.cluster.nodes[0].client().projects().await.unwrap().placements;
    assert!(placements.iter().all(|it| !it.is_self));
    check_profiles(a).await;
    check_ties(b).await;
    check_project_names(b).await;
}

/// Without a change, only Compose is started. A context selects the engine as it does for `docker`.
async fn check_docker_calls(host: &Machine) {
    let record = r#"mkdir ../spy; printf '#!/bin/sh\necho "$*" >>../spy/calls; exec /usr/bin/docker "$@"' >../spy/docker
        chmod +x ../spy/docker; PATH=$PWD/../spy:$PATH netdbctl compose >/dev/null; cat ../spy/calls"#;
    assert_eq!(run(host, record).await, ["compose --profile * config --format json"; 2].join("\n"));
    let with_context = |name: &str| {
        format!(
            "unset DOCKER_HOST; export DOCKER_CONFIG=$PWD/../spy
            docker context create {name} --docker host=unix:///run/{name}.sock && docker context use {name} && netdbctl compose"
        )
    };
    assert!(run(host, &with_context("docker")).await.contains("compose.override.yml: up to date"));
    refused(host, &format!("({})", with_context("missing")), "/run/missing.sock").await;
}

/// An external network volume is no tie, and a job is a tie unless the project is ordered.
async fn check_ties(host: &Machine) {
    save([host, host], "ties/compose.yml", TIES);
    let place = "cd ../ties && netdbctl compose place --dry-run";
    refused(host, &format!("{place} player"), "player must share a host with loader").await;
    // Docker mounts a volume only for a container.
    run(host, "docker volume create -o type=nfs -o o=addr=127.0.0.1 -o device=:/media media").await;
    refused(host, &format!("{place} player app"), "(job migrate)").await;
    run(host, &format!("{place} player app --ordered")).await;
}

/// Compose names a project after a symbolic link to its directory, but only if it gets `PWD`, which `sudo` removes.
async fn check_project_names(host: &Machine) {
    save([host, host], "disk/compose.yml", "services: { app: { image: bb }, db: { image: bb } }");
    let (enter, remedy) = ("cd ../photos &&", "COMPOSE_PROJECT_NAME=photos");
    run(
        host,
        &format!("ln -s disk ../photos && {enter} netdbctl compose && docker compose create app"),
    )
    .await;
    refused(host, &format!("{enter} env -u PWD netdbctl compose place app"), remedy).await;
    run(host, &format!("{enter} netdbctl compose place app && netdbctl compose")).await;
    run(host, "cd .. && rm photos && mv disk album").await;
    refused(host, "cd ../album && netdbctl compose place app", remedy).await;
    refused(host, "cd ../album && netdbctl compose undo", "-p photos undo").await;
    run(host, &format!("cd ../album && echo {remedy} >.env && netdbctl compose")).await;
}

/// The user forgets `netdbctl compose` after an update on one host, and remembers it on the other host.
async fn check_update(a: &Machine, b: &Machine) {
    save([a, b], "shop/compose.yml", &format!("{FILE}{UPDATE}"));
    run(b, "docker compose up -d").await;
    wait_fault(b, "service search of project shop runs on this host").await;
    wait_fault(b, "its network shop_back is a bridge").await;
    run(b, "docker compose rm -sf search && docker network rm shop_back").await;
    assert!(run(a, "netdbctl compose && docker compose up -d").await.contains("search   nowhere"));
    assert_eq!(run(a, RUNNING).await, "backup db");
    assert_eq!(
        run(b, "netdbctl compose >/dev/null; netdbctl doctor | grep -c 'project shop' || :").await,
        "0"
    );
}

/// The user's files are never changed, and the command fails until Compose reads both override files.
async fn check_own_files(host: &Machine) {
    run(host, "echo '# mine' >>compose.override.yml").await;
    refused(host, "netdbctl compose", "was edited").await;
    let own = "services: { extra: { image: bb } }";
    run(host, &format!("rm compose.override.yml; echo '{own}' >docker-compose.override.yaml"))
        .await;
    let variable = "COMPOSE_FILE=compose.yml:docker-compose.override.yaml:compose.netnode-shop.yml";
    refused(host, "netdbctl compose", variable).await;
    run(host, &format!("echo {variable} >.env && netdbctl compose place app extra")).await;
    assert_eq!(run(host, SERVICES).await, "app extra");
    assert_eq!(plan(host).await["override_file"]["is_changed"], false);
    run(host, "netdbctl compose place --print | cmp - compose.netnode-shop.yml").await;
    refused(
        host,
        "netdbctl compose -f compose.yml",
        "-f compose.yml -f compose.netnode-shop.yml up",
    )
    .await;
    run(host, "netdbctl compose && docker compose down --remove-orphans && netdbctl compose undo")
        .await;
    assert_eq!(run(host, "ls | xargs").await, "compose.yml db.yml docker-compose.override.yaml");
    assert_eq!(run(host, "cat docker-compose.override.yaml").await, own);
}

async fn check_profiles(host: &Machine) {
    save([host, host], "shop/compose.yml", PROFILES);
    let found = plan(host).await;
    let networks: Vec<_> =
        found["networks"].as_array().unwrap().iter().map(|it| &it["name"]).collect();
    assert_eq!(networks, ["shop_default", "shop_fast"]);
    assert!(found["warnings"][0].as_str().unwrap().contains("profile broken"), "{found}");
    // Compose reads a second YAML document as an override.
    run(host, "netdbctl compose place gpu --print >text && netdbctl compose && test ! -e compose.override.yml").await;
    let pasted = "{ cat compose.yml; echo ---; cat text; } | docker compose -f - --profile cpu --profile gpu";
    assert_eq!(run(host, &format!("{pasted} config --services")).await, "gpu");
}

#[tokio::test]
async fn a_project_with_only_netnode_networks_is_checked_like_any_other() {
    let Some(engines) =
        start("a_project_with_only_netnode_networks_is_checked_like_any_other").await
    else {
        return;
    };
    let [a, b] = &engines.machines[..] else { panic!("two hosts") };
    let file = "networks: { default: { driver: netnode, ipam: { driver: 'null' } } }
volumes: { data: {} }
services:
  app: { image: bb, stop_signal: KILL }
";
    save([a, b], "shop/compose.yml", file);
    run(b, "docker compose up -d").await;
    wait_network(a, "shop_default", true).await;
    run(a, "netdbctl compose place app && docker compose up -d").await;
    wait_fault(b, "service app of project shop runs on this host").await;
    refused(b, "docker compose up -d --force-recreate", "is placed on host").await;

    let added = "  db: { image: bb, stop_signal: KILL, volumes: ['data:/data'] }";
    save([a, b], "shop/compose.yml", &format!("{file}{added}"));
    run(a, "docker compose up -d").await;
    refused(a, "netdbctl compose", "db has data on this host (volume shop_data)").await;
    run(a, "netdbctl compose place --drop db && netdbctl compose").await;
}

#[tokio::test]
async fn the_tutorial_places_two_services_on_two_hosts() {
    let Some(engines) = lab::start("the_tutorial_places_two_services_on_two_hosts").await else {
        return;
    };
    let [a, b] = &engines.machines[..] else { panic!("two hosts") };
    for machine in [a, b] {
        machine.docker(&["tag", IMAGE, "busybox"]).await.unwrap();
    }
    let project = format!("{}/notes", lab::HOME);
    for block in blocks(TUTORIAL.split("<!-- needs Docker").nth(1).unwrap()) {
        if let Some(table) = block.strip_prefix("text\n") {
            let cells = table.split_whitespace().collect::<Vec<_>>().join(" ");
            wait_output(a, &project, "netdbctl compose ps | xargs", &cells).await;
        } else {
            // The file is saved only on the first host.
            follow_in([a, if block.starts_with("yaml") { a } else { b }], &project, block).await;
        }
    }
    assert_eq!(shell_in(a, &project, "ls; docker volume ls -q").await.unwrap(), "compose.yml");
}

async fn wait_fault(host: &Machine, text: &str) {
    let reported = until(text, async || {
        let report = shell_in(host, ".", "! netdbctl doctor --json").await?;
        ensure!(report.contains(text), "{report}");
        Ok(())
    });
    reported.await.unwrap();
}

async fn plan(host: &Machine) -> Value {
    serde_json::from_str(&run(host, "netdbctl compose --json").await).unwrap()
}

async fn run(host: &Machine, command: &str) -> String {
    println!("{command}");
    shell_in(host, "shop", command).await.unwrap()
}
