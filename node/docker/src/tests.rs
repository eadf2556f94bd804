//! Runs the whole plugin against stand-ins for Docker and netnode, and injects panics through `check_rules`.

use std::fs;

use netnode_api::{endpoints::Endpoint, paths};
use netnode_lifecycle::stored::{Link, StoredNetwork};
use tempfile::TempDir;
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::{UnixListener, UnixStream},
    task::JoinHandle,
    time::{sleep, timeout},
};

use super::*;

/// How long a test waits. It is shorter than the plugin's own request timeout, so a connection that closes within this
/// time was cancelled and did not time out.
const DEADLINE: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

#[tokio::test]
async fn a_panic_in_a_sync_or_a_request_is_reported_and_the_plugin_continues() {
    let (_folder, config) = host();
    serve(&config.node, node_response);
    serve(&config.engine, |path| engine_response(path, &json!({})));
    let running = tokio::spawn(run(config.clone()));
    let is_report = |note: &Note| note.what.contains("synchronise container c1: internal error");
    wait_until(|| config.notes.all().iter().any(is_report)).await;

    let join = json!({ "NetworkID": "d1", "EndpointID": "e1", "SandboxKey": "/sandbox" });
    let answer = call(&config, "NetworkDriver.Join", &join).await;
    assert!(answer.contains("internal error in netnode"), "{answer}");
    assert!(call(&config, "Plugin.Activate", &Value::Null).await.contains("NetworkDriver"));
    assert!(!running.is_finished());
}

#[tokio::test]
async fn a_panic_in_the_service_reconciliation_loop_stops_the_plugin_which_restarts_cleanly() {
    let (_folder, config) = host();
    let engine =
        serve(&config.engine, |path| engine_response(path, &json!({ "netnode.service": "web" })));
    let ended = timeout(DEADLINE, tokio::spawn(run(config.clone()))).await.unwrap();
    assert!(ended.unwrap_err().is_panic());
    assert!(!config.plugin.exists());

    engine.abort();
    serve(&config.node, node_response);
    config.notes.set("docker:e1", "c1", vec![Note::fault("from the first run")]);
    tokio::spawn(run(config.clone()));
    assert!(call(&config, "Plugin.Activate", &Value::Null).await.contains("NetworkDriver"));
    assert!(!config.inventory.read().is_connected());
    assert_eq!(config.notes.of_endpoint("docker:e1"), []);
}

#[tokio::test]
async fn in_flight_requests_are_cancelled_when_the_plugin_stops() {
    let (_folder, config) = host();
    let node = UnixListener::bind(&config.node).unwrap();
    let running = tokio::spawn(run(config.clone()));
    let endpoint = json!({ "NetworkID": "d1", "EndpointID": "e1" });
    let _request = send(&config, "NetworkDriver.DeleteEndpoint", &endpoint).await;
    let mut stalled = loop {
        let (path, mut stream) = accept(&node).await;
        if path.ends_with("e1") {
            break stream;
        }
        send_response(&mut stream, node_response(&path)).await;
    };
    running.abort();
    timeout(DEADLINE, stalled.read_to_end(&mut Vec::new())).await.unwrap().unwrap();
}

#[tokio::test]
async fn shutdown_waits_for_a_hand_over_and_then_answers_every_connected_client() {
    let (_folder, config) = host();
    let node = UnixListener::bind(&config.node).unwrap();
    tokio::spawn(run(config.clone()));
    let env = Arc::new(Env::new(config.clone()));
    let hand_overs = HandOvers::default();
    hand_overs.start(&env, "e2".into(), "/sandbox".into());
    let (mut hand_over, mut is_serving) = (None, false);
    while hand_over.is_none() || !is_serving {
        match accept(&node).await {
            (path, stream) if path.ends_with("e2") => hand_over = Some(stream),
            (path, mut stream) => {
                is_serving |= path == paths::STATUS;
                send_response(&mut stream, node_response(&path)).await;
            }
        }
    }
    serve_on(node, node_response);
    let mut silent = UnixStream::connect(&config.plugin).await.unwrap();
    let mut drain = Box::pin(config.shutdown.drain());
    assert!(futures_util::FutureExt::now_or_never(&mut drain).is_none());
    assert!(call(&config, "NetworkDriver.EndpointOperInfo", &Value::Null).await.contains("Value"));

    hand_overs.cancel("e2");
    tokio::select! {
        () = &mut drain => panic!("a client is still connected"),
        () = wait_until(|| !config.plugin.exists()) => {}
    }
    silent.write_all(b"POST /Plugin.Activate HTTP/1.1\r\nHost: a\r\n\r\n").await.unwrap();
    let mut response = String::new();
    silent.read_to_string(&mut response).await.unwrap();
    assert!(response.contains("NetworkDriver"), "{response}");
    drain.await;
}

#[tokio::test(start_paused = true)]
async fn shutdown_ends_before_docker_gives_up_even_if_a_request_hangs() {
    let shutdown = Shutdown::default();
    let (_request, _server) = (shutdown.begin_activity(), shutdown.closing());
    timeout(Duration::from_secs(15), shutdown.drain()).await.unwrap();
}

#[tokio::test]
async fn dockers_handshake_gets_no_response_from_a_daemon_that_fails_to_start() {
    let (_folder, config) = host();
    let node = UnixListener::bind(&config.node).unwrap();
    let running = tokio::spawn(run(config.clone()));
    let mut request = send(&config, "Plugin.Activate", &Value::Null).await;
    for _ in 0..3 {
        while timeout(DEADLINE, accept(&node)).await.unwrap().0 != paths::STATUS {}
    }
    running.abort();
    assert_eq!(request.read(&mut [0]).await.unwrap_or(0), 0);
}

#[tokio::test]
async fn join_sets_the_names_and_the_rules_in_one_request() {
    let (_folder, config) = host();
    serve(&config.engine, |path| engine_response(path, &json!({ "netnode.allow": "none" })));
    let node = UnixListener::bind(&config.node).unwrap();
    let plugin = Plugin::new(&Config { check_rules: |_| None, ..config });
    let first_change = async {
        loop {
            let (path, mut stream) = accept(&node).await;
            let (mut line, mut body) = (String::new(), Vec::new());
            while stream.read_line(&mut line).await.unwrap() > "\r\n".len() {
                if let Some(length) = line.strip_prefix("content-length:") {
                    body.resize(length.trim().parse().unwrap(), 0);
                }
                line.clear();
            }
            stream.read_exact(&mut body).await.unwrap();
            if path.ends_with("e1") && !body.is_empty() {
                break serde_json::from_slice::<Value>(&body).unwrap();
            }
            match node_response(&path) {
                None => {
                    stream
                        .write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")
                        .await
                        .unwrap();
                }
                body => send_response(&mut stream, body).await,
            }
        }
    };
    let join = json!({ "NetworkID": "d1", "EndpointID": "e1", "SandboxKey": "/sandbox" });
    let change = tokio::select! {
        change = first_change => change,
        joined = plugin.join(serde_json::from_value(join).unwrap()) => panic!("{joined:?}"),
    };
    assert_eq!(change["name"], "c1");
    assert_eq!(change["policy"]["allow"], "none");
    assert_eq!(change["require_enforcement"], true);
}

#[tokio::test]
async fn the_steps_of_a_join_share_one_list_of_dockers_networks() {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use crate::{
        containers::{gateway, joining::Joining},
        engine::ApiState,
    };
    static LISTINGS: AtomicUsize = AtomicUsize::new(0);
    let (_folder, config) = host();
    serve(&config.node, node_response);
    serve(&config.engine, |path| {
        LISTINGS.fetch_add(usize::from(path == "/networks"), Ordering::Relaxed);
        engine_response(path, &json!({}))
    });
    let env = Env::new(config);
    let container = env.engine.container_summary("c1").await.unwrap();
    let joining = Joining::new(container, ApiState::Serving);
    let endpoint = Endpoint { addresses: vec!["fd00::2/64".into()], ..Endpoint::default() };
    assert_eq!(joining.networks(&env).await.unwrap().len(), 1);
    gateway::prepare(&env, ("docker:e1", &endpoint), ("/sandbox", &[]), &joining).await.unwrap();
    assert_eq!(LISTINGS.load(Ordering::Relaxed), 1);
}

#[tokio::test]
async fn a_silent_engine_counts_as_starting_only_after_it_has_activated_the_plugin() {
    use crate::engine::{ApiState, Engine};
    let (_folder, config) = host();
    let (_silent, engine) =
        (UnixListener::bind(&config.engine).unwrap(), Engine::new(&config.engine));
    assert_eq!(engine.api_state().await, ApiState::Unreachable);
    engine.record_activation();
    assert_eq!(engine.api_state().await, ApiState::Starting);
}

#[tokio::test]
async fn a_container_that_starts_before_dockers_api_is_blocked_unless_it_is_known_to_have_no_rule()
{
    use crate::{
        containers::{access::Policies, joining::Joining},
        engine::ApiState,
    };
    for (api, table, is_blocked) in [
        (ApiState::Starting, "kept-policy-rules", true),
        (ApiState::Starting, "policy-rules", true),
        (ApiState::Starting, "x", false),
        (ApiState::Unreachable, "x", true),
    ] {
        let (_folder, config) = host();
        let mut overlay = linked_network();
        overlay.settings.driver = "overlay".to_owned();
        fs::write(&config.state, json!({ "networks": { "d1": overlay } }).to_string()).unwrap();
        let (node, env) = (UnixListener::bind(&config.node).unwrap(), Env::new(config));
        let row = json!({
            "network": "_cluster", "table": table, "lifetime": "cluster", "key": "k", "value": "",
            "dot": { "node": "a1", "generation": 1, "attachment": 1, "sequence": 1 },
            "stamp_us": 0, "age_ms": 0, "state": "alive",
        });
        let daemon = async {
            loop {
                let (path, mut stream) = accept(&node).await;
                let body = if path == paths::NETWORKS {
                    "[]".to_owned()
                } else if path.split(['?', '&']).any(|it| it == format!("table={table}")) {
                    format!("{row}\n")
                } else {
                    String::new()
                };
                let head = format!("HTTP/1.1 200 OK\r\nContent-Length: {}", body.len());
                stream.write_all(format!("{head}\r\n\r\n{body}").as_bytes()).await.unwrap();
            }
        };
        let join = json!({ "NetworkID": "d1", "EndpointID": "e1", "SandboxKey": "/sandbox" });
        let (join, endpoint) = (serde_json::from_value(join).unwrap(), Endpoint::default());
        let (policies, joining) = (Policies::default(), Joining::new(None, api));
        let policy = tokio::select! {
            never = daemon => never,
            policy = policies.admit(&env, &join, &endpoint, &joining) => policy.unwrap(),
        };
        assert_eq!(policy.is_some_and(|it| it.pending), is_blocked, "{table}");
    }
}

#[tokio::test]
async fn a_refused_endpoint_releases_its_reserved_addresses() {
    let (_folder, config) = host();
    let (node, plugin) = (UnixListener::bind(&config.node).unwrap(), Plugin::new(&config));
    let reservation = |mac| {
        let key = Some(keys::reservation_key("n1", mac));
        Endpoint { key, network: "n1".into(), ..Endpoint::default() }
    };
    let removal = async {
        loop {
            let (path, mut stream) = accept(&node).await;
            let body = match path.as_str() {
                paths::ENDPOINTS => json!([reservation("other"), reservation("own")]),
                paths::STATUS => node_response(&path).unwrap(),
                _ if path.starts_with(paths::ENDPOINTS) => break path,
                _ => Value::Null,
            };
            send_response(&mut stream, Some(body)).await;
        }
    };
    let create =
        json!({ "NetworkID": "unknown", "EndpointID": "e1", "Interface": { "MacAddress": "own" } });
    let create = create.to_string();
    tokio::select! {
        biased;
        path = removal => assert!(path.ends_with("own"), "{path}"),
        result = plugin.dispatch("NetworkDriver.CreateEndpoint", create.as_bytes()) => panic!("{result:?}"),
    }
}

/// Builds a plugin configuration whose state has the network `d1`, and whose `check_rules` callback always panics.
pub(crate) fn host() -> (TempDir, Config) {
    let folder = tempfile::tempdir().unwrap();
    let config = Config {
        plugin: folder.path().join("netnode.sock"),
        engine: folder.path().join("engine.sock"),
        node: folder.path().join("node.sock"),
        state: folder.path().join("docker.json"),
        cleanup_period: Duration::from_mins(1),
        notes: Notes::default(),
        inventory: Inventory::default(),
        api: folder.path().join("docker.sock"),
        check_rules: |_| panic!("injected"),
        check_intent: |_, _| None,
        shutdown: Shutdown::default(),
    };
    fs::write(&config.state, json!({ "networks": { "d1": linked_network() } }).to_string())
        .unwrap();
    (folder, config)
}

pub(crate) fn linked_network() -> StoredNetwork {
    StoredNetwork { link: Link::Linked("net".into(), "n1".into()), ..StoredNetwork::default() }
}

/// Docker with the running container `c1`, whose endpoint on `d1` is `e1`.
fn engine_response(path: &str, labels: &Value) -> Option<Value> {
    let settings = json!({ "Networks": { "net": { "NetworkID": "d1", "EndpointID": "e1" } } });
    Some(match path.split('?').next()? {
        "/_ping" => json!("OK"),
        "/version" => json!({ "Version": "28.5.2" }),
        "/networks" => json!([{ "Id": "d1", "Name": "net" }]),
        "/networks/d1" => json!({ "Containers": { "c1": { "EndpointID": "e1", "Name": "c1" } } }),
        "/containers/json" => json!([{
            "Id": "c1", "Names": ["/c1"], "State": "running", "Labels": labels, "NetworkSettings": settings,
        }]),
        "/containers/c1/json" => json!({
            "Id": "c1", "Name": "/c1", "State": { "Running": true }, "NetworkSettings": settings,
        }),
        _ => return None,
    })
}

pub(crate) fn node_response(path: &str) -> Option<Value> {
    if path == paths::STATUS {
        return Some(json!({
            "version": "", "node": "a1", "name": "h1", "cluster": "", "address": "", "generation": 1,
            "uptime_ms": 0, "members": {}, "networks": [], "local_health": 0, "clock_offset_us": 0,
            "warnings": [], "keys": { "keys": [], "rotation": { "step": "idle" }, "live": 1 },
        }));
    }
    if path == paths::PROJECTS {
        return Some(json!(netnode_api::compose::Projects::default()));
    }
    path.ends_with("e1").then(|| json!(Endpoint { network: "n1".into(), ..Endpoint::default() }))
}

/// Serves JSON on a socket. A path without a response gets a stream that stays open and empty.
pub(crate) fn serve(socket: &Path, respond: fn(&str) -> Option<Value>) -> JoinHandle<()> {
    serve_on(UnixListener::bind(socket).unwrap(), respond)
}

fn serve_on(listener: UnixListener, respond: fn(&str) -> Option<Value>) -> JoinHandle<()> {
    tokio::spawn(async move {
        let mut open = Vec::new();
        loop {
            let (path, mut stream) = accept(&listener).await;
            send_response(&mut stream, respond(&path)).await;
            open.push(stream);
        }
    })
}

async fn send_response(stream: &mut BufReader<UnixStream>, body: Option<Value>) {
    let rest = match body.map(|body| body.to_string()) {
        Some(body) => format!("Content-Length: {}\r\n\r\n{body}", body.len()),
        None => "Transfer-Encoding: chunked\r\n\r\n".to_owned(),
    };
    // The plugin may have abandoned the request.
    let _ = stream.write_all(format!("HTTP/1.1 200 OK\r\n{rest}").as_bytes()).await;
}

/// Returns the path and the connection of the next request.
async fn accept(listener: &UnixListener) -> (String, BufReader<UnixStream>) {
    let (mut stream, mut line) =
        (BufReader::new(listener.accept().await.unwrap().0), String::new());
    stream.read_line(&mut line).await.unwrap();
    (line.split(' ').nth(1).unwrap_or_default().to_owned(), stream)
}

async fn send(config: &Config, method: &str, body: &Value) -> UnixStream {
    wait_until(|| config.plugin.exists()).await;
    let (mut stream, body) = (UnixStream::connect(&config.plugin).await.unwrap(), body.to_string());
    let head = format!("POST /{method} HTTP/1.1\r\nHost: a\r\nContent-Length: {}", body.len());
    stream.write_all(format!("{head}\r\n\r\n{body}").as_bytes()).await.unwrap();
    stream
}

async fn call(config: &Config, method: &str, body: &Value) -> String {
    let (mut stream, mut answer) = (send(config, method, body).await, String::new());
    timeout(DEADLINE, stream.read_to_string(&mut answer)).await.unwrap().unwrap();
    answer
}

async fn wait_until(is_done: impl Fn() -> bool) {
    let poll = async {
        while !is_done() {
            sleep(POLL_INTERVAL).await;
        }
    };
    timeout(DEADLINE, poll).await.unwrap();
}
