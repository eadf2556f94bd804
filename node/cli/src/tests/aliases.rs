//! Alternative command names, and the ways to select an endpoint.

use netnode_api::endpoints::Endpoint;
use serde_json::{Value, json};

use super::{exit, mock_daemon, run_line};

/// Returns the exit code, all output, and the requests that the daemon received.
async fn run_with(line: &str, responses: &[(u16, Value)]) -> (u8, String, Vec<String>) {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("s");
    let responses = responses.iter().map(|(status, body)| (*status, body.to_string()));
    let requests = mock_daemon(&socket, responses.collect());
    let (code, out, err) =
        run_line(&format!("netdbctl --socket {} {line}", socket.display())).await;
    (code, out + &err, requests.try_iter().collect())
}

fn web_on(network: &str) -> Value {
    let (id, network_name) = (format!("id-{network}"), Some(network.to_owned()));
    json!(Endpoint { id, name: "web".into(), network_name, ..Endpoint::default() })
}

fn refusal(status: u16, code: &str) -> (u16, Value) {
    (status, json!({ "error": { "code": code, "message": "refused" } }))
}

#[tokio::test]
async fn a_command_alias_sends_the_same_request_as_the_original_command() {
    for (alias, released) in [
        ("hosts", "members"),
        ("node ls", "members"),
        ("host ls", "members"),
        ("host evicted", "node evicted"),
        ("ps --all", "endpoint ls --all"),
        ("service ps web", "service inspect web"),
        ("ipam usage --hosts", "ipam usage --nodes"),
        ("config show --explicit", "config show --said"),
    ] {
        let responses = [refusal(500, "internal")];
        let result = run_with(alias, &responses).await;
        assert_eq!(result.2.len(), 1, "{alias}: {result:?}");
        assert_eq!(result, run_with(released, &responses).await);
    }
}

#[tokio::test]
async fn version_works_without_a_daemon() {
    let (code, out, err) = run_line("netdbctl --socket /nonexistent/s version").await;
    assert_eq!((code, out), (exit::OK, format!("netdbctl {}\n", env!("CARGO_PKG_VERSION"))));
    assert!(err.starts_with("warning:"), "{err}");
}

#[tokio::test]
async fn commands_report_when_an_endpoint_name_is_ambiguous_or_belongs_to_another_host() {
    let mut local = json!([web_on("back"), web_on("shop")]);
    local[1]["netns"] = json!("/run/netns/other");
    let ambiguous = [refusal(409, "conflict"), (200, local.clone()), (200, local)];
    let mut on_b = web_on("shop");
    on_b["host"] = json!({ "id": "0b", "name": "b" });
    let remote = [
        refusal(404, "not_found"),
        (200, json!([])),
        (200, json!({ "endpoints": [on_b], "silent": [] })),
    ];
    for line in [
        "endpoint inspect web",
        "endpoint detach web",
        "endpoint drain web",
        "endpoint health web healthy",
        "dns query --as web db",
        "lb show --as web",
    ] {
        let (code, output, _) = run_with(line, &ambiguous).await;
        assert!(code == exit::CONFLICT && output.contains("back, shop"), "{line}: {output}");
        let (code, output, _) = run_with(line, &remote).await;
        assert!(code == exit::NOT_FOUND && output.contains("web is on host b"), "{line}: {output}");
    }
}

#[tokio::test]
async fn the_network_option_chooses_between_endpoints_with_the_same_name() {
    let (local, networks) = (json!([web_on("back"), web_on("shop")]), json!([]));
    let responses =
        [refusal(409, "conflict"), (200, local), (200, networks), refusal(500, "internal")];
    for line in ["endpoint detach web", "dns query --as web db", "lb show --as web"] {
        let (_, _, requests) = run_with(&format!("{line} --network shop"), &responses).await;
        assert!(requests[3].contains("shop"), "{line}: {requests:?}");
    }
}

#[tokio::test]
async fn detach_fails_if_the_endpoint_is_not_on_the_network_given_with_the_network_option() {
    let responses = [
        (200, web_on("back")),
        (200, json!([web_on("back")])),
        (200, json!([])),
        refusal(500, "internal"),
    ];
    let (code, output, requests) = run_with("endpoint detach web --network shop", &responses).await;
    assert_eq!(code, exit::NOT_FOUND, "{output}");
    assert!(requests.iter().all(|request| request.starts_with("GET")), "{requests:?}");
}

#[tokio::test]
async fn lb_show_accepts_a_name_shared_by_two_endpoints_of_the_same_container() {
    let local = (200, json!([web_on("back"), web_on("shop")]));
    let responses = [refusal(409, "conflict"), local.clone(), local, (200, json!([]))];
    let (code, output, _) = run_with("lb show --as web", &responses).await;
    assert_eq!(code, exit::OK, "{output}");
}
