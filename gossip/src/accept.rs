//! Accepts TCP connections: applies rate limits, runs the handshake, and then serves a stream or a join.
//!
//! Only joiners receive a reason for a rejection, so that other clients learn nothing about the node. An
//! unauthenticated connection holds one slot, for no longer than the handshake timeout.

use std::{
    net::SocketAddr,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use netdb_gossip_core::{identity::PublicIdentity, packet::LAST_VERSION, token::TokenId};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::mpsc,
    time::{Instant, timeout},
};

use crate::{
    admit,
    bind::{canonical, disable_nagle},
    handshake::{HandshakeError, SecureSession, respond},
    hello::{BadHello, HELLO_LEN, Hello, Mode, PREFIX_LEN, Refusal, Reply},
    incoming::{Incoming, TokenAnswer, query_owner},
    limiter::{JoinSlot, Slot},
    record::split_encrypted,
    shell::Shell,
    stop::lock,
    stream::StreamTask,
    stream_control::StreamControl,
};

/// Pause after a system error (such as too many open files), to avoid a busy loop.
const ERROR_RETRY_DELAY: Duration = Duration::from_millis(50);

/// How long a refused joiner may take to read the reason before the connection closes.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(1);

/// The minimum interval between log lines about joiners with an outdated release, which are not authenticated.
const OUTDATED_JOINER_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// A peer that completed the handshake.
enum AcceptedPeer {
    Member(SecureSession),
    Joiner(SecureSession, TokenId, JoinSlot),
}

/// The reason for rejecting a connection.
#[derive(Debug, thiserror::Error)]
enum RejectReason {
    #[error(transparent)]
    Handshake(#[from] HandshakeError),
    #[error("rejected a connection from a host that is not in the cluster")]
    NotMember,
    /// A join was refused. Holds the reason and the protocol version to put in the reply.
    #[error("{0}")]
    Joiner(Refusal, u8),
}

impl From<std::io::Error> for RejectReason {
    fn from(error: std::io::Error) -> Self {
        Self::Handshake(error.into())
    }
}

/// Accepts TCP connections until the transport stops.
pub(crate) async fn accept(
    shell: Arc<Shell>,
    listener: TcpListener,
    owner: mpsc::Sender<Incoming>,
) {
    let mut stop = shell.stop();
    loop {
        let accepted = tokio::select! {
            () = stop.wait() => return,
            accepted = listener.accept() => accepted,
        };
        let Ok((stream, from)) = accepted else {
            tokio::time::sleep(ERROR_RETRY_DELAY).await;
            continue;
        };
        let slot = match shell.limiter.try_acquire(from.ip(), Instant::now()) {
            Some(slot) if shell.peers.can_accept_stream() => slot,
            _ => {
                shell.counters.connections_turned_away.add(1);
                continue;
            }
        };
        disable_nagle(&stream);
        let accepted = serve(Arc::clone(&shell), stream, canonical(from), slot, owner.clone());
        shell.tasks.spawn(accepted);
    }
}

async fn serve(
    shell: Arc<Shell>,
    mut stream: TcpStream,
    from: SocketAddr,
    slot: Slot,
    owner: mpsc::Sender<Incoming>,
) {
    let mut stop = shell.stop();
    let outcome = tokio::select! {
        () = stop.wait() => return,
        outcome = timeout(shell.limits.handshake, handshake(&shell, &mut stream, from, &slot, &owner)) => outcome,
    };
    drop(slot);
    match outcome {
        Ok(Ok(AcceptedPeer::Member(secured))) => {
            run_member_stream(shell, stream, from, &secured, owner).await;
        }
        Ok(Ok(AcceptedPeer::Joiner(secured, token_id, join))) => {
            let (reader, writer) = split_encrypted(stream, &secured);
            let joiner = admit::Joiner { identity: secured.peer, token_id };
            tokio::select! {
                () = stop.wait() => {}
                () = admit::serve(&shell, joiner, reader, writer, &owner) => {}
            }
            drop(join);
        }
        Ok(Err(rejected)) => {
            shell.counters.handshakes_refused.add(1);
            tracing::debug!(%from, reason = %rejected, "handshake refused");
            if let RejectReason::Joiner(refusal, version) = rejected {
                shell.counters.joins_refused.add(1);
                tokio::select! {
                    () = stop.wait() => {}
                    _ = timeout(REFUSAL_TIMEOUT, send_refusal(&mut stream, refusal, version)) => {}
                }
            }
        }
        Err(_) => {
            shell.counters.handshakes_refused.add(1);
            tracing::debug!(%from, "handshake timed out");
        }
    }
}

/// Reads the hello and runs the handshake. The transport's owner validates the token or the membership.
async fn handshake(
    shell: &Shell,
    stream: &mut TcpStream,
    from: SocketAddr,
    slot: &Slot,
    owner: &mpsc::Sender<Incoming>,
) -> Result<AcceptedPeer, RejectReason> {
    let hello = read_hello(stream).await?;
    let Mode::Join(token_id) = hello.mode else {
        if hello.tag != shell.tag {
            return Err(HandshakeError::WrongProtocol.into());
        }
        let secured = respond(stream, &shell.keys, hello, None).await?;
        return if is_member(owner, secured.peer).await {
            Ok(AcceptedPeer::Member(secured))
        } else {
            Err(RejectReason::NotMember)
        };
    };
    let refuse = |refusal| RejectReason::Joiner(refusal, hello.version);
    if hello.tag != shell.tag {
        return Err(refuse(Refusal::OtherCluster));
    }
    let join = slot.try_join().ok_or_else(|| refuse(Refusal::Busy))?;
    let answer = query_owner(owner, |reply| Incoming::Token { token_id, reply }).await;
    let min_join_version = shell.min_join_version.load(Ordering::Relaxed);
    if hello.version < min_join_version {
        log_outdated_joiner(shell, from, hello.version, min_join_version);
        return Err(RejectReason::Joiner(Refusal::Version, min_join_version));
    }
    match answer {
        Some(TokenAnswer::Good(psk)) => {
            let secured = respond(stream, &shell.keys, hello, Some(&psk)).await?;
            Ok(AcceptedPeer::Joiner(secured, token_id, join))
        }
        Some(TokenAnswer::Refused(refusal)) => Err(refuse(refusal)),
        None => Err(refuse(Refusal::Busy)),
    }
}

fn log_outdated_joiner(shell: &Shell, from: SocketAddr, theirs: u8, required: u8) {
    let mut logged_at = lock(&shell.outdated_joiner_logged_at);
    if logged_at.is_none_or(|at| at.elapsed() >= OUTDATED_JOINER_LOG_INTERVAL) {
        *logged_at = Some(Instant::now());
        tracing::warn!(
            "refused to admit the host at {}: it supports protocol versions up to {theirs}, but the cluster uses \
             version {required}; upgrade netnode on that host",
            from.ip()
        );
    }
}

async fn read_hello(stream: &mut TcpStream) -> Result<Hello, RejectReason> {
    let mut bytes = [0; HELLO_LEN];
    let (prefix, rest) = bytes.split_at_mut(PREFIX_LEN);
    // Read and check only the prefix first, because a hello of another protocol version may be shorter.
    stream.read_exact(prefix).await?;
    let prefix = prefix.first_chunk().copied().unwrap_or_default();
    let rejected = |bad| match bad {
        BadHello::Version { join: true } => RejectReason::Joiner(Refusal::Version, LAST_VERSION),
        BadHello::Version { join: false } | BadHello::WrongProtocol => {
            HandshakeError::WrongProtocol.into()
        }
    };
    Hello::check_prefix(prefix).map_err(rejected)?;
    stream.read_exact(rest).await?;
    Hello::from_bytes(bytes).map_err(rejected)
}

async fn is_member(owner: &mpsc::Sender<Incoming>, identity: PublicIdentity) -> bool {
    query_owner(owner, |reply| Incoming::Admission { identity, reply }).await.unwrap_or(false)
}

/// Sends a joiner the refusal and reads until it closes: closing with unread bytes would reset the
/// connection and lose the refusal.
async fn send_refusal(
    stream: &mut TcpStream,
    refusal: Refusal,
    version: u8,
) -> std::io::Result<()> {
    stream.write_all(&Reply::Refused(refusal).to_bytes(version)).await?;
    stream.shutdown().await?;
    let mut discard = [0; 512];
    while stream.read(&mut discard).await? > 0 {}
    Ok(())
}

async fn run_member_stream(
    shell: Arc<Shell>,
    stream: TcpStream,
    from: SocketAddr,
    secured: &SecureSession,
    owner: mpsc::Sender<Incoming>,
) {
    let peer = secured.peer.node_id();
    let (reader, mut writer) = split_encrypted(stream, secured);
    let control = StreamControl::new(true);
    let Some(id) = shell.peers.add_inbound(peer, from, &control) else {
        shell.counters.connections_turned_away.add(1);
        return;
    };
    shell.counters.streams_accepted.add(1);
    // An initial ack of zero messages tells the peer that it is admitted. If the write fails, the stream task detects
    // the error.
    let _ = writer.ack(0, Instant::now() + shell.limits.message).await;
    StreamTask { shell, peer, id, control }.run(reader, writer, owner).await;
}
