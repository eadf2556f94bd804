//! Unhealthy, stopping and stopped containers get no requests on any network, and their addresses stay
//! reserved. The exception is an unhealthy container that is its Compose service's only container.

use std::time::Duration;

use anyhow::ensure;
use netdb_tests::{
    engines::{Engines, Machine},
    node::Node,
    wait::{until, until_in},
};

use crate::{
    compose_names::REPLICATED,
    docker::{CREATE, wait_network},
    docker_edits::wait_served,
    docker_labels::wait_port,
    guides::save,
    vendor_networks::{self, run},
    why::wait_output,
};

/// The DNS names that resolve to the backends: the service name on each of the two networks, and an alias on `back`.
const NAMES: [&str; 3] = ["web.front", "web.back", "api.back"];

/// Starts a backend container on the networks `front` and `back`. Its server runs as PID 1, and therefore ignores the
/// stop signal.
async fn start(machine: &Machine, name: &str, stop_signal: &str) {
    let health = ["--health-cmd=test -e /well", "--health-interval=500ms", "--health-retries=1"];
    let serve = format!("touch /well; echo {name} > /www/index.html; exec httpd -f -h /www");
    let own = ["create", "--name", name, "--network=front", "--label=netnode.service=web"];
    let last = ["--stop-signal", stop_signal, "bb", "sh", "-c", &serve];
    machine.docker(&[&own[..], &health, &last].concat()).await.unwrap();
    machine.docker(&["network", "connect", "--alias=api", "back", name]).await.unwrap();
    machine.docker(&["start", name]).await.unwrap();
}

async fn wait_all_served(machine: &Machine, by: &[&str]) {
    for name in NAMES {
        wait_served(machine, name, by).await;
    }
}

on_old_and_new_docker!(unhealthy_and_stopping_containers_get_no_requests_on_any_network, 1);
async fn unhealthy_and_stopping_containers_get_no_requests_on_any_network(mut engines: Engines) {
    let (machine, node) = (&mut engines.machines[0], &mut engines.cluster.nodes[0]);
    for network in ["front", "back"] {
        machine.docker(&[&CREATE[..], &["null", network]].concat()).await.unwrap();
    }
    machine.container("client", &["--network", "front"], &[]).await.unwrap();
    machine.docker(&["network", "connect", "back", "client"]).await.unwrap();
    for (name, signal) in [("one", "TERM"), ("two", "SIGRTMIN+3"), ("three", "sigquit")] {
        start(machine, name, signal).await;
    }
    wait_all_served(machine, &["one", "two", "three"]).await;
    machine.docker(&["exec", "one", "rm", "/well"]).await.unwrap();
    machine.docker(&["kill", "--signal=RTMIN+3", "two"]).await.unwrap();
    wait_all_served(machine, &["three"]).await;
    // Generate enough Docker events to push the `kill` event out of Docker's bounded event history, so that netnode
    // can't read it there after its restart.
    let noise = r#"yes url=http://docker/containers/client/exec | head -n 300 | curl --silent --config - \
                   --unix-socket /run/docker.sock --header content-type:application/json --data '{"Cmd": ["true"]}'"#;
    machine.run(&["sh", "-c", noise]).await.unwrap();
    node.terminate().await.unwrap();
    machine.docker(&["exec", "one", "touch", "/well"]).await.unwrap();
    machine.docker(&["kill", "--signal=QUIT", "three"]).await.unwrap();
    node.start().await.unwrap();
    wait_all_served(machine, &["one"]).await;
    machine.docker(&["restart", "-t", "0", "two"]).await.unwrap();
    wait_all_served(machine, &["one", "two"]).await;
    // A container's published ports keep working after it is disconnected from its service's network.
    let serve = ["sh", "-c", "echo solo > /www/index.html; exec httpd -f -h /www"];
    machine
        .container("solo", &["--network=front", "--label=netnode.publish=8081:80"], &serve)
        .await
        .unwrap();
    wait_port(machine, 8081, "solo").await;
    machine.docker(&["network", "connect", "back", "solo"]).await.unwrap();
    wait_served(machine, "solo.back", &["solo"]).await;
    machine.docker(&["network", "disconnect", "front", "solo"]).await.unwrap();
    wait_port(machine, 8081, "solo").await;
}

/// Creates a container of the Compose service `web`, whose server ignores the stop signal.
async fn create_web(machine: &Machine, name: &str) {
    let labels = ["project=shop", "service=web", "oneoff=False"]
        .map(|it| format!("--label=com.docker.compose.{it}"));
    let own =
        ["create", "--name", name, "--network=net", "--label=netnode.publish=8080:80", REPLICATED];
    let health = ["--health-cmd=test -e /well", "--health-interval=500ms", "--health-retries=1"];
    let serve = format!("touch /well; echo {name} > /www/index.html; exec httpd -f -h /www");
    let labels = labels.each_ref().map(String::as_str);
    // If a pause freezes a health check that is starting, Docker 20.10 delays `inspect` until that check times out.
    let last = ["--health-timeout=10s", "bb", "sh", "-c", &serve];
    let words = [&own[..], &labels, &health, &last].concat();
    machine.docker(&words).await.unwrap();
}

#[tokio::test]
async fn an_unhealthy_container_is_reachable_if_it_is_its_compose_services_only_container() {
    let test = "an_unhealthy_container_is_reachable_if_it_is_its_compose_services_only_container";
    let Some(engines) = Engines::start(test, 2).await.unwrap() else { return };
    let ([a, b], [n1, n2]) = (&engines.machines[..], &engines.cluster.nodes[..]) else { panic!() };
    a.docker(&[&CREATE[..], &["null", "net"]].concat()).await.unwrap();
    wait_network(b, "net", true).await;
    a.container("client", &["--network=net"], &[]).await.unwrap();
    create_web(b, "one").await;
    b.docker(&["start", "one"]).await.unwrap();
    wait_port(a, 8080, "one").await;

    b.docker(&["exec", "one", "rm", "/well"]).await.unwrap();
    wait_output(n1, "service ls", "unhealthy, but reachable from containers").await;
    wait_served(a, "web", &["one"]).await;
    let said = wait_output(n1, "why client web:80", "its service's only container").await;
    assert!(said.contains("ok    connect"), "{said}");
    wait_output(n1, "doctor", "can still connect to it, but the service's published").await;
    wait_output(n1, "why outside 8080", "0 of 1 ready").await;
    let url = format!("http://{}:8080/", b.host.address);
    b.run(&["curl", "--silent", "--max-time", "1", &url]).await.unwrap_err();

    // A replica counts on either host although it has no endpoint, like a replica on a host that is off.
    for machine in [a, b] {
        create_web(machine, "two").await;
        wait_served(a, "web", &["none"]).await;
        machine.docker(&["rm", "two"]).await.unwrap();
        wait_served(a, "web", &["one"]).await;
    }

    n2.netdbctl(&["endpoint", "health", "one", "unhealthy"]).await.unwrap().succeeded().unwrap();
    wait_served(a, "web", &["none"]).await;

    b.docker(&["pause", "one"]).await.unwrap();
    for (line, text) in [
        ("service ps shop_web", "paused"),
        ("doctor", "note container: service shop_web has no ready backend (one.n2: it is paused)"),
        ("why client web:80", "is paused"),
    ] {
        let said = wait_output(n1, line, text).await;
        assert!(!said.contains("unhealthy"), "{said}");
    }
    wait_served(a, "web", &["none"]).await;
    b.docker(&["unpause", "one"]).await.unwrap();
    wait_served(a, "web", &["one"]).await;

    b.docker(&["exec", "one", "touch", "/well"]).await.unwrap();
    wait_port(a, 8080, "one").await;
    assert!(!wait_output(n1, "service ps shop_web", "ready").await.contains("netnode."));
    b.docker(&["exec", "one", "rm", "/well"]).await.unwrap();
    wait_output(n1, "service ps shop_web", "unhealthy (only container)").await;
    b.docker(&["kill", "--signal=TERM", "one"]).await.unwrap();
    wait_served(a, "web", &["none"]).await;
}

/// `db` never passes its health check.
const UNHEALTHY_DB: &str = r#"services:
  db:
    image: bb
    stop_signal: KILL
    command: sh -c 'echo ${ON:-} >/www/index.html; exec httpd -f -h /www'
    healthcheck: { test: "false", interval: 500ms, retries: 1 }
    volumes: ["data:/data"]
    networks: [default, front]
networks: { front: { external: true } }
volumes: { data: {} }
"#;

#[tokio::test]
async fn a_hidden_copy_is_no_replica_and_is_reachable_once_promoted_although_it_is_unhealthy() {
    let test =
        "a_hidden_copy_is_no_replica_and_is_reachable_once_promoted_although_it_is_unhealthy";
    let Some(engines) = vendor_networks::start(test).await else { return };
    let ([a, b], node) = (&engines.machines[..], &engines.cluster.nodes[1]) else { panic!() };
    save([a, b], "shop/compose.yml", UNHEALTHY_DB);
    run(a, "netdbctl network create front").await;
    for host in [a, b] {
        wait_network(host, "front", true).await;
        run(host, "netdbctl compose").await;
    }
    b.container("client", &["--network=front"], &[]).await.unwrap();
    run(a, "ON=a docker compose up -d").await;
    wait_output(node, "service ls", "unhealthy, but reachable from containers").await;
    vendor_networks::start_copy([a, b], "ON=b docker compose up -d").await;
    // Ten checks take longer than the first host needs to notice a replica.
    until("the copy has failed ten health checks", async || {
        let format = "{{.State.Health.FailingStreak}}";
        ensure!(b.docker(&["inspect", "-f", format, "shop-db-1"]).await?.parse::<u32>()? >= 10);
        Ok(())
    })
    .await
    .unwrap();
    wait_output(node, "doctor", "second copy").await;
    wait_served(b, "db", &["a"]).await;

    run(b, "netdbctl compose promote db").await;
    wait_served(b, "db", &["b"]).await;
    wait_output(node, "service ps shop_db", "unhealthy (only container)").await;
}

async fn vips(node: &Node, service: &str) -> anyhow::Result<Vec<String>> {
    until(service, async || Ok(node.client().service(service).await?.service.vips)).await
}

on_old_and_new_docker!(a_service_keeps_its_address_while_any_engine_has_its_containers, 2);
async fn a_service_keeps_its_address_while_any_engine_has_its_containers(mut engines: Engines) {
    let (machine, node) = (&engines.machines[0], &mut engines.cluster.nodes[1]);
    machine.docker(&[&CREATE[..], &["null", "net"]].concat()).await.unwrap();
    let mut addresses = Vec::new();
    for name in ["api", "gone"] {
        let label = format!("--label=netnode.service={name}");
        machine.container(name, &["--network=net", &label], &[]).await.unwrap();
        addresses.push(vips(node, name).await.unwrap());
        machine.docker(&["stop", "-t", "0", name]).await.unwrap();
    }
    machine.docker(&["rm", "gone"]).await.unwrap();
    // Restart netnode on the other host. At start-up it looks for services without containers, and removes them at its
    // next periodic cleanup.
    node.terminate().await.unwrap();
    node.start().await.unwrap();
    until_in(Duration::from_mins(3), "the service without containers is removed", async || {
        tokio::time::sleep(Duration::from_millis(500)).await;
        let all = node.client().services().await?;
        ensure!(all.iter().all(|service| service.name != "gone"));
        Ok(())
    })
    .await
    .unwrap();
    machine.docker(&["start", "api"]).await.unwrap();
    assert_eq!(vips(node, "api").await.unwrap(), addresses[0]);
}
