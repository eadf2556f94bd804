//! Tests that a container resolves its own names, and the names on its Docker network, from the moment that it starts.

use anyhow::ensure;
use netdb_tests::{
    engines::{Engines, Machine},
    wait::until,
};
use nix::sys::signal::Signal;

use crate::{
    docker::{CREATE, wait_network},
    docker_edits::wait_served,
};

/// A listen address: port 80 at the first address that `web` resolves to. The shell resolves the name, because the
/// server accepts only numeric addresses.
const OWN_NAME: &str = "$(nslookup -type=a web. | grep -m1 -o '10[.][0-9.]*$'):80";

/// Makes hosts share a project that has only external networks.
pub(crate) const REPLICATED: &str = "--label=netnode.replicated=true";

/// Starts a container of a Compose service on its networks, without the slow Compose 1.
pub(crate) async fn start(
    machine: &Machine,
    (project, service): (&str, &str),
    networks: &[&str],
    flags: &[&str],
    script: &str,
) -> String {
    let name = format!("{project}-{service}-1");
    let labels = [("project", project), ("service", service), ("oneoff", "False")];
    let labels = labels.map(|(label, value)| format!("--label=com.docker.compose.{label}={value}"));
    let mut words = vec!["create", "--stop-signal=KILL", "--name", &name];
    words.extend(["--network", networks[0], "--network-alias", service]);
    words.extend(labels.iter().map(String::as_str).chain(flags.iter().copied()));
    machine.docker(&[&words[..], &["bb", "sh", "-c", script]].concat()).await.unwrap();
    for network in &networks[1..] {
        machine.docker(&["network", "connect", "--alias", service, network, &name]).await.unwrap();
    }
    machine.docker(&["start", &name]).await.unwrap();
    name
}

/// Returns a container script that serves the text `page` over HTTP, listening on `at`.
pub(crate) fn serving(page: &str, at: &str) -> String {
    format!("echo {page} > /www/index.html; exec httpd -f -h /www -p {at}")
}

/// Waits until a command in a container prints this text.
async fn wait_output(machine: &Machine, container: &str, script: &str, expected: &str) {
    until(&format!("`{script}` prints {expected:?}"), async || {
        let output = machine.docker(&["exec", container, "sh", "-c", script]).await?;
        ensure!(output == expected, "{output:?}");
        Ok(())
    })
    .await
    .unwrap();
}

on_old_and_new_docker!(local_compose_names_take_precedence_even_after_restarts, 2);
async fn local_compose_names_take_precedence_even_after_restarts(mut engines: Engines) {
    let ([a, b], [node, _]) = (&mut engines.machines[..], &mut engines.cluster.nodes[..]) else {
        panic!()
    };
    a.docker(&[&CREATE[..], &["null", "shared"]].concat()).await.unwrap();
    a.docker(&["network", "create", "app_default"]).await.unwrap();
    wait_network(b, "shared", true).await;
    start(b, ("other", "redis"), &["shared"], &[], &serving("foreign", "80")).await;
    start(b, ("app", "web"), &["shared"], &[REPLICATED], &serving("b", OWN_NAME)).await;
    b.container("client", &["--network=shared"], &[]).await.unwrap();
    // This server resolves its own service name and binds to the result. It therefore starts only if the name resolves
    // to the container itself, not to the service's virtual IP or to the other replica.
    let always = ["--restart=always"];
    let web =
        start(a, ("app", "web"), &["shared"], &[always[0], REPLICATED], &serving("a", OWN_NAME))
            .await;
    wait_served(b, "web", &["a", "b"]).await;
    let own = "for n in $(seq 12); do wget -qO- http://web/; done | uniq";
    wait_output(a, &web, own, "a").await;
    wait_output(
        a,
        &web,
        "for n in $(seq 20); do wget -qO- http://app_web/; done | sort -u | xargs",
        "a b",
    )
    .await;

    start(a, ("app", "redis"), &["app_default"], &always, &serving("own", "80")).await;
    let ask = "until wget -qO- http://redis/ >> /tmp/first; do :; done; exec sleep 3600";
    let worker = start(a, ("app", "worker"), &["app_default", "shared"], &always, ask).await;
    wait_output(a, &worker, "cat /tmp/first", "own").await;
    node.kill().unwrap();
    node.start().await.unwrap();
    let answer = a.docker(&["exec", &worker, "wget", "-qO-", "http://redis/"]).await;
    assert_eq!(answer.unwrap(), "own");
    // After a restart, Docker starts `--restart=always` containers before its API answers. Their own names must resolve
    // even then.
    a.end("dockerd", Signal::SIGTERM).await.unwrap();
    a.start_docker(&[]).await.unwrap();
    wait_served(b, "web", &["a", "b"]).await;
    assert_eq!(a.docker(&["inspect", "--format={{.RestartCount}}", &web]).await.unwrap(), "0");
    wait_output(a, &worker, "wget -qO- http://redis/", "own").await;
    // Remove the `redis` container on the worker's first network. As with Docker's own networks, the name must then
    // resolve to the `redis` on the worker's next network.
    a.docker(&["rm", "--force", "app-redis-1"]).await.unwrap();
    wait_output(a, &worker, "wget -qO- http://redis/", "foreign").await;
    stopped_service_yields_only_to_the_clients_project(b).await;
}

/// Requires the `redis` of the project `other` to run on the network `shared`.
async fn stopped_service_yields_only_to_the_clients_project(host: &Machine) {
    host.docker(&[&CREATE[..], &["null", "store"]].concat()).await.unwrap();
    start(host, ("shop", "redis"), &["store"], &[], &serving("shop", "80")).await;
    let shop = start(host, ("shop", "job"), &["shared", "store"], &[], "sleep 3600").await;
    let other = start(host, ("other", "job"), &["shared", "store"], &[], "sleep 3600").await;
    host.docker(&["stop", "other-redis-1"]).await.unwrap();
    wait_output(host, &shop, "wget -qO- http://redis/", "shop").await;
    wait_output(host, &other, "wget -qO- http://redis/ 2>/dev/null || echo down", "down").await;
}
