//! Tests that a placed service keeps its addresses, and that no other container gets them.

use netdb_tests::{
    engines::{Debian, Machine},
    wait::until,
};
use netnode_api::endpoints::Endpoint;
use nix::sys::signal::Signal;

use crate::{
    guides::{save, shell_in},
    vendor_networks::start_on,
};

/// The vendor fixes the IPv4 address of `dns`, and leaves its IPv6 address open.
const FILE: &str = r#"services:
  web: { image: bb, stop_signal: KILL, restart: always }
  db: { image: bb, stop_signal: KILL, restart: always, labels: { netnode.egress: none } }
  dns:
    image: bb
    stop_signal: KILL
    restart: always
    networks: { default: { ipv4_address: 10.77.0.200 } }
  worker: { image: bb, stop_signal: KILL }
networks:
  default:
    enable_ipv6: true
    ipam: { config: [{ subnet: 10.77.0.0/24 }, { subnet: "fd00:77::/64" }] }
"#;
const FORMAT: &str =
    "{{range .NetworkSettings.Networks}}{{.IPAddress}} {{.GlobalIPv6Address}}{{end}}";

#[tokio::test]
async fn a_placed_service_keeps_its_addresses_on_docker_26() {
    check_pins("a_placed_service_keeps_its_addresses_on_docker_26", Debian::Trixie).await;
}

#[tokio::test]
async fn a_placed_service_keeps_its_addresses_on_docker_28() {
    check_pins("a_placed_service_keeps_its_addresses_on_docker_28", Debian::Forky).await;
}

async fn check_pins(test: &str, system: Debian) {
    let Some(mut engines) = start_on(test, system).await else { return };
    let [a, b] = &engines.machines[..] else { panic!("two hosts") };
    save([a, b], "shop/compose.yml", FILE);
    run(a, "netdbctl compose && docker compose up -d web").await;
    let running = addresses(a, "shop-web-1").await;
    let placed = run(a, "netdbctl compose place web db dns 2>&1").await;
    assert!(placed.contains("recreates the containers of web,"), "{placed}");
    run(b, "netdbctl compose place worker").await;
    run(a, "docker compose up -d").await;
    let pinned = all_addresses(a).await;
    assert_eq!(pinned[0], running);
    assert!(pinned[2].starts_with("10.77.0.200 fd00:77:"), "{pinned:?}");
    for command in ["restart", "down && netdbctl compose && docker compose up -d"] {
        run(a, &format!("docker compose {command}")).await;
        assert_eq!(all_addresses(a).await, pinned, "{command}");
    }
    check_other_containers([a, b], &pinned[1]).await;
    check_failed_start(a, &pinned).await;

    engines.machines[0].end("dockerd", Signal::SIGTERM).await.unwrap();
    engines.cluster.nodes[0].terminate().await.unwrap();
    engines.cluster.nodes[0].start().await.unwrap();
    engines.machines[0].start_docker(&[]).await.unwrap();
    let [a, _] = &engines.machines[..] else { panic!("two hosts") };
    until("the services are back with their addresses", async || {
        let found = all_addresses(a).await;
        anyhow::ensure!(found == pinned, "{found:?}");
        Ok(())
    })
    .await
    .unwrap();
    check_release(a, &pinned).await;
}

/// Further containers of `db` start with other addresses, and `--ip` fails, even while `db` is stopped.
async fn check_other_containers([a, b]: [&Machine; 2], pinned: &str) {
    let differs = |other: String| other.split(' ').zip(pinned.split(' ')).all(|(x, y)| x != y);
    run(a, "docker compose up -d --scale db=2 --no-recreate").await;
    assert!(differs(addresses(a, "shop-db-2").await));
    run(a, "docker rm -f shop-db-2").await;
    for (name, state) in [("first", "start"), ("second", "stop")] {
        run(a, &format!("docker compose {state} db && docker compose run -d --name {name} db"))
            .await;
        assert!(differs(addresses(a, name).await), "{state}");
    }
    let (ipv4, _) = pinned.split_once(' ').unwrap();
    check_hook(a, ipv4).await;
    for host in [a, b] {
        let refusal = run(host, &format!("! {} 2>&1", run_with_ip(ipv4))).await;
        assert!(refusal.contains("pinned to service db"), "{refusal}");
    }
    run(a, "! docker compose run -d dns").await;
    // The stopped and failed containers still ask for the address.
    run(a, "docker kill first second && docker compose start db").await;
    assert_eq!(addresses(a, "shop-db-1").await, pinned);
    run(a, "docker container prune -f").await;
}

/// Compose 5 starts a `pre_start` hook with these labels, with its service's address, and without the service's labels.
async fn check_hook(a: &Machine, pinned: &str) {
    let labels = ["project=shop", "service=db", "hook=pre_start"]
        .map(|it| format!("--label com.docker.compose.{it}"))
        .join(" ");
    run(a, &format!("docker run -d --name hook {labels} --network shop_default --ip {pinned} bb"))
        .await;
    assert!(!addresses(a, "hook").await.starts_with(&format!("{pinned} ")));
    let listed = run(a, "netdbctl endpoint ls --json").await;
    let endpoints: Vec<Endpoint> = serde_json::from_str(&listed).unwrap();
    let Endpoint { policy, .. } = endpoints.iter().find(|it| it.name.starts_with("hook")).unwrap();
    assert!(policy.services.contains(&"shop_db".into()), "{policy:?}");
    assert_eq!(policy.egress.as_deref(), Some("none"));
    run(a, "docker rm -f hook").await;
}

/// `db` gets its IPv4 address, and then fails to start because it asks for the IPv6 address of `web`.
async fn check_failed_start(a: &Machine, pinned: &[String]) {
    let (_, taken) = pinned[0].split_once(' ').unwrap();
    let mistake =
        format!("services: {{ db: {{ networks: {{ default: {{ ipv6_address: '{taken}' }} }} }} }}");
    save([a, a], "shop/mistake.yml", &mistake);
    let files = "-f compose.yml -f compose.override.yml -f mistake.yml";
    let refusal = run(a, &format!("! docker compose {files} up -d db 2>&1")).await;
    assert!(refusal.contains("pinned to service web"), "{refusal}");
    run(a, "docker compose up -d").await;
    assert_eq!(all_addresses(a).await, pinned);
}

/// Dropping a service, `--no-pins` and `undo` release pins.
async fn check_release(a: &Machine, pinned: &[String]) {
    let count = "netdbctl table dump -n _cluster -t compose-addresses --jsonl | wc -l";
    run(a, "netdbctl compose place --drop db && docker compose up -d --remove-orphans").await;
    let (ipv4, _) = pinned[1].split_once(' ').unwrap();
    run(a, &format!("docker rm -f $({})", run_with_ip(ipv4))).await;
    run(a, "netdbctl compose place --no-pins && netdbctl compose").await;
    assert!(!run(a, "cat compose.override.yml").await.contains("_address"));
    assert_eq!(run(a, count).await, "1", "the other host's pin remains");
    run(a, "netdbctl compose place").await;
    assert_eq!(run(a, count).await, "3");
    run(a, "docker compose down && netdbctl compose undo").await;
    assert_eq!(run(a, count).await, "1");
}

fn run_with_ip(address: &str) -> String {
    format!("docker run -d --network shop_default --ip {address} bb")
}

async fn all_addresses(host: &Machine) -> Vec<String> {
    let listed = addresses(host, "shop-web-1 shop-db-1 shop-dns-1").await;
    listed.lines().map(str::to_owned).collect()
}

async fn addresses(host: &Machine, containers: &str) -> String {
    run(host, &format!("docker inspect -f '{FORMAT}' {containers}")).await
}

async fn run(host: &Machine, command: &str) -> String {
    println!("{command}");
    shell_in(host, "shop", command).await.unwrap()
}
