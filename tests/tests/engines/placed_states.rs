//! Tests that a host knows the states of the services that are placed on another host, and explains them.

use anyhow::ensure;
use netdb_tests::{engines::Machine, node::Node, wait::until};

use crate::{
    guides::{save, shell_in, wait_output},
    life::use_fast_detection,
    vendor_networks::start,
};

/// `db` exits with code 0 when it is stopped, as PostgreSQL does.
const FILE: &str = r#"services:
  app: { image: bb, stop_signal: KILL }
  db:
    image: bb
    command: sh -c 'trap "exit 0" TERM; httpd; sleep 3600 & wait'
    healthcheck: { test: "true", interval: 1s }
    labels: { netnode.allow: "app:80" }
  init: { image: bb, command: "true" }
  metrics: { image: bb, stop_signal: KILL, network_mode: host, scale: 2 }
  tool: { image: bb, profiles: [tools] }
  worker: { image: bb, command: sh -c 'exit 3', restart: always, profiles: [worker] }
"#;
const RUNNING: &str = "running; running (healthy); finished; running, 2 containers";
const DISABLED: &str = "no container (optional)";

#[tokio::test]
async fn a_host_reports_the_services_that_do_not_run_on_another_host() {
    let test = "a_host_reports_the_services_that_do_not_run_on_another_host";
    let Some(mut engines) = start(test).await else { return };
    use_fast_detection(&mut engines).await;
    let [a, b] = &engines.machines[..] else { panic!("two hosts") };
    let (node, name) = (&engines.cluster.nodes[0], engines.cluster.nodes[1].name().to_owned());
    save([a, b], "shop/compose.yml", FILE);
    run(a, "netdbctl compose place app && docker compose up -d").await;
    run(b, "netdbctl compose place db init metrics tool worker && docker compose up -d").await;
    wait_states(node, &format!("{RUNNING}; {DISABLED}; {DISABLED}")).await;
    assert_eq!(run(a, "netdbctl status | grep -c shop || :").await, "0");
    wait_why(a, "shop_db shop_db:80", "such as a `docker compose run` job").await;
    wait_why(a, "shop_tool db:80", "allows connections from service tool on port 80/tcp:").await;

    run(b, "docker compose up -d worker && docker compose stop db").await;
    let stopped = "running; stopped; finished; running, 2 containers";
    wait_states(node, &format!("{stopped}; {DISABLED}; restarting (3)")).await;
    let fault = format!("service db of project shop is stopped on host {name}");
    assert!(run(a, "! netdbctl doctor").await.contains(&format!("fault container: {fault}")));
    wait_why(a, "app db:80", &fault).await;
    let said = wait_why(a, "worker db:80", "keeps exiting with code 3").await;
    assert!(said.contains(&fault), "{said}");

    run(b, "docker compose --profile worker down").await;
    wait_why(a, "app db:80", &format!("of project shop have no container on host {name}")).await;

    engines.cluster.nodes[1].terminate().await.unwrap();
    run(&engines.machines[1], "ip link set eth0 down").await;
    let expected = format!(
        "note container: services db and metrics of project shop don't run, because host {name} was shut down. \
         Start host {name}"
    );
    let doctor = r#"said=$(netdbctl doctor) && echo "$said" | grep 'project shop'"#;
    wait_output(&engines.machines[0], "shop", doctor, &expected).await;
}

async fn wait_states(node: &Node, expected: &str) {
    let waited = until(expected, async || {
        let all = node.client().projects().await?.placed_services().services;
        let found = all.into_iter().map(|it| it.status).collect::<Vec<_>>().join("; ");
        ensure!(found == expected, "{found}");
        Ok(())
    });
    waited.await.unwrap();
}

async fn wait_why(host: &Machine, arguments: &str, expected: &str) -> String {
    let waited = until(arguments, async || {
        let said = shell_in(host, "shop", &format!("! netdbctl why {arguments} 2>&1")).await?;
        ensure!(said.contains(expected), "{said}");
        Ok(said)
    });
    waited.await.unwrap()
}

async fn run(host: &Machine, command: &str) -> String {
    println!("{command}");
    shell_in(host, "shop", command).await.unwrap()
}
