//! `netdbctl why` explains a name that doesn't lead to its container, and its advice leads to no other server.

use netdb_tests::{
    engines::{Engines, Machine},
    node::Node,
};

use crate::{
    docker::CREATE,
    outside::{HEALTHY, Outside, look_up},
    why::wait_output,
};

/// Runs `docker VERB` for a web server with the name and labels that Compose gives to a service of a project.
async fn compose(
    machine: &Machine,
    verb: &[&str],
    (project, service): (&str, &str),
    network: &str,
) {
    let labels = [&format!("project={project}"), &format!("service={service}"), "oneoff=False"]
        .map(|it| format!("--label=com.docker.compose.{it}"));
    let own = [format!("--name={project}-{service}-1"), format!("--network={network}")];
    let flags: Vec<&str> = labels.iter().chain(&own).map(String::as_str).collect();
    let (verb, more) = verb.split_at(1);
    machine.docker(&[verb, &flags, more, &["bb", "httpd", "-f"]].concat()).await.unwrap();
}

const RUN: &[&str] = &["run", "--detach"];

#[tokio::test]
async fn why_prefers_the_clients_project_and_explains_containers_that_lack_a_name() {
    let test = "why_prefers_the_clients_project_and_explains_containers_that_lack_a_name";
    let Some(engines) = Engines::start(test, 1).await.unwrap() else { return };
    let (machine, node) = (&engines.machines[0], &engines.cluster.nodes[0]);
    for network in ["proxy", "blog", "shop"] {
        machine.docker(&[&CREATE[..], &["null", network]].concat()).await.unwrap();
    }
    compose(machine, RUN, ("shop", "app"), "proxy").await;
    compose(machine, RUN, ("blog", "db"), "blog").await;
    let why = "why shop-app-1 db:80";
    wait_output(node, why, "belongs to project blog, not to shop").await;
    compose(machine, RUN, ("shop", "db"), "bridge").await;
    wait_output(node, why, "shop-db-1 on host n1 is only on Docker's default bridge").await;
    machine.docker(&["network", "connect", "shop", "shop-db-1"]).await.unwrap();
    let all =
        "the name matches service shop_db-n1 (network shop), service blog_db-n1 (network blog)";
    assert!(wait_output(node, why, all).await.contains("db is on network shop, but"));
    machine.docker(&["kill", "shop-db-1"]).await.unwrap();
    wait_output(node, why, "db is on network shop, but").await;

    let one_off = ["run", "--detach", "--name=job", "--network=proxy"];
    let labels = ["project=shop", "service=task", "oneoff=True"]
        .map(|it| format!("--label=com.docker.compose.{it}"));
    let words = [&one_off[..], &labels.each_ref().map(String::as_str), &["bb", "httpd", "-f"]];
    let id = machine.docker(&words.concat()).await.unwrap();
    wait_output(node, "why shop-app-1 task:80", "was started by `docker compose run`").await;
    wait_output(node, &format!("why {id} app:80"), "ok    connect").await;

    compose(machine, &["create", "--entrypoint=/missing"], ("shop", "broken"), "proxy").await;
    wait_output(node, "why shop-app-1 broken:80", "has never been started").await;
    machine.docker(&["start", "shop-broken-1"]).await.unwrap_err();
    wait_output(node, "why shop-app-1 broken:80", "Docker failed to start it: ").await;
    machine.container("agent", &["--network=host"], &[]).await.unwrap();
    wait_output(node, "why agent app:80", "To keep host mode, set `host_access`").await;
}

#[tokio::test]
async fn why_rejects_an_outside_answer_for_a_containers_name_and_keeps_a_vpns_resolver() {
    let test = "why_rejects_an_outside_answer_for_a_containers_name_and_keeps_a_vpns_resolver";
    let Some(mut engines) = Engines::start(test, 1).await.unwrap() else { return };
    let outside = Outside::start(&mut engines);
    let (machine, node) = (&engines.machines[0], &engines.cluster.nodes[0]);
    machine.docker(&[&CREATE[..], &["null", "shop"]].concat()).await.unwrap();
    let dns = format!("--dns={HEALTHY}");
    compose(machine, &["run", "--detach", &dns, "--dns-search=example"], ("shop", "app"), "shop")
        .await;
    compose(machine, RUN, ("shop", "web"), "shop").await;
    outside_answers_are_reported(machine, node).await;

    let edit = async |line: &str| {
        machine.docker(&["exec", "shop-app-1", "sh", "-c", line]).await.unwrap();
    };
    let why = "why shop-app-1 web:80";
    edit("chmod 600 /etc/resolv.conf").await;
    wait_output(node, why, "is not readable for all users").await;
    edit("chmod a+r /etc/resolv.conf").await;
    assert!(!wait_output(node, why, "ok    connect").await.contains("warn"));

    // The advice for a VPN's resolver must resolve containers, and must keep external lookups on that resolver.
    let pid = machine.pid("shop-app-1").await.unwrap();
    look_up(machine, pid, "private.example").await;
    let seen = outside.who_saw("private");
    assert!(!seen.is_empty() && seen.iter().all(|it| it.starts_with(HEALTHY)), "{seen:?}");
    edit("echo nameserver 127.0.0.1 > /etc/resolv.conf").await;
    let said = wait_output(node, why, "first pass its address with `dns:`").await;
    assert!(!said.contains("--resolv-conf"), "{said}");
    wait_output(node, "why shop-app-1 www.example:80", "check that the tunnel is up").await;
}

/// The outside resolver answers every name, like a wildcard record.
async fn outside_answers_are_reported(machine: &Machine, node: &Node) {
    let warning = "although a container has that name";
    compose(machine, &["create"], ("shop", "late"), "shop").await;
    let said = wait_output(node, "why shop-app-1 late:80", warning).await;
    assert!(said.contains("FAIL") && said.contains("shop-late-1"), "{said}");
    compose(machine, &["create"], ("blog", "nas"), "bridge").await;
    let said = wait_output(node, "why shop-app-1 nas:80", warning).await;
    assert!(said.contains("ok    connect"), "{said}");

    machine.docker(&["network", "create", "local"]).await.unwrap();
    machine.docker(&["network", "connect", "local", "shop-app-1"]).await.unwrap();
    machine.container("cache", &["--network=local"], &["httpd", "-f"]).await.unwrap();
    for name in ["printer", "cache"] {
        let said = wait_output(node, &format!("why shop-app-1 {name}:80"), "ok    name").await;
        assert!(said.contains("ok    connect"), "{said}");
    }
}
