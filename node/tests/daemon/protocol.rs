//! Sends raw HTTP to the control API, bypassing the client library, to test the responses to bad requests.

use std::{
    io::{ErrorKind, Read, Write},
    os::unix::net::UnixStream,
    time::Duration,
};

use serde_json::Value;

use crate::harness::{Host, until};

/// Sends bytes; returns the status and the body of the response. The daemon may refuse a request and close the
/// connection before it has read everything.
fn ask(host: &Host, request: &str) -> (u16, Value) {
    let mut stream = UnixStream::connect(host.socket()).unwrap();
    stream.set_read_timeout(Some(Duration::from_mins(1))).unwrap();
    if let Err(error) = stream.write_all(request.as_bytes()) {
        assert_eq!(error.kind(), ErrorKind::BrokenPipe, "{error}");
    }
    let mut answer = Vec::new();
    if let Err(error) = stream.read_to_end(&mut answer) {
        assert_eq!(error.kind(), ErrorKind::ConnectionReset, "{error}");
    }
    let answer = String::from_utf8(answer).unwrap();
    let (head, body) = answer.split_once("\r\n\r\n").unwrap();
    let status = head.split(' ').nth(1).unwrap().parse().unwrap();
    (status, serde_json::from_str(body).unwrap())
}

fn request(method: &str, path: &str, body: &str) -> String {
    let length = body.len();
    format!(
        "{method} {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n{body}"
    )
}

#[test]
fn all_api_errors_use_the_same_json_format() {
    let host = Host::running("a");
    let told = |request: &str, status: u16, code: &str| {
        let (got, body) = ask(&host, request);
        assert_eq!(got, status, "{request}: {body}");
        assert_eq!(body["error"]["code"], code, "{request}: {body}");
        assert!(body["error"]["message"].is_string());
    };
    told(&request("GET", "/v1/nothing", ""), 404, "not_found");
    told(&request("DELETE", "/v1/status", ""), 404, "not_found");
    told(&request("GET", "/v1/rows?tabel=x", ""), 400, "invalid");
    told(&request("GET", "/v1/rows?key=a&prefix=b", ""), 400, "invalid");
    told(&request("GET", "/v1/rows?prefix=zz&encoding=hex", ""), 400, "invalid");
    told(&request("POST", "/v1/rows", "{"), 400, "invalid");
    told(&request("POST", "/v1/rows", "{}"), 400, "invalid");
    told(&request("PUT", "/v1/scopes/a%2Fb", ""), 400, "invalid");
    told(&request("PUT", "/v1/scopes/_cluster", ""), 403, "reserved");
    told(&request("POST", "/v1/rows", &"x".repeat(600 * 1024)), 413, "too_large");
    let load = "/v1/rows/load?network=_cluster&table=t&lifetime=owner&operation=delete";
    told(&request("POST", load, ""), 400, "invalid");
    let (status, body) = ask(&host, &request("GET", "/v1/members", ""));
    assert_eq!((status, &body[0]["is_self"]), (200, &Value::Bool(true)));
}

#[test]
fn idle_clients_block_neither_other_clients_nor_shutdown() {
    let mut host = Host::running("a");
    let idle: Vec<UnixStream> =
        (0..64).map(|_| UnixStream::connect(host.socket()).unwrap()).collect();
    let mut half = UnixStream::connect(host.socket()).unwrap();
    half.write_all(b"POST /v1/rows HTTP/1.1\r\nhost: x\r\ncontent-length: 10\r\n\r\n{").unwrap();
    host.ok("status");
    host.stop();
    drop(idle);
}

/// The maximum number of concurrent API connections.
const MAX_CONNECTIONS: usize = 512;

#[test]
fn connections_over_the_limit_are_rejected_until_a_slot_is_free() {
    let host = Host::running("a");
    let connect = || UnixStream::connect(host.socket()).unwrap();
    let mut open: Vec<UnixStream> = (1..MAX_CONNECTIONS).map(|_| connect()).collect();
    // Retry, because the connection of the harness's readiness check occupies the last slot until it is closed in the
    // background.
    until("the last connection below the limit is served", || host.ctl("status").code == 0);
    // Check that the oldest idle connection is still open. If it had timed out, its free slot would invalidate the
    // check above.
    open[0].set_nonblocking(true).unwrap();
    assert_eq!(open[0].read(&mut [0]).unwrap_err().kind(), ErrorKind::WouldBlock);
    until("the limit is reached", || {
        open.push(connect());
        host.ctl("status")
            .err
            .contains("too many connections to the control socket (the limit is 512)")
    });
    open.clear();
    until("connections are served again", || host.ctl("status").code == 0);
}

#[test]
fn watches_up_to_their_limit_leave_connections_for_other_requests() {
    let host = Host::running("a");
    host.ok("scope attach blue --wait");
    let watch = || {
        let (mut stream, mut head) = (UnixStream::connect(host.socket()).unwrap(), [0; 512]);
        write!(stream, "GET /v1/watch?network=blue&table=t HTTP/1.1\r\nhost: x\r\n\r\n").unwrap();
        let length = stream.read(&mut head).unwrap();
        let head = String::from_utf8_lossy(&head[..length]).into_owned();
        if head.starts_with("HTTP/1.1 200") { Ok(stream) } else { Err(head) }
    };
    let mut open: Vec<_> = (0..256).map(|_| watch().unwrap()).collect();
    let refusal = watch().unwrap_err();
    assert!(refusal.contains("streams are open (the limit is 256)"), "{refusal}");
    host.ok("status");
    open.pop();
    until("the closed watch has freed its place", || watch().is_ok());
}

#[test]
fn clients_that_stall_in_a_request_body_time_out() {
    let host = Host::running("a");
    host.ok("scope attach blue --wait");
    let load = "/v1/rows/load?network=blue&table=t&lifetime=owner&operation=upsert";
    let stall = |nth: usize| {
        let path = if nth.is_multiple_of(2) { "/v1/rows" } else { load };
        let mut stream = UnixStream::connect(host.socket()).unwrap();
        // Connections above the limit are closed immediately.
        let _ = write!(stream, "POST {path} HTTP/1.1\r\nhost: x\r\ncontent-length: 10\r\n\r\n{{");
        stream
    };
    let mut stalled: Vec<UnixStream> = (0..MAX_CONNECTIONS + 44).map(stall).collect();
    until("others are served", || host.ctl("status").code == 0);
    let mut answer = String::new();
    stalled[0].set_read_timeout(Some(Duration::from_mins(1))).unwrap();
    stalled[0].read_to_string(&mut answer).unwrap();
    assert!(answer.contains("timed out after 5s"), "{answer}");
    let mut row = std::io::Cursor::new("k\tv\n");
    let refused = host.ctl_with("table load blue t -", &mut row, None);
    assert!(refused.err.contains("limit of 32 concurrent bulk loads"), "{refused:?}");
}
