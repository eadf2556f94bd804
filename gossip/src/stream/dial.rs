//! Opens a stream to a peer, and runs the stream in a new task.

use std::{net::SocketAddr, sync::Arc};

use netdb_gossip_core::identity::NodeId;
use tokio::{sync::mpsc, time::Instant};

use super::StreamTask;
use crate::{
    bind::{self, disable_nagle},
    handshake::{HandshakeError, initiate},
    hello::Hello,
    incoming::Incoming,
    record::{Record, RecordError, StreamReader, StreamWriter, split_encrypted},
    shell::Shell,
    stream_control::StreamControl,
};

/// Starts a task that opens a stream to a peer and runs it.
pub(crate) fn dial(shell: &Arc<Shell>, to: NodeId, addr: SocketAddr) {
    let Some(owner) = shell.owner.upgrade() else {
        shell.peers.dial_failed(to);
        return;
    };
    let task_shell = Arc::clone(shell);
    // Box the future, because it is recursive: a stream that ends may call this function again to open another
    // stream.
    let task: std::pin::Pin<Box<dyn Future<Output = ()> + Send>> = Box::pin(async move {
        #[cfg(feature = "testing")]
        if let Some(network) = &task_shell.memory {
            return network.run_stream(&task_shell.origin(), (to, addr), owner).await;
        }
        open_and_run(task_shell, to, addr, owner).await;
    });
    if !shell.tasks.spawn(task) {
        shell.peers.dial_failed(to);
    }
}

async fn open_and_run(
    shell: Arc<Shell>,
    to: NodeId,
    addr: SocketAddr,
    owner: mpsc::Sender<Incoming>,
) {
    let mut abandoned = shell.abandoned.subscribe();
    let opened = tokio::select! {
        opened = tokio::time::timeout(shell.limits.handshake, open(&shell, to, addr)) => opened,
        _ = abandoned.wait_for(|peers| peers.contains(&to)) => {
            Ok(Err(std::io::Error::other("the transport is shutting down").into()))
        }
    };
    let is_refused = matches!(opened, Ok(Err(HandshakeError::NotAdmitted)));
    shell.peers.record_refusal(to, is_refused);
    let error = match opened {
        Ok(Ok((reader, writer))) => {
            let control = StreamControl::new(false);
            let Some(id) = shell.peers.add_outbound(to, &control) else { return };
            shell.counters.streams_opened.add(1);
            let running = StreamTask { shell, peer: to, id, control };
            return running.run(reader, writer, owner).await;
        }
        Ok(Err(error)) => error.to_string(),
        Err(_) => "the request timed out".to_owned(),
    };
    tracing::debug!(peer = %to, %addr, error, "failed to open a stream");
    shell.counters.streams_not_opened.add(1);
    if shell.peers.dial_failed(to) {
        let _ = owner.send(Incoming::StreamFailed { to }).await;
    }
}

async fn open(
    shell: &Shell,
    to: NodeId,
    addr: SocketAddr,
) -> Result<(StreamReader, StreamWriter), HandshakeError> {
    let (local, _) = shell.source(addr);
    let mut stream = bind::dial(local, addr).await?;
    disable_nagle(&stream);
    let hello = Hello::member(shell.tag);
    let secured = initiate(&mut stream, &shell.keys, hello, None, Some(to)).await?;
    let (mut reader, writer) = split_encrypted(stream, &secured);
    // Send nothing until the peer's initial ack of zero messages confirms that it has admitted this node.
    let quiet = Instant::now() + shell.limits.handshake;
    match reader.next(Some(quiet), shell.limits.handshake).await {
        Ok(Record::Ack(0)) => Ok((reader, writer)),
        Err(RecordError::Ended) => Err(HandshakeError::NotAdmitted),
        Err(error) => Err(std::io::Error::other(error).into()),
        Ok(_) => Err(HandshakeError::WrongProtocol),
    }
}
