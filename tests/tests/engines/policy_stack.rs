//! Follows the guide to restricting a Compose project: run it, let netnode learn its connections, and paste the
//! suggested labels. Also tests that rules added by commands survive `docker compose down`.

use std::{collections::BTreeSet, process::Command};

use anyhow::{Result, ensure};
use futures_util::future::try_join_all;
use netdb_tests::{
    engines::{Engines, Machine},
    node::Node,
    wait::until,
};

use crate::{docker::wait_network, outside::Outside};

/// Every service listens on both ports, so only rules can close one.
const STACK: &str = r#"
x-base: &base { image: bb, stop_grace_period: 0s, command: "sh -c 'httpd -p 80; exec httpd -f -p 5432'" }
services:
  proxy: { <<: *base, ports: ["8080:80"] }
  web: *base
  worker: *base
  db: *base
  cache: *base
networks:
  default: { driver: netnode, ipam: { driver: "null" } }
"#;
/// The services of each host. Only the first host has a default route.
const PLACEMENT: [&[&str]; 2] = [&["proxy", "web", "worker"], &["web", "cache", "db"]];
/// The connections that the application needs, as (client, server).
const USED: [(&str, &str); 6] = [
    ("proxy", "web:80"),
    ("web", "db:5432"),
    ("web", "cache:80"),
    ("worker", "db:5432"),
    ("worker", "pay.example.org:80"),
    ("db", "192.0.2.1:8000"),
];
/// The destinations outside the overlay that containers try to reach: a server on the first host, and the outside host
/// under two names and one other address.
const EXTERNAL: [&str; 4] =
    ["192.0.2.1:8000", "pay.example.org:80", "ads.example.org:80", "192.0.2.53:80"];
const SUGGESTED: &str = r#"services:
  cache:
    labels:
      netnode.allow: "web:80"
      netnode.egress: "none"
  db:
    labels:
      netnode.allow: "web:5432, worker:5432"
      netnode.egress: "192.0.2.1:8000"
  proxy:
    labels:
      netnode.allow: "any:80"
  web:
    labels:
      netnode.allow: "proxy:80"
      netnode.egress: "none"
  worker:
    labels:
      netnode.allow: "none"
      netnode.egress: "pay.example.org:80"
"#;

on_old_and_new_docker!(suggested_labels_allow_exactly_the_connections_of_a_stack, 2);
async fn suggested_labels_allow_exactly_the_connections_of_a_stack(mut engines: Engines) {
    let outside = Outside::start(&mut engines);
    let server = ["httpd", "-f", "-p", EXTERNAL[0]];
    engines.machines[0].start("httpd", Command::new("busybox").args(server)).unwrap();
    let (machines, [n1, n2]) = (&engines.machines, &engines.cluster.nodes[..]) else { panic!() };
    up(machines, &[STACK]).await;
    say(n2, "policy learn shop_default").await.unwrap();
    assert!(say(n1, "policy ls").await.unwrap().contains("shop_default is learning"));
    for (machine, client) in containers(machines) {
        let used = USED.iter().filter(|(from, _)| *from == client).map(|(_, to)| (*to).to_owned());
        wait_reach(machine, client, &used.clone().collect(), &used.collect()).await.unwrap();
    }
    visit(&outside).await;
    // `why` and `doctor` send probe packets, which must not be learned as rules.
    say(n1, "why shop_proxy db:80").await.unwrap();
    say(n1, "doctor").await.unwrap();

    let labels = n1.netdbctl(&["policy", "suggest", "shop_default"]).await.unwrap();
    let labels = labels.succeeded().unwrap().stdout;
    let lines = labels.lines().filter(|it| !it.trim_start().starts_with('#'));
    assert!(lines.eq(SUGGESTED.lines()), "{labels}");
    say(n1, "policy learn shop_default --stop").await.unwrap();
    // This proxy has no certificates, so it gets the label that its note offers.
    let offered = labels.lines().find_map(|it| it.split_once("If it doesn't, add ")).unwrap().1;
    let proxy =
        format!("services: {{ proxy: {{ labels: {{ {} }} }} }}", offered.trim_end_matches('.'));
    up(machines, &[STACK, &labels, &proxy]).await;

    let row = async |(machine, client): (&Machine, &str)| {
        let others = PLACEMENT.concat().into_iter().filter(|it| *it != client);
        let servers = others.flat_map(|it| [80, 5432].map(|port| format!("{it}:{port}")));
        let allowed =
            USED.iter().filter(|(from, _)| *from == client).map(|(_, to)| (*to).to_owned());
        let mut allowed: BTreeSet<_> = allowed.collect();
        allowed.extend((client != "proxy").then(|| "proxy:80".to_owned()));
        wait_reach(machine, client, &servers.chain(EXTERNAL.map(Into::into)).collect(), &allowed)
            .await
    };
    try_join_all(containers(machines).map(row)).await.unwrap();
    visit(&outside).await;
    for node in [n1, n2] {
        assert_eq!(say(node, "policy ls").await.unwrap().matches("\tenforced\t").count(), 10);
        say(node, "doctor").await.unwrap();
    }
    let denied = say(n2, "policy denied").await.unwrap();
    for line in [
        "allow\tshop_proxy\tshop_db\t5432/tcp",
        "allow\tshop_db\tshop_worker\t80/tcp",
        "egress\tshop_worker\tads.example.org\tdns",
        "egress\tshop_worker\t192.0.2.53\t80/tcp",
    ] {
        assert!(denied.contains(line), "{line}: {denied}");
    }
    assert!(!denied.contains("shop_worker\tpay.example.org"), "{denied}");
}

#[tokio::test]
async fn policy_rules_added_with_netdbctl_and_network_isolation_survive_compose_down() {
    let test = "policy_rules_added_with_netdbctl_and_network_isolation_survive_compose_down";
    let Some(engines) = Engines::start(test, 1).await.unwrap() else { return };
    let (machine, node) = (&engines.machines[0], &engines.cluster.nodes[0]);
    let compose = async |file: &str, line: &str| {
        machine.compose(&[file], &[], &line.split(' ').collect::<Vec<_>>()).await.unwrap();
    };
    let reaches = async |client: &str, allowed: &[&str]| {
        let [servers, allowed] = [&["db:80", "db:5432", "cache:80"], allowed]
            .map(|all| all.iter().map(|it| (*it).to_owned()).collect());
        wait_reach(machine, client, &servers, &allowed).await.unwrap();
    };
    compose(STACK, "up --detach web db cache").await;
    say(node, "policy isolate shop_default").await.unwrap();
    // Every `netdbctl` command must accept the short service names from the Compose file, without the project prefix.
    say(node, "policy allow shop_default web db:5432").await.unwrap();
    for line in ["service ps web", "service inspect web", "lb show web", "endpoint inspect web"] {
        say(node, line).await.unwrap();
    }
    say(node, "endpoint detach web").await.unwrap_err();
    reaches("web", &["db:5432"]).await;

    compose(STACK, "down").await;
    let listed = say(node, "policy ls -n shop_default").await.unwrap();
    assert!(listed.contains("shop_db\tallow\tweb:5432\tcommand\t0\tkept"), "{listed}");
    compose(STACK, "up --detach web db cache").await;
    reaches("web", &["db:5432"]).await;
    assert!(!say(node, "policy ls").await.unwrap().contains("kept"));
    let events = say(node, "events --since 1h").await.unwrap();
    assert!(events.contains("got the policy rules of the previous network"), "{events}");

    compose(STACK, "down").await;
    say(node, "policy isolate shop_default --off").await.unwrap();
    compose(STACK, "up --detach web db cache").await;
    reaches("web", &["cache:80", "db:5432"]).await;
    // The short name of a stopped service matches no container, so its rule would leave the service open.
    compose(STACK, "stop cache").await;
    let error = say(node, "policy allow shop_default none cache").await.unwrap_err();
    assert!(format!("{error:#}").contains("would not apply to shop_cache"), "{error:#}");
    say(node, "policy allow shop_default none shop_cache").await.unwrap();
    compose(STACK, "down").await;
    say(node, "policy rm shop_default db --all").await.unwrap();
    say(node, "network rm shop_default").await.unwrap();
    assert_eq!(node.client().policies(None).await.unwrap().policies, []);
}

fn containers(machines: &[Machine]) -> impl Iterator<Item = (&Machine, &'static str)> {
    machines
        .iter()
        .zip(PLACEMENT)
        .flat_map(|(machine, all)| all.iter().map(move |it| (machine, *it)))
}

async fn up(machines: &[Machine], files: &[&str]) {
    for (machine, services) in machines.iter().zip(PLACEMENT) {
        machine.compose(files, &[], &[&["up", "--detach"], services].concat()).await.unwrap();
        wait_network(&machines[1], "shop_default", true).await;
    }
}

/// Connects to the published port from outside the cluster.
async fn visit(outside: &Outside) {
    until("a visitor gets a response", async || {
        let mut command = outside.host.command("busybox");
        command.args(["timeout", "2", "busybox", "wget", "-O-", "http://192.0.2.1:8080/"]);
        ensure!(String::from_utf8(command.output()?.stderr)?.contains("404"));
        Ok(())
    })
    .await
    .unwrap();
}

/// Runs a command that must succeed, and returns its output followed by its warnings.
async fn say(node: &Node, line: &str) -> Result<String> {
    let ended = node.netdbctl(&line.split(' ').collect::<Vec<_>>()).await?.succeeded()?;
    Ok(ended.stdout + &ended.stderr)
}

/// Waits until `client` can connect to the `allowed` servers, and to none of the other `servers`.
async fn wait_reach(
    machine: &Machine,
    client: &str,
    servers: &BTreeSet<String>,
    allowed: &BTreeSet<String>,
) -> Result<()> {
    let script = crate::policies::probe(&servers.iter().cloned().collect::<Vec<_>>().join(" "));
    until(&format!("{client} reaches exactly {allowed:?}"), async || {
        let line = format!("docker exec $(docker ps -qf name=shop.{client}.1) sh -c '{script}'");
        let reached = machine.shell(&line).await?;
        ensure!(reached.lines().eq(allowed), "{reached}");
        Ok(())
    })
    .await
}
