//! Tests that running the same Compose file on two hosts creates a single service with replicas on both.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use netdb_tests::{
    engines::{Engines, Machine},
    wait::until,
};

use crate::{
    docker::{CREATE, wait_network},
    docker_edits::wait_served,
};

/// The README has the file that both hosts run.
const README: &str = include_str!("../../../README.md");
/// Test settings that are merged into the README's Compose file. They make each container serve its host's name and
/// `$MARK` over HTTP.
const COMPOSE_ADDITIONS: &str = r#"
services:
  web:
    image: bb
    command: sh -c 'echo "$$HOST-$$MARK" > /www/index.html; touch /well; exec httpd -f -h /www -p 80'
    environment: { HOST: "$HOST", MARK: "$MARK" }
    healthcheck: { test: ["CMD", "test", "-e", "/well"], interval: 500ms, retries: 1 }
    labels: { netnode.publish: "8080:80" }
    stop_grace_period: 1s
  client:
    container_name: client
    image: bb
    stop_grace_period: 1s
"#;

async fn compose(machine: &Machine, mark: &str, words: &[&str]) -> Result<()> {
    let (_, page) = README.split_once("```yaml\n").context("a file in the README")?;
    let (file, _) = page.split_once("```").context("its end")?;
    // Compose 1 rejects the `name:` line, so remove it. The test harness passes the same project name instead.
    let file = file.strip_prefix("name: shop\n").context("the project's name")?;
    let variables = [("HOST", &*machine.run(&["hostname"]).await?), ("MARK", mark)];
    machine.compose(&[file, COMPOSE_ADDITIONS], &variables, words).await
}

#[tokio::test]
async fn a_compose_file_on_two_hosts_forms_one_service() {
    let test = "a_compose_file_on_two_hosts_forms_one_service";
    let Some(engines) = Engines::without_engines(test, 2).await.unwrap() else { return };
    compose_one_service(engines).await;
}

#[tokio::test]
async fn a_compose_file_on_two_hosts_forms_one_service_with_compose_2() {
    let test = "a_compose_file_on_two_hosts_forms_one_service_with_compose_2";
    let Some(engines) = Engines::on_debian_13(test, 2).await.unwrap() else { return };
    compose_one_service(engines).await;
}

async fn compose_one_service(mut engines: Engines) {
    for machine in &mut engines.machines {
        machine.start_docker(&[]).await.unwrap();
    }
    for _ in 0..2 {
        for machine in &engines.machines {
            compose(machine, "1", &["up", "--detach"]).await.unwrap();
        }
        for machine in &engines.machines {
            wait_served(machine, "web", &["host1-1", "host2-1"]).await;
        }
        for machine in &engines.machines {
            compose(machine, "1", &["down"]).await.unwrap();
        }
        let client = engines.cluster.nodes[0].client();
        until("the first host has heard that the last host removed the services", async || {
            let services = client.services().await?;
            ensure!(services.is_empty(), "{services:?}");
            Ok(())
        })
        .await
        .unwrap();
        for machine in &engines.machines {
            wait_network(machine, "shop_default", false).await;
        }
    }
}

/// Finds the `web` container's ID by label, because Compose 1 and 2 name containers differently.
async fn web(machine: &Machine) -> String {
    let of_web = "label=com.docker.compose.service=web";
    machine.docker(&["ps", "--quiet", "--filter", of_web]).await.unwrap()
}

#[tokio::test]
async fn a_published_port_reaches_a_container_on_both_an_internal_and_a_normal_network() {
    let test = "a_published_port_reaches_a_container_on_both_an_internal_and_a_normal_network";
    let Some(engines) = Engines::start(test, 1).await.unwrap() else { return };
    let machine = &engines.machines[0];
    for (name, more) in [("back", &["--internal"][..]), ("front", &[])] {
        machine.docker(&[&CREATE[..], &["null"], more, &[name]].concat()).await.unwrap();
    }
    let labels = ["--label", "netnode.publish=8080:80", "--name", "web", "--network", "back", "bb"];
    let serve = ["httpd", "-f", "-p", "80", "-h", "/etc"];
    machine.docker(&[&["create"][..], &labels, &serve].concat()).await.unwrap();
    machine.docker(&["network", "connect", "front", "web"]).await.unwrap();
    machine.docker(&["start", "web"]).await.unwrap();
    let page = format!("http://{}:8080/passwd", machine.host.address);
    let ask = ["busybox", "wget", "-qO-", &page];
    until("the port leads to it", async || machine.run(&ask).await).await.unwrap();
}

#[tokio::test]
async fn replaced_stopped_or_unhealthy_containers_get_no_requests() {
    let test = "replaced_stopped_or_unhealthy_containers_get_no_requests";
    let Some(engines) = Engines::start(test, 2).await.unwrap() else { return };
    let [a, b] = &engines.machines[..] else { panic!("two hosts") };
    for machine in [a, b] {
        compose(machine, "1", &["up", "--detach"]).await.unwrap();
    }
    wait_served(b, "web", &["host1-1", "host2-1"]).await;
    // The `netnode.publish` label must publish the port on both hosts.
    let url = format!("http://{}:8080/", a.host.address);
    for (machine, url) in [(a, "http://127.0.0.1:8080/"), (b, &*url)] {
        let mut told = BTreeSet::new();
        until("both answer at the port", async || {
            told.insert(machine.run(&["curl", "--silent", "--max-time", "1", url]).await?);
            ensure!(told.len() == 2, "{told:?}");
            Ok(())
        })
        .await
        .unwrap();
    }
    a.docker(&["exec", &web(a).await, "rm", "/well"]).await.unwrap();
    wait_served(b, "web", &["host2-1"]).await;
    a.docker(&["exec", &web(a).await, "touch", "/well"]).await.unwrap();
    wait_served(b, "web", &["host1-1", "host2-1"]).await;
    // A changed environment recreates the container under the same name.
    compose(a, "2", &["up", "--detach"]).await.unwrap();
    wait_served(b, "web", &["host1-2", "host2-1"]).await;
    let wait_backends = async |count| {
        until(&format!("{count} backends"), async || {
            let detail = engines.cluster.nodes[1].client().service("shop_web").await?;
            let ready = detail.service.backends.map(|backends| backends.ready);
            ensure!(ready == Some(count), "{ready:?}");
            Ok(())
        })
        .await
        .unwrap();
    };
    compose(b, "1", &["up", "--detach", "--scale", "web=3"]).await.unwrap();
    wait_backends(4).await;
    compose(b, "1", &["up", "--detach", "--scale", "web=1"]).await.unwrap();
    wait_backends(2).await;
    compose(a, "2", &["restart", "web"]).await.unwrap();
    wait_served(b, "web", &["host1-2", "host2-1"]).await;
    a.docker(&["kill", &web(a).await]).await.unwrap();
    wait_served(b, "web", &["host2-1"]).await;
}
