//! Tests that two Compose projects on one network keep their own databases, although both call them `db`.

use std::fs;

use anyhow::ensure;
use netdb_tests::{
    engines::{Engines, Machine},
    node::Node,
    wait::{WAIT_TIMEOUT, until, until_in},
};
use netnode_api::{services::UpdateService, values::DATA_LABEL};
use nix::sys::signal::Signal;
use serde_json::Value;

use crate::{
    compose_names::{serving, start},
    docker::{CREATE, wait_network},
    guides::save,
    vendor_networks::{self, run},
};

/// Records every answer from the container's first moment.
const RECORD: &str = "while :; do timeout 2 wget -qO- http://db/ >>/tmp/all; sleep 0.2; done";

/// `app` records every answer like [`RECORD`].
const PLACED_FILE: &str = r#"services:
  db: { image: bb, stop_signal: KILL, command: "sh -c 'echo shop >/www/index.html; exec httpd -f -h /www'" }
  app:
    image: bb
    stop_signal: KILL
    command: "sh -c 'while :; do timeout 2 wget -qO- http://db/ >>/tmp/all; sleep 0.2; done'"
    networks: [default, shared]
networks: { shared: { external: true } }
"#;

async fn start_db(machine: &Machine, project: &str, network: &str) {
    let flags =
        ["--volume", &format!("{project}:/data"), "--network-alias=sql", "--restart=always"];
    start(machine, (project, "db"), &[network], &flags, &serving(project, "80")).await;
}

/// Waits until ten requests to a name all reach one project, or all fail.
async fn wait_reached(machine: &Machine, container: &str, name: &str, expected: &str) {
    let script = format!(
        "for n in $(seq 10); do timeout 2 wget -qO- http://{name}/ 2>/dev/null || echo failed; done | sort -u"
    );
    until(&format!("{name} is {expected} in {container}"), async || {
        let output = machine.docker(&["exec", container, "sh", "-c", &script]).await?;
        ensure!(output == expected, "{output:?}");
        Ok(())
    })
    .await
    .unwrap();
}

async fn wait_output(node: &Node, line: &str, text: &str) -> String {
    until(text, async || {
        let said = node.netdbctl(&line.split(' ').collect::<Vec<_>>()).await?.stdout;
        let said = said.split_whitespace().collect::<Vec<_>>().join(" ");
        ensure!(said.contains(text), "{said}");
        Ok(said)
    })
    .await
    .unwrap()
}

async fn wait_removed(node: &Node, service: &str) {
    until_in(4 * WAIT_TIMEOUT, "the unused service is removed", async || {
        ensure!(node.client().service(service).await.is_err());
        Ok(())
    })
    .await
    .unwrap();
}

/// Starts the database of the project `one` on the first host, and waits until the second host knows it.
async fn start_first_project(engines: &Engines) {
    let [a, b] = &engines.machines[..] else { panic!() };
    a.docker(&[&CREATE[..], &["null", "shared"]].concat()).await.unwrap();
    wait_network(b, "shared", true).await;
    start_db(a, "one", "shared").await;
    b.container("proxy", &["--network=shared"], &[]).await.unwrap();
    wait_reached(b, "proxy", "db", "one").await;
}

on_old_and_new_docker!(a_shared_name_stays_with_the_clients_project_or_the_oldest_data, 2);
async fn a_shared_name_stays_with_the_clients_project_or_the_oldest_data(mut engines: Engines) {
    start_first_project(&engines).await;
    let ([a, b], [n1, n2]) = (&mut engines.machines[..], &engines.cluster.nodes[..]) else {
        panic!()
    };
    let one = start(a, ("one", "app"), &["shared"], &[], "sleep 3600").await;
    start_db(b, "two", "shared").await;
    let two = start(b, ("two", "app"), &["shared"], &["--restart=always"], RECORD).await;
    for name in ["db", "tasks.db", "sql"] {
        wait_reached(b, &two, name, "two").await;
        wait_reached(b, "proxy", name, "one").await;
    }
    let said = wait_output(n2, "doctor", "such as proxy, reach one_db").await;
    assert!(said.contains("no faults"), "{said}");
    wait_output(n2, "service ls", "one_db-n1 already uses the DNS name db outside project two-n2")
        .await;
    assert!(
        !wait_output(n2, "why two-app-1 db:80", "is service two_db").await.contains("ambiguous")
    );

    // Docker restarts containers before its API can report their projects.
    b.end("dockerd", Signal::SIGTERM).await.unwrap();
    b.start_docker(&[]).await.unwrap();
    wait_reached(b, &two, "db", "two").await;
    assert_eq!(b.docker(&["exec", &two, "sort", "-u", "/tmp/all"]).await.unwrap(), "two");
    b.docker(&["start", "proxy"]).await.unwrap();

    // The plugin removes unused services together, so the end of `one_job` shows that `one_db` has been kept.
    let job = start(a, ("one", "job"), &["shared"], &[], "sleep 3600").await;
    wait_output(n1, "service ls", "one_job").await;
    a.docker(&["rm", "--force", "one-db-1", &job]).await.unwrap();
    for name in ["db", "sql"] {
        wait_reached(a, &one, name, "failed").await;
        wait_reached(b, "proxy", name, "failed").await;
    }
    wait_output(
        n2,
        "doctor",
        "fault container: the name db on network shared does not work for proxy",
    )
    .await;
    wait_output(n2, "why proxy db:80", "It leads to service one_db-n1, even while").await;
    assert!(!wait_output(n1, "why one-app-1 sql:80", "one_db").await.contains("firewall"));
    wait_removed(n1, "one_job").await;
    wait_reached(b, "proxy", "db", "failed").await;
    n2.client().remove_service("one_db").await.unwrap();
    wait_reached(b, "proxy", "db", "two").await;
    wait_output(n2, "doctor", "no faults").await;
}

#[tokio::test]
async fn a_placed_application_never_reaches_another_project_before_its_database_exists() {
    let test = "a_placed_application_never_reaches_another_project_before_its_database_exists";
    let Some(engines) = vendor_networks::start(test).await else { return };
    start_first_project(&engines).await;
    let ([a, b], node) = (&engines.machines[..], &engines.cluster.nodes[1]) else { panic!() };
    save([a, b], "shop/compose.yml", PLACED_FILE);
    run(b, "netdbctl compose place app && docker compose up -d").await;
    wait_reached(b, "shop-app-1", "db", "failed").await;
    wait_output(node, "why shop-app-1 db:80", "is the name of a service in the project of").await;
    run(a, "netdbctl compose place db && docker compose up -d").await;
    wait_reached(b, "shop-app-1", "db", "shop").await;
    assert_eq!(run(b, "docker exec shop-app-1 grep -c one /tmp/all || :").await, "0");
}

#[tokio::test]
async fn a_service_with_an_anonymous_volume_keeps_its_name_only_for_its_own_project() {
    let test = "a_service_with_an_anonymous_volume_keeps_its_name_only_for_its_own_project";
    let Some(engines) = Engines::start(test, 1).await.unwrap() else { return };
    let (a, node) = (&engines.machines[0], &engines.cluster.nodes[0]);
    a.docker(&[&CREATE[..], &["null", "shared"]].concat()).await.unwrap();
    a.container("proxy", &["--network=shared"], &[]).await.unwrap();
    for project in ["blue", "green"] {
        start(a, (project, "web"), &["shared"], &["--volume=/data"], &serving(project, "80")).await;
        wait_output(node, "service ls", &format!("{project}_web")).await;
    }
    let app = start(a, ("blue", "app"), &["shared"], &[], "sleep 3600").await;
    let job = start(a, ("blue", "job"), &["shared"], &[], "sleep 3600").await;
    wait_output(node, "service ls", "blue_job").await;
    wait_reached(a, "proxy", "web", "blue").await;

    a.docker(&["rm", "--force", "blue-web-1", &job]).await.unwrap();
    wait_reached(a, "proxy", "web", "green").await;
    wait_removed(node, "blue_job").await;
    wait_reached(a, &app, "web", "failed").await;
    let green = node.client().service("green_web").await.unwrap().service;
    assert!(!green.labels.contains_key(DATA_LABEL), "a review has marked the service");
    let said = wait_output(node, "doctor", "`netdbctl service rm blue_web-n1`").await;
    assert!(said.contains("no faults"), "{said}");

    node.client().remove_service("blue_web").await.unwrap();
    wait_reached(a, &app, "web", "green").await;
    until("the note is gone", async || {
        ensure!(!node.netdbctl(&["doctor"]).await?.stdout.contains("blue_web"));
        Ok(())
    })
    .await
    .unwrap();
}

on_old_and_new_docker!(a_container_from_before_the_upgrade_keeps_its_database_until_recreated, 2);
async fn a_container_from_before_the_upgrade_keeps_its_database_until_recreated(
    mut engines: Engines,
) {
    start_first_project(&engines).await;
    let (b, node) = (&mut engines.machines[1], &mut engines.cluster.nodes[1]);
    // The database of `two` is on a bridge, which comes after `shared` in Docker's order.
    b.docker(&["network", "create", "two_default"]).await.unwrap();
    start_db(b, "two", "two_default").await;
    let start_app = async |b: &Machine| {
        start(b, ("two", "app"), &["shared", "two_default"], &["--restart=always"], "sleep 3600")
            .await
    };
    let app = start_app(b).await;
    wait_reached(b, &app, "db", "two").await;

    start(b, ("two", "queue"), &["shared"], &["--volume=queue:/data"], "sleep 3600").await;
    wait_output(node, "service inspect two_queue", DATA_LABEL).await;
    let unlabel = UpdateService { unlabel: vec![DATA_LABEL.into()], ..UpdateService::default() };
    node.client().update_service("two_queue", &unlabel).await.unwrap();
    node.terminate().await.unwrap();
    make_state_of_older_release(node);
    node.start().await.unwrap();
    wait_output(node, "service inspect two_queue", DATA_LABEL).await;
    wait_reached(b, &app, "db", "one").await;
    let switch = "in container two-app-1, the name db still leads to service one_db";
    wait_output(node, "doctor", &format!("fault container: {switch}")).await;
    wait_output(node, "why two-app-1 db:80", "the name db still leads to service one_db").await;

    // The saved inventory is only a cache, which a power cut can destroy.
    b.end("dockerd", Signal::SIGTERM).await.unwrap();
    node.terminate().await.unwrap();
    fs::write(node.state_dir().join("docker-containers.json"), "").unwrap();
    node.start().await.unwrap();
    b.start_docker(&[]).await.unwrap();
    wait_output(node, "doctor", switch).await;
    wait_reached(b, &app, "db", "one").await;

    b.docker(&["rm", "--force", &app]).await.unwrap();
    start_app(b).await;
    wait_reached(b, &app, "db", "two").await;
    wait_output(node, "doctor", "no faults").await;
    b.docker(&["stop", "two-db-1"]).await.unwrap();
    wait_reached(b, &app, "db", "failed").await;
    wait_output(node, "why two-app-1 db:80", "is the name of a service in the project of").await;
}

/// Removes the fields that release 0.4.0 doesn't write.
fn make_state_of_older_release(node: &Node) {
    let edit = |file: &str, change: fn(&mut serde_json::Map<String, Value>)| {
        let path = node.state_dir().join(file);
        let mut content = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
        change(&mut content);
        fs::write(path, Value::Object(content).to_string()).unwrap();
    };
    edit("docker.json", |all| assert!(all.remove("upgraded_at_us").is_some()));
    edit("docker-containers.json", |all| {
        for container in all.values_mut().filter_map(Value::as_object_mut) {
            container.retain(|field, _| field != "prefers_project" && field != "project_names");
        }
    });
}
