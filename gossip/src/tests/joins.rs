//! Joins: admissions, and every kind of refusal.

use std::io::{Read, Write};

use netdb_gossip_core::packet::{ClusterTag, LAST_VERSION, OLDEST_VERSION};

use super::*;
use crate::{
    JoinError, MAX_JOIN_ANSWER, MAX_JOIN_REQUEST,
    handshake::{Keys, initiate},
    hello::{Hello, Mode},
    join,
    join::join_up_to,
    record::{Record, split_encrypted},
};

fn good(id: TokenId) -> Option<TokenAnswer> {
    let unknown = (id != token().id()).then_some(TokenAnswer::Refused(Refusal::TokenUnknown));
    unknown.or_else(|| Some(TokenAnswer::Good(token().psk())))
}

fn server() -> Node {
    server_with(limits())
}

fn server_with(limits: Limits) -> Node {
    let node = Node::with(1, loopback(), limits);
    lock(&node.policy).tokens = good;
    node
}

async fn try_join(addr: SocketAddr, token: &Token) -> Result<Vec<u8>, JoinError> {
    join(addr, token, &identity(2), b"please".to_vec(), DEADLINE).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_join_with_a_valid_token_succeeds() {
    let server = server();
    lock(&server.policy).joins = |who, request| {
        assert_eq!((who, request), (identity(2).public(), b"please".to_vec()));
        Some(Ok(b"welcome".to_vec()))
    };
    assert_eq!(try_join(server.addr, &token()).await.unwrap(), b"welcome");
    server.until(|stats| stats.joins_answered == 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn join_requests_and_responses_are_accepted_up_to_the_size_limit() {
    let server = server();
    lock(&server.policy).joins = |_, request| {
        assert_eq!(request.len(), MAX_JOIN_REQUEST);
        Some(Ok(vec![1; MAX_JOIN_ANSWER]))
    };
    let largest = vec![0; MAX_JOIN_REQUEST];
    let answer = join(server.addr, &token(), &identity(2), largest, DEADLINE).await.unwrap();
    assert_eq!(answer, vec![1; MAX_JOIN_ANSWER]);
    let over = vec![0; MAX_JOIN_REQUEST + 1];
    let error = join(server.addr, &token(), &identity(2), over, DEADLINE).await.unwrap_err();
    assert!(matches!(error, JoinError::RequestTooLarge(_)));
    // An oversized response is the server's fault, so the joiner is told that the node is busy and may try another.
    lock(&server.policy).joins = |_, _| Some(Ok(vec![1; MAX_JOIN_ANSWER + 1]));
    let error = try_join(server.addr, &token()).await.unwrap_err();
    assert!(matches!(error, JoinError::Busy(_)), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unknown_expired_and_wrong_cluster_join_tokens_give_different_errors() {
    let server = server();
    let wrong = Token::new(CLUSTER, [1; 16]);
    let error = try_join(server.addr, &wrong).await.unwrap_err();
    assert!(matches!(error, JoinError::TokenUnknown), "{error}");
    assert!(error.to_string().contains("has been replaced"));

    lock(&server.policy).tokens = |_| Some(TokenAnswer::Refused(Refusal::TokenExpired));
    let error = try_join(server.addr, &token()).await.unwrap_err();
    assert!(matches!(error, JoinError::TokenExpired), "{error}");

    let other = Token::new(ClusterId([1; 16]), [9; 16]);
    let error = try_join(server.addr, &other).await.unwrap_err();
    assert!(matches!(error, JoinError::OtherCluster(addr) if addr == server.addr), "{error}");

    lock(&server.policy).tokens = |_| None;
    let error = try_join(server.addr, &token()).await.unwrap_err();
    assert!(matches!(error, JoinError::Busy(_)), "{error}");
    server.until(|stats| stats.joins_refused == 4).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_joining_node_is_told_why_it_was_refused_after_a_successful_handshake() {
    let server = server();
    lock(&server.policy).joins = |_, _| Some(Err(Refusal::ClusterFull.into()));
    let error = try_join(server.addr, &token()).await.unwrap_err();
    assert!(matches!(error, JoinError::ClusterFull), "{error}");
    lock(&server.policy).joins = |_, _| Some(Err(JoinRefusal::Text("clock off by 3 h".into())));
    let error = try_join(server.addr, &token()).await.unwrap_err();
    assert!(matches!(&error, JoinError::Refused(text) if text == "clock off by 3 h"), "{error}");
    lock(&server.policy).joins = |_, _| None;
    let error = try_join(server.addr, &token()).await.unwrap_err();
    assert!(matches!(error, JoinError::Busy(_)), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_without_the_token_secret_fails_the_handshake() {
    // The fake server knows the join token's public ID, but not the token's real secret.
    let server = server();
    lock(&server.policy).tokens = |_| Some(TokenAnswer::Good(Token::new(CLUSTER, [1; 16]).psk()));
    let error = try_join(server.addr, &token()).await.unwrap_err();
    assert!(matches!(error, JoinError::Closed(_)), "{error}");
    server.until(|stats| stats.handshakes_refused == 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_join_beyond_the_limit_on_concurrent_joins_is_refused_as_busy() {
    let server = server_with(Limits { joins: 0, ..limits() });
    let error = try_join(server.addr, &token()).await.unwrap_err();
    assert!(matches!(error, JoinError::Busy(_)), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_closed_port_and_a_silent_server_give_different_errors() {
    let free = std::net::TcpListener::bind(own_host(4)).unwrap();
    let addr = free.local_addr().unwrap();
    drop(free);
    let error = try_join(addr, &token()).await.unwrap_err();
    assert!(matches!(error, JoinError::NothingListens(a) if a == addr), "{error}");

    // The kernel accepts the connection, and nothing answers.
    let silent = std::net::TcpListener::bind(loopback()).unwrap();
    let addr = silent.local_addr().unwrap();
    let short = Duration::from_millis(100);
    let error = join(addr, &token(), &identity(2), vec![], short).await.unwrap_err();
    assert!(matches!(error, JoinError::NoAnswer(_)), "{error}");
}

/// A server that sends `words` to the first connection and closes.
fn saying(words: &[u8]) -> SocketAddr {
    let words = words.to_vec();
    let listener = std::net::TcpListener::bind(loopback()).unwrap();
    let addr = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        stream.write_all(&words).unwrap();
        stream.shutdown(std::net::Shutdown::Write).unwrap();
        // Read until the joiner closes, because closing a socket with unread bytes sends a TCP reset.
        let _ = stream.read_to_end(&mut Vec::new());
    });
    addr
}

#[tokio::test]
async fn join_errors_say_whether_the_server_speaks_another_protocol_or_another_version() {
    let error = try_join(saying(b"HTTP/1.1 400 Bad Request\r\n\r\n"), &token()).await.unwrap_err();
    assert!(matches!(error, JoinError::NotNetnode(_)), "{error}");
    let error = try_join(saying(b"NDBr\x09\x04"), &token()).await.unwrap_err();
    assert!(matches!(error, JoinError::Version { theirs: 9, .. }), "{error}");
    let error = try_join(saying(b""), &token()).await.unwrap_err();
    assert!(matches!(error, JoinError::Closed(_)), "{error}");
    let unproven = [b"NDBr".as_slice(), &[LAST_VERSION], b"\x00\x00\x03abc"].concat();
    let error = try_join(saying(&unproven), &token()).await.unwrap_err();
    assert!(matches!(error, JoinError::NotProven(_)), "{error}");
}

/// Binds a transport whose requests the test answers itself.
fn bound(limits: Limits) -> (Transport, Inbox) {
    let config = Config { listen: loopback(), identity: identity(1), cluster: CLUSTER, limits };
    Transport::bind(config).unwrap()
}

/// Sends `hello` to `addr`, and returns the plaintext header of the reply.
fn replied(addr: SocketAddr, hello: Vec<u8>) -> tokio::task::JoinHandle<[u8; 6]> {
    tokio::task::spawn_blocking(move || {
        let mut stream = std::net::TcpStream::connect(addr).unwrap();
        stream.write_all(&hello).unwrap();
        let mut reply = [0; 6];
        stream.read_exact(&mut reply).unwrap();
        reply
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_joiner_with_a_newer_version_gets_a_version_refusal() {
    let server = server();
    let addr = server.addr;
    // Send only a hello's prefix, because a newer version's hello may be shorter than the current format.
    let reply = replied(addr, [b"NDBs".as_slice(), &[LAST_VERSION + 1, 1]].concat());
    assert_eq!(reply.await.unwrap(), [b'N', b'D', b'B', b'r', LAST_VERSION, 4]);
}

/// The refusal carries the required version, so that even a release that supports only one protocol version can tell
/// the user which side to upgrade.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_outdated_joiner_is_refused_with_the_required_version() {
    let (transport, mut inbox) = bound(limits());
    let addr = transport.local_addr();
    let tag = ClusterTag::of(CLUSTER);
    for required in [OLDEST_VERSION, OLDEST_VERSION + 1] {
        let hello = Hello { version: required - 1, tag, mode: Mode::Join(token().id()) };
        let asked = replied(addr, hello.to_bytes().to_vec());
        let Some(Incoming::Token { reply, .. }) = inbox.recv().await else { panic!("no token") };
        reply.send(TokenAnswer::Good(token().psk())).unwrap();
        assert_eq!(asked.await.unwrap(), [b'N', b'D', b'B', b'r', required, 4]);
        transport.require_version(required + 1);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_joiner_retries_with_the_version_of_an_older_server() {
    let server = server();
    lock(&server.policy).joins = |_, _| Some(Ok(b"welcome".to_vec()));
    let (token, identity) = (token(), identity(2));
    let answer = join_up_to(LAST_VERSION + 1, server.addr, &token, &identity, vec![], DEADLINE);
    assert_eq!(answer.await.unwrap().unwrap(), b"welcome");
    server.until(|stats| (stats.joins_refused, stats.joins_answered) == (1, 1)).await;
}

#[tokio::test]
async fn a_version_refusal_says_which_side_to_upgrade() {
    for (theirs, advice) in [
        (OLDEST_VERSION - 1, "upgrade netnode on the cluster's hosts"),
        (LAST_VERSION + 1, "upgrade netnode on this host"),
    ] {
        let server = saying(&[b"NDBr".as_slice(), &[theirs, 4]].concat());
        let error = try_join(server, &token()).await.unwrap_err().to_string();
        assert!(error.contains(&format!("uses protocol version {theirs}")), "{error}");
        assert!(error.contains(advice), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_shutdown_during_a_join_is_reported_as_closed() {
    let (transport, mut inbox) = bound(limits());
    let addr = transport.local_addr();
    let joining = tokio::spawn(async move { try_join(addr, &token()).await });
    match inbox.recv().await {
        Some(Incoming::Token { reply, .. }) => {
            reply.send(TokenAnswer::Good(token().psk())).unwrap();
        }
        other => panic!("{other:?}"),
    }
    let request = inbox.recv().await;
    assert!(matches!(request, Some(Incoming::Join { .. })));
    transport.shutdown().await;
    let error = joining.await.unwrap().unwrap_err();
    assert!(matches!(error, JoinError::Closed(_)), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_join_that_the_application_answers_too_late_fails_as_busy() {
    let limits = Limits { join_answer: Duration::from_millis(50), ..limits() };
    let (transport, mut inbox) = bound(limits);
    let addr = transport.local_addr();
    let joining = tokio::spawn(async move { try_join(addr, &token()).await });
    let Some(Incoming::Token { reply, .. }) = inbox.recv().await else { panic!("no token") };
    reply.send(TokenAnswer::Good(token().psk())).unwrap();
    let Some(Incoming::Join { reply, .. }) = inbox.recv().await else { panic!("no join") };
    let error = joining.await.unwrap().unwrap_err();
    assert!(matches!(error, JoinError::Busy(_)), "{error}");
    assert!(reply.send(Ok(vec![])).is_err(), "nobody waits for it any more");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_server_refuses_an_oversized_join_request_that_bypasses_the_client_side_check() {
    let server = server();
    lock(&server.policy).joins = |_, _| panic!("was passed on");
    let keys = Keys { identity: identity(2), cluster: CLUSTER };
    let hello = Hello {
        version: LAST_VERSION,
        tag: ClusterTag::of(CLUSTER),
        mode: Mode::Join(token().id()),
    };
    let mut stream = tokio::net::TcpStream::connect(server.addr).await.unwrap();
    let psk = token().psk();
    let secured = initiate(&mut stream, &keys, hello, Some(&psk), None).await.unwrap();
    let (mut reader, mut writer) = split_encrypted(stream, &secured);
    assert_eq!(reader.next(None, DEADLINE).await.unwrap(), Record::Ack(0));
    let deadline = tokio::time::Instant::now() + DEADLINE;
    let _ = writer.start(&vec![0; MAX_JOIN_REQUEST + 1], deadline).await.unwrap();
    assert!(reader.message(100, deadline).await.is_err());
    server.until(|stats| stats.joins_refused == 1).await;
}
