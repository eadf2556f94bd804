//! `status` and `members` against a mock daemon that is complete, outdated or slow.

use std::{
    collections::BTreeMap,
    io::{self, BufRead, BufReader, Write},
    os::unix::net::UnixListener,
    thread,
};

use netnode_api::{hosts::HostEndpoint, keys::Rotation, paths};
use serde_json::{Value, json};

use super::overview::{MAX_QUERIED_HOSTS, from_all_hosts};
use crate::{Io, terminal::Terminal};

/// The mock daemon's JSON response for each URL path. If the value is `null`, the mock never responds.
type Routes = BTreeMap<&'static str, Value>;

/// The responses for a cluster of hosts `a`, `b` and `c`, where `c` is switched off. One container on `a` has two
/// endpoints.
fn cluster() -> Routes {
    let host = |name: &str| json!({ "id": name.repeat(32), "name": name });
    let member = |name: &str, state: &str| {
        json!({
            "id": name.repeat(32), "name": name, "address": "192.0.2.1:7940", "state": state,
            "generation": 7, "conflict": false, "is_self": name == "a",
        })
    };
    let endpoints = ["/run/web", "/run/web", "host"].map(|netns| json!({
            "id": "e", "name": "web", "aliases": [], "network": "n", "netns": netns, "interface": "eth0",
            "addresses": [], "mac": "", "published": [], "default_route": true, "gw_priority": 0,
            "state": { "state": "ready" },
        }));
    let all = endpoints.clone().map(|endpoint| HostEndpoint {
        host: serde_json::from_value(host("a")).unwrap(),
        endpoint: serde_json::from_value(endpoint).unwrap(),
    });
    let link = |to: &str, loss: u16| {
        json!({
            "to": to.repeat(32), "rtt_us": 650, "loss_permille": loss, "cut_off": false,
        })
    };
    let links = json!({ "host": host("a"), "links": [link("b", 25), link("c", 900)] });
    let status = json!({
        "version": "1", "node": "a".repeat(32), "name": "a", "cluster": "f", "address": "192.0.2.1:7940",
        "generation": 7, "uptime_ms": 18_000, "members": { "alive": 2, "failed": 1 }, "networks": [],
        "keys": { "keys": [], "rotation": Rotation::Idle, "live": 2, "stragglers": [] },
        "local_health": 0, "clock_offset_us": 0, "warnings": [],
    });
    Routes::from([
        (paths::STATUS, status),
        (
            paths::MEMBERS,
            json!([member("a", "alive"), member("b", "alive"), member("c", "failed")]),
        ),
        (
            paths::DOCTOR_FINDINGS,
            json!([{ "cause": "disk", "is_fault": true, "what": "full", "is_safe": false }]),
        ),
        (paths::ENDPOINTS, json!(endpoints)),
        (paths::ALL_ENDPOINTS, json!({ "endpoints": all, "silent": [host("c")] })),
        (paths::SERVICES, json!([])),
        (paths::NETWORKS, json!([])),
        (paths::LINKS, json!({ "hosts": [links], "silent": [host("c")] })),
    ])
}

fn serve(listener: &UnixListener, routes: &Routes) {
    let mut stalled = Vec::new();
    for mut stream in listener.incoming().flatten() {
        let lines = BufReader::new(&stream).lines().map_while(Result::ok);
        let request: String = lines.take_while(|line| !line.is_empty()).collect();
        let (code, body) = match routes.get(request.split(' ').nth(1).unwrap_or_default()) {
            Some(Value::Null) => {
                stalled.push(stream);
                continue;
            }
            Some(body) => ("200 OK", body.to_string()),
            None => ("404 Not Found", String::new()),
        };
        let _ = write!(stream, "HTTP/1.1 {code}\r\ncontent-length: {}\r\n\r\n{body}", body.len());
    }
}

async fn output(routes: Routes, command: &str, width: Option<usize>) -> String {
    let directory = tempfile::tempdir().unwrap();
    let socket = directory.path().join("s");
    let listener = UnixListener::bind(&socket).unwrap();
    thread::spawn(move || serve(&listener, &routes));
    let (mut out, mut err) = (Vec::new(), Vec::new());
    let terminal = Terminal { width, ..Terminal::default() };
    let mut io = Io { out: &mut out, err: &mut err, input: &mut io::empty(), terminal };
    // Set a very long client timeout, so that the test hangs if a command relies on it instead of on a shorter timeout.
    let args = ["netdbctl", "--timeout=600", "--socket", socket.to_str().unwrap(), command];
    let code = Box::pin(crate::run(args.map(Into::into), &mut io)).await;
    assert_eq!(code, 0, "{}", String::from_utf8_lossy(&err));
    String::from_utf8(out).unwrap()
}

#[tokio::test]
async fn status_on_a_terminal_shows_the_fault_count_in_its_first_line() {
    let text = output(cluster(), "status", Some(80)).await;
    let expected = [
        "health       1 fault; run `netdbctl doctor`",
        "hosts        2 up, 1 down (c)",
        "containers   1 on this host",
        "services     0 in the cluster",
        "networks     0",
        "uptime       18s",
        "packet loss  2.5% of control traffic to b (worst path)",
    ];
    assert!(text.starts_with(&expected.join("\n")), "{text}");
    assert!(text.ends_with("fault        full\n") && !text.contains("generation"), "{text}");
}

#[tokio::test]
async fn piped_status_and_members_output_keeps_the_keys_and_columns_that_scripts_rely_on() {
    let text = output(cluster(), "status", None).await;
    let keys: Vec<_> = text.lines().filter_map(|line| line.split(' ').next()).collect();
    let released = "node cluster address version up health clock members networks keys";
    assert_eq!(keys.join(" "), format!("{released} faults containers services loss warning"));
    assert!(text.contains("up         18s in generation 7\n"), "{text}");
    let text = output(cluster(), "members", None).await;
    let start =
        "NAME\tSTATE\tADDRESS\tID\tGENERATION\tRTT\tWAY\tLOSS\tCONTAINERS\na (this node)\talive";
    assert!(text.starts_with(start) && text.lines().count() == 4, "{text}");
}

#[tokio::test]
async fn members_command_shows_container_counts_and_packet_loss_for_responding_hosts() {
    let text = output(cluster(), "members", Some(80)).await;
    let expected = [
        "NAME           STATE   ADDRESS         CONTAINERS  LOSS  RTT  ID",
        "a (this host)  alive   192.0.2.1:7940           1     -    -  aaaaaaaa",
        "b              alive   192.0.2.1:7940           0  2.5%    -  bbbbbbbb",
        "c              failed  192.0.2.1:7940           -     -    -  cccccccc",
        "1 host needs attention. Run `netdbctl doctor` for details.",
    ];
    assert_eq!(text.lines().collect::<Vec<_>>(), expected);
}

#[tokio::test]
async fn status_reports_health_as_not_checked_if_the_daemon_lacks_the_api() {
    let mut routes = cluster();
    routes.retain(|path, _| [paths::STATUS, paths::MEMBERS].contains(path));
    for width in [None, Some(80)] {
        let text = output(routes.clone(), "status", width).await;
        assert!(text.contains("not checked") && text.matches("unknown").count() == 4, "{text}");
        assert!(output(routes.clone(), "members", width).await.contains("failed"));
    }
}

#[tokio::test]
async fn status_and_members_still_print_if_cluster_wide_queries_hang() {
    let mut routes = cluster();
    routes.extend([paths::LINKS, paths::ALL_ENDPOINTS].map(|path| (path, Value::Null)));
    assert!(output(routes.clone(), "status", Some(80)).await.contains("packet loss  unknown"));
    assert!(!output(routes, "members", Some(80)).await.contains('%'));
}

#[tokio::test]
async fn optional_per_host_statistics_are_skipped_above_the_cluster_size_limit() {
    assert_eq!(from_all_hosts(MAX_QUERIED_HOSTS, async { Ok(1) }).await, Some(1));
    assert_eq!(from_all_hosts(MAX_QUERIED_HOSTS + 1, async { Ok(1) }).await, None);
}
