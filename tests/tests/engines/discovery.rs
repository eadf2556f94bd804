//! The read-only Docker socket, used with `curl` from inside the containers that mount it.

use anyhow::{Result, ensure};
use netdb_tests::{
    engines::{Engines, Machine},
    node::Node,
    wait::until,
};
use serde_json::Value;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::UnixStream,
};

use crate::docker::{CREATE, wait_network};

pub(crate) const MOUNT: &str = "--volume=/run/netnode/docker.sock:/var/run/docker.sock:ro";
const CURL: &str = "/usr/bin/curl -s -m 20 --unix-socket /var/run/docker.sock";
const ENABLE: &str = "-l=traefik.enable=true";
const SECRET: &str = "marker-in-environment";

async fn create_networks([a, b]: [&Machine; 2], names: &[&str]) {
    for name in names {
        a.docker(&[&CREATE[..], &["null", name]].concat()).await.unwrap();
        wait_network(b, name, true).await;
    }
}

/// Starts an unprivileged container that mounts the read-only Docker socket, and the host's `/usr` so that it can run
/// `curl`.
async fn start_reader(on: &Machine, name: &str, network: &str) {
    let programs = ["-v=/usr:/usr:ro", "-v=/usr/lib:/lib:ro", "-v=/usr/lib64:/lib64:ro"];
    let flags = [&programs[..], &[MOUNT, "--user=65534", "--network", network]].concat();
    on.container(name, &flags, &[]).await.unwrap();
}

/// Starts a web server that answers `NAME-TEXT`, and ignores its stop signal.
async fn serve(on: &Machine, name: &str, text: &str, flags: &[&str]) {
    let script = format!("echo {name}-{text} >/www/index.html; httpd -f -h /www # {SECRET}");
    let environment = format!("--env=SECRET={SECRET}");
    on.container(name, &[flags, &["--expose=80", &environment]].concat(), &["sh", "-c", &script])
        .await
        .unwrap();
}

async fn ask(on: &Machine, reader: &str, request: &str) -> Result<String> {
    on.shell(&format!("docker exec {reader} {CURL} {request}")).await
}

/// Waits until the read-only Docker socket in the container `reader` lists exactly the `expected` labelled containers,
/// each written as `NAME@HOST`. Returns the listing.
async fn wait_listed(on: &Machine, reader: &str, expected: &[&str]) -> Vec<Value> {
    until(&format!("{reader} sees {expected:?}"), async || {
        let mut all: Vec<Value> =
            serde_json::from_str(&ask(on, reader, "http://d/v1.44/containers/json").await?)?;
        all.retain(|it| {
            it["Labels"].as_object().unwrap().len() > 1 || it["Labels"]["netnode.host"] != "n1"
        });
        let name = |it: &Value| {
            format!(
                "{}@{}",
                &it["Names"][0].as_str().unwrap()[1..],
                it["Labels"]["netnode.host"].as_str().unwrap()
            )
        };
        all.sort_by_key(name);
        ensure!(all.iter().map(name).eq(expected.iter().copied()), "{all:?}");
        Ok(all)
    })
    .await
    .unwrap()
}

/// The values of all rows that a node has.
async fn tables(node: &Node) -> String {
    let rows = node.client().rows(&netnode_api::rows::RowQuery::default()).await.unwrap();
    let rows = rows.collect().await.unwrap();
    rows.iter().map(|row| String::from_utf8_lossy(&row.value.0)).collect()
}

async fn wait_status(node: &Node, text: &str) {
    until(&format!("doctor says {text}"), async || {
        let said = node.netdbctl(&["doctor"]).await?;
        ensure!(said.code == Some(1) && said.stdout.contains(text), "{}", said.stdout);
        Ok(())
    })
    .await
    .unwrap();
}

#[tokio::test]
async fn the_read_only_docker_socket_lists_labelled_containers_and_exposes_no_secrets() {
    let engines = Engines::start(
        "the_read_only_docker_socket_lists_labelled_containers_and_exposes_no_secrets",
        2,
    )
    .await;
    let Some(engines) = engines.unwrap() else { return };
    let ([a, b], nodes) = (&engines.machines[..], &engines.cluster.nodes) else { panic!() };
    create_networks([a, b], &["proxy", "metrics"]).await;
    serve(
        b,
        "web",
        "b",
        &["--network=proxy", "-l=traefik.http.routers.web.rule=one", "-l=zone=private"],
    )
    .await;
    b.docker(&["network", "connect", "metrics", "web"]).await.unwrap();
    serve(b, "db", "b", &["--network=proxy"]).await;
    serve(b, "job", "b", &["--network=proxy", ENABLE, "-l=com.docker.compose.oneoff=True"]).await;
    serve(b, "exporter", "b", &["--network=metrics", "-l=prometheus.io/scrape=true"]).await;
    serve(b, "forgot", "b", &[ENABLE]).await;
    wait_unseen(&nodes[1], &[]).await;
    assert!(
        !tables(&nodes[1]).await.contains("traefik.http"),
        "labels are shared without a reader"
    );

    start_reader(a, "traefik", "proxy").await;
    start_reader(a, "prometheus", "metrics").await;
    wait_listed(a, "prometheus", &["exporter@n2", "web@n2"]).await;
    let web = &wait_listed(a, "traefik", &["web@n2"]).await[0];
    assert_eq!(web["Labels"]["zone"], "private");
    assert!(web["NetworkSettings"]["Networks"].as_object().unwrap().keys().eq(["proxy"]), "{web}");

    tokio::join!(check_mixed_service(a, &nodes[0]), check_unseen_containers(b, &nodes[1]));

    serve(a, "local", "a", &["-l=traefik.http.routers.web.rule=other"]).await;
    let large = format!("-l=traefik.large={}", "x".repeat(40_000));
    serve(b, "large", "b", &["--network=proxy", &large]).await;
    wait_listed(a, "traefik", &["local@n1"]).await;
    wait_status(
        &nodes[0],
        "web on n2 is hidden from this host's proxy, because it defines traefik.http.routers.web",
    )
    .await;
    wait_status(&nodes[1], "container large is hidden").await;

    let paths = "http://d/containers/json?all=1 http://d/containers/local/json http://d/containers/exporter/json";
    let said = [
        ask(a, "prometheus", paths).await.unwrap(),
        tables(&nodes[0]).await,
        tables(&nodes[1]).await,
    ];
    assert!(
        said.iter().all(|text| text.contains("prometheus.io") && !text.contains(SECRET)),
        "{said:?}"
    );
    tokio::join!(check_requests(a), check_unidentified_client(&nodes[0]));

    a.docker(&["rm", "--force", "traefik", "prometheus"]).await.unwrap();
    until("the labels are withdrawn", async || {
        ensure!(!tables(&nodes[1]).await.contains("traefik.http"));
        Ok(())
    })
    .await
    .unwrap();
}

#[tokio::test]
async fn a_proxy_using_the_read_only_docker_socket_keeps_its_routes_across_restarts_and_updates() {
    let engines = Engines::start(
        "a_proxy_using_the_read_only_docker_socket_keeps_its_routes_across_restarts_and_updates",
        2,
    )
    .await;
    let Some(mut engines) = engines.unwrap() else { return };
    let ([a, b], nodes) = (&engines.machines[..], &mut engines.cluster.nodes) else { panic!() };
    create_networks([a, b], &["proxy"]).await;
    let flags = ["--network=proxy", "-l=traefik.http.routers.web.rule=one"];
    serve(b, "web", "b", &flags).await;
    start_reader(a, "traefik", "proxy").await;
    let remote = wait_listed(a, "traefik", &["web@n2"]).await.remove(0);
    let follow =
        format!("docker exec -d traefik sh -c '{CURL} -N -m 600 http://d/events >/dev/shm/events'");
    let events = async || a.shell("docker exec traefik cat /dev/shm/events").await;

    nodes[0].terminate().await.unwrap();
    nodes[0].start().await.unwrap();
    let first = ask(a, "traefik", "http://d/containers/web/json").await.unwrap();
    assert!(first.contains("n2"), "the first answer after a restart lacks the container: {first}");
    a.shell(&follow).await.unwrap();
    until("the stream is open", async || {
        a.shell("docker exec traefik grep start /dev/shm/events").await
    })
    .await
    .unwrap();
    nodes[1].terminate().await.unwrap();
    nodes[1].start().await.unwrap();
    serve(b, "later", "b", &["--network=proxy", ENABLE]).await;
    serve(a, "web", "a", &flags).await;
    wait_listed(a, "traefik", &["later@n2", "web@n1", "web@n2"]).await;
    assert!(
        !events().await.unwrap().contains("die"),
        "a restart of the other host has hidden its container"
    );

    // Once the remote container gets its stop signal, requests to its address must be forwarded to the other replica,
    // even though the container itself could still answer.
    let address = remote["NetworkSettings"]["Networks"]["proxy"]["IPAddress"].as_str().unwrap();
    let answers = async |expected: &str| {
        let text =
            a.shell(&format!("docker exec traefik timeout 1 wget -qO- http://{address}/")).await?;
        ensure!(text == expected, "{text}");
        Ok(())
    };
    b.docker(&["kill", "--signal=TERM", "web"]).await.unwrap();
    until("the address is forwarded", async || answers("web-a").await).await.unwrap();
    assert!(events().await.unwrap().contains("die"));
    until("the forwarding ends", async || answers("web-b").await).await.unwrap();

    nodes[0].kill().unwrap();
    nodes[0].start().await.unwrap();
    wait_status(&nodes[0], "docker restart traefik").await;
    a.docker(&["restart", "traefik"]).await.unwrap();
    wait_listed(a, "traefik", &["later@n2", "web@n1"]).await;
}

/// Starts a second site whose implied Traefik service has the same name as that of `web` on the other host.
async fn check_mixed_service(on: &Machine, node: &Node) {
    serve(on, "web", "a", &["--network=none", "-l=traefik.http.routers.second.rule=two"]).await;
    wait_status(node, "have different routers, but share traefik.http.services.web").await;
    on.docker(&["rm", "--force", "web"]).await.unwrap();
}

/// Checks that requests are either answered as by Docker or refused.
async fn check_requests(on: &Machine) {
    for (request, expected) in [
        ("-X POST http://d/containers/local/stop", "403"),
        ("-X DELETE http://d/networks/proxy", "403"),
        ("http://d/containers/local/export", "403"),
        ("http://d/events?until=1", "400"),
        (r#"-G http://d/events --data-urlencode 'filters={"image":["a"]}'"#, "400"),
    ] {
        let status =
            ask(on, "traefik", &format!("-o /dev/null -w '%{{http_code}}' {request}")).await;
        assert_eq!(status.unwrap(), expected, "{request}");
    }
    let parse = |text: Result<String>| serde_json::from_str::<Value>(&text.unwrap()).unwrap();
    let local = parse(ask(on, "traefik", "http://d/containers/local/json").await);
    assert_eq!(local["State"].get("Health"), None);
    let request = r#"-G http://d/networks --data-urlencode 'filters={"name":["proxy"]}'"#;
    let networks = parse(ask(on, "traefik", request).await);
    assert!(networks.as_array().unwrap().iter().map(|it| &it["Name"]).eq(["proxy"]), "{networks}");

    let request = r#"-G http://d/events --data-urlencode 'filters={"container":["local"]}'"#;
    on.shell(&format!("docker exec -d traefik {CURL} -N -o /dev/shm/events {request}"))
        .await
        .unwrap();
    let first = until("the first event arrives", async || {
        on.shell("docker exec traefik grep -m1 start /dev/shm/events").await
    });
    assert_eq!(parse(first.await)["id"], local["Id"]);
}

/// Connects from outside the host's PID namespace, so that netnode finds no process, as if the client had exited.
async fn check_unidentified_client(node: &Node) {
    let socket = node.socket().with_extension("").join("docker.sock");
    let check = async |path: &str| {
        let mut stream = UnixStream::connect(&socket).await.unwrap();
        stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes()).await.unwrap();
        let mut status = [0; 12];
        stream.read_exact(&mut status).await.unwrap();
        assert_eq!(String::from_utf8_lossy(&status), "HTTP/1.0 403", "{path}");
    };
    tokio::join!(check("/containers/json"), check("/containers/web/json"), check("/events"));
    wait_status(node, "refused to list containers for an unidentified process").await;
}

/// Checks the notes about labelled containers on a host without a reader, where `forgot` runs on Docker's bridge.
async fn check_unseen_containers(on: &Machine, node: &Node) {
    let disabled =
        ["--network=none", "-l=traefik.enable=false", "-l=traefik.http.routers.off.rule=x"];
    on.container("disabled", &disabled, &[]).await.unwrap();
    on.container("home", &["--network=host", ENABLE], &[]).await.unwrap();
    let home = ("home", "it uses the host's network");
    wait_unseen(node, &[("forgot", "proxies read (metrics and proxy)"), home]).await;
    on.container("own-proxy", &["-v=/run/docker.sock:/docker.sock"], &[]).await.unwrap();
    wait_unseen(node, &[home]).await;
    let rename = "printf traefik >/proc/$$/comm; sleep 600 & wait";
    on.docker(&["exec", "--detach", "disabled", "sh", "-c", rename]).await.unwrap();
    wait_unseen(node, &[]).await;
}

/// Waits until `doctor` reports exactly these containers as unseen, each with its reason.
async fn wait_unseen(node: &Node, expected: &[(&str, &str)]) {
    let reported = until("doctor names the unseen containers", async || {
        let said = node.netdbctl(&["doctor"]).await?.stdout;
        let notes: Vec<_> = said.lines().filter(|it| it.contains("no proxy sees it")).collect();
        ensure!(notes.len() == expected.len(), "{said}");
        for (name, reason) in expected {
            ensure!(notes.iter().any(|it| it.contains(name) && it.contains(reason)), "{said}");
        }
        Ok(())
    });
    reported.await.unwrap();
}
